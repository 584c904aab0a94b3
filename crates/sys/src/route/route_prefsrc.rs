//! Saves and restores the preferred source of IPv6 routes, which the kernel clears when that
//! address is deleted (`fib6_remove_prefsrc` in `net/ipv6/route.c`).
//!
//! Changing an address's prefix length takes deleting it and adding it again, so the caller saves
//! such routes first. Once the address is back, each is sent again, nearly as it was dumped.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteNextHopFlags};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::{KernelResult, NetlinkSocket};

/// The number of ticks per second in a route's remaining lifetime (`USER_HZ`).
const TICKS_PER_SECOND: u32 = 100;

/// A route as it was before its preferred source was deleted, ready to be sent to the kernel again.
#[derive(Debug)]
pub struct SavedPrefsrcRoute {
    request: RouteMessage,
    /// Whether this route comes after another route with the same destination and metric. If so, it
    /// is restored by deleting and adding it, because NLM_F_REPLACE would replace the other route.
    follows_twin: bool,
}

/// Lists the IPv6 routes, in all tables, whose preferred source is `source`, except routes with a
/// next-hop object.
pub fn list_ipv6_routes_with_prefsrc(
    netlink: &mut NetlinkSocket,
    source: IpAddr,
) -> KernelResult<Vec<SavedPrefsrcRoute>> {
    let mut request = RouteMessage::default();
    request.header.address_family = AddressFamily::Inet6;
    let source = RouteAttribute::PrefSource(source.into());

    let mut routes = Vec::new();
    // A dump lists routes with the same key next to each other, so one remembered key is enough.
    let mut previous_key = None;
    for reply in netlink.dump(&RouteNetlinkMessage::GetRoute(request))? {
        let RouteNetlinkMessage::NewRoute(route) = reply else {
            continue;
        };
        if route.header.flags.contains(RouteFlags::Cloned) {
            continue;
        }

        let key = Some(route_identity_key(&route));
        // Skip routes with a next-hop object. The kernel does not clear their preferred source, so
        // they need no restoring.
        let has_next_hop_object =
            route.attributes.iter().any(|attribute| matches!(attribute, RouteAttribute::NhId(_)));
        if route.attributes.contains(&source) && !has_next_hop_object {
            routes.push(SavedPrefsrcRoute {
                request: build_restore_request(route),
                follows_twin: key == previous_key,
            });
        }
        previous_key = key;
    }
    Ok(routes)
}

/// Restores a saved route, including its preferred source.
///
/// # Errors
/// `EINVAL` while the address is tentative; `EHOSTUNREACH` if the route's gateway is no longer on
/// the link.
pub fn restore_preferred_source(
    netlink: &mut NetlinkSocket,
    route: &SavedPrefsrcRoute,
) -> KernelResult<()> {
    let request = RouteNetlinkMessage::NewRoute(route.request.clone());
    if route.follows_twin {
        netlink.delete_object(&RouteNetlinkMessage::DelRoute(route.request.clone()))?;
        return netlink.send_change(&request, NLM_F_CREATE);
    }
    netlink.send_change(&request, NLM_F_CREATE | NLM_F_REPLACE)
}

/// Returns the fields by which the kernel finds the route to replace (`fib6_add_rt2node` in
/// net/ipv6/ip6_fib.c).
fn route_identity_key(route: &RouteMessage) -> (u8, Vec<RouteAttribute>) {
    use RouteAttribute::{Destination, Priority, Source, Table};
    let mut key = route.attributes.clone();
    key.retain(|attribute| {
        matches!(attribute, Table(_) | Destination(_) | Source(_) | Priority(_))
    });
    (route.header.destination_prefix_length, key)
}

/// Turns a dumped route into a request, by removing state that the kernel reports but does not
/// accept, such as `linkdown`.
fn build_restore_request(mut route: RouteMessage) -> RouteMessage {
    route.header.flags &= RouteFlags::OnLink;
    route.attributes.retain(
        |attribute| !matches!(attribute, RouteAttribute::CacheInfo(info) if info.expires == 0),
    );

    for attribute in &mut route.attributes {
        match attribute {
            RouteAttribute::CacheInfo(info) => {
                // An expired route stays listed, with a negative time, until it is
                // garbage-collected. Let such a route expire after one second.
                let ticks = u32::try_from(info.expires).unwrap_or(TICKS_PER_SECOND);
                *attribute = RouteAttribute::Expires(ticks.div_ceil(TICKS_PER_SECOND));
            }
            RouteAttribute::MultiPath(hops) => {
                for hop in hops {
                    hop.flags &= RouteNextHopFlags::OnLink;
                }
            }
            _ => {}
        }
    }
    route
}
