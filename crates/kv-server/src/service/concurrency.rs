//! The basis of locks and elections: each candidate has a key with a lease, and the oldest key wins
//! (etcd: `client/v3/concurrency`).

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

/// How long a lease lives that is granted for a request without one, in seconds.
const DEFAULT_SESSION_TTL_SECS: i64 = 60;

/// An error as it comes out of these services: etcd's ask as a client does, and what that
/// answers has lost its code.
pub fn error_to_unknown_status(error: &EtcdError) -> Status {
    Status::unknown(error.text())
}

/// As [`error_to_unknown_status`], of an error that is a status already.
fn status_to_unknown_status(status: &Status) -> Status {
    Status::unknown(status.message())
}

/// A key that waits for its turn. If who asked goes away before, so does the key.
pub struct CandidateKeyGuard {
    services: EtcdServices,
    pub key: Vec<u8>,
    pub revision: Revision,
    kept: bool,
}

impl CandidateKeyGuard {
    pub fn new(services: &EtcdServices, key: Vec<u8>, revision: Revision) -> Self {
        Self {
            services: services.clone(),
            key,
            revision,
            kept: false,
        }
    }

    /// The key stays.
    pub fn disarm(mut self) -> Vec<u8> {
        self.kept = true;
        std::mem::take(&mut self.key)
    }
}

impl Drop for CandidateKeyGuard {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        let services = self.services.clone();
        let key = std::mem::take(&mut self.key);
        let revision = self.revision;
        tokio::spawn(async move {
            let own = Compare::create_revision_equals(key.clone(), revision);
            let delete = Txn::when([own]).then([Op::delete(key)]);
            // It is the member's to do: who asked may not be known any more. If it fails, the key
            // goes with its lease.
            let _ = services.propose_txn(UserIdentity::internal(), delete).await;
        });
    }
}

/// The keys below a name, by when they were created: the first or the last one.
pub fn oldest_or_newest_key_request(name: &[u8], order: SortOrder) -> RangeRequest {
    let prefix = [name, b"/"].concat();
    RangeRequest::for_prefix(prefix)
        .sorted_by(SortTarget::Create, order)
        .with_limit(1)
}

impl EtcdServices {
    /// Finds out who asks: each time anew, for users and roles may change while somebody waits.
    async fn identify_candidate(
        &self,
        credentials: &RequestCredentials,
    ) -> Result<UserIdentity, Status> {
        let known = self.auth().identify_user(credentials).await;
        known.map_err(|error| error_to_unknown_status(&error))
    }

    /// The lease to use: the one that was given, which is renewed, or a new one.
    pub(super) async fn renew_or_grant_session_lease(
        &self,
        credentials: &RequestCredentials,
        lease: LeaseId,
    ) -> Result<LeaseId, Status> {
        if lease != 0 {
            // A lease that is not there, or another's, shows when it is used.
            let _ = self.renew_lease(credentials, lease).await;
            return Ok(lease);
        }
        let granted = self
            .grant_lease(
                self.identify_candidate(credentials).await?,
                DEFAULT_SESSION_TTL_SECS,
                0,
            )
            .await;
        let (_, granted) = granted.map_err(|status| status_to_unknown_status(&status))?;
        Ok(granted.id)
    }

    pub(super) async fn read_range_as_user(
        &self,
        credentials: &RequestCredentials,
        range: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let found = self
            .read_range(&self.identify_candidate(credentials).await?, range)
            .await;
        found.map_err(|error| error_to_unknown_status(&error))
    }

    /// Makes a transaction for a lock or an election; returns its revision, too.
    pub(super) async fn propose_txn_as_user(
        &self,
        credentials: &RequestCredentials,
        txn: Txn,
    ) -> Result<(Revision, TxnResponse), Status> {
        let done = self
            .propose_txn(self.identify_candidate(credentials).await?, txn)
            .await;
        done.map_err(|status| status_to_unknown_status(&status))
    }

    /// Waits until all keys below a name are gone that were created before a revision.
    pub(super) async fn wait_for_older_keys_deleted(
        &self,
        credentials: &RequestCredentials,
        name: &[u8],
        revision: Revision,
    ) -> Result<(), Status> {
        let last = RangeRequest {
            max_create_revision: revision - 1,
            ..oldest_or_newest_key_request(name, SortOrder::Descend)
        };
        loop {
            let found = self.read_range_as_user(credentials, &last).await?;
            let Some(kv) = found.kvs.into_iter().next() else {
                return Ok(());
            };
            self.wait_for_key_deleted(kv, found.revision).await?;
        }
    }

    async fn wait_for_key_deleted(&self, kv: KeyValue, from: Revision) -> Result<(), Status> {
        let mut events = WatchResponseStream::watch_key(self, kv.key, from)?;
        while let Some(response) = events.next().await {
            let response = response?;
            if response.compact_revision != 0 {
                return Err(error_to_unknown_status(&EtcdError::Compacted));
            }
            let ended =
                |event: &netpipe_store::proto::mvccpb::Event| event.r#type() == EventType::Delete;
            if response.events.iter().any(ended) {
                return Ok(());
            }
        }
        Err(Status::unknown("lost watcher waiting for delete"))
    }
}
