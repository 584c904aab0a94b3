//! Which branches a transaction takes. All compares, nested ones too, see the state before the
//! transaction, as etcd's `compareToPath` has it.

use std::cmp::Ordering;
use std::collections::HashSet;

use crate::{
    Compare, CompareOp, CompareTarget, KeyValue, KvResult, Op, RangeRequest, SortTarget, Txn,
};

use super::read;
use super::tables::{MvccTables, StoreRevisions};

/// The branch a transaction takes, and those its nested transactions take, in order.
#[derive(Debug)]
pub(super) struct ChosenBranches {
    /// Whether the compares hold.
    pub(super) succeeded: bool,
    /// The paths of the transactions in the branch taken.
    pub(super) nested: Vec<ChosenBranches>,
}

/// Evaluates the compares of a transaction and of those within.
pub(super) fn choose_branches(
    tables: &MvccTables,
    meta: StoreRevisions,
    txn: &Txn,
) -> KvResult<ChosenBranches> {
    let mut succeeded = true;
    for compare in &txn.compares {
        succeeded = succeeded && evaluate_compare(tables, meta, compare)?;
    }
    let nested = success_or_failure_ops(txn, succeeded)
        .iter()
        .filter_map(|op| match op {
            Op::Txn(nested) => Some(choose_branches(tables, meta, nested)),
            _ => None,
        })
        .collect::<KvResult<_>>()?;
    Ok(ChosenBranches { succeeded, nested })
}

pub(super) fn success_or_failure_ops(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded {
        &txn.success
    } else {
        &txn.failure
    }
}

fn evaluate_compare(
    tables: &MvccTables,
    meta: StoreRevisions,
    compare: &Compare,
) -> KvResult<bool> {
    let by_value = matches!(compare.target, CompareTarget::Value(_));
    let mut request = RangeRequest::for_range(compare.key.clone(), compare.range_end.clone());
    request.keys_only = !by_value;
    request.sort_target = SortTarget::Key;
    let kvs = read::read_range(tables, meta, &request, &HashSet::new())?.kvs;
    if kvs.is_empty() {
        return Ok(!by_value && key_satisfies_compare(compare, &KeyValue::default()));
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
