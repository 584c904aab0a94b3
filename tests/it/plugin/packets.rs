//! Probes that report the source address that a server sees.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crate::support::Namespaces;

const LONGEST: Duration = Duration::from_secs(50);

/// Connects to `address`, which must lead to that port in `to`. Returns the client as the server sees it.
#[track_caller]
pub fn probe_tcp_source_ip(
    from: &Namespaces,
    address: &str,
    (to, port): (&Namespaces, u16),
) -> String {
    let listener = to.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)));
    let listener = listener.unwrap();
    let end: SocketAddr = address.parse().unwrap();
    let start = Instant::now();
    // Addresses of IPv6 are tentative at first.
    let _client = loop {
        match from.run(|| TcpStream::connect_timeout(&end, Duration::from_secs(5))) {
            Ok(client) => break client,
            Err(error) => assert!(start.elapsed() < LONGEST, "{address}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    listener.accept().unwrap().1.ip().to_canonical().to_string()
}

/// Like `probe_tcp_source_ip`, for an IPv4 datagram and its reply.
#[track_caller]
pub fn probe_udp_source_ip(
    from: &Namespaces,
    address: &str,
    (to, port): (&Namespaces, u16),
) -> String {
    let bind = |port| UdpSocket::bind((IpAddr::from([0; 4]), port)).unwrap();
    let (server, client) = (to.run(|| bind(port)), from.run(|| bind(0)));
    for socket in [&server, &client] {
        socket.set_read_timeout(Some(LONGEST)).unwrap();
    }
    client.connect(address).unwrap();
    client.send(b"?").unwrap();
    let (_, peer) = server.recv_from(&mut [0]).expect(address);
    server.send_to(b"!", peer).unwrap();
    client.recv(&mut [0]).expect(address);
    peer.ip().to_string()
}
