//! Connections of clients and members, from where they are accepted to where they are served.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::h2_authority::AuthorityRewriter;
use super::revalidation::{
    CertNameAndRevokingAuthRole, ClientAllowedPredicate, ClientCertRevalidator,
};
use super::{AsyncByteStream, ReloadingTls, cert_names, tcp_keepalive};
use crate::stats;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// After how many seconds of silence a host is asked whether it is there, and how often again; the
/// kernel gives it up after nine times (etcd: `keepAliveConn`).
const TCP_KEEPALIVE_SECS: u32 = 30;

/// So many connections more than others has the first runtime: where few clients wait, to hand
/// their requests from thread to thread takes longer than to serve them.
const MAIN_RUNTIME_EXTRA_CONNECTIONS: usize = 8;

/// How long nothing is accepted after that failed, as where there are no more descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct ConnectionListener {
    socket: ListenSocket,
    tls: Option<Arc<ReloadingTls>>,
    places: Option<Arc<Semaphore>>,
    welcome: Option<ClientAllowedPredicate>,
}

#[derive(Debug)]
enum ListenSocket {
    Tcp(TcpListener),
    /// On this host alone, for whom the file system lets in.
    Local(UnixListener),
}

pub type IncomingConnections = ReceiverStream<io::Result<IncomingConnection>>;

pub struct IncomingConnection {
    stream: Box<dyn AsyncByteStream>,
    peer: RemoteAddrAndTlsInfo,
    requests: AuthorityRewriter,
    place: ConnectionPermit,
    /// None if the other side has no certificate.
    standing: Option<ClientCertRevalidator>,
}

impl IncomingConnection {
    fn revalidate_client_cert(&mut self) -> io::Result<()> {
        self.standing
            .as_mut()
            .map_or(Ok(()), ClientCertRevalidator::revalidate)
    }
}

/// The resources of an open connection.
#[derive(Debug)]
struct ConnectionPermit {
    /// One of those that there may be at once.
    _bounded: Option<OwnedSemaphorePermit>,
    /// One of its lane's.
    _lane: Arc<()>,
    /// Whether it is a client's, whose bytes are counted.
    is_clients: bool,
}

impl ConnectionPermit {
    fn record_bytes_sent(&self, written: &Poll<io::Result<usize>>) {
        if let (true, Poll::Ready(Ok(bytes))) = (self.is_clients, written) {
            stats::CLIENT_BYTES_SENT.add(*bytes as u64);
        }
    }
}

enum AcceptedSocket {
    Tcp(std::net::TcpStream),
    Local(std::os::unix::net::UnixStream),
}

/// A runtime that serves connections, and the way there.
struct RuntimeAcceptQueue {
    runtime: Handle,
    ready: mpsc::Sender<io::Result<IncomingConnection>>,
    /// Held by each connection that is open.
    open: Arc<()>,
    is_for_clients: bool,
}

#[derive(Debug)]
enum TransportStream {
    Local(UnixStream),
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// The other end of a connection; in the extensions of each request on it.
#[derive(Debug, Clone, Default)]
pub struct RemoteAddrAndTlsInfo {
    pub address: Option<SocketAddr>,
    pub encrypted: bool,
    /// The common name of its certificate, if it has one: the handshake checked it.
    pub common_name: Option<Arc<str>>,
}

impl ConnectionListener {
    pub fn new(tcp: TcpListener, tls: Option<Arc<ReloadingTls>>) -> Self {
        // Accepted connections inherit the listener's options (Linux: `inet_csk_clone_lock`).
        // Without them the connection of a host that lost its power would stay for good.
        let _ = setsockopt(&tcp, sockopt::KeepAlive, &true);
        let _ = setsockopt(&tcp, sockopt::TcpKeepIdle, &TCP_KEEPALIVE_SECS);
        let _ = setsockopt(&tcp, sockopt::TcpKeepInterval, &TCP_KEEPALIVE_SECS);
        Self {
            socket: ListenSocket::Tcp(tcp),
            tls,
            places: None,
            welcome: None,
        }
    }

    pub fn from_unix_socket(socket: UnixListener) -> Self {
        Self {
            socket: ListenSocket::Local(socket),
            tls: None,
            places: None,
            welcome: None,
        }
    }

    /// Has each connection take one of these places while it is open; without one it waits.
    pub fn with_connection_limit(self, places: &Arc<Semaphore>) -> Self {
        let places = Some(Arc::clone(places));
        Self { places, ..self }
    }

    /// Ends the connections of clients as soon as their certificates are not welcome.
    pub fn with_client_filter(self, welcome: Option<ClientAllowedPredicate>) -> Self {
        Self { welcome, ..self }
    }

    /// Limits the segments of both sides, unless `bytes` is 0.
    pub fn set_tcp_mss(&self, bytes: u32) -> io::Result<()> {
        match &self.socket {
            ListenSocket::Tcp(tcp) if bytes > 0 => Ok(setsockopt(tcp, sockopt::TcpMaxSeg, &bytes)?),
            _ => Ok(()),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.socket {
            ListenSocket::Tcp(tcp) => tcp.local_addr(),
            ListenSocket::Local(_) => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    /// Accepts until the stream is dropped. A handshake that is slow or fails holds nobody up.
    /// To be called within a runtime.
    pub fn start_accepting(
        self,
    ) -> impl Stream<Item = io::Result<IncomingConnection>> + Send + Unpin + 'static {
        let (lane, connections) = RuntimeAcceptQueue::new(Handle::current(), false);
        tokio::spawn(self.run_accept_loop(vec![lane]));
        connections
    }

    /// The same of clients, for several runtimes: each has a stream of its own, to be served there. The first
    /// is the one that this is called in, and has a few connections before others get any.
    pub fn start_accepting_on_runtimes(self, runtimes: &[Handle]) -> Vec<IncomingConnections> {
        let lanes = runtimes
            .iter()
            .cloned()
            .map(|runtime| RuntimeAcceptQueue::new(runtime, true));
        let (lanes, streams) = lanes.unzip();
        tokio::spawn(self.run_accept_loop(lanes));
        streams
    }

    async fn run_accept_loop(self, lanes: Vec<RuntimeAcceptQueue>) {
        while let Some(lane) = RuntimeAcceptQueue::least_loaded(&lanes) {
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                () = lane.ready.closed() => return,
            };
            let socket = match accepted {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let place = ConnectionPermit {
                _bounded: self.acquire_connection_permit().await,
                _lane: Arc::clone(&lane.open),
                is_clients: lane.is_for_clients,
            };
            let ready = lane.ready.clone();
            let served =
                handshake_and_enqueue(socket, self.tls.clone(), self.welcome.clone(), place, ready);
            lane.runtime.spawn(served);
        }
    }

    /// The next connection, for whoever does not serve yet; it is one once its handshake is done.
    pub async fn accept_one(
        &self,
    ) -> Option<impl Future<Output = Option<IncomingConnection>> + Send + 'static> {
        let socket = self.socket.accept().await.ok()?;
        let tls = self.tls.clone();
        let (ready, mut connections) = mpsc::channel(1);
        let place = ConnectionPermit {
            _bounded: None,
            _lane: Arc::default(),
            is_clients: false,
        };
        Some(async move {
            handshake_and_enqueue(socket, tls, None, place, ready).await;
            connections.recv().await?.ok()
        })
    }

    /// A place for a connection, once there is one.
    async fn acquire_connection_permit(&self) -> Option<OwnedSemaphorePermit> {
        let places = self.places.as_ref()?;
        if places.available_permits() == 0 {
            tracing::warn!("the maximum number of clients is connected: the next one has to wait");
        }
        Arc::clone(places).acquire_owned().await.ok()
    }
}

impl ListenSocket {
    /// Accepts a connection, which belongs to no runtime yet.
    async fn accept(&self) -> io::Result<AcceptedSocket> {
        match self {
            Self::Tcp(tcp) => {
                let (stream, _) = tcp.accept().await?;
                // A request is answered as soon as it can be, not when more fills the packet.
                let _ = stream.set_nodelay(true);
                tcp_keepalive::enable(&stream);
                stream.into_std().map(AcceptedSocket::Tcp)
            }
            Self::Local(socket) => socket
                .accept()
                .await?
                .0
                .into_std()
                .map(AcceptedSocket::Local),
        }
    }
}

impl RuntimeAcceptQueue {
    fn new(runtime: Handle, is_for_clients: bool) -> (Self, IncomingConnections) {
        let (ready, connections) = mpsc::channel(64);
        let open = Arc::default();
        let lane = Self {
            runtime,
            ready,
            open,
            is_for_clients,
        };
        (lane, ReceiverStream::new(connections))
    }

    /// The one with the fewest connections, where the first has some to spare.
    fn least_loaded(lanes: &[Self]) -> Option<&Self> {
        let load = |(number, lane): &(usize, &Self)| {
            let spared = if *number == 0 {
                0
            } else {
                MAIN_RUNTIME_EXTRA_CONNECTIONS
            };
            Arc::strong_count(&lane.open) + spared
        };
        let idlest = lanes.iter().enumerate().min_by_key(load);
        idlest.map(|(_, lane)| lane)
    }
}

/// Makes a connection one of the runtime that this runs in, with TLS if it is to have that, and
/// hands it on.
async fn handshake_and_enqueue(
    socket: AcceptedSocket,
    tls: Option<Arc<ReloadingTls>>,
    welcome: Option<ClientAllowedPredicate>,
    place: ConnectionPermit,
    ready: mpsc::Sender<io::Result<IncomingConnection>>,
) {
    // Read before the handshake, so that a reload during it counts.
    let edition = tls.as_ref().map(|tls| tls.refresh_and_get_generation());
    let way = match (socket, tls.clone()) {
        (AcceptedSocket::Local(socket), _) => {
            UnixStream::from_std(socket).map(TransportStream::Local)
        }
        (AcceptedSocket::Tcp(socket), None) => {
            TcpStream::from_std(socket).map(TransportStream::Plain)
        }
        (AcceptedSocket::Tcp(socket), Some(tls)) => match TcpStream::from_std(socket) {
            Ok(stream) => {
                let from = stream.peer_addr();
                match accept_tls_handshake(&tls, stream).await {
                    Ok(way) => Ok(way),
                    Err(error) => {
                        let from = from.map_or("nobody".into(), |from| from.ip().to_string());
                        return log_rejected_connection(&tls, &from, error);
                    }
                }
            }
            Err(error) => Err(error),
        },
    };
    match way {
        Ok(way) => {
            let peer = way.remote_addr_and_tls_info();
            let standing =
                tls.zip(edition)
                    .zip(way.peer_cert_chain())
                    .map(|((tls, edition), chain)| ClientCertRevalidator {
                        client: welcome.map(|it| {
                            (
                                CertNameAndRevokingAuthRole::new(
                                    peer.common_name.clone().unwrap_or_default(),
                                    &chain,
                                ),
                                it,
                            )
                        }),
                        tls,
                        chain,
                        since: UnixTime::now(),
                        edition,
                    });
            let connection = IncomingConnection {
                peer,
                standing,
                stream: way.into_boxed_stream(),
                requests: AuthorityRewriter::default(),
                place,
            };
            drop(ready.send(Ok(connection)).await);
        }
        Err(error) => tracing::warn!("cannot serve a connection: {error}"),
    }
}

fn log_rejected_connection(tls: &ReloadingTls, from: &str, why: netpipe_base::Error) {
    tls.log_handshake_failure(why.with_prefix(&format!("refused a connection from {from}")));
}

async fn accept_tls_handshake(
    tls: &ReloadingTls,
    stream: TcpStream,
) -> netpipe_base::Result<TransportStream> {
    let failed = || netpipe_base::Error::failed("the TLS handshake failed");
    let stream = timeout(
        HANDSHAKE_TIMEOUT,
        TlsAcceptor::from(tls.reload_and_get_server_config()).accept(stream),
    )
    .await
    .map_err(|slow| failed().with_cause(slow))?
    .map_err(|error| failed().with_cause(error))?;
    tls.check_allowed_names(stream.get_ref().1.peer_certificates())?;
    Ok(TransportStream::Tls(Box::new(stream)))
}

impl Connected for IncomingConnection {
    type ConnectInfo = RemoteAddrAndTlsInfo;

    fn connect_info(&self) -> RemoteAddrAndTlsInfo {
        self.peer.clone()
    }
}

impl TransportStream {
    fn remote_addr_and_tls_info(&self) -> RemoteAddrAndTlsInfo {
        match self {
            TransportStream::Local(_) => RemoteAddrAndTlsInfo::default(),
            TransportStream::Plain(stream) => RemoteAddrAndTlsInfo {
                address: stream.peer_addr().ok(),
                ..RemoteAddrAndTlsInfo::default()
            },
            TransportStream::Tls(stream) => {
                let (stream, session) = stream.get_ref();
                let certificate = session.peer_certificates().and_then(<[_]>::first);
                RemoteAddrAndTlsInfo {
                    address: stream.peer_addr().ok(),
                    encrypted: true,
                    common_name: certificate
                        .and_then(cert_names::parse_common_name)
                        .map(Arc::from),
                }
            }
        }
    }

    fn peer_cert_chain(&self) -> Option<Vec<CertificateDer<'static>>> {
        match self {
            Self::Local(_) | Self::Plain(_) => None,
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().map(Into::into),
        }
    }

    fn into_boxed_stream(self) -> Box<dyn AsyncByteStream> {
        match self {
            Self::Local(stream) => Box::new(stream),
            Self::Plain(stream) => Box::new(stream),
            Self::Tls(stream) => stream,
        }
    }
}

impl AsyncRead for IncomingConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.revalidate_client_cert()?;
        let before = buf.filled().len();
        let read = this.requests.poll_read(Pin::new(&mut this.stream), cx, buf);
        if this.place.is_clients {
            stats::CLIENT_BYTES_RECEIVED.add((buf.filled().len() - before) as u64);
        }
        read
    }
}

impl AsyncWrite for IncomingConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.revalidate_client_cert()?;
        let written = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.place.record_bytes_sent(&written);
        written
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.revalidate_client_cert()?;
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.place.record_bytes_sent(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
