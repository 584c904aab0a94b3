//! Reads and writes the records that can compute their own key.
//!
//! An update takes the record as the caller read it, and fails if somebody else has changed it
//! since. Each address that a record gives the host has an *address entry* under a separate key,
//! which keeps containers from getting it. The entries are written and deleted together with the
//! record.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::host_address::HostAddress;
use crate::record::{decode, encode};
use crate::{Registry, concurrent_change_error};
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_store::{Compare, KeyValue, Op, Txn};

pub trait KeyedRecord: Serialize + DeserializeOwned {
    fn key(&self) -> Vec<u8>;

    /// Returns the addresses that the record assigns to the host.
    fn host_addresses(&self) -> Vec<HostAddress> {
        Vec::new()
    }
}

/// The maximum number of address entries that change in the same transaction as their record. etcd
/// allows 128 operations.
const MAX_ADDRESS_OPS_PER_TXN: usize = 100;

const NO_GUARDS: &[RecordUnchangedCondition] = &[];

pub(super) fn host_address_diff_ops<T: KeyedRecord>(
    before: Option<&T>,
    after: Option<&T>,
) -> Result<Vec<Op>> {
    let old_addresses = before.map_or_default(T::host_addresses);
    let new_addresses = after.map_or_default(T::host_addresses);

    let puts = new_addresses
        .iter()
        .filter(|address| !old_addresses.contains(address))
        .map(HostAddress::put_op);
    let deletes = old_addresses
        .iter()
        .filter(|address| !new_addresses.contains(address))
        .map(|address| Ok(Op::delete(address.key())));
    puts.chain(deletes).collect()
}

/// Decodes a stored record. Fails if the key computed from the record's fields differs from the key
/// that it is stored under.
pub(super) fn decode_and_verify_key<T: KeyedRecord>(pair: &KeyValue) -> Result<T> {
    let record: T = decode(&pair.key, &pair.value)?;
    if record.key() == pair.key {
        Ok(record)
    } else {
        Err(Error::failed(format!(
            "the record `{}` does not match its key",
            escape_and_truncate(&String::from_utf8_lossy(&pair.key))
        ))
        .with_hint("another program wrote it; delete it if nothing needs it"))
    }
}

impl Registry<'_> {
    pub fn get_record<T: KeyedRecord>(&self, key: &[u8]) -> Result<Option<T>> {
        self.kv.get(key)?.map(|pair| decode_and_verify_key(&pair)).transpose()
    }

    /// Returns all records under `prefix`, with a separate error for each record that cannot be
    /// read.
    pub fn list_records<T: KeyedRecord>(&self, prefix: &[u8]) -> Result<Vec<Result<T>>> {
        Ok(self.kv.get_prefix(prefix)?.iter().map(decode_and_verify_key).collect())
    }

    /// Writes a new record with its address entries. Fails if the key already exists.
    pub fn insert_record<T: KeyedRecord>(&self, record: &T) -> Result<()> {
        let key = record.key();
        let value = encode(record)?;
        // Check that the record decodes before writing it: an unreadable record could never be
        // removed.
        let _: T = decode(&key, &value)?;

        let txn =
            Txn::when([Compare::key_missing_txn_guard(key.clone())]).then([Op::put(key, value)]);
        self.commit_record_with_address_entries(
            NO_GUARDS,
            txn,
            host_address_diff_ops(None, Some(record))?,
            DiskSyncMode::Now,
        )
    }

    /// Commits a record's change together with its address entries. Entries that do not fit into
    /// the transaction are written afterwards.
    pub(super) fn commit_record_with_address_entries(
        &self,
        guards: &[RecordUnchangedCondition],
        mut txn: Txn,
        mut entries: Vec<Op>,
        sync_mode: DiskSyncMode,
    ) -> Result<()> {
        let overflow = entries.split_off(entries.len().min(MAX_ADDRESS_OPS_PER_TXN));
        txn.success.extend(entries);
        if !self.commit_if_unchanged(guards, txn, sync_mode)? {
            return Err(concurrent_change_error());
        }

        for batch in overflow.chunks(MAX_ADDRESS_OPS_PER_TXN) {
            self.commit_txn(&Txn::unconditional(batch.to_vec()), sync_mode)?;
        }
        Ok(())
    }

    /// Replaces `before` with `after`, and updates the address entries. Fails if the stored record
    /// no longer matches `before`.
    pub fn update_record<T: KeyedRecord>(&self, before: &T, after: &T) -> Result<()> {
        self.compare_and_swap_record(before, after, DiskSyncMode::Now)
    }

    /// Updates a record without waiting for a disk sync, for a change that need not survive a power
    /// cut.
    pub fn update_record_without_sync<T: KeyedRecord>(&self, before: &T, after: &T) -> Result<()> {
        self.compare_and_swap_record(before, after, DiskSyncMode::Later)
    }

    fn compare_and_swap_record<T: KeyedRecord>(
        &self,
        before: &T,
        after: &T,
        sync_mode: DiskSyncMode,
    ) -> Result<()> {
        let guard = RecordUnchangedCondition::new(before.key(), before)?;
        let txn = Txn::unconditional([Op::put(before.key(), encode(after)?)]);
        self.commit_record_with_address_entries(
            &[guard],
            txn,
            host_address_diff_ops(Some(before), Some(after))?,
            sync_mode,
        )
    }

    pub fn upsert_record<T: KeyedRecord>(&self, earlier: Option<&T>, record: &T) -> Result<()> {
        match earlier {
            Some(earlier) => self.update_record(earlier, record),
            None => self.insert_record(record),
        }
    }

    /// Restores the record `before`, or deletes `record` if there was no earlier record. The write
    /// is unconditional, so the caller must hold the record's lock.
    pub fn roll_back_record<T: KeyedRecord>(&self, record: &T, before: Option<&T>) -> Result<()> {
        let Some(before) = before else {
            return self.delete_record(record);
        };

        let txn = Txn::unconditional([Op::put(before.key(), encode(before)?)]);
        // Restore the address entries of `before`. Also rewrite the entries that `before` shares
        // with `record`, because `record` may already have been deleted together with its entries.
        let mut entries = host_address_diff_ops(Some(record), Some(before))?;
        let current_addresses = record.host_addresses();
        for address in before.host_addresses() {
            if current_addresses.contains(&address) {
                entries.push(address.put_op()?);
            }
        }

        self.commit_record_with_address_entries(NO_GUARDS, txn, entries, DiskSyncMode::Now)
    }

    /// Works like [`Registry::delete_record`] for each record, with as few transactions as fit.
    pub fn delete_records<T: KeyedRecord>(&self, records: &[T]) -> Result<()> {
        let mut ops = Vec::new();
        for record in records {
            let entries = host_address_diff_ops(Some(record), None)?;
            if ops.len() + entries.len() < MAX_ADDRESS_OPS_PER_TXN {
                ops.push(Op::delete(record.key()));
                ops.extend(entries);
                continue;
            }

            let txn = Txn::unconditional(std::mem::take(&mut ops));
            self.commit_unless_empty(&txn)?;
            self.delete_record(record)?;
        }
        self.commit_unless_empty(&Txn::unconditional(ops))
    }

    fn commit_unless_empty(&self, txn: &Txn) -> Result<()> {
        if !txn.success.is_empty() {
            self.commit_txn(txn, DiskSyncMode::Now)?;
        }
        Ok(())
    }

    /// Deletes the record and its address entries, without checking that the stored record is
    /// unchanged.
    pub fn delete_record<T: KeyedRecord>(&self, record: &T) -> Result<()> {
        let txn = Txn::unconditional([Op::delete(record.key())]);
        self.commit_record_with_address_entries(
            NO_GUARDS,
            txn,
            host_address_diff_ops(Some(record), None)?,
            DiskSyncMode::Now,
        )
    }
}
