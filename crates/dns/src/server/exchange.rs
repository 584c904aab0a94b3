//! One question to one other DNS server.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use crate::sandbox::Sandbox;
use crate::{DATAGRAM, Message, SMALLEST, Upstream, Verdict};
use netpipe_exec::dns::divert::{DOCKERS, FORWARDER};

/// The least time for which a server is heard. A libc with a shorter one takes a late answer during
/// its next attempt.
const HEARD: Duration = Duration::from_secs(5);

/// The time for the whole of a truncated answer, after which a client can still use the part.
const REST: Duration = Duration::from_secs(3);

/// An answer, and what it is worth.
pub type Told = (Verdict, Vec<u8>);

#[derive(Clone, Copy)]
pub struct Peer<'s> {
    pub address: SocketAddr,
    /// Where that address is, unless on the host.
    pub sandbox: Option<&'s Sandbox>,
}

impl Peer<'_> {
    /// The server's answer; none if it is silent or cannot be reached. It has one socket at a time.
    pub async fn ask(self, query: &Message<'_>, options: &Upstream) -> Option<Told> {
        let asked = async {
            let told = self.by_either(query, options).await?;
            // Servers from before EDNS refuse what has it (RFC 6891 section 7).
            if told.0 == Verdict::Misread
                && let Some(plain) = query.without_edns()
            {
                return self.by_either(&Message::parse(&plain)?, options).await;
            }
            Some(told)
        };
        timeout(options.timeout.max(HEARD), asked).await.ok()?
    }

    /// Asks as the host does, however the client has asked: by UDP, and by TCP for what that cannot carry.
    async fn by_either(self, query: &Message<'_>, options: &Upstream) -> Option<Told> {
        if options.only_tcp || query.bytes().len() > SMALLEST {
            return self.by_tcp(query).await.ok();
        }
        match self.by_udp(query, options).await {
            Ok(part @ (Verdict::Truncated, _)) => match timeout(REST, self.by_tcp(query)).await {
                Ok(Ok(whole)) if whole.0 > part.0 => Some(whole),
                _ => Some(part),
            },
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.by_tcp(query).await.ok()
            }
            told => told.ok(),
        }
    }

    fn open<T: Send>(self, socket: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match self.sandbox {
            Some(sandbox) => sandbox.run(socket).ok_or(ErrorKind::NotFound)?,
            None => socket(),
        }
    }

    /// In a container, only this source reaches Docker's server and is not diverted to netpipe.
    fn source(self) -> SocketAddr {
        let ip = match self.address.ip() {
            DOCKERS if self.sandbox.is_some() => FORWARDER,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, 0)
    }

    /// Docker's server is asked at its own port, because its rules for port 53 may be removed.
    fn destination(self, by_tcp: bool) -> SocketAddr {
        let dockers = self.sandbox.filter(|_| self.address.ip() == DOCKERS);
        let ports = dockers.and_then(Sandbox::dockers_ports);
        ports.map_or(self.address, |it| (DOCKERS, it[usize::from(by_tcp)]).into())
    }

    /// A socket of its own has a port that the kernel picks at random, and hears only this server.
    async fn by_udp(self, query: &Message<'_>, options: &Upstream) -> io::Result<Told> {
        let socket = self.open(|| std::net::UdpSocket::bind(self.source()))?;
        socket.connect(self.destination(false))?;
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket)?;
        let mut received = vec![0; DATAGRAM];
        for attempt in 1..=options.attempts {
            socket.send(query.bytes()).await?;
            let heard = async {
                loop {
                    let length = socket.recv(&mut received).await?;
                    if let Some(told) = query.accept(&received[..length]) {
                        return Ok(told);
                    }
                }
            };
            if attempt == options.attempts {
                return heard.await;
            }
            if let Ok(told) = timeout(options.timeout / options.attempts, heard).await {
                return told;
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    async fn by_tcp(self, query: &Message<'_>) -> io::Result<Told> {
        let socket = self.open(|| match self.address {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        })?;
        socket.bind(self.source())?;
        let mut stream = socket.connect(self.destination(true)).await?;
        send(&mut stream, query.bytes()).await?;
        loop {
            if let Some(told) = query.accept(&receive(&mut stream, u16::MAX.into()).await?) {
                return Ok(told);
            }
        }
    }
}

/// One message by TCP (RFC 1035 section 4.2.2).
pub async fn receive(stream: &mut (impl AsyncRead + Unpin), most: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > most {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&length.to_be_bytes(), message].concat();
    stream.write_all(&framed).await
}
