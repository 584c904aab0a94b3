//! Accepts connections from clients and peers.
//!
//! A connection stays on one of the server's runtimes. The first also runs Raft, and gets the first
//! few clients. Handshakes run in tasks of their own, so that a client that stalls in one does not
//! keep others from connecting.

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
    ClientAllowedPredicate, ClientCertIdentity, ClientCertRevalidator, FilteredClient,
};
use super::{AsyncByteStream, ConnectionGate, ReloadingTls, cert_names, tcp_keepalive};
use crate::stats;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many more connections the main runtime (the Raft thread's) serves than each other runtime.
/// With few clients, passing a request between threads costs more than serving it.
const MAIN_RUNTIME_EXTRA_CONNECTIONS: usize = 8;

/// The delay before accepting again after a failure, such as running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const MAX_QUEUED_CONNECTIONS: usize = 64;

#[derive(Debug)]
pub struct ConnectionListener {
    socket: ListenSocket,
    tls: Option<Arc<ReloadingTls>>,
    /// The semaphore that limits the number of open connections; `None` without a limit.
    connection_permits: Option<Arc<Semaphore>>,
    /// Decides whether a client with a certificate may stay connected; `None` applies no such
    /// check.
    client_filter: Option<ClientAllowedPredicate>,
    gate: Option<ConnectionGate>,
}

impl ConnectionListener {
    pub fn new(tcp: TcpListener, tls: Option<Arc<ReloadingTls>>) -> Self {
        Self {
            socket: ListenSocket::Tcp(tcp),
            tls,
            connection_permits: None,
            client_filter: None,
            gate: None,
        }
    }

    pub fn from_unix_socket(socket: UnixListener) -> Self {
        Self {
            socket: ListenSocket::Local(socket),
            tls: None,
            connection_permits: None,
            client_filter: None,
            gate: None,
        }
    }

    /// Makes each open connection hold one of `permits`. New connections wait while none is free.
    pub fn with_connection_limit(self, permits: &Arc<Semaphore>) -> Self {
        Self { connection_permits: Some(Arc::clone(permits)), ..self }
    }

    /// Sets a filter that closes a client's connection at its next read or write once its
    /// certificate is no longer allowed. Clients without a certificate are not affected.
    pub fn with_client_filter(self, client_filter: Option<ClientAllowedPredicate>) -> Self {
        Self { client_filter, ..self }
    }

    /// Makes TCP connections pass `gate`, unless the listener requires a client certificate.
    pub fn set_gate_unless_client_cert_required(&mut self, gate: Option<&ConnectionGate>) {
        let tls = self.tls.as_ref();
        let requires_certificate = tls.is_some_and(|tls| tls.files.trusted_ca.is_some());
        self.gate = gate.filter(|_| !requires_certificate).cloned();
    }

    /// Returns whether other hosts can connect, only to be refused by the gate.
    pub fn is_gated_on_non_loopback_address(&self) -> bool {
        let is_exposed = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
        self.gate.is_some() && self.local_addr().is_ok_and(is_exposed)
    }

    /// Limits the TCP segment size of accepted connections to `bytes`; 0 means no limit.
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

    /// Starts accepting peer or proxy connections until the returned stream is dropped. Handshakes
    /// run concurrently, so a slow client blocks no other. Must be called inside a runtime.
    pub fn start_accepting(
        self,
    ) -> impl Stream<Item = io::Result<IncomingConnection>> + Send + Unpin + 'static {
        let is_for_clients = false;
        let (queue, connections) = RuntimeAcceptQueue::new(Handle::current(), is_for_clients);
        tokio::spawn(self.run_accept_loop(vec![queue]));
        connections
    }

    /// Starts accepting client connections, and returns one stream per runtime. The first runtime
    /// must be the caller's, and gets several connections before the others get any.
    pub fn start_accepting_on_runtimes(self, runtimes: &[Handle]) -> Vec<IncomingConnections> {
        let is_for_clients = true;
        let (queues, streams) = runtimes
            .iter()
            .map(|runtime| RuntimeAcceptQueue::new(runtime.clone(), is_for_clients))
            .unzip();
        tokio::spawn(self.run_accept_loop(queues));
        streams
    }

    async fn run_accept_loop(self, queues: Vec<RuntimeAcceptQueue>) {
        // The runtime for the next connection is chosen before that connection arrives.
        while let Some(queue) = RuntimeAcceptQueue::queue_with_fewest_connections(&queues) {
            let accepted = tokio::select! {
                accepted = self.accept_next_socket_passing_gate() => accepted,
                () = queue.sender.closed() => return,
            };
            let socket = match accepted {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            // At the connection limit, the loop waits here with the accepted socket, and accepts no
            // more until a connection closes.
            let permit = ConnectionPermit {
                _limit_permit: self.acquire_connection_permit().await,
                _runtime_load: Arc::clone(&queue.open_connections),
                is_client: queue.is_for_clients,
            };
            let sender = queue.sender.clone();
            // This call just builds the future. The future runs on the chosen runtime, so that the
            // socket is registered there.
            let handshake = handshake_accepted_connection(
                socket,
                self.tls.clone(),
                self.client_filter.clone(),
                permit,
            );
            queue.runtime.spawn(async move {
                if let Some(connection) = handshake.await {
                    drop(sender.send(Ok(connection)).await);
                }
            });
        }
    }

    /// Accepts a single connection; used while the member is bootstrapping, before the accept loop
    /// starts. The returned future performs the handshake.
    pub async fn accept_one(
        &self,
    ) -> Option<impl Future<Output = Option<IncomingConnection>> + Send + 'static> {
        let socket = self.accept_next_socket_passing_gate().await.ok()?;
        let tls = self.tls.clone();
        let client_filter = None;
        let uncounted_permit = ConnectionPermit {
            _limit_permit: None,
            _runtime_load: Arc::default(),
            is_client: false,
        };
        Some(handshake_accepted_connection(socket, tls, client_filter, uncounted_permit))
    }

    async fn accept_next_socket_passing_gate(&self) -> io::Result<AcceptedSocket> {
        loop {
            match (self.socket.accept().await?, &self.gate) {
                (AcceptedSocket::Tcp(stream), Some(gate)) if !gate.admits(&stream) => {}
                (socket, _) => return Ok(socket),
            }
        }
    }

    /// Waits for a connection permit. Returns `None` if connections are not limited.
    async fn acquire_connection_permit(&self) -> Option<OwnedSemaphorePermit> {
        let permits = self.connection_permits.as_ref()?;
        if permits.available_permits() == 0 {
            tracing::warn!("the maximum number of clients is connected: the next one has to wait");
        }
        Arc::clone(permits).acquire_owned().await.ok()
    }
}

#[derive(Debug)]
enum ListenSocket {
    Tcp(TcpListener),
    /// A Unix socket, whose file permissions decide who may connect.
    Local(UnixListener),
}

impl ListenSocket {
    /// Accepts a connection, and detaches it from the current runtime, so that any runtime can
    /// serve it.
    async fn accept(&self) -> io::Result<AcceptedSocket> {
        match self {
            Self::Tcp(tcp) => {
                let (stream, _) = tcp.accept().await?;
                // Disable Nagle's algorithm, so that responses are sent immediately.
                let _ = stream.set_nodelay(true);
                tcp_keepalive::enable(&stream);
                stream.into_std().map(AcceptedSocket::Tcp)
            }
            Self::Local(socket) => {
                let (stream, _) = socket.accept().await?;
                stream.into_std().map(AcceptedSocket::Local)
            }
        }
    }
}

pub type IncomingConnections = ReceiverStream<io::Result<IncomingConnection>>;

async fn handshake_accepted_connection(
    socket: AcceptedSocket,
    tls: Option<Arc<ReloadingTls>>,
    client_filter: Option<ClientAllowedPredicate>,
    permit: ConnectionPermit,
) -> Option<IncomingConnection> {
    // Read the TLS reload counter before the handshake, so that a reload during the handshake makes
    // the client's certificate be checked again.
    let tls_generation = tls.as_ref().map(|tls| tls.reload_if_due_and_get_reload_count());
    let transport = match wrap_socket_in_tls_if_configured(socket, tls.as_deref()).await {
        // `None` is a failed handshake, which `wrap_socket_in_tls_if_configured` has logged already.
        Ok(transport) => transport?,
        Err(error) => {
            tracing::warn!("cannot serve a connection: {error}");
            return None;
        }
    };

    let remote_info = transport.extract_peer_address_and_cert_name();
    // The TLS files or the allowed users may change while the connection is open. The revalidator
    // notices that at the next read or write.
    let revalidator = match tls.zip(tls_generation) {
        Some((tls, tls_generation)) => build_client_cert_revalidator(
            &transport,
            &remote_info,
            tls,
            tls_generation,
            client_filter,
        ),
        None => None,
    };

    Some(IncomingConnection {
        peer: remote_info,
        revalidator,
        stream: transport.into_boxed_stream(),
        authority_rewriter: AuthorityRewriter::default(),
        permit,
    })
}

/// Keeps the client's certificate, so that it can be checked again later. Returns `None` if the
/// client has none.
fn build_client_cert_revalidator(
    transport: &TransportStream,
    remote_info: &ConnectionPeer,
    tls: Arc<ReloadingTls>,
    tls_generation: u64,
    client_filter: Option<ClientAllowedPredicate>,
) -> Option<ClientCertRevalidator> {
    let chain = transport.peer_cert_chain()?;
    let client = client_filter.map(|filter| {
        let name = remote_info.common_name.clone().unwrap_or_default();
        FilteredClient { identity: ClientCertIdentity::new(name, &chain), filter }
    });
    Some(ClientCertRevalidator {
        tls,
        chain,
        handshake_time: UnixTime::now(),
        generation: tls_generation,
        client,
    })
}

/// Registers the socket with the current runtime, and performs the TLS handshake if `tls` is set
/// and the socket is TCP. A failed handshake is logged, and gives `None`.
async fn wrap_socket_in_tls_if_configured(
    socket: AcceptedSocket,
    tls: Option<&ReloadingTls>,
) -> io::Result<Option<TransportStream>> {
    let stream = match socket {
        AcceptedSocket::Local(socket) => {
            return Ok(Some(TransportStream::Local(UnixStream::from_std(socket)?)));
        }
        AcceptedSocket::Tcp(socket) => TcpStream::from_std(socket)?,
    };
    let Some(tls) = tls else {
        return Ok(Some(TransportStream::Plain(stream)));
    };

    // The address is read now, because the handshake consumes the stream.
    let peer_address = stream.peer_addr();
    match accept_tls_handshake(tls, stream).await {
        Ok(transport) => Ok(Some(transport)),
        Err(error) => {
            let peer_ip = peer_address.map_or("nobody".into(), |address| address.ip().to_string());
            log_rejected_connection(tls, &peer_ip, error);
            Ok(None)
        }
    }
}

fn log_rejected_connection(tls: &ReloadingTls, peer_ip: &str, error: netpipe_base::Error) {
    tls.log_handshake_failure(error.with_prefix(&format!("refused a connection from {peer_ip}")));
}

async fn accept_tls_handshake(
    tls: &ReloadingTls,
    stream: TcpStream,
) -> netpipe_base::Result<TransportStream> {
    let handshake_error = || netpipe_base::Error::failed("the TLS handshake failed");
    let stream = timeout(
        HANDSHAKE_TIMEOUT,
        TlsAcceptor::from(tls.reload_and_get_server_config()).accept(stream),
    )
    .await
    .map_err(|elapsed| handshake_error().with_cause(elapsed))?
    .map_err(|error| handshake_error().with_cause(error))?;

    let (_, session) = stream.get_ref();
    tls.check_allowed_names(session.peer_certificates())?;
    Ok(TransportStream::Tls(Box::new(stream)))
}

pub struct IncomingConnection {
    stream: Box<dyn AsyncByteStream>,
    peer: ConnectionPeer,
    /// Repairs the invalid `:authority` header that etcdctl 3.4 sends, before the HTTP/2 server
    /// sees it.
    authority_rewriter: AuthorityRewriter,
    permit: ConnectionPermit,
    /// Rechecks the client's certificate on each read and write; `None` if the client has no
    /// certificate.
    revalidator: Option<ClientCertRevalidator>,
}

impl IncomingConnection {
    fn revalidate_client_cert(&mut self) -> io::Result<()> {
        self.revalidator.as_mut().map_or(Ok(()), ClientCertRevalidator::revalidate)
    }
}

impl Connected for IncomingConnection {
    type ConnectInfo = ConnectionPeer;

    fn connect_info(&self) -> ConnectionPeer {
        self.peer.clone()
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
        let filled_before = buf.filled().len();
        let result = this.authority_rewriter.poll_read(Pin::new(&mut this.stream), cx, buf);
        if this.permit.is_client {
            stats::CLIENT_BYTES_RECEIVED.add((buf.filled().len() - filled_before) as u64);
        }
        result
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
        this.permit.record_bytes_sent(&written);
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
        this.permit.record_bytes_sent(&written);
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

/// What an open connection counts towards: the connection limit, its runtime's load, and the
/// metrics.
#[derive(Debug)]
struct ConnectionPermit {
    /// The connection's share of the listener's connection limit; `None` without a limit.
    _limit_permit: Option<OwnedSemaphorePermit>,
    _runtime_load: Arc<()>,
    /// Whether the connection's bytes count towards the member's client metrics.
    is_client: bool,
}

impl ConnectionPermit {
    fn record_bytes_sent(&self, written: &Poll<io::Result<usize>>) {
        if self.is_client
            && let Poll::Ready(Ok(bytes)) = written
        {
            stats::CLIENT_BYTES_SENT.add(*bytes as u64);
        }
    }
}

/// A socket that no Tokio runtime has registered, so that it can move to any of them.
enum AcceptedSocket {
    Tcp(std::net::TcpStream),
    Local(std::os::unix::net::UnixStream),
}

struct RuntimeAcceptQueue {
    runtime: Handle,
    sender: mpsc::Sender<io::Result<IncomingConnection>>,
    /// Cloned by each open connection, so that the reference count measures the runtime's load.
    open_connections: Arc<()>,
    /// Whether the bytes of these connections count towards the member's client metrics.
    is_for_clients: bool,
}

impl RuntimeAcceptQueue {
    fn new(runtime: Handle, is_for_clients: bool) -> (Self, IncomingConnections) {
        let (sender, connections) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
        let queue = Self { runtime, sender, open_connections: Arc::default(), is_for_clients };
        (queue, ReceiverStream::new(connections))
    }

    /// Returns the queue with the fewest connections. All queues but the first are counted as
    /// having `MAIN_RUNTIME_EXTRA_CONNECTIONS` more than they do.
    fn queue_with_fewest_connections(queues: &[Self]) -> Option<&Self> {
        let load = |(index, queue): &(usize, &Self)| {
            let handicap = if *index == 0 { 0 } else { MAIN_RUNTIME_EXTRA_CONNECTIONS };
            Arc::strong_count(&queue.open_connections) + handicap
        };
        queues.iter().enumerate().min_by_key(load).map(|(_, queue)| queue)
    }
}

#[derive(Debug)]
enum TransportStream {
    Local(UnixStream),
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// The remote end of a connection; available in the extensions of each request.
#[derive(Debug, Clone, Default)]
pub struct ConnectionPeer {
    pub address: Option<SocketAddr>,
    pub encrypted: bool,
    /// The common name of the client's verified certificate, if it has one.
    pub common_name: Option<Arc<str>>,
}

impl TransportStream {
    fn extract_peer_address_and_cert_name(&self) -> ConnectionPeer {
        match self {
            TransportStream::Local(_) => ConnectionPeer::default(),
            TransportStream::Plain(stream) => {
                ConnectionPeer { address: stream.peer_addr().ok(), ..ConnectionPeer::default() }
            }
            TransportStream::Tls(stream) => {
                let (stream, session) = stream.get_ref();
                // The first certificate of the chain is the client's own.
                let certificate = session.peer_certificates().and_then(<[_]>::first);
                ConnectionPeer {
                    address: stream.peer_addr().ok(),
                    encrypted: true,
                    common_name: certificate.and_then(cert_names::parse_common_name).map(Arc::from),
                }
            }
        }
    }

    fn peer_cert_chain(&self) -> Option<Vec<CertificateDer<'static>>> {
        match self {
            Self::Local(_) | Self::Plain(_) => None,
            Self::Tls(stream) => {
                let (_, session) = stream.get_ref();
                session.peer_certificates().map(Into::into)
            }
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
