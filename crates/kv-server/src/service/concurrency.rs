//! The queue of keys on which etcd's lock and election services are both built.
//!
//! Each *candidate* creates a key that is named after its lease (its *session*), such as
//! `nightly/1f`. The oldest key wins. Each of the others watches just the key before its own, so
//! that a release wakes one candidate rather than all (etcd: `client/v3/concurrency`).

use futures_util::StreamExt as _;
use tonic::Status;

use super::EtcdServices;
use super::watch::WatchResponseStream;
use crate::auth::RequestCredentials;
use crate::{EtcdError, UserIdentity};
use netpipe_store::proto::mvccpb::event::EventType;
use netpipe_store::{
    Compare, KeyValue, LeaseId, Op, RangeRequest, RangeResponse, Revision, SortOrder, SortTarget,
    Txn, TxnResponse,
};

/// The TTL in seconds of the lease that is granted when a request names no lease.
const DEFAULT_SESSION_TTL_SECS: i64 = 60;

/// Converts an error to the gRPC code `Unknown`. etcd's lock and election services use a client
/// internally, which drops the error's code.
pub fn error_to_unknown_status(error: &EtcdError) -> Status {
    Status::unknown(error.text())
}

/// Replaces a status's code with `Unknown`, like [`error_to_unknown_status`].
fn with_unknown_code(status: &Status) -> Status {
    Status::unknown(status.message())
}

/// A candidate's key in a lock or election. Dropping the guard deletes the key, so that a cancelled
/// request leaves no key behind.
pub struct CandidateKeyGuard {
    services: EtcdServices,
    pub key: Vec<u8>,
    /// The key's create revision. The guard does not delete a key that has been recreated since,
    /// and so has another create revision.
    pub revision: Revision,
    disarmed: bool,
}

impl CandidateKeyGuard {
    pub fn new(services: &EtcdServices, key: Vec<u8>, revision: Revision) -> Self {
        Self { services: services.clone(), key, revision, disarmed: false }
    }

    pub fn disarm(mut self) -> Vec<u8> {
        self.disarmed = true;
        std::mem::take(&mut self.key)
    }
}

impl Drop for CandidateKeyGuard {
    fn drop(&mut self) {
        if self.disarmed {
            return;
        }

        let services = self.services.clone();
        let key = std::mem::take(&mut self.key);
        let revision = self.revision;
        tokio::spawn(async move {
            let is_same_key = Compare::create_revision_equals(key.clone(), revision);
            let delete = Txn::when([is_same_key]).then([Op::delete(key)]);
            // Delete as the server, because the user may no longer exist. If this fails, the key
            // expires with its lease.
            let _ = services.propose_txn(UserIdentity::internal(), delete).await;
        });
    }
}

pub fn format_lock_or_election_key(name: &[u8], lease: LeaseId) -> Vec<u8> {
    [name, format!("/{lease:x}").as_bytes()].concat()
}

/// Builds a request for the oldest key under `name/`, which is the winner's.
pub fn build_oldest_key_request(name: &[u8]) -> RangeRequest {
    build_oldest_or_newest_key_request(name, SortOrder::Ascend)
}

fn build_oldest_or_newest_key_request(name: &[u8], order: SortOrder) -> RangeRequest {
    let prefix = [name, b"/"].concat();
    RangeRequest::for_prefix(prefix).sorted_by(SortTarget::Create, order).with_limit(1)
}

impl EtcdServices {
    /// Identifies the user behind a lock or election request. This runs before every step of the
    /// request, because users and roles may change while a candidate waits.
    async fn authenticate_lock_or_election_user(
        &self,
        credentials: &RequestCredentials,
    ) -> Result<UserIdentity, Status> {
        self.auth()
            .identify_user(credentials)
            .await
            .map_err(|error| error_to_unknown_status(&error))
    }

    /// Renews and returns `lease`, or grants a new lease if `lease` is 0.
    pub(super) async fn renew_or_grant_session_lease(
        &self,
        credentials: &RequestCredentials,
        lease: LeaseId,
    ) -> Result<LeaseId, Status> {
        if lease != 0 {
            // Ignore errors: a missing or forbidden lease fails when it is used.
            let _ = self.renew_lease(credentials, lease).await;
            return Ok(lease);
        }
        let identity = self.authenticate_lock_or_election_user(credentials).await?;
        let any_id = 0;
        let (_, grant) = self
            .grant_lease(identity, DEFAULT_SESSION_TTL_SECS, any_id)
            .await
            .map_err(|status| with_unknown_code(&status))?;
        Ok(grant.id)
    }

    pub(super) async fn read_range_as_user(
        &self,
        credentials: &RequestCredentials,
        range: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let identity = self.authenticate_lock_or_election_user(credentials).await?;
        self.read_range(&identity, range).await.map_err(|error| error_to_unknown_status(&error))
    }

    pub(super) async fn propose_txn_as_user(
        &self,
        credentials: &RequestCredentials,
        txn: Txn,
    ) -> Result<(Revision, TxnResponse), Status> {
        let identity = self.authenticate_lock_or_election_user(credentials).await?;
        self.propose_txn(identity, txn).await.map_err(|status| with_unknown_code(&status))
    }

    /// Waits until all keys under `name/` that are older than `create_revision` have been deleted.
    pub(super) async fn wait_for_older_keys_deleted(
        &self,
        credentials: &RequestCredentials,
        name: &[u8],
        create_revision: Revision,
    ) -> Result<(), Status> {
        let predecessor_request = RangeRequest {
            max_create_revision: create_revision - 1,
            ..build_oldest_or_newest_key_request(name, SortOrder::Descend)
        };

        // The predecessor may give up while older keys remain, so look again after each deletion.
        loop {
            let response = self.read_range_as_user(credentials, &predecessor_request).await?;
            let Some(kv) = response.kvs.into_iter().next() else {
                return Ok(());
            };
            self.wait_for_key_deleted(kv, response.revision).await?;
        }
    }

    async fn wait_for_key_deleted(
        &self,
        kv: KeyValue,
        start_revision: Revision,
    ) -> Result<(), Status> {
        let mut events = WatchResponseStream::watch_key(self, kv.key, start_revision)?;
        while let Some(response) = events.next().await {
            let response = response?;
            // The history since `start_revision` has been discarded, so the deletion may have been
            // missed.
            if response.compact_revision != 0 {
                return Err(error_to_unknown_status(&EtcdError::Compacted));
            }
            let is_delete =
                |event: &netpipe_store::proto::mvccpb::Event| event.r#type() == EventType::Delete;
            if response.events.iter().any(is_delete) {
                return Ok(());
            }
        }

        Err(Status::unknown("lost watcher waiting for delete"))
    }
}
