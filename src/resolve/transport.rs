//! bollard's connection to an engine's socket. Its own transport reads answers of any size, sends no
//! version of the API, and shows no headers.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bollard::errors::Error;
use bollard::{BollardRequest, ClientVersion, Docker};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{HeaderMap, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::Notify;

use super::api::DEADLINE;

/// One request and its answer.
pub(super) struct Exchange {
    socket: PathBuf,
    /// Without one, an engine takes its own newest.
    version: Option<ClientVersion>,
    /// How many more bytes may be read.
    allowance: AtomicUsize,
    pub(super) headers: OnceLock<HeaderMap>,
    /// Notified when the head of a successful answer arrives.
    pub(super) accepted: Notify,
}

impl Exchange {
    pub(super) fn new(socket: &Path, version: Option<ClientVersion>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            socket: socket.to_owned(),
            version,
            allowance: limit.into(),
            headers: OnceLock::new(),
            accepted: Notify::new(),
        })
    }

    /// Sets how many bytes may be read from now on.
    pub(super) fn allow(&self, bytes: usize) {
        self.allowance.store(bytes, Relaxed);
    }

    pub(super) fn client(self: &Arc<Self>) -> Result<Docker, Error> {
        let exchange = Arc::clone(self);
        Docker::connect_with_custom_transport(
            move |request| Arc::clone(&exchange).send(request),
            Some("http://docker"),
            DEADLINE.as_secs(),
            bollard::API_DEFAULT_VERSION,
        )
    }

    async fn send(
        self: Arc<Self>,
        mut request: BollardRequest,
    ) -> Result<Response<Incoming>, Error> {
        let path = request.uri().path_and_query();
        let path = path.map_or("/", |path| path.as_str());
        *request.uri_mut() = match self.version {
            Some(version) => format!("/v{version}{path}").parse()?,
            None => path.parse()?,
        };
        let host = HeaderValue::from_static("docker");
        request.headers_mut().insert(HOST, host);

        let (read, write) = match UnixStream::connect(&self.socket).await {
            // The listener's queue is full.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(Error::RequestTimeoutError);
            }
            stream => stream?.into_split(),
        };
        let stream = tokio::io::join(Bounded(read, Arc::clone(&self)), write);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let answer = sender.send_request(request).await?;
        self.headers.get_or_init(|| answer.headers().clone());
        if answer.status().is_success() {
            self.accepted.notify_one();
        }
        Ok(answer)
    }
}

/// Fails once the allowance is used up.
struct Bounded(OwnedReadHalf, Arc<Exchange>);

impl AsyncRead for Bounded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let allowance = self.1.allowance.load(Relaxed);
        if allowance == 0 {
            return Poll::Ready(Err(io::Error::other("the answer is too long")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.1.allow(allowance.saturating_sub(read));
        Poll::Ready(Ok(()))
    }
}
