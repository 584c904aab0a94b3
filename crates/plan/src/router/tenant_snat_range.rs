//! Chooses the IPv4 addresses under which the host sees its tenants.
//!
//! Tenants may use the same subnets, so each router translates outgoing traffic (SNAT) to one
//! address of its own. Firewall and VPN rules meant for containers match the private ranges, and
//! would miss the uplink's link-local address. So if a private range is free, the router translates
//! to the same offset in that range, and the host routes that address to the uplink. No link has
//! the address, so it cannot clash with a tenant's own subnets.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnetwork::IpNetwork;

use super::{NetnsConfigObject, names, port};
use netpipe_spec::subnets_overlap;
use netpipe_sys::firewall::IpFamily;

const RANGE_PREFIX_LEN: u8 = 18;

/// The start addresses of the candidate SNAT ranges, in order of preference. Container engines,
/// clouds and home routers do not use these ranges by default. The first lies in 172.16.0.0/12,
/// because many firewall rules written for Docker match only that block.
const CANDIDATE_PRIVATE_RANGES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(172, 16, 192, 0),
    Ipv4Addr::new(10, 251, 192, 0),
    Ipv4Addr::new(10, 173, 192, 0),
];

/// The range of the tenants' translated IPv4 addresses. The default is the uplinks' own link-local
/// range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantSnatRange(Option<Ipv4Addr>);

impl TenantSnatRange {
    const LINK_LOCAL: Self = Self(None);

    fn candidate_private_snat_ranges() -> [Self; 3] {
        CANDIDATE_PRIVATE_RANGES.map(|first| Self(Some(first)))
    }

    /// Returns the first address of a private range, or `None` for the link-local range.
    fn first_ip_of_private_range(self) -> Option<Ipv4Addr> {
        let Self(start) = self;
        start
    }

    /// Chooses the first private range that overlaps none of `used`, or else the link-local range.
    pub fn choose_unused(used: &[IpNetwork]) -> Self {
        let is_free = |range: &Self| {
            !used.iter().any(|subnet| subnets_overlap(*subnet, range.subnet(IpFamily::V4)))
        };
        Self::candidate_private_snat_ranges().into_iter().find(is_free).unwrap_or(Self::LINK_LOCAL)
    }

    pub fn is_private(self) -> bool {
        self.first_ip_of_private_range().is_some()
    }

    /// Returns the range as a subnet. For IPv6 this is always the uplinks' own subnet, which is
    /// already private.
    pub fn subnet(self, family: IpFamily) -> IpNetwork {
        match (self.first_ip_of_private_range(), family) {
            (Some(first), IpFamily::V4) => names::build_ip_network(first.into(), RANGE_PREFIX_LEN),
            _ => names::uplink_supernet(family),
        }
    }

    pub fn tenant_address(self, number: u16, family: IpFamily) -> IpAddr {
        if family == IpFamily::V4
            && let Some(private_ip) = self.tenant_private_ipv4(number)
        {
            return private_ip.into();
        }
        let [_host_end, router_end] = names::uplink_address_pair(number, family);
        router_end.ip()
    }

    /// Returns a tenant's private IPv4 address, or `None` if the tenant uses its uplink's own
    /// address.
    pub fn tenant_private_ipv4(self, number: u16) -> Option<Ipv4Addr> {
        let start = self.first_ip_of_private_range()?;
        let [_host_end, router_end] = names::uplink_address_pair(number, IpFamily::V4);
        Some(same_offset_in_range(as_ipv4(router_end.ip())?, start))
    }

    /// Returns the host's route to a tenant's private address, or `None` for the link-local range,
    /// which needs no route.
    pub fn host_route_to_tenant(self, number: u16) -> Option<NetnsConfigObject> {
        if !self.is_private() {
            return None;
        }

        let [_host_end, router] = names::uplink_address_pair(number, IpFamily::V4);
        let to = self.tenant_address(number, IpFamily::V4);
        let link = names::host_uplink_ifname(number);
        Some(port::build_route_object(to.into(), Some(&link), Some(router.ip())))
    }
}

fn as_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// Returns the address that has the same offset as `ip`, in the range that starts at `first`.
fn same_offset_in_range(ip: Ipv4Addr, first: Ipv4Addr) -> Ipv4Addr {
    let offset = ip.to_bits() & (u32::MAX >> RANGE_PREFIX_LEN);
    Ipv4Addr::from_bits(first.to_bits() | offset)
}

/// Converts a tenant's private address to its link-local one, which connections from before an
/// upgrade still use.
pub fn private_to_link_local(ip: IpAddr) -> Option<IpAddr> {
    let is_private = TenantSnatRange::candidate_private_snat_ranges()
        .iter()
        .any(|range| range.subnet(IpFamily::V4).contains(ip));
    if !is_private {
        return None;
    }

    let link_local_start = as_ipv4(names::uplink_supernet(IpFamily::V4).ip())?;
    Some(same_offset_in_range(as_ipv4(ip)?, link_local_start).into())
}

/// Returns whether a route with this gateway leads to a tenant's router. Recognises only IPv4
/// gateways.
pub fn is_tenant_router_address(gateway: Option<IpAddr>) -> bool {
    gateway.is_some_and(|ip| names::uplink_supernet(IpFamily::V4).contains(ip))
}

impl FromStr for TenantSnatRange {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut candidates =
            Self::candidate_private_snat_ranges().into_iter().chain([Self::LINK_LOCAL]);
        candidates.find(|range| range.subnet(IpFamily::V4).to_string() == text).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_range_as_text(used: &[&str]) -> String {
        let used = Vec::from_iter(used.iter().map(|text| text.parse().unwrap()));
        TenantSnatRange::choose_unused(&used).subnet(IpFamily::V4).to_string()
    }

    #[test]
    fn the_first_free_range_is_chosen() {
        assert_eq!(
            choose_range_as_text(&["10.0.0.0/16", "172.17.0.0/16", "fd00::/8"]),
            "172.16.192.0/18"
        );
        assert_eq!(choose_range_as_text(&["172.16.0.0/16"]), "10.251.192.0/18");
        assert_eq!(choose_range_as_text(&["10.251.255.1", "172.16.0.0/12"]), "10.173.192.0/18");
        assert_eq!(choose_range_as_text(&["10.0.0.0/8", "172.16.0.0/12"]), "169.254.64.0/18");
    }

    #[test]
    fn each_tenant_has_its_own_address_in_each_range() {
        for first in CANDIDATE_PRIVATE_RANGES {
            let range = TenantSnatRange(Some(first));
            assert_eq!(range.subnet(IpFamily::V4).to_string().parse(), Ok(range));
            for number in 1..=names::MAX_TENANTS {
                let private_ip = range.tenant_address(number, IpFamily::V4);
                let link_local_ip = TenantSnatRange::default().tenant_address(number, IpFamily::V4);
                assert!(range.subnet(IpFamily::V4).contains(private_ip));
                assert_eq!(private_to_link_local(private_ip), Some(link_local_ip));
                assert_eq!(private_to_link_local(link_local_ip), None);
            }
        }
    }
}
