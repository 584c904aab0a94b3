//! Parses the `ADDRESS` argument of `netpipe attach`, and checks that a host could use it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::ip::{is_ipv6_link_local, max_prefix_length, parse_prefix_length};
use crate::{escape_and_truncate, find_similar_name, invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

pub type GatewayIp = IpAddr;

/// An address with its prefix length, and the default gateway given with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaticAddress {
    pub ip: IpNetwork,
    pub gateway: Option<GatewayIp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressSpec {
    /// `10.0.0.5/24` or `fd00::5/64@fd00::1`.
    Static(StaticAddress),
    /// `auto`: the next free address of each of the network's subnets.
    Auto,
    /// `dhcp`: an address leased from a DHCPv4 server (RFC 2131).
    Dhcp,
    /// `dhcp6`: an address leased from a DHCPv6 server (RFC 8415).
    Dhcp6,
    /// `slaac`: IPv6 addresses of the prefixes that a router advertises (RFC 4862).
    Slaac,
    /// `none`: a link without addresses. `0/0`, the spelling of the older tool `pipework`, means
    /// the same.
    None,
}

impl FromStr for AddressSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "auto" => Ok(Self::Auto),
            "dhcp" => Ok(Self::Dhcp),
            "dhcp6" => Ok(Self::Dhcp6),
            "slaac" => Ok(Self::Slaac),
            "none" | "0/0" => Ok(Self::None),
            _ => {
                text.parse().map(Self::Static).map_err(|error| hint_at_similar_keyword(error, text))
            }
        }
    }
}

fn hint_at_similar_keyword(error: Error, text: &str) -> Error {
    let keywords = ["auto", "dhcp", "dhcp6", "slaac", "none"];
    let is_word = text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match find_similar_name(text, keywords) {
        Some(keyword) if is_word => error.replace_hints(format!("did you mean `{keyword}`?")),
        _ => error,
    }
}

impl fmt::Display for AddressSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Static(address) => address.fmt(f),
            Self::Auto => f.write_str("auto"),
            Self::Dhcp => f.write_str("dhcp"),
            Self::Dhcp6 => f.write_str("dhcp6"),
            Self::Slaac => f.write_str("slaac"),
            Self::None => f.write_str("none"),
        }
    }
}

impl FromStr for StaticAddress {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (address, gateway) = match text.split_once('@') {
            Some((address, gateway)) => (address, Some(gateway)),
            None => (text, None),
        };

        let ip = parse_assignable_address(address)?;
        let gateway = gateway.map(|text| parse_ip_for_role(text, "gateway")).transpose()?;
        if let Some(gateway) = gateway {
            check_gateway_usable(ip, gateway)?;
        }

        Ok(Self { ip, gateway })
    }
}

impl From<IpNetwork> for StaticAddress {
    fn from(ip: IpNetwork) -> Self {
        Self { ip, gateway: None }
    }
}

impl fmt::Display for StaticAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.gateway {
            Some(gateway) => write!(f, "{}@{gateway}", self.ip),
            None => write!(f, "{}", self.ip),
        }
    }
}

serde_as_text!(StaticAddress);

/// Parses an IP address without a prefix length. `role` says in the error what the address is for,
/// such as "gateway".
fn parse_ip_for_role(text: &str, role: &str) -> Result<IpAddr> {
    let expected = format_args!("an IP address, so not a {role}");
    let hint = "write it as 10.0.0.1 or fd00::1";
    text.parse().map_err(|_| invalid_value_error(text, expected, hint))
}

fn parse_assignable_address(text: &str) -> Result<IpNetwork> {
    let Some((ip, length_text)) = text.split_once('/') else {
        let ip = parse_ip_for_role(text, "host address")?;
        let typical_length = typical_prefix_length(ip);
        return Err(Error::usage(format!("`{ip}` has no prefix length")).with_hint(format!(
            "write `{ip}/{typical_length}` if its subnet is a /{typical_length}"
        )));
    };

    let ip = parse_ip_for_role(ip, "host address")?;
    let network = parse_prefix_length(ip, length_text)
        .filter(|length| *length > 0)
        .and_then(|length| IpNetwork::new(ip, length).ok());
    let network = network.ok_or_else(|| {
        let netmask_hint = if ip.is_ipv4() { ", or a netmask" } else { "" };
        let max_length = max_prefix_length(ip);
        Error::usage(format!("`/{}` is not a prefix length", escape_and_truncate(length_text)))
            .with_hint(format!(
                "for this family it is a number from 1 to {max_length}{netmask_hint}"
            ))
    })?;

    check_assignable_address(network)?;
    Ok(network)
}

/// Rejects addresses that cannot be assigned to a host: multicast, broadcast, loopback,
/// unspecified, and the subnet's network address (RFC 1122 section 3.2.1.3, RFC 4291 2.6.1).
pub fn check_assignable_address(address: IpNetwork) -> Result<()> {
    const UNICAST_HINT: &str = "choose a unicast address";
    let refuse = |reason: &str, hint: &str| {
        Err(Error::usage(format!("`{address}` cannot be a host's address: {reason}"))
            .with_hint(hint))
    };

    let ip = address.ip();
    if ip.is_unspecified() {
        return refuse("it is the unspecified address", "use `none` for a link without one");
    }
    if ip.is_multicast() {
        return refuse("it is a multicast address", UNICAST_HINT);
    }
    if ip.is_loopback() {
        return refuse("it is a loopback address", UNICAST_HINT);
    }
    if matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0) {
        return refuse("it is reserved", UNICAST_HINT);
    }

    // A /31 (RFC 3021), a /127 (RFC 6164) and a host prefix reserve no network or broadcast address.
    let length = address.prefix();
    if length >= max_prefix_length(ip) - 1 {
        return Ok(());
    }

    let network = address.network();
    let in_subnet_hint = || format!("choose a host address inside {network}/{length}");
    if ip == network {
        return refuse("it is the subnet's own address", &in_subnet_hint());
    }
    if ip.is_ipv4() && ip == address.broadcast() {
        return refuse("it is the subnet's broadcast address", &in_subnet_hint());
    }
    Ok(())
}

/// Checks that `gateway` is a valid host address that is reachable from `address`: within the
/// subnet, as an IPv6 link-local address, or through an on-link route if `address` is a /32 or
/// /128.
pub fn check_gateway_usable(address: IpNetwork, gateway: GatewayIp) -> Result<()> {
    if !needs_onlink_gateway_route(address, gateway) {
        return check_gateway_in_subnet(address, gateway);
    }

    // The gateway's subnet is unknown, so assume a /24 or /64 and reject its reserved addresses. An
    // IPv4 address that ends in `.0` or `.255`, for example, hardly ever belongs to a router.
    check_gateway_is_assignable(gateway, typical_prefix_length(gateway))
}

/// Returns whether the gateway needs an on-link route, because `address` is a /32 or /128 and so
/// has no subnet that could contain the gateway. Hosted servers often have such addresses.
pub fn needs_onlink_gateway_route(address: IpNetwork, gateway: GatewayIp) -> bool {
    address.prefix() == max_prefix_length(address.ip())
        && address.is_ipv4() == gateway.is_ipv4()
        && address.ip() != gateway
        && !is_ipv6_link_local(gateway)
}

/// Checks that `gateway` is another host in the subnet of `address`, or is an IPv6 link-local
/// address.
pub fn check_gateway_in_subnet(address: IpNetwork, gateway: GatewayIp) -> Result<()> {
    if address.is_ipv4() != gateway.is_ipv4() {
        return Err(Error::usage(format!(
            "gateway `{gateway}` has a different address family than `{address}`"
        ))
        .with_hint("give each family its own gateway"));
    }
    if gateway == address.ip() {
        return Err(Error::usage(format!("gateway `{gateway}` is the address itself"))
            .with_hint("specify the address of the router"));
    }
    // A router is reachable at its link-local address, such as `fe80::1`, whatever the subnet is.
    if is_ipv6_link_local(gateway) {
        return Ok(());
    }

    if !address.contains(gateway) {
        let network = address.network();
        let length = address.prefix();
        return Err(Error::usage(format!("gateway `{gateway}` is outside {network}/{length}"))
            .with_hint(format!(
                "a gateway must be in the subnet of the address; if it is on the link anyway, \
                     pass --gateway {gateway} --route {}",
                IpNetwork::from(gateway)
            )));
    }

    check_gateway_is_assignable(gateway, address.prefix())
}

fn typical_prefix_length(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 24 } else { 64 }
}

pub(super) fn check_gateway_is_assignable(gateway: GatewayIp, length: u8) -> Result<()> {
    let host_address = IpNetwork::new(gateway, length)
        .map_err(|_| Error::usage(format!("gateway `{gateway}` is not usable")))?;
    check_assignable_address(host_address).map_err(|error| error.with_prefix("bad gateway"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_missing_prefix_length_is_answered_with_the_fix() {
        let error = "10.0.0.5".parse::<super::AddressSpec>().unwrap_err();
        assert!(error.hints()[0].contains("10.0.0.5/24"));
    }
}
