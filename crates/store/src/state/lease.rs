//! The store's `leases` table: each lease's time to live (TTL) and deadline, and the keys attached
//! to it.
//!
//! One sorted table tells a lease's deadline, which leases have expired, and which keys a lease
//! has. The first byte of a table key is the kind of row:
//!
//! - `l`, lease ID: the lease itself, as a `LeaseRow`.
//! - `d`, deadline, lease ID: an empty row that orders the leases by deadline.
//! - `k`, lease ID, key: an empty row that attaches a key to the lease.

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
    /// The granted TTL, in seconds.
    pub(super) ttl: i64,
    pub(super) deadline: UnixMillis,
}

impl LeaseRow {
    pub(super) fn starting_at(ttl: i64, now: UnixMillis) -> Self {
        let millis = u64::try_from(ttl).unwrap_or(0).saturating_mul(1000);
        Self { ttl, deadline: now.saturating_add(millis) }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [self.ttl.to_be_bytes(), self.deadline.to_be_bytes()].concat()
    }

    fn decode(row: &[u8]) -> KvResult<Self> {
        let (ttl, rest) = split_leading_i64(row)?;
        let (deadline, _) = split_leading_unix_millis(rest)?;
        Ok(Self { ttl, deadline })
    }
}

/// Finds a lease by its ID, even if it has expired.
pub(super) fn find(leases: &LayeredTable, id: LeaseId) -> KvResult<Option<LeaseRow>> {
    let Some(row) = leases.get(&encode_lease_key(id))? else {
        return Ok(None);
    };
    LeaseRow::decode(row.value()).map(Some)
}

/// Lists the expired leases with their deadlines, earliest first.
pub(super) fn list_expired(
    leases: &LayeredTable,
    now: UnixMillis,
) -> KvResult<Vec<(UnixMillis, LeaseId)>> {
    if now == 0 {
        // The time 0 means that no lease expires. A replicated store passes it, because there only
        // the Raft leader decides which leases expire.
        return Ok(Vec::new());
    }

    let start = encode_lease_deadline_key(0, 0);
    let end = encode_lease_deadline_key(now.saturating_add(1), 0);
    let bounds = (Bound::Included(start.as_slice()), Bound::Excluded(end.as_slice()));

    let mut expired = Vec::new();
    for entry in leases.range(bounds)? {
        let (key, _) = entry?;
        let (deadline, rest) =
            split_leading_unix_millis(strip_row_kind_byte_from_key(key.value()))?;
        let (id, _) = split_leading_i64(rest)?;
        expired.push((deadline, id));
    }
    Ok(expired)
}

/// Lists the keys attached to a lease, sorted.
pub(super) fn list_attached_keys(leases: &LayeredTable, id: LeaseId) -> KvResult<Vec<Vec<u8>>> {
    let start = encode_lease_index_key(id, &[]);
    let mut keys = Vec::new();
    for entry in leases.range(layered_table::open_ended_bounds_from(&start))? {
        let (index_key, _) = entry?;
        let Some(key) = index_key.value().strip_prefix(start.as_slice()) else {
            break;
        };
        keys.push(key.to_vec());
    }

    assert_eq!(start.len(), LEASE_INDEX_PREFIX_BYTES);
    Ok(keys)
}

/// Returns the whole seconds until a lease expires, or `None` if it has expired.
pub(super) fn seconds_left(lease: LeaseRow, now: UnixMillis) -> Option<i64> {
    let millis = lease.deadline.checked_sub(now).filter(|millis| *millis > 0)?;
    Some(i64::try_from(millis / 1000).unwrap_or(i64::MAX))
}

/// Lists the IDs of the unexpired leases, in ascending order.
pub(super) fn list_unexpired(leases: &LayeredTable, now: UnixMillis) -> KvResult<Vec<LeaseId>> {
    // Scan only the keys that start with `l`. The letter `m` is the next byte, and so ends the
    // range.
    let bounds = (Bound::Included(&b"l"[..]), Bound::Excluded(&b"m"[..]));

    let mut ids = Vec::new();
    for entry in leases.range(bounds)? {
        let (key, row) = entry?;
        let (id, _) = split_leading_i64(strip_row_kind_byte_from_key(key.value()))?;
        if LeaseRow::decode(row.value())?.deadline > now {
            ids.push(id);
        }
    }

    ids.sort_unstable();
    Ok(ids)
}

fn strip_row_kind_byte_from_key(key: &[u8]) -> &[u8] {
    key.get(1..).unwrap_or_default()
}

impl MvccTables {
    /// Stores a lease, replacing any lease with the same ID.
    pub(super) fn put_lease(&mut self, id: LeaseId, lease: LeaseRow) -> KvResult<()> {
        // The old row in the index of deadlines has to go, or the renewed lease would still expire
        // at that time.
        self.delete_lease(id)?;
        self.leases.insert(&encode_lease_key(id), lease.encode());
        let deadline_key = encode_lease_deadline_key(lease.deadline, id);
        self.leases.insert(&deadline_key, Vec::new());
        Ok(())
    }

    /// Removes a lease, but not the keys attached to it. A caller that ends the lease must delete
    /// those keys.
    pub(super) fn delete_lease(&mut self, id: LeaseId) -> KvResult<()> {
        if let Some(lease) = find(&self.leases, id)? {
            self.leases.remove(&encode_lease_key(id));
            self.leases.remove(&encode_lease_deadline_key(lease.deadline, id));
        }
        Ok(())
    }

    /// Moves a key from lease `from` to lease `to` in the index. Lease ID 0 means no lease.
    pub(super) fn move_key_to_lease(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if from != 0 {
            self.leases.remove(&encode_lease_index_key(from, key));
        }
        if to != 0 {
            self.leases.insert(&encode_lease_index_key(to, key), Vec::new());
        }
    }
}
