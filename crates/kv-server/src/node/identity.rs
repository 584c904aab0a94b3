//! The identity of a member: a small file in its data directory, written once.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::MemberConfig;
use crate::{MemberId, RaftMember};
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Error, Result, ResultExt as _, create_private_dir, private_open_options};

/// The version of what is in a data directory.
const FORMAT_VERSION: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberBootstrapRecord {
    pub(crate) format: u32,
    pub(crate) cluster: u64,
    pub(crate) member: MemberId,
    /// Its name when it was made.
    pub(crate) name: String,
    /// Its peer URLs when it was made.
    pub(crate) peer_urls: Vec<String>,
    /// The members that begin the cluster; empty of one that joined.
    pub(crate) begins: BTreeMap<MemberId, RaftMember>,
}

impl MemberBootstrapRecord {
    pub(crate) fn new(
        cluster: u64,
        member: MemberId,
        config: &MemberConfig,
        begins: BTreeMap<MemberId, RaftMember>,
    ) -> Self {
        Self {
            format: FORMAT_VERSION,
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
        let path = identity_file_path(directory);
        let Some(text) = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?
        else {
            return Ok(None);
        };
        /// The fields that every version has.
        #[derive(Deserialize)]
        struct FormatVersionOnly {
            format: u32,
        }
        let wrong = || format!("{} is damaged", path.display());
        let any: FormatVersionOnly = serde_json::from_slice(&text).or_fail_with(wrong)?;
        if any.format != FORMAT_VERSION {
            return Err(Error::failed(format!(
                "the data in {} is of format {}, and this netpipe knows format {FORMAT_VERSION}",
                directory.display(),
                any.format
            ))
            .with_hint("use the netpipe that wrote it, or a newer one"));
        }
        serde_json::from_slice(&text).or_fail_with(wrong).map(Some)
    }

    /// Writes it, so that it is there as a whole after a power cut or not at all.
    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        let path = identity_file_path(directory);
        let text = serde_json::to_vec_pretty(self).or_file_error("write", &path)?;
        file::write_atomically(&path, &text, FileMode::Private, Durability::Synced)
    }

    /// Refuses the data of another member: neither name nor any peer URL is the same.
    pub(crate) fn check_matches_config(&self, config: &MemberConfig) -> Result<()> {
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
        .with_hint(
            "give this member a data directory of its own: two members with the same data destroy \
             it",
        ))
    }
}

/// Whether this is the temporary file of an identity, which a killed process may leave.
pub(super) fn is_temp_identity_file(name: &std::ffi::OsStr) -> bool {
    let name = name.to_string_lossy();
    name.trim_start_matches('.').starts_with("member.") && name.ends_with(".new")
}

fn identity_file_path(directory: &Path) -> PathBuf {
    directory.join("member.json")
}

/// Refuses a directory with the data of a real etcd: this member would begin without any of it.
pub(crate) fn reject_etcd_data_dir(directory: &Path) -> Result<()> {
    if identity_file_path(directory).exists() || !directory.join("member").is_dir() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the data in {} is etcd's own, which netpipe does not take over as it is",
        directory.display()
    ))
    .with_hint(
        "save a snapshot with etcd (etcdctl snapshot save FILE), and restore it into another \
         directory: netpipe kv snapshot restore FILE --data-dir DIR",
    ))
}

/// Keeps other processes off a data directory until it is dropped.
#[derive(Debug)]
pub(crate) struct DataDirLock {
    _file: File,
}

impl DataDirLock {
    pub(crate) const FILE_NAME: &str = "lock";

    /// Makes the directory if need be, for its owner alone, and locks it.
    pub(crate) fn acquire(directory: &Path) -> Result<Self> {
        let failed = || format!("cannot use the data directory {}", directory.display());
        create_private_dir(directory).or_fail_with(failed)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700)).or_fail_with(failed)?;
        let file = private_open_options()
            .create(true)
            .truncate(false)
            .open(directory.join(Self::FILE_NAME))
            .or_fail_with(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(Error::conflict(format!(
                "another process uses the data directory {}",
                directory.display()
            ))
            .with_hint(format!(
                "to find it: fuser -v {}",
                directory.join(Self::FILE_NAME).display()
            ))),
            Err(TryLockError::Error(error)) => Err(error).or_fail_with(failed),
        }
    }
}
