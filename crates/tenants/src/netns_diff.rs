//! Compares the links, addresses, routes and sysctls in a router's or the hub's namespace with the
//! desired state.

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

/// Plans the creation of a missing network namespace, first deleting a leftover name that no longer
/// refers to a namespace.
pub(crate) fn plan_empty_netns_creation(name: &str) -> PlannedChange {
    let delete_leftover = named_netns::exists(name).then(|| Step::DelNetns { name: name.into() });
    let steps = delete_leftover
        .into_iter()
        .chain([Step::AddNetns { name: name.into() }]);
    let description = format!("its network namespace `{name}` is missing");
    PlannedChange::new(description, steps.collect())
}

/// Returns the names of the links for which `predicate` is true.
pub(crate) fn link_names_matching(
    router_state: &RouterNetlinkDump,
    predicate: fn(&str) -> bool,
) -> BTreeSet<IfName> {
    router_state
        .links
        .values()
        .filter(|link| predicate(&link.name))
        .filter_map(|link| link.name.parse().ok())
        .collect()
}

fn netlink_dump_to_config_objects(router_state: &RouterNetlinkDump) -> BTreeSet<NetnsConfigObject> {
    let name_of = |index: u32| router_state.links.get(&index)?.name.parse::<IfName>().ok();
    let mut objects = BTreeSet::new();

    for link in router_state.links.values() {
        let Some(ifname) = name_of(link.index) else {
            continue;
        };
        if let Some(bridge) = link.master.and_then(name_of) {
            objects.insert(NetnsConfigObject::Master(ifname.clone(), bridge));
        }
        if link.is_bridge() {
            objects.insert(NetnsConfigObject::Bridge(ifname.clone()));
        }
        if link.is_bridge() && link.snooping == MulticastSnooping::Off {
            objects.insert(NetnsConfigObject::NoSnooping(ifname.clone()));
        }
        if link.name == names::ROUTER_UPLINK_IFNAME {
            objects.insert(NetnsConfigObject::Mtu(ifname.clone(), link.mtu));
        }
        if link.up {
            objects.insert(NetnsConfigObject::Up(ifname));
        }
    }

    let addresses = router_state
        .addresses
        .iter()
        .filter(|address| is_not_loopback_or_link_local6(address));
    objects.extend(addresses.filter_map(|address| {
        Some(NetnsConfigObject::Address(
            name_of(address.link)?,
            address.ip,
        ))
    }));

    objects.extend(router_state.routes.iter().filter_map(|route| {
        let link = route
            .link
            .map_or(Some(None), |index| name_of(index).map(Some))?;
        Some(NetnsConfigObject::Route(route.with_link(link)))
    }));
    objects.extend(router_state.marked.iter().filter_map(|(mark, route)| {
        Some(NetnsConfigObject::MarkedRoute(
            *mark,
            route.with_link(Some(name_of(route.link?)?)),
        ))
    }));

    objects.extend(
        router_state
            .fdb
            .iter()
            .filter_map(|(link, mac, destination)| {
                Some(NetnsConfigObject::Fdb(name_of(*link)?, *mac, *destination))
            }),
    );
    objects.extend(
        router_state
            .neighbours
            .iter()
            .filter_map(|(link, ip, mac)| {
                Some(NetnsConfigObject::Neighbour(name_of(*link)?, *ip, *mac))
            }),
    );
    objects
}

/// Returns whether `object` must be deleted before one of the `desired` addresses can be added.
fn blocks_adding_desired_address(
    object: &NetnsConfigObject,
    desired: &BTreeSet<NetnsConfigObject>,
) -> bool {
    let obstructs = |other: &NetnsConfigObject| match (object, other) {
        // A link cannot have the same IPv6 address with two prefix lengths. Deleting the primary
        // IPv4 address of a subnet also deletes its secondary addresses (`__inet_del_ifa` in
        // net/ipv4/devinet.c).
        (NetnsConfigObject::Address(link, old), NetnsConfigObject::Address(new_link, new)) => {
            let is_same_subnet = old.prefix() == new.prefix() && old.contains(new.ip());
            new_link == link
                && (old.is_ipv6() && new.ip() == old.ip() || old.is_ipv4() && is_same_subnet)
        }
        // The route to the new address's subnet would replace the old route, and the kernel's own
        // subnet route would remain as well.
        (NetnsConfigObject::Route(old), NetnsConfigObject::Address(_, new)) => {
            old.link.is_none() && old.to == names::build_ip_network(new.network(), new.prefix())
        }
        _ => false,
    };

    let may_obstruct =
        matches!(object, NetnsConfigObject::Address(..)) || object.link_name().is_none();
    may_obstruct && !desired.contains(object) && desired.iter().any(obstructs)
}

pub(crate) struct NetnsDiff {
    netns: HostOrRouterNetns,
    pub desired: BTreeSet<NetnsConfigObject>,
    actual: BTreeSet<NetnsConfigObject>,
    /// The links that this plan creates or recreates, and that therefore have no addresses or
    /// routes yet.
    pub recreated_links: BTreeSet<IfName>,
}

impl NetnsDiff {
    pub fn new(
        name: &str,
        desired: BTreeSet<NetnsConfigObject>,
        netns: Option<&Netns>,
        router_state: &RouterNetlinkDump,
    ) -> Result<Self> {
        let mut actual = netlink_dump_to_config_objects(router_state);
        if let Some(netns) = netns {
            actual.extend(netns.run_inside(|| change_plan::find_sysctls_already_set(&desired))?);
        }
        Ok(Self {
            netns: HostOrRouterNetns::Router(name.into()),
            desired,
            actual,
            recreated_links: BTreeSet::new(),
        })
    }

    /// Plans the namespace-wide sysctls. They must be set first, because new links copy their
    /// values.
    pub fn plan_global_sysctls(&self) -> Vec<PlannedChange> {
        self.desired
            .difference(&self.actual)
            .filter(|object| object.is_global_sysctl())
            .map(|object| PlannedChange::for_missing_object(&self.netns, object))
            .collect()
    }

    /// Plans to create each tunnel that is missing, and to recreate each tunnel whose settings
    /// differ.
    pub fn plan_tunnel_changes(
        &mut self,
        desired: &[DesiredOverlayLink],
        router_state: &RouterNetlinkDump,
    ) -> Vec<PlannedChange> {
        let mut changes = Vec::new();
        for tunnel in desired {
            let name = &tunnel.name;
            let existing = router_state.link_by_name(name);
            let is_up_to_date = existing.is_some_and(|link| {
                router_state.encaps.get(&link.index) == tunnel.encap.as_ref()
                    && link.mtu == tunnel.mtu
                    && tunnel.mac.is_none_or(|mac| link.mac == Some(mac))
            });
            if is_up_to_date {
                continue;
            }

            let delete_existing = existing.map(|_| RouterStep::DelPort(name.clone()));
            let steps = delete_existing
                .into_iter()
                .chain([RouterStep::AddTunnel(tunnel.clone())]);
            let problem = existing.map_or("is missing", |_| "has other settings");
            let steps = steps.map(|step| self.netns.wrap_step(step)).collect();
            changes.push(PlannedChange::new(
                format!("its tunnel `{name}` {problem}"),
                steps,
            ));
            self.recreated_links.insert(name.clone());
        }
        changes
    }

    /// Plans to delete the addresses and routes that conflict with the desired addresses.
    fn plan_address_conflict_removal(&mut self) -> Vec<PlannedChange> {
        let is_obstacle =
            |object: &NetnsConfigObject| blocks_adding_desired_address(object, &self.desired);
        let obstacles = Vec::from_iter(self.actual.extract_if(.., is_obstacle));

        // The kernel deletes a link's IPv4 routes together with the link's last IPv4 address.
        let is_ipv4 = |object: &&NetnsConfigObject| matches!(object, NetnsConfigObject::Address(_, ip) if ip.is_ipv4());
        for link in obstacles
            .iter()
            .filter(is_ipv4)
            .map(NetnsConfigObject::link_name)
        {
            if !self
                .actual
                .iter()
                .filter(is_ipv4)
                .any(|remaining| remaining.link_name() == link)
            {
                self.actual.retain(|remaining| {
                    remaining.link_name() != link
                        || !matches!(remaining, NetnsConfigObject::Route(route) if route.to.is_ipv4())
                });
            }
        }

        obstacles
            .iter()
            .map(|object| PlannedChange::for_extra_object(&self.netns, object))
            .collect()
    }

    /// Plans the changes for all differences except namespace-wide sysctls and tunnels.
    /// `is_current` says whether the records of the other hosts are up to date; if not, the
    /// existing routes, neighbours and FDB entries on tunnels are kept.
    pub fn plan_remaining_changes(mut self, is_current: bool) -> Vec<PlannedChange> {
        let recreated_links = std::mem::take(&mut self.recreated_links);
        let is_on_recreated_link = |object: &NetnsConfigObject| {
            object
                .link_name()
                .is_some_and(|link| recreated_links.contains(link))
        };
        self.actual.retain(|object| !is_on_recreated_link(object));

        let is_on_tunnel = |object: &NetnsConfigObject| {
            object
                .link_name()
                .is_some_and(|link| names::is_tunnel_ifname(link.as_str()))
        };
        let replacement_keys = |objects: &BTreeSet<NetnsConfigObject>| {
            objects
                .iter()
                .filter_map(NetnsConfigObject::replacement_key)
                .collect::<BTreeSet<_>>()
        };

        let mut changes = self.plan_address_conflict_removal();
        let occupied_keys = if is_current {
            BTreeSet::new()
        } else {
            replacement_keys(&self.actual)
        };
        for object in self.desired.difference(&self.actual) {
            if object.is_global_sysctl()
                || is_on_tunnel(object)
                    && object
                        .replacement_key()
                        .is_some_and(|key| occupied_keys.contains(&key))
            {
                continue;
            }
            let change = PlannedChange::for_missing_object(&self.netns, object);
            changes.push(if is_on_recreated_link(object) {
                change.without_description()
            } else {
                change
            });
        }

        // Keep the addresses and routes of a port that has no record, because the port itself is
        // kept too.
        let desired_links: BTreeSet<_> = self
            .desired
            .iter()
            .filter_map(NetnsConfigObject::link_name)
            .collect();
        let replaced_keys = replacement_keys(&self.desired);
        let is_surplus = |object: &&NetnsConfigObject| {
            object
                .link_name()
                .is_none_or(|link| desired_links.contains(link))
                && object
                    .replacement_key()
                    .is_none_or(|key| !replaced_keys.contains(&key))
                && (is_current || !is_on_tunnel(object))
        };

        let surplus = self.actual.difference(&self.desired).filter(is_surplus);
        changes.extend(surplus.map(|object| PlannedChange::for_extra_object(&self.netns, object)));
        changes
    }
}
