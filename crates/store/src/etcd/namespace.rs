//! Adds and strips a key prefix, so that one part of a store appears to be the whole store.
//!
//! netpipe may share an etcd with other programs. With the prefix `p/`, a read of everything from
//! `a` on becomes the range from `p/a` up to `p0`, so that it cannot reach their keys (etcd:
//! `client/v3/namespace`).

use crate::{
    DeleteResponse, KeyValue, KvError, KvResult, LeaseTtl, Op, OpResponse, PutResponse,
    RangeRequest, RangeResponse, Txn, TxnResponse, prefix_range_end,
};

/// The prefix added to all keys; an empty prefix leaves keys unchanged.
#[derive(Debug, Clone, Default)]
pub struct KeyNamespace(Vec<u8>);

impl KeyNamespace {
    pub fn new(prefix: Vec<u8>) -> Self {
        Self(prefix)
    }

    /// Adds the prefix to a key and its range end. Rejects an empty key, which the store would
    /// otherwise accept once prefixed.
    pub fn add_prefix_to_range(&self, key: &mut Vec<u8>, end: &mut Vec<u8>) -> KvResult<()> {
        if key.is_empty() {
            return Err(KvError::EmptyKey);
        }
        if self.prefix().is_empty() {
            return Ok(());
        }

        // An unbounded range must stop at the end of the namespace.
        if end.as_slice() == b"\0" {
            *end = prefix_range_end(self.prefix());
        } else if !end.is_empty() {
            *end = self.prefixed_key(end);
        }
        *key = self.prefixed_key(key);
        Ok(())
    }

    pub fn prefix(&self) -> &[u8] {
        &self.0
    }

    pub fn prefixed_key(&self, key: &[u8]) -> Vec<u8> {
        [self.prefix(), key].concat()
    }

    pub(super) fn add_prefix_to_request(
        &self,
        mut request: RangeRequest,
    ) -> KvResult<RangeRequest> {
        self.add_prefix_to_range(&mut request.key, &mut request.range_end)?;
        Ok(request)
    }

    pub(super) fn add_prefix_to_txn(&self, mut txn: Txn) -> KvResult<Txn> {
        for compare in &mut txn.compares {
            self.add_prefix_to_range(&mut compare.key, &mut compare.range_end)?;
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                Op::Put(put) => {
                    let mut no_range_end = Vec::new();
                    self.add_prefix_to_range(&mut put.key, &mut no_range_end)?;
                }
                Op::DeleteRange(delete) => {
                    self.add_prefix_to_range(&mut delete.key, &mut delete.range_end)?;
                }
                Op::Range(range) => {
                    self.add_prefix_to_range(&mut range.key, &mut range.range_end)?;
                }
                Op::Txn(nested) => *nested = self.add_prefix_to_txn(std::mem::take(nested))?,
            }
        }
        Ok(txn)
    }

    pub(super) fn strip_key_prefix(&self, pair: &mut KeyValue) {
        if pair.key.starts_with(self.prefix()) {
            pair.key.drain(..self.prefix().len());
        }
    }

    pub(super) fn unprefix_range_response(&self, mut response: RangeResponse) -> RangeResponse {
        for pair in &mut response.kvs {
            self.strip_key_prefix(pair);
        }
        response
    }

    pub(super) fn unprefix_txn_response(&self, mut response: TxnResponse) -> TxnResponse {
        if self.prefix().is_empty() {
            return response;
        }

        for op_response in &mut response.responses {
            match op_response {
                OpResponse::Put(PutResponse { prev_kv, .. }) => {
                    if let Some(pair) = prev_kv {
                        self.strip_key_prefix(pair);
                    }
                }
                OpResponse::Delete(DeleteResponse { prev_kvs, .. }) => {
                    for pair in prev_kvs {
                        self.strip_key_prefix(pair);
                    }
                }
                OpResponse::Range(range) => {
                    *range = self.unprefix_range_response(std::mem::take(range));
                }
                OpResponse::Txn(nested) => {
                    *nested = self.unprefix_txn_response(std::mem::take(nested));
                }
            }
        }
        response
    }

    /// Strips the prefix from a lease's keys, and omits keys outside the namespace.
    pub(super) fn unprefix_lease_keys(&self, mut lease: LeaseTtl) -> LeaseTtl {
        lease.keys.retain(|key| key.starts_with(self.prefix()));
        for key in &mut lease.keys {
            key.drain(..self.prefix().len());
        }
        lease
    }
}

#[cfg(test)]
mod tests {
    use super::KeyNamespace;
    use crate::{Compare, KvError, Op, RangeRequest, Txn};

    fn prefixed_range(prefix: &[u8], request: RangeRequest) -> (Vec<u8>, Vec<u8>) {
        let request = KeyNamespace::new(prefix.to_vec()).add_prefix_to_request(request).unwrap();
        (request.key, request.range_end)
    }

    #[test]
    fn ranges_stay_within_the_prefix() {
        let range = |key: &[u8], end: &[u8]| (key.to_vec(), end.to_vec());
        for (prefix, request, expected) in [
            (&b"p/"[..], RangeRequest::for_key("a"), range(b"p/a", b"")),
            (b"p/", RangeRequest::for_range("a", "c"), range(b"p/a", b"p/c")),
            (b"p/", RangeRequest::for_range("a", "\0"), range(b"p/a", b"p0")),
            (b"p/", RangeRequest::for_prefix(""), range(b"p/\0", b"p0")),
            (b"\xff", RangeRequest::for_prefix(""), range(b"\xff\0", b"\0")),
            (b"", RangeRequest::for_range("a", "\0"), range(b"a", b"\0")),
        ] {
            assert_eq!(prefixed_range(prefix, request), expected);
        }
    }

    #[test]
    fn empty_keys_do_not_become_the_prefix() {
        let namespace = KeyNamespace::new(b"p/".to_vec());
        let is_empty_key_error =
            |result: crate::KvResult<Txn>| matches!(result, Err(KvError::EmptyKey));
        assert!(is_empty_key_error(
            namespace.add_prefix_to_txn(Txn::when([Compare::key_missing_txn_guard("")]))
        ));
        assert!(is_empty_key_error(
            namespace.add_prefix_to_txn(Txn::unconditional([Op::put("", "v")]))
        ));
        let nested = Op::Txn(Txn::unconditional([Op::delete("")]));
        assert!(is_empty_key_error(namespace.add_prefix_to_txn(Txn::when([]).otherwise([nested]))));
    }
}
