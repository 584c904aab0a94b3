//! Networks: named segments with the address pools that `auto` draws from.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

use crate::address::{check_gateway_in_subnet, check_gateway_is_assignable};
use crate::ip::is_ipv6_link_local;
use crate::{
    IfName, InboundList, OutboundList, TenantExitSelector, TenantName, VlanId, invalid_value_error,
    serde_as_text, validated_string_type,
};
use netpipe_base::{Error, Result};

validated_string_type! {
    /// The name of a network: 1 to 63 of letters, digits, `.`, `_`, `-`, and `@` for those
    /// named after a bridge in a namespace other than the first.
    NetworkName,
    |text| {
        // Each name of a link is one, since records name the network of their link.
        (1..=63).contains(&text.len())
            && !text.starts_with('-')
            && !matches!(text, "." | "..")
            && text.chars().all(|c| c.is_ascii_graphic() && !"/:%*'\"\\`$".contains(c))
    },
    "a network name",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

impl NetworkName {
    /// The name for an engine's network. A longer one than netpipe allows ends with a digest, which all hosts agree on.
    pub fn parse_or_shorten(text: &str) -> Result<Self> {
        let Some((start, _)) = text.split_at_checked(54).filter(|_| text.len() > 63) else {
            return text.parse();
        };
        let [a, b, c, d, ..]: [u8; 16] = Md5::digest(text).into();
        format!("{start}-{:08x}", u32::from_be_bytes([a, b, c, d])).parse()
    }

    /// The network that attachments to this link belong to unless they name another; in a
    /// VLAN it is one of its own, such as `br0.10`, for VLANs may use the same addresses.
    pub fn default_for_link(link: &IfName, vlan: Option<VlanId>) -> Self {
        match vlan {
            None => Self(link.as_str().to_owned()),
            Some(id) => Self(format!("{link}.{id}")),
        }
    }

    /// The address space of what the hosts themselves have on their links of this name.
    pub fn for_host_addresses(link: &IfName) -> Self {
        Self(format!("{link}@"))
    }

    /// Whether it is an address space of [`Self::for_host_addresses`].
    pub fn is_for_host_addresses(&self) -> bool {
        self.0.ends_with('@')
    }

    /// One host's address space for a segment, since another host's link of the same name may lead
    /// elsewhere. The host's name is cut to fit into a network name.
    #[must_use]
    pub fn with_host_suffix(&self, host: &str) -> Self {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let host: String = host.chars().map(plain).take(40).collect();
        Self(format!("{self}@{host}"))
    }
}

/// `FIRST-LAST` or one address: an inclusive range of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address.
    pub last: IpAddr,
}

impl AddressRange {
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.first.is_ipv4() == ip.is_ipv4() && self.first <= ip && ip <= self.last
    }
}

impl From<IpAddr> for AddressRange {
    fn from(first: IpAddr) -> Self {
        Self { first, last: first }
    }
}

impl FromStr for AddressRange {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let refuse = |why: &str| {
            let hint = "write FIRST-LAST such as 10.0.0.10-10.0.0.99, or one address";
            invalid_value_error(text, format_args!("an address range: {why}"), hint)
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: IpAddr = first.parse().map_err(|_| refuse("bad first address"))?;
        let last: IpAddr = last.parse().map_err(|_| refuse("bad last address"))?;
        if first.is_ipv4() != last.is_ipv4() {
            return Err(refuse("it mixes address families"));
        }
        if first > last {
            return Err(refuse("it runs backwards"));
        }
        Ok(Self { first, last })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            return write!(f, "{}", self.first);
        }
        write!(f, "{}-{}", self.first, self.last)
    }
}

serde_as_text!(AddressRange);

/// The properties of a network: its bridge, its subnets, and the addresses that `auto` may assign.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The bridge attachments of this network are plugged into.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    /// The VLAN of that bridge.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<VlanId>,
    /// The subnets, none overlapping another.
    #[serde(default)]
    pub subnets: Vec<IpNetwork>,
    /// The routers, at most one a subnet; never handed out.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Where `auto` draws from; a subnet without a range offers all of it.
    #[serde(default)]
    pub ranges: Vec<AddressRange>,
    /// Addresses that `auto` never assigns.
    #[serde(default)]
    pub exclude: Vec<AddressRange>,
    /// The tenant, whose router is its gateway.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<TenantName>,
    /// Whether the tenant's router keeps it from the outside.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    /// Whether it is one Ethernet on all hosts of a fabric, by a bridge in the tenant's router.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub layer2: bool,
    /// Whether the host is its gateway, on the bridge, and translates its addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub nat: bool,
    /// Whether each container gets a default route by the gateway, as in a network that is served.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub default_route: bool,
    /// Whether each new attachment gets port security, unless it declines.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub port_security: bool,
    /// The list `in` of each container that has none of its own.
    #[serde(rename = "in", skip_serializing_if = "Option::is_none", default)]
    pub inbound: Option<InboundList>,
    /// The same for the list `out`.
    #[serde(rename = "out", skip_serializing_if = "Option::is_none", default)]
    pub outbound: Option<OutboundList>,
    /// The exit of its tenant. All networks of a tenant have the same.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub exit: Option<TenantExitSelector>,
}

impl NetworkSpec {
    /// Checks that the parts agree.
    ///
    /// # Errors
    /// A usage error that names the part that does not fit.
    pub fn validated(self) -> Result<Self> {
        if self.vlan.is_some() && self.bridge.is_none() {
            return Err(Error::usage("a VLAN needs a bridge").with_hint("pass --bridge as well"));
        }
        for (nth, subnet) in self.subnets.iter().enumerate() {
            check_subnet_is_valid_for_hosts(*subnet)?;
            let mut before = self.subnets[..nth].iter();
            if let Some(other) = before.find(|other| subnets_overlap(**other, *subnet)) {
                return Err(
                    Error::usage(format!("subnets {other} and {subnet} overlap"))
                        .with_hint("specify subnets that share no address"),
                );
            }
        }
        for (nth, gateway) in self.gateways.iter().enumerate() {
            self.check_gateway(*gateway, &self.gateways[..nth])?;
        }
        for range in self.ranges.iter().chain(&self.exclude) {
            let subnet = self.require_containing_subnet(range.first, "range")?;
            if !subnet.contains(range.last) {
                return Err(Error::usage(format!(
                    "range `{range}` leaves subnet {subnet}"
                )));
            }
        }
        if self.default_route && self.gateways.is_empty() && !self.is_managed() {
            let error = Error::usage("--default-route needs the network's router");
            return Err(error
                .with_hint("specify it with --gateway, or make the host the router with --nat"));
        }
        if self.port_security && self.bridge.is_none() {
            return Err(
                Error::usage("port security needs a bridge").with_hint("pass --bridge as well")
            );
        }
        self.check_managed_options()?;
        self.default_access_lists()
            .check_enforceable(&"the network", &self)?;
        Ok(self)
    }

    /// Refuses a gateway that serves no subnet, or one that has a gateway already.
    fn check_gateway(&self, gateway: IpAddr, before: &[IpAddr]) -> Result<()> {
        let in_subnet = self.subnets.iter().any(|subnet| subnet.contains(gateway));
        if is_ipv6_link_local(gateway) && !in_subnet {
            return self.check_link_local_gateway(gateway, before);
        }
        let subnet = self.require_containing_subnet(gateway, "gateway")?;
        if before.iter().any(|other| subnet.contains(*other)) {
            Err(two_gateways_in_subnet_error(subnet))
        } else {
            check_gateway_is_assignable(gateway, subnet.prefix())
        }
    }

    /// The same for a link-local one, which serves each IPv6 subnet without a gateway in it.
    fn check_link_local_gateway(&self, gateway: IpAddr, before: &[IpAddr]) -> Result<()> {
        let subnets: Vec<_> = self.subnets.iter().filter(|one| one.is_ipv6()).collect();
        let Some(first) = subnets.first() else {
            return Err(Error::usage(format!(
                "gateway `{gateway}` is for IPv6, and the network has no subnet of it"
            ))
            .with_hint("add its subnet with --subnet, such as 2001:db8:5::/64"));
        };
        let has_own = |subnet: &&IpNetwork| self.gateways.iter().any(|one| subnet.contains(*one));
        if subnets.iter().all(has_own) || before.iter().any(|one| is_ipv6_link_local(*one)) {
            Err(two_gateways_in_subnet_error(**first))
        } else {
            Ok(())
        }
    }

    fn require_containing_subnet(&self, ip: IpAddr, what: &str) -> Result<IpNetwork> {
        let mut subnets = self.subnets.iter().copied();
        subnets.find(|subnet| subnet.contains(ip)).ok_or_else(|| {
            Error::usage(format!("{what} `{ip}` is in no subnet of the network"))
                .with_hint("add its subnet with --subnet")
        })
    }

    /// The network with the subnets and ranges of an engine's `pool`. The addresses that either keeps
    /// out stay out.
    #[must_use]
    pub fn with_pool(mut self, pool: &Self) -> Self {
        self.subnets.clone_from(&pool.subnets);
        if !pool.ranges.is_empty() {
            self.ranges.clone_from(&pool.ranges);
        }
        self.gateways.splice(..0, pool.gateways.iter().copied());
        self.exclude.extend(&pool.exclude);
        self
    }

    /// The gateway of the subnet that holds `ip`, or else a link-local one.
    pub fn gateway_for(&self, ip: IpNetwork) -> Option<IpAddr> {
        let reached = |gateway: &IpAddr| check_gateway_in_subnet(ip, *gateway).is_ok();
        let mut reached = self.gateways.iter().copied().filter(reached);
        let in_subnet = reached.clone().find(|gateway| ip.contains(*gateway));
        in_subnet.or_else(|| reached.next())
    }
}

fn two_gateways_in_subnet_error(subnet: IpNetwork) -> Error {
    Error::usage(format!("subnet {subnet} has two gateways"))
}

/// Refuses a subnet with host bits set, or one that no host fits into.
fn check_subnet_is_valid_for_hosts(subnet: IpNetwork) -> Result<()> {
    if subnet.ip() != subnet.network() {
        let network = subnet.network();
        let length = subnet.prefix();
        return Err(Error::usage(format!("subnet `{subnet}` has host bits set"))
            .with_hint(format!("did you mean {network}/{length}?")));
    }
    if subnet.ip().is_unspecified() || subnet.ip().is_multicast() || subnet.ip().is_loopback() {
        return Err(
            Error::usage(format!("`{subnet}` is not a subnet for hosts"))
                .with_hint("specify one such as 10.0.0.0/24 or fd00::/64"),
        );
    }
    Ok(())
}

/// Whether two subnets share an address.
pub fn subnets_overlap(one: IpNetwork, other: IpNetwork) -> bool {
    one.contains(other.network()) || other.contains(one.network())
}

#[cfg(test)]
mod tests {
    use super::NetworkSpec;

    fn sample_network(subnets: &[&str], gateways: &[&str], ranges: &[&str]) -> NetworkSpec {
        NetworkSpec {
            subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
            gateways: gateways.iter().map(|text| text.parse().unwrap()).collect(),
            ranges: ranges.iter().map(|text| text.parse().unwrap()).collect(),
            ..NetworkSpec::default()
        }
    }

    #[test]
    fn parts_must_agree() {
        let ok = sample_network(
            &["10.0.0.0/24", "fd00::/64"],
            &["10.0.0.1"],
            &["10.0.0.9-10.0.0.20"],
        );
        assert!(ok.validated().is_ok());
        for bad in [
            sample_network(&["10.0.0.0/24"], &["10.0.0.0"], &[]),
            sample_network(&["10.0.0.0/24"], &["fe80::1"], &[]),
            sample_network(&["fd00::/64"], &["fe80::1", "fe80::2"], &[]),
            sample_network(&["fd00::/64"], &["fe80::1", "fd00::1"], &[]),
            sample_network(&["10.0.0.1/24"], &[], &[]),
            sample_network(&["10.0.0.0/24", "10.0.0.0/25"], &[], &[]),
            sample_network(&["10.0.0.0/24"], &["10.0.1.1"], &[]),
            sample_network(&["10.0.0.0/24"], &["10.0.0.1", "10.0.0.2"], &[]),
            sample_network(&["10.0.0.0/24"], &[], &["10.0.0.9-10.0.1.9"]),
            sample_network(&["0.0.0.0/0"], &[], &[]),
            sample_network(&["0.0.0.0/24"], &[], &[]),
            sample_network(&["::/64"], &[], &[]),
        ] {
            assert!(bad.clone().validated().is_err(), "{bad:?} was accepted");
        }
    }
    #[test]
    fn a_link_local_gateway_serves_subnets_without_one() {
        let subnets = ["10.0.0.0/24", "fd00::/64", "fd01::/64"];
        let network = sample_network(&subnets, &["fe80::1", "fd01::1"], &[]);
        let network = network.validated().unwrap();
        for (ip, gateway) in [
            ("10.0.0.5/24", None),
            ("fd00::5/64", Some("fe80::1")),
            ("fd01::5/64", Some("fd01::1")),
        ] {
            let gateway = gateway.map(|text| text.parse().unwrap());
            assert_eq!(network.gateway_for(ip.parse().unwrap()), gateway, "{ip}");
        }
    }
}
