//! The way to the members of a store: one connection at a time, and another member when it fails.
//!
//! Requests are never sent twice from here: whether a repeat is harmless, the caller knows.
//! [`was_not_sent`] tells it what cannot have reached a member.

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

/// The metadata in which a token is sent (etcd: `rpctypes.TokenFieldNameGRPC`).
const TOKEN_HEADER: &str = "token";

/// The method that gives a token. etcd 3.4 refuses it if it comes with a token that has ended.
const AUTHENTICATE_METHOD: &str = "/etcdserverpb.Auth/Authenticate";

/// The methods that answer when something happens, or go on: they have no deadline.
const LONG_RUNNING_METHODS: [&str; 7] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/etcdserverpb.Maintenance/Defragment",
];

/// Whether a method answers when something happens, or goes on: its silence says nothing of the member.
pub fn is_streaming_or_blocking_rpc(method: &str) -> bool {
    LONG_RUNNING_METHODS.contains(&method)
}

/// A gRPC transport to whichever member answers. Clones share the connection.
#[derive(Clone)]
pub struct FailoverTransport {
    shared: Arc<TransportInner>,
}

/// Makes the endpoints of the current members, with the files of TLS as they are now.
pub(super) type ReloadEndpointsFn = Box<dyn Fn() -> Result<Vec<(String, Endpoint)>> + Send + Sync>;

struct TransportInner {
    members: Vec<(String, Endpoint)>,
    reload: ReloadEndpointsFn,
    dial_timeout: Duration,
    request_timeout: Duration,
    line: Mutex<ConnectionState>,
    token: RwLock<Option<HeaderValue>>,
}

struct ConnectionState {
    /// The member to dial next, or that is connected.
    member: usize,
    /// Counts connections, so that a late failure of an old one does not end a new one.
    number: u64,
    channel: Option<Channel>,
    has_dialled: bool,
}

/// Why nothing was sent: no member takes a connection.
#[derive(Debug)]
struct NotSentError;

impl fmt::Display for NotSentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("nothing was sent")
    }
}

impl std::error::Error for NotSentError {}

/// Whether a request that failed so cannot have reached a member.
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
        members: Vec<(String, Endpoint)>,
        reload: ReloadEndpointsFn,
        dial_timeout: Duration,
        request_timeout: Duration,
    ) -> Self {
        let line = ConnectionState {
            member: 0,
            number: 0,
            channel: None,
            has_dialled: false,
        };
        Self {
            shared: Arc::new(TransportInner {
                members,
                reload,
                dial_timeout,
                request_timeout,
                line: Mutex::new(line),
                token: RwLock::new(None),
            }),
        }
    }

    pub fn member_count(&self) -> usize {
        self.shared.members.len()
    }

    pub fn request_timeout(&self) -> Duration {
        self.shared.request_timeout
    }

    pub(super) fn set_token(&self, token: Option<HeaderValue>) {
        let mut known = self.shared.token.write();
        *known
            .as_deref_mut()
            .unwrap_or_else(|poisoned| poisoned.get_mut()) = token;
    }

    /// Has the next request go to another member: this one does not answer what has no deadline.
    pub async fn switch_to_next_member(&self) {
        let number = self.shared.line.lock().await.number;
        self.shared.switch_to_next_member(number).await;
    }

    pub async fn ensure_connected(&self) -> Result<()> {
        let answer = self.shared.get_or_connect_channel().await;
        answer
            .map(drop)
            .map_err(|status| self.unreachable_error(status.message()))
    }

    pub fn unreachable_error(&self, why: &str) -> Error {
        let urls: Vec<_> = self
            .shared
            .members
            .iter()
            .map(|(url, _)| url.as_str())
            .collect();
        let which = match &urls[..] {
            [one] => format!("the store at {one} does not answer"),
            all => format!("no member of the store answers ({})", all.join(", ")),
        };
        let error = Error::unreachable(format!("{which}: {why}"));
        if let Some(hint) = hint_for_tls_error_text(why) {
            return error.with_hint(hint);
        }
        let error = error.with_hint("start it, or name members that run with --kv");
        if urls.iter().any(|url| url.starts_with("http:")) {
            error.with_hint("if it uses TLS, write https:// and see --kv-cacert")
        } else {
            error
        }
    }
}

/// The remedy for a failure of TLS, which shows that the member runs. Only rustls's text passes gRPC.
pub fn hint_for_tls_error_text(why: &str) -> Option<&'static str> {
    const WRONG_CA_HINT: &str = "another CA has signed the store's certificate: pass that CA's file with --kv-cacert (--cacert for `netpipe kv`)";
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
        (
            "certificate expired",
            "renew the store's certificate, in the file of its --cert-file",
        ),
        (
            "invalid peer certificate",
            "replace the store's certificate, in the file of its --cert-file",
        ),
        (
            "received fatal alert",
            "the store needs a valid client certificate from its CA: see --kv-cert and --kv-key (--cert and --key for `netpipe kv`)",
        ),
        (
            "corrupt message",
            "if the store does not use TLS, write http://",
        ),
    ];
    TLS_ERROR_HINTS
        .iter()
        .find(|(text, _)| why.contains(text))
        .map(|(_, hint)| *hint)
}

impl TransportInner {
    /// The connection in use, or a new one to the first member that takes it.
    async fn get_or_connect_channel(&self) -> std::result::Result<(Channel, u64), Status> {
        let mut line = self.line.lock().await;
        if let Some(channel) = &line.channel {
            return Ok((channel.clone(), line.number));
        }
        // The last connection may have ended because the certificates or the members were replaced.
        let is_again = std::mem::replace(&mut line.has_dialled, true);
        let reloaded = is_again.then(|| (self.reload)().ok()).flatten();
        let members = reloaded.as_ref().unwrap_or(&self.members);
        let mut failures = Vec::new();
        for _ in 0..members.len() {
            line.member %= members.len();
            let (url, endpoint) = &members[line.member];
            let why = match timeout(self.dial_timeout, self.connect(url, endpoint)).await {
                Ok(Ok(channel)) => {
                    line.number += 1;
                    line.channel = Some(channel.clone());
                    tracing::debug!("connected to {url}");
                    return Ok((channel, line.number));
                }
                Ok(Err(error)) => root_cause_text(&error),
                Err(_) => format!("no answer within {:?}", self.dial_timeout),
            };
            tracing::debug!("cannot connect to {url}: {why}");
            failures.push(match members.len() {
                1 => why,
                _ => format!("{url}: {why}"),
            });
            line.member += 1;
        }
        let mut status = Status::unavailable(failures.join("; "));
        status.set_source(Arc::new(NotSentError));
        Err(status)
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
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.dial_timeout));
        let gathered =
            |stream: TokioIo<_>| TokioIo::new(WriteCoalescingStream::new(stream.into_inner()));
        let connector = tcp.map_response(gathered);
        endpoint.connect_with_connector(connector).await
    }

    /// Has the next request go to the next member, unless that is so already.
    async fn switch_to_next_member(&self, number: u64) {
        let mut line = self.line.lock().await;
        if line.number == number && line.channel.is_some() {
            line.channel = None;
            line.member += 1;
        }
    }

    async fn send_request(
        &self,
        mut request: Request<Body>,
    ) -> std::result::Result<Response<Body>, Status> {
        let endless = is_streaming_or_blocking_rpc(request.uri().path());
        if request.uri().path() != AUTHENTICATE_METHOD
            && let Some(token) = &*self.token.read().unwrap_or_else(PoisonError::into_inner)
        {
            request.headers_mut().insert(TOKEN_HEADER, token.clone());
        }
        let (mut channel, number) = self.get_or_connect_channel().await?;
        let exchange = async {
            std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await
        };
        let answer = if endless {
            Ok(exchange.await)
        } else {
            timeout(self.request_timeout, exchange).await
        };
        let failure = match answer {
            Ok(Ok(response)) => {
                if has_unavailable_status(&response) {
                    self.switch_to_next_member(number).await;
                }
                return Ok(response);
            }
            Ok(Err(error)) => transport_error_to_status(error),
            Err(_) => {
                Status::deadline_exceeded(format!("no answer within {:?}", self.request_timeout))
            }
        };
        self.switch_to_next_member(number).await;
        Err(failure)
    }
}

/// A failure of the transport as a status, with the reason in its message.
fn transport_error_to_status(error: tonic::transport::Error) -> Status {
    let why = root_cause_text(&error);
    let found = Status::from_error(Box::new(error));
    let mut status = Status::new(
        match found.code() {
            Code::Unknown => Code::Unavailable,
            code => code,
        },
        why,
    );
    status.set_source(Arc::new(found));
    status
}

/// The last of a chain of causes, which names the reason: those before it only say that it failed.
fn root_cause_text(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(cause) = last.source() {
        last = cause;
    }
    last.to_string()
}

/// Whether a member says that it cannot serve now; the error of a unary call comes in the head.
fn has_unavailable_status(response: &Response<Body>) -> bool {
    let status = response.headers().get("grpc-status");
    let unavailable = (Code::Unavailable as i32).to_string();
    status.is_some_and(|status| status.as_bytes() == unavailable.as_bytes())
}

impl Service<Request<Body>> for FailoverTransport {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { shared.send_request(request).await })
    }
}
