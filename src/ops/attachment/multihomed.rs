//! A served network as one of a container's several. Engines connect them one by one, and nobody is
//! there to say which of them leads outside.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::fabric;
use crate::resolve::Inside;
use crate::spec::{Attachment, NetworkSpec, RouteSpec};

/// The routing table for answers from published ports: `np` as a number.
const ANSWERS: u32 = 0x6e70;

/// The metric that leaves a container's default routes first; none if it has none.
pub fn behind(inside: &Inside) -> Option<u32> {
    let defaults = inside.routes.iter().filter(|route| route.is_default());
    defaults.map(|route| route.metric.saturating_add(1)).max()
}

/// Has the answers from a request's published ports leave by its own link. By another they would miss
/// the translation of their source.
pub fn answer_by_own_link(request: &mut Attachment, network: &NetworkSpec) {
    if request.publish.is_empty() {
        return;
    }
    let defaults = request.static_addresses().map(|address| address.ip);
    let free = network.subnets.iter().filter(|_| request.wants_auto());
    let defaults = defaults.chain(free.copied()).filter_map(|ip| {
        let everywhere: IpAddr = match ip {
            IpNetwork::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpNetwork::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let everywhere = IpNetwork::new(everywhere, 0).ok()?;
        Some(RouteSpec::new(everywhere, Some(network.gateway_for(ip)?)))
    });
    let mut routes: Vec<RouteSpec> = Vec::new();
    for route in defaults {
        if routes.iter().all(|it| it.destination != route.destination) {
            routes.push(route);
        }
    }
    if routes.iter().any(|route| route.destination.is_ipv6()) {
        routes.extend(fabric::routes_inside(network));
    }
    let table = Some(ANSWERS);
    let routes = routes.into_iter().map(|one| RouteSpec { table, ..one });
    request.routes.extend(routes);
}
