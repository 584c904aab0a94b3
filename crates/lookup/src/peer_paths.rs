//! Finds the interfaces through which a tunnel reaches each peer.
//!
//! A tunnel is not encrypted, so it may rely on an interface being a VPN's. A route through another
//! interface therefore never replaces a recorded path, unless the address itself has moved there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netpipe_base::{Result, ResultExt as _};
use netpipe_registry::tunnel::{PeerPath, TunnelRecord};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;

/// The paths that a tunnel should have now.
#[derive(Debug, Default)]
pub struct CurrentPeerPaths {
    pub paths: Vec<PeerPath>,
    /// The peers whose route leaves through an interface that the tunnel may not use.
    pub detours: Vec<Detour>,
}

#[derive(Debug)]
pub struct Detour {
    pub peer: IpAddr,
    pub route_link: String,
    /// Empty if the tunnel has no path to the peer yet.
    pub recorded_links: Vec<String>,
}

/// Compares a tunnel's recorded paths with the host's routes. A peer without a route keeps its path.
pub fn compare_recorded_paths_with_routes(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<CurrentPeerPaths> {
    let mut current = CurrentPeerPaths::default();
    if !record.is_not_multicast_tunnel() {
        return Ok(current);
    }

    let mut host = HostView { netlink, links: BTreeMap::new(), addresses: None };
    for peer in record.remotes() {
        let recorded = record.allowed_egress_path_to_peer(peer);
        let Some((links, source)) = host.find_egress_links_and_source_ip(record, peer)? else {
            current.paths.extend(recorded.cloned());
            continue;
        };
        // This common case needs no list of the host's addresses.
        if let Some(path) = recorded
            && links.iter().all(|link| path.allows(&link.name))
            && (path.is_unbound() || path.address == source)
        {
            current.paths.push(path.clone());
            continue;
        }

        let route = host.classify_route_to_peer(record, peer, &links, source)?;
        let path = choose_recorded_or_routed_peer_path(peer, recorded, &route);
        let is_detour = |link: &String| path.as_ref().is_none_or(|path| !path.allows(link));
        if let Some(route_link) = route.links.into_iter().find(is_detour) {
            current.detours.push(Detour {
                peer,
                route_link,
                recorded_links: path.iter().flat_map(|path| path.links.clone()).collect(),
            });
        }
        current.paths.extend(path);
    }
    Ok(current)
}

/// The facts about the host's route to a peer that decide whether the tunnel may take it.
#[derive(Debug, Clone, Default)]
struct PeerRoute {
    links: BTreeSet<String>,
    /// Whether some next hops may be a VPN's, and others are not.
    mixes_vpn_and_uplink: bool,
    /// The source address of the tunnel's packets, if one of `links` has that address.
    address: Option<IpAddr>,
    /// Whether the host is still where the tunnel was created. If not, the route may be the default
    /// route that has taken the place of a VPN's.
    is_at_home: bool,
    /// Whether the tunnel's address belongs to no one uplink, so that routing must choose.
    is_unbound: bool,
}

fn choose_recorded_or_routed_peer_path(
    peer: IpAddr,
    recorded: Option<&PeerPath>,
    route: &PeerRoute,
) -> Option<PeerPath> {
    let mut routed_path = PeerPath { peer, links: route.links.clone(), address: route.address };
    if route.is_unbound {
        routed_path.links.clear();
    }
    let Some(recorded) = recorded else {
        return route.is_at_home.then_some(routed_path);
    };

    let may_follow = if route.links.iter().any(|link| recorded.allows(link)) {
        // A next hop that is down for now may be the only one later.
        if !route.is_unbound {
            routed_path.links.extend(recorded.links.iter().cloned());
        }
        !route.mixes_vpn_and_uplink
    } else {
        // An address moves when its interface is renamed, or joins or leaves a bridge.
        recorded.address.is_some() && recorded.address == route.address
    };
    Some(if may_follow { routed_path } else { recorded.clone() })
}

/// The host's links and addresses, each read at most once.
struct HostView<'a> {
    netlink: &'a mut NetlinkSocket,
    links: BTreeMap<u32, Option<Link>>,
    addresses: Option<Vec<InterfaceAddress>>,
}

impl HostView<'_> {
    fn find_link(&mut self, index: u32) -> Result<Option<Link>> {
        if let Some(link) = self.links.get(&index) {
            return Ok(link.clone());
        }
        let link =
            link::get_by_index(self.netlink, index).or_fail_with(underlay_lookup_failed_message)?;
        self.links.insert(index, link.clone());
        Ok(link)
    }

    /// Returns the interfaces and the source address of the tunnel's packets to `peer`.
    fn find_egress_links_and_source_ip(
        &mut self,
        record: &TunnelRecord,
        peer: IpAddr,
    ) -> Result<Option<(Vec<Link>, Option<IpAddr>)>> {
        let source = record.fixed_source_ip();
        let route = if let Some(dev) = &record.dev {
            let dev = link::find(self.netlink, dev.as_str())
                .or_fail_with(underlay_lookup_failed_message)?;
            let Some(dev) = dev else {
                return Ok(None);
            };
            route_get::lookup_route_to_ip(self.netlink, peer, Some(dev.index))
        } else {
            // Routing rules may select by the source. IPv4 refuses a source that the host has lost.
            route_get::lookup_route_from_ip(self.netlink, source, peer)
                .or_else(|_| route_get::lookup_route_to_ip(self.netlink, peer, None))
        };
        let Some(route) = route.ok().filter(|route| !route.is_local) else {
            return Ok(None);
        };

        let mut indexes = BTreeSet::from([route.link]);
        if record.dev.is_none() {
            let next_hops =
                route_get::list_multipath_next_hop_ifindexes(self.netlink, source, peer).or_else(
                    |_| route_get::list_multipath_next_hop_ifindexes(self.netlink, None, peer),
                );
            indexes.extend(next_hops.unwrap_or_default());
        }

        let mut links = Vec::new();
        for index in indexes {
            let link = self.find_link(index)?;
            links.extend(link.filter(|link| !record.has_link(&link.name)));
        }
        Ok((!links.is_empty()).then_some((links, source.or(route.source))))
    }

    fn classify_route_to_peer(
        &mut self,
        record: &TunnelRecord,
        peer: IpAddr,
        links: &[Link],
        source: Option<IpAddr>,
    ) -> Result<PeerRoute> {
        let addresses = match &mut self.addresses {
            Some(addresses) => addresses,
            empty => {
                empty.insert(addr::list(self.netlink).or_fail_with(underlay_lookup_failed_message)?)
            }
        };
        let local = record.encap.local;
        let on_link = || {
            addresses.iter().filter(|address| links.iter().any(|link| link.index == address.link))
        };
        let address = source.filter(|ip| on_link().any(|address| address.ip.ip() == *ip));
        let is_in_subnet = local.is_none_or(|ip| on_link().any(|address| address.ip.contains(ip)));
        let local_address = addresses.iter().find(|address| Some(address.ip.ip()) == local);

        let local_link = match local_address.map(|address| address.link) {
            Some(index) => self.find_link(index)?,
            None => None,
        };
        // Only an explicit `--local` frees a tunnel from what may be a VPN.
        let may_use_vpn = !links.iter().all(is_unencrypted_link_kind);
        let is_routed_address = (record.chosen_local.is_none() || !may_use_vpn)
            && record.dev.is_none()
            && address.is_none()
            && local_link.as_ref().is_some_and(is_loopback_or_dummy);
        // A VPN that starts has its address before its routes, so having the address is not enough.
        let own_route = route_get::lookup_route_to_ip(self.netlink, peer, None);
        let is_routes_source = own_route.is_ok_and(|route| route.source == local);
        let belongs_to_route = |link: &Link| {
            is_routes_source
                || is_loopback_or_dummy(link)
                || (record.chosen_local.is_none() && is_unencrypted_link_kind(link))
        };
        let has_master = links.iter().any(|link| link.master.is_some());
        Ok(PeerRoute {
            links: links.iter().map(|link| link.name.clone()).collect(),
            mixes_vpn_and_uplink: may_use_vpn && links.iter().any(is_unencrypted_link_kind),
            address,
            is_at_home: is_in_subnet || local_link.as_ref().is_some_and(belongs_to_route),
            // The firewall sees the packets of a VRF's port leave through the VRF.
            is_unbound: is_routed_address || (record.dev.is_some() && has_master),
        })
    }
}

/// Returns whether the link is a NIC, or of a kind that encrypts nothing.
fn is_unencrypted_link_kind(link: &Link) -> bool {
    matches!(
        link.kind.as_deref(),
        None | Some(
            "bond"
                | "team"
                | "vlan"
                | "bridge"
                | "openvswitch"
                | "dsa"
                | "macvlan"
                | "ipvlan"
                | "veth"
        )
    )
}

fn is_loopback_or_dummy(link: &Link) -> bool {
    link.name == "lo" || link.kind.as_deref() == Some("dummy")
}

fn underlay_lookup_failed_message() -> String {
    "cannot look up the underlay".into()
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, PeerPath, PeerRoute, choose_recorded_or_routed_peer_path};

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([100, 70, 0, last])
    }

    fn path(links: &str, address: Option<u8>) -> PeerPath {
        PeerPath {
            peer: ip(2),
            links: links.split(' ').map(Into::into).collect(),
            address: address.map(ip),
        }
    }

    fn route(links: &str, address: Option<u8>, is_at_home: bool) -> PeerRoute {
        PeerRoute {
            links: links.split(' ').map(Into::into).collect(),
            address: address.map(ip),
            is_at_home,
            ..PeerRoute::default()
        }
    }

    #[test]
    fn a_path_changes_its_link_only_with_its_address() {
        let addresses = [None, Some(1), Some(9)];
        for (old, new) in addresses.into_iter().flat_map(|old| addresses.map(|new| (old, new))) {
            for is_at_home in [false, true] {
                let recorded = path("vpn0", old);
                let choose = |link| {
                    choose_recorded_or_routed_peer_path(
                        ip(2),
                        Some(&recorded),
                        &route(link, new, is_at_home),
                    )
                };

                assert_eq!(choose("vpn0"), Some(path("vpn0", new)));
                let link = if old.is_some() && old == new { "eth0" } else { "vpn0" };
                assert_eq!(choose("eth0"), Some(path(link, old)));
            }
        }
    }

    #[test]
    fn a_path_gains_only_the_next_hops_beside_its_own() {
        for (recorded, links, mixes_vpn_and_uplink, expected) in [
            ("eth0", "eth0 eth1", false, "eth0 eth1"),
            ("eth0 eth1", "eth1", false, "eth0 eth1"),
            ("vpn0", "eth0 eth1", false, "vpn0"),
            ("vpn0", "eth0 vpn0", true, "vpn0"),
        ] {
            let route = PeerRoute { mixes_vpn_and_uplink, ..route(links, None, true) };
            let chosen =
                choose_recorded_or_routed_peer_path(ip(2), Some(&path(recorded, Some(1))), &route);
            assert_eq!(chosen.unwrap().links, path(expected, None).links);
        }
    }

    #[test]
    fn a_first_path_is_not_chosen_while_the_host_is_elsewhere() {
        let choose = |is_at_home| {
            choose_recorded_or_routed_peer_path(ip(2), None, &route("eth0", None, is_at_home))
        };
        assert_eq!(choose(true), Some(path("eth0", None)));
        assert_eq!(choose(false), None);
    }
}
