//! Converts between etcd's protobuf responses and the response types of netpipe's store.
//!
//! In protobuf, each response has a header. The store's own types keep just its revision.

use pb::response_op::Response;

use super::{header_to_revision, pb, revision_to_header};
use crate::{
    DeleteResponse, KvError, LeaseGrant, LeaseTtl, OpResponse, PutResponse, RangeResponse,
    TxnResponse,
};

/// Implements `From` in both directions between responses that differ only in the header.
///
/// Each entry reads `StoreType, ProtoType { field, field } [list]`. The fields in braces are moved
/// as they are. The optional field in brackets is a list whose items are converted too.
macro_rules! impl_response_conversions {
    ($($native:ty, $proto:ty { $($field:ident),* } [$($list:ident)?])*) => {$(
            impl From<$proto> for $native {
                fn from(source: $proto) -> Self {
                    Self {
                        revision: header_to_revision(source.header.as_ref()),
                        $($list: source.$list.into_iter().map(Into::into).collect(),)?
                        $($field: source.$field),*
                    }
                }
            }

            impl From<$native> for $proto {
                fn from(source: $native) -> Self {
                    Self {
                        header: Some(revision_to_header(source.revision)),
                        $($list: source.$list.into_iter().map(Into::into).collect(),)?
                        $($field: source.$field),*
                    }
                }
            }
        )*};
}

impl_response_conversions! {
    RangeResponse, pb::RangeResponse { more, count } [kvs]
    DeleteResponse, pb::DeleteRangeResponse { deleted } [prev_kvs]
    LeaseTtl, pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys } []
}

impl From<pb::PutResponse> for PutResponse {
    fn from(source: pb::PutResponse) -> Self {
        Self {
            revision: header_to_revision(source.header.as_ref()),
            prev_kv: source.prev_kv.map(Into::into),
        }
    }
}

impl From<PutResponse> for pb::PutResponse {
    fn from(source: PutResponse) -> Self {
        Self {
            header: Some(revision_to_header(source.revision)),
            prev_kv: source.prev_kv.map(Into::into),
        }
    }
}

/// Converts a transaction's response. Fails if the response to one of its operations is empty,
/// which no correct server sends.
impl TryFrom<pb::TxnResponse> for TxnResponse {
    type Error = KvError;

    fn try_from(source: pb::TxnResponse) -> Result<Self, KvError> {
        let responses = source.responses.into_iter().map(TryInto::try_into);
        Ok(Self {
            revision: header_to_revision(source.header.as_ref()),
            succeeded: source.succeeded,
            responses: responses.collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<pb::ResponseOp> for OpResponse {
    type Error = KvError;

    fn try_from(source: pb::ResponseOp) -> Result<Self, KvError> {
        Ok(match source.response {
            Some(Response::ResponseRange(range)) => Self::Range(range.into()),
            Some(Response::ResponsePut(put)) => Self::Put(put.into()),
            Some(Response::ResponseDeleteRange(delete)) => Self::Delete(delete.into()),
            // The recursion is bounded, because prost limits the nesting depth when decoding.
            Some(Response::ResponseTxn(nested)) => Self::Txn(nested.try_into()?),
            None => {
                let message = "the store's answer lacks a response";
                return Err(KvError::from_storage_error(netpipe_base::Error::failed(message)));
            }
        })
    }
}

impl From<TxnResponse> for pb::TxnResponse {
    fn from(source: TxnResponse) -> Self {
        Self {
            header: Some(revision_to_header(source.revision)),
            succeeded: source.succeeded,
            responses: source.responses.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<OpResponse> for pb::ResponseOp {
    fn from(source: OpResponse) -> Self {
        let response = match source {
            OpResponse::Range(range) => Response::ResponseRange(range.into()),
            OpResponse::Put(put) => Response::ResponsePut(put.into()),
            OpResponse::Delete(delete) => Response::ResponseDeleteRange(delete.into()),
            OpResponse::Txn(nested) => Response::ResponseTxn(nested.into()),
        };
        Self { response: Some(response) }
    }
}

impl From<pb::LeaseGrantResponse> for LeaseGrant {
    fn from(source: pb::LeaseGrantResponse) -> Self {
        Self {
            id: source.id,
            ttl: source.ttl,
            revision: header_to_revision(source.header.as_ref()),
        }
    }
}

impl From<LeaseGrant> for pb::LeaseGrantResponse {
    fn from(source: LeaseGrant) -> Self {
        Self {
            header: Some(revision_to_header(source.revision)),
            id: source.id,
            ttl: source.ttl,
            error: String::new(),
        }
    }
}
