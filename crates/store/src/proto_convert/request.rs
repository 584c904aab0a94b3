//! Converts between etcd's protobuf requests and the request types of netpipe's store.
//!
//! Converting from protobuf can fail, because a message allows more than the store's types do: an
//! unknown number for an enum, an empty operation, or very deeply nested transactions.

use pb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use pb::range_request as range;
use pb::request_op::Request;

use super::{MAX_TXN_DEPTH, pb};
use crate::{Compare, CompareTarget, KvError, Op, RangeRequest, Txn};

impl TryFrom<pb::RangeRequest> for RangeRequest {
    type Error = KvError;

    fn try_from(source: pb::RangeRequest) -> Result<Self, KvError> {
        let order = range::SortOrder::try_from(source.sort_order);
        let target = range::SortTarget::try_from(source.sort_target);
        Ok(Self {
            key: source.key,
            range_end: source.range_end,
            limit: source.limit,
            revision: source.revision,
            sort_order: order.map_err(|_| KvError::InvalidSortOption)?.into(),
            sort_target: target.map_err(|_| KvError::InvalidSortOption)?.into(),
            serializable: source.serializable,
            keys_only: source.keys_only,
            count_only: source.count_only,
            min_mod_revision: source.min_mod_revision,
            max_mod_revision: source.max_mod_revision,
            min_create_revision: source.min_create_revision,
            max_create_revision: source.max_create_revision,
        })
    }
}

impl From<RangeRequest> for pb::RangeRequest {
    fn from(source: RangeRequest) -> Self {
        Self {
            key: source.key,
            range_end: source.range_end,
            limit: source.limit,
            revision: source.revision,
            sort_order: range::SortOrder::from(source.sort_order).into(),
            sort_target: range::SortTarget::from(source.sort_target).into(),
            serializable: source.serializable,
            keys_only: source.keys_only,
            count_only: source.count_only,
            min_mod_revision: source.min_mod_revision,
            max_mod_revision: source.max_mod_revision,
            min_create_revision: source.min_create_revision,
            max_create_revision: source.max_create_revision,
        }
    }
}

impl TryFrom<pb::Compare> for Compare {
    type Error = KvError;

    fn try_from(source: pb::Compare) -> Result<Self, KvError> {
        let operator =
            CompareResult::try_from(source.result).map_err(|_| KvError::InvalidCompare)?;
        let target = Target::try_from(source.target).map_err(|_| KvError::InvalidCompare)?;
        Ok(Self {
            key: source.key,
            range_end: source.range_end,
            op: operator.into(),
            target: compare_target_from_proto(target, source.target_union),
        })
    }
}

/// Combines the field to compare (`target`) with the value to compare it with (`operand`). As in
/// etcd, an operand that is missing or meant for another field counts as 0, or as empty.
fn compare_target_from_proto(target: Target, operand: Option<TargetUnion>) -> CompareTarget {
    match (target, operand) {
        (Target::Version, Some(TargetUnion::Version(number))) => CompareTarget::Version(number),
        (Target::Version, _) => CompareTarget::Version(0),
        (Target::Create, Some(TargetUnion::CreateRevision(number))) => {
            CompareTarget::Create(number)
        }
        (Target::Create, _) => CompareTarget::Create(0),
        (Target::Mod, Some(TargetUnion::ModRevision(number))) => CompareTarget::Mod(number),
        (Target::Mod, _) => CompareTarget::Mod(0),
        (Target::Lease, Some(TargetUnion::Lease(number))) => CompareTarget::Lease(number),
        (Target::Lease, _) => CompareTarget::Lease(0),
        (Target::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value),
        (Target::Value, _) => CompareTarget::Value(Vec::new()),
    }
}

impl From<Compare> for pb::Compare {
    fn from(source: Compare) -> Self {
        let (target, union) = match source.target {
            CompareTarget::Version(number) => (Target::Version, TargetUnion::Version(number)),
            CompareTarget::Create(number) => (Target::Create, TargetUnion::CreateRevision(number)),
            CompareTarget::Mod(number) => (Target::Mod, TargetUnion::ModRevision(number)),
            CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value)),
            CompareTarget::Lease(number) => (Target::Lease, TargetUnion::Lease(number)),
        };

        Self {
            result: CompareResult::from(source.op).into(),
            target: target.into(),
            key: source.key,
            range_end: source.range_end,
            target_union: Some(union),
        }
    }
}

impl TryFrom<pb::TxnRequest> for Txn {
    type Error = KvError;

    fn try_from(source: pb::TxnRequest) -> Result<Self, KvError> {
        txn_from_proto(source, MAX_TXN_DEPTH)
    }
}

/// Converts a transaction. Fails if it has more than `remaining_depth` levels, counting itself.
fn txn_from_proto(source: pb::TxnRequest, remaining_depth: usize) -> Result<Txn, KvError> {
    let remaining_depth = remaining_depth.checked_sub(1).ok_or(KvError::TooManyOps)?;
    let convert_ops = |list: Vec<pb::RequestOp>| -> Result<Vec<Op>, KvError> {
        list.into_iter().map(|op| op_from_proto(op, remaining_depth)).collect()
    };
    let compares = source.compare.into_iter().map(Compare::try_from);
    Ok(Txn {
        compares: compares.collect::<Result<_, _>>()?,
        success: convert_ops(source.success)?,
        failure: convert_ops(source.failure)?,
    })
}

fn op_from_proto(source: pb::RequestOp, remaining_depth: usize) -> Result<Op, KvError> {
    // etcd rejects an empty operation with "key not found" (`checkRequestOp`).
    Ok(match source.request.ok_or(KvError::KeyNotFound)? {
        Request::RequestRange(range) => Op::Range(range.try_into()?),
        Request::RequestPut(put) => Op::Put(put.into()),
        Request::RequestDeleteRange(delete) => Op::DeleteRange(delete.into()),
        Request::RequestTxn(nested) => Op::Txn(txn_from_proto(nested, remaining_depth)?),
    })
}

impl From<Txn> for pb::TxnRequest {
    fn from(source: Txn) -> Self {
        Self {
            compare: source.compares.into_iter().map(Into::into).collect(),
            success: source.success.into_iter().map(Into::into).collect(),
            failure: source.failure.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Op> for pb::RequestOp {
    fn from(source: Op) -> Self {
        let request = match source {
            Op::Range(range) => Request::RequestRange(range.into()),
            Op::Put(put) => Request::RequestPut(put.into()),
            Op::DeleteRange(delete) => Request::RequestDeleteRange(delete.into()),
            Op::Txn(nested) => Request::RequestTxn(nested.into()),
        };
        Self { request: Some(request) }
    }
}
