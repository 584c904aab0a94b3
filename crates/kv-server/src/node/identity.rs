//! Records which member a data directory belongs to, in `member.json`, and locks that directory.
//! Later starts read the ids from that file rather than deriving them from the flags again.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::MemberConfig;
use crate::{MemberId, RaftMember};
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{
    Error, Result, ResultExt as _, command, create_private_dir, path_word, private_open_options,
};

const FORMAT_VERSION: u32 = 1;

/// The contents of the identity file: the member's ids and its configuration at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberBootstrapRecord {
    pub(crate) format: u32,
    pub(crate) cluster: u64,
    pub(crate) member: MemberId,
    /// The member's name at bootstrap.
    pub(crate) name: String,
    /// The member's peer URLs at bootstrap.
    pub(crate) peer_urls: Vec<String>,
    /// The cluster's founding members; empty if this member joined an existing cluster. The file's
    /// format calls this field `begins`.
    #[serde(rename = "begins")]
    pub(crate) initial_members: BTreeMap<MemberId, RaftMember>,
}

/// The part of the identity file that every format version has.
#[derive(Deserialize)]
struct FormatVersionOnly {
    format: u32,
}

impl MemberBootstrapRecord {
    pub(crate) fn new(
        cluster: u64,
        member: MemberId,
        config: &MemberConfig,
        initial_members: BTreeMap<MemberId, RaftMember>,
    ) -> Self {
        Self {
            format: FORMAT_VERSION,
            cluster,
            member,
            name: config.name.clone(),
            peer_urls: config.advertise_peer.iter().map(ToString::to_string).collect(),
            initial_members,
        }
    }

    /// Reads the identity file in `directory`. Returns `None` if no member has been bootstrapped
    /// there.
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>> {
        let path = identity_file_path(directory);
        let Some(text) = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?
        else {
            return Ok(None);
        };

        // Check the version first, because another format may not parse as this one.
        let damaged_message = || format!("{} is damaged", path.display());
        let version: FormatVersionOnly =
            serde_json::from_slice(&text).or_fail_with(damaged_message)?;
        check_format_version(directory, version.format)?;

        serde_json::from_slice(&text).or_fail_with(damaged_message).map(Some)
    }

    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        let path = identity_file_path(directory);
        let text = serde_json::to_vec_pretty(self).or_file_error("write", &path)?;
        file::write_atomically(&path, &text, FileMode::Private, Durability::Synced)
    }

    /// Fails if the data belongs to another member, that is, if neither the name nor any peer URL
    /// matches `config`.
    pub(crate) fn check_matches_config(&self, config: &MemberConfig) -> Result<()> {
        // One match is enough, so that the user can either rename a member or give it a new
        // address.
        let is_same_member = self.name == config.name
            || config.advertise_peer.iter().any(|url| self.peer_urls.contains(&url.to_string()));
        if is_same_member {
            return Ok(());
        }

        Err(Error::conflict(format!(
            "the data in {} belongs to the member {} at {}, not to {}",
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

fn check_format_version(directory: &Path, version: u32) -> Result<()> {
    if version == FORMAT_VERSION {
        return Ok(());
    }
    Err(Error::failed(format!(
        "the data in {} is of format {}, and this netpipe knows format {FORMAT_VERSION}",
        directory.display(),
        version
    ))
    .with_hint("use the netpipe that wrote it, or a newer one"))
}

/// Returns whether `name` is a temporary copy of the identity file, which a killed process may
/// leave behind. Such a name has the form `member.….new`, possibly after a dot.
pub(super) fn is_temp_identity_file(name: &std::ffi::OsStr) -> bool {
    let name = name.to_string_lossy();
    name.trim_start_matches('.').starts_with("member.") && name.ends_with(".new")
}

fn identity_file_path(directory: &Path) -> PathBuf {
    directory.join("member.json")
}

/// Fails if `directory` holds a real etcd's data and no netpipe member, because this member would
/// ignore that data and start empty.
pub(crate) fn reject_etcd_data_dir(directory: &Path) -> Result<()> {
    let has_netpipe_data = identity_file_path(directory).exists();
    // etcd keeps its data in the subdirectory `member`.
    let has_etcd_data = directory.join("member").is_dir();
    if has_netpipe_data || !has_etcd_data {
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

/// An exclusive lock on a data directory, held until dropped.
#[derive(Debug)]
pub(crate) struct DataDirLock {
    _file: File,
}

impl DataDirLock {
    pub(crate) const FILE_NAME: &str = "lock";

    pub(crate) fn acquire(directory: &Path) -> Result<Self> {
        let error_message = || format!("cannot use the data directory {}", directory.display());
        create_private_dir(directory).or_fail_with(error_message)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))
            .or_fail_with(error_message)?;

        let file = private_open_options()
            .create(true)
            .truncate(false)
            .open(directory.join(Self::FILE_NAME))
            .or_fail_with(error_message)?;

        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(Error::conflict(format!(
                "another process uses the data directory {}",
                directory.display()
            ))
            .with_hint(format!(
                "to find it: {}",
                command!("fuser -v", path_word(&directory.join(Self::FILE_NAME)))
            ))),
            Err(TryLockError::Error(error)) => Err(error).or_fail_with(error_message),
        }
    }
}
