//! The last step of `netpipe fabric restore`. Each host that sees a new `RestoreRecord` republishes
//! its records from its local copy.
//!
//! A restored store starts with low revisions again, so a moment in the fabric's history is a pair:
//! the time of the last restore, and a revision. The numbers of tenants that were added after the
//! backup may still be in use on some host, so the restore skips ahead in the numbering.

use serde::{Deserialize, Serialize};

use crate::record::{RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::{Result, unix_now_secs};
use netpipe_store::{KeyValue, Kv, Op, Revision, Txn};

/// How many tenant numbers a restore skips at least, so that tenants added after the backup do not
/// clash with new tenants. A restore skips fewer if that would be more than half of the free
/// numbers.
const MIN_SKIPPED_TENANT_NUMBERS: u64 = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    pub version: u32,
    /// When the store was restored. All times in this record are in seconds since 1970.
    pub at: u64,
    /// When the backup was taken.
    pub backup_at: u64,
    /// The revision at which the backup was taken, in the store that it was taken from.
    #[serde(default)]
    pub revision: Revision,
    /// The time of the last restore before the backup was taken, or 0 if there was none. Together
    /// with `revision`, this identifies the backup's point in the store's history.
    #[serde(default)]
    pub previous: u64,
    /// The revision of the restored store at which this record was written. A key that has not
    /// changed since then still has its value from the backup. Not stored: `from_key_value` fills
    /// it in, and it is 0 otherwise.
    #[serde(skip)]
    pub written: Revision,
}

impl RestoreRecord {
    pub fn decode(value: &[u8]) -> Option<Self> {
        decode(&keys::last_restore_key(), value).ok()
    }

    pub fn from_key_value(pair: &KeyValue) -> Option<Self> {
        let written = pair.mod_revision;
        Self::decode(&pair.value).map(|record| Self { written, ..record })
    }

    /// Returns whether the backup is older than a point in the store's history, given as the last
    /// restore time and a revision.
    ///
    /// If so, a host that read the store at that point has newer data than the backup.
    pub fn backup_is_older_than(&self, (restored_at, revision): (u64, Revision)) -> bool {
        (self.previous, self.revision) < (restored_at, revision)
    }
}

/// Returns the restore time from a value of [`keys::last_restore_key`], or 0 if the store was never
/// restored or the value is unreadable.
pub fn decode_restore_time(value: Option<impl AsRef<[u8]>>) -> u64 {
    let record = value.and_then(|value| RestoreRecord::decode(value.as_ref()));
    record.map_or(0, |record| record.at)
}

/// Completes a restore after all keys of a backup, taken at `revision`, have been written.
///
/// Every host then republishes its records.
pub fn finalize_restored_store(kv: &dyn Kv, backup_at: u64, revision: Revision) -> Result<()> {
    // Any restore record that is in the store now came from the backup.
    let previous = decode_restore_time(kv.get(&keys::last_restore_key())?.map(|pair| pair.value));
    // Restores are ordered by this time, so it has to increase even if the clock is behind.
    let restored_at = unix_now_secs().max(previous + 1);

    skip_tenant_numbers_used_after_backup(kv, restored_at)?;
    delete_host_marker_and_agent_keys(kv)?;

    // Write the restore record last.
    let record = RestoreRecord {
        version: RECORD_VERSION,
        at: restored_at,
        backup_at,
        revision,
        previous,
        written: 0,
    };
    kv.txn(&Txn::unconditional([Op::put(keys::last_restore_key(), encode(&record)?)]))?;
    Ok(())
}

/// Skips the tenant numbers that may have been given out after the backup.
fn skip_tenant_numbers_used_after_backup(kv: &dyn Kv, restored_at: u64) -> Result<()> {
    // Vary the count, so that two restores of the same backup do not continue with the same number.
    let extra_count = restored_at % MIN_SKIPPED_TENANT_NUMBERS;
    let skip_count = usize::try_from(MIN_SKIPPED_TENANT_NUMBERS + extra_count).unwrap_or_default();

    // The host name is `""` because networks and tenant numbers belong to no host.
    let registry = Registry::new(kv, "");
    let (_revision, networks) = registry.list_networks_with_store_revision()?;
    registry.update_tenant_numbers(|numbers| {
        let tenant_numbers = networks.iter().filter_map(|(_, record)| record.router);
        numbers.mark_used(tenant_numbers);
        numbers.mark_next_free_numbers_used(skip_count);
        Ok(())
    })?;
    Ok(())
}

fn delete_host_marker_and_agent_keys(kv: &dyn Kv) -> Result<()> {
    // The restoring client has the name `@managers`. It may write its last-write key in any
    // transaction, and a transaction must not both write and delete a key. So that key stays.
    let client_marks_prefix = keys::host_last_write_key("@");

    for prefix in [keys::all_hosts_marks_and_queries_prefix(), keys::running_agents_prefix()] {
        for pair in kv.get_prefix(&prefix)? {
            if !pair.key.starts_with(&client_marks_prefix) {
                kv.txn_unsynced(&Txn::unconditional([Op::delete(pair.key)]))?;
            }
        }
    }
    Ok(())
}
