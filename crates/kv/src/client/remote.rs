//! A server that a verb talks to.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use tokio::runtime::Runtime;
use tonic::{Code, Response, Status};

use super::connect::Connect;
use super::store::needs_a_server;
use netpipe_base::{Error, Result};
use netpipe_console::Global;
use netpipe_spec::shown;
use netpipe_store::etcd::{Access, Connection, was_not_sent};
use netpipe_store::proto::etcdserverpb::MemberListRequest;
use netpipe_sys::watch;

/// Makes a call by [`Remote::call`] or [`Remote::ask`]:
/// `rpc!(remote.call(auth.role_add(request)))`.
macro_rules! rpc {
    ($remote:ident.$how:ident($service:ident.$method:ident($request:expr))) => {{
        let request = $request;
        let call = || async { $remote.$service().$method(request.clone()).await };
        $remote.$how(call).await
    }};
}
pub(super) use rpc;

/// Where a server is, and who asks; not connected yet.
#[derive(Debug, Clone)]
pub struct Server {
    access: Access,
    patience: Option<Duration>,
    runtime: Rc<Runtime>,
}

/// A connection to a server.
#[derive(Clone)]
pub struct Remote {
    access: Access,
    /// How long the options say that an answer may take, if they say it.
    patience: Option<Duration>,
    connection: Connection,
}

/// One endpoint, and the connection to it.
pub struct Endpoint {
    pub name: String,
    /// The connection, or why there is none.
    pub remote: Result<Remote>,
}

impl Server {
    /// The server of these options, for what only a server can do.
    pub fn of(options: &Connect, global: &Global, verb: &str) -> Result<Self> {
        match options.access(global)? {
            None => Err(needs_a_server(verb)),
            Some(access) => Self::new(access, options.command_timeout),
        }
    }

    /// A server, and how long the options say that an answer may take.
    pub fn new(access: Access, patience: Option<Duration>) -> Result<Self> {
        Ok(Self {
            access,
            patience,
            runtime: Rc::new(watch::runtime()?),
        })
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Connects, and runs what talks to the server.
    pub fn run<T, F>(self, work: impl FnOnce(Remote) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let connected = Remote::connect(self.access, self.patience);
        self.runtime
            .block_on(async { work(connected.await?).await })
    }

    /// Runs what talks to each endpoint by itself: those given, or with `cluster` those of all
    /// members.
    pub fn run_each<T, F>(self, cluster: bool, work: impl FnOnce(Vec<Endpoint>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let each = each(self.access, self.patience, cluster);
        self.runtime.block_on(async { work(each.await?).await })
    }

    /// The same with the endpoints of these names.
    pub fn run_at<T, F>(
        self,
        names: Vec<String>,
        work: impl FnOnce(Vec<Endpoint>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let all = connected(self.access, self.patience, names);
        self.runtime.block_on(async { work(all.await).await })
    }
}

async fn each(access: Access, patience: Option<Duration>, cluster: bool) -> Result<Vec<Endpoint>> {
    let names: Vec<String> = match cluster {
        false => access.endpoints.iter().map(ToString::to_string).collect(),
        true => {
            let remote = Remote::connect(access.clone(), patience).await?;
            let request = MemberListRequest { linearizable: true };
            let members = rpc!(remote.ask(cluster.member_list(request)))?.members;
            let urls = members.into_iter().flat_map(|one| one.client_ur_ls);
            urls.collect()
        }
    };
    Ok(connected(access, patience, names).await)
}

async fn connected(
    access: Access,
    patience: Option<Duration>,
    names: Vec<String>,
) -> Vec<Endpoint> {
    let one = |name: String| {
        let mut access = access.clone();
        async move {
            let remote = match name.parse() {
                Ok(url) => {
                    access.endpoints = vec![url];
                    Remote::connect(access, patience).await
                }
                Err(error) => Err(error),
            };
            Endpoint { name, remote }
        }
    };
    futures_util::future::join_all(names.into_iter().map(one)).await
}

impl std::ops::Deref for Remote {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Remote {
    async fn connect(access: Access, patience: Option<Duration>) -> Result<Self> {
        let connection = access.connect().await?;
        Ok(Self {
            access,
            patience,
            connection,
        })
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Another connection to the same.
    pub async fn another(&self) -> Result<Self> {
        Self::connect(self.access.clone(), self.patience).await
    }

    pub async fn each(&self) -> Result<Vec<Endpoint>> {
        each(self.access.clone(), self.patience, false).await
    }

    /// Waits for an answer. The call is made again only where nothing can have been done.
    pub async fn call<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.repeat(call, was_not_sent).await
    }

    /// Waits for an answer to what changes nothing: another member is asked where one fails.
    pub async fn ask<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let failed = |status: &Status| {
            was_not_sent(status)
                || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        };
        self.repeat(call, failed).await
    }

    async fn repeat<T, F>(&self, call: impl Fn() -> F, again: impl Fn(&Status) -> bool) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut left = self.connection.transport().members();
        loop {
            let status = match call().await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => status,
            };
            left -= 1;
            if left == 0 || !again(&status) {
                if self.connection.renew(&status).await? {
                    let answer = call().await;
                    return answer
                        .map(Response::into_inner)
                        .map_err(|status| self.refused(&status));
                }
                return Err(self.refused(&status));
            }
        }
    }

    /// How long one answer may take.
    pub fn patience(&self) -> Duration {
        self.access.request_timeout
    }

    /// Whether a user asks, who may need a new token.
    pub fn has_user(&self) -> bool {
        self.access.user.is_some()
    }

    /// Waits for `work` as long as one answer may take.
    pub async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        at_most(self.access.request_timeout, work).await
    }

    /// Waits for `work` as long as the options say; if they say nothing, as long as it takes.
    pub async fn within_the_given_time<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self.patience {
            Some(patience) => at_most(patience, work).await,
            None => work.await,
        }
    }

    /// The server's refusal in its own words, or an error that no server answered.
    pub fn refused(&self, status: &Status) -> Error {
        let text = match status.message() {
            "" => status.code().description().to_owned(),
            text => shown(text),
        };
        match status.code() {
            Code::InvalidArgument if text.contains("user name is empty") => {
                Error::failed(text).hint("specify the user with --user")
            }
            Code::InvalidArgument => Error::usage(text),
            Code::NotFound => Error::not_found(text),
            Code::AlreadyExists => Error::conflict(text),
            Code::DeadlineExceeded => Error::unreachable(text).hint("increase --command-timeout"),
            Code::Unavailable => Error::unreachable(text),
            _ => Error::failed(text),
        }
    }
}

async fn at_most<T>(patience: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let over = |_| {
        Err(Error::unreachable(format!("no answer within {patience:?}"))
            .hint("increase --command-timeout"))
    };
    tokio::time::timeout(patience, work)
        .await
        .unwrap_or_else(over)
}
