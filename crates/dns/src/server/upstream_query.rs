//! Sends one query to one upstream DNS server, much as libc does: UDP first, repeated as often as
//! the host's `resolv.conf` says, and TCP if the response is truncated.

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

/// The minimum time to wait for a server's response. A libc with a shorter timeout accepts a late
/// response during its next attempt.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the full response over TCP after a truncated UDP response. After that time,
/// the client can still use the truncated response.
const TCP_FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);

pub type UpstreamResponse = (UpstreamResponseQuality, Vec<u8>);

#[derive(Clone, Copy)]
pub struct UpstreamServer<'s> {
    pub address: SocketAddr,
    /// The namespace from which the server is queried. `None` means the host's.
    pub netns: Option<&'s ServersQueriedInsideNetns>,
}

impl UpstreamServer<'_> {
    /// Returns the server's response, or `None` if it times out or is unreachable. Uses at most one
    /// socket at a time.
    pub async fn query(
        self,
        query: &DnsMessage<'_>,
        options: &UpstreamDnsConfig,
    ) -> Option<UpstreamResponse> {
        let exchange = async {
            let response = self.query_with_tcp_fallback(query, options).await?;
            let (quality, _) = &response;
            // Retry without EDNS, which old servers reject (RFC 6891 section 7).
            if *quality == UpstreamResponseQuality::NotUnderstood
                && let Some(plain) = query.copy_without_edns()
            {
                return self.query_with_tcp_fallback(&DnsMessage::parse(&plain)?, options).await;
            }
            Some(response)
        };

        timeout(options.timeout.max(MIN_RESPONSE_TIMEOUT), exchange).await.ok()?
    }

    /// Queries the server as the host would, whichever transport the client used: over UDP, and
    /// over TCP if a message is too large for UDP, the server refuses UDP, or the host's options
    /// demand TCP.
    async fn query_with_tcp_fallback(
        self,
        query: &DnsMessage<'_>,
        options: &UpstreamDnsConfig,
    ) -> Option<UpstreamResponse> {
        if options.only_tcp || query.bytes().len() > MAX_PLAIN_UDP_BYTES {
            return self.query_over_tcp(query).await.ok();
        }

        match self.query_over_udp(query, options).await {
            Ok(truncated @ (UpstreamResponseQuality::Truncated, _)) => {
                match timeout(TCP_FALLBACK_TIMEOUT, self.query_over_tcp(query)).await {
                    Ok(Ok(full)) if full.0 > truncated.0 => Some(full),
                    _ => Some(truncated),
                }
            }
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.query_over_tcp(query).await.ok()
            }
            response => response.ok(),
        }
    }

    fn open_socket_in_netns<T: Send>(
        self,
        socket: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        match self.netns {
            Some(netns) => netns.run_in_netns(socket).ok_or(ErrorKind::NotFound)?,
            None => socket(),
        }
    }

    /// Returns the source address for the query. In a container, only queries from
    /// `FORWARDER_SOURCE_IP` reach Docker's DNS server without being redirected to netpipe.
    fn source_address(self) -> SocketAddr {
        let ip = match self.address.ip() {
            DOCKER_DNS_IP if self.netns.is_some() => FORWARDER_SOURCE_IP,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, 0)
    }

    /// Returns the address to query. Docker's DNS server is queried on its real port, because its
    /// NAT rules for port 53 may have been removed.
    fn destination_address(self, by_tcp: bool) -> SocketAddr {
        let docker_netns = self.netns.filter(|_| self.address.ip() == DOCKER_DNS_IP);
        let ports =
            docker_netns.and_then(ServersQueriedInsideNetns::repair_nat_or_get_docker_ports);
        ports.map_or(self.address, |ports| (DOCKER_DNS_IP, ports[usize::from(by_tcp)]).into())
    }

    /// Sends the query from a new connected UDP socket, which has a random source port and receives
    /// only from this server.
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
            let receive = async {
                loop {
                    let length = socket.recv(&mut received).await?;
                    if let Some(response) = query.validate_response(&received[..length]) {
                        return Ok(response);
                    }
                }
            };
            // The last attempt has no timeout of its own. The overall timeout in
            // `UpstreamServer::query` ends it.
            if attempt == options.attempts {
                return receive.await;
            }
            if let Ok(response) = timeout(options.timeout / options.attempts, receive).await {
                return response;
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
            let message = read_tcp_message(&mut stream, u16::MAX.into()).await?;
            if let Some(response) = query.validate_response(&message) {
                return Ok(response);
            }
        }
    }
}

/// Reads one length-prefixed DNS message of at most `max_length` bytes from a TCP stream (RFC 1035
/// section 4.2.2).
pub async fn read_tcp_message(
    stream: &mut (impl AsyncRead + Unpin),
    max_length: usize,
) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max_length {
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
