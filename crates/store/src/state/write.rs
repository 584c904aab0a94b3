//! Changes: transactions, and what begins and ends them.

use std::collections::HashSet;

use crate::{
    DeleteRequest, DeleteResponse, KeyValue, KvError, KvResult, Op, OpResponse, PutRequest,
    PutResponse, RangeRequest, Revision, Txn, TxnResponse,
};

use super::codec::{
    decode_mvcc_version, encode_change_log_key, encode_history_key, encode_mvcc_version,
    value_of_encoded_mvcc_version,
};
use super::events::{ChangeLogRow, KvEvent};
use super::layered_table::RowBytes;
use super::tables::{MvccTables, REVISIONS_ROW_KEY, StoreRevisions};
use super::txn_compare::{ChosenBranches, choose_branches, success_or_failure_ops};
use super::{UnixMillis, lease, read, txn_validation};

pub(super) const CHANGE_KIND_PUT: u8 = 0;
pub(super) const CHANGE_KIND_DELETE: u8 = 1;

/// The state machine at work. Nothing it did lasts unless [`MvccWriter::finish`] returns and its caller
/// keeps the changes of the tables: after an error they must be taken back, or what was half done
/// would be kept.
pub struct MvccWriter<'t> {
    pub(super) tables: &'t mut MvccTables,
    pub(super) meta: StoreRevisions,
    /// The meta row as stored; `None` if it was never written.
    stored: Option<StoreRevisions>,
    pub(super) now: UnixMillis,
    /// The changes made so far in the revision under way.
    changes: u32,
    /// Whether rows that no revision counts were changed: leases, compacted history.
    pub(super) touched: bool,
    /// The events so far, if they are requested.
    events: Option<Vec<KvEvent>>,
}

impl<'t> MvccWriter<'t> {
    /// Reads where the store stands, and revokes the leases that expired before `now`, each in a
    /// revision of its own, as etcd's leader does.
    pub fn begin_and_expire_leases(tables: &'t mut MvccTables, now: UnixMillis) -> KvResult<Self> {
        let meta = StoreRevisions::load(&tables.meta)?;
        let stored = Some(meta).filter(|meta| *meta != StoreRevisions::EMPTY);
        let mut writer = Self {
            tables,
            meta,
            stored,
            now,
            changes: 0,
            touched: false,
            events: None,
        };
        for (_, id) in lease::list_expired(&writer.tables.leases, now)? {
            writer.lease_revoke(id)?;
        }
        Ok(writer)
    }

    /// Writes the meta row; returns whether there is anything to keep.
    pub fn finish(self) -> bool {
        if self.stored == Some(self.meta)
            || (self.stored.is_none() && self.meta == StoreRevisions::EMPTY)
        {
            return self.touched;
        }
        self.tables
            .meta
            .insert(REVISIONS_ROW_KEY, self.meta.encode());
        true
    }

    /// Keeps what happens from now on for [`MvccWriter::take_events`].
    pub fn start_collecting_events(&mut self) {
        self.events = Some(Vec::new());
    }

    /// Returns what happened since [`MvccWriter::start_collecting_events`].
    pub fn take_events(&mut self) -> Vec<KvEvent> {
        self.events.take().unwrap_or_default()
    }

    pub fn revision(&self) -> Revision {
        self.meta.revision
    }

    /// Runs a transaction; see [`crate::Kv::txn`].
    ///
    /// # Errors
    /// As [`crate::Kv::txn`]; nothing was changed if the error is not a storage failure.
    pub fn txn(&mut self, txn: &Txn) -> KvResult<TxnResponse> {
        txn_validation::check_txn_is_well_formed(txn)?;
        let path = choose_branches(self.tables, self.meta, txn)?;
        self.check_branch(txn, &path)?;
        let mut response = self.execute_branch(txn, &path)?;
        self.end_revision();
        response.revision = self.meta.revision;
        Ok(response)
    }

    /// Checks what the branch taken refers to, before any of it is done.
    fn check_branch(&self, txn: &Txn, path: &ChosenBranches) -> KvResult<()> {
        let mut nested = path.nested.iter();
        for op in success_or_failure_ops(txn, path.succeeded) {
            match op {
                Op::Put(put) => {
                    if put.lease != 0 && lease::find(&self.tables.leases, put.lease)?.is_none() {
                        return Err(KvError::LeaseNotFound);
                    }
                    if (put.ignore_value || put.ignore_lease) && self.find_key(&put.key)?.is_none()
                    {
                        return Err(KvError::KeyNotFound);
                    }
                }
                Op::Range(range) => read::validate_range_request(range, self.meta)?,
                Op::DeleteRange(_) => {}
                Op::Txn(txn) => {
                    if let Some(path) = nested.next() {
                        self.check_branch(txn, path)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn execute_branch(&mut self, txn: &Txn, path: &ChosenBranches) -> KvResult<TxnResponse> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in success_or_failure_ops(txn, path.succeeded) {
            responses.push(match op {
                Op::Put(put) => OpResponse::Put(self.put(put)?),
                Op::DeleteRange(delete) => OpResponse::Delete(self.delete_range(delete)?),
                Op::Range(range) => {
                    let now = StoreRevisions {
                        revision: self.visible_revision(),
                        ..self.meta
                    };
                    OpResponse::Range(read::read_range(self.tables, now, range, &HashSet::new())?)
                }
                Op::Txn(txn) => match nested.next() {
                    Some(path) => OpResponse::Txn(self.execute_branch(txn, path)?),
                    None => continue,
                },
            });
        }
        Ok(TxnResponse {
            revision: 0,
            succeeded: path.succeeded,
            responses,
        })
    }

    fn put(&mut self, put: &PutRequest) -> KvResult<PutResponse> {
        let revision = self.meta.revision + 1;
        let previous = self.tables.current.get(&put.key)?;
        let record = previous.as_ref().map(RowBytes::value);
        let old = record.map(|record| decode_mvcc_version(&[], record, false));
        let old = old.transpose()?;
        let numbers = metadata_after_put(put, old.as_ref(), revision);
        let old = old.unwrap_or_default();
        let value = match record {
            Some(record) if put.ignore_value => value_of_encoded_mvcc_version(record),
            _ => put.value.as_slice(),
        };
        let row = encode_mvcc_version(&numbers, value);
        let wanted = put.prev_kv || self.events.is_some();
        let prev_kv = match record {
            Some(record) if wanted => Some(decode_mvcc_version(&put.key, record, true)?),
            _ => None,
        };
        let change = ChangeLogRow {
            kind: CHANGE_KIND_PUT,
            key: &put.key,
            record: record.unwrap_or_default(),
        };
        let change = change.encode();
        if let Some(events) = &mut self.events {
            let kv = decode_mvcc_version(&put.key, &row, true)?;
            events.push(KvEvent::new_put(kv, prev_kv.clone()));
        }
        drop(previous);
        self.tables.current.insert(&put.key, row);
        self.tables
            .move_key_to_lease(&put.key, old.lease, numbers.lease);
        self.append_to_change_log(&put.key, old.mod_revision, change);
        Ok(PutResponse {
            revision,
            prev_kv: prev_kv.filter(|_| put.prev_kv),
        })
    }

    fn delete_range(&mut self, delete: &DeleteRequest) -> KvResult<DeleteResponse> {
        let request = RangeRequest::for_range(delete.key.clone(), delete.range_end.clone());
        let found = read::read_range(self.tables, self.meta, &request, &HashSet::new())?.kvs;
        for kv in &found {
            self.delete(kv);
        }
        Ok(DeleteResponse {
            revision: self.visible_revision(),
            deleted: i64::try_from(found.len()).unwrap_or(i64::MAX),
            prev_kvs: if delete.prev_kv { found } else { Vec::new() },
        })
    }

    pub(super) fn delete(&mut self, kv: &KeyValue) {
        let revision = self.meta.revision + 1;
        self.tables.current.remove(&kv.key);
        self.tables.move_key_to_lease(&kv.key, kv.lease, 0);
        let change = ChangeLogRow {
            kind: CHANGE_KIND_DELETE,
            key: &kv.key,
            record: &encode_mvcc_version(kv, &kv.value),
        };
        self.append_to_change_log(&kv.key, kv.mod_revision, change.encode());
        if let Some(events) = &mut self.events {
            events.push(KvEvent::new_delete(
                kv.key.clone(),
                revision,
                Some(kv.clone()),
            ));
        }
    }

    /// Records a change of the revision under way, and where the version is that it ended; `ended`
    /// is that one's mod revision, or 0.
    fn append_to_change_log(&mut self, key: &[u8], ended: Revision, change: Vec<u8>) {
        let place = encode_change_log_key(self.meta.revision + 1, self.changes);
        if ended > 0 {
            let version = encode_history_key(key, ended);
            self.tables.history.insert(&version, place.to_vec());
        }
        self.tables.changes.insert(&place, change);
        self.changes += 1;
    }

    /// The revision that a read within the transaction sees.
    fn visible_revision(&self) -> Revision {
        self.meta.revision + Revision::from(self.changes > 0)
    }

    /// Closes the revision under way; without a change there was none.
    pub(super) fn end_revision(&mut self) {
        self.meta.revision = self.visible_revision();
        self.changes = 0;
    }

    pub(super) fn find_key(&self, key: &[u8]) -> KvResult<Option<KeyValue>> {
        self.tables
            .current
            .get(key)?
            .map(|row| decode_mvcc_version(key, row.value(), true))
            .transpose()
    }
}

/// The fields of a key beside its value after a put; `old` is the key as it was, if it was there.
fn metadata_after_put(put: &PutRequest, old: Option<&KeyValue>, revision: Revision) -> KeyValue {
    KeyValue {
        create_revision: old.map_or(revision, |old| old.create_revision),
        mod_revision: revision,
        version: old.map_or(0, |old| old.version) + 1,
        lease: if put.ignore_lease {
            old.map_or(0, |old| old.lease)
        } else {
            put.lease
        },
        ..KeyValue::default()
    }
}
