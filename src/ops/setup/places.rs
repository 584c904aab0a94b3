//! The paths at which engines and systemd look for netpipe's files.

use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use serde_json::Value;

use super::files::read;
use super::{FILE, UNITS};
use crate::error::{Error, Result};

#[derive(Debug, Clone)]
pub struct Places {
    /// Whether the root is this host's.
    pub(super) is_host: bool,
    /// The CDI directory of Docker and Podman.
    devices: PathBuf,
    /// Podman's hook directory.
    hooks: PathBuf,
    units: PathBuf,
    /// The directory of packaged units.
    packaged: PathBuf,
    /// Docker's daemon.json, if the runtime is to be installed.
    pub(super) daemon: Option<PathBuf>,
}

impl Places {
    /// The default paths below `root`, which may be another system's root.
    pub fn below(root: &Path, with_daemon: bool) -> Self {
        let daemon = with_daemon.then(|| root.join("etc/docker/daemon.json"));
        Self {
            is_host: root == Path::new("/"),
            devices: root.join("etc/cdi"),
            hooks: hooks(root),
            units: root.join("etc/systemd/system"),
            packaged: root.join("usr/lib/systemd/system"),
            daemon,
        }
    }

    pub fn devices(&self) -> PathBuf {
        self.devices.join(FILE)
    }

    pub fn hook(&self) -> PathBuf {
        self.hooks.join(FILE)
    }

    /// The path of a unit in the administrator's directory.
    pub(super) fn unit(&self, name: &str) -> PathBuf {
        self.units.join(name)
    }

    pub(super) fn packaged_unit(&self, name: &str) -> PathBuf {
        self.packaged.join(name)
    }

    /// The service names, each with the unit file that systemd uses.
    pub fn services(&self) -> Vec<(&'static str, PathBuf)> {
        let names = UNITS.map(|(name, _)| name).into_iter();
        let services = names.filter(|name| name.ends_with(".service"));
        let files = services.map(|name| {
            let own = self.unit(name);
            let packaged = self.packaged_unit(name);
            let is_packaged = !own.exists() && packaged.exists();
            (name, if is_packaged { packaged } else { own })
        });
        files.collect()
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
            let command = lines.find_map(|line| line.strip_prefix("ExecStart="));
            command.and_then(|line| Some(line.split(' ').next()?.into()))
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
