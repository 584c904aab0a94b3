//! Applies transactions to the tables of the key-value store, as for `netpipe kv put`.
//!
//! `MvccWriter::txn` first chooses the branches, then checks everything that could be refused, such
//! as an unknown lease, and only then changes the tables. A refused transaction thus leaves no
//! trace, which matters because a cluster's server cannot roll back. All changes of a transaction
//! share one new *revision*.

use std::collections::HashSet;

use crate::{
    DeleteRequest, DeleteResponse, KeyValue, KvError, KvResult, LeaseId, Op, OpResponse,
    PutRequest, PutResponse, RangeRequest, Revision, Txn, TxnResponse,
};

use super::codec::{
    encode_change_log_key, encode_history_key, encode_mvcc_version, value_of_encoded_mvcc_version,
};
use super::events::{ChangeLogRow, KvEvent, decode_full_version, decode_version_metadata};
use super::layered_table::RowBytes;
use super::tables::{MvccTables, REVISIONS_ROW_KEY, StoreRevisions};
use super::txn_compare::{ChosenBranches, choose_branches, success_or_failure_ops};
use super::{UnixMillis, lease, read, txn_validation};

pub(super) const CHANGE_KIND_PUT: u8 = 0;
pub(super) const CHANGE_KIND_DELETE: u8 = 1;

/// A write in progress on the MVCC tables. Its changes last only if [`MvccWriter::finish`] is
/// called and the caller commits the tables. After an error the caller must roll the tables back,
/// or a half-applied change would be kept.
pub struct MvccWriter<'t> {
    pub(super) tables: &'t mut MvccTables,
    /// The current and compacted revisions, including this write's changes.
    pub(super) meta: StoreRevisions,
    /// The current and compacted revisions when the write began.
    initial_meta: StoreRevisions,
    pub(super) now: UnixMillis,
    /// The number of changes made so far in the revision being written, which is
    /// `meta.revision + 1`.
    change_count: u32,
    /// Whether a lease was granted, renewed or revoked. This is tracked separately, because such a
    /// change may leave the revisions in `meta` unchanged.
    pub(super) touched: bool,
    /// The events so far, or `None` if events are not being collected.
    events: Option<Vec<KvEvent>>,
}

impl<'t> MvccWriter<'t> {
    /// Begins a write: reads the store's revisions, and revokes each lease that has expired by
    /// `now` in a separate revision, as etcd's leader does. With a `now` of 0, no lease expires.
    pub fn begin_and_expire_leases(tables: &'t mut MvccTables, now: UnixMillis) -> KvResult<Self> {
        let meta = StoreRevisions::load(&tables.meta)?;
        let mut writer = Self {
            tables,
            meta,
            initial_meta: meta,
            now,
            change_count: 0,
            touched: false,
            events: None,
        };

        for (_, id) in lease::list_expired(&writer.tables.leases, now)? {
            writer.lease_revoke(id)?;
        }
        Ok(writer)
    }

    /// Writes the meta row if the revisions have changed, and returns whether there are any changes
    /// to commit.
    pub fn finish(self) -> bool {
        if self.meta == self.initial_meta {
            return self.touched;
        }

        self.tables.meta.insert(REVISIONS_ROW_KEY, self.meta.encode());
        true
    }

    pub fn start_collecting_events(&mut self) {
        self.events = Some(Vec::new());
    }

    /// Returns the events since [`MvccWriter::start_collecting_events`], and stops collecting.
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        self.events.take().unwrap_or_default()
    }

    pub fn revision(&self) -> Revision {
        self.meta.revision
    }

    /// Runs a transaction; see [`crate::Kv::txn`].
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`crate::Kv::txn`], except that the limits on size and operation
    /// count are not checked. Nothing was changed unless the error is a storage failure.
    pub fn txn(&mut self, txn: &Txn) -> KvResult<TxnResponse> {
        txn_validation::check_txn_is_well_formed(txn)?;
        // Evaluate all comparisons first, including those of nested transactions, so that the same
        // branches are checked and executed.
        let branches = choose_branches(self.tables, self.meta, txn)?;
        self.check_branch_leases_keys_and_revisions(txn, &branches)?;

        let mut response = self.execute_branch(txn, &branches)?;
        self.advance_revision_if_anything_changed();
        response.revision = self.meta.revision;
        Ok(response)
    }

    /// Checks that the leases, keys and revisions that the chosen branch refers to exist, before
    /// anything is executed.
    fn check_branch_leases_keys_and_revisions(
        &self,
        txn: &Txn,
        branches: &ChosenBranches,
    ) -> KvResult<()> {
        // `branches.nested` has one entry for each nested transaction of the chosen branch, in
        // order.
        let mut nested = branches.nested.iter();
        for op in success_or_failure_ops(txn, branches.succeeded) {
            match op {
                Op::Put(put) => self.check_put_lease_and_key_exist(put)?,
                Op::Range(range) => read::validate_range_request(range, self.meta)?,
                Op::DeleteRange(_) => {}
                Op::Txn(nested_txn) => {
                    if let Some(nested_branches) = nested.next() {
                        self.check_branch_leases_keys_and_revisions(nested_txn, nested_branches)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks that a put's lease exists, and its key too if the put keeps the value or the lease.
    fn check_put_lease_and_key_exist(&self, put: &PutRequest) -> KvResult<()> {
        if put.lease != 0 && lease::find(&self.tables.leases, put.lease)?.is_none() {
            return Err(KvError::LeaseNotFound);
        }
        let needs_existing_key = put.ignore_value || put.ignore_lease;
        if needs_existing_key && self.find_key(&put.key)?.is_none() {
            return Err(KvError::KeyNotFound);
        }
        Ok(())
    }

    /// Executes the operations of the chosen branch, which `check_branch_leases_keys_and_revisions` has accepted.
    fn execute_branch(&mut self, txn: &Txn, branches: &ChosenBranches) -> KvResult<TxnResponse> {
        let mut nested = branches.nested.iter();
        let mut responses = Vec::new();
        for op in success_or_failure_ops(txn, branches.succeeded) {
            responses.push(match op {
                Op::Put(put) => OpResponse::Put(self.put(put)?),
                Op::DeleteRange(delete) => OpResponse::Delete(self.delete_range(delete)?),
                Op::Range(range) => OpResponse::Range(self.read_range(range)?),
                Op::Txn(nested_txn) => match nested.next() {
                    Some(nested_branches) => {
                        OpResponse::Txn(self.execute_branch(nested_txn, nested_branches)?)
                    }
                    // `choose_branches` has an entry for every nested transaction.
                    None => continue,
                },
            });
        }
        Ok(TxnResponse {
            // `MvccWriter::txn` fills in the revision of the outermost response.
            revision: 0,
            succeeded: branches.succeeded,
            responses,
        })
    }

    /// Reads a range, including the changes that the transaction has made so far.
    fn read_range(&self, request: &RangeRequest) -> KvResult<crate::RangeResponse> {
        let revisions = StoreRevisions { revision: self.visible_revision(), ..self.meta };
        // The set of expired leases, whose keys a read hides, is empty: this write began by
        // revoking them.
        read::read_range(self.tables, revisions, request, &HashSet::new())
    }

    fn put(&mut self, put: &PutRequest) -> KvResult<PutResponse> {
        let revision = self.meta.revision + 1;
        let prepared = self.build_rows_for_put(put, revision)?;
        if let Some(events) = &mut self.events {
            let kv = decode_full_version(&put.key, &prepared.new_row)?;
            events.push(KvEvent::new_put(kv, prepared.prev_kv.clone()));
        }

        self.tables.current.insert(&put.key, prepared.new_row);
        self.tables.move_key_to_lease(&put.key, prepared.old_lease, prepared.new_lease);
        self.append_to_change_log(&put.key, prepared.old_mod_revision, prepared.change);
        Ok(PutResponse { revision, prev_kv: if put.prev_kv { prepared.prev_kv } else { None } })
    }

    fn build_rows_for_put(&self, put: &PutRequest, revision: Revision) -> KvResult<PreparedPut> {
        let stored = self.tables.current.get(&put.key)?;
        let old_row = stored.as_ref().map(RowBytes::value);
        let old_metadata = old_row.map(decode_version_metadata).transpose()?;
        let new_metadata = metadata_after_put(put, old_metadata.as_ref(), revision);

        let value = match old_row {
            Some(old_row) if put.ignore_value => value_of_encoded_mvcc_version(old_row),
            _ => put.value.as_slice(),
        };
        let needs_prev_kv = put.prev_kv || self.events.is_some();
        let prev_kv = match old_row {
            Some(old_row) if needs_prev_kv => Some(decode_full_version(&put.key, old_row)?),
            _ => None,
        };
        let change = ChangeLogRow {
            kind: CHANGE_KIND_PUT,
            key: &put.key,
            previous_version: old_row.unwrap_or_default(),
        };

        // For a new key, the defaults give lease 0 and revision 0, which both mean none.
        let KeyValue { lease: old_lease, mod_revision: old_mod_revision, .. } =
            old_metadata.unwrap_or_default();
        Ok(PreparedPut {
            new_row: encode_mvcc_version(&new_metadata, value),
            change: change.encode(),
            prev_kv,
            old_mod_revision,
            old_lease,
            new_lease: new_metadata.lease,
        })
    }

    fn delete_range(&mut self, delete: &DeleteRequest) -> KvResult<DeleteResponse> {
        let request = RangeRequest::for_range(delete.key.clone(), delete.range_end.clone());
        // Read the keys with their values first, because the change log keeps each deleted version.
        let deleted = read::read_range(self.tables, self.meta, &request, &HashSet::new())?.kvs;
        for kv in &deleted {
            self.delete(kv);
        }
        Ok(DeleteResponse {
            revision: self.visible_revision(),
            deleted: i64::try_from(deleted.len()).unwrap_or(i64::MAX),
            prev_kvs: if delete.prev_kv { deleted } else { Vec::new() },
        })
    }

    /// Deletes a key. `kv` must be its current version, including the value.
    pub(super) fn delete(&mut self, kv: &KeyValue) {
        let revision = self.meta.revision + 1;
        self.tables.current.remove(&kv.key);
        // Moving the key to lease 0 detaches it from its lease.
        self.tables.move_key_to_lease(&kv.key, kv.lease, 0);

        let change = ChangeLogRow {
            kind: CHANGE_KIND_DELETE,
            key: &kv.key,
            previous_version: &encode_mvcc_version(kv, &kv.value),
        };
        self.append_to_change_log(&kv.key, kv.mod_revision, change.encode());
        if let Some(events) = &mut self.events {
            events.push(KvEvent::new_delete(kv.key.clone(), revision, Some(kv.clone())));
        }
    }

    /// Appends a change of the revision being written to the change log, and indexes the version
    /// that it replaces. `replaced_revision` is that version's mod revision, or 0 if there is none.
    fn append_to_change_log(&mut self, key: &[u8], replaced_revision: Revision, change: Vec<u8>) {
        let log_key = encode_change_log_key(self.meta.revision + 1, self.change_count);
        if replaced_revision > 0 {
            let history_key = encode_history_key(key, replaced_revision);
            self.tables.history.insert(&history_key, log_key.to_vec());
        }
        self.tables.changes.insert(&log_key, change);
        self.change_count += 1;
    }

    /// Returns the revision that a read inside the transaction sees.
    fn visible_revision(&self) -> Revision {
        if self.change_count > 0 { self.meta.revision + 1 } else { self.meta.revision }
    }

    pub(super) fn advance_revision_if_anything_changed(&mut self) {
        self.meta.revision = self.visible_revision();
        self.change_count = 0;
    }

    pub(super) fn find_key(&self, key: &[u8]) -> KvResult<Option<KeyValue>> {
        self.tables.current.get(key)?.map(|row| decode_full_version(key, row.value())).transpose()
    }
}

/// Everything that a put writes or returns, as owned data, so that the tables can be changed after
/// the key's old row has been read.
struct PreparedPut {
    /// The row for the `current` table.
    new_row: Vec<u8>,
    /// The row for the `changes` table.
    change: Vec<u8>,
    /// The old version, if there is one and the response or an event needs it.
    prev_kv: Option<KeyValue>,
    /// The mod revision of the version that the put replaces; 0 for a new key.
    old_mod_revision: Revision,
    old_lease: LeaseId,
    new_lease: LeaseId,
}

/// Returns a key's metadata (everything but key and value) after a put. `old` is the key's previous
/// version, if it existed.
fn metadata_after_put(put: &PutRequest, old: Option<&KeyValue>, revision: Revision) -> KeyValue {
    KeyValue {
        create_revision: old.map_or(revision, |old| old.create_revision),
        mod_revision: revision,
        version: old.map_or(0, |old| old.version) + 1,
        lease: if put.ignore_lease { old.map_or(0, |old| old.lease) } else { put.lease },
        ..KeyValue::default()
    }
}
