//! Compares what is in one of netpipe's namespaces, a router or the hub, with what is wanted there.

use std::collections::BTreeSet;

use crate::change_plan::{self, PlannedChange};
use netpipe_base::Result;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::{DesiredOverlayLink, NetnsConfigObject, names};
use netpipe_plan::{HostOrRouterNetns, RouterStep, Step};
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::MulticastSnooping;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;

pub(crate) fn is_not_loopback_or_link_local6(address: &InterfaceAddress) -> bool {
    !address.is_ipv6_link_local() && !address.ip.ip().is_loopback()
}

/// The change that makes a missing namespace.
pub(crate) fn plan_empty_netns_creation(name: &str) -> PlannedChange {
    let old = named_netns::exists(name).then(|| Step::DelNetns { name: name.into() });
    let steps = old
        .into_iter()
        .chain([Step::AddNetns { name: name.into() }]);
    let line = format!("its network namespace `{name}` is missing");
    PlannedChange::new(line, steps.collect())
}

/// The names of the links that `is_meant` picks.
pub(crate) fn link_names_matching(
    router_state: &RouterNetlinkDump,
    is_meant: fn(&str) -> bool,
) -> BTreeSet<IfName> {
    let links = router_state
        .links
        .values()
        .filter(|link| is_meant(&link.name));
    links.filter_map(|link| link.name.parse().ok()).collect()
}

fn netlink_dump_to_config_objects(router_state: &RouterNetlinkDump) -> BTreeSet<NetnsConfigObject> {
    let name = |index: u32| router_state.links.get(&index)?.name.parse::<IfName>().ok();
    let mut all = BTreeSet::new();
    for link in router_state.links.values() {
        let Some(own) = name(link.index) else {
            continue;
        };
        let master = link.master.and_then(name);
        all.extend(master.map(|bridge| NetnsConfigObject::Master(own.clone(), bridge)));
        all.extend(
            link.is_bridge()
                .then(|| NetnsConfigObject::Bridge(own.clone())),
        );
        let floods = link.is_bridge() && link.snooping == MulticastSnooping::Off;
        all.extend(floods.then(|| NetnsConfigObject::NoSnooping(own.clone())));
        let is_uplink = link.name == names::ROUTER_UPLINK_IFNAME;
        all.extend(is_uplink.then(|| NetnsConfigObject::Mtu(own.clone(), link.mtu)));
        all.extend(link.up.then_some(NetnsConfigObject::Up(own)));
    }
    let addresses = router_state
        .addresses
        .iter()
        .filter(|address| is_not_loopback_or_link_local6(address));
    all.extend(
        addresses.filter_map(|held| Some(NetnsConfigObject::Address(name(held.link)?, held.ip))),
    );
    all.extend(router_state.routes.iter().filter_map(|route| {
        let link = route
            .link
            .map_or(Some(None), |index| name(index).map(Some))?;
        Some(NetnsConfigObject::Route(route.with_link(link)))
    }));
    all.extend(router_state.marked.iter().filter_map(|(mark, route)| {
        Some(NetnsConfigObject::MarkedRoute(
            *mark,
            route.with_link(Some(name(route.link?)?)),
        ))
    }));
    let fdb = router_state.fdb.iter();
    let neighbours = router_state.neighbours.iter();
    all.extend(
        fdb.filter_map(|(link, mac, to)| Some(NetnsConfigObject::Fdb(name(*link)?, *mac, *to))),
    );
    all.extend(
        neighbours.filter_map(|(link, ip, mac)| {
            Some(NetnsConfigObject::Neighbour(name(*link)?, *ip, *mac))
        }),
    );
    all
}

/// Whether an item must be deleted before a wanted address is added.
fn blocks_adding_desired_address(
    item: &NetnsConfigObject,
    wanted: &BTreeSet<NetnsConfigObject>,
) -> bool {
    let obstructs = |other: &NetnsConfigObject| match (item, other) {
        // A link cannot have one IPv6 address with two prefix lengths, and the first IPv4 address of a subnet takes
        // the later ones along when it goes (`__inet_del_ifa` in net/ipv4/devinet.c).
        (NetnsConfigObject::Address(link, old), NetnsConfigObject::Address(on, new)) => {
            let is_same_subnet = old.prefix() == new.prefix() && old.contains(new.ip());
            on == link && (old.is_ipv6() && new.ip() == old.ip() || old.is_ipv4() && is_same_subnet)
        }
        // The new route to the subnet would replace this one, and leave the kernel's beside it.
        (NetnsConfigObject::Route(old), NetnsConfigObject::Address(_, new)) => {
            old.link.is_none() && old.to == names::build_ip_network(new.network(), new.prefix())
        }
        _ => false,
    };
    let may_obstruct = matches!(item, NetnsConfigObject::Address(..)) || item.link_name().is_none();
    may_obstruct && !wanted.contains(item) && wanted.iter().any(obstructs)
}

pub(crate) struct NetnsDiff {
    within: HostOrRouterNetns,
    pub wanted: BTreeSet<NetnsConfigObject>,
    has: BTreeSet<NetnsConfigObject>,
    /// The links that are made anew, and so have nothing.
    pub new: BTreeSet<IfName>,
}

impl NetnsDiff {
    pub fn new(
        name: &str,
        wanted: BTreeSet<NetnsConfigObject>,
        netns: Option<&Netns>,
        router_state: &RouterNetlinkDump,
    ) -> Result<Self> {
        let mut has = netlink_dump_to_config_objects(router_state);
        if let Some(netns) = netns {
            has.extend(netns.run_inside(|| change_plan::find_sysctls_already_set(&wanted))?);
        }
        Ok(Self {
            within: HostOrRouterNetns::Router(name.into()),
            wanted,
            has,
            new: BTreeSet::new(),
        })
    }

    /// The settings of the namespace. They come first, because new links copy them.
    pub fn plan_global_sysctls(&self) -> Vec<PlannedChange> {
        let missing = self.wanted.difference(&self.has);
        let global = missing.filter(|item| item.is_global_sysctl());
        Vec::from_iter(global.map(|item| PlannedChange::for_missing_object(&self.within, item)))
    }

    /// Makes the tunnels that are missing or differ.
    pub fn plan_tunnel_changes(
        &mut self,
        wanted: &[DesiredOverlayLink],
        router_state: &RouterNetlinkDump,
    ) -> Vec<PlannedChange> {
        let mut changes = Vec::new();
        for tunnel in wanted {
            let name = &tunnel.name;
            let found = router_state.link_by_name(name);
            let is_same = found.is_some_and(|link| {
                router_state.encaps.get(&link.index) == tunnel.encap.as_ref()
                    && link.mtu == tunnel.mtu
                    && tunnel.mac.is_none_or(|mac| link.mac == Some(mac))
            });
            if is_same {
                continue;
            }
            let old = found.map(|_| RouterStep::DelPort(name.clone()));
            let steps = old
                .into_iter()
                .chain([RouterStep::AddTunnel(tunnel.clone())]);
            let how = found.map_or("is missing", |_| "has other settings");
            let steps = steps.map(|step| self.within.wrap_step(step)).collect();
            changes.push(PlannedChange::new(
                format!("its tunnel `{name}` {how}"),
                steps,
            ));
            self.new.insert(name.clone());
        }
        changes
    }

    /// Deletes what is in the way of the wanted addresses.
    fn plan_address_conflict_removal(&mut self) -> Vec<PlannedChange> {
        let is_obstacle =
            |item: &NetnsConfigObject| blocks_adding_desired_address(item, &self.wanted);
        let obstacles = Vec::from_iter(self.has.extract_if(.., is_obstacle));

        // The kernel drops a link's IPv4 routes with its last IPv4 address.
        let is_ipv4 = |item: &&NetnsConfigObject| matches!(item, NetnsConfigObject::Address(_, ip) if ip.is_ipv4());
        for link in obstacles
            .iter()
            .filter(is_ipv4)
            .map(NetnsConfigObject::link_name)
        {
            if !self
                .has
                .iter()
                .filter(is_ipv4)
                .any(|it| it.link_name() == link)
            {
                self.has.retain(|it| {
                    it.link_name() != link
                        || !matches!(it, NetnsConfigObject::Route(route) if route.to.is_ipv4())
                });
            }
        }
        obstacles
            .iter()
            .map(|item| PlannedChange::for_extra_object(&self.within, item))
            .collect()
    }

    /// All other differences. Unless the other hosts are known for certain, what leads to them stays.
    pub fn plan_remaining_changes(mut self, is_current: bool) -> Vec<PlannedChange> {
        let new = std::mem::take(&mut self.new);
        let is_on_new =
            |item: &NetnsConfigObject| item.link_name().is_some_and(|link| new.contains(link));
        self.has.retain(|item| !is_on_new(item));
        let is_far = |item: &NetnsConfigObject| {
            item.link_name()
                .is_some_and(|link| names::is_tunnel_ifname(link.as_str()))
        };
        let slots = |all: &BTreeSet<NetnsConfigObject>| {
            all.iter()
                .filter_map(NetnsConfigObject::replacement_key)
                .collect::<BTreeSet<_>>()
        };
        let mut changes = self.plan_address_conflict_removal();
        let taken = if is_current {
            BTreeSet::new()
        } else {
            slots(&self.has)
        };
        for item in self.wanted.difference(&self.has) {
            if item.is_global_sysctl()
                || is_far(item)
                    && item
                        .replacement_key()
                        .is_some_and(|slot| taken.contains(&slot))
            {
                continue;
            }
            let change = PlannedChange::for_missing_object(&self.within, item);
            changes.push(if is_on_new(item) {
                change.without_description()
            } else {
                change
            });
        }
        // The items of a port without a record stay, like the port itself.
        let known: BTreeSet<_> = self
            .wanted
            .iter()
            .filter_map(NetnsConfigObject::link_name)
            .collect();
        let replaced = slots(&self.wanted);
        let is_surplus = |item: &&NetnsConfigObject| {
            item.link_name().is_none_or(|link| known.contains(link))
                && item
                    .replacement_key()
                    .is_none_or(|slot| !replaced.contains(&slot))
                && (is_current || !is_far(item))
        };
        let surplus = self.has.difference(&self.wanted).filter(is_surplus);
        changes.extend(surplus.map(|item| PlannedChange::for_extra_object(&self.within, item)));
        changes
    }
}
