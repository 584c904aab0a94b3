//! Compares the links, addresses, routes and sysctls of a router or the hub with the desired state.
//!
//! Adding an object replaces one with the same *replacement key*, so that one is not deleted. While
//! other hosts' records may be outdated, the entries on tunnels are only added to, because removing
//! one could end working connections.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::change_plan::{self, PlannedChange};
use netpipe_base::Result;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::{DesiredOverlayLink, NetnsConfigObject, names};
use netpipe_plan::{RouterStep, RouterStepNetns, Step};
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::MulticastSnooping;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;

/// The desired and the actual configuration of one namespace, from which changes are planned. Call
/// `plan_global_sysctls`, `plan_tunnel_changes` and `plan_link_address_and_route_changes`, in that order.
pub(crate) struct NetnsDiff {
    netns: RouterStepNetns,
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
        netns_dump: &RouterNetlinkDump,
    ) -> Result<Self> {
        let mut actual = netlink_dump_to_config_objects(netns_dump);
        // The netlink dump has no sysctls. Read the desired ones inside the namespace, and count
        // those that already have the right value as existing.
        if let Some(netns) = netns {
            actual.extend(netns.run_inside(|| change_plan::find_sysctls_already_set(&desired))?);
        }
        Ok(Self {
            netns: RouterStepNetns::Router(name.into()),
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
            .map(|object| PlannedChange::change_adding_missing_netns_object(&self.netns, object))
            .collect()
    }

    pub fn plan_tunnel_changes(
        &mut self,
        desired_tunnels: &[DesiredOverlayLink],
        netns_dump: &RouterNetlinkDump,
    ) -> Vec<PlannedChange> {
        let mut changes = Vec::new();
        for tunnel in desired_tunnels {
            let name = &tunnel.name;
            let existing = netns_dump.link_by_name(name);
            // A WireGuard link has no encapsulation parameters, so both sides are `None`. The MAC
            // is compared only if a specific one is desired.
            let is_up_to_date = existing.is_some_and(|link| {
                netns_dump.encaps.get(&link.index) == tunnel.encap.as_ref()
                    && link.mtu == tunnel.mtu
                    && tunnel.mac.is_none_or(|mac| link.mac == Some(mac))
            });
            if is_up_to_date {
                continue;
            }

            // `DelPort` deletes the link of that name, here the old tunnel.
            let mut steps = Vec::new();
            if existing.is_some() {
                steps.push(self.netns.wrap_as_step_in_netns(RouterStep::DelPort(name.clone())));
            }
            steps.push(self.netns.wrap_as_step_in_netns(RouterStep::AddTunnel(tunnel.clone())));

            let problem = if existing.is_some() { "has other settings" } else { "is missing" };
            changes.push(PlannedChange::new(format!("its tunnel `{name}` {problem}"), steps));
            self.recreated_links.insert(name.clone());
        }
        changes
    }

    /// Plans to delete the addresses and routes that conflict with the desired addresses.
    ///
    /// Takes them out of `actual`, so that the rest of the plan treats them as gone.
    fn plan_address_conflict_removal(&mut self) -> Vec<PlannedChange> {
        let is_obstacle =
            |object: &NetnsConfigObject| blocks_adding_desired_address(object, &self.desired);
        let obstacles = Vec::from_iter(self.actual.extract_if(.., is_obstacle));

        // If a link is about to lose its last IPv4 address, treat its IPv4 routes as already
        // deleted: the kernel deletes them together with that address.
        for address in obstacles.iter().filter(|object| is_ipv4_address(object)) {
            let link = address.link_name();
            let is_on_link = |object: &NetnsConfigObject| object.link_name() == link;
            let has_other_ipv4_address =
                self.actual.iter().any(|object| is_ipv4_address(object) && is_on_link(object));
            if !has_other_ipv4_address {
                self.actual.retain(|object| !(is_on_link(object) && is_ipv4_route(object)));
            }
        }

        obstacles
            .iter()
            .map(|object| PlannedChange::change_deleting_extra_netns_object(&self.netns, object))
            .collect()
    }

    /// Plans the changes for all differences except namespace-wide sysctls and tunnels.
    ///
    /// Without `are_remote_records_current`, the existing routes, neighbours and FDB entries on
    /// tunnels are kept.
    pub fn plan_link_address_and_route_changes(
        mut self,
        are_remote_records_current: bool,
    ) -> Vec<PlannedChange> {
        // The objects on a recreated link vanish with the old link, so treat them as missing.
        self.actual.retain(|object| !is_on_any_link(object, &self.recreated_links));

        let mut changes = self.plan_address_conflict_removal();
        changes.extend(self.plan_additions(are_remote_records_current));
        changes.extend(self.plan_deletions(are_remote_records_current));
        changes
    }

    fn plan_additions(&self, are_remote_records_current: bool) -> Vec<PlannedChange> {
        // If the records of other hosts may be outdated, an entry on a tunnel must not replace
        // anything that exists. Collect the keys that are taken.
        let protected_keys: BTreeSet<_> = if are_remote_records_current {
            BTreeSet::new()
        } else {
            self.actual.iter().filter_map(NetnsConfigObject::replacement_key).collect()
        };

        let mut changes = Vec::new();
        for object in self.desired.difference(&self.actual) {
            let replaces_protected_entry = is_on_tunnel(object)
                && object.replacement_key().is_some_and(|key| protected_keys.contains(&key));
            // Namespace-wide sysctls are skipped because `plan_global_sysctls` has planned them.
            if object.is_global_sysctl() || replaces_protected_entry {
                continue;
            }

            let change = PlannedChange::change_adding_missing_netns_object(&self.netns, object);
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
        let desired_links: BTreeSet<_> =
            self.desired.iter().filter_map(NetnsConfigObject::link_name).collect();
        let replaced_keys: BTreeSet<_> =
            self.desired.iter().filter_map(NetnsConfigObject::replacement_key).collect();

        let mut changes = Vec::new();
        for object in self.actual.difference(&self.desired) {
            // Leave a link alone if no desired object mentions it. Such a link may be a container's
            // port that has no record, which is kept.
            let is_on_unrecorded_port =
                object.link_name().is_some_and(|link| !desired_links.contains(link));
            // An object that shares its key with a desired one is overwritten when that one is
            // added.
            let is_replaced =
                object.replacement_key().is_some_and(|key| replaced_keys.contains(&key));
            // Outdated records may lack a new container. So if the records may be outdated, keep
            // the entries on tunnels.
            let may_be_newer_than_records = !are_remote_records_current && is_on_tunnel(object);
            if is_on_unrecorded_port || is_replaced || may_be_newer_than_records {
                continue;
            }
            changes.push(PlannedChange::change_deleting_extra_netns_object(&self.netns, object));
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

pub(crate) fn link_names_matching(
    netns_dump: &RouterNetlinkDump,
    predicate: fn(&str) -> bool,
) -> BTreeSet<IfName> {
    netns_dump
        .links
        .values()
        .filter(|link| predicate(&link.name))
        .filter_map(|link| link.name.parse().ok())
        .collect()
}

/// Returns the objects that exist in a namespace, except its sysctls.
fn netlink_dump_to_config_objects(netns_dump: &RouterNetlinkDump) -> BTreeSet<NetnsConfigObject> {
    let mut objects = BTreeSet::new();
    collect_link_settings_from_dump(&mut objects, netns_dump);
    collect_addresses_from_dump(&mut objects, netns_dump);
    collect_routes_from_dump(&mut objects, netns_dump);
    collect_fdb_and_neighbours_from_dump(&mut objects, netns_dump);
    objects
}

fn link_name_by_index(netns_dump: &RouterNetlinkDump, index: u32) -> Option<IfName> {
    netns_dump.links.get(&index)?.name.parse().ok()
}

fn collect_link_settings_from_dump(
    objects: &mut BTreeSet<NetnsConfigObject>,
    netns_dump: &RouterNetlinkDump,
) {
    let name_of = |index| link_name_by_index(netns_dump, index);
    for link in netns_dump.links.values() {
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
        // The tunnels' MTUs are compared by `plan_tunnel_changes`.
        if link.name == names::ROUTER_UPLINK_IFNAME {
            objects.insert(NetnsConfigObject::Mtu(ifname.clone(), link.mtu));
        }
        if link.up {
            objects.insert(NetnsConfigObject::Up(ifname));
        }
    }
}

fn collect_addresses_from_dump(
    objects: &mut BTreeSet<NetnsConfigObject>,
    netns_dump: &RouterNetlinkDump,
) {
    for address in &netns_dump.addresses {
        if is_not_loopback_or_link_local6(address)
            && let Some(link) = link_name_by_index(netns_dump, address.link)
        {
            objects.insert(NetnsConfigObject::Address(link, address.ip));
        }
    }
}

fn collect_routes_from_dump(
    objects: &mut BTreeSet<NetnsConfigObject>,
    netns_dump: &RouterNetlinkDump,
) {
    let name_of = |index| link_name_by_index(netns_dump, index);
    for route in &netns_dump.routes {
        // A route need not have a link at all. Skip a route only if it has a link whose name cannot
        // be found.
        let link = route.link.and_then(name_of);
        let has_unknown_link = route.link.is_some() && link.is_none();
        if !has_unknown_link {
            objects.insert(NetnsConfigObject::Route(route.with_output_link_identifier(link)));
        }
    }
    for (mark, route) in &netns_dump.marked {
        if let Some(link) = route.link.and_then(name_of) {
            objects.insert(NetnsConfigObject::MarkedRoute(
                *mark,
                route.with_output_link_identifier(Some(link)),
            ));
        }
    }
}

fn collect_fdb_and_neighbours_from_dump(
    objects: &mut BTreeSet<NetnsConfigObject>,
    netns_dump: &RouterNetlinkDump,
) {
    for (index, mac, destination) in &netns_dump.fdb {
        if let Some(link) = link_name_by_index(netns_dump, *index) {
            objects.insert(NetnsConfigObject::Fdb(link, *mac, *destination));
        }
    }
    for (index, ip, mac) in &netns_dump.neighbours {
        if let Some(link) = link_name_by_index(netns_dump, *index) {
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
    let mut desired_addresses = desired.iter().filter_map(|desired_object| match desired_object {
        NetnsConfigObject::Address(link, address) => Some((link, *address)),
        _ => None,
    });

    match object {
        NetnsConfigObject::Address(old_link, old) => desired_addresses
            .any(|(link, new)| link == old_link && do_addresses_conflict(*old, new)),
        // An `unreachable` route, which has no link, is in the way if it leads to a new address's
        // subnet. If it were not deleted first, the new route to that subnet would replace it, and
        // the kernel's own subnet route would remain as well.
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
    object.link_name().is_some_and(|link| names::is_tunnel_ifname(link.as_str()))
}

fn is_on_any_link(object: &NetnsConfigObject, links: &BTreeSet<IfName>) -> bool {
    object.link_name().is_some_and(|link| links.contains(link))
}
