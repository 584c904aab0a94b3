//! The gRPC transport to a shared store, which uses one of its members at a time.
//!
//! When a request times out, breaks, or is answered with `Unavailable`, that request fails and the
//! connection is dropped. The next request goes to the next member.
//!
//! The transport never resends a request, because only the caller knows whether that is safe.
//! `was_not_sent` identifies failures in which the request cannot have reached a member.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, ConnectError, Status};
use tower::ServiceExt as _;

use super::WriteCoalescingStream;
use netpipe_base::{Error, Result};

/// The metadata key that carries the auth token (etcd: `rpctypes.TokenFieldNameGRPC`).
const TOKEN_HEADER: &str = "token";

/// The method that issues tokens. It is sent without a token, because etcd 3.4 rejects it if the
/// token has expired.
const AUTHENTICATE_METHOD: &str = "/etcdserverpb.Auth/Authenticate";

/// The methods that stream, block until something happens, or may take very long, and so have no
/// timeout.
const LONG_RUNNING_METHODS: [&str; 7] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/etcdserverpb.Maintenance/Defragment",
];

/// Returns whether a method streams or blocks, so that a long silence does not mean that the member
/// has failed.
pub fn is_streaming_or_blocking_rpc(method: &str) -> bool {
    LONG_RUNNING_METHODS.contains(&method)
}

/// A gRPC transport to any reachable member. Clones share the connection.
#[derive(Clone)]
pub struct FailoverTransport {
    inner: Arc<TransportInner>,
}

/// A member's URL, and the settings for connecting to it.
type MemberEndpoint = (String, Endpoint);

/// A function that builds the endpoints of the current members, and reads the TLS files again to do
/// so.
pub(super) type ReloadEndpointsFn = Box<dyn Fn() -> Result<Vec<MemberEndpoint>> + Send + Sync>;

struct TransportInner {
    /// The members when the transport was built.
    members: Vec<MemberEndpoint>,
    reload_endpoints: ReloadEndpointsFn,
    dial_timeout: Duration,
    request_timeout: Duration,
    connection: Mutex<ConnectionState>,
    token: RwLock<Option<HeaderValue>>,
}

struct ConnectionState {
    /// The index of the connected member, or of the member to try next.
    member_index: usize,
    /// Incremented for each new connection, so that a late failure on an old connection does not
    /// close the new one.
    generation: u64,
    /// The open connection. `None` before the first one, and after one has been abandoned.
    channel: Option<Channel>,
    /// Whether a connection has been attempted before, so that the next attempt is a reconnection.
    has_dialled: bool,
}

/// A connection to a member, with its `ConnectionState::generation`.
struct OpenChannel {
    channel: Channel,
    generation: u64,
}

/// Marks a request that was not sent, because no member accepted a connection.
#[derive(Debug)]
struct NotSentError;

impl fmt::Display for NotSentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("nothing was sent")
    }
}

impl std::error::Error for NotSentError {}

/// Returns whether the request that failed with `status` cannot have reached any member.
pub fn was_not_sent(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<NotSentError>() || error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

impl FailoverTransport {
    pub(super) fn new(
        members: Vec<MemberEndpoint>,
        reload: ReloadEndpointsFn,
        dial_timeout: Duration,
        request_timeout: Duration,
    ) -> Self {
        let connection =
            ConnectionState { member_index: 0, generation: 0, channel: None, has_dialled: false };
        Self {
            inner: Arc::new(TransportInner {
                members,
                reload_endpoints: reload,
                dial_timeout,
                request_timeout,
                connection: Mutex::new(connection),
                token: RwLock::new(None),
            }),
        }
    }

    pub fn member_count(&self) -> usize {
        self.inner.members.len()
    }

    pub fn request_timeout(&self) -> Duration {
        self.inner.request_timeout
    }

    pub(super) fn set_token(&self, token: Option<HeaderValue>) {
        *self.inner.token.write().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// Makes the next request go to another member. Call this when a member has gone silent during
    /// a call that has no timeout.
    pub async fn switch_to_next_member(&self) {
        let generation = self.inner.connection.lock().await.generation;
        self.inner.drop_connection_and_select_next_member(generation).await;
    }

    pub async fn ensure_connected(&self) -> Result<()> {
        self.inner
            .get_or_connect_channel()
            .await
            .map(drop)
            .map_err(|status| self.unreachable_error(status.message()))
    }

    pub fn unreachable_error(&self, reason: &str) -> Error {
        let urls: Vec<_> = self.inner.members.iter().map(|(url, _)| url.as_str()).collect();
        let summary = match &urls[..] {
            [url] => format!("the store at {url} does not respond"),
            urls => format!("no member of the store responds ({})", urls.join(", ")),
        };

        let error = Error::unreachable(format!("{summary}: {reason}"));
        // A TLS error shows that the member is running, so its hint replaces the advice to start
        // the store.
        if let Some(hint) = hint_for_tls_error_text(reason) {
            return error.with_hint(hint);
        }

        let error = error.with_hint("start it, or specify running members with --kv");
        if urls.iter().any(|url| url.starts_with("http:")) {
            error.with_hint("if it uses TLS, write https:// and see --kv-cacert")
        } else {
            error
        }
    }
}

impl TransportInner {
    /// Returns the current channel, or connects to the first member that accepts.
    async fn get_or_connect_channel(&self) -> std::result::Result<OpenChannel, Status> {
        let mut connection = self.connection.lock().await;
        let channel = match connection.channel.clone() {
            Some(channel) => channel,
            None => self.reconnect(&mut connection).await?,
        };
        Ok(OpenChannel { channel, generation: connection.generation })
    }

    /// Tries each member once, starting at the current index, and stores the new channel.
    async fn reconnect(
        &self,
        connection: &mut ConnectionState,
    ) -> std::result::Result<Channel, Status> {
        // Reload the endpoints on every attempt but the first, because the certificates or the
        // members may have been replaced.
        let reloaded = if connection.has_dialled { (self.reload_endpoints)().ok() } else { None };
        connection.has_dialled = true;
        let members = reloaded.as_ref().unwrap_or(&self.members);

        let mut failures = Vec::new();
        for _ in 0..members.len() {
            // The index may have run past the end, and the list may have become shorter.
            connection.member_index %= members.len();
            let (url, endpoint) = &members[connection.member_index];
            match self.connect_with_timeout(url, endpoint).await {
                Ok(channel) => {
                    connection.generation += 1;
                    connection.channel = Some(channel.clone());
                    return Ok(channel);
                }
                // With a single member, the final error names the URL already.
                Err(reason) if members.len() == 1 => failures.push(reason),
                Err(reason) => failures.push(format!("{url}: {reason}")),
            }
            connection.member_index += 1;
        }

        // No member has accepted a connection. The source lets `was_not_sent` recognise this
        // failure.
        let mut status = Status::unavailable(failures.join("; "));
        status.set_source(Arc::new(NotSentError));
        Err(status)
    }

    /// Connects to one member, and logs the result. The error is the reason, for the user.
    async fn connect_with_timeout(
        &self,
        url: &str,
        endpoint: &Endpoint,
    ) -> std::result::Result<Channel, String> {
        let reason = match timeout(self.dial_timeout, self.connect(url, endpoint)).await {
            Ok(Ok(channel)) => {
                tracing::debug!("connected to {url}");
                return Ok(channel);
            }
            Ok(Err(error)) => root_cause_text(&error),
            Err(_) => format!("no response within {:?}", self.dial_timeout),
        };
        tracing::debug!("cannot connect to {url}: {reason}");
        Err(reason)
    }

    async fn connect(
        &self,
        url: &str,
        endpoint: &Endpoint,
    ) -> std::result::Result<Channel, tonic::transport::Error> {
        if url.starts_with("unix:") {
            return endpoint.connect().await;
        }

        let mut tcp = HttpConnector::new();
        // Accept `https:` URLs too. This connector just opens the TCP connection, and `endpoint`
        // adds TLS.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.dial_timeout));
        let coalesce_writes =
            |stream: TokioIo<_>| TokioIo::new(WriteCoalescingStream::new(stream.into_inner()));
        let connector = tcp.map_response(coalesce_writes);
        endpoint.connect_with_connector(connector).await
    }

    /// Drops the connection `generation` and advances to the next member, unless that connection
    /// has already been replaced.
    async fn drop_connection_and_select_next_member(&self, generation: u64) {
        let mut connection = self.connection.lock().await;
        if connection.generation == generation && connection.channel.is_some() {
            connection.channel = None;
            connection.member_index += 1;
        }
    }

    /// Sends a request with the auth token. After a failure or an `Unavailable` response, the next
    /// request goes to another member.
    async fn send_request(
        &self,
        mut request: Request<Body>,
    ) -> std::result::Result<Response<Body>, Status> {
        if request.uri().path() != AUTHENTICATE_METHOD
            && let Some(token) = &*self.token.read().unwrap_or_else(PoisonError::into_inner)
        {
            request.headers_mut().insert(TOKEN_HEADER, token.clone());
        }

        let OpenChannel { mut channel, generation } = self.get_or_connect_channel().await?;
        let result = self.call_with_timeout(&mut channel, request).await;
        let has_member_failed = match &result {
            Ok(response) => has_unavailable_status(response),
            Err(_) => true,
        };
        if has_member_failed {
            self.drop_connection_and_select_next_member(generation).await;
        }
        result
    }

    /// Sends `request` on `channel`. The request timeout does not apply to long-running methods.
    async fn call_with_timeout(
        &self,
        channel: &mut Channel,
        request: Request<Body>,
    ) -> std::result::Result<Response<Body>, Status> {
        let is_long_running = is_streaming_or_blocking_rpc(request.uri().path());
        let exchange = async {
            std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await
        };
        if is_long_running {
            return exchange.await.map_err(transport_error_to_status);
        }

        match timeout(self.request_timeout, exchange).await {
            Ok(result) => result.map_err(transport_error_to_status),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "no response within {:?}",
                self.request_timeout
            ))),
        }
    }
}

impl Service<Request<Body>> for FailoverTransport {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Status>> {
        // Each call connects if it has to, so the transport is ready at any time.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let inner = Arc::clone(&self.inner);
        Box::pin(async move { inner.send_request(request).await })
    }
}

/// Returns a hint if `reason` is a TLS error, which shows that the member is running, but that it
/// or this client is misconfigured. The error is recognised by rustls's message, because only the
/// text survives gRPC.
pub fn hint_for_tls_error_text(reason: &str) -> Option<&'static str> {
    const WRONG_CA_HINT: &str = "another CA has signed the store's certificate: pass that CA's file with --kv-cacert \
         (--cacert for `netpipe kv`)";
    const TLS_ERROR_HINTS: [(&str, &str); 9] = [
        ("UnknownIssuer", WRONG_CA_HINT),
        ("BadSignature", WRONG_CA_HINT),
        ("CaUsedAsEndEntity", WRONG_CA_HINT),
        (
            "not valid for name",
            "use a name from the store's certificate in its URL, or pass one with --kv-server-name",
        ),
        (
            "not valid yet",
            "compare the clocks of this host and of the one that has issued the certificate",
        ),
        ("certificate expired", "renew the store's certificate, in the file of its --cert-file"),
        (
            "invalid peer certificate",
            "replace the store's certificate, in the file of its --cert-file",
        ),
        (
            "received fatal alert",
            "the store needs a valid client certificate from its CA: see --kv-cert and --kv-key \
             (--cert and --key for `netpipe kv`)",
        ),
        ("corrupt message", "if the store does not use TLS, write http://"),
    ];
    TLS_ERROR_HINTS.iter().find(|(text, _)| reason.contains(text)).map(|(_, hint)| *hint)
}

/// Converts a transport error to a status whose message is the root cause.
fn transport_error_to_status(error: tonic::transport::Error) -> Status {
    let reason = root_cause_text(&error);
    let original = Status::from_error(Box::new(error));
    // A transport error that has no more specific code counts as an unavailable member.
    let code = match original.code() {
        Code::Unknown => Code::Unavailable,
        code => code,
    };
    let mut status = Status::new(code, reason);
    status.set_source(Arc::new(original));
    status
}

/// Returns the message of an error's root cause; the outer errors only say that something failed.
fn root_cause_text(error: &(dyn std::error::Error + 'static)) -> String {
    let mut root = error;
    while let Some(cause) = root.source() {
        root = cause;
    }
    root.to_string()
}

/// Returns whether a response has the gRPC status `Unavailable` in its headers, where a failed
/// unary call puts it.
fn has_unavailable_status(response: &Response<Body>) -> bool {
    let status = response.headers().get("grpc-status");
    let unavailable = (Code::Unavailable as i32).to_string();
    status.is_some_and(|status| status.as_bytes() == unavailable.as_bytes())
}
