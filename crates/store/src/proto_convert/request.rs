//! Requests.

use pb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use pb::range_request as range;
use pb::request_op::Request;

use super::{MAX_TXN_DEPTH, pb};
use crate::{Compare, CompareTarget, KvError, Op, RangeRequest, Txn};

impl TryFrom<pb::RangeRequest> for RangeRequest {
    type Error = KvError;

    fn try_from(from: pb::RangeRequest) -> Result<Self, KvError> {
        let order = range::SortOrder::try_from(from.sort_order);
        let target = range::SortTarget::try_from(from.sort_target);
        Ok(Self {
            key: from.key,
            range_end: from.range_end,
            limit: from.limit,
            revision: from.revision,
            sort_order: order.map_err(|_| KvError::InvalidSortOption)?.into(),
            sort_target: target.map_err(|_| KvError::InvalidSortOption)?.into(),
            serializable: from.serializable,
            keys_only: from.keys_only,
            count_only: from.count_only,
            min_mod_revision: from.min_mod_revision,
            max_mod_revision: from.max_mod_revision,
            min_create_revision: from.min_create_revision,
            max_create_revision: from.max_create_revision,
        })
    }
}

impl From<RangeRequest> for pb::RangeRequest {
    fn from(from: RangeRequest) -> Self {
        Self {
            key: from.key,
            range_end: from.range_end,
            limit: from.limit,
            revision: from.revision,
            sort_order: range::SortOrder::from(from.sort_order).into(),
            sort_target: range::SortTarget::from(from.sort_target).into(),
            serializable: from.serializable,
            keys_only: from.keys_only,
            count_only: from.count_only,
            min_mod_revision: from.min_mod_revision,
            max_mod_revision: from.max_mod_revision,
            min_create_revision: from.min_create_revision,
            max_create_revision: from.max_create_revision,
        }
    }
}

impl TryFrom<pb::Compare> for Compare {
    type Error = KvError;

    fn try_from(from: pb::Compare) -> Result<Self, KvError> {
        let result = CompareResult::try_from(from.result);
        let target = Target::try_from(from.target);
        // As Go reads it: a union of another kind than the target stands for zero.
        let number = match (&target, &from.target_union) {
            (Ok(Target::Version), Some(TargetUnion::Version(number)))
            | (Ok(Target::Create), Some(TargetUnion::CreateRevision(number)))
            | (Ok(Target::Mod), Some(TargetUnion::ModRevision(number)))
            | (Ok(Target::Lease), Some(TargetUnion::Lease(number))) => *number,
            _ => 0,
        };
        Ok(Self {
            key: from.key,
            range_end: from.range_end,
            op: result.map_err(|_| KvError::InvalidCompare)?.into(),
            target: match target.map_err(|_| KvError::InvalidCompare)? {
                Target::Version => CompareTarget::Version(number),
                Target::Create => CompareTarget::Create(number),
                Target::Mod => CompareTarget::Mod(number),
                Target::Lease => CompareTarget::Lease(number),
                Target::Value => CompareTarget::Value(match from.target_union {
                    Some(TargetUnion::Value(value)) => value,
                    _ => Vec::new(),
                }),
            },
        })
    }
}

impl From<Compare> for pb::Compare {
    fn from(from: Compare) -> Self {
        let (target, union) = match from.target {
            CompareTarget::Version(number) => (Target::Version, TargetUnion::Version(number)),
            CompareTarget::Create(number) => (Target::Create, TargetUnion::CreateRevision(number)),
            CompareTarget::Mod(number) => (Target::Mod, TargetUnion::ModRevision(number)),
            CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value)),
            CompareTarget::Lease(number) => (Target::Lease, TargetUnion::Lease(number)),
        };
        Self {
            result: CompareResult::from(from.op).into(),
            target: target.into(),
            key: from.key,
            range_end: from.range_end,
            target_union: Some(union),
        }
    }
}

impl TryFrom<pb::TxnRequest> for Txn {
    type Error = KvError;

    fn try_from(from: pb::TxnRequest) -> Result<Self, KvError> {
        txn_from_proto(from, MAX_TXN_DEPTH)
    }
}

fn txn_from_proto(from: pb::TxnRequest, depth: usize) -> Result<Txn, KvError> {
    let depth = depth.checked_sub(1).ok_or(KvError::TooManyOps)?;
    let ops = |list: Vec<pb::RequestOp>| -> Result<Vec<Op>, KvError> {
        list.into_iter()
            .map(|one| op_from_proto(one, depth))
            .collect()
    };
    let compares = from.compare.into_iter().map(Compare::try_from);
    Ok(Txn {
        compares: compares.collect::<Result<_, _>>()?,
        success: ops(from.success)?,
        failure: ops(from.failure)?,
    })
}

fn op_from_proto(from: pb::RequestOp, depth: usize) -> Result<Op, KvError> {
    // etcd refuses an operation that is none with this text (`checkRequestOp`).
    Ok(match from.request.ok_or(KvError::KeyNotFound)? {
        Request::RequestRange(range) => Op::Range(range.try_into()?),
        Request::RequestPut(put) => Op::Put(put.into()),
        Request::RequestDeleteRange(delete) => Op::DeleteRange(delete.into()),
        Request::RequestTxn(nested) => Op::Txn(txn_from_proto(nested, depth)?),
    })
}

impl From<Txn> for pb::TxnRequest {
    fn from(from: Txn) -> Self {
        Self {
            compare: from.compares.into_iter().map(Into::into).collect(),
            success: from.success.into_iter().map(Into::into).collect(),
            failure: from.failure.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Op> for pb::RequestOp {
    fn from(from: Op) -> Self {
        let request = match from {
            Op::Range(range) => Request::RequestRange(range.into()),
            Op::Put(put) => Request::RequestPut(put.into()),
            Op::DeleteRange(delete) => Request::RequestDeleteRange(delete.into()),
            Op::Txn(nested) => Request::RequestTxn(nested.into()),
        };
        Self {
            request: Some(request),
        }
    }
}
