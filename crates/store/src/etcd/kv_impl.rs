//! Implements netpipe's store interface, `Kv`, for a remote store that serves etcd's API.
//!
//! If a response gets lost, reads are simply repeated, and transactions have a mechanism of their
//! own in `run_txn_at_most_once`.
//!
//! A compaction, or a lease's grant or revocation, is sent again. Suppose that the first attempt to
//! revoke a lease did run. The retry then fails with `LeaseNotFound`, and that counts as success.
//! The exception is the grant of a lease whose id the caller chose: `LeaseExists` could then also
//! mean that somebody else has that id, so the outcome is reported as unknown.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use super::store::{EtcdKv, WriteFailure};
use crate::proto::etcdserverpb as pb;
use crate::proto_convert::header_to_revision;
use crate::{
    Kv, KvError, KvResult, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision,
    Txn, TxnResponse,
};

/// Callers can do without the list, and may hold locks.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(1);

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
        self.block_on(async { Ok(self.is_out_of_space().await) }).unwrap_or(false)
    }

    fn list_member_urls(&self) -> Option<Vec<String>> {
        let call = self.call_with_retries(|connection| async move {
            let request = pb::MemberListRequest::default();
            connection.cluster().member_list(request).await
        });
        let result =
            self.block_on(async { Ok(tokio::time::timeout(MEMBER_LIST_TIMEOUT, call).await) });
        let members = result.ok()?.ok()?.ok()?.members.into_iter();
        Some(Vec::from_iter(
            members.flat_map(|member| [member.client_ur_ls, member.peer_ur_ls].concat()),
        ))
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        let request = pb::CompactionRequest { revision, physical: false };
        let result = self.block_on(async {
            let call = self.send_write_with_retries(|connection| async move {
                connection.kv().compact(request).await
            });
            Ok(call.await)
        })?;

        match result {
            Ok(response) => Ok(header_to_revision(response.header.as_ref())),
            Err(failure) => match self.status_to_kv_error(&failure.status) {
                // An earlier attempt, whose response was lost, has probably done the compaction.
                KvError::Compacted if failure.maybe_executed => self.current_revision(),
                error => Err(error),
            },
        }
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        // If the caller gave no id, pick a random id instead of letting the server choose. If a
        // response is lost, `LeaseExists` on the retry then proves that the first attempt
        // succeeded.
        let is_random_id = id == 0;
        let id = if is_random_id { random_lease_id() } else { id };

        self.block_on(async {
            let request = pb::LeaseGrantRequest { ttl, id };
            let call = self.send_write_with_retries(|connection| async move {
                connection.lease().lease_grant(request).await
            });
            let WriteFailure { status, maybe_executed } = match call.await {
                Ok(response) => return Ok(response.into()),
                Err(failure) => failure,
            };

            match self.status_to_kv_error(&status) {
                KvError::LeaseExists if maybe_executed && is_random_id => {
                    self.rebuild_lost_lease_grant_response(id).await
                }
                _ if maybe_executed => Err(self.unknown_outcome_error(&status)),
                error => Err(error),
            }
        })
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        let request = pb::LeaseRevokeRequest { id };
        let result = self.block_on(async {
            let call = self.send_write_with_retries(|connection| async move {
                connection.lease().lease_revoke(request).await
            });
            Ok(call.await)
        })?;

        match result {
            Ok(response) => Ok(header_to_revision(response.header.as_ref())),
            Err(failure) => match self.status_to_kv_error(&failure.status) {
                // An earlier attempt, whose response was lost, has probably revoked the lease.
                KvError::LeaseNotFound if failure.maybe_executed => self.current_revision(),
                error => Err(error),
            },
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
        // Any read reports the revision, so read the smallest valid key.
        let request = RangeRequest::for_key("\0");
        Ok(self.range(&request)?.revision)
    }

    /// Rebuilds the lost response to the grant of the lease `id`.
    async fn rebuild_lost_lease_grant_response(&self, id: LeaseId) -> KvResult<LeaseGrant> {
        let with_keys = false;
        let lease = self.query_lease_ttl(id, with_keys).await?;
        Ok(LeaseGrant { id: lease.id, ttl: lease.granted_ttl, revision: lease.revision })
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

fn random_lease_id() -> LeaseId {
    // `RandomState` is seeded by the kernel, and differs for each call.
    let bits = RandomState::new().hash_one(());
    i64::try_from(bits >> 1).unwrap_or(i64::MAX).max(1)
}
