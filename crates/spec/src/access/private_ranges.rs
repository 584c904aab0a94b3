//! The addresses that `lan` means in an access list.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

/// The private address ranges of RFC 1918, RFC 6598 and RFC 4193.
pub const PRIVATE_SUBNETS: [(IpAddr, u8); 5] = [
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

pub fn is_private_address(ip: IpAddr) -> bool {
    PRIVATE_SUBNETS
        .into_iter()
        .any(|(base, length)| IpNetwork::new(base, length).is_ok_and(|subnet| subnet.contains(ip)))
}
