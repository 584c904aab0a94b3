//! The rows of leases: what is granted, until when, and which keys hang on it.

use std::ops::Bound;

use crate::{KvResult, LeaseId};

use super::UnixMillis;
use super::codec::{
    LEASE_INDEX_PREFIX_BYTES, encode_lease_deadline_key, encode_lease_index_key, encode_lease_key,
    split_leading_i64, split_leading_unix_millis,
};
use super::layered_table::{self, LayeredTable};
use super::tables::MvccTables;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaseRow {
    /// Seconds granted.
    pub(super) ttl: i64,
    pub(super) deadline: UnixMillis,
}

impl LeaseRow {
    /// A lease granted or renewed now.
    pub(super) fn starting_at(ttl: i64, now: UnixMillis) -> Self {
        let millis = u64::try_from(ttl).unwrap_or(0).saturating_mul(1000);
        Self {
            ttl,
            deadline: now.saturating_add(millis),
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [self.ttl.to_be_bytes(), self.deadline.to_be_bytes()].concat()
    }
}

/// Finds a lease, expired or not.
pub(super) fn find(leases: &LayeredTable, id: LeaseId) -> KvResult<Option<LeaseRow>> {
    let Some(row) = leases.get(&encode_lease_key(id))? else {
        return Ok(None);
    };
    let (ttl, rest) = split_leading_i64(row.value())?;
    let (deadline, _) = split_leading_unix_millis(rest)?;
    Ok(Some(LeaseRow { ttl, deadline }))
}

/// Finds the leases whose time is over, the first to end first.
pub(super) fn list_expired(
    leases: &LayeredTable,
    now: UnixMillis,
) -> KvResult<Vec<(UnixMillis, LeaseId)>> {
    if now == 0 {
        // A replicated store, whose leader tells what has expired.
        return Ok(Vec::new());
    }
    let start = encode_lease_deadline_key(0, 0);
    let end = encode_lease_deadline_key(now.saturating_add(1), 0);
    let bounds = (
        Bound::Included(start.as_slice()),
        Bound::Excluded(end.as_slice()),
    );
    let mut found = Vec::new();
    for entry in leases.range(bounds)? {
        let (key, _) = entry?;
        let (deadline, rest) = split_leading_unix_millis(key.value().get(1..).unwrap_or_default())?;
        found.push((deadline, split_leading_i64(rest)?.0));
    }
    Ok(found)
}

/// Lists the keys of a lease, sorted.
pub(super) fn list_attached_keys(leases: &LayeredTable, id: LeaseId) -> KvResult<Vec<Vec<u8>>> {
    let start = encode_lease_index_key(id, &[]);
    let mut found = Vec::new();
    for entry in leases.range(layered_table::open_ended_bounds_from(&start))? {
        let entry = entry?;
        match entry.0.value().strip_prefix(start.as_slice()) {
            Some(key) => found.push(key.to_vec()),
            None => break,
        }
    }
    assert_eq!(start.len(), LEASE_INDEX_PREFIX_BYTES);
    Ok(found)
}

/// The whole seconds that are left of a lease, if it is live.
pub(super) fn seconds_left(lease: LeaseRow, now: UnixMillis) -> Option<i64> {
    let left = lease.deadline.checked_sub(now).filter(|left| *left > 0)?;
    Some(i64::try_from(left / 1000).unwrap_or(i64::MAX))
}

/// Lists the live leases, ascending.
pub(super) fn list_unexpired(leases: &LayeredTable, now: UnixMillis) -> KvResult<Vec<LeaseId>> {
    let start = encode_lease_key(0);
    let prefix = start.get(..1).unwrap_or_default();
    let mut found = Vec::new();
    for entry in leases.range((Bound::Included(prefix), Bound::Excluded(&b"m"[..])))? {
        let (key, row) = entry?;
        let (id, _) = split_leading_i64(key.value().get(1..).unwrap_or_default())?;
        let (deadline, _) = split_leading_unix_millis(row.value().get(8..).unwrap_or_default())?;
        if deadline > now {
            found.push(id);
        }
    }
    found.sort_unstable();
    Ok(found)
}

impl MvccTables {
    /// Stores a lease in place of what there was under its id.
    pub(super) fn put_lease(&mut self, id: LeaseId, lease: LeaseRow) -> KvResult<()> {
        self.delete_lease(id)?;
        self.leases.insert(&encode_lease_key(id), lease.encode());
        let place = encode_lease_deadline_key(lease.deadline, id);
        self.leases.insert(&place, Vec::new());
        Ok(())
    }

    /// Removes a lease; its keys are the caller's to delete.
    pub(super) fn delete_lease(&mut self, id: LeaseId) -> KvResult<()> {
        if let Some(lease) = find(&self.leases, id)? {
            self.leases.remove(&encode_lease_key(id));
            self.leases
                .remove(&encode_lease_deadline_key(lease.deadline, id));
        }
        Ok(())
    }

    /// Moves a key from one lease to another; 0 is none.
    pub(super) fn move_key_to_lease(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from != to && from != 0 {
            self.leases.remove(&encode_lease_index_key(from, key));
        }
        if from != to && to != 0 {
            self.leases
                .insert(&encode_lease_index_key(to, key), Vec::new());
        }
    }
}
