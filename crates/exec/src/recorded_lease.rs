//! A recorded lease in the form of a server's answer, so that it passes the same checks.

use std::net::{IpAddr, Ipv4Addr};

use crate::dhcp::{lease_to_dhcp4_binding, lease_to_dhcp6_binding};
use netpipe_registry::lease::AddressLease;
use netpipe_sys::dhcp::{Dhcp4Lease, DhcpOrSlaacResult};
use netpipe_sys::dhcp6::Dhcp6Lease;

/// The answer that gave a lease, but due at any server at once: its holder goes on asking.
pub(super) fn lease_to_server_reply(lease: &AddressLease) -> Option<DhcpOrSlaacResult> {
    let given = lease_to_dhcp4_reply(lease).map(DhcpOrSlaacResult::V4);
    given.or_else(|| lease_to_dhcp6_reply(lease).map(DhcpOrSlaacResult::V6))
}

fn ip_to_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn lease_to_dhcp4_reply(lease: &AddressLease) -> Option<Dhcp4Lease> {
    let held = lease_to_dhcp4_binding(lease)?;
    let routers: Vec<_> = lease
        .routers
        .iter()
        .copied()
        .filter_map(ip_to_ipv4)
        .collect();
    let none = Ipv4Addr::UNSPECIFIED;
    let routes = lease.routes.iter().filter_map(|route| {
        let via = route.via.and_then(ip_to_ipv4).unwrap_or(none);
        Some((
            ip_to_ipv4(route.destination.ip())?,
            route.destination.prefix(),
            via,
        ))
    });
    // Classless routes override the router option, so they include the default route.
    let routes = routes.chain(routers.first().map(|router| (none, 0, *router)));
    Some(Dhcp4Lease {
        address: held.address,
        mask: ip_to_ipv4(lease.address.mask())?,
        server: held.server,
        seconds: lease.seconds,
        renew: 0,
        rebind: 0,
        routes: (!lease.routes.is_empty()).then(|| routes.collect()),
        routers,
        mtu: lease.mtu.and_then(|mtu| mtu.try_into().ok()),
        dns: lease.dns.iter().copied().filter_map(ip_to_ipv4).collect(),
        search: lease.search.clone(),
        domain: lease.domain.clone(),
    })
}

fn lease_to_dhcp6_reply(lease: &AddressLease) -> Option<Dhcp6Lease> {
    let held = lease_to_dhcp6_binding(lease)?;
    let dns = lease.dns.iter().filter_map(|ip| match ip {
        IpAddr::V6(ip) => Some(*ip),
        IpAddr::V4(_) => None,
    });
    Some(Dhcp6Lease {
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
