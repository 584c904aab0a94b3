//! Records that are one key each, with nothing beside them.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::host_address::HostAddress;
use crate::record::{decode, encode};
use crate::{Registry, concurrent_change_error};
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_store::{Compare, KeyValue, Op, Txn};

pub trait KeyedRecord: Serialize + DeserializeOwned {
    fn key(&self) -> Vec<u8>;

    /// The addresses that it gives the host. Their entries are written and deleted with it.
    fn host_addresses(&self) -> Vec<HostAddress> {
        Vec::new()
    }
}

/// The entries that change in the transaction of their record, of the 128 operations that etcd allows.
const MAX_ADDRESS_OPS_PER_TXN: usize = 100;

/// The operations by which the entries of `before` become those of `after`.
pub(super) fn host_address_diff_ops<T: KeyedRecord>(
    before: Option<&T>,
    after: Option<&T>,
) -> Result<Vec<Op>> {
    let [before, after] = [before, after].map(|one| one.map_or_else(Vec::new, T::host_addresses));
    let new = after.iter().filter(|one| !before.contains(one));
    let gone = before.iter().filter(|one| !after.contains(one));
    let gone = gone.map(|one| Ok(Op::delete(one.key())));
    new.map(HostAddress::put_op).chain(gone).collect()
}

pub(super) fn decode_and_verify_key<T: KeyedRecord>(pair: &KeyValue) -> Result<T> {
    let record: T = decode(&pair.key, &pair.value)?;
    if record.key() == pair.key {
        Ok(record)
    } else {
        Err(Error::failed(format!(
            "the record `{}` is of another place",
            escape_and_truncate(&String::from_utf8_lossy(&pair.key))
        ))
        .with_hint("something else wrote it; delete it if nothing needs it"))
    }
}

impl Registry<'_> {
    pub fn get_record<T: KeyedRecord>(&self, key: &[u8]) -> Result<Option<T>> {
        self.kv
            .get(key)?
            .map(|pair| decode_and_verify_key(&pair))
            .transpose()
    }

    /// All records under a prefix, each that cannot be read for itself.
    pub fn list_records<T: KeyedRecord>(&self, prefix: &[u8]) -> Result<Vec<Result<T>>> {
        Ok(self
            .kv
            .get_prefix(prefix)?
            .iter()
            .map(decode_and_verify_key)
            .collect())
    }

    pub fn insert_record<T: KeyedRecord>(&self, record: &T) -> Result<()> {
        let key = record.key();
        let value = encode(record)?;
        // A record that cannot be read again could never be removed.
        let _: T = decode(&key, &value)?;
        let txn = Txn::when([Compare::key_missing(key.clone())]).then([Op::put(key, value)]);
        self.commit_with_address_ops(
            &[],
            txn,
            host_address_diff_ops(None, Some(record))?,
            DiskSyncMode::Now,
        )
    }

    /// Changes a record together with the entries of its addresses.
    pub(super) fn commit_with_address_ops(
        &self,
        read: &[RecordGuard],
        mut txn: Txn,
        mut entries: Vec<Op>,
        disk: DiskSyncMode,
    ) -> Result<()> {
        let rest = entries.split_off(entries.len().min(MAX_ADDRESS_OPS_PER_TXN));
        txn.success.extend(entries);
        if !self.commit_if_unchanged(read, txn, disk)? {
            return Err(concurrent_change_error());
        }
        for part in rest.chunks(MAX_ADDRESS_OPS_PER_TXN) {
            self.commit_txn(&Txn::unconditional(part.to_vec()), disk)?;
        }
        Ok(())
    }

    pub fn update_record<T: KeyedRecord>(&self, before: &T, after: &T) -> Result<()> {
        self.compare_and_swap_record(before, after, DiskSyncMode::Now)
    }

    /// The same for a change that need not survive a power cut.
    pub fn update_record_without_sync<T: KeyedRecord>(&self, before: &T, after: &T) -> Result<()> {
        self.compare_and_swap_record(before, after, DiskSyncMode::Later)
    }

    fn compare_and_swap_record<T: KeyedRecord>(
        &self,
        before: &T,
        after: &T,
        disk: DiskSyncMode,
    ) -> Result<()> {
        let read = RecordGuard::new(before.key(), before)?;
        let txn = Txn::unconditional([Op::put(before.key(), encode(after)?)]);
        self.commit_with_address_ops(
            &[read],
            txn,
            host_address_diff_ops(Some(before), Some(after))?,
            disk,
        )
    }

    /// Writes a record in the place of `earlier`, or where none is yet.
    pub fn upsert_record<T: KeyedRecord>(&self, earlier: Option<&T>, record: &T) -> Result<()> {
        match earlier {
            Some(earlier) => self.update_record(earlier, record),
            None => self.insert_record(record),
        }
    }

    /// Puts back what was recorded before `record`, of which the caller holds the lock.
    pub fn roll_back_record<T: KeyedRecord>(&self, record: &T, before: Option<&T>) -> Result<()> {
        let Some(before) = before else {
            return self.delete_record(record);
        };
        let back = Txn::when([]).then([Op::put(before.key(), encode(before)?)]);
        // `record` may have been forgotten, so the entries that both have are written too.
        let mut entries = host_address_diff_ops(Some(record), Some(before))?;
        let now = record.host_addresses();
        for kept in before
            .host_addresses()
            .iter()
            .filter(|one| now.contains(one))
        {
            entries.push(kept.put_op()?);
        }
        self.commit_with_address_ops(&[], back, entries, DiskSyncMode::Now)
    }

    pub fn delete_record<T: KeyedRecord>(&self, record: &T) -> Result<()> {
        let gone = Txn::when([]).then([Op::delete(record.key())]);
        self.commit_with_address_ops(
            &[],
            gone,
            host_address_diff_ops(Some(record), None)?,
            DiskSyncMode::Now,
        )
    }
}
