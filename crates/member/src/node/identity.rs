//! The identity of a member: a small file in its data directory, written once.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::{Member, MemberId};
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Context as _, Error, Result, create_private_dir, private_file};

/// The version of what is in a data directory.
const FORMAT: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) format: u32,
    pub(crate) cluster: u64,
    pub(crate) member: MemberId,
    /// Its name when it was made.
    pub(crate) name: String,
    /// Its peer URLs when it was made.
    pub(crate) peer_urls: Vec<String>,
    /// The members that begin the cluster; empty of one that joined.
    pub(crate) begins: BTreeMap<MemberId, Member>,
}

impl Identity {
    pub(crate) fn new(
        cluster: u64,
        member: MemberId,
        config: &Config,
        begins: BTreeMap<MemberId, Member>,
    ) -> Self {
        Self {
            format: FORMAT,
            cluster,
            member,
            name: config.name.clone(),
            peer_urls: config
                .advertise_peer
                .iter()
                .map(ToString::to_string)
                .collect(),
            begins,
        }
    }

    /// Reads who the member of this directory is; none if there was none yet.
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>> {
        let path = path(directory);
        let Some(text) = file::optional(fs::read(&path)).or_cannot("read", &path)? else {
            return Ok(None);
        };
        /// The fields that every version has.
        #[derive(Deserialize)]
        struct Any {
            format: u32,
        }
        let wrong = || format!("{} is damaged", path.display());
        let any: Any = serde_json::from_slice(&text).or_failed(wrong)?;
        if any.format != FORMAT {
            return Err(Error::failed(format!(
                "the data in {} is of format {}, and this netpipe knows format {FORMAT}",
                directory.display(),
                any.format
            ))
            .hint("use the netpipe that wrote it, or a newer one"));
        }
        serde_json::from_slice(&text).or_failed(wrong).map(Some)
    }

    /// Writes it, so that it is there as a whole after a power cut or not at all.
    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        let path = path(directory);
        let text = serde_json::to_vec_pretty(self).or_cannot("write", &path)?;
        file::replace(&path, &text, FileMode::Private, Durability::Synced)
    }

    /// Refuses the data of another member: neither name nor any peer URL is the same.
    pub(crate) fn check(&self, config: &Config) -> Result<()> {
        let urls = config.advertise_peer.iter().map(ToString::to_string);
        let same =
            self.name == config.name || urls.into_iter().any(|url| self.peer_urls.contains(&url));
        if same {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "the data in {} is of the member {} at {}, not of {}",
            config.data_dir.display(),
            self.name,
            self.peer_urls.join(","),
            config.name
        ))
        .hint(
            "give this member a data directory of its own: two members with the same data destroy \
             it",
        ))
    }
}

/// Whether this is the temporary file of an identity, which a killed process may leave.
pub(super) fn is_unfinished(name: &std::ffi::OsStr) -> bool {
    let name = name.to_string_lossy();
    name.trim_start_matches('.').starts_with("member.") && name.ends_with(".new")
}

fn path(directory: &Path) -> PathBuf {
    directory.join("member.json")
}

/// Refuses a directory with the data of a real etcd: this member would begin without any of it.
pub(crate) fn refuse_etcds(directory: &Path) -> Result<()> {
    if path(directory).exists() || !directory.join("member").is_dir() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the data in {} is etcd's own, which netpipe does not take over as it is",
        directory.display()
    ))
    .hint(
        "save a snapshot with etcd (etcdctl snapshot save FILE), and restore it into another \
         directory: netpipe kv snapshot restore FILE --data-dir DIR",
    ))
}

/// Keeps other processes off a data directory until it is dropped.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    pub(crate) const FILE: &str = "lock";

    /// Makes the directory if need be, for its owner alone, and locks it.
    pub(crate) fn take(directory: &Path) -> Result<Self> {
        let failed = || format!("cannot use the data directory {}", directory.display());
        create_private_dir(directory).or_failed(failed)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700)).or_failed(failed)?;
        let file = private_file()
            .create(true)
            .truncate(false)
            .open(directory.join(Self::FILE))
            .or_failed(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(Error::conflict(format!(
                "another process uses the data directory {}",
                directory.display()
            ))
            .hint(format!(
                "to find it: fuser -v {}",
                directory.join(Self::FILE).display()
            ))),
            Err(TryLockError::Error(error)) => Err(error).or_failed(failed),
        }
    }
}
