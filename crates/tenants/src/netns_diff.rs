//! Compares the links, addresses, routes and sysctls in one of netpipe's own network namespaces
//! with the desired state.
//!
//! The namespace is a *router*, which connects a tenant's containers, or the *hub*, through which
//! the hosts of a fabric reach each other. Both sides of the comparison are sets of
//! `NetnsConfigObject`, each of which is one fact, such as "this link is up" or "this route
//! exists". In principle, the plan adds the facts that are only desired, and deletes those that are
//! only in the kernel.
//!
//! The rest of this file deals with the exceptions. Suppose that the container `10.1.0.5` has moved
//! to another host. The old and the new route to it have the same *replacement key*, so adding one
//! replaces the other, and nothing must be deleted. A tunnel with wrong settings is recreated, and
//! thereby loses its addresses and routes, which have to be added again. And while the records of
//! other hosts may be outdated, as during an outage of the store, the entries on tunnels are only
//! added to, because removing one could end working connections.
//!
//! Start at `NetnsDiff`.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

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

/// The desired and the actual configuration of one namespace, from which changes are planned. Call
/// `plan_global_sysctls`, `plan_tunnel_changes` and `plan_remaining_changes`, in that order.
pub(crate) struct NetnsDiff {
    netns: HostOrRouterNetns,
    pub desired: BTreeSet<NetnsConfigObject>,
    actual: BTreeSet<NetnsConfigObject>,
    /// The links that this plan creates or recreates, and that therefore have no addresses or
    /// routes yet.
    pub recreated_links: BTreeSet<IfName>,
}

impl NetnsDiff {
    /// Prepares to compare the namespace called `name`, and reads its sysctls. `netns` is `None` if
    /// the namespace does not exist yet.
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

            let mut steps = Vec::new();
            if existing.is_some() {
                steps.push(self.netns.wrap_step(RouterStep::DelPort(name.clone())));
            }
            steps.push(self.netns.wrap_step(RouterStep::AddTunnel(tunnel.clone())));

            let problem = if existing.is_some() {
                "has other settings"
            } else {
                "is missing"
            };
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

        // If a link is about to lose its last IPv4 address, treat its IPv4 routes as already
        // deleted: the kernel deletes them together with that address.
        for address in obstacles.iter().filter(|object| is_ipv4_address(object)) {
            let link = address.link_name();
            let is_on_link = |object: &NetnsConfigObject| object.link_name() == link;
            let has_other_ipv4_address = self
                .actual
                .iter()
                .any(|object| is_ipv4_address(object) && is_on_link(object));
            if !has_other_ipv4_address {
                self.actual
                    .retain(|object| !(is_on_link(object) && is_ipv4_route(object)));
            }
        }

        obstacles
            .iter()
            .map(|object| PlannedChange::for_extra_object(&self.netns, object))
            .collect()
    }

    /// Plans the changes for all differences except namespace-wide sysctls and tunnels.
    /// If the records of the other hosts are not up to date, the existing routes, neighbours and
    /// FDB entries on tunnels are kept.
    pub fn plan_remaining_changes(
        mut self,
        are_remote_records_current: bool,
    ) -> Vec<PlannedChange> {
        self.actual
            .retain(|object| !is_on_any_link(object, &self.recreated_links));

        let mut changes = self.plan_address_conflict_removal();
        changes.extend(self.plan_additions(are_remote_records_current));
        changes.extend(self.plan_deletions(are_remote_records_current));
        changes
    }

    /// Plans to add the missing objects, except namespace-wide sysctls.
    fn plan_additions(&self, are_remote_records_current: bool) -> Vec<PlannedChange> {
        // Outdated records must not replace an existing entry on a tunnel.
        let protected_keys: BTreeSet<_> = if are_remote_records_current {
            BTreeSet::new()
        } else {
            self.actual
                .iter()
                .filter_map(NetnsConfigObject::replacement_key)
                .collect()
        };

        let mut changes = Vec::new();
        for object in self.desired.difference(&self.actual) {
            let replaces_protected_entry = is_on_tunnel(object)
                && object
                    .replacement_key()
                    .is_some_and(|key| protected_keys.contains(&key));
            if object.is_global_sysctl() || replaces_protected_entry {
                continue;
            }

            let change = PlannedChange::for_missing_object(&self.netns, object);
            // The user is already told that the link is created anew, which explains everything
            // that is missing on it.
            if is_on_any_link(object, &self.recreated_links) {
                changes.push(change.without_description());
            } else {
                changes.push(change);
            }
        }
        changes
    }

    /// Plans to delete the surplus objects, except those that adding a desired object replaces.
    fn plan_deletions(&self, are_remote_records_current: bool) -> Vec<PlannedChange> {
        let desired_links: BTreeSet<_> = self
            .desired
            .iter()
            .filter_map(NetnsConfigObject::link_name)
            .collect();
        let replaced_keys: BTreeSet<_> = self
            .desired
            .iter()
            .filter_map(NetnsConfigObject::replacement_key)
            .collect();

        let mut changes = Vec::new();
        for object in self.actual.difference(&self.desired) {
            // Leave a link alone if no desired object mentions it. Such a link may be a container's
            // port that has no record, which is kept.
            let is_on_unrecorded_port = object
                .link_name()
                .is_some_and(|link| !desired_links.contains(link));
            let is_replaced = object
                .replacement_key()
                .is_some_and(|key| replaced_keys.contains(&key));
            let may_be_newer_than_records = !are_remote_records_current && is_on_tunnel(object);
            if is_on_unrecorded_port || is_replaced || may_be_newer_than_records {
                continue;
            }
            changes.push(PlannedChange::for_extra_object(&self.netns, object));
        }
        changes
    }
}

/// Returns whether `address` is worth comparing. The kernel adds loopback and IPv6 link-local
/// addresses by itself.
pub(crate) fn is_not_loopback_or_link_local6(address: &InterfaceAddress) -> bool {
    !address.is_ipv6_link_local() && !address.ip.ip().is_loopback()
}

/// Plans the creation of a missing network namespace, first deleting a leftover name that no longer
/// refers to a namespace.
pub(crate) fn plan_empty_netns_creation(name: &str) -> PlannedChange {
    let mut steps = Vec::new();
    if named_netns::exists(name) {
        steps.push(Step::DelNetns { name: name.into() });
    }
    steps.push(Step::AddNetns { name: name.into() });

    let description = format!("its network namespace `{name}` is missing");
    PlannedChange::new(description, steps)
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

/// Returns the objects that exist in a namespace, except its sysctls.
fn netlink_dump_to_config_objects(router_state: &RouterNetlinkDump) -> BTreeSet<NetnsConfigObject> {
    let mut objects = BTreeSet::new();
    insert_link_settings(&mut objects, router_state);
    insert_addresses(&mut objects, router_state);
    insert_routes(&mut objects, router_state);
    insert_fdb_and_neighbour_entries(&mut objects, router_state);
    objects
}

fn link_name_by_index(router_state: &RouterNetlinkDump, index: u32) -> Option<IfName> {
    router_state.links.get(&index)?.name.parse().ok()
}

fn insert_link_settings(
    objects: &mut BTreeSet<NetnsConfigObject>,
    router_state: &RouterNetlinkDump,
) {
    let name_of = |index| link_name_by_index(router_state, index);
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
}

fn insert_addresses(objects: &mut BTreeSet<NetnsConfigObject>, router_state: &RouterNetlinkDump) {
    for address in &router_state.addresses {
        if is_not_loopback_or_link_local6(address)
            && let Some(link) = link_name_by_index(router_state, address.link)
        {
            objects.insert(NetnsConfigObject::Address(link, address.ip));
        }
    }
}

/// Inserts the ordinary routes, and the routes for packets with a firewall mark.
fn insert_routes(objects: &mut BTreeSet<NetnsConfigObject>, router_state: &RouterNetlinkDump) {
    let name_of = |index| link_name_by_index(router_state, index);
    for route in &router_state.routes {
        let link = route.link.and_then(name_of);
        let has_unknown_link = route.link.is_some() && link.is_none();
        if !has_unknown_link {
            objects.insert(NetnsConfigObject::Route(route.with_link(link)));
        }
    }
    for (mark, route) in &router_state.marked {
        if let Some(link) = route.link.and_then(name_of) {
            objects.insert(NetnsConfigObject::MarkedRoute(
                *mark,
                route.with_link(Some(link)),
            ));
        }
    }
}

fn insert_fdb_and_neighbour_entries(
    objects: &mut BTreeSet<NetnsConfigObject>,
    router_state: &RouterNetlinkDump,
) {
    for (index, mac, destination) in &router_state.fdb {
        if let Some(link) = link_name_by_index(router_state, *index) {
            objects.insert(NetnsConfigObject::Fdb(link, *mac, *destination));
        }
    }
    for (index, ip, mac) in &router_state.neighbours {
        if let Some(link) = link_name_by_index(router_state, *index) {
            objects.insert(NetnsConfigObject::Neighbour(link, *ip, *mac));
        }
    }
}

/// Returns whether `object` must be deleted before one of the `desired` addresses can be added.
fn blocks_adding_desired_address(
    object: &NetnsConfigObject,
    desired: &BTreeSet<NetnsConfigObject>,
) -> bool {
    if desired.contains(object) {
        return false;
    }
    let mut desired_addresses = desired.iter().filter_map(|object| match object {
        NetnsConfigObject::Address(link, address) => Some((link, *address)),
        _ => None,
    });

    match object {
        NetnsConfigObject::Address(old_link, old) => desired_addresses
            .any(|(link, new)| link == old_link && do_addresses_conflict(*old, new)),
        // Delete a route without a link to the new address's subnet first. Otherwise the new route
        // to that subnet would replace it, and the kernel's own subnet route would remain as well.
        NetnsConfigObject::Route(route) if route.link.is_none() => desired_addresses
            .any(|(_, new)| route.to == names::build_ip_network(new.network(), new.prefix())),
        _ => false,
    }
}

/// Returns whether a link's `old` address must be deleted before `new` is added. A link cannot have
/// the same IPv6 address with two prefix lengths. And deleting the primary IPv4 address of a subnet
/// later would also delete the new, secondary address (`__inet_del_ifa` in net/ipv4/devinet.c).
fn do_addresses_conflict(old: IpNetwork, new: IpNetwork) -> bool {
    let is_same_ipv6_address = old.is_ipv6() && new.ip() == old.ip();
    let is_same_ipv4_subnet =
        old.is_ipv4() && old.prefix() == new.prefix() && old.contains(new.ip());
    is_same_ipv6_address || is_same_ipv4_subnet
}

fn is_ipv4_address(object: &NetnsConfigObject) -> bool {
    matches!(object, NetnsConfigObject::Address(_, ip) if ip.is_ipv4())
}

fn is_ipv4_route(object: &NetnsConfigObject) -> bool {
    matches!(object, NetnsConfigObject::Route(route) if route.to.is_ipv4())
}

fn is_on_tunnel(object: &NetnsConfigObject) -> bool {
    object
        .link_name()
        .is_some_and(|link| names::is_tunnel_ifname(link.as_str()))
}

fn is_on_any_link(object: &NetnsConfigObject, links: &BTreeSet<IfName>) -> bool {
    object.link_name().is_some_and(|link| links.contains(link))
}
