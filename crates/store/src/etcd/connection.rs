//! A connection to a store: its services, and the token that says who asks.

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

/// The longest answer that is taken, in bytes. etcd bounds requests, but not answers; this is
/// more than the largest database that it suggests could fill with one range of interest.
const MAX_RESPONSE_BYTES: usize = 512 << 20;

/// How many changes of users and roles in a row may overtake a call.
const MAX_STALE_AUTH_RETRIES: u32 = 64;

/// The pause before a question is repeated that no member answered.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The requests of a call that go on after the first one, as long as the sender is there: a proxy of
/// etcd's takes their end for that of the answers. If they never ended, the call would not either.
pub fn new_channel_with_first_request<T>(first: T) -> (mpsc::Sender<T>, ReceiverStream<T>) {
    let (sender, requests) = mpsc::channel(4);
    // There is room for it.
    let _ = sender.try_send(first);
    (sender, ReceiverStream::new(requests))
}

/// A connection to whichever member of the store answers; clones share it.
///
/// Each call has the deadline of [`KvClientConfig`](super::KvClientConfig), but for those that go on. A call that
/// fails for the member's sake fails; the next one goes to the next member.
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

    /// Gets a token for the user, if one was given; where authentication is off, none is needed.
    pub async fn authenticate(&self) -> Result<()> {
        let Some(user) = &self.user else {
            return Ok(());
        };
        let request = pb::AuthenticateRequest {
            name: user.name.clone(),
            password: user.password.clone(),
        };
        let mut tries = self.transport.member_count();
        let answer = loop {
            let answer = self.auth().authenticate(request.clone()).await;
            tries -= 1;
            match answer {
                Err(status) if tries > 0 && grpc_error::is_member_unavailable(&status) => {}
                answer => break answer,
            }
        };
        match answer {
            Ok(answer) => {
                let token = HeaderValue::from_str(&answer.into_inner().token)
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

    /// Gets a new token if that is what a call failed for; whether it did. Nothing was done by
    /// such a call, so it can be repeated.
    pub async fn renew_token_if_rejected(&self, status: &Status) -> Result<bool> {
        let wanted = self.user.is_some() && grpc_error::needs_new_token(status);
        if wanted {
            self.authenticate().await?;
        }
        Ok(wanted)
    }

    /// Renews a lease once, if the member answers within that time; a TTL of 0 says that there is
    /// none.
    pub async fn renew_lease(
        &self,
        id: LeaseId,
        within: Duration,
    ) -> std::result::Result<Response<pb::LeaseKeepAliveResponse>, Status> {
        let exchange = async {
            let (_open, requests) =
                new_channel_with_first_request(pb::LeaseKeepAliveRequest { id });
            let mut answers = self.lease().lease_keep_alive(requests).await?.into_inner();
            let answer = answers.message().await?;
            answer.ok_or_else(|| Status::unavailable("the server ended the stream"))
        };
        let Ok(answer) = tokio::time::timeout(within, exchange).await else {
            self.transport.switch_to_next_member().await;
            let text = format!("no answer within {within:?}");
            return Err(Status::deadline_exceeded(text));
        };
        answer.map(Response::new)
    }

    /// Waits until a member answers a question for which it needs a majority; a refusal is an answer.
    pub(super) async fn wait_for_quorum(&self) {
        let question = pb::RangeRequest {
            key: vec![0],
            ..pb::RangeRequest::default()
        };
        loop {
            let answer = self.call_with_reauth(|to| {
                let question = question.clone();
                async move { to.kv().range(question).await }
            });
            match answer.await {
                Err(status) if grpc_error::is_member_unavailable(&status) => {
                    tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
                }
                _ => return,
            }
        }
    }

    /// Makes a call, and once more if the token had to be renewed.
    pub async fn call_with_reauth<T, F, R>(&self, call: F) -> std::result::Result<T, Status>
    where
        F: Fn(Self) -> R,
        R: Future<Output = std::result::Result<T, Status>>,
    {
        let mut tries = 0..MAX_STALE_AUTH_RETRIES;
        let status = loop {
            match call(self.clone()).await {
                // A certificate's user has no token to renew, and is looked up anew for each call.
                Err(status)
                    if self.user.is_none()
                        && grpc_error::is_old_auth_revision(&status)
                        && tries.next().is_some() => {}
                Err(status) => break status,
                done => return done,
            }
        };
        match self.renew_token_if_rejected(&status).await {
            Ok(true) => call(self.clone()).await,
            Ok(false) => Err(status),
            Err(error) => Err(Status::new(Code::Unauthenticated, error.to_string())),
        }
    }
}
