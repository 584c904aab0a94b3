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

use super::authority::Requests;
use super::standing::{Client, Standing, Welcome};
use super::{Opened, Tls, names, silence};
use crate::figures;

const HANDSHAKE: Duration = Duration::from_secs(10);

/// After how many seconds of silence a host is asked whether it is there, and how often again; the
/// kernel gives it up after nine times (etcd: `keepAliveConn`).
const ALIVE: u32 = 30;

/// So many connections more than others has the first runtime: where few clients wait, to hand
/// their requests from thread to thread takes longer than to serve them.
const FEW: usize = 8;

/// How long nothing is accepted after that failed, as where there are no more descriptors.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    tls: Option<Arc<Tls>>,
    places: Option<Arc<Semaphore>>,
    welcome: Option<Welcome>,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpListener),
    /// On this host alone, for whom the file system lets in.
    Local(UnixListener),
}

pub type Connections = ReceiverStream<io::Result<Connection>>;

pub struct Connection {
    stream: Box<dyn Opened>,
    peer: PeerInfo,
    requests: Requests,
    place: Place,
    /// None if the other side has no certificate.
    standing: Option<Standing>,
}

impl Connection {
    fn check(&mut self) -> io::Result<()> {
        self.standing.as_mut().map_or(Ok(()), Standing::check)
    }
}

/// The resources of an open connection.
#[derive(Debug)]
struct Place {
    /// One of those that there may be at once.
    _bounded: Option<OwnedSemaphorePermit>,
    /// One of its lane's.
    _lane: Arc<()>,
    /// Whether it is a client's, whose bytes are counted.
    is_clients: bool,
}

impl Place {
    fn note(&self, written: &Poll<io::Result<usize>>) {
        if let (true, Poll::Ready(Ok(bytes))) = (self.is_clients, written) {
            figures::SENT.add(*bytes as u64);
        }
    }
}

enum Accepted {
    Tcp(std::net::TcpStream),
    Local(std::os::unix::net::UnixStream),
}

/// A runtime that serves connections, and the way there.
struct Lane {
    runtime: Handle,
    ready: mpsc::Sender<io::Result<Connection>>,
    /// Held by each connection that is open.
    open: Arc<()>,
    is_for_clients: bool,
}

#[derive(Debug)]
enum Way {
    Local(UnixStream),
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// The other end of a connection; in the extensions of each request on it.
#[derive(Debug, Clone, Default)]
pub struct PeerInfo {
    pub address: Option<SocketAddr>,
    pub encrypted: bool,
    /// The common name of its certificate, if it has one: the handshake checked it.
    pub common_name: Option<Arc<str>>,
}

impl Listener {
    pub fn new(tcp: TcpListener, tls: Option<Arc<Tls>>) -> Self {
        // Accepted connections inherit the listener's options (Linux: `inet_csk_clone_lock`).
        // Without them the connection of a host that lost its power would stay for good.
        let _ = setsockopt(&tcp, sockopt::KeepAlive, &true);
        let _ = setsockopt(&tcp, sockopt::TcpKeepIdle, &ALIVE);
        let _ = setsockopt(&tcp, sockopt::TcpKeepInterval, &ALIVE);
        Self {
            socket: Socket::Tcp(tcp),
            tls,
            places: None,
            welcome: None,
        }
    }

    pub fn local(socket: UnixListener) -> Self {
        Self {
            socket: Socket::Local(socket),
            tls: None,
            places: None,
            welcome: None,
        }
    }

    /// Has each connection take one of these places while it is open; without one it waits.
    pub fn within(self, places: &Arc<Semaphore>) -> Self {
        let places = Some(Arc::clone(places));
        Self { places, ..self }
    }

    /// Ends the connections of clients as soon as their certificates are not welcome.
    pub fn only(self, welcome: Option<Welcome>) -> Self {
        Self { welcome, ..self }
    }

    /// Limits the segments of both sides, unless `bytes` is 0.
    pub fn limit_segments(&self, bytes: u32) -> io::Result<()> {
        match &self.socket {
            Socket::Tcp(tcp) if bytes > 0 => Ok(setsockopt(tcp, sockopt::TcpMaxSeg, &bytes)?),
            _ => Ok(()),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.socket {
            Socket::Tcp(tcp) => tcp.local_addr(),
            Socket::Local(_) => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }

    /// Accepts until the stream is dropped. A handshake that is slow or fails holds nobody up.
    /// To be called within a runtime.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> + Send + Unpin + 'static {
        let (lane, connections) = Lane::new(Handle::current(), false);
        tokio::spawn(self.accept(vec![lane]));
        connections
    }

    /// The same of clients, for several runtimes: each has a stream of its own, to be served there. The first
    /// is the one that this is called in, and has a few connections before others get any.
    pub fn spread(self, runtimes: &[Handle]) -> Vec<Connections> {
        let lanes = runtimes
            .iter()
            .cloned()
            .map(|runtime| Lane::new(runtime, true));
        let (lanes, streams) = lanes.unzip();
        tokio::spawn(self.accept(lanes));
        streams
    }

    async fn accept(self, lanes: Vec<Lane>) {
        while let Some(lane) = Lane::idlest(&lanes) {
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                () = lane.ready.closed() => return,
            };
            let socket = match accepted {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let place = Place {
                _bounded: self.place().await,
                _lane: Arc::clone(&lane.open),
                is_clients: lane.is_for_clients,
            };
            let ready = lane.ready.clone();
            let served = hand_on(socket, self.tls.clone(), self.welcome.clone(), place, ready);
            lane.runtime.spawn(served);
        }
    }

    /// The next connection, for whoever does not serve yet; it is one once its handshake is done.
    pub async fn next(&self) -> Option<impl Future<Output = Option<Connection>> + Send + 'static> {
        let socket = self.socket.accept().await.ok()?;
        let tls = self.tls.clone();
        let (ready, mut connections) = mpsc::channel(1);
        let place = Place {
            _bounded: None,
            _lane: Arc::default(),
            is_clients: false,
        };
        Some(async move {
            hand_on(socket, tls, None, place, ready).await;
            connections.recv().await?.ok()
        })
    }

    /// A place for a connection, once there is one.
    async fn place(&self) -> Option<OwnedSemaphorePermit> {
        let places = self.places.as_ref()?;
        if places.available_permits() == 0 {
            tracing::warn!("the maximum number of clients is connected: the next one has to wait");
        }
        Arc::clone(places).acquire_owned().await.ok()
    }
}

impl Socket {
    /// Accepts a connection, which belongs to no runtime yet.
    async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Tcp(tcp) => {
                let (stream, _) = tcp.accept().await?;
                // A request is answered as soon as it can be, not when more fills the packet.
                let _ = stream.set_nodelay(true);
                silence::notice(&stream);
                stream.into_std().map(Accepted::Tcp)
            }
            Self::Local(socket) => socket.accept().await?.0.into_std().map(Accepted::Local),
        }
    }
}

impl Lane {
    fn new(runtime: Handle, is_for_clients: bool) -> (Self, Connections) {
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
    fn idlest(lanes: &[Self]) -> Option<&Self> {
        let load = |(number, lane): &(usize, &Self)| {
            let spared = if *number == 0 { 0 } else { FEW };
            Arc::strong_count(&lane.open) + spared
        };
        let idlest = lanes.iter().enumerate().min_by_key(load);
        idlest.map(|(_, lane)| lane)
    }
}

/// Makes a connection one of the runtime that this runs in, with TLS if it is to have that, and
/// hands it on.
async fn hand_on(
    socket: Accepted,
    tls: Option<Arc<Tls>>,
    welcome: Option<Welcome>,
    place: Place,
    ready: mpsc::Sender<io::Result<Connection>>,
) {
    // Read before the handshake, so that a reload during it counts.
    let edition = tls.as_ref().map(|tls| tls.edition());
    let way = match (socket, tls.clone()) {
        (Accepted::Local(socket), _) => UnixStream::from_std(socket).map(Way::Local),
        (Accepted::Tcp(socket), None) => TcpStream::from_std(socket).map(Way::Plain),
        (Accepted::Tcp(socket), Some(tls)) => match TcpStream::from_std(socket) {
            Ok(stream) => {
                let from = stream.peer_addr();
                match shake_hands(&tls, stream).await {
                    Ok(way) => Ok(way),
                    Err(error) => {
                        let from = from.map_or("nobody".into(), |from| from.ip().to_string());
                        return tell_refused(&tls, &from, error);
                    }
                }
            }
            Err(error) => Err(error),
        },
    };
    match way {
        Ok(way) => {
            let peer = way.peer();
            let standing = tls
                .zip(edition)
                .zip(way.chain())
                .map(|((tls, edition), chain)| Standing {
                    client: welcome.map(|it| {
                        (
                            Client::new(peer.common_name.clone().unwrap_or_default(), &chain),
                            it,
                        )
                    }),
                    tls,
                    chain,
                    since: UnixTime::now(),
                    edition,
                });
            let connection = Connection {
                peer,
                standing,
                stream: way.stream(),
                requests: Requests::default(),
                place,
            };
            drop(ready.send(Ok(connection)).await);
        }
        Err(error) => tracing::warn!("cannot serve a connection: {error}"),
    }
}

fn tell_refused(tls: &Tls, from: &str, why: netpipe_base::Error) {
    tls.told(why.while_doing(&format!("refused a connection from {from}")));
}

async fn shake_hands(tls: &Tls, stream: TcpStream) -> netpipe_base::Result<Way> {
    let failed = || netpipe_base::Error::failed("the TLS handshake failed");
    let stream = timeout(HANDSHAKE, TlsAcceptor::from(tls.server()).accept(stream))
        .await
        .map_err(|slow| failed().because(slow))?
        .map_err(|error| failed().because(error))?;
    tls.allows(stream.get_ref().1.peer_certificates())?;
    Ok(Way::Tls(Box::new(stream)))
}

impl Connected for Connection {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.peer.clone()
    }
}

impl Way {
    fn peer(&self) -> PeerInfo {
        match self {
            Way::Local(_) => PeerInfo::default(),
            Way::Plain(stream) => PeerInfo {
                address: stream.peer_addr().ok(),
                ..PeerInfo::default()
            },
            Way::Tls(stream) => {
                let (stream, session) = stream.get_ref();
                let certificate = session.peer_certificates().and_then(<[_]>::first);
                PeerInfo {
                    address: stream.peer_addr().ok(),
                    encrypted: true,
                    common_name: certificate.and_then(names::common_name).map(Arc::from),
                }
            }
        }
    }

    fn chain(&self) -> Option<Vec<CertificateDer<'static>>> {
        match self {
            Self::Local(_) | Self::Plain(_) => None,
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().map(Into::into),
        }
    }

    fn stream(self) -> Box<dyn Opened> {
        match self {
            Self::Local(stream) => Box::new(stream),
            Self::Plain(stream) => Box::new(stream),
            Self::Tls(stream) => stream,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check()?;
        let before = buf.filled().len();
        let read = this.requests.poll_read(Pin::new(&mut this.stream), cx, buf);
        if this.place.is_clients {
            figures::RECEIVED.add((buf.filled().len() - before) as u64);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check()?;
        let written = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.place.note(&written);
        written
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check()?;
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.place.note(&written);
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
