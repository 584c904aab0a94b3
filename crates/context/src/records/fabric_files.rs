//! The files that a host keeps for its fabric, and its daily backups.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, command, path_word};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FabricFileName {
    /// The host's membership. The host is in a fabric while this file exists.
    Membership,
    /// The membership of a host that has begun to leave, kept until the fabric has removed it.
    Leaving,
    /// The certificate of the fabric's certificate authority (CA).
    Ca,
    /// The CA's private key. Only managers have it.
    CaKey,
    /// The earlier CAs, with the cross-signatures that lead from them to the current CA.
    CaHistory,
    /// A CA that is being installed.
    CaPending,
    /// The hosts that were removed from the fabric.
    Removed,
    Key,
    /// The host's certificate for `Key`.
    Certificate,
    /// A manager's second certificate for the host key, which grants all permissions in the store.
    ManagerCertificate,
    WireguardKey,
    /// The file that caches the other hosts and their containers, as the agent last saw them.
    Mesh,
    /// The other hosts' records that a restored store still lacks. This host knew them before the
    /// restore.
    Awaited,
    /// The container addresses that have a new owner, each with the hosts that must not reach it
    /// yet, because they still know the previous owner.
    Blocked,
    /// The attachments of other hosts, as the agent last saw them.
    Attachments,
    /// The fabric-wide ports, as the agent last saw them.
    Ports,
    /// The other hosts that do not respond to the agent's probes.
    Unreachable,
    /// The data directory of this host's store member.
    Member,
    /// The error with which this host's store member last exited, shown by `status`.
    MemberError,
    /// The member data that `fabric restore` has prepared, until the controller installs it.
    RestoredMember,
    /// A request to the controller to make this host's store member the only voter.
    Recover,
    /// Why the last attempt at a daily backup has failed, shown by `status`.
    BackupError,
    /// The SSH destinations that `fabric add` has used.
    Destinations,
    Log,
    /// The CA certificates of an external etcd. The next three files are the credentials for that
    /// etcd.
    EtcdCa,
    EtcdCertificate,
    EtcdKey,
    EtcdPassword,
}

impl FabricFileName {
    pub fn path(self, state_dir: &Path) -> PathBuf {
        fabric_dir_path(state_dir).join(match self {
            Self::Membership => "membership.json",
            Self::Leaving => "leaving.json",
            Self::Ca => "ca.crt",
            Self::CaKey => "ca.key",
            Self::CaHistory => "ca-history.json",
            Self::CaPending => "ca-pending.json",
            Self::Removed => "removed.json",
            Self::Key => "host.key",
            Self::Certificate => "host.crt",
            Self::ManagerCertificate => "manager.crt",
            Self::WireguardKey => "wireguard.key",
            Self::Mesh => "mesh.json",
            Self::Awaited => "mesh-awaited.json",
            Self::Blocked => "blocked.json",
            Self::Attachments => "attachments.json",
            Self::Ports => "ports.json",
            Self::Unreachable => "unreachable.json",
            Self::Member => "member",
            Self::MemberError => "member/error",
            Self::RestoredMember => "member.restored",
            Self::Recover => "recover",
            Self::BackupError => "backup-error",
            Self::Destinations => "destinations.json",
            Self::Log => "controller.log",
            Self::EtcdCa => "etcd-ca.crt",
            Self::EtcdCertificate => "etcd.crt",
            Self::EtcdKey => "etcd.key",
            Self::EtcdPassword => "etcd.password",
        })
    }

    pub fn read_if_exists(self, state_dir: &Path) -> Result<Option<String>> {
        let path = self.path(state_dir);
        match fs::read_to_string(&path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(None)
            }
            text => text.map(Some).or_file_error("read", &path),
        }
    }

    pub fn read_json<T: serde::de::DeserializeOwned>(self, state_dir: &Path) -> Result<Option<T>> {
        self.read_if_exists(state_dir)?
            .map(|text| serde_json::from_str(&text))
            .transpose()
            .or_file_error("read", &self.path(state_dir))
    }

    pub fn read(self, state_dir: &Path) -> Result<String> {
        let path = self.path(state_dir);
        fs::read_to_string(&path).or_file_error("read", &path)
    }

    /// Replaces the file atomically and durably, readable only by its owner.
    pub fn write(self, state_dir: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
        let path = self.path(state_dir);
        let fabric_dir = fabric_dir_path(state_dir);

        // Do not create parent directories, so that a removed state directory is not recreated.
        match fs::DirBuilder::new().mode(0o700).create(&fabric_dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            result => result.or_file_error("write", &path)?,
        }

        file::write_atomically(&path, bytes.as_ref(), FileMode::Private, Durability::Synced)
    }

    /// Removes the file, or the whole directory for a member's data. A missing one is not an error.
    pub fn remove(self, state_dir: &Path) -> Result<()> {
        let path = self.path(state_dir);
        let removed = match self {
            Self::Member | Self::RestoredMember => fs::remove_dir_all(&path),
            _ => fs::remove_file(&path),
        };
        file::none_if_not_found(removed).map(drop).or_file_error("remove", &path)
    }
}

pub fn fabric_dir_path(state_dir: &Path) -> PathBuf {
    state_dir.join("fabric")
}

/// Returns the directory for daily backups and the data of former store members. Leaving a fabric
/// does not remove it.
pub fn backup_dir_path(state_dir: &Path) -> PathBuf {
    state_dir.join("backups")
}

/// Formats the hint that suggests `fabric restore`, naming this host's latest daily backup if it
/// has one. `condition` starts the hint, and says when to follow it.
pub fn format_restore_hint(state_dir: &Path, condition: &str) -> String {
    let latest = list_daily_backups(state_dir).pop();
    let file = latest.map_or("FILE".into(), |path| path_word(&path));
    format!("{condition}: {}", command!("netpipe fabric restore", file))
}

/// Lists the daily backups by name, which puts the oldest first. A backup modified more than a day
/// in the future was made with a wrong clock, and counts as the oldest.
pub fn list_daily_backups(state_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(backup_dir_path(state_dir)).into_iter().flatten();
    let mut backups: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    backups.retain(|path| path.extension().is_some_and(|extension| extension == "backup"));

    let tomorrow = SystemTime::now() + Duration::from_hours(24);
    let modified_at = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    backups.sort_by_cached_key(|path| {
        let has_plausible_time = modified_at(path).is_ok_and(|at| at < tomorrow);
        // `false` sorts first.
        (has_plausible_time, path.clone())
    });
    backups
}

/// Removes a directory recursively. Retries while it is not empty, because an agent that has not
/// noticed the end of the membership may still create files in it.
pub fn remove_dir_with_retries(directory: &Path) -> Result<()> {
    use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
    loop {
        match std::fs::remove_dir_all(directory) {
            Err(error) if error.kind() == DirectoryNotEmpty => {}
            Err(error) if error.kind() == NotFound => return Ok(()),
            result => return result.or_file_error("remove", directory),
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_directory_goes_while_files_are_made_in_it() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("copy");
        for _ in 0..50 {
            std::fs::create_dir(&directory).unwrap();
            let write = |index: u8| std::fs::write(directory.join(index.to_string()), "");
            std::thread::scope(|scope| {
                write(0).unwrap();
                scope.spawn(|| (1..50).try_for_each(write));
                super::remove_dir_with_retries(&directory).unwrap();
            });
            assert!(!directory.exists());
        }
    }
}
