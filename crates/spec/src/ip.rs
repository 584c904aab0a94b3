//! Addresses, subnets and prefix lengths by themselves, in the forms that people and programs
//! write them. Every place that takes one reads it here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, ip_mask_to_prefix};

use crate::{invalid_value_error, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// An address without a prefix length.
///
/// # Errors
/// A usage error that shows how it is written.
pub fn parse_ip(text: &str) -> Result<IpAddr> {
    text.parse().map_err(|_| {
        let bare = text.split_once('/').and_then(|(ip, _)| ip.parse().ok());
        let hint = match bare.filter(|ip: &IpAddr| *ip != guess_subnet_of_bare_ip(*ip).network()) {
            Some(ip) => format!("it takes no prefix length here: write {ip}"),
            None => "write it as 10.0.0.1 or fd00::1".to_owned(),
        };
        invalid_value_error(text, "an IP address", hint)
    })
}

/// A subnet with its prefix length: none is assumed, for a lone address is no subnet.
///
/// # Errors
/// A usage error that shows how it is written.
pub fn parse_subnet(text: &str) -> Result<IpNetwork> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        let likely = guess_subnet_of_bare_ip(ip);
        let network = likely.network();
        let length = likely.prefix();
        return Err(Error::usage(format!(
            "`{ip}` has no prefix length, so it is not a subnet"
        ))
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

/// Where a route leads: a subnet, or a host, which needs no prefix length.
///
/// # Errors
/// A usage error that shows how it is written.
pub fn parse_subnet_or_host_destination(text: &str) -> Result<IpNetwork> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip != guess_subnet_of_bare_ip(ip).network() => Ok(ip.into()),
        _ => parse_subnet(text),
    }
}

/// The destination of a default route in the family of an address.
pub fn default_route_prefix(family: IpAddr) -> IpNetwork {
    let any: IpAddr = match family {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    IpNetwork::new(any, 0).unwrap_or_else(|_| any.into())
}

/// The length of a prefix: its number, or the netmask of IPv4 that stands for it.
pub(super) fn parse_prefix_length(ip: IpAddr, text: &str) -> Option<u8> {
    match text.parse::<Ipv4Addr>() {
        Ok(mask) if ip.is_ipv4() => ip_mask_to_prefix(mask.into()).ok(),
        _ => parse_digits_only_number(text)
            .filter(|number| text.len() <= 3 && *number <= max_prefix_length(ip)),
    }
}

/// The length of a prefix that leaves no bit for hosts.
pub(super) fn max_prefix_length(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Whether an IPv6 address is one that only its own link knows: routers are reached by theirs
/// from any subnet (RFC 4861 section 4.2).
pub(super) fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// The subnet that somebody means who writes an address alone: zeros at its end stand for hosts.
fn guess_subnet_of_bare_ip(ip: IpAddr) -> IpNetwork {
    let length = match ip {
        IpAddr::V4(v4) => match v4.octets() {
            [_, 0, 0, 0] => 8,
            [_, _, 0, 0] => 16,
            _ => 24,
        },
        IpAddr::V6(_) => 64,
    };
    IpNetwork::new(ip, length).unwrap_or_else(|_| ip.into())
}
