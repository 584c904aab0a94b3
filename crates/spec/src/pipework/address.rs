//! Parses the `ADDRESS` argument of `pipework`.
//!
//! The rules follow the script where they differ from netpipe's own. In particular, the gateway may
//! be outside the subnet, and then gets an on-link route.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::super::ip::is_ipv6_link_local;
use super::super::{
    RouteSpec, StaticAddress, check_assignable_address, escape_and_truncate, invalid_value_error,
};
use super::PipeworkIpFamily;
use super::dhcp::DhcpClientArgs;
use netpipe_base::{Error, Result};

#[derive(Debug, Clone)]
pub enum PipeworkAddress {
    Static {
        /// The address and its prefix length. `None` for `0/0`.
        ip: Option<IpNetwork>,
        /// The default gateway, which may be outside the address's subnet.
        gateway: Option<IpAddr>,
    },
    Dhcp(DhcpClientArgs),
}

impl PipeworkAddress {
    /// Parses the ADDRESS argument. Also returns warnings about parts that netpipe has no
    /// equivalent for.
    pub(super) fn parse(
        arg: &str,
        family: Option<PipeworkIpFamily>,
    ) -> Result<(Self, Vec<String>)> {
        if let Some((dhcp, mut warnings)) = DhcpClientArgs::parse(arg)? {
            if family.is_some() {
                warnings.push("-a is for an address, and is ignored for a DHCP client".into());
            }
            return Ok((Self::Dhcp(dhcp), warnings));
        }
        Ok((Self::parse_static(arg, family)?, Vec::new()))
    }

    /// Parses `ADDRESS/LENGTH[@GATEWAY]` or `0/0[@GATEWAY]`.
    fn parse_static(arg: &str, family: Option<PipeworkIpFamily>) -> Result<Self> {
        let mut parts = arg.split('@');
        let ip = parse_ip_with_prefix(parts.next().unwrap_or_default())?;
        // As in the script, the gateway is the text between the first two `@`, and the rest is
        // ignored.
        let gateway_text = parts.next().filter(|text| !text.is_empty());
        let gateway = gateway_text.map(|text| parse_gateway(text, ip)).transpose()?;

        let host_or_gateway_ip = ip.map(|ip| ip.ip()).or(gateway);
        if let (Some(family), Some(address)) = (family, host_or_gateway_ip) {
            check_family(arg, address, family)?;
        }
        Ok(Self::Static { ip, gateway })
    }
}

fn check_family(arg: &str, address: IpAddr, family: PipeworkIpFamily) -> Result<()> {
    let (actual_family, requested_family) = match (address, family) {
        (IpAddr::V4(_), PipeworkIpFamily::V6) => ("IPv4", "6"),
        (IpAddr::V6(_), PipeworkIpFamily::V4) => ("IPv6", "4"),
        _ => return Ok(()),
    };
    Err(Error::usage(format!(
        "`{}` is {actual_family}, and -a {requested_family} is given",
        escape_and_truncate(arg)
    ))
    .with_hint("omit -a: the address determines the family"))
}

/// Parses the address before `@`. Returns `None` for `0/0` and its long forms, by which pipework
/// users ask for a link without an address.
fn parse_ip_with_prefix(text: &str) -> Result<Option<IpNetwork>> {
    if matches!(text, "0/0" | "0.0.0.0/0" | "::/0") {
        return Ok(None);
    }

    if !text.contains('/') {
        let text = escape_and_truncate(text);
        return Err(Error::usage(format!("the address `{text}` should include a netmask"))
            .with_hint(format!("maybe you meant {text}/24?")));
    }
    text.parse::<StaticAddress>().map(|address| Some(address.ip))
}

/// Parses the gateway after `@`. It must be of the family of `address` and differ from it, but may
/// be outside its subnet.
fn parse_gateway(text: &str, address: Option<IpNetwork>) -> Result<IpAddr> {
    let hint = "write it after the address, as in 10.0.0.5/24@10.0.0.1";
    let expected = "an IP address, so not a gateway";
    let gateway: IpAddr = text.parse().map_err(|_| invalid_value_error(text, expected, hint))?;

    check_assignable_address(IpNetwork::from(gateway))
        .map_err(|error| error.with_prefix("bad gateway"))?;
    match address {
        Some(ip) if ip.is_ipv4() != gateway.is_ipv4() => Err(Error::usage(format!(
            "the gateway `{gateway}` has a different address family than `{ip}`"
        ))
        .with_hint("run pipework once for each family")),
        Some(ip) if ip.ip() == gateway => {
            Err(Error::usage(format!("the gateway `{gateway}` is the address itself"))
                .with_hint("specify the address of the router"))
        }
        _ => Ok(gateway),
    }
}

/// Returns an on-link host route to `gateway`, or `None` if the gateway is in the subnet of `ip` or
/// is IPv6 link-local. The script adds this route if `ip route get` finds no route to the gateway.
pub(super) fn onlink_route_for_gateway(
    ip: Option<IpNetwork>,
    gateway: IpAddr,
) -> Option<RouteSpec> {
    let is_in_subnet = ip.is_some_and(|ip| ip.contains(gateway));
    (!is_in_subnet && !is_ipv6_link_local(gateway))
        .then_some(RouteSpec::new(IpNetwork::from(gateway), None))
}
