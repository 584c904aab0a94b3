//! The transactions of the key-value store: compares, operations and what they return.

use serde::{Deserialize, Serialize};

use super::types::{KeyValue, LeaseId, RangeRequest, RangeResponse, Revision, prefix_to_range};

/// The operator of a compare, with the stored value on the left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOp {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// The field that a compare reads, and the value with which it is compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The version; 0 for a missing key.
    Version(i64),
    /// The create revision; 0 for a missing key.
    Create(Revision),
    /// The mod revision; 0 for a missing key.
    Mod(Revision),
    /// The key's value. For a missing key the compare always fails, even with `!=`.
    Value(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The key's lease; 0 if it has no lease or is missing.
    Lease(LeaseId),
}

/// A condition of a transaction (etcd: `Compare`). Over a range, every key must meet it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    pub op: CompareOp,
    pub target: CompareTarget,
}

impl Compare {
    /// Creates the condition `STORED op target` on one key.
    pub fn new(key: impl Into<Vec<u8>>, op: CompareOp, target: CompareTarget) -> Self {
        Self { key: key.into(), range_end: Vec::new(), op, target }
    }

    pub fn key_missing_txn_guard(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Create(0))
    }

    pub fn key_exists(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, CompareOp::Greater, CompareTarget::Create(0))
    }

    pub fn mod_revision_equals(key: impl Into<Vec<u8>>, revision: Revision) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Mod(revision))
    }

    pub fn create_revision_equals(key: impl Into<Vec<u8>>, revision: Revision) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Create(revision))
    }

    pub fn version_equals(key: impl Into<Vec<u8>>, version: i64) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Version(version))
    }

    pub fn value_equals(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Value(value.into()))
    }

    pub fn lease_equals(key: impl Into<Vec<u8>>, lease: LeaseId) -> Self {
        Self::new(key, CompareOp::Equal, CompareTarget::Lease(lease))
    }

    #[must_use]
    pub fn with_range_end(mut self, range_end: impl Into<Vec<u8>>) -> Self {
        self.range_end = range_end.into();
        self
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutRequest {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The lease to attach the key to, or 0.
    pub lease: LeaseId,
    /// Whether to return the key's previous value.
    pub prev_kv: bool,
    /// Whether to keep the stored value. The key must exist, and `value` must be empty.
    pub ignore_value: bool,
    /// Whether to keep the stored lease. The key must exist, and `lease` must be 0.
    pub ignore_lease: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRequest {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    pub prev_kv: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    Put(PutRequest),
    DeleteRange(DeleteRequest),
    /// A read, which sees the writes of earlier operations in the transaction.
    Range(RangeRequest),
    /// A nested transaction. Its compares see the state from before the outermost transaction.
    Txn(Txn),
}

impl Op {
    pub fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self::put_op_with_lease(key, value, 0)
    }

    pub fn put_op_with_lease(
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        lease: LeaseId,
    ) -> Self {
        let key = key.into();
        let value = value.into();
        Self::Put(PutRequest { key, value, lease, ..PutRequest::default() })
    }

    pub fn delete(key: impl Into<Vec<u8>>) -> Self {
        Self::delete_range(key, Vec::new())
    }

    pub fn delete_range(key: impl Into<Vec<u8>>, range_end: impl Into<Vec<u8>>) -> Self {
        let key = key.into();
        let range_end = range_end.into();
        Self::DeleteRange(DeleteRequest { key, range_end, prev_kv: false })
    }

    pub fn delete_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let (key, range_end) = prefix_to_range(prefix.into());
        Self::delete_range(key, range_end)
    }

    pub fn get(key: impl Into<Vec<u8>>) -> Self {
        Self::Range(RangeRequest::for_key(key))
    }
}

/// An atomic if-then-else (etcd: `TxnRequest`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions, all of which must hold for `success` to run. With no conditions, `success`
    /// always runs.
    pub compares: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    pub fn when(compares: impl IntoIterator<Item = Compare>) -> Self {
        Self { compares: compares.into_iter().collect(), ..Self::default() }
    }

    pub fn unconditional(ops: impl IntoIterator<Item = Op>) -> Self {
        Self::default().then(ops)
    }

    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.success = ops.into_iter().collect();
        self
    }

    #[must_use]
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.failure = ops.into_iter().collect();
        self
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutResponse {
    pub revision: Revision,
    /// The key's previous value; `None` if it was not requested, or the key is new.
    pub prev_kv: Option<KeyValue>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteResponse {
    pub revision: Revision,
    pub deleted: i64,
    /// The deleted key-value pairs; empty unless `prev_kv` was set.
    pub prev_kvs: Vec<KeyValue>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResponse {
    Put(PutResponse),
    Delete(DeleteResponse),
    Range(RangeResponse),
    /// The response to [`Op::Txn`]. Its `revision` is 0, because etcd leaves a nested response's
    /// header empty.
    Txn(TxnResponse),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResponse {
    pub revision: Revision,
    /// Whether all compares held, so that `success` ran instead of `failure`.
    pub succeeded: bool,
    /// The responses to the operations of the branch that ran, in order.
    pub responses: Vec<OpResponse>,
}
