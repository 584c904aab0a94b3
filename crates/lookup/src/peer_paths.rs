//! Finds the interface through which a tunnel reaches each peer.
//!
//! A tunnel is not encrypted, so it may rely on that interface being a VPN's. A route through another
//! interface therefore never replaces a recorded path, unless the address itself has moved there.

use std::collections::BTreeMap;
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
    /// `None` if the tunnel has no path to the peer yet.
    pub recorded_link: Option<String>,
}

/// Compares a tunnel's recorded paths with the host's routes. A peer without a route keeps its path.
pub fn find_current_paths(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<CurrentPeerPaths> {
    let mut current = CurrentPeerPaths::default();
    if !record.has_listed_peers() {
        return Ok(current);
    }

    let mut host = HostView {
        netlink,
        links: BTreeMap::new(),
        addresses: None,
    };
    for peer in record.remotes() {
        let recorded = record.path_to(peer);
        let Some((link, source)) = host.find_route(record, peer)? else {
            current.paths.extend(recorded.cloned());
            continue;
        };
        // This common case needs no list of the host's addresses.
        if let Some(path) = recorded
            && path.link.as_ref().is_none_or(|name| *name == link.name)
            && (path.link.is_none() || path.address == source)
        {
            current.paths.push(path.clone());
            continue;
        }

        let route = host.describe_route(record, link, source)?;
        let path = choose_path(peer, recorded, &route);
        if path.as_ref().is_none_or(|path| !path.allows(&route.link)) {
            current.detours.push(Detour {
                peer,
                route_link: route.link,
                recorded_link: path.as_ref().and_then(|path| path.link.clone()),
            });
        }
        current.paths.extend(path);
    }
    Ok(current)
}

/// The facts about the host's route to a peer that decide whether the tunnel may take it.
#[derive(Debug, Clone, Default)]
struct PeerRoute {
    link: String,
    /// The source address of the tunnel's packets, if `link` has that address.
    address: Option<IpAddr>,
    /// Whether the host is still where the tunnel was created. If not, the route may be the default
    /// route that has taken the place of a VPN's.
    is_at_home: bool,
    /// Whether the tunnel's address belongs to no one uplink, so that routing must choose.
    is_unbound: bool,
}

fn choose_path(peer: IpAddr, recorded: Option<&PeerPath>, route: &PeerRoute) -> Option<PeerPath> {
    let routed_path = PeerPath {
        peer,
        link: (!route.is_unbound).then(|| route.link.clone()),
        address: route.address,
    };
    let Some(recorded) = recorded else {
        return route.is_at_home.then_some(routed_path);
    };

    // An address moves when its interface is renamed, or joins or leaves a bridge.
    let has_address_moved = recorded.address.is_some() && recorded.address == route.address;
    if recorded.allows(&route.link) || has_address_moved {
        Some(routed_path)
    } else {
        Some(recorded.clone())
    }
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
        let link = link::get_by_index(self.netlink, index).or_fail_with(format_lookup_error)?;
        self.links.insert(index, link.clone());
        Ok(link)
    }

    /// Returns the interface and the source address of the tunnel's packets to `peer`.
    fn find_route(
        &mut self,
        record: &TunnelRecord,
        peer: IpAddr,
    ) -> Result<Option<(Link, Option<IpAddr>)>> {
        let source = record.fixed_source_ip();
        let route = if let Some(dev) = &record.dev {
            let dev = link::find(self.netlink, dev.as_str()).or_fail_with(format_lookup_error)?;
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

        let link = self.find_link(route.link)?;
        let link = link.filter(|link| !record.has_link(&link.name));
        Ok(link.map(|link| (link, source.or(route.source))))
    }

    fn describe_route(
        &mut self,
        record: &TunnelRecord,
        link: Link,
        source: Option<IpAddr>,
    ) -> Result<PeerRoute> {
        let addresses = match &mut self.addresses {
            Some(addresses) => addresses,
            empty => empty.insert(addr::list(self.netlink).or_fail_with(format_lookup_error)?),
        };
        let local = record.encap.local;
        let on_link = || {
            addresses
                .iter()
                .filter(|address| address.link == link.index)
        };
        let address = source.filter(|ip| on_link().any(|address| address.ip.ip() == *ip));
        let is_in_subnet = local.is_none_or(|ip| on_link().any(|address| address.ip.contains(ip)));
        let local_address = addresses
            .iter()
            .find(|address| Some(address.ip.ip()) == local);

        let local_link = match local_address.map(|address| address.link) {
            Some(index) => self.find_link(index)?,
            None => None,
        };
        let is_routed_address = record.chosen_local.is_none()
            && record.dev.is_none()
            && address.is_none()
            && local_link.as_ref().is_some_and(is_loopback_or_dummy);
        Ok(PeerRoute {
            address,
            is_at_home: is_in_subnet || local_link.is_some(),
            // The firewall sees the packets of a VRF's port leave through the VRF.
            is_unbound: is_routed_address || (record.dev.is_some() && link.master.is_some()),
            link: link.name,
        })
    }
}

fn is_loopback_or_dummy(link: &Link) -> bool {
    link.name == "lo" || link.kind.as_deref() == Some("dummy")
}

fn format_lookup_error() -> String {
    "cannot look up the underlay".into()
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, PeerPath, PeerRoute, choose_path};

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([100, 70, 0, last])
    }

    fn path(link: &str, address: Option<u8>) -> PeerPath {
        PeerPath {
            peer: ip(2),
            link: Some(link.into()),
            address: address.map(ip),
        }
    }

    fn route(link: &str, address: Option<u8>, is_at_home: bool) -> PeerRoute {
        PeerRoute {
            link: link.into(),
            address: address.map(ip),
            is_at_home,
            is_unbound: false,
        }
    }

    #[test]
    fn a_path_changes_its_link_only_with_its_address() {
        let addresses = [None, Some(1), Some(9)];
        for (old, new) in addresses
            .into_iter()
            .flat_map(|old| addresses.map(|new| (old, new)))
        {
            for is_at_home in [false, true] {
                let recorded = path("vpn0", old);
                let choose =
                    |link| choose_path(ip(2), Some(&recorded), &route(link, new, is_at_home));

                assert_eq!(choose("vpn0"), Some(path("vpn0", new)));
                let link = if old.is_some() && old == new {
                    "eth0"
                } else {
                    "vpn0"
                };
                assert_eq!(choose("eth0"), Some(path(link, old)));
            }
        }
    }

    #[test]
    fn a_first_path_is_not_chosen_while_the_host_is_elsewhere() {
        let choose = |is_at_home| choose_path(ip(2), None, &route("eth0", None, is_at_home));
        assert_eq!(choose(true), Some(path("eth0", None)));
        assert_eq!(choose(false), None);
    }
}
