//! How the key-value store encodes the keys and rows of its tables, which the `tables` module
//! lists.
//!
//! The database underneath sorts keys as plain bytes, so the encodings are chosen to make that
//! order useful. Numbers are big-endian, so that byte order matches numeric order.
//!
//! The `history` table is keyed by a user's key followed by a revision. Simply joining the two
//! could sort a version of `a` among those of a longer key, because keys may contain any byte. So
//! the key is escaped and terminated first: `a` at revision 5 becomes `61 00 01`, followed by the 5
//! in eight bytes.

use crate::{KeyValue, KvError, KvResult, LeaseId, Revision};

use super::UnixMillis;

pub(super) fn damaged_store_error(reason: &str) -> KvError {
    KvError::from_storage_error(crate::damaged_store_error(reason))
}

pub(super) fn split_leading_i64(bytes: &[u8]) -> KvResult<(i64, &[u8])> {
    let (head, rest) =
        bytes.split_first_chunk().ok_or_else(|| damaged_store_error("a row is too short"))?;
    Ok((i64::from_be_bytes(*head), rest))
}

pub(super) fn split_leading_unix_millis(bytes: &[u8]) -> KvResult<(UnixMillis, &[u8])> {
    let (head, rest) =
        bytes.split_first_chunk().ok_or_else(|| damaged_store_error("a row is too short"))?;
    Ok((u64::from_be_bytes(*head), rest))
}

/// The size of an encoded version's header: create revision, mod revision, version and lease.
const RECORD_HEADER_BYTES: usize = 32;

/// Encodes a row of the `current` table: the revisions, version and lease of `kv`, followed by
/// `value`.
pub(super) fn encode_mvcc_version(kv: &KeyValue, value: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(RECORD_HEADER_BYTES + value.len());
    for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
        row.extend_from_slice(&number.to_be_bytes());
    }
    row.extend_from_slice(value);
    row
}

pub(super) fn value_of_encoded_mvcc_version(record: &[u8]) -> &[u8] {
    record.get(RECORD_HEADER_BYTES..).unwrap_or_default()
}

/// Decodes a row written by [`encode_mvcc_version`]. The value is copied only if `with_value` is
/// set.
pub(super) fn decode_mvcc_version(key: &[u8], row: &[u8], with_value: bool) -> KvResult<KeyValue> {
    let (create_revision, row) = split_leading_i64(row)?;
    let (mod_revision, row) = split_leading_i64(row)?;
    let (version, row) = split_leading_i64(row)?;
    let (lease, row) = split_leading_i64(row)?;
    let value = if with_value { row.to_vec() } else { Vec::new() };
    Ok(KeyValue { key: key.to_vec(), value, create_revision, mod_revision, version, lease })
}

// In an escaped key, a zero byte is always followed by one of these two markers.
const ESCAPED_ZERO_MARKER: u8 = 0xff;
const END_OF_KEY_MARKER: u8 = 1;

/// Escapes a key so that more bytes can be appended without changing its sort order: a zero byte
/// becomes `00 ff`, and `00 01` ends the key.
pub(super) fn escape_key_preserving_order(key: &[u8]) -> Vec<u8> {
    let terminator = [0, END_OF_KEY_MARKER];
    // Leave room for the revision that callers append.
    let mut out = Vec::with_capacity(key.len() + terminator.len() + size_of::<Revision>());
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(ESCAPED_ZERO_MARKER);
        }
    }
    out.extend_from_slice(&terminator);
    out
}

/// Encodes a key of the `history` table, in which all versions of a key are adjacent, oldest first.
pub(super) fn encode_history_key(key: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = escape_key_preserving_order(key);
    out.extend_from_slice(&revision.to_be_bytes());
    out
}

pub(super) fn decode_history_key(history_key: &[u8]) -> KvResult<(Vec<u8>, Revision)> {
    let mut key = Vec::with_capacity(history_key.len());
    let mut rest = history_key;
    loop {
        match rest {
            [0, ESCAPED_ZERO_MARKER, tail @ ..] => {
                key.push(0);
                rest = tail;
            }
            [0, END_OF_KEY_MARKER, tail @ ..] => {
                let (revision, _) = split_leading_i64(tail)?;
                return Ok((key, revision));
            }
            [byte, tail @ ..] if *byte != 0 => {
                key.push(*byte);
                rest = tail;
            }
            _ => return Err(damaged_store_error("a history key has no end")),
        }
    }
}

/// Encodes a key of the `changes` table, which sorts by revision and then by index within the
/// revision.
pub(super) fn encode_change_log_key(revision: Revision, index: u32) -> [u8; 12] {
    let mut out = [0; 12];
    let (head, tail) = out.split_at_mut(size_of::<Revision>());
    head.copy_from_slice(&revision.to_be_bytes());
    tail.copy_from_slice(&index.to_be_bytes());
    out
}

// The first byte of a key in the `leases` table, which tells the kind of row.
const LEASE_ROW_PREFIX: &[u8] = b"l";
const ATTACHED_KEY_ROW_PREFIX: &[u8] = b"k";
const DEADLINE_ROW_PREFIX: &[u8] = b"d";

pub(super) fn encode_lease_key(id: LeaseId) -> Vec<u8> {
    [LEASE_ROW_PREFIX, &id.to_be_bytes()].concat()
}

/// Encodes the key of the `leases` row that attaches `key` to a lease. An empty `key` gives the
/// prefix shared by the rows of all keys attached to lease `id`.
pub(super) fn encode_lease_index_key(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [ATTACHED_KEY_ROW_PREFIX, &id.to_be_bytes(), key].concat()
}

/// Encodes the key of the `leases` row that orders a lease by its deadline.
pub(super) fn encode_lease_deadline_key(deadline: UnixMillis, id: LeaseId) -> Vec<u8> {
    [DEADLINE_ROW_PREFIX, &deadline.to_be_bytes(), &id.to_be_bytes()].concat()
}

/// The number of bytes that precede the key in the result of [`encode_lease_index_key`].
pub(super) const LEASE_INDEX_PREFIX_BYTES: usize =
    ATTACHED_KEY_ROW_PREFIX.len() + size_of::<LeaseId>();
