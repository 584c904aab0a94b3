//! The paths at which container engines and systemd look for the files that `netpipe setup` writes.
//!
//! All paths are relative to a root directory. That is normally `/`, but `setup` can also prepare
//! another system, such as an image that is mounted at `/mnt`.

use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use serde_json::Value;

use super::OCI_HOOK_FILE;
use super::files::read_if_exists;
use netpipe_base::{Error, Result};
use netpipe_context::settings_file::CDI_SPEC_FILE;

#[derive(Debug, Clone)]
pub struct SetupPaths {
    pub root: PathBuf,
    /// Whether `root` is this host's own root directory, `/`.
    pub is_host: bool,
}

impl SetupPaths {
    pub fn under_root(root: &Path) -> Self {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        let is_host = root == Path::new("/");
        Self { root, is_host }
    }

    pub fn for_this_host() -> Self {
        Self::under_root("/".as_ref())
    }

    /// Returns the path of netpipe's file in the CDI directory of Docker and Podman.
    pub fn cdi_spec_file(&self) -> PathBuf {
        self.root.join(CDI_SPEC_FILE)
    }

    /// Returns the path of the hook file that makes Podman run netpipe when a container starts.
    pub fn oci_hook_file(&self) -> PathBuf {
        find_oci_hooks_dir(&self.root).join(OCI_HOOK_FILE)
    }

    /// Returns the path of the drop-in that applies to all Quadlet containers
    /// (podman-systemd.unit(5)).
    pub(super) fn quadlet_drop_in(&self) -> PathBuf {
        self.root.join("etc/containers/systemd/container.d/netpipe.conf")
    }

    /// Returns the path of the drop-in that applies to all of Podman's scope units, by their name
    /// prefix (systemd.unit(5)).
    pub(super) fn podman_scopes_drop_in(&self) -> PathBuf {
        self.unit_file("libpod-.scope.d/netpipe.conf")
    }

    /// Returns the path of the drop-in that sets the agent's log format.
    pub(super) fn log_format_drop_in(&self) -> PathBuf {
        self.unit_file("netpipe-agent.service.d/netpipe.conf")
    }

    pub(super) fn docker_daemon_json(&self) -> PathBuf {
        self.root.join("etc/docker/daemon.json")
    }

    pub(super) fn unit_file(&self, name: &str) -> PathBuf {
        self.root.join("etc/systemd/system").join(name)
    }

    /// Returns the path that a unit has if a package has installed it.
    pub(super) fn packaged_unit_file(&self, name: &str) -> PathBuf {
        self.root.join("usr/lib/systemd/system").join(name)
    }

    /// Returns the unit file that systemd uses: the local one, unless only the packaged one exists.
    pub fn effective_unit_file(&self, name: &str) -> PathBuf {
        let local = self.unit_file(name);
        let packaged = self.packaged_unit_file(name);
        if !local.exists() && packaged.exists() { packaged } else { local }
    }
}

/// Returns the directory for OCI hooks. Podman reads hooks from /usr. If that is read-only, they go
/// under /etc, and Podman's `hooks_dir` must name that directory.
fn find_oci_hooks_dir(root: &Path) -> PathBuf {
    let default_dir = root.join("usr/share/containers/oci/hooks.d");
    let existing_ancestor = default_dir.ancestors().find(|path| path.exists());
    match existing_ancestor.map(|path| access(path, AccessFlags::W_OK)) {
        Some(Err(Errno::EROFS)) => root.join("etc/containers/oci/hooks.d"),
        _ => default_dir,
    }
}

/// Returns the program that a CDI file, hook file or systemd unit runs, or `None` if the file does
/// not exist.
pub fn read_program_path_from_hook_or_unit(path: &Path) -> Result<Option<PathBuf>> {
    let Some(text) = read_if_exists(path)? else {
        return Ok(None);
    };

    // Hook files and CDI files are JSON, and name the program in different places. Anything else is
    // taken to be a systemd unit.
    let program = match serde_json::from_str::<Value>(&text) {
        Ok(file) => {
            let device = &file["devices"][0]["containerEdits"]["hooks"][0];
            let path = file["hook"]["path"].as_str().or(device["path"].as_str());
            path.map(PathBuf::from)
        }
        Err(_) => parse_program_of_unit(&text),
    };

    let no_program_error = || Error::failed(format!("`{}` specifies no program", path.display()));
    program.map(Some).ok_or_else(no_program_error)
}

/// Returns the program of a unit's first `ExecStart=` or `ExecStop=-` line.
fn parse_program_of_unit(text: &str) -> Option<PathBuf> {
    let command = text.lines().find_map(|line| {
        line.strip_prefix("ExecStart=").or_else(|| line.strip_prefix("ExecStop=-"))
    })?;
    let words = shlex::split(command)?;
    words.first().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::read_program_path_from_hook_or_unit;

    #[test]
    fn every_file_names_its_program() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        assert_eq!(read_program_path_from_hook_or_unit(&path).unwrap(), None);
        for (text, program) in [
            ("[Service]\nExecStart=/a/netpipe agent\n", Some("/a/netpipe")),
            (r#"{"hook": {"path": "/b"}}"#, Some("/b")),
            (r#"{"devices": [{"containerEdits": {"hooks": [{"path": "/c"}]}}]}"#, Some("/c")),
            (r#"{"devices": []}"#, None),
            ("", None),
        ] {
            std::fs::write(&path, text).unwrap();
            let parsed_program = read_program_path_from_hook_or_unit(&path).ok().flatten();
            assert_eq!(parsed_program.as_deref(), program.map(AsRef::as_ref), "{text}");
        }
    }
}
