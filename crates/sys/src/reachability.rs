//! Tests whether an address is reachable from the calling thread's namespace, by sending packets.
//!
//! Correct configuration does not prove that packets arrive, because a firewall or a small MTU can
//! stop them. The probes use sockets directly, so no `ping` program has to be installed.

mod ping;
mod tcp;
mod tunnel;

pub use ping::{
    ECHO_ATTEMPTS, answers_ping, answers_ping_from_source_ip, find_path_mtu,
    ip_and_icmp_header_bytes, measure_loss_percent, measure_unfragmented_rtt, own_echo_id,
    ping_all_and_collect_reply_ttls,
};
pub use tcp::{TCP_PROBE_SYN_COUNT, TcpProbeResult, probe_tcp_port};
pub use tunnel::{TunnelProbeIcmpError, probe_tunnel_for_icmp_error};

use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{AddressFamily, MsgFlags, SockProtocol, recv, setsockopt};
use nix::sys::time::{TimeVal, TimeValLike};

// Header sizes and offsets (RFC 791, RFC 8200, RFC 792). The IPv4 size is without options.
const IPV4_HEADER_BYTES: usize = 20;
const IPV4_TTL_OFFSET: usize = 8;
const IPV4_SOURCE_OFFSET: usize = 12;
const IPV4_DESTINATION_OFFSET: usize = 16;
const IPV6_HEADER_BYTES: usize = 40;
const IPV6_DESTINATION_OFFSET: usize = 24;
const ICMP_HEADER_BYTES: usize = 8;
const ICMP_ECHO_ID_OFFSET: usize = 4;

// ICMP types (RFC 792, RFC 4443).
const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_UNREACHABLE: u8 = 3;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_UNREACHABLE: u8 = 1;
const ICMPV6_PARAMETER_PROBLEM: u8 = 4;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

const REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// Waits for the first packet for which `matcher` returns a value.
fn wait_for_matching_packet<T>(
    socket: &OwnedFd,
    timeout: Duration,
    matcher: impl Fn(&[u8]) -> Option<T>,
) -> nix::Result<T> {
    let deadline = Instant::now() + timeout;
    let mut buffer = [0; 128];
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(Errno::ETIMEDOUT);
        }

        // A timeout of zero would mean "wait for ever", so wait at least one microsecond.
        let receive_timeout = TimeVal::microseconds(remaining.as_micros().max(1) as i64);
        setsockopt(socket, ReceiveTimeout, &receive_timeout)?;
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        if let Some(matched) = matcher(&buffer[..length]) {
            return Ok(matched);
        }
    }
}

fn icmp_family_and_protocol(ip: IpAddr) -> (AddressFamily, SockProtocol) {
    match ip {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    }
}
