//! Backups of a fabric. A backup is one file with the store's keys and the fabric's CA, including
//! its private key. This file implements `netpipe fabric backup`.

mod build_store;
pub(super) mod daily;
mod etcd_login;
mod file;
pub(super) mod host_survey;
mod import;
mod restore;
mod staging_dir;
mod switch_host;

pub use restore::{FabricRestoreOutcome, restore};

use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::admin::FabricAdminClient;
use crate::ca::FabricCa;
use crate::etcd_credentials::EtcdCredentials;
use file::FabricBackup;
use netpipe_base::{Error, ErrorKind, Result, unix_now_secs};
use netpipe_context::records::membership;
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_registry::fabric::LastBackupRecord;
use netpipe_registry::record::{RECORD_VERSION, encode};
use netpipe_registry::{keys, service_announcement};
use netpipe_store::etcd::is_permission_denied;
use netpipe_store::{Kv as _, RangeRequest};

const KEYS_PER_PAGE: i64 = 500;

/// What `fabric backup` has saved. The field names are a stable output format.
#[derive(Debug, Serialize)]
pub struct BackupSummary {
    pub file: PathBuf,
    pub hosts: usize,
    pub keys: usize,
    pub revision: i64,
}

/// Writes a backup to `path`, and records in the store that the administrator has one.
pub fn write_and_record_backup(ctx: &Context, path: &Path) -> Result<BackupSummary> {
    file::require_safe_to_overwrite(path)?;

    let hint_at_daily_backup =
        |error: Error| match membership::list_daily_backups(&ctx.state_dir).pop() {
            Some(latest) if error.kind() == ErrorKind::Unreachable => {
                error.with_hint(format!("the latest daily backup is {}", latest.display()))
            }
            _ => error,
        };
    let admin = FabricAdminClient::open_for_command(ctx, "create a backup")
        .map_err(hint_at_daily_backup)?;
    let backup = read_store_into_backup(&admin, &ctx.state_dir, ctx.records.shared_store_config())
        .map_err(hint_at_daily_backup)?;

    backup.write(path)?;

    let version = RECORD_VERSION;
    let at = backup.taken;
    let ca = backup.ca.digest()?;
    let record = encode(&LastBackupRecord { version, at, ca })?;
    if let Err(error) = admin.kv.put(&keys::last_backup_key(), &record) {
        ctx.warn(format!("the backup is complete, but the store has not recorded it: {error}"));
    }

    Ok(BackupSummary {
        file: path.into(),
        hosts: backup.hosts().0.len(),
        keys: backup.pairs.len(),
        revision: backup.revision,
    })
}

/// Returns whether a key is useful in a restored store. Join tokens are not, because they may be
/// used up or revoked by then. The hosts' bookkeeping keys, such as the one that notes a host's
/// last write, are not either, because they hold revisions of this store.
fn should_back_up_key(key: &[u8]) -> bool {
    !key.starts_with(&keys::join_tokens_prefix())
        && !key.starts_with(&keys::all_hosts_marks_and_queries_prefix())
}

/// Returns whether the store's user may read the announcements of `netpipe service`, which lie
/// outside netpipe's prefix.
fn may_etcd_user_read_service_keys(admin: &FabricAdminClient) -> Result<bool> {
    let request = RangeRequest::for_prefix(service_announcement::SERVICES_KEY_PREFIX).with_limit(1);
    match admin.kv.range(&request).map_err(Error::from) {
        Err(error) if is_permission_denied(&error) => Ok(false),
        result => result.map(|_| true),
    }
}

/// Reads the store at a single revision: all of the fabric's own store, or only netpipe's prefixes
/// of an external etcd, which others may share. Skips keys with a lease, and those that
/// `should_back_up_key` rejects.
fn read_store_into_backup(
    admin: &FabricAdminClient,
    state_dir: &Path,
    etcd: Option<&SharedStoreConfig>,
) -> Result<FabricBackup> {
    let ca = FabricCa::finish_pending_install_and_read_ca(state_dir)?;
    if ca.key.is_none() {
        return Err(
            Error::failed("this manager does not have the CA's key yet").with_hint("try again")
        );
    }

    let prefixes = if admin.runs_own_store {
        vec![Vec::new()]
    } else if may_etcd_user_read_service_keys(admin)? {
        vec![keys::root_prefix(), service_announcement::SERVICES_KEY_PREFIX.into()]
    } else {
        vec![keys::root_prefix()]
    };

    // Read page by page. The first page fixes the revision for all later pages.
    let taken_at = unix_now_secs();
    let mut revision = 0;
    let mut pairs = Vec::new();
    for prefix in prefixes {
        let mut request = RangeRequest::for_prefix(prefix).with_limit(KEYS_PER_PAGE);
        loop {
            request.revision = revision;
            let page = admin.kv.range(&request)?;
            if revision == 0 {
                revision = page.revision;
            }

            // The next page starts at the last key plus a zero byte, its immediate successor.
            let next_key = match page.kvs.last() {
                Some(last) if page.more => Some([&last.key[..], b"\0"].concat()),
                _ => None,
            };
            let kept = page
                .kvs
                .into_iter()
                .filter(|pair| pair.lease == 0 && should_back_up_key(&pair.key));
            pairs.extend(kept.map(|pair| (pair.key.into(), pair.value.into())));
            let Some(next_key) = next_key else { break };
            request.key = next_key;
        }
    }

    let etcd = etcd.filter(|_| !admin.runs_own_store);
    Ok(FabricBackup {
        taken: taken_at,
        revision,
        fabric: admin.read_fabric_record()?,
        ca,
        etcd: etcd.map(EtcdCredentials::from_store_config).transpose()?,
        pairs,
    })
}
