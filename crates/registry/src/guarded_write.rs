//! Changes that are made only while records still say what they said when they were read.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Registry;
use crate::record::{decode, encode};
use netpipe_base::Result;
use netpipe_store::{Compare, CompareOp, CompareTarget, KeyValue, Revision, Txn, prefix_range_end};

/// A record on which a change depends.
pub(super) struct RecordGuard {
    key: Vec<u8>,
    /// Its text, as this release writes it.
    value: Vec<u8>,
    /// Encodes a stored value again, as this release would write it.
    rewritten: fn(&KeyValue) -> Result<Vec<u8>>,
}

impl RecordGuard {
    pub fn new<T: Serialize + DeserializeOwned>(key: Vec<u8>, record: &T) -> Result<Self> {
        Ok(Self {
            key,
            value: encode(record)?,
            rewritten: |there| encode(&decode::<T>(&there.key, &there.value)?),
        })
    }
}

/// The condition that no key with a prefix was written after a revision.
pub fn prefix_unchanged_since_guard(prefix: Vec<u8>, revision: Revision) -> Compare {
    let end = prefix_range_end(&prefix);
    Compare::new(prefix, CompareOp::Less, CompareTarget::Mod(revision + 1)).with_range_end(end)
}

/// When a change is synced. With `Later`, a power cut may undo it until the next change is synced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskSyncMode {
    Now,
    Later,
}

impl Registry<'_> {
    pub(super) fn commit_txn(&self, txn: &Txn, disk: DiskSyncMode) -> Result<bool> {
        let answer = match disk {
            DiskSyncMode::Now => self.kv.txn(txn),
            DiskSyncMode::Later => self.kv.txn_unsynced(txn),
        };
        Ok(answer?.succeeded)
    }

    /// Runs a transaction if these records are unchanged, and returns whether it did.
    ///
    /// Comparing the text usually decides this without another read. A record of another release has other fields,
    /// so its text never matches. Such a record is read again, and the transaction compares its revision instead.
    pub(super) fn commit_if_unchanged(
        &self,
        read: &[RecordGuard],
        mut txn: Txn,
        disk: DiskSyncMode,
    ) -> Result<bool> {
        let others = txn.compares.len();
        let text = |one: &RecordGuard| Compare::value_equals(one.key.clone(), one.value.clone());
        txn.compares.extend(read.iter().map(text));
        if self.commit_txn(&txn, disk)? {
            return Ok(true);
        }
        txn.compares.truncate(others);
        let mut is_of_others = false;
        for one in read {
            let Some(there) = self.kv.get(&one.key)? else {
                return Ok(false);
            };
            if there.value != one.value {
                if (one.rewritten)(&there)? != one.value {
                    return Ok(false);
                }
                is_of_others = true;
            }
            let unchanged = Compare::mod_revision_equals(there.key, there.mod_revision);
            txn.compares.push(unchanged);
        }
        Ok(is_of_others && self.commit_txn(&txn, disk)?)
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
    fn only_what_says_the_same_is_changed_whoever_wrote_it() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let registry = Registry::new(&kv, "h");
        let name = "lab".parse().unwrap();
        let later = r#"{"later":true,"version":1,"bridge":"br0","subnets":["10.0.0.0/24"]}"#;
        let other = r#"{"later":true,"version":1,"bridge":"br9","subnets":["10.0.0.0/24"]}"#;
        let before = decode_network(later);
        let mut after = decode_network(later);
        assert_ne!(encode(&before).unwrap(), later.as_bytes());
        after.spec.vlan = Some("7".parse().unwrap());
        let change = || registry.update_network(&name, &before, &after);
        kv.put(NETWORK_KEY, other.as_bytes()).unwrap();
        assert!(change().is_err());
        kv.put(NETWORK_KEY, later.as_bytes()).unwrap();
        change().unwrap();
        let now = kv.get(NETWORK_KEY).unwrap().unwrap();
        assert_eq!(now.value, encode(&after).unwrap());
        // It is another one by now.
        assert!(change().is_err());
    }
}
