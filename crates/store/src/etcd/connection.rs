//! A connection to a store: its services, and the token that says who asks.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::HeaderValue;
use tonic::{Code, Response, Status};

use super::fault;
use super::transport::Transport;
use crate::LeaseId;
use crate::access::User;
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
const LONGEST_ANSWER: usize = 512 << 20;

/// How many changes of users and roles in a row may overtake a call.
const OVERTAKEN: u32 = 64;

/// The pause before a question is repeated that no member answered.
const PAUSE: Duration = Duration::from_millis(50);

/// The requests of a call that go on after the first one, as long as the sender is there: a proxy of
/// etcd's takes their end for that of the answers. If they never ended, the call would not either.
pub fn open_stream<T>(first: T) -> (mpsc::Sender<T>, ReceiverStream<T>) {
    let (sender, requests) = mpsc::channel(4);
    // There is room for it.
    let _ = sender.try_send(first);
    (sender, ReceiverStream::new(requests))
}

/// A connection to whichever member of the store answers; clones share it.
///
/// Each call has the deadline of [`Access`](super::Access), but for those that go on. A call that
/// fails for the member's sake fails; the next one goes to the next member.
#[derive(Clone)]
pub struct Connection {
    transport: Transport,
    user: Option<User>,
}

macro_rules! services {
    ($($name:ident: $client:ident),* $(,)?) => {$(
        pub fn $name(&self) -> $client<Transport> {
            $client::new(self.transport.clone()).max_decoding_message_size(LONGEST_ANSWER)
        }
    )*};
}

impl Connection {
    pub(super) fn new(transport: Transport, user: Option<User>) -> Self {
        Self { transport, user }
    }

    services! {
        kv: KvClient,
        watch: WatchClient,
        lease: LeaseClient,
        cluster: ClusterClient,
        maintenance: MaintenanceClient,
        auth: AuthClient,
        lock: LockClient,
        election: ElectionClient,
    }

    pub fn transport(&self) -> &Transport {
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
        let mut tries = self.transport.members();
        let answer = loop {
            let answer = self.auth().authenticate(request.clone()).await;
            tries -= 1;
            match answer {
                Err(status) if tries > 0 && fault::is_of_member(&status) => {}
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
            Err(status) if fault::has_no_auth(&status) => {
                self.transport.set_token(None);
                Ok(())
            }
            Err(status) => Err(fault::error(&self.transport, &status)
                .while_doing(&format!("cannot log in to the store as `{}`", user.name))),
        }
    }

    /// Gets a new token if that is what a call failed for; whether it did. Nothing was done by
    /// such a call, so it can be repeated.
    pub async fn renew(&self, status: &Status) -> Result<bool> {
        let wanted = self.user.is_some() && fault::wants_token(status);
        if wanted {
            self.authenticate().await?;
        }
        Ok(wanted)
    }

    /// Renews a lease once, if the member answers within that time; a TTL of 0 says that there is
    /// none.
    pub async fn keep_alive(
        &self,
        id: LeaseId,
        within: Duration,
    ) -> std::result::Result<Response<pb::LeaseKeepAliveResponse>, Status> {
        let exchange = async {
            let (_open, requests) = open_stream(pb::LeaseKeepAliveRequest { id });
            let mut answers = self.lease().lease_keep_alive(requests).await?.into_inner();
            let answer = answers.message().await?;
            answer.ok_or_else(|| Status::unavailable("the server ended the stream"))
        };
        let Ok(answer) = tokio::time::timeout(within, exchange).await else {
            self.transport.leave_member().await;
            let text = format!("no answer within {within:?}");
            return Err(Status::deadline_exceeded(text));
        };
        answer.map(Response::new)
    }

    /// Waits until a member answers a question for which it needs a majority; a refusal is an answer.
    pub(super) async fn await_answer(&self) {
        let question = pb::RangeRequest {
            key: vec![0],
            ..pb::RangeRequest::default()
        };
        loop {
            let answer = self.call(|to| {
                let question = question.clone();
                async move { to.kv().range(question).await }
            });
            match answer.await {
                Err(status) if fault::is_of_member(&status) => tokio::time::sleep(PAUSE).await,
                _ => return,
            }
        }
    }

    /// Makes a call, and once more if the token had to be renewed.
    pub async fn call<T, F, R>(&self, call: F) -> std::result::Result<T, Status>
    where
        F: Fn(Self) -> R,
        R: Future<Output = std::result::Result<T, Status>>,
    {
        let mut tries = 0..OVERTAKEN;
        let status = loop {
            match call(self.clone()).await {
                // A certificate's user has no token to renew, and is looked up anew for each call.
                Err(status)
                    if self.user.is_none()
                        && fault::is_overtaken(&status)
                        && tries.next().is_some() => {}
                Err(status) => break status,
                done => return done,
            }
        };
        match self.renew(&status).await {
            Ok(true) => call(self.clone()).await,
            Ok(false) => Err(status),
            Err(error) => Err(Status::new(Code::Unauthenticated, error.to_string())),
        }
    }
}
