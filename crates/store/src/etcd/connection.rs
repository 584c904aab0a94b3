//! A connection to a shared store, which is an etcd or a cluster of `netpipe kv serve`.
//!
//! With `--kv-user`, the client exchanges its password for a token, which the transport adds to
//! each call. A token can become invalid at any time. The store rejects such a call before
//! executing it, so `call_with_reauth` can log in again and repeat the call.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::HeaderValue;
use tonic::{Code, Response, Status};

use super::grpc_error;
use super::transport::FailoverTransport;
use crate::LeaseId;
use crate::client_config::UserCredentials;
use crate::proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use netpipe_base::{Error, Result};
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use v3electionpb::election_client::ElectionClient;
use v3lockpb::lock_client::LockClient;

/// The maximum size of a response, in bytes. etcd limits only requests, so this is set above any
/// realistic range read.
const MAX_RESPONSE_BYTES: usize = 512 << 20;

/// How many times in a row a call is retried because users or roles changed while it was in
/// progress.
const MAX_STALE_AUTH_RETRIES: u32 = 64;

const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of unsent messages on a request stream.
const MAX_QUEUED_REQUESTS: usize = 4;

/// A connection to any reachable member of the store. Clones share the connection.
///
/// Each call has the request timeout from [`KvClientConfig`](super::KvClientConfig), except for
/// streaming and blocking calls. If the member fails, the call fails, and the next call goes to the
/// next member.
#[derive(Clone)]
pub struct EtcdConnection {
    transport: FailoverTransport,
    user: Option<UserCredentials>,
}

macro_rules! grpc_client_getters {
    ($($name:ident: $client:ident),* $(,)?) => {$(
        pub fn $name(&self) -> $client<FailoverTransport> {
            $client::new(self.transport.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
        }
    )*};
}

/// Creates a gRPC request stream that starts with `first`, and stays open until the sender is
/// dropped. Keep the sender for the whole call, because etcd's proxy ends the responses when the
/// requests end.
pub fn new_channel_with_first_request<T>(first: T) -> (mpsc::Sender<T>, ReceiverStream<T>) {
    let (sender, requests) = mpsc::channel(MAX_QUEUED_REQUESTS);
    // This cannot fail: the new channel is empty.
    let _ = sender.try_send(first);
    (sender, ReceiverStream::new(requests))
}

impl EtcdConnection {
    pub(super) fn new(transport: FailoverTransport, user: Option<UserCredentials>) -> Self {
        Self { transport, user }
    }

    grpc_client_getters! {
        kv: KvClient,
        watch: WatchClient,
        lease: LeaseClient,
        cluster: ClusterClient,
        maintenance: MaintenanceClient,
        auth: AuthClient,
        lock: LockClient,
        election: ElectionClient,
    }

    pub fn transport(&self) -> &FailoverTransport {
        &self.transport
    }

    /// Obtains a token for the configured user. Does nothing without a user, and succeeds if the
    /// store has authentication off.
    pub async fn authenticate(&self) -> Result<()> {
        let Some(user) = &self.user else {
            return Ok(());
        };
        let request =
            pb::AuthenticateRequest { name: user.name.clone(), password: user.password.clone() };

        match self.authenticate_at_any_member(&request).await {
            Ok(response) => {
                let token = HeaderValue::from_str(&response.into_inner().token)
                    .map_err(|_| Error::failed("the store's token is invalid"))?;
                self.transport.set_token(Some(token));
                Ok(())
            }
            Err(status) if grpc_error::is_auth_disabled(&status) => {
                self.transport.set_token(None);
                Ok(())
            }
            Err(status) => Err(grpc_error::status_to_user_error(&self.transport, &status)
                .with_prefix(&format!("cannot log in to the store as `{}`", user.name))),
        }
    }

    /// Sends `request` to one member after another, until one is available or all have been tried.
    async fn authenticate_at_any_member(
        &self,
        request: &pb::AuthenticateRequest,
    ) -> std::result::Result<Response<pb::AuthenticateResponse>, Status> {
        let mut attempts_left = self.transport.member_count();
        loop {
            let result = self.auth().authenticate(request.clone()).await;
            attempts_left -= 1;
            let is_unavailable = result.as_ref().is_err_and(grpc_error::is_member_unavailable);
            if !is_unavailable || attempts_left == 0 {
                return result;
            }
        }
    }

    /// Authenticates again if a user is configured and `status` says that the token was rejected.
    /// Returns whether it did. A call rejected for its token was not executed, so it can be
    /// repeated.
    pub async fn renew_token_if_rejected(&self, status: &Status) -> Result<bool> {
        let needs_token = self.user.is_some() && grpc_error::needs_new_token(status);
        if needs_token {
            self.authenticate().await?;
        }
        Ok(needs_token)
    }

    /// Renews a lease once, and fails if the member does not respond within `timeout`. A TTL of 0
    /// in the response means that the lease does not exist.
    pub async fn renew_lease(
        &self,
        id: LeaseId,
        timeout: Duration,
    ) -> std::result::Result<Response<pb::LeaseKeepAliveResponse>, Status> {
        let exchange = async {
            let (_sender, requests) =
                new_channel_with_first_request(pb::LeaseKeepAliveRequest { id });
            let mut responses = self.lease().lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            response.ok_or_else(|| Status::unavailable("the server ended the stream"))
        };

        let Ok(result) = tokio::time::timeout(timeout, exchange).await else {
            self.transport.switch_to_next_member().await;
            let message = format!("no response within {timeout:?}");
            return Err(Status::deadline_exceeded(message));
        };
        result.map(Response::new)
    }

    /// Waits until a member responds to a linearizable read, which needs a quorum. An error such as
    /// a denied permission counts as a response.
    pub(super) async fn wait_for_quorum(&self) {
        let request = pb::RangeRequest {
            // Any key will do; this is the smallest.
            key: vec![0],
            ..pb::RangeRequest::default()
        };
        loop {
            let call = self.call_with_reauth(|connection| {
                let request = request.clone();
                async move { connection.kv().range(request).await }
            });
            match call.await {
                Err(status) if grpc_error::is_member_unavailable(&status) => {
                    tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
                }
                _ => return,
            }
        }
    }

    /// Makes a call, and repeats it if it fails only because of authentication:
    ///
    /// - With a configured user, a rejected token is renewed, and the call is repeated once.
    /// - Without one, the call is repeated if users or roles change during it, up to
    ///   `MAX_STALE_AUTH_RETRIES` times.
    pub async fn call_with_reauth<T, F, R>(&self, call: F) -> std::result::Result<T, Status>
    where
        F: Fn(Self) -> R,
        R: Future<Output = std::result::Result<T, Status>>,
    {
        let mut retries = 0;
        let status = loop {
            let status = match call(self.clone()).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };

            // A user identified by certificate has no token to renew: the member looks the user up for
            // each call, so a plain retry is enough.
            let retry_helps = self.user.is_none() && grpc_error::is_old_auth_revision(&status);
            if !retry_helps || retries == MAX_STALE_AUTH_RETRIES {
                break status;
            }
            retries += 1;
        };

        match self.renew_token_if_rejected(&status).await {
            Ok(true) => call(self.clone()).await,
            Ok(false) => Err(status),
            Err(error) => Err(Status::new(Code::Unauthenticated, error.to_string())),
        }
    }
}
