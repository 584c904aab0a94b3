//! A copy of what a container's network namespace contains: its links, addresses, routes and
//! sysctls.
//!
//! netpipe reads this once, and then plans and checks against the copy. The methods that add or
//! remove something change only the copy, to plan as if earlier steps had already run.

use std::collections::{HashMap, HashSet};

use ipnetwork::IpNetwork;

use crate::ResolvedTarget;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_spec::{IfName, Mac, subnets_overlap};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::qdisc::{self, Qdisc, RootQdiscOwnership};
use netpipe_sys::route::Route;
use netpipe_sys::route::policy_routing::{self, NonMainTableRoute, PolicyRoutingState};
use netpipe_sys::sysctl;

#[derive(Debug, Clone, Default)]
pub struct NetnsSnapshot {
    pub links: Vec<Link>,
    pub addresses: Vec<InterfaceAddress>,
    /// The routes in the main table.
    pub routes: Vec<Route>,
    /// The routes in tables other than the main table, and the rules that select those tables.
    pub policy: PolicyRoutingState,
    pub qdiscs: Vec<Qdisc>,
    /// The values of the requested sysctls. A sysctl that the kernel lacks is omitted.
    pub sysctls: HashMap<String, String>,
    /// The namespace's cookie, a number that is unique within this boot, or 0 if the kernel
    /// provides none.
    pub cookie: u64,
    /// Whether the container manages its own addresses and routes, so that plans must leave them
    /// alone.
    pub is_self_managed: bool,
}

impl NetnsSnapshot {
    /// Reads a namespace's links, addresses and routes, and then the sysctls that `sysctl_keys`
    /// selects based on them. Also returns the netlink socket that it opened in the namespace.
    pub fn read(
        netns: &Netns,
        sysctl_keys: impl FnOnce(&Self) -> Vec<String> + Send,
    ) -> Result<(Self, NetlinkSocket)> {
        // Read everything in one visit, because each visit costs two namespace switches and a
        // lookup of the current namespace.
        netns.run_inside(|| {
            let mut netlink = NetlinkSocket::open()
                .or_fail_with(|| "cannot open a netlink socket inside the namespace".into())?;
            let error_message =
                || "cannot read the network configuration of the namespace".to_owned();
            let (routes, policy) =
                policy_routing::list_routes_and_rules(&mut netlink).or_fail_with(error_message)?;
            let mut snapshot = Self {
                addresses: addr::list(&mut netlink).or_fail_with(error_message)?,
                links: link::list(&mut netlink).or_fail_with(error_message)?,
                routes,
                policy,
                qdiscs: Vec::new(),
                sysctls: HashMap::new(),
                cookie: netlink.netns_cookie(),
                is_self_managed: false,
            };

            snapshot.forget_ips_and_routes_of_gone_links();
            if snapshot.links.iter().any(|link| link.has_qdisc) {
                snapshot.qdiscs = qdisc::list(&mut netlink).or_fail_with(error_message)?;
            }

            for key in sysctl_keys(&snapshot) {
                let netlink_value = sysctl::get_global_rp_filter_by_netlink(&mut netlink, &key);
                if let Some(value) = netlink_value.or_else(|| sysctl::get(&key)) {
                    snapshot.sysctls.insert(key, value);
                }
            }
            Ok((snapshot, netlink))
        })?
    }

    /// Drops the addresses and routes of links that no longer exist.
    ///
    /// The kernel may delete a link between two dumps, for example when its peer's namespace is
    /// destroyed, which is why links are dumped last.
    fn forget_ips_and_routes_of_gone_links(&mut self) {
        let links: HashSet<u32> = self.links.iter().map(|link| link.index).collect();
        // Keep entries with interface index 0: blackhole routes and multipath routes have no single
        // interface.
        let link_exists = |index: u32| index == 0 || links.contains(&index);
        self.addresses.retain(|address| link_exists(address.link));
        self.routes.retain(|route| link_exists(route.link));
        self.policy.routes.retain(|entry| link_exists(entry.route.link));
    }

    pub fn remove_link(&mut self, name: &IfName) {
        if let Some(index) = self.link(name).map(|link| link.index) {
            self.remove_link_by_index(index);
        }
    }

    pub fn remove_link_by_index(&mut self, index: u32) {
        self.links.retain(|link| link.index != index);
        self.addresses.retain(|address| address.link != index);
        self.routes.retain(|route| route.link != index);
        self.policy.routes.retain(|entry| entry.route.link != index);
    }

    pub fn add_route_to_snapshot(&mut self, route: &Route, dev: &IfName) {
        if let Some(link) = self.link(dev).map(|link| link.index) {
            let route = route.clone();
            self.routes.push(Route { link, ..route });
        }
    }

    /// Reserves the first `count` names from `eth0` up, by adding placeholder links. An engine will
    /// give those names to its own networks, which it may connect last.
    pub fn add_placeholder_eth_links_to_snapshot(&mut self, count: u32) {
        for name in (0..count).map(IfName::eth_numbered) {
            if self.link(&name).is_none() {
                let name = name.to_string();
                self.links.push(Link { name, ..Link::default() });
            }
        }
    }

    pub fn add_non_main_route_to_snapshot(&mut self, route: &NonMainTableRoute, dev: &IfName) {
        if let Some(link) = self.link(dev).map(|link| link.index) {
            let mut route = route.clone();
            route.route.link = link;
            self.policy.routes.push(route);
        }
    }

    /// Returns whether the interface `dev` has a route with the same destination, gateway and
    /// metric.
    pub fn has_route(&self, dev: &IfName, route: &Route) -> bool {
        let key = |route: &Route| (route.destination, route.gateway, route.metric);
        let link = self.link(dev).map(|link| link.index);
        let mut link_routes = self.routes.iter().filter(|other| Some(other.link) == link);
        link_routes.any(|other| key(other) == key(route))
    }

    pub fn link(&self, name: &IfName) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name.as_str())
    }

    pub fn link_by_mac(&self, mac: Mac) -> Option<&Link> {
        self.links.iter().find(|link| link.mac == Some(mac))
    }

    /// Returns whether the kernel has IPv6. If it does, every interface has IPv6 unless its MTU is
    /// too small.
    pub fn has_ipv6(&self) -> bool {
        self.links.iter().any(|link| link.ipv6)
    }

    pub fn classify_root_qdisc_owner(&self, index: u32) -> RootQdiscOwnership {
        qdisc::classify_root_qdisc_ownership(&self.qdiscs, index)
    }

    pub fn link_name(&self, index: u32) -> Option<&str> {
        let link = self.links.iter().find(|link| link.index == index)?;
        Some(&link.name)
    }

    /// Returns the link's addresses, except those with link scope.
    pub fn addresses_on_link(&self, index: u32) -> impl Iterator<Item = &InterfaceAddress> {
        self.addresses.iter().filter(move |address| address.link == index && !address.link_scope)
    }

    /// Returns the first default interface name that is neither in use nor in `taken`: `eth1` and
    /// up, or `np0` and up in a target to which its engine connects networks.
    pub fn first_free_ifname(&self, resolved_target: &ResolvedTarget, taken: &[IfName]) -> IfName {
        let mut n = 0;
        loop {
            let name = if resolved_target.has_networks {
                IfName::np_numbered(n)
            } else {
                IfName::eth_numbered(n + 1)
            };
            let is_used = self.links.iter().any(|link| link.has_name(name.as_str()));
            if !is_used && !taken.contains(&name) {
                return name;
            }
            n += 1;
        }
    }

    /// Rejects an address that an interface other than `dev` already has.
    ///
    /// Unless `allow_same_subnet` is set, also rejects an address whose subnet another interface
    /// already routes. Accepts every address if the container manages its own network.
    pub fn reject_address_or_subnet_in_use(
        &self,
        address: IpNetwork,
        dev: &IfName,
        allow_same_subnet: bool,
    ) -> Result<()> {
        // Skip the check in a self-managed container: a VPN's routes overlap every subnet on
        // purpose.
        if self.is_self_managed {
            return Ok(());
        }

        let index = self.link(dev).map(|link| link.index);
        let is_other_link = |link: u32| Some(link) != index;
        let mut addresses = self.addresses.iter();
        let duplicate = addresses
            .find(|existing| existing.ip.ip() == address.ip() && is_other_link(existing.link));
        if let Some(duplicate) = duplicate {
            let other_ifname = self.link_name(duplicate.link).unwrap_or("another interface");
            return Err(Error::conflict(format!(
                "`{}` is already on `{other_ifname}`",
                address.ip()
            ))
            .with_hint("specify another address"));
        }

        if allow_same_subnet {
            return Ok(());
        }
        let conflict = self.routes.iter().find(|route| {
            is_other_link(route.link) && route_conflicts_with_address(route, address)
        });

        let Some(route) = conflict else { return Ok(()) };
        let other_ifname = self.link_name(route.link).unwrap_or("another interface");
        Err(Error::conflict(format!(
            "`{address}` conflicts with the route `{route} dev {other_ifname}`"
        ))
        .with_hint("specify an address of another subnet, or remove that route")
        .with_hint("to have two interfaces in one subnet, pass --same-subnet"))
    }
}

/// Returns whether another link's route would compete with the subnet route of a new address.
fn route_conflicts_with_address(route: &Route, address: IpNetwork) -> bool {
    // Ignore link-local and multicast routes, which every link has separately.
    if is_v6_link_local_or_multicast_route(route) {
        return false;
    }

    // A route through a gateway is a conflict only if it has exactly the new subnet. If it merely
    // overlaps, the more specific route takes precedence.
    let is_direct = route.gateway.is_none() && !route.is_default();
    is_prefix_route_of_address(route.destination, address)
        || (is_direct && subnets_overlap(route.destination, address))
}

fn is_v6_link_local_or_multicast_route(route: &Route) -> bool {
    match route.destination.ip() {
        std::net::IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_multicast(),
        std::net::IpAddr::V4(_) => false,
    }
}

fn is_prefix_route_of_address(route: IpNetwork, address: IpNetwork) -> bool {
    route.prefix() == address.prefix() && route.ip() == address.network()
}
