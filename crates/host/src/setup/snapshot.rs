//! Saves all files and the states of all units that a setup may change, so that a setup that has succeeded can be
//! undone exactly.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{list_missing_parent_dirs, remove_if_exists, write_atomically};
use super::man_pages::{MAN_PAGES_DIR, ManPagesAndCompletions, SHELL_COMPLETION_PATHS};
use super::podman::PodmanNetworkDirs;
use super::systemd::{self, UnitStatus};
use super::units::UNIT_TEMPLATES;
use super::{SetupPaths, cdi_devices, compose_sidecar, docker_plugin_stub};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::settings_file;

pub struct SetupRollbackSnapshot {
    places: SetupPaths,
    /// Each file with its contents; none if it did not exist.
    files: Vec<(PathBuf, Option<Vec<u8>>)>,
    /// The directories that did not exist, the deepest first.
    missing: Vec<PathBuf>,
    units: Vec<UnitStatus>,
}

impl SetupRollbackSnapshot {
    pub fn capture(places: SetupPaths, state_dir: &Path) -> Result<Self> {
        let pages = places.root.join(MAN_PAGES_DIR);
        let mut paths = vec![
            places.root.join(settings_file::SETTINGS_FILE),
            places.cdi_spec_file(),
            places.oci_hook_file(),
            places.quadlet_drop_in(),
            places.podman_scopes_drop_in(),
            places.log_format_drop_in(),
            places.docker_daemon_json(),
            docker_plugin_stub::stub_file_path(&places),
            cdi_devices::spec_symlink_path(state_dir),
            pages.join("netpipe.1"),
        ];
        paths.extend(compose_sidecar::sidecar_file_paths(&places));
        paths.extend(UNIT_TEMPLATES.map(|(name, _)| places.unit_file(name)));
        paths.extend(SHELL_COMPLETION_PATHS.map(|(_, path)| places.root.join(path)));
        let entries = fs::read_dir(&pages).into_iter().flatten().flatten();
        let own = entries.filter(|it| it.file_name().to_string_lossy().starts_with("netpipe-"));
        paths.extend(own.map(|entry| entry.path()));
        // A link is the administrator's, such as that of a masked unit.
        paths.retain(|path| !path.is_symlink() || path.is_file());
        let mut missing =
            Vec::from_iter(paths.iter().flat_map(|path| list_missing_parent_dirs(path)));
        missing.extend(PodmanNetworkDirs::detect_under_root(&places.root).missing_directories());
        missing.sort_by(|one, other| other.cmp(one));
        let save = |path: PathBuf| {
            let contents = path.exists().then(|| fs::read(&path)).transpose();
            let contents = contents.or_file_error("read", &path)?;
            Ok((path, contents))
        };
        let names = UNIT_TEMPLATES.iter().filter(|_| systemd::is_init_system());
        Ok(Self {
            files: paths.into_iter().map(save).collect::<Result<_>>()?,
            units: names
                .map(|(name, _)| UnitStatus::query(name))
                .collect::<Result<_>>()?,
            missing,
            places,
        })
    }

    /// Stops the units that did not run, calls `restore_programs`, restores the files, and restarts the units whose
    /// files or programs have changed. It runs every step even if one fails.
    pub fn restore(&self, restore_programs: impl FnOnce() -> Result<()>) -> Result<()> {
        // systemctl refuses a whole list if one unit in it has no file.
        self.units
            .chunks(1)
            .rev()
            .for_each(systemd::undo_start_and_enable);
        let mut outcome = restore_programs();
        let _ = ManPagesAndCompletions::default().install(&self.places, false);
        let mut changed = Vec::new();
        for (path, contents) in &self.files {
            if fs::read(path).ok() != *contents || contents.is_none() && path.is_symlink() {
                changed.push(path);
                outcome = outcome.and(match contents {
                    Some(bytes) => write_atomically(path, bytes),
                    None => remove_if_exists(path),
                });
            }
        }
        for directory in &self.missing {
            let _ = fs::remove_dir(directory);
        }
        if self.units.is_empty() {
            return outcome;
        }
        let now = self
            .units
            .iter()
            .filter_map(|unit| UnitStatus::query(unit.name).ok());
        let outdated = Vec::from_iter(now.filter(|it| it.is_outdated || !it.is_active()));
        let restarts = |name: &str| {
            outdated.iter().any(|it| it.name == name) || changed.iter().any(|it| it.ends_with(name))
        };
        outcome.and(systemd::restore_unit_states(&self.units, restarts))
    }
}
