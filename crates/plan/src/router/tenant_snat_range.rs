//! The IPv4 addresses under which the host sees its tenants.
//!
//! Rules of firewalls and VPNs that are meant for containers name the private ranges. So each router translates to a
//! private address, which the host routes to the router's uplink. No link has that address, so it cannot clash with a
//! tenant's own subnets.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnetwork::IpNetwork;

use super::{NetnsConfigObject, names, port};
use netpipe_spec::subnets_overlap;

const RANGE_PREFIX_LEN: u8 = 18;

/// The first addresses of ranges that engines, clouds and home routers do not use by default, in the order of choice.
/// Many rules for Docker name only 172.16.0.0/12.
const CANDIDATE_PRIVATE_RANGES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(172, 16, 192, 0),
    Ipv4Addr::new(10, 251, 192, 0),
    Ipv4Addr::new(10, 173, 192, 0),
];

/// The range of those addresses. The default is that of the uplinks' own, link-local addresses, as in version 0.2.0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantSnatRange(Option<Ipv4Addr>);

impl TenantSnatRange {
    /// The first private range that overlaps none of `used`, or else the link-local one.
    pub fn choose_unused(used: &[IpNetwork]) -> Self {
        let is_free = |range: &Self| {
            !used
                .iter()
                .any(|it| subnets_overlap(*it, range.subnet(false)))
        };
        let mut all = CANDIDATE_PRIVATE_RANGES
            .into_iter()
            .map(|first| Self(Some(first)));
        all.find(is_free).unwrap_or_default()
    }

    pub fn is_private(self) -> bool {
        self.0.is_some()
    }

    /// The uplinks' own IPv6 addresses are private already.
    pub fn subnet(self, ipv6: bool) -> IpNetwork {
        match self.0.filter(|_| !ipv6) {
            Some(first) => names::build_ip_network(first.into(), RANGE_PREFIX_LEN),
            None => names::uplink_supernet(ipv6),
        }
    }

    /// The address of the tenant with this number.
    pub fn tenant_address(self, number: u16, ipv6: bool) -> IpAddr {
        let [_, own] = names::uplink_address_pair(number, ipv6);
        let private = self.tenant_private_ipv4(number).filter(|_| !ipv6);
        private.map_or(own.ip(), IpAddr::V4)
    }

    /// The same for IPv4, if it is not the uplink's own.
    pub fn tenant_private_ipv4(self, number: u16) -> Option<Ipv4Addr> {
        match names::uplink_address_pair(number, false) {
            [_, IpNetwork::V4(own)] => Some(same_offset_in_range(own.ip(), self.0?)),
            _ => None,
        }
    }

    /// The host's route to a tenant's private address.
    pub fn host_route_to_tenant(self, number: u16) -> Option<NetnsConfigObject> {
        let [_, router] = names::uplink_address_pair(number, false);
        let to = self.tenant_address(number, false);
        let link = names::host_uplink_ifname(number);
        self.0
            .map(|_| port::build_route_object(to.into(), Some(&link), Some(router.ip())))
    }
}

/// The address at the same place in the range that begins with `first`.
fn same_offset_in_range(ip: Ipv4Addr, first: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(first.to_bits() | ip.to_bits() & u32::MAX >> RANGE_PREFIX_LEN)
}

/// The link-local address of the tenant that has this private one. Connections from before an upgrade still use it.
pub fn private_to_link_local(ip: IpAddr) -> Option<IpAddr> {
    let (IpAddr::V4(ip), IpAddr::V4(first)) = (ip, names::uplink_supernet(false).ip()) else {
        return None;
    };
    let is_private = CANDIDATE_PRIVATE_RANGES
        .iter()
        .any(|range| same_offset_in_range(ip, *range) == ip);
    is_private.then(|| same_offset_in_range(ip, first).into())
}

/// Whether a route with this gateway leads to a tenant.
pub fn is_tenant_router_address(gateway: Option<IpAddr>) -> bool {
    gateway.is_some_and(|ip| names::uplink_supernet(false).contains(ip))
}

impl FromStr for TenantSnatRange {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut all = CANDIDATE_PRIVATE_RANGES
            .map(Some)
            .into_iter()
            .chain([None])
            .map(Self);
        all.find(|range| range.subnet(false).to_string() == text)
            .ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_range_as_text(used: &[&str]) -> String {
        let used = Vec::from_iter(used.iter().map(|text| text.parse().unwrap()));
        TenantSnatRange::choose_unused(&used)
            .subnet(false)
            .to_string()
    }

    #[test]
    fn the_first_free_range_is_chosen() {
        assert_eq!(
            choose_range_as_text(&["10.0.0.0/16", "172.17.0.0/16", "fd00::/8"]),
            "172.16.192.0/18"
        );
        assert_eq!(choose_range_as_text(&["172.16.0.0/16"]), "10.251.192.0/18");
        assert_eq!(
            choose_range_as_text(&["10.251.255.1", "172.16.0.0/12"]),
            "10.173.192.0/18"
        );
        assert_eq!(
            choose_range_as_text(&["10.0.0.0/8", "172.16.0.0/12"]),
            "169.254.64.0/18"
        );
    }

    #[test]
    fn each_tenant_has_its_own_address_in_each_range() {
        for first in CANDIDATE_PRIVATE_RANGES {
            let range = TenantSnatRange(Some(first));
            assert_eq!(range.subnet(false).to_string().parse(), Ok(range));
            for number in 1..=names::MAX_TENANTS {
                let own = range.tenant_address(number, false);
                let earlier = TenantSnatRange::default().tenant_address(number, false);
                assert!(range.subnet(false).contains(own));
                assert_eq!(private_to_link_local(own), Some(earlier));
                assert_eq!(private_to_link_local(earlier), None);
            }
        }
    }
}
