//! The record which says that a fabric's store was made from a backup.
//!
//! Such a store starts with low revisions again. So a moment in the fabric's history is a revision together with the
//! time of the last restore before it.

use serde::{Deserialize, Serialize};

use crate::record::{RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::{Result, unix_now_secs};
use netpipe_store::{KeyValue, Kv, Op, Revision, Txn};

/// The least number of tenants that may have been added since a backup without a clash of numbers.
const MIN_SKIPPED_TENANT_NUMBERS: u64 = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    pub version: u32,
    /// Seconds since 1970, as all times here.
    pub at: u64,
    pub backup_at: u64,
    /// The revision of the backup, in the store that it was taken from.
    #[serde(default)]
    pub revision: Revision,
    /// The time at which that store was restored itself; 0 if it never was.
    #[serde(default)]
    pub previous: u64,
    /// The revision of this record. A key that has not changed since then is as the backup has it.
    #[serde(skip)]
    pub written: Revision,
}

impl RestoreRecord {
    /// None if the value cannot be read.
    pub fn decode(value: &[u8]) -> Option<Self> {
        decode(&keys::last_restore_key(), value).ok()
    }

    pub fn from_key_value(pair: &KeyValue) -> Option<Self> {
        let written = pair.mod_revision;
        Self::decode(&pair.value).map(|record| Self { written, ..record })
    }

    /// Whether a host that has last read the store at this moment knows more than the backup.
    pub fn backup_is_older_than(&self, (restored_at, revision): (u64, Revision)) -> bool {
        (self.previous, self.revision) < (restored_at, revision)
    }
}

/// The time of the restore in a value of [`keys::last_restore_key`]; 0 if there was none.
pub fn decode_restore_time(value: Option<impl AsRef<[u8]>>) -> u64 {
    let record = value.and_then(|value| RestoreRecord::decode(value.as_ref()));
    record.map_or(0, |record| record.at)
}

/// Completes a store that has got all keys of a backup, which was read at `revision`. Every host then gives back what
/// it knows. A host of an earlier release does so because its mark is missing.
pub fn finalize_restored_store(kv: &dyn Kv, backup_at: u64, revision: Revision) -> Result<()> {
    let previous = decode_restore_time(kv.get(&keys::last_restore_key())?.map(|pair| pair.value));
    let at = unix_now_secs().max(previous + 1);
    let registry = Registry::new(kv, "");
    let (_, networks) = registry.networks_with_revision()?;
    registry.update_tenant_numbers(|numbers| {
        numbers.mark_used(networks.iter().filter_map(|(_, record)| record.router));
        // The count varies, so that two restores of one backup do not continue at the same number.
        numbers.skip_next_free(
            usize::try_from(MIN_SKIPPED_TENANT_NUMBERS + at % MIN_SKIPPED_TENANT_NUMBERS)
                .unwrap_or_default(),
        );
        Ok(())
    })?;
    // The client may add a mark of its own, which must not be in a transaction that deletes it.
    for prefix in [
        keys::all_hosts_marks_and_queries_prefix(),
        keys::running_agents_prefix(),
    ] {
        for pair in kv.get_prefix(&prefix)? {
            if !pair.key.starts_with(&keys::host_last_write_key("@")) {
                kv.txn_unsynced(&Txn::unconditional([Op::delete(pair.key)]))?;
            }
        }
    }
    let record = RestoreRecord {
        version: RECORD_VERSION,
        at,
        backup_at,
        revision,
        previous,
        written: 0,
    };
    kv.txn(&Txn::unconditional([Op::put(
        keys::last_restore_key(),
        encode(&record)?,
    )]))?;
    Ok(())
}
