//! Tests whether a TCP port accepts connections.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};

use super::REPLY_TIMEOUT;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpProbeResult {
    Accepted,
    Refused,
    /// The attempt timed out, or failed in any way other than a refusal.
    NoReply,
}

/// How many SYN packets [`probe_tcp_port`] sends if there is no reply: the kernel retransmits the
/// first SYN after one second.
pub const TCP_PROBE_SYN_COUNT: u64 = 2;

pub fn probe_tcp_port(destination: SocketAddr) -> TcpProbeResult {
    match TcpStream::connect_timeout(&destination, REPLY_TIMEOUT * 3) {
        Ok(_) => TcpProbeResult::Accepted,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => TcpProbeResult::Refused,
        Err(_) => TcpProbeResult::NoReply,
    }
}

#[cfg(test)]
mod tests {
    use super::{TcpProbeResult, probe_tcp_port};
    use std::net::{Ipv4Addr, TcpListener};

    #[test]
    fn connections_are_told_apart() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(probe_tcp_port(address), TcpProbeResult::Accepted);

        drop(listener);
        assert_eq!(probe_tcp_port(address), TcpProbeResult::Refused);
    }
}
