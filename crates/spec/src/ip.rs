//! Parsers for plain IP addresses, subnets and prefix lengths, shared by options and file formats.
//! A guessed prefix length is offered in a hint, but never applied.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, ip_mask_to_prefix};

use crate::{invalid_value_error, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// Parses an IP address without a prefix length.
pub fn parse_ip(text: &str) -> Result<IpAddr> {
    text.parse().map_err(|_| {
        // For `10.0.0.1/24`, the hint suggests dropping the prefix length. For `10.0.0.0/24` that
        // would be bad advice, because `10.0.0.0` names a subnet and not a host.
        let bare_ip = text.split_once('/').and_then(|(ip, _)| ip.parse::<IpAddr>().ok());
        let hint = match bare_ip {
            Some(ip) if !looks_like_subnet_base_address(ip) => {
                format!("it takes no prefix length here: write {ip}")
            }
            _ => "write it as 10.0.0.1 or fd00::1".to_owned(),
        };
        invalid_value_error(text, "an IP address", hint)
    })
}

/// Parses a subnet. The prefix length is required, because a bare address is not a subnet.
pub fn parse_subnet(text: &str) -> Result<IpNetwork> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        let guessed_subnet = guess_subnet_of_bare_ip(ip);
        let network = guessed_subnet.network();
        let length = guessed_subnet.prefix();
        return Err(Error::usage(format!("`{ip}` has no prefix length, so it is not a subnet"))
            .with_hint(format!("write {network}/{length}")));
    }

    let network = text.split_once('/').and_then(|(ip, length)| {
        let ip = ip.parse().ok()?;
        IpNetwork::new(ip, parse_prefix_length(ip, length)?).ok()
    });
    network.ok_or_else(|| {
        invalid_value_error(text, "a subnet", "write it as 10.0.0.0/24 or fd00::/64")
    })
}

/// Parses a route destination: a subnet, or a host address, which needs no prefix length. A bare
/// address that looks like a subnet, such as `10.1.0.0`, is rejected.
pub fn parse_subnet_or_host_destination(text: &str) -> Result<IpNetwork> {
    match text.parse::<IpAddr>() {
        Ok(ip) if !looks_like_subnet_base_address(ip) => Ok(ip.into()),
        _ => parse_subnet(text),
    }
}

/// Returns `0.0.0.0/0` or `::/0`, the default route's destination in the address family of
/// `family`.
pub fn default_route_prefix(family: IpAddr) -> IpNetwork {
    let unspecified: IpAddr = match family {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    IpNetwork::new(unspecified, 0).unwrap_or_else(|_| unspecified.into())
}

/// Parses a prefix length, written as a number or, for IPv4, as a netmask.
pub(super) fn parse_prefix_length(ip: IpAddr, text: &str) -> Option<u8> {
    match text.parse::<Ipv4Addr>() {
        Ok(mask) if ip.is_ipv4() => ip_mask_to_prefix(mask.into()).ok(),
        _ => parse_digits_only_number(text)
            .filter(|number| text.len() <= 3 && *number <= max_prefix_length(ip)),
    }
}

pub(super) fn max_prefix_length(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Returns whether `ip` is an IPv6 link-local address. A router is reachable at its link-local
/// address from any subnet on the link (RFC 4861 section 4.2).
pub(super) fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns whether `ip` ends in a zero octet (IPv4) or in 64 zero bits (IPv6), as the address of a
/// subnet such as `10.1.0.0` does.
fn looks_like_subnet_base_address(ip: IpAddr) -> bool {
    ip == guess_subnet_of_bare_ip(ip).network()
}

/// Guesses the subnet that a user means by an address without a prefix length: a /8 or /16 if an
/// IPv4 address ends in three or two zero octets, otherwise a /24, and a /64 for IPv6.
fn guess_subnet_of_bare_ip(ip: IpAddr) -> IpNetwork {
    let length = match ip {
        _ if ip.is_unspecified() => 0,
        IpAddr::V4(v4) => match v4.octets() {
            [_, 0, 0, 0] => 8,
            [_, _, 0, 0] => 16,
            _ => 24,
        },
        IpAddr::V6(_) => 64,
    };
    IpNetwork::new(ip, length).unwrap_or_else(|_| ip.into())
}
