//! `EtcdKv`, netpipe's client for a shared store: an etcd, or a cluster of `netpipe kv serve`.
//!
//! The callers are synchronous, so the client has a private Tokio runtime and blocks on it. It
//! hides the failure of a single member by retrying with a growing delay. A transaction may have
//! run although its response never came, so it is sent again only if its *marker key* shows that it
//! did not; see `lost_response`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::lost_response::{CommitMarkedTxn, is_write_op};
use super::namespace::KeyNamespace;
use super::{EtcdConnection, KvClientConfig, grpc_error};
use crate::proto::etcdserverpb as pb;
use crate::proto_convert::header_to_revision;
use crate::{
    Compare, KvError, KvResult, LeaseId, Op, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse,
};
use netpipe_base::{Error, ResultExt as _, lock_ignoring_poison};

/// The total time for all attempts at a request, as a multiple of the request timeout; enough for a
/// leader election.
const RETRY_DEADLINE_FACTOR: u32 = 3;

/// The delay before the first retry; doubled for each further retry.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(20);

const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The time without calls after which a connection counts as idle. Nothing polls the connection
/// between calls, so the server may have closed an idle one unnoticed.
const IDLE_CONNECTION_THRESHOLD: Duration = Duration::from_secs(1);

/// How long to poll an idle connection before using it, so that no write is sent on a connection
/// that the server has closed.
const IDLE_CONNECTION_POLL_TIME: Duration = Duration::from_millis(1);

const SPACE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for a store that serves etcd's v3 API. Each call blocks on the client's private
/// runtime, so it works from any thread.
///
/// Reads are retried at other members until one responds or a deadline passes. If the response to a
/// transaction is lost, the client looks up its outcome (see [`EtcdKv::with_txn_commit_marker_key`]), and
/// retries only if the transaction was not applied and never will be.
pub struct EtcdKv {
    /// The private runtime; `None` only during `drop`.
    runtime: Option<Runtime>,
    pub(super) connection: EtcdConnection,
    pub(super) namespace: KeyNamespace,
    /// The key, without the namespace's prefix, that writing transactions also put; see
    /// `lost_response`.
    marker_key: Option<Vec<u8>>,
    /// The highest revision seen in any response.
    highest_revision: AtomicI64,
    /// When the last blocking call ended, which tells whether the connection has been idle.
    last_used: Mutex<Instant>,
}

/// The failure of the last attempt at a write.
pub(super) struct WriteFailure {
    pub(super) status: Status,
    /// Whether an attempt that got no response may have been executed.
    pub(super) maybe_executed: bool,
}

impl EtcdKv {
    pub fn open(client_config: &KvClientConfig) -> netpipe_base::Result<Self> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .or_fail_with(|| "cannot start a runtime".into())?;
        let result = block_on_runtime(&runtime, client_config.connect_to_responsive_member());
        let connection = match result.flatten() {
            Ok(connection) => connection,
            Err(error) => {
                // Shut down in the background: dropping the runtime would wait for a pending DNS
                // lookup.
                runtime.shutdown_background();
                return Err(error);
            }
        };

        Ok(Self {
            runtime: Some(runtime),
            connection,
            namespace: KeyNamespace::default(),
            marker_key: None,
            highest_revision: AtomicI64::new(0),
            last_used: Mutex::new(Instant::now()),
        })
    }

    /// Restricts the client to the keys under `prefix`, which it adds and strips transparently
    /// (etcd: `client/v3/namespace`).
    #[must_use]
    pub fn with_key_prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.namespace = KeyNamespace::new(prefix.into());
        self
    }

    /// Makes writing transactions also put `key`, so that the outcome of a transaction whose
    /// response was lost can be looked up. Several writers may share the key.
    #[must_use]
    pub fn with_txn_commit_marker_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.marker_key = Some(key.into());
        self
    }

    pub(super) fn block_on<T: Send>(
        &self,
        future: impl Future<Output = KvResult<T>> + Send,
    ) -> KvResult<T> {
        let Some(runtime) = &self.runtime else {
            return Err(KvError::from_storage_error(Error::failed("the store is closed")));
        };

        let last_used = || lock_ignoring_poison(&self.last_used);
        let was_idle = last_used().elapsed() >= IDLE_CONNECTION_THRESHOLD;
        let poll_then_call = async {
            if was_idle {
                // While this task sleeps, the runtime polls the connection, and notices if it is
                // closed.
                sleep(IDLE_CONNECTION_POLL_TIME).await;
            }
            future.await
        };

        let outcome = block_on_runtime(runtime, poll_then_call);
        *last_used() = Instant::now();
        outcome.unwrap_or_else(|error| Err(KvError::from_storage_error(error)))
    }

    /// Makes a repeatable call to any gRPC service, and blocks. Retries until a member responds or
    /// the retry deadline passes.
    pub fn blocking_call_with_retries<T: Send, F, R>(&self, call: F) -> KvResult<T>
    where
        F: Fn(EtcdConnection) -> R + Send + Sync,
        R: Future<Output = std::result::Result<Response<T>, Status>> + Send,
    {
        self.block_on(self.call_with_retries(call))
    }

    fn update_highest_revision(&self, revision: Revision) {
        self.highest_revision.fetch_max(revision, Ordering::Relaxed);
    }

    fn new_backoff(&self) -> RetryBackoff {
        RetryBackoff::new(self.connection.transport().request_timeout() * RETRY_DEADLINE_FACTOR)
    }

    pub(super) fn status_to_kv_error(&self, status: &Status) -> KvError {
        grpc_error::status_to_kv_error(self.connection.transport(), status)
    }

    /// Makes a repeatable call, and retries until a member responds or the retry deadline passes.
    pub(super) async fn call_with_retries<T, F, R>(&self, call: F) -> KvResult<T>
    where
        F: Fn(EtcdConnection) -> R,
        R: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let mut backoff = self.new_backoff();
        loop {
            let status = match self.connection.call_with_reauth(&call).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            // The store has given a real answer, such as an unknown lease, which another attempt
            // would not change.
            if !grpc_error::is_member_unavailable(&status) {
                return Err(self.status_to_kv_error(&status));
            }
            if !backoff.sleep_before_retry().await {
                return Err(self.status_to_kv_error(&status));
            }
            tracing::debug!("asking again: {}", status.message());
        }
    }

    pub(super) async fn read_range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let request = pb::RangeRequest::from(request.clone());
        let call = self.call_with_retries(|connection| {
            let request = request.clone();
            async move { connection.kv().range(request).await }
        });
        let response = RangeResponse::from(call.await?);
        self.update_highest_revision(response.revision);
        Ok(response)
    }

    /// Returns a revision that the store has already reached. If no response has been seen yet,
    /// reads the marker key to get one, or returns 0 without a marker key.
    async fn revision_lower_bound(&self) -> KvResult<Revision> {
        let highest_revision = self.highest_revision.load(Ordering::Relaxed);
        if highest_revision == 0
            && let Some(marker_key) = &self.marker_key
        {
            let request = RangeRequest::for_key(self.namespace.prefixed_key(marker_key));
            return Ok(self.read_range(&request).await?.revision);
        }
        Ok(highest_revision)
    }

    /// Runs a transaction, with retries. A write is sent again only once it is certain that the
    /// earlier attempt has not run and never will.
    pub(super) async fn run_txn_at_most_once(&self, txn: Txn) -> KvResult<TxnResponse> {
        // Only a transaction that writes needs the marker key. Searching its history needs a
        // revision from before the transaction.
        let is_write = txn.success.iter().chain(&txn.failure).any(is_write_op);
        let mut marker_key = None;
        let mut revision_before = 0;
        if is_write && let Some(key) = &self.marker_key {
            revision_before = self.revision_lower_bound().await?;
            marker_key = Some(self.namespace.prefixed_key(key));
        }

        let mut backoff = self.new_backoff();
        loop {
            // Each attempt gets a new marker and fence key, so that fencing off one attempt does
            // not block the next.
            let marked_txn = CommitMarkedTxn::new(&txn, marker_key.as_deref(), revision_before);
            let status = match self.send_txn(&marked_txn.txn).await {
                Ok(response) => {
                    let response = marked_txn.strip_marker_response(response.try_into()?);
                    self.update_highest_revision(response.revision);
                    return Ok(response);
                }
                Err(status) => status,
            };
            // The store has rejected the transaction, and another attempt would not change that.
            if !grpc_error::is_member_unavailable(&status) {
                return Err(self.status_to_kv_error(&status));
            }

            // The member failed, but the write may have gone through first. Find out before sending
            // it again.
            if is_write
                && let Some(response) =
                    self.recover_response_if_write_ran(&marked_txn, &status).await?
            {
                return Ok(response);
            }
            if !backoff.sleep_before_retry().await {
                return Err(self.status_to_kv_error(&status));
            }
        }
    }

    async fn send_txn(&self, txn: &Txn) -> std::result::Result<pb::TxnResponse, Status> {
        let request = pb::TxnRequest::from(txn.clone());
        let call = self.connection.call_with_reauth(|connection| {
            let request = request.clone();
            async move { connection.kv().txn(request).await }
        });
        Ok(call.await?.into_inner())
    }

    /// Returns the response of a write that ran although it failed with `status`. `None` means that
    /// it has not run and never will, so it may be sent again.
    async fn recover_response_if_write_ran(
        &self,
        marked_txn: &CommitMarkedTxn<'_>,
        status: &Status,
    ) -> KvResult<Option<TxnResponse>> {
        if grpc_error::was_call_certainly_not_executed(status) {
            return Ok(None);
        }

        tracing::debug!("looking up a change: {}", status.message());
        self.block_late_txn_and_recover_response(marked_txn)
            .await
            .map_err(|_| self.unknown_outcome_error(status))
    }

    /// Returns whether the store is full, by sending a write whose compare never holds. A full
    /// store rejects it before evaluating the compare (etcd: `applierV3Capped.Txn`). Unlike reading
    /// the alarms, this needs no role, and also detects a full disk. Returns false without a marker
    /// key or a timely response.
    pub(super) async fn is_out_of_space(&self) -> bool {
        let Some(marker_key) = &self.marker_key else {
            return false;
        };
        let key = self.namespace.prefixed_key(marker_key);
        let impossible_revision = -1;
        let txn = Txn::when([Compare::mod_revision_equals(key.clone(), impossible_revision)])
            .then([Op::put(key, Vec::new())]);

        let result = tokio::time::timeout(SPACE_PROBE_TIMEOUT, self.send_txn(&txn)).await;
        matches!(result, Ok(Err(status)) if grpc_error::is_out_of_space(&status))
    }

    /// Builds the error for a write that failed with `status`, and that may or may not have taken
    /// effect.
    pub(super) fn unknown_outcome_error(&self, status: &Status) -> KvError {
        let text = match status.message() {
            "" => status.code().description(),
            text => text,
        };
        KvError::from_storage_error(
            Error::unreachable(format!(
                "the store did not respond, and may or may not have made the change: {text}"
            ))
            .with_hint("when it responds again, check the state, and repeat the command"),
        )
    }

    /// Makes a writing call, and retries while members are unavailable.
    pub(super) async fn send_write_with_retries<T, F, R>(
        &self,
        call: F,
    ) -> std::result::Result<T, WriteFailure>
    where
        F: Fn(EtcdConnection) -> R,
        R: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let mut backoff = self.new_backoff();
        let mut maybe_executed = false;
        loop {
            let status = match self.connection.call_with_reauth(&call).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            if !grpc_error::is_member_unavailable(&status) {
                return Err(WriteFailure { status, maybe_executed });
            }

            // This attempt may have taken effect without an answer. Remember that, even if a later
            // attempt is cleanly rejected.
            if !grpc_error::was_call_certainly_not_executed(&status) {
                maybe_executed = true;
            }
            if !backoff.sleep_before_retry().await {
                return Err(WriteFailure { status, maybe_executed });
            }
        }
    }

    /// Renews a lease, with retries, and returns its time to live in seconds; 0 if the lease does
    /// not exist.
    pub(super) async fn renew_lease(&self, id: LeaseId) -> KvResult<i64> {
        let limit = self.connection.transport().request_timeout();
        let call = self
            .call_with_retries(|connection| async move { connection.renew_lease(id, limit).await });
        let response = call.await?;
        self.update_highest_revision(header_to_revision(response.header.as_ref()));
        Ok(response.ttl)
    }
}

impl Drop for EtcdKv {
    fn drop(&mut self) {
        // Shut the runtime down in the background: dropping it would block, which panics inside
        // another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs `future` to completion on `runtime`. Inside another runtime, where blocking would panic,
/// uses a separate thread.
fn block_on_runtime<T: Send>(
    runtime: &Runtime,
    future: impl Future<Output = T> + Send,
) -> netpipe_base::Result<T> {
    if Handle::try_current().is_err() {
        return Ok(runtime.block_on(future));
    }
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new()
            .name("kv".into())
            .spawn_scoped(scope, || runtime.block_on(future))
            .or_fail_with(|| "cannot start a thread".into())?;
        match worker.join() {
            Ok(output) => Ok(output),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// The overall deadline and the exponential backoff for the attempts at one request.
struct RetryBackoff {
    deadline: Instant,
    delay: Duration,
}

impl RetryBackoff {
    fn new(limit: Duration) -> Self {
        Self { deadline: Instant::now() + limit, delay: INITIAL_RETRY_DELAY }
    }

    /// Sleeps before the next attempt. Returns false, without sleeping, if the deadline leaves no
    /// time for it.
    async fn sleep_before_retry(&mut self) -> bool {
        if Instant::now() + self.delay >= self.deadline {
            return false;
        }
        sleep(self.delay).await;
        self.delay = (self.delay * 2).min(MAX_RETRY_DELAY);
        true
    }
}
