//! The contents of a target's namespace: links, addresses, routes, settings.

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
    pub routes: Vec<Route>,
    /// The routes of other tables, and the rules that lead there.
    pub policy: PolicyRoutingState,
    pub qdiscs: Vec<Qdisc>,
    /// The values of the settings asked for; one the kernel lacks is not in it.
    pub sysctls: HashMap<String, String>,
    /// Its cookie: no other namespace of this boot has or had it.
    pub cookie: u64,
    /// Whether the container manages its own addresses and routes, so that plans must leave them alone.
    pub is_self_managed: bool,
}

impl NetnsSnapshot {
    /// Opens a netlink socket to the namespace and reads all of it: links, addresses, routes, and
    /// the settings that `settings` names once it has seen those.
    pub fn read(
        netns: &Netns,
        settings: impl FnOnce(&Self) -> Vec<String> + Send,
    ) -> Result<(Self, NetlinkSocket)> {
        // One visit for all of it: there and back, and the way home looked up.
        netns.run_inside(|| {
            let mut netlink = NetlinkSocket::open()
                .or_fail_with(|| "cannot open netlink inside the namespace".into())?;
            let cannot = || "cannot read what is inside the namespace".to_owned();
            let (routes, policy) =
                policy_routing::list_routes_and_rules(&mut netlink).or_fail_with(cannot)?;
            let mut inside = Self {
                addresses: addr::list(&mut netlink).or_fail_with(cannot)?,
                links: link::list(&mut netlink).or_fail_with(cannot)?,
                routes,
                policy,
                qdiscs: Vec::new(),
                sysctls: HashMap::new(),
                cookie: netlink.netns_cookie(),
                is_self_managed: false,
            };
            inside.drop_entries_of_missing_links();
            if inside.links.iter().any(|link| link.queues) {
                inside.qdiscs = qdisc::list(&mut netlink).or_fail_with(cannot)?;
            }
            for key in settings(&inside) {
                let told = sysctl::get_global_rp_filter_by_netlink(&mut netlink, &key);
                if let Some(value) = told.or_else(|| sysctl::get(&key)) {
                    inside.sysctls.insert(key, value);
                }
            }
            Ok((inside, netlink))
        })?
    }

    /// Drops the addresses and routes of interfaces that are gone. The kernel may delete one between
    /// two dumps, as when the namespace at its other end dies, so links are dumped last.
    fn drop_entries_of_missing_links(&mut self) {
        let links: HashSet<u32> = self.links.iter().map(|link| link.index).collect();
        // A blackhole has no interface, and a route with several next hops names none.
        let is_there = |index: u32| index == 0 || links.contains(&index);
        self.addresses.retain(|address| is_there(address.link));
        self.routes.retain(|route| is_there(route.link));
        self.policy.routes.retain(|one| is_there(one.route.link));
    }

    /// Drops an interface with all it has: what planning sees once it is deleted.
    pub fn remove_link(&mut self, name: &IfName) {
        if let Some(index) = self.link(name).map(|link| link.index) {
            self.remove_link_by_index(index);
        }
    }

    pub fn remove_link_by_index(&mut self, index: u32) {
        self.links.retain(|link| link.index != index);
        self.addresses.retain(|address| address.link != index);
        self.routes.retain(|route| route.link != index);
        self.policy.routes.retain(|one| one.route.link != index);
    }

    /// Takes a route for added: what planning sees once it is.
    pub fn add_planned_route(&mut self, route: &Route, dev: &IfName) {
        if let Some(link) = self.link(dev).map(|link| link.index) {
            let route = route.clone();
            self.routes.push(Route { link, ..route });
        }
    }

    /// Keeps the names free that an engine will give to its own networks, `eth0` and up: it may
    /// connect them last.
    pub fn reserve_engine_ifnames(&mut self, count: u32) {
        for name in (0..count).map(IfName::eth_numbered) {
            if self.link(&name).is_none() {
                let name = name.to_string();
                self.links.push(Link {
                    name,
                    ..Link::default()
                });
            }
        }
    }

    /// The same for a route of another table.
    pub fn add_planned_table_route(&mut self, wanted: &NonMainTableRoute, dev: &IfName) {
        if let Some(link) = self.link(dev).map(|link| link.index) {
            let mut wanted = wanted.clone();
            wanted.route.link = link;
            self.policy.routes.push(wanted);
        }
    }

    /// Whether an interface has that route.
    pub fn has_route(&self, dev: &IfName, route: &Route) -> bool {
        let key = |route: &Route| (route.destination, route.gateway, route.metric);
        let link = self.link(dev).map(|link| link.index);
        let mut own = self.routes.iter().filter(|other| Some(other.link) == link);
        own.any(|other| key(other) == key(route))
    }

    pub fn link(&self, name: &IfName) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name.as_str())
    }

    pub fn link_by_mac(&self, mac: Mac) -> Option<&Link> {
        self.links.iter().find(|link| link.mac == Some(mac))
    }

    /// Whether the kernel has IPv6: then every interface has, but for those too small for it.
    pub fn has_ipv6(&self) -> bool {
        self.links.iter().any(|link| link.ipv6)
    }

    pub fn root_qdisc(&self, index: u32) -> RootQdiscOwnership {
        qdisc::classify_root_qdisc_ownership(&self.qdiscs, index)
    }

    pub fn link_name(&self, index: u32) -> Option<&str> {
        let link = self.links.iter().find(|link| link.index == index)?;
        Some(&link.name)
    }

    pub fn addresses_on_link(&self, index: u32) -> impl Iterator<Item = &InterfaceAddress> {
        self.addresses
            .iter()
            .filter(move |address| address.link == index && !address.link_scope)
    }

    /// The first default name that no interface has and `taken` does not hold: `eth1` and up, and
    /// `np0` and up in a `place` to which its engine connects networks.
    pub fn first_free_ifname(&self, resolved_target: &ResolvedTarget, taken: &[IfName]) -> IfName {
        let mut n = 0;
        loop {
            let name = if resolved_target.has_networks {
                IfName::np_numbered(n)
            } else {
                IfName::eth_numbered(n + 1)
            };
            if self.link(&name).is_none() && !taken.contains(&name) {
                return name;
            }
            n += 1;
        }
    }

    /// Refuses an address that another interface has, or whose subnet it reaches unless that `may`
    /// be.
    pub fn check_address_free(&self, address: IpNetwork, on: &IfName, may: bool) -> Result<()> {
        // A VPN's routes overlap every subnet on purpose.
        if self.is_self_managed {
            return Ok(());
        }
        let index = self.link(on).map(|link| link.index);
        let elsewhere = |link: u32| Some(link) != index;
        let mut held = self.addresses.iter();
        let same = held.find(|held| held.ip.ip() == address.ip() && elsewhere(held.link));
        if let Some(same) = same {
            let holder = self.link_name(same.link).unwrap_or("another interface");
            return Err(
                Error::conflict(format!("`{}` is already on `{holder}`", address.ip()))
                    .with_hint("specify another address"),
            );
        }
        if may {
            return Ok(());
        }
        let clash = self
            .routes
            .iter()
            .filter(|route| elsewhere(route.link))
            .find(|route| {
                // A route through a gateway is less near than a link, and yields to it.
                let near = route.gateway.is_none() && !route.is_default();
                let same = is_prefix_route_of_address(route.destination, address);
                // Every link has those of link scope, each its own.
                !is_v6_link_local_or_multicast_route(route)
                    && (same || near && subnets_overlap(route.destination, address))
            });
        let Some(route) = clash else { return Ok(()) };
        let holder = self.link_name(route.link).unwrap_or("another interface");
        Err(Error::conflict(format!(
            "`{address}` conflicts with the route `{route} dev {holder}`"
        ))
        .with_hint("specify an address of another subnet, or remove that route")
        .with_hint("to have two interfaces in one subnet, pass --same-subnet"))
    }
}

fn is_v6_link_local_or_multicast_route(route: &Route) -> bool {
    matches!(route.destination.ip(), std::net::IpAddr::V6(v6) if v6.is_unicast_link_local() || v6.is_multicast())
}

fn is_prefix_route_of_address(route: IpNetwork, address: IpNetwork) -> bool {
    route.prefix() == address.prefix() && route.ip() == address.network()
}
