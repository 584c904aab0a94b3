//! Turns a lease from a container's record back into the reply that a DHCP server once sent.
//!
//! If the DHCP server is down when a container restarts, the container may keep its address until
//! the lease runs out. As a reply, the lease passes the same validation and code as a fresh one.

use std::net::{IpAddr, Ipv4Addr};

use crate::dhcp::{lease_to_dhcp4_binding, lease_to_dhcp6_binding};
use netpipe_registry::lease::AddressLease;
use netpipe_sys::dhcp::{Dhcp4Lease, DynamicAddressResponse};
use netpipe_sys::dhcp6::Dhcp6Lease;

/// Rebuilds the reply that granted a lease, or returns `None` for a SLAAC address.
///
/// The reply's renew and rebind times are zero, so that renewal starts immediately, and asks any
/// server.
pub(super) fn lease_to_server_reply(lease: &AddressLease) -> Option<DynamicAddressResponse> {
    lease_to_dhcp4_reply(lease)
        .map(DynamicAddressResponse::V4)
        .or_else(|| lease_to_dhcp6_reply(lease).map(DynamicAddressResponse::V6))
}

fn ip_to_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn lease_to_dhcp4_reply(lease: &AddressLease) -> Option<Dhcp4Lease> {
    let binding = lease_to_dhcp4_binding(lease)?;
    let routers: Vec<_> = lease.routers.iter().copied().filter_map(ip_to_ipv4).collect();

    Some(Dhcp4Lease {
        address: binding.address,
        mask: ip_to_ipv4(lease.address.mask())?,
        server: binding.server,
        seconds: lease.seconds,
        renew: 0,
        rebind: 0,
        routes: rebuild_classless_routes(lease, routers.first().copied()),
        routers,
        mtu: lease.mtu.and_then(|mtu| mtu.try_into().ok()),
        dns: lease.dns.iter().copied().filter_map(ip_to_ipv4).collect(),
        search: lease.search.clone(),
        domain: lease.domain.clone(),
    })
}

/// A classless static route (RFC 3442): destination, prefix length and router.
type ClasslessRoute = (Ipv4Addr, u8, Ipv4Addr);

/// Returns the lease's routes as a server would send them, or `None` if it has none. Classless
/// routes override DHCP's router option (RFC 3442), so the result includes the default route
/// through `default_router`.
fn rebuild_classless_routes(
    lease: &AddressLease,
    default_router: Option<Ipv4Addr>,
) -> Option<Vec<ClasslessRoute>> {
    if lease.routes.is_empty() {
        return None;
    }

    let mut routes = Vec::new();
    for route in &lease.routes {
        if let IpAddr::V4(destination) = route.destination.ip() {
            let router = route.via.and_then(ip_to_ipv4).unwrap_or(Ipv4Addr::UNSPECIFIED);
            routes.push((destination, route.destination.prefix(), router));
        }
    }
    if let Some(router) = default_router {
        routes.push((Ipv4Addr::UNSPECIFIED, 0, router));
    }
    Some(routes)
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
