//! The paths at which engines and systemd look for netpipe's files.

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
    /// Whether the root is this host's.
    pub is_host: bool,
}

impl SetupPaths {
    /// The paths below `root`, which may be another system's root.
    pub fn under_root(root: &Path) -> Self {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        let is_host = root == Path::new("/");
        Self { root, is_host }
    }

    pub fn for_this_host() -> Self {
        Self::under_root("/".as_ref())
    }

    /// The file in the CDI directory of Docker and Podman.
    pub fn cdi_spec_file(&self) -> PathBuf {
        self.root.join(CDI_SPEC_FILE)
    }

    pub fn oci_hook_file(&self) -> PathBuf {
        find_oci_hooks_dir(&self.root).join(OCI_HOOK_FILE)
    }

    /// A drop-in for all of Quadlet's containers (podman-systemd.unit(5)).
    pub(super) fn quadlet_drop_in(&self) -> PathBuf {
        self.root
            .join("etc/containers/systemd/container.d/netpipe.conf")
    }

    /// A drop-in for all units whose names begin as Podman's scopes do (systemd.unit(5)).
    pub(super) fn podman_scopes_drop_in(&self) -> PathBuf {
        self.unit_file("libpod-.scope.d/netpipe.conf")
    }

    /// The drop-in that chooses the format of the agent's log.
    pub(super) fn log_format_drop_in(&self) -> PathBuf {
        self.unit_file("netpipe-agent.service.d/netpipe.conf")
    }

    pub(super) fn docker_daemon_json(&self) -> PathBuf {
        self.root.join("etc/docker/daemon.json")
    }

    /// The path of a unit in the administrator's directory.
    pub(super) fn unit_file(&self, name: &str) -> PathBuf {
        self.root.join("etc/systemd/system").join(name)
    }

    pub(super) fn packaged_unit_file(&self, name: &str) -> PathBuf {
        self.root.join("usr/lib/systemd/system").join(name)
    }

    /// The file of a unit that systemd uses.
    pub fn effective_unit_file(&self, name: &str) -> PathBuf {
        let own = self.unit_file(name);
        let packaged = self.packaged_unit_file(name);
        if !own.exists() && packaged.exists() {
            packaged
        } else {
            own
        }
    }
}

/// Podman reads hooks below /usr. If that is read-only, they go below /etc, and Podman's
/// `hooks_dir` must name that directory.
fn find_oci_hooks_dir(root: &Path) -> PathBuf {
    let usual = root.join("usr/share/containers/oci/hooks.d");
    let there = usual.ancestors().find(|path| path.exists());
    match there.map(|path| access(path, AccessFlags::W_OK)) {
        Some(Err(Errno::EROFS)) => root.join("etc/containers/oci/hooks.d"),
        _ => usual,
    }
}

/// The program that one of setup's files names; none if the file does not exist.
pub fn read_program_path_from_hook_or_unit(path: &Path) -> Result<Option<PathBuf>> {
    let Some(text) = read_if_exists(path)? else {
        return Ok(None);
    };
    let named = match serde_json::from_str::<Value>(&text) {
        Ok(file) => {
            let device = &file["devices"][0]["containerEdits"]["hooks"][0];
            let path = file["hook"]["path"].as_str().or(device["path"].as_str());
            path.map(PathBuf::from)
        }
        Err(_) => {
            let mut lines = text.lines();
            let command = lines.find_map(|line| {
                let start = line.strip_prefix("ExecStart=");
                start.or_else(|| line.strip_prefix("ExecStop=-"))
            });
            command.and_then(|line| Some(shlex::split(line)?.first()?.into()))
        }
    };
    let unknown = || Error::failed(format!("`{}` names no program", path.display()));
    named.map(Some).ok_or_else(unknown)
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
            (
                "[Service]\nExecStart=/a/netpipe agent\n",
                Some("/a/netpipe"),
            ),
            (r#"{"hook": {"path": "/b"}}"#, Some("/b")),
            (
                r#"{"devices": [{"containerEdits": {"hooks": [{"path": "/c"}]}}]}"#,
                Some("/c"),
            ),
            (r#"{"devices": []}"#, None),
            ("", None),
        ] {
            std::fs::write(&path, text).unwrap();
            let found = read_program_path_from_hook_or_unit(&path).ok().flatten();
            assert_eq!(found.as_deref(), program.map(AsRef::as_ref), "{text}");
        }
    }
}
