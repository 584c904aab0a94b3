//! The connection to the etcd-compatible server that a `netpipe kv` subcommand sends its requests
//! to.
//!
//! A failed request may already have been applied, so each caller chooses whether to repeat it:
//! with `call_with_failover`, or not, with `call_at_most_once`.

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

/// Sends a gRPC request through [`KvServerConnection::call_at_most_once`] or
/// [`KvServerConnection::call_with_failover`], as in
/// `call_rpc!(remote.call_at_most_once(auth.role_add(request)))`.
macro_rules! call_rpc {
    ($remote:ident.$how:ident($service:ident.$method:ident($request:expr))) => {{
        let request = $request;
        let call = || async { $remote.$service().$method(request.clone()).await };
        $remote.$how(call).await
    }};
}
pub(super) use call_rpc;

#[derive(Debug, Clone)]
pub struct KvServerConnector {
    client_config: KvClientConfig,
    command_timeout: Option<Duration>,
    runtime: Rc<Runtime>,
}

#[derive(Clone)]
pub struct KvServerConnection {
    client_config: KvClientConfig,
    /// The value of `--command-timeout`, if it was given.
    command_timeout: Option<Duration>,
    connection: EtcdConnection,
}

pub struct EndpointConnectResult {
    pub name: String,
    pub remote: Result<KvServerConnection>,
}

impl KvServerConnector {
    /// Creates the connector for a `command` that needs a server. Fails if the options select the
    /// embedded store.
    pub fn from_options(
        options: &KvConnectionArgs,
        global: &GlobalOptions,
        command: &str,
    ) -> Result<Self> {
        match options.resolve_client_config(global)? {
            None => Err(server_required_error(command)),
            Some(client_config) => Self::new(client_config, options.command_timeout),
        }
    }

    pub fn new(client_config: KvClientConfig, command_timeout: Option<Duration>) -> Result<Self> {
        Ok(Self {
            client_config,
            command_timeout,
            runtime: Rc::new(watch::new_current_thread_runtime()?),
        })
    }

    pub fn client_config(&self) -> &KvClientConfig {
        &self.client_config
    }

    pub fn connect_and_run<T, F>(self, work: impl FnOnce(KvServerConnection) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let connected = KvServerConnection::connect(self.client_config, self.command_timeout);
        self.runtime.block_on(async { work(connected.await?).await })
    }

    /// Connects to each endpoint separately, and runs `work` with the results. With `cluster`, uses
    /// the endpoints of all members instead of the configured endpoints.
    pub fn run_with_all_endpoints<T, F>(
        self,
        cluster: bool,
        work: impl FnOnce(Vec<EndpointConnectResult>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let endpoints = connect_all_endpoints(self.client_config, self.command_timeout, cluster);
        self.runtime.block_on(async { work(endpoints.await?).await })
    }

    pub fn run_with_endpoint_urls<T, F>(
        self,
        names: Vec<String>,
        work: impl FnOnce(Vec<EndpointConnectResult>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let endpoints = connect_to_each_url(self.client_config, self.command_timeout, names);
        self.runtime.block_on(async { work(endpoints.await).await })
    }
}

async fn connect_all_endpoints(
    client_config: KvClientConfig,
    command_timeout: Option<Duration>,
    cluster: bool,
) -> Result<Vec<EndpointConnectResult>> {
    let names: Vec<String> = if cluster {
        let remote = KvServerConnection::connect(client_config.clone(), command_timeout).await?;
        let request = MemberListRequest { linearizable: true };
        let members = call_rpc!(remote.call_with_failover(cluster.member_list(request)))?.members;
        let urls = members.into_iter().flat_map(|member| member.client_ur_ls);
        urls.collect()
    } else {
        client_config.endpoints.iter().map(ToString::to_string).collect()
    };
    Ok(connect_to_each_url(client_config, command_timeout, names).await)
}

async fn connect_to_each_url(
    client_config: KvClientConfig,
    command_timeout: Option<Duration>,
    names: Vec<String>,
) -> Vec<EndpointConnectResult> {
    let connect = |name: String| {
        let mut endpoint_config = client_config.clone();
        async move {
            let remote = match name.parse() {
                Ok(url) => {
                    endpoint_config.endpoints = vec![url];
                    KvServerConnection::connect(endpoint_config, command_timeout).await
                }
                Err(error) => Err(error),
            };
            EndpointConnectResult { name, remote }
        }
    };
    futures_util::future::join_all(names.into_iter().map(connect)).await
}

impl std::ops::Deref for KvServerConnection {
    type Target = EtcdConnection;

    fn deref(&self) -> &EtcdConnection {
        &self.connection
    }
}

impl KvServerConnection {
    async fn connect(
        client_config: KvClientConfig,
        command_timeout: Option<Duration>,
    ) -> Result<Self> {
        let connection = client_config.connect().await?;
        Ok(Self { client_config, command_timeout, connection })
    }

    pub fn client_config(&self) -> &KvClientConfig {
        &self.client_config
    }

    pub async fn open_new_connection(&self) -> Result<Self> {
        Self::connect(self.client_config.clone(), self.command_timeout).await
    }

    pub async fn connect_each_endpoint(&self) -> Result<Vec<EndpointConnectResult>> {
        connect_all_endpoints(self.client_config.clone(), self.command_timeout, false).await
    }

    /// Sends a request that must not be applied twice. It is retried only if it cannot have reached
    /// a server, or if the server rejected its auth token.
    pub async fn call_at_most_once<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_and_retry_if(call, was_not_sent).await
    }

    /// Sends a request that is safe to repeat. If a member fails, the request is retried on another
    /// member.
    pub async fn call_with_failover<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let should_retry = |status: &Status| {
            was_not_sent(status)
                || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        };
        self.call_and_retry_if(call, should_retry).await
    }

    /// Sends a request, with up to one attempt per member while `should_retry` accepts the failure.
    /// If the auth token is rejected, makes one more attempt with a new token.
    async fn call_and_retry_if<T, F>(
        &self,
        call: impl Fn() -> F,
        should_retry: impl Fn(&Status) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut attempts_left = self.connection.transport().member_count();
        loop {
            let status = match call().await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            attempts_left -= 1;
            if attempts_left > 0 && should_retry(&status) {
                continue;
            }

            let has_new_token = self.connection.renew_token_if_rejected(&status).await?;
            if !has_new_token {
                return Err(self.status_to_error(&status));
            }
            return match call().await {
                Ok(response) => Ok(response.into_inner()),
                Err(status) => Err(self.status_to_error(&status)),
            };
        }
    }

    pub fn request_timeout(&self) -> Duration {
        self.client_config.request_timeout
    }

    /// Returns whether the client logs in as a user, whose auth token may need renewing.
    pub fn has_user(&self) -> bool {
        self.client_config.user.is_some()
    }

    pub async fn with_request_timeout<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        run_with_timeout(self.client_config.request_timeout, work).await
    }

    /// Runs `work` with `--command-timeout` if that was given, and otherwise without a timeout.
    pub async fn with_command_timeout_if_set<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self.command_timeout {
            Some(command_timeout) => run_with_timeout(command_timeout, work).await,
            None => work.await,
        }
    }

    /// Converts a gRPC status to an error with the server's message, escaped and truncated. An
    /// empty message is replaced by the description of the status code.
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
    let timed_out = |_| {
        Err(Error::unreachable(format!("no response within {timeout:?}"))
            .with_hint("increase --command-timeout"))
    };
    tokio::time::timeout(timeout, work).await.unwrap_or_else(timed_out)
}
