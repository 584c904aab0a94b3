//! Defines a network, and checks that its subnets, gateways and ranges fit together.
//!
//! A network's name also identifies an *address space*, within which each address has one owner.
//! `NetworkName` therefore derives names for links that are used without a declared network, such
//! as `br0.10` for VLAN 10 of `br0`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

use crate::address::{check_gateway_in_subnet, check_gateway_is_assignable};
use crate::ip::is_ipv6_link_local;
use crate::{
    CarriedBy, IfName, InboundList, Mtu, OutboundList, TenantExitSelector, TenantName, VlanId,
    invalid_value_error, serde_as_text, validated_string_type,
};
use netpipe_base::{Error, Result};

const MAX_NAME_BYTES: usize = 63;

/// The length of the end of a shortened network name: `-` and eight hex digits of a hash.
const HASH_SUFFIX_BYTES: usize = 9;

const SHORTENED_PREFIX_BYTES: usize = MAX_NAME_BYTES - HASH_SUFFIX_BYTES;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    /// The network's VLAN on its bridge. `None` if the network uses no VLAN.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<VlanId>,
    /// Who carries a tenant's VLAN between hosts. `None` for other networks, and in a request that
    /// leaves the choice to netpipe.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub carried_by: Option<CarriedBy>,
    /// The network's subnets, which must not overlap.
    #[serde(default)]
    pub subnets: Vec<IpNetwork>,
    /// The gateway addresses, at most one per subnet. `auto` never allocates them.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The ranges from which `auto` allocates addresses. In a subnet without a range, `auto` uses
    /// the whole subnet.
    #[serde(default)]
    pub ranges: Vec<AddressRange>,
    #[serde(default)]
    pub exclude: Vec<AddressRange>,
    /// The tenant that owns the network. The tenant's router is the network's gateway.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<TenantName>,
    /// Whether the tenant's router blocks traffic between this network and external networks.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    /// Whether the network is a single Ethernet segment across all hosts of a fabric, joined by a
    /// bridge in the tenant's router.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub layer2: bool,
    /// Whether the host acts as the gateway on the network's bridge, and applies NAT to outbound
    /// traffic.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub nat: bool,
    /// Whether each container gets a default route through the gateway, as containers in managed
    /// networks do even without this setting.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub default_route: bool,
    /// The customer's own routers in a tenant's VLAN, at most one per subnet. The containers' default
    /// routes lead through them, and `auto` never allocates them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub default_route_via: Vec<IpAddr>,
    /// Whether new attachments get port security, unless they opt out with `--no-port-security`.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub port_security: bool,
    /// The default inbound access list, for containers that have no inbound list.
    #[serde(rename = "in", skip_serializing_if = "Option::is_none", default)]
    pub inbound: Option<InboundList>,
    /// The default outbound access list, for containers that have no outbound list.
    #[serde(rename = "out", skip_serializing_if = "Option::is_none", default)]
    pub outbound: Option<OutboundList>,
    /// The link or source addresses through which the tenant's outbound traffic leaves. All
    /// networks of a tenant have the same exit.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub exit: Option<TenantExitSelector>,
    /// The host's NIC on which each container gets a macvlan, in place of a bridge.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub parent: Option<IfName>,
    /// The MTU of the containers that have no MTU of their own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mtu: Option<Mtu>,
    /// The DNS servers of the containers that have no servers of their own.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub dns: Vec<IpAddr>,
}

impl NetworkSpec {
    pub fn validated(mut self) -> Result<Self> {
        self = self.with_normalised_fabric_or_trunk_option();
        self.check_fabric_or_trunk_option()?;
        self.check_parent()?;
        if self.vlan.is_some() && self.host_link().is_none() {
            return Err(Error::usage("a VLAN needs a bridge").with_hint("pass --bridge as well"));
        }

        self.check_subnet_and_range_count_limits()?;
        self.check_subnets()?;
        for (index, gateway) in self.gateways.iter().enumerate() {
            self.check_gateway(*gateway, &self.gateways[..index])?;
        }
        self.check_ranges()?;
        self.check_mtu()?;
        self.check_dns_servers()?;

        // `--default-route` needs a gateway to point at. A managed network may have none yet,
        // because netpipe chooses one later.
        if self.default_route && self.gateways.is_empty() && !self.is_managed() {
            let error = Error::usage("--default-route requires the network's router");
            return Err(error
                .with_hint("specify it with --gateway, or make the host the router with --nat"));
        }
        if self.port_security && self.bridge.is_none() {
            return Err(
                Error::usage("port security needs a bridge").with_hint("pass --bridge as well")
            );
        }

        self.check_managed_network_options()?;
        self.check_customers_own_router_options()?;
        self.default_access_lists().check_enforceable(&"the network", &self)?;
        Ok(self)
    }

    /// Bounds the other checks, which compare the entries of these lists in pairs.
    fn check_subnet_and_range_count_limits(&self) -> Result<()> {
        const MAX_SUBNETS: usize = 256;
        const MAX_RANGES: usize = 16_384;

        for (what, count, limit) in [
            ("subnets", self.subnets.len(), MAX_SUBNETS),
            ("ranges and exclusions", self.ranges.len() + self.exclude.len(), MAX_RANGES),
        ] {
            if count > limit {
                let message =
                    format!("{count} {what} are more than the {limit} that a network can have");
                return Err(Error::usage(message).with_hint("merge some, or use several networks"));
            }
        }
        Ok(())
    }

    fn check_subnets(&self) -> Result<()> {
        for (index, subnet) in self.subnets.iter().enumerate() {
            check_subnet_is_valid_for_hosts(*subnet)?;

            let overlapping =
                self.subnets[..index].iter().find(|earlier| subnets_overlap(**earlier, *subnet));
            if let Some(other) = overlapping {
                return Err(Error::usage(format!("subnets {other} and {subnet} overlap"))
                    .with_hint("specify subnets that share no address"));
            }
        }
        Ok(())
    }

    fn check_ranges(&self) -> Result<()> {
        for range in self.ranges.iter().chain(&self.exclude) {
            let subnet = self.require_containing_subnet(range.first, "range")?;
            if !subnet.contains(range.last) {
                return Err(Error::usage(format!("range `{range}` is not within subnet {subnet}")));
            }
        }
        Ok(())
    }

    fn check_gateway(&self, gateway: IpAddr, earlier_gateways: &[IpAddr]) -> Result<()> {
        let in_subnet = self.subnets.iter().any(|subnet| subnet.contains(gateway));
        // A gateway such as `fe80::1` lies in none of the subnets, yet IPv6 containers can reach
        // it.
        if is_ipv6_link_local(gateway) && !in_subnet {
            return self.check_link_local_gateway(gateway, earlier_gateways);
        }

        let subnet = self.require_containing_subnet(gateway, "gateway")?;
        if earlier_gateways.iter().any(|other| subnet.contains(*other)) {
            Err(two_gateways_in_subnet_error(subnet))
        } else {
            check_gateway_is_assignable(gateway, subnet.prefix())
        }
    }

    /// Checks a link-local gateway, which serves every IPv6 subnet that contains no gateway. At
    /// least one such subnet must exist, and only one link-local gateway is allowed.
    fn check_link_local_gateway(&self, gateway: IpAddr, earlier_gateways: &[IpAddr]) -> Result<()> {
        let ipv6_subnets: Vec<_> = self.subnets.iter().filter(|subnet| subnet.is_ipv6()).collect();
        let Some(first_subnet) = ipv6_subnets.first() else {
            return Err(Error::usage(format!(
                "gateway `{gateway}` is an IPv6 address, and the network has no IPv6 subnet"
            ))
            .with_hint("add its subnet with --subnet, such as 2001:db8:5::/64"));
        };

        // If each IPv6 subnet has a gateway of its own, a link-local gateway would be a second one.
        let every_subnet_has_gateway =
            ipv6_subnets.iter().all(|subnet| self.gateways.iter().any(|ip| subnet.contains(*ip)));
        let is_second_link_local = earlier_gateways.iter().any(|ip| is_ipv6_link_local(*ip));
        if every_subnet_has_gateway || is_second_link_local {
            Err(two_gateways_in_subnet_error(**first_subnet))
        } else {
            Ok(())
        }
    }

    /// Returns the subnet that contains `ip`. `role` says in the error what the address is for,
    /// such as "gateway".
    fn require_containing_subnet(&self, ip: IpAddr, role: &str) -> Result<IpNetwork> {
        let mut subnets = self.subnets.iter().copied();
        subnets.find(|subnet| subnet.contains(ip)).ok_or_else(|| {
            Error::usage(format!("{role} `{ip}` is outside the subnets of the network"))
                .with_hint("add its subnet with --subnet")
        })
    }

    /// Combines this network with the address `pool` that a container engine has configured.
    ///
    /// The pool's subnets replace the network's, and so do its allocation ranges if it has any. The
    /// pool's gateways go before the network's, and its excluded ranges are added to the network's.
    #[must_use]
    pub fn with_pool(mut self, pool: &Self) -> Self {
        self.subnets.clone_from(&pool.subnets);
        if !pool.ranges.is_empty() {
            self.ranges.clone_from(&pool.ranges);
        }
        self.gateways = [pool.gateways.as_slice(), self.gateways.as_slice()].concat();
        self.exclude.extend(&pool.exclude);
        self
    }

    /// Returns the gateway for a container with this `address`: the one in its subnet, or else an
    /// IPv6 link-local one.
    ///
    /// `None` means that the network has no such gateway, or that `address` is itself that gateway.
    pub fn gateway_for(&self, address: IpNetwork) -> Option<IpAddr> {
        choose_gateway(&self.gateways, address)
    }
}

pub(crate) fn choose_gateway(gateways: &[IpAddr], address: IpNetwork) -> Option<IpAddr> {
    // `check_gateway_in_subnet` also accepts an IPv6 link-local gateway, and rejects `address`
    // itself.
    let usable_gateways: Vec<IpAddr> = gateways
        .iter()
        .copied()
        .filter(|gateway| check_gateway_in_subnet(address, *gateway).is_ok())
        .collect();

    // A usable gateway outside the container's subnet is a link-local one, and serves as the
    // fallback.
    let in_subnet = usable_gateways.iter().find(|gateway| address.contains(**gateway));
    let link_local = usable_gateways.iter().find(|gateway| !address.contains(**gateway));
    in_subnet.or(link_local).copied()
}

validated_string_type! {
    /// A network's name: 1 to 63 printable ASCII characters, with the same exclusions as interface
    /// names. Names that netpipe derives for per-host address spaces contain `@`.
    NetworkName,
    |text| {
        // Every valid interface name must be accepted, because a link's default network is named
        // after the link.
        (1..=MAX_NAME_BYTES).contains(&text.len())
            && !text.starts_with('-')
            && !matches!(text, "." | "..")
            && text.chars().all(|c| c.is_ascii_graphic() && !"/:%*'\"\\`$".contains(c))
    },
    "a network name",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

impl NetworkName {
    /// The length to which [`Self::parse_name_shortening_if_too_long`] shortens a name.
    pub const MAX_BYTES: usize = MAX_NAME_BYTES;

    /// Converts a container engine's network name. A name over 63 bytes is truncated and given a
    /// suffix with its hash, so that long names stay distinct and all hosts derive the same name.
    pub fn parse_name_shortening_if_too_long(text: &str) -> Result<Self> {
        if text.len() <= MAX_NAME_BYTES {
            return text.parse();
        }
        let Some(prefix) = text.get(..SHORTENED_PREFIX_BYTES) else {
            // The cut falls inside a non-ASCII character. The parser rejects such a name.
            return text.parse();
        };

        let [a, b, c, d, ..]: [u8; 16] = Md5::digest(text).into();
        format!("{prefix}-{:08x}", u32::from_be_bytes([a, b, c, d])).parse()
    }

    /// Returns the network that attachments to `link` join by default. Each VLAN gets a separate
    /// network, such as `br0.10`, because different VLANs may reuse the same addresses.
    pub fn default_network_name_for_link(link: &IfName, vlan: Option<VlanId>) -> Self {
        match vlan {
            None => Self(link.as_str().to_owned()),
            Some(id) => Self(format!("{link}.{id}")),
        }
    }

    /// Returns `<LINK>@`, the name of the address space that holds the hosts' own IP addresses on
    /// the interface `link`.
    pub fn address_space_name_for_host_ips(link: &IfName) -> Self {
        Self(format!("{link}@"))
    }

    pub fn is_address_space_of_host_ips(&self) -> bool {
        self.0.ends_with('@')
    }

    /// Returns `<NETWORK>@<HOST>`, the name of an address space for one host only. Such a space is
    /// needed because links with the same name on two hosts may be on different segments. The host
    /// name is truncated to 40 characters.
    #[must_use]
    pub fn with_host_suffix(&self, host: &str) -> Self {
        let replace_invalid = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let host: String = host.chars().map(replace_invalid).take(40).collect();
        Self(format!("{self}@{host}"))
    }
}

/// An inclusive range of IP addresses of one family, written as `FIRST-LAST` or as a single
/// address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    pub first: IpAddr,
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
        let invalid = |reason: &str| {
            let hint = "write FIRST-LAST such as 10.0.0.10-10.0.0.99, a subnet, or one address";
            invalid_value_error(text, format_args!("an address range: {reason}"), hint)
        };

        // Docker's `--ip-range` is a subnet.
        if text.contains('/') {
            let subnet = crate::parse_subnet(text).map_err(|_| invalid("invalid subnet"))?;
            if subnet.ip() != subnet.network() {
                return Err(invalid("host bits are set"));
            }
            return Ok(Self { first: subnet.network(), last: subnet.broadcast() });
        }

        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: IpAddr = first.parse().map_err(|_| invalid("invalid first address"))?;
        let last: IpAddr = last.parse().map_err(|_| invalid("invalid last address"))?;

        if first.is_ipv4() != last.is_ipv4() {
            return Err(invalid("it mixes address families"));
        }
        if first > last {
            return Err(invalid("its first address is greater than its last"));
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

fn two_gateways_in_subnet_error(subnet: IpNetwork) -> Error {
    Error::usage(format!("subnet {subnet} has two gateways"))
}

fn check_subnet_is_valid_for_hosts(subnet: IpNetwork) -> Result<()> {
    if subnet.ip() != subnet.network() {
        let network = subnet.network();
        let length = subnet.prefix();
        return Err(Error::usage(format!("subnet `{subnet}` has host bits set"))
            .with_hint(format!("did you mean {network}/{length}?")));
    }
    if subnet.ip().is_unspecified() || subnet.ip().is_multicast() || subnet.ip().is_loopback() {
        return Err(Error::usage(format!("`{subnet}` is not a subnet for hosts"))
            .with_hint("specify one such as 10.0.0.0/24 or fd00::/64"));
    }
    Ok(())
}

pub fn subnets_overlap(a: IpNetwork, b: IpNetwork) -> bool {
    // Two subnets are either disjoint or nested, so it is enough to test each one's first address.
    a.contains(b.network()) || b.contains(a.network())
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
    fn inconsistent_subnets_gateways_and_ranges_are_rejected() {
        let valid =
            sample_network(&["10.0.0.0/24", "fd00::/64"], &["10.0.0.1"], &["10.0.0.9-10.0.0.20"]);
        assert!(valid.validated().is_ok());

        for invalid in [
            // The gateway is the subnet's own address.
            sample_network(&["10.0.0.0/24"], &["10.0.0.0"], &[]),
            // A link-local gateway has no IPv6 subnet.
            sample_network(&["10.0.0.0/24"], &["fe80::1"], &[]),
            // An IPv6 subnet has two gateways.
            sample_network(&["fd00::/64"], &["fe80::1", "fe80::2"], &[]),
            sample_network(&["fd00::/64"], &["fe80::1", "fd00::1"], &[]),
            // The subnet has host bits set.
            sample_network(&["10.0.0.1/24"], &[], &[]),
            // The subnets overlap.
            sample_network(&["10.0.0.0/24", "10.0.0.0/25"], &[], &[]),
            // The gateway is outside the subnet.
            sample_network(&["10.0.0.0/24"], &["10.0.1.1"], &[]),
            // An IPv4 subnet has two gateways.
            sample_network(&["10.0.0.0/24"], &["10.0.0.1", "10.0.0.2"], &[]),
            // The range ends outside the subnet.
            sample_network(&["10.0.0.0/24"], &[], &["10.0.0.9-10.0.1.9"]),
            // The subnet starts at the unspecified address.
            sample_network(&["0.0.0.0/0"], &[], &[]),
            sample_network(&["0.0.0.0/24"], &[], &[]),
            sample_network(&["::/64"], &[], &[]),
        ] {
            assert!(invalid.clone().validated().is_err(), "{invalid:?} was accepted");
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
