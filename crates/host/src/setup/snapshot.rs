//! Saves the files and systemd unit states that `netpipe setup` may change, so that even a
//! successful setup can be undone.
//!
//! A setup that fails cleans up after itself. But it may be just one step of something larger, such
//! as installing new programs, and a later step can fail. Removing all of netpipe's files would
//! then be wrong for a host that was set up before. So the caller takes a snapshot first, and
//! `restore` returns the host to that state. Podman's network files are not saved.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{list_missing_parent_dirs, remove_if_exists, write_atomically};
use super::man_pages::{COMPLETION_FILES, InstalledHelpFiles, MAN_PAGES_DIR};
use super::podman::PodmanNetworkDirs;
use super::systemd::{self, UnitStatus};
use super::units::UNIT_TEMPLATES;
use super::{SetupPaths, cdi_devices, compose_sidecar, docker_plugin_stub};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::settings_file;

struct SavedFile {
    path: PathBuf,
    /// `None` if the file did not exist.
    contents: Option<Vec<u8>>,
}

impl SavedFile {
    fn has_changed(&self) -> bool {
        // A dangling symbolic link cannot be read, and so looks like a file that is still missing.
        let is_new_symlink = self.contents.is_none() && self.path.is_symlink();
        fs::read(&self.path).ok() != self.contents || is_new_symlink
    }

    fn restore(&self) -> Result<()> {
        match &self.contents {
            Some(bytes) => write_atomically(&self.path, bytes),
            None => remove_if_exists(&self.path),
        }
    }
}

/// The files, missing directories and unit states of a host before a setup.
pub struct SetupRollbackSnapshot {
    paths: SetupPaths,
    files: Vec<SavedFile>,
    /// The directories that did not exist, the deepest first.
    missing_dirs: Vec<PathBuf>,
    units: Vec<UnitStatus>,
}

impl SetupRollbackSnapshot {
    pub fn capture(setup_paths: SetupPaths, state_dir: &Path) -> Result<Self> {
        let file_paths = list_files_that_setup_may_change(&setup_paths, state_dir);

        let mut missing_dirs =
            Vec::from_iter(file_paths.iter().flat_map(|path| list_missing_parent_dirs(path)));
        missing_dirs
            .extend(PodmanNetworkDirs::detect_under_root(&setup_paths.root).missing_directories());
        missing_dirs.sort_by(|a, b| b.cmp(a));

        let mut files = Vec::new();
        for path in file_paths {
            let contents = if path.exists() {
                Some(fs::read(&path).or_file_error("read", &path)?)
            } else {
                None
            };
            files.push(SavedFile { path, contents });
        }

        let mut units = Vec::new();
        if systemd::is_init_system() {
            for (name, _) in UNIT_TEMPLATES {
                units.push(UnitStatus::query(name)?);
            }
        }
        Ok(Self { paths: setup_paths, files, missing_dirs, units })
    }

    /// Stops the units that were not running, calls `restore_programs` to put back the executables
    /// that the caller has replaced, restores the files, and restarts the units whose files or
    /// programs have changed. Runs every step even if one fails, and returns the first error.
    pub fn restore(&self, restore_programs: impl FnOnce() -> Result<()>) -> Result<()> {
        // Handle one unit at a time: systemctl rejects a whole list if one unit in it has no file.
        for unit in self.units.iter().rev() {
            systemd::undo_start_and_enable(std::slice::from_ref(unit));
        }

        let mut outcome = restore_programs();
        self.remove_man_pages_and_completions();

        let mut restored_paths = Vec::new();
        for file in &self.files {
            if file.has_changed() {
                restored_paths.push(file.path.as_path());
                outcome = outcome.and(file.restore());
            }
        }
        for directory in &self.missing_dirs {
            let _ = fs::remove_dir(directory);
        }

        outcome.and(self.restore_units(&restored_paths))
    }

    /// Removes all of netpipe's manual pages and completions, by installing an empty set. The saved
    /// ones come back with the other files.
    fn remove_man_pages_and_completions(&self) {
        let dry_run = false;
        let _ = InstalledHelpFiles::default().install(&self.paths, dry_run);
    }

    /// Enables and starts the units that were enabled or active before the setup. Those that were
    /// active, except the agent's socket, are restarted if they are outdated or stopped, or if
    /// their file is among `restored_paths`.
    fn restore_units(&self, restored_paths: &[&Path]) -> Result<()> {
        if self.units.is_empty() {
            return Ok(());
        }

        let mut outdated_or_stopped = Vec::new();
        for unit in &self.units {
            if let Ok(current) = UnitStatus::query(unit.name)
                && (current.is_outdated || !current.is_active())
            {
                outdated_or_stopped.push(current);
            }
        }

        let needs_restart = |name: &str| {
            outdated_or_stopped.iter().any(|unit| unit.name == name)
                || restored_paths.iter().any(|path| path.ends_with(name))
        };
        systemd::restore_unit_states(&self.units, needs_restart)
    }
}

fn list_files_that_setup_may_change(paths: &SetupPaths, state_dir: &Path) -> Vec<PathBuf> {
    let man_pages_dir = paths.root.join(MAN_PAGES_DIR);
    let mut files = vec![
        paths.root.join(settings_file::SETTINGS_FILE),
        paths.cdi_spec_file(),
        paths.oci_hook_file(),
        paths.quadlet_drop_in(),
        paths.podman_scopes_drop_in(),
        paths.log_format_drop_in(),
        paths.docker_daemon_json(),
        docker_plugin_stub::stub_file_path(paths),
        cdi_devices::spec_symlink_path(state_dir),
        man_pages_dir.join("netpipe.1"),
    ];
    files.extend(compose_sidecar::sidecar_file_paths(paths));
    files.extend(UNIT_TEMPLATES.map(|(name, _)| paths.unit_file(name)));
    files.extend(COMPLETION_FILES.map(|(_, path, _)| paths.root.join(path)));

    for entry in fs::read_dir(&man_pages_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("netpipe-") {
            files.push(entry.path());
        }
    }

    // Skip symbolic links that do not lead to a regular file, such as a masked unit: they belong to
    // the administrator.
    files.retain(|path| !path.is_symlink() || path.is_file());
    files
}
