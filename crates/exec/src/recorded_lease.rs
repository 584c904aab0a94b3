//! Converts a recorded lease into the form of a server's reply, so that it passes the same
//! validation.

use std::net::{IpAddr, Ipv4Addr};

use crate::dhcp::{lease_to_dhcp4_binding, lease_to_dhcp6_binding};
use netpipe_registry::lease::AddressLease;
use netpipe_sys::dhcp::{Dhcp4Lease, DhcpOrSlaacResult};
use netpipe_sys::dhcp6::Dhcp6Lease;

/// Rebuilds the reply that granted a lease, or returns `None` for a SLAAC address. Its renew and
/// rebind times are zero, so that the DHCP renewer at once starts asking any server.
pub(super) fn lease_to_server_reply(lease: &AddressLease) -> Option<DhcpOrSlaacResult> {
    lease_to_dhcp4_reply(lease)
        .map(DhcpOrSlaacResult::V4)
        .or_else(|| lease_to_dhcp6_reply(lease).map(DhcpOrSlaacResult::V6))
}

fn ip_to_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn lease_to_dhcp4_reply(lease: &AddressLease) -> Option<Dhcp4Lease> {
    let binding = lease_to_dhcp4_binding(lease)?;
    let routers: Vec<_> = lease
        .routers
        .iter()
        .copied()
        .filter_map(ip_to_ipv4)
        .collect();

    let unspecified = Ipv4Addr::UNSPECIFIED;
    let routes = lease.routes.iter().filter_map(|route| {
        let via = route.via.and_then(ip_to_ipv4).unwrap_or(unspecified);
        Some((
            ip_to_ipv4(route.destination.ip())?,
            route.destination.prefix(),
            via,
        ))
    });
    // Classless routes override the router option, so they must include the default route.
    let routes = routes.chain(routers.first().map(|router| (unspecified, 0, *router)));

    Some(Dhcp4Lease {
        address: binding.address,
        mask: ip_to_ipv4(lease.address.mask())?,
        server: binding.server,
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
    let binding = lease_to_dhcp6_binding(lease)?;
    let dns = lease.dns.iter().filter_map(|ip| match ip {
        IpAddr::V6(ip) => Some(*ip),
        IpAddr::V4(_) => None,
    });

    Some(Dhcp6Lease {
        address: binding.address,
        server: binding.server,
        seconds: lease.seconds,
        preferred: lease.preferred.unwrap_or(lease.seconds),
        renew: 0,
        rebind: 0,
        dns: dns.collect(),
        search: lease.search.clone(),
    })
}
