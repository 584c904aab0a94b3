//! Answers.

use pb::response_op::Response;

use super::{header_to_revision, pb, revision_to_header};
use crate::{
    DeleteResponse, KvError, LeaseGrant, LeaseTtl, OpResponse, PutResponse, RangeResponse,
    TxnResponse,
};

/// Conversions both ways between answers with the same fields, but for the header; those in
/// brackets are lists whose items are converted.
macro_rules! impl_response_conversions {
    ($($ours:ty, $theirs:ty { $($field:ident),* } [$($list:ident)?])*) => {$(
        impl From<$theirs> for $ours {
            fn from(from: $theirs) -> Self {
                Self {
                    revision: header_to_revision(from.header.as_ref()),
                    $($list: from.$list.into_iter().map(Into::into).collect(),)?
                    $($field: from.$field),*
                }
            }
        }

        impl From<$ours> for $theirs {
            fn from(from: $ours) -> Self {
                Self {
                    header: Some(revision_to_header(from.revision)),
                    $($list: from.$list.into_iter().map(Into::into).collect(),)?
                    $($field: from.$field),*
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
    fn from(from: pb::PutResponse) -> Self {
        Self {
            revision: header_to_revision(from.header.as_ref()),
            prev_kv: from.prev_kv.map(Into::into),
        }
    }
}

impl From<PutResponse> for pb::PutResponse {
    fn from(from: PutResponse) -> Self {
        Self {
            header: Some(revision_to_header(from.revision)),
            prev_kv: from.prev_kv.map(Into::into),
        }
    }
}

/// Refused: an answer to an operation that is none, which no server gives.
impl TryFrom<pb::TxnResponse> for TxnResponse {
    type Error = KvError;

    fn try_from(from: pb::TxnResponse) -> Result<Self, KvError> {
        let responses = from.responses.into_iter().map(TryInto::try_into);
        Ok(Self {
            revision: header_to_revision(from.header.as_ref()),
            succeeded: from.succeeded,
            responses: responses.collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<pb::ResponseOp> for OpResponse {
    type Error = KvError;

    fn try_from(from: pb::ResponseOp) -> Result<Self, KvError> {
        Ok(match from.response {
            Some(Response::ResponseRange(range)) => Self::Range(range.into()),
            Some(Response::ResponsePut(put)) => Self::Put(put.into()),
            Some(Response::ResponseDeleteRange(delete)) => Self::Delete(delete.into()),
            // How deep it can be, prost bounds when it reads it.
            Some(Response::ResponseTxn(nested)) => Self::Txn(nested.try_into()?),
            None => {
                let empty = "the store's answer lacks a response";
                return Err(KvError::from_storage_error(netpipe_base::Error::failed(
                    empty,
                )));
            }
        })
    }
}

impl From<TxnResponse> for pb::TxnResponse {
    fn from(from: TxnResponse) -> Self {
        Self {
            header: Some(revision_to_header(from.revision)),
            succeeded: from.succeeded,
            responses: from.responses.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<OpResponse> for pb::ResponseOp {
    fn from(from: OpResponse) -> Self {
        let response = match from {
            OpResponse::Range(range) => Response::ResponseRange(range.into()),
            OpResponse::Put(put) => Response::ResponsePut(put.into()),
            OpResponse::Delete(delete) => Response::ResponseDeleteRange(delete.into()),
            OpResponse::Txn(nested) => Response::ResponseTxn(nested.into()),
        };
        Self {
            response: Some(response),
        }
    }
}

impl From<pb::LeaseGrantResponse> for LeaseGrant {
    fn from(from: pb::LeaseGrantResponse) -> Self {
        Self {
            id: from.id,
            ttl: from.ttl,
            revision: header_to_revision(from.header.as_ref()),
        }
    }
}

impl From<LeaseGrant> for pb::LeaseGrantResponse {
    fn from(from: LeaseGrant) -> Self {
        Self {
            header: Some(revision_to_header(from.revision)),
            id: from.id,
            ttl: from.ttl,
            error: String::new(),
        }
    }
}
