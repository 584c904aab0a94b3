//! How keys and records are written: numbers big-endian, so that byte order is numeric order.

use crate::{KeyValue, KvError, KvResult, LeaseId, Revision};

use super::UnixMillis;

/// Reports a row that this code cannot have written.
pub(super) fn damaged_store_error(what: &str) -> KvError {
    KvError::from_storage_error(crate::damaged_store_error(what))
}

pub(super) fn split_leading_i64(bytes: &[u8]) -> KvResult<(i64, &[u8])> {
    let (head, rest) = bytes
        .split_first_chunk()
        .ok_or_else(|| damaged_store_error("a row is too short"))?;
    Ok((i64::from_be_bytes(*head), rest))
}

pub(super) fn split_leading_unix_millis(bytes: &[u8]) -> KvResult<(UnixMillis, &[u8])> {
    let (head, rest) = bytes
        .split_first_chunk()
        .ok_or_else(|| damaged_store_error("a row is too short"))?;
    Ok((u64::from_be_bytes(*head), rest))
}

/// How many bytes of a record come before the value.
const RECORD_HEADER_BYTES: usize = 32;

/// Everything of a [`KeyValue`] but the key: a row of `current`.
pub(super) fn encode_mvcc_version(numbers: &KeyValue, value: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(RECORD_HEADER_BYTES + value.len());
    for number in [
        numbers.create_revision,
        numbers.mod_revision,
        numbers.version,
        numbers.lease,
    ] {
        row.extend_from_slice(&number.to_be_bytes());
    }
    row.extend_from_slice(value);
    row
}

pub(super) fn value_of_encoded_mvcc_version(record: &[u8]) -> &[u8] {
    record.get(RECORD_HEADER_BYTES..).unwrap_or_default()
}

/// Reads [`encode_mvcc_version`]'s row back; the value is copied only if it is wanted.
pub(super) fn decode_mvcc_version(key: &[u8], row: &[u8], with_value: bool) -> KvResult<KeyValue> {
    let (create_revision, row) = split_leading_i64(row)?;
    let (mod_revision, row) = split_leading_i64(row)?;
    let (version, row) = split_leading_i64(row)?;
    let (lease, row) = split_leading_i64(row)?;
    let value = if with_value { row.to_vec() } else { Vec::new() };
    Ok(KeyValue {
        key: key.to_vec(),
        value,
        create_revision,
        mod_revision,
        version,
        lease,
    })
}

/// Writes a key of any bytes so that it can be followed by more and still sorts as it did: 0 is
/// written `00 ff`, the end `00 01`.
pub(super) fn escape_key_preserving_order(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 10);
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 1]);
    out
}

/// A key of `history`: all versions of a key lie together, oldest first.
pub(super) fn encode_history_key(key: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = escape_key_preserving_order(key);
    out.extend_from_slice(&revision.to_be_bytes());
    out
}

/// Reads [`encode_history_key`] back into the key and its mod revision.
pub(super) fn decode_history_key(row: &[u8]) -> KvResult<(Vec<u8>, Revision)> {
    let mut key = Vec::with_capacity(row.len());
    let mut rest = row;
    loop {
        match rest {
            [0, 0xff, tail @ ..] => {
                key.push(0);
                rest = tail;
            }
            [0, 1, tail @ ..] => return Ok((key, split_leading_i64(tail)?.0)),
            [byte, tail @ ..] if *byte != 0 => {
                key.push(*byte);
                rest = tail;
            }
            _ => return Err(damaged_store_error("a history key has no end")),
        }
    }
}

/// A key of `changes`: by revision, then by the order within it.
pub(super) fn encode_change_log_key(revision: Revision, sub: u32) -> [u8; 12] {
    let mut out = [0; 12];
    let (head, tail) = out.split_at_mut(8);
    head.copy_from_slice(&revision.to_be_bytes());
    tail.copy_from_slice(&sub.to_be_bytes());
    out
}

/// The row of a lease itself in `leases`.
pub(super) fn encode_lease_key(id: LeaseId) -> Vec<u8> {
    [&b"l"[..], &id.to_be_bytes()].concat()
}

/// The row that ties a key to its lease in `leases`; with an empty key, the start of all of them.
pub(super) fn encode_lease_index_key(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [&b"k"[..], &id.to_be_bytes(), key].concat()
}

/// The row that sorts a lease by its deadline in `leases`.
pub(super) fn encode_lease_deadline_key(deadline: UnixMillis, id: LeaseId) -> Vec<u8> {
    [&b"d"[..], &deadline.to_be_bytes(), &id.to_be_bytes()].concat()
}

/// The number of bytes before the key in an [`encode_lease_index_key`].
pub(super) const LEASE_INDEX_PREFIX_BYTES: usize = 9;
