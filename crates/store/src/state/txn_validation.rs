//! The checks of a transaction that need no lookup in the key-value store.
//!
//! They follow etcd's `server/etcdserver/api/v3rpc/key.go`, so that a transaction that works on a
//! host's own store also works on an etcd. A transaction must not change one key twice, because all
//! its changes share one revision.

use std::collections::HashSet;

use crate::{DeleteRequest, KvError, KvResult, Op, PutRequest, RangeRequest, Txn};

use super::key_span::KeySpan;
use super::{MAX_REQUEST_BYTES, MAX_TXN_OPS};

/// Rejects a transaction that exceeds etcd's default limits. Call this only where a client's
/// request is accepted, not where a committed one is applied: all servers of a cluster must apply a
/// committed transaction alike.
///
/// # Errors
/// Fails with [`KvError::RequestTooLarge`] or [`KvError::TooManyOps`], or with any error of
/// [`check_txn_is_well_formed`] other than a duplicate key.
pub fn check_txn_size_limits(txn: &Txn) -> KvResult<()> {
    if estimate_txn_bytes(txn) > MAX_REQUEST_BYTES {
        return Err(KvError::RequestTooLarge);
    }
    check_txn_keys_flags_and_op_counts(txn, MAX_TXN_OPS)
}

/// Checks that a transaction's requests are valid, and that no key is changed twice, by etcd's
/// rules.
pub fn check_txn_is_well_formed(txn: &Txn) -> KvResult<()> {
    let no_op_limit = usize::MAX;
    check_txn_keys_flags_and_op_counts(txn, no_op_limit)?;

    // Fast path: a single plain operation cannot change a key twice.
    let is_single_plain_op = txn.failure.is_empty()
        && txn.success.len() <= 1
        && !matches!(txn.success.first(), Some(Op::Txn(_)));
    if is_single_plain_op {
        return Ok(());
    }

    collect_writes_rejecting_duplicate_keys(&txn.success)?;
    collect_writes_rejecting_duplicate_keys(&txn.failure)?;
    Ok(())
}

/// Checks that no key is empty, that no put contradicts its flags, and that no list of compares or
/// operations is longer than `limit`. For a nested transaction, the limit is reduced by the length
/// of its parent's longest list. One walk does all of this, so that the first fault decides the
/// error.
fn check_txn_keys_flags_and_op_counts(txn: &Txn, limit: usize) -> KvResult<()> {
    let longest = txn.compares.len().max(txn.success.len()).max(txn.failure.len());
    let remaining = limit.checked_sub(longest).ok_or(KvError::TooManyOps)?;
    if txn.compares.iter().any(|compare| compare.key.is_empty()) {
        return Err(KvError::EmptyKey);
    }

    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => check_put_key_and_ignore_flags(put)?,
            Op::DeleteRange(DeleteRequest { key, .. }) | Op::Range(RangeRequest { key, .. }) => {
                if key.is_empty() {
                    return Err(KvError::EmptyKey);
                }
            }
            Op::Txn(nested) => check_txn_keys_flags_and_op_counts(nested, remaining)?,
        }
    }
    Ok(())
}

fn check_put_key_and_ignore_flags(put: &PutRequest) -> KvResult<()> {
    if put.key.is_empty() {
        return Err(KvError::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

#[derive(Default)]
struct WriteSet<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Vec<KeySpan<'a>>,
}

/// Returns what a list of operations writes. Fails if it could change one key twice.
///
/// The passes follow the order of etcd's `checkIntervals`, and so allow the same exceptions:
///
/// - A key may be deleted twice, because the second delete finds nothing.
/// - Both branches of one nested transaction may change the same key.
/// - A key put in a nested transaction may be deleted in a later nested transaction.
fn collect_writes_rejecting_duplicate_keys(ops: &[Op]) -> KvResult<WriteSet<'_>> {
    let mut writes = WriteSet::default();

    // First the deletes, so that every put is checked against them.
    for op in ops {
        if let Op::DeleteRange(delete) = op {
            writes.deletes.push(KeySpan::new(&delete.key, &delete.range_end));
        }
    }

    // Then the nested transactions. The puts of each are checked against the writes collected so
    // far.
    for op in ops {
        if let Op::Txn(nested) = op {
            writes.add_nested_txn(nested)?;
        }
    }

    // Last the puts, which are checked against everything else.
    for op in ops {
        if let Op::Put(put) = op {
            writes.add_put_key_rejecting_duplicate(&put.key)?;
        }
    }
    Ok(writes)
}

impl<'a> WriteSet<'a> {
    /// Adds the writes of both branches, without checking one branch against the other.
    fn add_nested_txn(&mut self, txn: &'a Txn) -> KvResult<()> {
        let on_success = collect_writes_rejecting_duplicate_keys(&txn.success)?;
        let on_failure = collect_writes_rejecting_duplicate_keys(&txn.failure)?;
        for &key in on_success.puts.union(&on_failure.puts) {
            self.add_put_key_rejecting_duplicate(key)?;
        }
        self.deletes.extend(on_success.deletes);
        self.deletes.extend(on_failure.deletes);
        Ok(())
    }

    fn add_put_key_rejecting_duplicate(&mut self, key: &'a [u8]) -> KvResult<()> {
        if self.deletes.iter().any(|span| span.contains(key)) {
            return Err(KvError::DuplicateKey);
        }
        let is_new = self.puts.insert(key);
        if !is_new {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// Estimates a request's size in etcd's encoding: its byte strings, plus a fixed overhead for the
/// numbers and framing of each part.
fn estimate_txn_bytes(txn: &Txn) -> usize {
    const OP_OVERHEAD_BYTES: usize = 8;
    let compares = txn.compares.iter().map(|compare| {
        let value = match &compare.target {
            crate::CompareTarget::Value(value) => value.len(),
            _ => 0,
        };
        OP_OVERHEAD_BYTES + compare.key.len() + compare.range_end.len() + value
    });

    let ops = txn.success.iter().chain(&txn.failure).map(|op| {
        let data_bytes = match op {
            Op::Put(put) => put.key.len() + put.value.len(),
            Op::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
            Op::Range(range) => range.key.len() + range.range_end.len(),
            Op::Txn(nested) => estimate_txn_bytes(nested),
        };
        OP_OVERHEAD_BYTES + data_bytes
    });
    compares.chain(ops).sum()
}
