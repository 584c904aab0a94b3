//! The paths at which engines and systemd look for netpipe's files.

use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use serde_json::Value;

use super::FILE;
use super::files::read;
use netpipe_base::{Error, Result};
use netpipe_context::settings_file::DEVICES;

#[derive(Debug, Clone)]
pub struct Places {
    pub root: PathBuf,
    /// Whether the root is this host's.
    pub is_host: bool,
}

impl Places {
    /// The paths below `root`, which may be another system's root.
    pub fn below(root: &Path) -> Self {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        let is_host = root == Path::new("/");
        Self { root, is_host }
    }

    pub fn of_host() -> Self {
        Self::below("/".as_ref())
    }

    /// The file in the CDI directory of Docker and Podman.
    pub fn devices(&self) -> PathBuf {
        self.root.join(DEVICES)
    }

    pub fn hook(&self) -> PathBuf {
        hooks(&self.root).join(FILE)
    }

    /// A drop-in for all of Quadlet's containers (podman-systemd.unit(5)).
    pub(super) fn quadlet(&self) -> PathBuf {
        self.root
            .join("etc/containers/systemd/container.d/netpipe.conf")
    }

    /// A drop-in for all units whose names begin as Podman's scopes do (systemd.unit(5)).
    pub(super) fn podman_scopes(&self) -> PathBuf {
        self.unit("libpod-.scope.d/netpipe.conf")
    }

    /// The drop-in that chooses the format of the agent's log.
    pub(super) fn log_format(&self) -> PathBuf {
        self.unit("netpipe-agent.service.d/netpipe.conf")
    }

    pub(super) fn daemon(&self) -> PathBuf {
        self.root.join("etc/docker/daemon.json")
    }

    /// The path of a unit in the administrator's directory.
    pub(super) fn unit(&self, name: &str) -> PathBuf {
        self.root.join("etc/systemd/system").join(name)
    }

    pub(super) fn packaged_unit(&self, name: &str) -> PathBuf {
        self.root.join("usr/lib/systemd/system").join(name)
    }

    /// The file of a unit that systemd uses.
    pub fn unit_in_use(&self, name: &str) -> PathBuf {
        let (own, packaged) = (self.unit(name), self.packaged_unit(name));
        if !own.exists() && packaged.exists() {
            packaged
        } else {
            own
        }
    }
}

/// Podman reads hooks below /usr. If that is read-only, they go below /etc, and Podman's
/// `hooks_dir` must name that directory.
fn hooks(root: &Path) -> PathBuf {
    let usual = root.join("usr/share/containers/oci/hooks.d");
    let there = usual.ancestors().find(|path| path.exists());
    match there.map(|path| access(path, AccessFlags::W_OK)) {
        Some(Err(Errno::EROFS)) => root.join("etc/containers/oci/hooks.d"),
        _ => usual,
    }
}

/// The program that one of setup's files names; none if the file does not exist.
pub fn program_in(path: &Path) -> Result<Option<PathBuf>> {
    let Some(text) = read(path)? else {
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
    use super::program_in;

    #[test]
    fn every_file_names_its_program() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        assert_eq!(program_in(&path).unwrap(), None);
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
            let found = program_in(&path).ok().flatten();
            assert_eq!(found.as_deref(), program.map(AsRef::as_ref), "{text}");
        }
    }
}
