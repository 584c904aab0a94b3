//! A recorded lease in the form of a server's answer, so that it passes the same checks.

use std::net::{IpAddr, Ipv4Addr};

use crate::dhcp::{held4, held6};
use netpipe_registry::lease::Lease;
use netpipe_sys::dhcp::{Given, Given4};
use netpipe_sys::dhcp6::Given6;

/// The answer that gave a lease, but due at any server at once: its holder goes on asking.
pub(super) fn as_given(lease: &Lease) -> Option<Given> {
    let given = given4(lease).map(Given::V4);
    given.or_else(|| given6(lease).map(Given::V6))
}

fn v4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn given4(lease: &Lease) -> Option<Given4> {
    let held = held4(lease)?;
    let routers: Vec<_> = lease.routers.iter().copied().filter_map(v4).collect();
    let none = Ipv4Addr::UNSPECIFIED;
    let routes = lease.routes.iter().filter_map(|route| {
        let via = route.via.and_then(v4).unwrap_or(none);
        Some((v4(route.destination.ip())?, route.destination.prefix(), via))
    });
    // Classless routes override the router option, so they include the default route.
    let routes = routes.chain(routers.first().map(|router| (none, 0, *router)));
    Some(Given4 {
        address: held.address,
        mask: v4(lease.address.mask())?,
        server: held.server,
        seconds: lease.seconds,
        renew: 0,
        rebind: 0,
        routes: (!lease.routes.is_empty()).then(|| routes.collect()),
        routers,
        mtu: lease.mtu.and_then(|mtu| mtu.try_into().ok()),
        dns: lease.dns.iter().copied().filter_map(v4).collect(),
        search: lease.search.clone(),
        domain: lease.domain.clone(),
    })
}

fn given6(lease: &Lease) -> Option<Given6> {
    let held = held6(lease)?;
    let dns = lease.dns.iter().filter_map(|ip| match ip {
        IpAddr::V6(ip) => Some(*ip),
        IpAddr::V4(_) => None,
    });
    Some(Given6 {
        address: held.address,
        server: held.server,
        seconds: lease.seconds,
        preferred: lease.preferred.unwrap_or(lease.seconds),
        renew: 0,
        rebind: 0,
        dns: dns.collect(),
        search: lease.search.clone(),
    })
}
