//! Implements [`Kv`] for `EtcdKv`.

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
        let response = self.block_on(self.read_range(&request))?;
        Ok(self.namespace.unprefix_range_response(response))
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let txn = self.namespace.add_prefix_to_txn(txn.clone())?;
        let response = self.block_on(self.run_txn_at_most_once(txn))?;
        Ok(self.namespace.unprefix_txn_response(response))
    }

    fn is_full(&self) -> bool {
        self.block_on(async { Ok(self.is_out_of_space().await) })
            .unwrap_or(false)
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        let request = pb::CompactionRequest {
            revision,
            physical: false,
        };
        let compacted = self.block_on(async {
            let call = self.send_write_with_retries(|connection| async move {
                connection.kv().compact(request).await
            });
            let (result, maybe_executed) = call.await;
            match result {
                Ok(response) => Ok(Some(header_to_revision(response.header.as_ref()))),
                Err(status) => match self.status_to_kv_error(&status) {
                    // Count this as success: an earlier attempt, whose response was lost, may have
                    // done the compaction.
                    KvError::Compacted if maybe_executed => Ok(None),
                    error => Err(error),
                },
            }
        })?;

        match compacted {
            Some(revision) => Ok(revision),
            None => self.current_revision(),
        }
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        // If the caller gave no id, pick a random id instead of letting the server choose. If a
        // response is lost, `LeaseExists` on the retry then proves that the first attempt
        // succeeded.
        let random = RandomState::new().hash_one(()) >> 1;
        let lease_id = match id {
            0 => i64::try_from(random).unwrap_or(i64::MAX).max(1),
            requested => requested,
        };

        self.block_on(async {
            let request = pb::LeaseGrantRequest { ttl, id: lease_id };
            let call = self.send_write_with_retries(|connection| async move {
                connection.lease().lease_grant(request).await
            });
            let (result, maybe_executed) = call.await;
            let status = match result {
                Ok(response) => return Ok(response.into()),
                Err(status) => status,
            };

            match self.status_to_kv_error(&status) {
                KvError::LeaseExists if maybe_executed && id == 0 => {
                    let lease = self.query_lease_ttl(lease_id, false).await?;
                    Ok(LeaseGrant {
                        id: lease.id,
                        ttl: lease.granted_ttl,
                        revision: lease.revision,
                    })
                }
                _ if maybe_executed => Err(self.unknown_outcome_error(&status)),
                error => Err(error),
            }
        })
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        let revoked = self.block_on(async {
            let request = pb::LeaseRevokeRequest { id };
            let call = self.send_write_with_retries(|connection| async move {
                connection.lease().lease_revoke(request).await
            });
            let (result, maybe_executed) = call.await;
            match result {
                Ok(response) => Ok(Some(header_to_revision(response.header.as_ref()))),
                Err(status) => match self.status_to_kv_error(&status) {
                    // Count this as success: an earlier attempt, whose response was lost, may have
                    // revoked the lease.
                    KvError::LeaseNotFound if maybe_executed => Ok(None),
                    error => Err(error),
                },
            }
        })?;

        match revoked {
            Some(revision) => Ok(revision),
            None => self.current_revision(),
        }
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.block_on(self.renew_lease(id))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        let response = self.block_on(self.query_lease_ttl(id, keys))?;
        Ok(self.namespace.unprefix_lease_keys(response))
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.block_on(async {
            let request = pb::LeaseLeasesRequest {};
            let call = self.call_with_retries(|connection| async move {
                connection.lease().lease_leases(request).await
            });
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
        let call = self.call_with_retries(|connection| async move {
            connection.lease().lease_time_to_live(request).await
        });
        let mut response = LeaseTtl::from(call.await?);
        response.keys.sort_unstable();
        Ok(response)
    }
}
