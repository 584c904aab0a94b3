//! One question to one other DNS server.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::{
    DnsMessage, MAX_EDNS_UDP_BYTES, MAX_PLAIN_UDP_BYTES, UpstreamDnsConfig, UpstreamResponseQuality,
};
use netpipe_exec::dns::divert::{DOCKER_DNS_IP, FORWARDER_SOURCE_IP};

/// The least time for which a server is heard. A libc with a shorter one takes a late answer during
/// its next attempt.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for the whole of a truncated answer, after which a client can still use the part.
const TCP_FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);

/// An answer, and what it is worth.
pub type UpstreamResponse = (UpstreamResponseQuality, Vec<u8>);

#[derive(Clone, Copy)]
pub struct UpstreamServer<'s> {
    pub address: SocketAddr,
    /// Where that address is, unless on the host.
    pub sandbox: Option<&'s ServersQueriedInsideNetns>,
}

impl UpstreamServer<'_> {
    /// The server's answer; none if it is silent or cannot be reached. It has one socket at a time.
    pub async fn query(
        self,
        query: &DnsMessage<'_>,
        options: &UpstreamDnsConfig,
    ) -> Option<UpstreamResponse> {
        let asked = async {
            let told = self.query_with_tcp_fallback(query, options).await?;
            // Servers from before EDNS refuse what has it (RFC 6891 section 7).
            if told.0 == UpstreamResponseQuality::Misread
                && let Some(plain) = query.copy_without_edns()
            {
                return self
                    .query_with_tcp_fallback(&DnsMessage::parse(&plain)?, options)
                    .await;
            }
            Some(told)
        };
        timeout(options.timeout.max(MIN_RESPONSE_TIMEOUT), asked)
            .await
            .ok()?
    }

    /// Asks as the host does, however the client has asked: by UDP, and by TCP for what that cannot carry.
    async fn query_with_tcp_fallback(
        self,
        query: &DnsMessage<'_>,
        options: &UpstreamDnsConfig,
    ) -> Option<UpstreamResponse> {
        if options.only_tcp || query.bytes().len() > MAX_PLAIN_UDP_BYTES {
            return self.query_over_tcp(query).await.ok();
        }
        match self.query_over_udp(query, options).await {
            Ok(part @ (UpstreamResponseQuality::Truncated, _)) => {
                match timeout(TCP_FALLBACK_TIMEOUT, self.query_over_tcp(query)).await {
                    Ok(Ok(whole)) if whole.0 > part.0 => Some(whole),
                    _ => Some(part),
                }
            }
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.query_over_tcp(query).await.ok()
            }
            told => told.ok(),
        }
    }

    fn open_socket_in_netns<T: Send>(
        self,
        socket: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        match self.sandbox {
            Some(sandbox) => sandbox.run_in_netns(socket).ok_or(ErrorKind::NotFound)?,
            None => socket(),
        }
    }

    /// In a container, only this source reaches Docker's server and is not diverted to netpipe.
    fn source_address(self) -> SocketAddr {
        let ip = match self.address.ip() {
            DOCKER_DNS_IP if self.sandbox.is_some() => FORWARDER_SOURCE_IP,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, 0)
    }

    /// Docker's server is asked at its own port, because its rules for port 53 may be removed.
    fn destination_address(self, by_tcp: bool) -> SocketAddr {
        let dockers = self.sandbox.filter(|_| self.address.ip() == DOCKER_DNS_IP);
        let ports = dockers.and_then(ServersQueriedInsideNetns::repair_nat_or_get_docker_ports);
        ports.map_or(self.address, |it| {
            (DOCKER_DNS_IP, it[usize::from(by_tcp)]).into()
        })
    }

    /// A socket of its own has a port that the kernel picks at random, and hears only this server.
    async fn query_over_udp(
        self,
        query: &DnsMessage<'_>,
        options: &UpstreamDnsConfig,
    ) -> io::Result<UpstreamResponse> {
        let socket =
            self.open_socket_in_netns(|| std::net::UdpSocket::bind(self.source_address()))?;
        socket.connect(self.destination_address(false))?;
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket)?;
        let mut received = vec![0; MAX_EDNS_UDP_BYTES];
        for attempt in 1..=options.attempts {
            socket.send(query.bytes()).await?;
            let heard = async {
                loop {
                    let length = socket.recv(&mut received).await?;
                    if let Some(told) = query.validate_response(&received[..length]) {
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

    async fn query_over_tcp(self, query: &DnsMessage<'_>) -> io::Result<UpstreamResponse> {
        let socket = self.open_socket_in_netns(|| match self.address {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        })?;
        socket.bind(self.source_address())?;
        let mut stream = socket.connect(self.destination_address(true)).await?;
        write_tcp_message(&mut stream, query.bytes()).await?;
        loop {
            if let Some(told) =
                query.validate_response(&read_tcp_message(&mut stream, u16::MAX.into()).await?)
            {
                return Ok(told);
            }
        }
    }
}

/// One message by TCP (RFC 1035 section 4.2.2).
pub async fn read_tcp_message(
    stream: &mut (impl AsyncRead + Unpin),
    most: usize,
) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > most {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write_tcp_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&length.to_be_bytes(), message].concat();
    stream.write_all(&framed).await
}
