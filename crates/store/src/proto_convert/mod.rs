//! Converts between etcd's protobuf messages and the types of netpipe's own store.
//!
//! The store has its own types, so that it works without gRPC, and so that a sort order is an enum
//! rather than any integer.
//!
//! Invalid values in a message, such as an unknown sort order, fail with etcd's error. A header
//! created here has only the revision; a server adds its ids.

mod request;
mod response;

use super::proto::{etcdserverpb as pb, mvccpb};
use super::{CompareOp, DeleteRequest, KeyValue, PutRequest, SortOrder, SortTarget};

/// The maximum nesting depth of transactions. etcd has an implicit limit of at most 128 levels,
/// because each level uses up one of its 128 allowed operations.
pub const MAX_TXN_DEPTH: usize = 64;

/// Implements `From` in both directions between structs whose fields have the same names. Each
/// entry reads `StoreType, ProtoType { field, field }`, and must list every field.
macro_rules! impl_struct_conversions {
    ($($native:ty, $proto:ty { $($field:ident),* })*) => {$(
            impl From<$proto> for $native {
                fn from(source: $proto) -> Self {
                    Self { $($field: source.$field),* }
                }
            }

            impl From<$native> for $proto {
                fn from(source: $native) -> Self {
                    Self { $($field: source.$field),* }
                }
            }
        )*};
}

/// Implements `From` in both directions between fieldless enums whose variants have the same names.
/// Each entry reads `StoreType, ProtoType { Variant, Variant }`, and must list every variant.
macro_rules! impl_enum_conversions {
    ($($native:ident, $proto:ty { $($name:ident),* })*) => {$(
            impl From<$proto> for $native {
                fn from(source: $proto) -> Self {
                    type Proto = $proto;
                    match source { $(Proto::$name => Self::$name),* }
                }
            }

            impl From<$native> for $proto {
                fn from(source: $native) -> Self {
                    match source { $($native::$name => Self::$name),* }
                }
            }
        )*};
}

impl_struct_conversions! {
    KeyValue, mvccpb::KeyValue { key, value, create_revision, mod_revision, version, lease }
    PutRequest, pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease }
    DeleteRequest, pb::DeleteRangeRequest { key, range_end, prev_kv }
}

impl_enum_conversions! {
    SortOrder, pb::range_request::SortOrder { None, Ascend, Descend }
    SortTarget, pb::range_request::SortTarget { Key, Version, Create, Mod, Value }
    CompareOp, pb::compare::CompareResult { Equal, NotEqual, Less, Greater }
}

pub fn revision_to_header(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader { revision, ..pb::ResponseHeader::default() }
}

pub fn header_to_revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

#[cfg(test)]
mod tests {
    use super::pb;
    use crate::{
        Compare, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, KeyValue, KvError, Op,
        OpResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, SortOrder, SortTarget,
        Txn, TxnResponse,
    };

    fn sample_range_request() -> RangeRequest {
        RangeRequest {
            key: b"a".to_vec(),
            range_end: b"b".to_vec(),
            limit: 1,
            revision: 2,
            sort_order: SortOrder::Descend,
            sort_target: SortTarget::Value,
            serializable: true,
            keys_only: true,
            count_only: true,
            min_mod_revision: 3,
            max_mod_revision: 4,
            min_create_revision: 5,
            max_create_revision: 6,
        }
    }

    fn sample_txn() -> Txn {
        let put = PutRequest {
            key: b"a".to_vec(),
            value: b"v".to_vec(),
            lease: 7,
            prev_kv: true,
            ignore_value: true,
            ignore_lease: true,
        };
        let delete = DeleteRequest { key: b"a".to_vec(), range_end: b"b".to_vec(), prev_kv: true };
        let targets = [
            CompareTarget::Version(1),
            CompareTarget::Create(2),
            CompareTarget::Mod(3),
            CompareTarget::Value(b"v".to_vec()),
            CompareTarget::Lease(4),
        ];
        let ops = [
            CompareOp::Equal,
            CompareOp::NotEqual,
            CompareOp::Less,
            CompareOp::Greater,
            CompareOp::Equal,
        ];

        let compares = ops.into_iter().zip(targets);
        Txn::when(compares.map(|(op, target)| Compare::new("k", op, target).with_range_end("z")))
            .then([Op::Put(put), Op::DeleteRange(delete)])
            .otherwise([
                Op::Range(sample_range_request()),
                Op::Txn(Txn::unconditional([Op::get("x")])),
            ])
    }

    #[test]
    fn requests_survive_a_round_trip_through_protobuf() {
        let message = pb::RangeRequest::from(sample_range_request());
        assert_eq!(RangeRequest::try_from(message).unwrap(), sample_range_request());
        let message = pb::TxnRequest::from(sample_txn());
        assert_eq!(Txn::try_from(message).unwrap(), sample_txn());
    }

    #[test]
    fn responses_survive_a_round_trip_through_protobuf() {
        let pair = KeyValue {
            key: b"a".to_vec(),
            value: b"v".to_vec(),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            lease: 4,
        };
        let responses = vec![
            OpResponse::Put(PutResponse { revision: 9, prev_kv: Some(pair.clone()) }),
            OpResponse::Delete(DeleteResponse {
                revision: 9,
                deleted: 2,
                prev_kvs: vec![pair.clone()],
            }),
            OpResponse::Range(RangeResponse { revision: 9, kvs: vec![pair], more: true, count: 8 }),
            OpResponse::Txn(TxnResponse::default()),
        ];
        let response = TxnResponse { revision: 9, succeeded: true, responses };

        let message = pb::TxnResponse::from(response.clone());
        assert_eq!(TxnResponse::try_from(message).unwrap(), response);
    }

    #[test]
    fn rejects_an_unknown_sort_order() {
        let unknown_sort_order =
            pb::RangeRequest { sort_order: 9, ..pb::RangeRequest::from(sample_range_request()) };
        let error = RangeRequest::try_from(unknown_sort_order).unwrap_err();
        assert!(matches!(error, KvError::InvalidSortOption));
    }

    #[test]
    fn rejects_an_empty_operation() {
        let empty = pb::TxnRequest {
            success: vec![pb::RequestOp { request: None }],
            ..pb::TxnRequest::default()
        };
        let error = Txn::try_from(empty).unwrap_err();
        assert!(matches!(error, KvError::KeyNotFound));
    }

    #[test]
    fn rejects_a_transaction_that_is_nested_too_deeply() {
        let mut deep = Txn::default();
        for _ in 0..=super::MAX_TXN_DEPTH {
            deep = Txn::unconditional([Op::Txn(deep)]);
        }
        let error = Txn::try_from(pb::TxnRequest::from(deep)).unwrap_err();
        assert!(matches!(error, KvError::TooManyOps));
    }
}
