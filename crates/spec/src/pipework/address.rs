//! The ADDRESS of pipework: an address with its gateway, `0/0`, or a DHCP client.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::super::ip::is_ipv6_link_local;
use super::super::{
    RouteSpec, StaticAddress, check_assignable_address, escape_and_truncate, invalid_value_error,
};
use super::PipeworkIpFamily;
use super::dhcp::DhcpClientArgs;
use netpipe_base::{Error, Result};

/// The address of a container.
#[derive(Debug, Clone)]
pub enum PipeworkAddress {
    /// An address, or none for `0/0`; and the default gateway behind `@`.
    Static {
        /// The address with the length of its prefix.
        ip: Option<IpNetwork>,
        /// The default gateway, in whatever subnet.
        gateway: Option<IpAddr>,
    },
    /// An address from a DHCP server.
    Dhcp(DhcpClientArgs),
}

impl PipeworkAddress {
    /// Reads the word, with warnings of what has no equivalent.
    ///
    /// # Errors
    /// A usage error that says what is wrong with it.
    pub(super) fn parse(
        word: &str,
        family: Option<PipeworkIpFamily>,
    ) -> Result<(Self, Vec<String>)> {
        if let Some((dhcp, mut warnings)) = DhcpClientArgs::parse(word)? {
            if family.is_some() {
                warnings.push("-a is for an address, and is ignored for a DHCP client".into());
            }
            return Ok((Self::Dhcp(dhcp), warnings));
        }
        let mut parts = word.split('@');
        let ip = parse_ip_with_prefix(parts.next().unwrap_or_default())?;
        // The script takes what stands between the first two `@`.
        let given = parts.next().filter(|text| !text.is_empty());
        let gateway = given.map(|text| parse_gateway(text, ip)).transpose()?;
        let is_v4 = ip.map(|ip| ip.is_ipv4()).or(gateway.map(|ip| ip.is_ipv4()));
        if let (Some(family), Some(is_v4)) = (family, is_v4)
            && (family == PipeworkIpFamily::V4) != is_v4
        {
            let (is, asked) = if is_v4 { ("IPv4", "6") } else { ("IPv6", "4") };
            return Err(Error::usage(format!(
                "`{}` is {is}, and -a {asked} is given",
                escape_and_truncate(word)
            ))
            .with_hint("leave -a out: the address says which family it is of"));
        }
        Ok((Self::Static { ip, gateway }, Vec::new()))
    }
}

/// The address in front of `@`. `ip address` takes 0/0 too, and the kernel then adds none.
fn parse_ip_with_prefix(text: &str) -> Result<Option<IpNetwork>> {
    if matches!(text, "0/0" | "0.0.0.0/0" | "::/0") {
        return Ok(None);
    }
    if !text.contains('/') {
        let text = escape_and_truncate(text);
        return Err(
            Error::usage(format!("the address `{text}` should include a netmask"))
                .with_hint(format!("maybe you meant {text}/24?")),
        );
    }
    text.parse::<StaticAddress>()
        .map(|address| Some(address.ip))
}

fn parse_gateway(text: &str, address: Option<IpNetwork>) -> Result<IpAddr> {
    let hint = "write it after the address, as in 10.0.0.5/24@10.0.0.1";
    let what = "an IP address, so not a gateway";
    let gateway: IpAddr = text
        .parse()
        .map_err(|_| invalid_value_error(text, what, hint))?;
    check_assignable_address(IpNetwork::from(gateway))
        .map_err(|error| error.with_prefix("bad gateway"))?;
    match address {
        Some(ip) if ip.is_ipv4() != gateway.is_ipv4() => Err(Error::usage(format!(
            "the gateway `{gateway}` is not of the family of `{ip}`"
        ))
        .with_hint("run pipework once for each family")),
        Some(ip) if ip.ip() == gateway => Err(Error::usage(format!(
            "the gateway `{gateway}` is the address itself"
        ))
        .with_hint("specify the address of the router")),
        _ => Ok(gateway),
    }
}

/// The route that makes a gateway reachable which is in no subnet of its link: the script
/// adds it if `ip route get` finds no way there.
pub(super) fn onlink_route_for_gateway(
    ip: Option<IpNetwork>,
    gateway: IpAddr,
) -> Option<RouteSpec> {
    let near = ip.is_some_and(|ip| ip.contains(gateway));
    (!near && !is_ipv6_link_local(gateway))
        .then_some(RouteSpec::new(IpNetwork::from(gateway), None))
}
