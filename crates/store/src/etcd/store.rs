//! [`Kv`] on a store that speaks etcd's API.

use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::lost_response::{TxnWithCommitMarker, is_write_op};
use super::namespace::KeyNamespace;
use super::{EtcdConnection, KvClientConfig, grpc_error};
use crate::proto::etcdserverpb as pb;
use crate::proto_convert::header_to_revision;
use crate::{
    Compare, KvError, KvResult, LeaseId, Op, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse,
};
use netpipe_base::{Error, ResultExt as _, lock_ignoring_poison};

/// How many times the deadline of one request all attempts at one may take together: time for a
/// cluster to elect another leader.
const RETRY_DEADLINE_FACTOR: u32 = 3;

/// The wait before a second attempt; it doubles with each further one.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(20);

const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Between calls nobody listens to the connection. After so long a pause...
const IDLE_CONNECTION_THRESHOLD: Duration = Duration::from_secs(1);

/// ...it is listened to for a moment, so that one that has ended is not sent a change on.
const IDLE_CONNECTION_POLL_TIME: Duration = Duration::from_millis(1);

/// The longest delay that the question whether the store is full may cause.
const SPACE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A store that speaks etcd's v3 API, from anywhere: each call waits for its answer, on a runtime
/// of the store's own.
///
/// Reads are repeated on other members until one answers. A change whose answer is lost is looked
/// up (see [`EtcdKv::with_marker_key`]), and repeated only if it was not made and never will be.
pub struct EtcdKv {
    /// None only while it is dropped.
    runtime: Option<Runtime>,
    pub(super) connection: EtcdConnection,
    pub(super) namespace: KeyNamespace,
    mark: Option<Vec<u8>>,
    /// The highest revision that an answer had.
    seen: AtomicI64,
    used: Mutex<Instant>,
}

impl EtcdKv {
    pub fn open(client_config: &KvClientConfig) -> netpipe_base::Result<Self> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .or_fail_with(|| "cannot start a runtime".into())?;
        let connection = match block_on_runtime(
            &runtime,
            client_config.connect_to_responsive_member(),
        )
        .flatten()
        {
            Ok(connection) => connection,
            Err(error) => {
                // Dropping the runtime would wait for a name server that does not answer either.
                runtime.shutdown_background();
                return Err(error);
            }
        };
        Ok(Self {
            runtime: Some(runtime),
            connection,
            namespace: KeyNamespace::default(),
            mark: None,
            seen: AtomicI64::new(0),
            used: Mutex::new(Instant::now()),
        })
    }

    /// The part of the store whose keys start with `prefix`, as if it were the whole (etcd:
    /// `client/v3/namespace`).
    #[must_use]
    pub fn with_key_prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.namespace = KeyNamespace::new(prefix.into());
        self
    }

    /// Has each change write `key` along, so that the outcome of one that nobody answered for can
    /// be looked up. Writers may share the key.
    #[must_use]
    pub fn with_marker_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.mark = Some(key.into());
        self
    }

    pub(super) fn block_on<T: Send>(
        &self,
        work: impl Future<Output = KvResult<T>> + Send,
    ) -> KvResult<T> {
        let Some(runtime) = &self.runtime else {
            return Err(KvError::from_storage_error(Error::failed(
                "the store is closed",
            )));
        };
        let used = || lock_ignoring_poison(&self.used);
        let paused = used().elapsed() >= IDLE_CONNECTION_THRESHOLD;
        let work = async {
            if paused {
                sleep(IDLE_CONNECTION_POLL_TIME).await;
            }
            work.await
        };
        let done = block_on_runtime(runtime, work).map_err(KvError::from_storage_error);
        *used() = Instant::now();
        done?
    }

    /// Makes a call of another service than the keys', again and again until a member answers.
    pub fn blocking_call_with_retries<T: Send, F, R>(&self, call: F) -> KvResult<T>
    where
        F: Fn(EtcdConnection) -> R + Send + Sync,
        R: Future<Output = std::result::Result<Response<T>, Status>> + Send,
    {
        self.block_on(self.call_with_retries(call))
    }

    fn update_highest_revision(&self, revision: Revision) {
        self.seen.fetch_max(revision, Ordering::Relaxed);
    }

    fn new_backoff(&self) -> RetryBackoff {
        RetryBackoff::new(self.connection.transport().request_timeout() * RETRY_DEADLINE_FACTOR)
    }

    pub(super) fn status_to_kv_error(&self, status: &Status) -> KvError {
        grpc_error::status_to_kv_error(self.connection.transport(), status)
    }

    /// Makes a call that can be repeated, until a member answers.
    pub(super) async fn call_with_retries<T, F, R>(&self, call: F) -> KvResult<T>
    where
        F: Fn(EtcdConnection) -> R,
        R: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let mut patience = self.new_backoff();
        loop {
            match self.connection.call_with_reauth(&call).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status)
                    if grpc_error::is_member_unavailable(&status)
                        && patience.sleep_before_retry().await =>
                {
                    tracing::debug!("asking again: {}", status.message());
                }
                Err(status) => return Err(self.status_to_kv_error(&status)),
            }
        }
    }

    pub(super) async fn read_range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let request = pb::RangeRequest::from(request.clone());
        let answer = self.call_with_retries(|to| {
            let request = request.clone();
            async move { to.kv().range(request).await }
        });
        let found = RangeResponse::from(answer.await?);
        self.update_highest_revision(found.revision);
        Ok(found)
    }

    /// A revision that the store has reached; asked for if no answer had one yet.
    async fn revision_lower_bound(&self) -> KvResult<Revision> {
        match (self.seen.load(Ordering::Relaxed), &self.mark) {
            (0, Some(mark)) => Ok(self
                .read_range(&RangeRequest::for_key(self.namespace.prefixed_key(mark)))
                .await?
                .revision),
            (seen, _) => Ok(seen),
        }
    }

    pub(super) async fn run_txn_at_most_once(&self, txn: Txn) -> KvResult<TxnResponse> {
        let only_reads = !txn.success.iter().chain(&txn.failure).any(is_write_op);
        let mark = self.mark.as_deref().filter(|_| !only_reads);
        let floor = match mark {
            Some(_) => self.revision_lower_bound().await?,
            None => 0,
        };
        let mark = mark.map(|mark| self.namespace.prefixed_key(mark));
        let mut patience = self.new_backoff();
        loop {
            let sent = TxnWithCommitMarker::new(&txn, mark.as_deref(), floor);
            let request = pb::TxnRequest::from(sent.txn.clone());
            let answer = self.connection.call_with_reauth(|to| {
                let request = request.clone();
                async move { to.kv().txn(request).await }
            });
            let status = match answer.await {
                Ok(answer) => {
                    let answer = sent.strip_marker_response(answer.into_inner().try_into()?);
                    self.update_highest_revision(answer.revision);
                    return Ok(answer);
                }
                Err(status) if !grpc_error::is_member_unavailable(&status) => {
                    return Err(self.status_to_kv_error(&status));
                }
                Err(status) => status,
            };
            if !only_reads && !grpc_error::was_not_executed(&status) {
                tracing::debug!("looking up a change: {}", status.message());
                match self.fence_and_recover_response(&sent).await {
                    Ok(Some(done)) => return Ok(done),
                    Ok(None) => {}
                    Err(_) => return Err(self.unknown_outcome_error(&status)),
                }
            }
            if !patience.sleep_before_retry().await {
                return Err(self.status_to_kv_error(&status));
            }
        }
    }

    /// Whether the store has no space for a write whose condition never holds. A full store refuses it before it looks at
    /// the condition (etcd: `applierV3Capped.Txn`). Unlike the alarms, this needs no role, and also shows a full disk.
    pub(super) async fn is_out_of_space(&self) -> bool {
        let Some(mark) = &self.mark else {
            return false;
        };
        let key = self.namespace.prefixed_key(mark);
        let txn = Txn::when([Compare::mod_revision_equals(key.clone(), -1)])
            .then([Op::put(key, Vec::new())]);
        let answer = self.connection.call_with_reauth(|to| {
            let request = pb::TxnRequest::from(txn.clone());
            async move { to.kv().txn(request).await }
        });
        let answer = tokio::time::timeout(SPACE_PROBE_TIMEOUT, answer).await;
        matches!(answer, Ok(Err(status)) if grpc_error::is_out_of_space(&status))
    }

    pub(super) fn unknown_outcome_error(&self, status: &Status) -> KvError {
        let text = match status.message() {
            "" => status.code().description(),
            text => text,
        };
        KvError::from_storage_error(
            Error::unreachable(format!(
                "the store did not answer, and may or may not have made the change: {text}"
            ))
            .with_hint("when it answers again, check the state, and repeat the command"),
        )
    }

    /// Makes a call that changes something, once more if nothing was done; the second value is
    /// whether an earlier attempt may have been done.
    pub(super) async fn send_write_with_retries<T, F, R>(
        &self,
        call: F,
    ) -> (std::result::Result<T, Status>, bool)
    where
        F: Fn(EtcdConnection) -> R,
        R: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let mut patience = self.new_backoff();
        let mut doubt = false;
        loop {
            match self.connection.call_with_reauth(&call).await {
                Ok(answer) => return (Ok(answer.into_inner()), doubt),
                Err(status) if grpc_error::is_member_unavailable(&status) => {
                    let unsent = grpc_error::was_not_executed(&status);
                    if !patience.sleep_before_retry().await {
                        return (Err(status), doubt || !unsent);
                    }
                    doubt |= !unsent;
                }
                Err(status) => return (Err(status), doubt),
            }
        }
    }

    pub(super) async fn renew_lease(&self, id: LeaseId) -> KvResult<i64> {
        let limit = self.connection.transport().request_timeout();
        let answer = self.call_with_retries(|to| async move { to.renew_lease(id, limit).await });
        let answer = answer.await?;
        self.update_highest_revision(header_to_revision(answer.header.as_ref()));
        Ok(answer.ttl)
    }
}

impl Drop for EtcdKv {
    fn drop(&mut self) {
        // A runtime may not be waited for within another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Waits for a future; within another runtime on a thread of its own, for there one may not wait.
fn block_on_runtime<T: Send>(
    runtime: &Runtime,
    work: impl Future<Output = T> + Send,
) -> netpipe_base::Result<T> {
    if Handle::try_current().is_err() {
        return Ok(runtime.block_on(work));
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("kv".into());
        let worker = thread
            .spawn_scoped(scope, || runtime.block_on(work))
            .or_fail_with(|| "cannot start a thread".into())?;
        match worker.join() {
            Ok(done) => Ok(done),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// The time that all attempts at one request have.
struct RetryBackoff {
    until: Instant,
    wait: Duration,
}

impl RetryBackoff {
    fn new(limit: Duration) -> Self {
        Self {
            until: Instant::now() + limit,
            wait: INITIAL_RETRY_DELAY,
        }
    }

    /// Waits before another attempt; whether there is time for one.
    async fn sleep_before_retry(&mut self) -> bool {
        if Instant::now() + self.wait >= self.until {
            return false;
        }
        sleep(self.wait).await;
        self.wait = (self.wait * 2).min(MAX_RETRY_DELAY);
        true
    }
}
