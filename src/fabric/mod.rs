//! The wanted state of this host's routers and NAT, as a pure function of the records.

pub mod names;

use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::spec::{NetworkSpec, RouteSpec};

/// The routes by which a container of a routed network sends all IPv6 to its gateway.
///
/// The router answers ARP for all its containers, but a proxy for neighbour discovery would need an
/// entry for each address on each port. So both halves of the prefix lead to the gateway, and win over
/// the kernel's route to the whole.
pub fn routes_inside(spec: &NetworkSpec) -> Vec<RouteSpec> {
    let mut routes = Vec::new();
    for subnet in spec.subnets.iter().filter(|_| spec.is_routed()) {
        let (IpNetwork::V6(v6), Some(gateway)) = (subnet, spec.gateway_for(*subnet)) else {
            continue;
        };
        let length = v6.prefix().saturating_add(1).min(128);
        let upper = Ipv6Addr::from_bits(v6.network().to_bits() | 1 << (128 - length));
        let half =
            |first| RouteSpec::new(names::prefixed(IpAddr::V6(first), length), Some(gateway));
        routes.push(RouteSpec::new(gateway.into(), None));
        routes.extend([v6.network(), upper].map(half));
    }
    routes
}
