//! Evaluates the compares of a transaction, to decide which branches it takes.
//!
//! All these decisions are made before anything is written, as in etcd's `compareToPath`. So a
//! nested transaction sees the state from before its parent's puts, and the chosen operations can
//! all be validated before the first of them runs.

use std::cmp::Ordering;
use std::collections::HashSet;

use crate::{
    Compare, CompareOp, CompareTarget, KeyValue, KvResult, Op, RangeRequest, SortTarget, Txn,
};

use super::read;
use super::tables::{MvccTables, StoreRevisions};

/// The branch that a transaction takes, and the branches of its nested transactions.
#[derive(Debug)]
pub(super) struct ChosenBranches {
    pub(super) succeeded: bool,
    /// The choices of the nested transactions in the chosen branch, in order.
    pub(super) nested: Vec<ChosenBranches>,
}

pub(super) fn choose_branches(
    tables: &MvccTables,
    meta: StoreRevisions,
    txn: &Txn,
) -> KvResult<ChosenBranches> {
    let mut succeeded = true;
    for compare in &txn.compares {
        if !evaluate_compare(tables, meta, compare)? {
            succeeded = false;
            break;
        }
    }

    let mut nested = Vec::new();
    for op in success_or_failure_ops(txn, succeeded) {
        if let Op::Txn(nested_txn) = op {
            nested.push(choose_branches(tables, meta, nested_txn)?);
        }
    }
    Ok(ChosenBranches { succeeded, nested })
}

pub(super) fn success_or_failure_ops(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Returns whether every key in the compare's range meets its condition.
fn evaluate_compare(
    tables: &MvccTables,
    meta: StoreRevisions,
    compare: &Compare,
) -> KvResult<bool> {
    let compares_value = matches!(compare.target, CompareTarget::Value(_));
    let mut request = RangeRequest::for_range(compare.key.clone(), compare.range_end.clone());
    request.keys_only = !compares_value;
    request.sort_target = SortTarget::Key;

    let kvs = read::read_range(tables, meta, &request, &HashSet::new())?.kvs;
    if kvs.is_empty() {
        // For a missing key, the version, revisions and lease count as 0, and every compare of the
        // value fails.
        return Ok(!compares_value && key_satisfies_compare(compare, &KeyValue::default()));
    }
    Ok(kvs.iter().all(|kv| key_satisfies_compare(compare, kv)))
}

fn key_satisfies_compare(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(version) => kv.version.cmp(version),
        CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
        CompareTarget::Value(value) => kv.value.cmp(value),
        CompareTarget::Lease(lease) => kv.lease.cmp(lease),
    };
    match compare.op {
        CompareOp::Equal => order == Ordering::Equal,
        CompareOp::NotEqual => order != Ordering::Equal,
        CompareOp::Less => order == Ordering::Less,
        CompareOp::Greater => order == Ordering::Greater,
    }
}
