//! The calls of [`Kv`].

use std::hash::{BuildHasher, RandomState};

use super::store::EtcdKv;
use crate::proto::etcdserverpb as pb;
use crate::proto_convert::header_to_revision;
use crate::{
    Kv, KvError, KvResult, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision,
    Txn, TxnResponse,
};

impl Kv for EtcdKv {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let request = self.namespace.add_prefix_to_request(request.clone())?;
        let found = self.block_on(self.read_range(&request))?;
        Ok(self.namespace.unprefix_range_response(found))
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let txn = self.namespace.add_prefix_to_txn(txn.clone())?;
        let done = self.block_on(self.run_txn_at_most_once(txn))?;
        Ok(self.namespace.unprefix_txn_response(done))
    }

    fn is_full(&self) -> bool {
        self.block_on(async { Ok(self.is_out_of_space().await) })
            .unwrap_or(false)
    }

    fn compact(&self, to: Revision) -> KvResult<Revision> {
        let request = pb::CompactionRequest {
            revision: to,
            physical: false,
        };
        let compacted = self.block_on(async {
            let call =
                self.send_write_with_retries(|to| async move { to.kv().compact(request).await });
            let (answer, doubt) = call.await;
            match answer {
                Ok(answer) => Ok(Some(header_to_revision(answer.header.as_ref()))),
                Err(status) => match self.status_to_kv_error(&status) {
                    // The first attempt has done it.
                    KvError::Compacted if doubt => Ok(None),
                    refusal => Err(refusal),
                },
            }
        })?;
        compacted.map_or_else(|| self.current_revision(), Ok)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        // An id of one's own choice tells a lease that an earlier attempt made from another's.
        let own = RandomState::new().hash_one(()) >> 1;
        let chosen = match id {
            0 => i64::try_from(own).unwrap_or(i64::MAX).max(1),
            given => given,
        };
        self.block_on(async {
            let request = pb::LeaseGrantRequest { ttl, id: chosen };
            let call = self
                .send_write_with_retries(|to| async move { to.lease().lease_grant(request).await });
            let (answer, doubt) = call.await;
            let status = match answer {
                Ok(answer) => return Ok(answer.into()),
                Err(status) => status,
            };
            match self.status_to_kv_error(&status) {
                KvError::LeaseExists if doubt && id == 0 => {
                    let made = self.query_lease_ttl(chosen, false).await?;
                    Ok(LeaseGrant {
                        id: made.id,
                        ttl: made.granted_ttl,
                        revision: made.revision,
                    })
                }
                _ if doubt => Err(self.unknown_outcome_error(&status)),
                refusal => Err(refusal),
            }
        })
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        let revoked = self.block_on(async {
            let request = pb::LeaseRevokeRequest { id };
            let call =
                self.send_write_with_retries(
                    |to| async move { to.lease().lease_revoke(request).await },
                );
            let (answer, doubt) = call.await;
            match answer {
                Ok(answer) => Ok(Some(header_to_revision(answer.header.as_ref()))),
                Err(status) => match self.status_to_kv_error(&status) {
                    KvError::LeaseNotFound if doubt => Ok(None),
                    refusal => Err(refusal),
                },
            }
        })?;
        revoked.map_or_else(|| self.current_revision(), Ok)
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.block_on(self.renew_lease(id))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        let found = self.block_on(self.query_lease_ttl(id, keys))?;
        Ok(self.namespace.unprefix_lease_keys(found))
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.block_on(async {
            let request = pb::LeaseLeasesRequest {};
            let call =
                self.call_with_retries(|to| async move { to.lease().lease_leases(request).await });
            let mut ids: Vec<_> = call.await?.leases.iter().map(|lease| lease.id).collect();
            ids.sort_unstable();
            Ok(ids)
        })
    }
}

impl EtcdKv {
    fn current_revision(&self) -> KvResult<Revision> {
        Ok(self.range(&RangeRequest::for_key("\0"))?.revision)
    }

    async fn query_lease_ttl(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        let request = pb::LeaseTimeToLiveRequest { id, keys };
        let call = self
            .call_with_retries(|to| async move { to.lease().lease_time_to_live(request).await });
        let mut found = LeaseTtl::from(call.await?);
        found.keys.sort_unstable();
        Ok(found)
    }
}
