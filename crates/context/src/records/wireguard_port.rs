//! Finds a UDP port for a host's WireGuard link. A VPN may already have the usual one.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::ops::RangeInclusive;

use netpipe_spec::{PortMapping, PortProtocol};

const MAX_ATTEMPTS: usize = 64;

/// Returns the first of `candidates` that neither a socket nor a `published` port uses.
pub fn find_free(candidates: RangeInclusive<u16>, published: &[&PortMapping]) -> Option<u16> {
    candidates.take(MAX_ATTEMPTS).find(|&port| !is_udp_port_taken(port, published))
}

fn is_udp_port_taken(port: u16, published: &[&PortMapping]) -> bool {
    // Published ports are NAT rules, and have no socket while the agent is stopped.
    for mapping in published {
        if mapping.protocol == PortProtocol::Udp && mapping.host_ports().contains(&port) {
            return true;
        }
    }

    // Test both address families, because WireGuard binds its port in both.
    let is_bound = |ip: IpAddr| {
        UdpSocket::bind((ip, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    is_bound(Ipv4Addr::UNSPECIFIED.into()) || is_bound(Ipv6Addr::UNSPECIFIED.into())
}
