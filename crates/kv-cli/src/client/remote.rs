//! A server that a verb talks to.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use tokio::runtime::Runtime;
use tonic::{Code, Response, Status};

use super::connect::KvConnectionArgs;
use super::store::server_required_error;
use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_spec::escape_and_truncate;
use netpipe_store::etcd::{EtcdConnection, KvClientConfig, was_not_sent};
use netpipe_store::proto::etcdserverpb::MemberListRequest;
use netpipe_sys::watch;

/// Makes a call by [`KvServerConnection::call_at_most_once`] or [`KvServerConnection::call_with_failover`]:
/// `rpc!(remote.call(auth.role_add(request)))`.
macro_rules! call_rpc {
    ($remote:ident.$how:ident($service:ident.$method:ident($request:expr))) => {{
        let request = $request;
        let call = || async { $remote.$service().$method(request.clone()).await };
        $remote.$how(call).await
    }};
}
pub(super) use call_rpc;

/// Where a server is, and who asks; not connected yet.
#[derive(Debug, Clone)]
pub struct KvServerConnector {
    access: KvClientConfig,
    patience: Option<Duration>,
    runtime: Rc<Runtime>,
}

/// A connection to a server.
#[derive(Clone)]
pub struct KvServerConnection {
    access: KvClientConfig,
    /// How long the options say that an answer may take, if they say it.
    patience: Option<Duration>,
    connection: EtcdConnection,
}

/// One endpoint, and the connection to it.
pub struct EndpointConnectResult {
    pub name: String,
    /// The connection, or why there is none.
    pub remote: Result<KvServerConnection>,
}

impl KvServerConnector {
    /// The server of these options, for what only a server can do.
    pub fn from_options(
        options: &KvConnectionArgs,
        global: &GlobalOptions,
        verb: &str,
    ) -> Result<Self> {
        match options.resolve_client_config(global)? {
            None => Err(server_required_error(verb)),
            Some(access) => Self::new(access, options.command_timeout),
        }
    }

    /// A server, and how long the options say that an answer may take.
    pub fn new(client_config: KvClientConfig, patience: Option<Duration>) -> Result<Self> {
        Ok(Self {
            access: client_config,
            patience,
            runtime: Rc::new(watch::new_current_thread_runtime()?),
        })
    }

    pub fn client_config(&self) -> &KvClientConfig {
        &self.access
    }

    /// Connects, and runs what talks to the server.
    pub fn connect_and_run<T, F>(self, work: impl FnOnce(KvServerConnection) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let connected = KvServerConnection::connect(self.access, self.patience);
        self.runtime
            .block_on(async { work(connected.await?).await })
    }

    /// Runs what talks to each endpoint by itself: those given, or with `cluster` those of all
    /// members.
    pub fn run_with_all_endpoints<T, F>(
        self,
        cluster: bool,
        work: impl FnOnce(Vec<EndpointConnectResult>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let each = connect_all_endpoints(self.access, self.patience, cluster);
        self.runtime.block_on(async { work(each.await?).await })
    }

    /// The same with the endpoints of these names.
    pub fn run_with_endpoint_urls<T, F>(
        self,
        names: Vec<String>,
        work: impl FnOnce(Vec<EndpointConnectResult>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let all = connect_to_each_url(self.access, self.patience, names);
        self.runtime.block_on(async { work(all.await).await })
    }
}

async fn connect_all_endpoints(
    client_config: KvClientConfig,
    patience: Option<Duration>,
    cluster: bool,
) -> Result<Vec<EndpointConnectResult>> {
    let names: Vec<String> = if cluster {
        let remote = KvServerConnection::connect(client_config.clone(), patience).await?;
        let request = MemberListRequest { linearizable: true };
        let members = call_rpc!(remote.call_with_failover(cluster.member_list(request)))?.members;
        let urls = members.into_iter().flat_map(|one| one.client_ur_ls);
        urls.collect()
    } else {
        client_config
            .endpoints
            .iter()
            .map(ToString::to_string)
            .collect()
    };
    Ok(connect_to_each_url(client_config, patience, names).await)
}

async fn connect_to_each_url(
    client_config: KvClientConfig,
    patience: Option<Duration>,
    names: Vec<String>,
) -> Vec<EndpointConnectResult> {
    let one = |name: String| {
        let mut access = client_config.clone();
        async move {
            let remote = match name.parse() {
                Ok(url) => {
                    access.endpoints = vec![url];
                    KvServerConnection::connect(access, patience).await
                }
                Err(error) => Err(error),
            };
            EndpointConnectResult { name, remote }
        }
    };
    futures_util::future::join_all(names.into_iter().map(one)).await
}

impl std::ops::Deref for KvServerConnection {
    type Target = EtcdConnection;

    fn deref(&self) -> &EtcdConnection {
        &self.connection
    }
}

impl KvServerConnection {
    async fn connect(client_config: KvClientConfig, patience: Option<Duration>) -> Result<Self> {
        let connection = client_config.connect().await?;
        Ok(Self {
            access: client_config,
            patience,
            connection,
        })
    }

    pub fn client_config(&self) -> &KvClientConfig {
        &self.access
    }

    /// Another connection to the same.
    pub async fn open_new_connection(&self) -> Result<Self> {
        Self::connect(self.access.clone(), self.patience).await
    }

    pub async fn connect_each_endpoint(&self) -> Result<Vec<EndpointConnectResult>> {
        connect_all_endpoints(self.access.clone(), self.patience, false).await
    }

    /// Waits for an answer. The call is made again only where nothing can have been done.
    pub async fn call_at_most_once<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_and_retry_if(call, was_not_sent).await
    }

    /// Waits for an answer to what changes nothing: another member is asked where one fails.
    pub async fn call_with_failover<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let failed = |status: &Status| {
            was_not_sent(status)
                || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        };
        self.call_and_retry_if(call, failed).await
    }

    async fn call_and_retry_if<T, F>(
        &self,
        call: impl Fn() -> F,
        again: impl Fn(&Status) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut left = self.connection.transport().member_count();
        loop {
            let status = match call().await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => status,
            };
            left -= 1;
            if left == 0 || !again(&status) {
                if self.connection.renew_token_if_rejected(&status).await? {
                    let answer = call().await;
                    return answer
                        .map(Response::into_inner)
                        .map_err(|status| self.status_to_error(&status));
                }
                return Err(self.status_to_error(&status));
            }
        }
    }

    /// How long one answer may take.
    pub fn request_timeout(&self) -> Duration {
        self.access.request_timeout
    }

    /// Whether a user asks, who may need a new token.
    pub fn has_user(&self) -> bool {
        self.access.user.is_some()
    }

    /// Waits for `work` as long as one answer may take.
    pub async fn with_request_timeout<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        run_with_timeout(self.access.request_timeout, work).await
    }

    /// Waits for `work` as long as the options say; if they say nothing, as long as it takes.
    pub async fn with_command_timeout_if_set<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self.patience {
            Some(patience) => run_with_timeout(patience, work).await,
            None => work.await,
        }
    }

    /// The server's refusal in its own words, or an error that no server answered.
    pub fn status_to_error(&self, status: &Status) -> Error {
        let text = match status.message() {
            "" => status.code().description().to_owned(),
            text => escape_and_truncate(text),
        };
        match status.code() {
            Code::InvalidArgument if text.contains("user name is empty") => {
                Error::failed(text).with_hint("specify the user with --user")
            }
            Code::InvalidArgument => Error::usage(text),
            Code::NotFound => Error::not_found(text),
            Code::AlreadyExists => Error::conflict(text),
            Code::DeadlineExceeded => {
                Error::unreachable(text).with_hint("increase --command-timeout")
            }
            Code::Unavailable => Error::unreachable(text),
            _ => Error::failed(text),
        }
    }
}

async fn run_with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let over = |_| {
        Err(Error::unreachable(format!("no answer within {timeout:?}"))
            .with_hint("increase --command-timeout"))
    };
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(over)
}
