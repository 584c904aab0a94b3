//! Writes to the store only if the records that the caller read are still unchanged. A
//! `RecordUnchangedCondition` encodes such a record again, and the transaction requires the stored JSON to be
//! the same.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Registry;
use crate::record::{decode, encode};
use netpipe_base::Result;
use netpipe_store::{Compare, CompareOp, CompareTarget, KeyValue, Revision, Txn, prefix_range_end};

/// A record that must be unchanged for a transaction to commit.
pub(super) struct RecordUnchangedCondition {
    key: Vec<u8>,
    /// The record's expected JSON, as this release encodes it.
    value: Vec<u8>,
    /// Decodes a stored value and encodes it again, as this release would write it.
    reencode: fn(&KeyValue) -> Result<Vec<u8>>,
}

impl RecordUnchangedCondition {
    pub fn new<T: Serialize + DeserializeOwned>(key: Vec<u8>, record: &T) -> Result<Self> {
        Ok(Self {
            key,
            value: encode(record)?,
            reencode: |stored| encode(&decode::<T>(&stored.key, &stored.value)?),
        })
    }
}

/// Returns a comparison that holds if no existing key under `prefix` was written after `revision`.
/// The comparison does not notice deletions.
pub fn prefix_unchanged_since_guard(prefix: Vec<u8>, revision: Revision) -> Compare {
    let end = prefix_range_end(&prefix);
    Compare::new(prefix, CompareOp::Less, CompareTarget::Mod(revision + 1)).with_range_end(end)
}

/// When a change is synced to disk. With `Later`, a power cut may undo the change if it comes
/// before the next synced change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskSyncMode {
    Now,
    Later,
}

impl Registry<'_> {
    pub(super) fn commit_txn(&self, txn: &Txn, sync_mode: DiskSyncMode) -> Result<bool> {
        let response = match sync_mode {
            DiskSyncMode::Now => self.kv.txn(txn),
            DiskSyncMode::Later => self.kv.txn_unsynced(txn),
        };
        Ok(response?.succeeded)
    }

    /// Commits a transaction if the records in `guards` are unchanged. Returns whether the
    /// transaction committed.
    ///
    /// Comparing the records' JSON usually needs no further read. A record written by another
    /// release may have other fields, so that its JSON does not match. Such a record is read again,
    /// and the transaction compares its revision instead.
    pub(super) fn commit_if_unchanged(
        &self,
        guards: &[RecordUnchangedCondition],
        mut txn: Txn,
        sync_mode: DiskSyncMode,
    ) -> Result<bool> {
        let caller_compare_count = txn.compares.len();
        let compare_json = |guard: &RecordUnchangedCondition| {
            Compare::value_equals(guard.key.clone(), guard.value.clone())
        };
        txn.compares.extend(guards.iter().map(compare_json));
        if self.commit_txn(&txn, sync_mode)? {
            return Ok(true);
        }

        // The transaction failed, perhaps only because another release encoded a record
        // differently. Drop the JSON comparisons, and try revisions instead.
        txn.compares.truncate(caller_compare_count);
        self.retry_with_revision_guards(guards, txn, sync_mode)
    }

    /// Reads the guarded records, and commits `txn` on condition that their revisions stay the
    /// same. Returns `false` without trying if a record has really changed, or if no record is
    /// encoded differently than expected.
    fn retry_with_revision_guards(
        &self,
        guards: &[RecordUnchangedCondition],
        mut txn: Txn,
        sync_mode: DiskSyncMode,
    ) -> Result<bool> {
        let mut has_other_encoding = false;
        for guard in guards {
            let Some(stored) = self.kv.get(&guard.key)? else {
                return Ok(false);
            };
            if stored.value != guard.value {
                if (guard.reencode)(&stored)? != guard.value {
                    return Ok(false);
                }
                has_other_encoding = true;
            }
            let unchanged = Compare::mod_revision_equals(stored.key, stored.mod_revision);
            txn.compares.push(unchanged);
        }

        // If every record had exactly the expected JSON, one of the caller's own comparisons
        // failed, so a retry is pointless.
        if !has_other_encoding {
            return Ok(false);
        }
        self.commit_txn(&txn, sync_mode)
    }
}

#[cfg(test)]
mod tests {
    use crate::Registry;
    use crate::record::{NetworkRecord, decode, encode};
    use netpipe_store::{Kv, LocalKv};

    const NETWORK_KEY: &[u8] = b"/netpipe/v1/networks/lab";

    fn decode_network(text: &str) -> NetworkRecord {
        decode(NETWORK_KEY, text.as_bytes()).unwrap()
    }

    #[test]
    fn an_update_compares_the_content_of_a_record_and_not_its_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let registry = Registry::new(&kv, "h");
        let name = "lab".parse().unwrap();

        let from_later_release =
            r#"{"later":true,"version":1,"bridge":"br0","subnets":["10.0.0.0/24"]}"#;
        let other_bridge = r#"{"later":true,"version":1,"bridge":"br9","subnets":["10.0.0.0/24"]}"#;
        let before = decode_network(from_later_release);
        let mut after = decode_network(from_later_release);
        assert_ne!(encode(&before).unwrap(), from_later_release.as_bytes());
        after.spec.vlan = Some("7".parse().unwrap());

        let update = || registry.update_network(&name, &before, &after);
        kv.put(NETWORK_KEY, other_bridge.as_bytes()).unwrap();
        assert!(update().is_err());

        kv.put(NETWORK_KEY, from_later_release.as_bytes()).unwrap();
        update().unwrap();
        let stored = kv.get(NETWORK_KEY).unwrap().unwrap();
        assert_eq!(stored.value, encode(&after).unwrap());

        // The stored record no longer matches `before`, so repeating the update fails.
        assert!(update().is_err());
    }
}
