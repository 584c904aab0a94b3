//! Backups of a fabric: the file, `netpipe fabric backup`, the daily backups, and `netpipe fabric restore`.

pub(super) mod daily;
mod file;
mod import;
mod restore;
pub(super) mod survey;

pub use restore::{Restored, restore};

use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::admin::Admin;
use crate::ca::Ca;
use crate::credentials::Credentials;
use file::Backup;
use netpipe_base::{Error, Kind, Result, now};
use netpipe_context::records::membership;
use netpipe_context::{Context, Remote};
use netpipe_registry::fabric::BackupRecord;
use netpipe_registry::record::{VERSION, encode};
use netpipe_registry::{announced, keys};
use netpipe_store::{Kv as _, RangeRequest};

/// The number of keys that one request reads.
const PAGE: i64 = 500;

/// What `fabric backup` has saved. The field names are stable.
#[derive(Debug, Serialize)]
pub struct Saved {
    pub file: PathBuf,
    pub hosts: usize,
    pub keys: usize,
    pub revision: i64,
}

/// Writes a backup to `path`, and notes in the store that the administrator has one.
pub fn save(ctx: &Context, path: &Path) -> Result<Saved> {
    file::refuse_other_file(path)?;
    let take = |admin: Admin| Ok((take(&admin, &ctx.state_dir, ctx.records.remote())?, admin));
    let taken = Admin::for_command(ctx, "create a backup").and_then(take);
    let (backup, admin) =
        taken.map_err(
            |error: Error| match membership::daily_backups(&ctx.state_dir).pop() {
                Some(latest) if error.kind() == Kind::Unreachable => {
                    error.hint(format!("the latest daily backup is {}", latest.display()))
                }
                _ => error,
            },
        )?;
    backup.write(path)?;
    let (version, at, ca) = (VERSION, backup.taken, backup.ca.digest()?);
    let record = encode(&BackupRecord { version, at, ca })?;
    if let Err(error) = admin.kv.put(&keys::backup(), &record) {
        ctx.warn(format!(
            "the backup is complete, but the store has not recorded it: {error}"
        ));
    }
    Ok(Saved {
        file: path.into(),
        hosts: backup.hosts().0.len(),
        keys: backup.pairs.len(),
        revision: backup.revision,
    })
}

/// Whether a key is of use in a restored store. A token may be used up or revoked by then, and marks hold revisions
/// of this store.
fn is_kept(key: &[u8]) -> bool {
    !key.starts_with(&keys::tokens()) && !key.starts_with(&keys::marks())
}

/// Reads the store at one revision: all of the fabric's own, and netpipe's keys in an etcd that others may share.
fn take(admin: &Admin, state_dir: &Path, etcd: Option<&Remote>) -> Result<Backup> {
    let ca = Ca::read(state_dir)?;
    if ca.key.is_none() {
        return Err(Error::failed("this manager does not have the CA's key yet").hint("try again"));
    }
    let prefixes = if admin.has_members {
        vec![Vec::new()]
    } else {
        vec![keys::all(), announced::ADDRESSES.into()]
    };
    let (taken, mut revision, mut pairs) = (now(), 0, Vec::new());
    for prefix in prefixes {
        let mut request = RangeRequest::prefix(prefix).limit(PAGE);
        loop {
            request.revision = revision;
            let page = admin.kv.range(&request)?;
            if revision == 0 {
                revision = page.revision;
            }
            let next = page.kvs.last().filter(|_| page.more);
            let next = next.map(|last| [&last.key[..], b"\0"].concat());
            let kept = page
                .kvs
                .into_iter()
                .filter(|pair| pair.lease == 0 && is_kept(&pair.key));
            pairs.extend(kept.map(|pair| (pair.key.into(), pair.value.into())));
            let Some(next) = next else { break };
            request.key = next;
        }
    }
    let etcd = etcd.filter(|_| !admin.has_members);
    Ok(Backup {
        taken,
        revision,
        fabric: admin.fabric()?,
        ca,
        etcd: etcd.map(Credentials::from_remote).transpose()?,
        pairs,
    })
}
