//! Plans how a bridge takes over the addresses and routes of a NIC, and how it gives them back.
//!
//! The user may be connected through the NIC, so the order of the steps keeps the host reachable.
//! The bridge gets the addresses before it gets the NIC's frames, so ARP and neighbour
//! solicitations are always answered. Packets leave by the NIC, even as a port, until the bridge's
//! routes take precedence. The NIC loses the addresses last. That keeps a rollback short, and each
//! address is always on some interface. Otherwise the kernel would delete the routes that have it
//! as their preferred source (`fib_sync_down_addr` in net/ipv4/fib_semantics.c).
//!
//! A repair cannot take the record at its word: an expired lease may belong to another machine by
//! now. `lease_changes` has the rules for that.

mod lease_changes;
mod neighbours;
mod sysctls;

pub use lease_changes::{has_lost_ipv4_lease, port_record_with_new_nic_config};
pub use sysctls::{list_copyable_sysctl_keys, list_sysctls_to_copy};

use crate::{HostIpConfigStep, Step};
use lease_changes::{
    find_address_renewed_on_nic, is_lease_gone_from_nic_and_bridge, is_route_expired_or_replaced,
    was_readded_to_nic_by_dhcp,
};
use neighbours::{plan_copying_static_neighbours, plan_deleting_static_neighbours};
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::arp_probe::NeighbourQuery;
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute, StaticNeighbour};

/// The state of a bridge and a NIC, read once so that planning needs no I/O.
#[derive(Debug, Default)]
pub struct NicPortSnapshot {
    pub bridge: Option<Link>,
    pub nic: Option<Link>,
    /// The addresses of the bridge and the NIC, each with its link's index.
    pub addresses: Vec<(u32, RawAddress)>,
    /// The routes of all links, each with its link's index.
    pub routes: Vec<(u32, RawRoute)>,
    /// The permanent and proxy neighbour entries of both links, each with its link's index.
    pub neighbours: Vec<(u32, StaticNeighbour)>,
    pub has_ip_forward: bool,
    /// The current values of the bridge's sysctls that may be copied from the NIC.
    pub bridge_sysctls: Vec<Sysctl>,
    /// The routes from `netpipe direct-route add`, which have their own records. They move to
    /// whichever of the two links has the addresses.
    pub separately_recorded: Vec<RawRoute>,
    /// Whether a network manager configures the bridge's addresses.
    pub is_bridge_managed: bool,
}

impl NicPortSnapshot {
    pub fn addresses_on_link(&self, link: Option<&Link>) -> Vec<&RawAddress> {
        filter_by_link(link, &self.addresses)
    }

    /// Returns the NIC's addresses, except IPv6 link-local ones.
    pub fn nic_addresses_to_move(&self) -> Vec<&RawAddress> {
        let mut addresses = self.addresses_on_link(self.nic.as_ref());
        addresses.retain(|address| !address.is_ipv6_link_local());
        addresses
    }

    pub fn routes_on_link(&self, link: Option<&Link>) -> Vec<&RawRoute> {
        filter_by_link(link, &self.routes)
    }

    /// Returns the copy of `needle` that `link` has now. Its lifetime may differ from that of
    /// `needle`.
    fn find_address(&self, link: Option<&Link>, needle: &RawAddress) -> Option<&RawAddress> {
        let addresses = self.addresses_on_link(link);
        addresses.into_iter().find(|address| address.is_same(needle))
    }

    fn has_route(&self, link: Option<&Link>, needle: &RawRoute) -> bool {
        let routes = self.routes_on_link(link);
        routes.iter().any(|route| route.is_same(needle))
    }

    pub fn is_recorded_direct_route(&self, route: &RawRoute) -> bool {
        self.separately_recorded.iter().any(|recorded| recorded.is_same(route))
    }

    /// Returns a link's routes from `netpipe direct-route add`, which move with the addresses.
    fn recorded_direct_routes_on_link(
        &self,
        link: Option<&Link>,
    ) -> impl Iterator<Item = &RawRoute> {
        self.routes_on_link(link).into_iter().filter(|route| self.is_recorded_direct_route(route))
    }

    pub fn is_nic_in_bridge(&self) -> bool {
        let bridge = self.bridge.as_ref().map(|bridge| bridge.index);
        bridge.is_some() && self.nic.as_ref().and_then(|nic| nic.master) == bridge
    }
}

/// The bridge or the NIC, as the source or destination of a route.
#[derive(Clone, Copy)]
struct NamedLink<'a> {
    name: &'a IfName,
    link: Option<&'a Link>,
}

impl<'a> NamedLink<'a> {
    fn bridge(record: &'a NicPortRecord, snapshot: &'a NicPortSnapshot) -> Self {
        Self { name: &record.bridge, link: snapshot.bridge.as_ref() }
    }

    fn nic(record: &'a NicPortRecord, snapshot: &'a NicPortSnapshot) -> Self {
        Self { name: &record.nic, link: snapshot.nic.as_ref() }
    }
}

/// Returns whether the plan is for a port that has been added before. Only then can DHCP leases have
/// changed since the record was written.
fn is_repair(record: &NicPortRecord) -> bool {
    record.lifecycle.is_active()
}

fn subnet_contains_route_gateway(address: &RawAddress, route: &RawRoute) -> bool {
    route.gateway.is_some_and(|gateway| address.ip.contains(gateway))
}

fn filter_by_link<'a, T>(link: Option<&Link>, items: &'a [(u32, T)]) -> Vec<&'a T> {
    items
        .iter()
        .filter(|(index, _)| link.is_some_and(|link| link.index == *index))
        .map(|(_, item)| item)
        .collect()
}

/// Plans making the NIC a port of the bridge as recorded. `confirm` has the gateways to probe after
/// the routes have moved, and the timeout in seconds.
pub fn plan_adding_nic_to_bridge(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    confirm: Option<(Vec<NeighbourQuery>, u32)>,
) -> Vec<Step> {
    let mut steps = Vec::new();

    // Prepare the bridge, before the NIC's frames reach it.
    // Normally everything in the record moves. If a network manager configures the bridge, only
    // what is still on the NIC does.
    let remaining_on_nic = match &record.moved {
        Some(moved) if snapshot.is_bridge_managed => {
            Some(addresses_and_routes_still_on_nic(moved, snapshot))
        }
        _ => None,
    };
    let moved = remaining_on_nic.as_ref().or(record.moved.as_ref());
    if let Some(moved) = moved {
        steps.extend(plan_copying_mac_ips_sysctls_to_bridge(record, moved, snapshot));
    }

    steps.extend(plan_bringing_nic_up(&record.nic, snapshot.nic.as_ref()));
    if !snapshot.is_nic_in_bridge() {
        let old_master = None;
        steps.push(Step::build_master_change_step(&record.nic, Some(&record.bridge), old_master));
    }

    if let Some(moved) = moved {
        steps.extend(plan_moving_ip_config_to_bridge(record, moved, snapshot, confirm));
    }
    steps
}

/// Plans bringing a NIC up for its bridge. A NIC that no network manager configures is down after each boot.
pub fn plan_bringing_nic_up(nic: &IfName, link: Option<&Link>) -> Option<Step> {
    let name = nic.clone();
    let is_up = link.is_some_and(|link| link.up);
    (!is_up).then_some(Step::Lan(HostIpConfigStep::SetAdmin { name, up: true }))
}

/// Returns the part of `moved` that is still on the NIC. On a bridge that a network manager
/// configures, netpipe moves only this part, because restoring the rest would undo the manager's
/// changes.
fn addresses_and_routes_still_on_nic(
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> MovedNicConfig {
    let mut remaining = moved.clone();
    let nic = snapshot.nic.as_ref();
    remaining.addresses.retain(|address| snapshot.find_address(nic, address).is_some());
    remaining.routes.retain(|route| snapshot.has_route(nic, route));
    remaining.neighbours.retain(|neighbour| snapshot.find_neighbour(nic, neighbour).is_some());
    remaining.copied.clear();
    remaining.settings.clear();
    remaining
}

/// Plans preparing the bridge before it takes over from the NIC: copies the sysctls, MAC and
/// addresses, and sets the bridge up.
fn plan_copying_mac_ips_sysctls_to_bridge(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let mut steps = sysctls::plan_copying_ipv6_autoconf_sysctls(moved, snapshot);
    let bridge_name = &record.bridge;
    let bridge_link = snapshot.bridge.as_ref();

    // The bridge takes the NIC's MAC, so that the neighbours' ARP entries stay valid.
    let current_mac = bridge_link.and_then(|bridge| bridge.mac);
    if let (Some(mac), Some(current_mac)) = (record.nic_mac, current_mac)
        && mac != current_mac
    {
        let bridge_name = bridge_name.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetMac {
            name: bridge_name,
            mac,
            before: current_mac,
        }));
    }
    if !bridge_link.is_some_and(|bridge| bridge.up) {
        let bridge_name = bridge_name.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name: bridge_name, up: true }));
    }

    for address in moved.addresses.iter().chain(&moved.copied) {
        steps.extend(plan_adding_or_renewing_bridge_ip(record, moved, snapshot, address));
    }
    steps.extend(sysctls::plan_copying_non_autoconf_sysctls(record, moved, snapshot));
    steps
}

/// Plans adding a recorded address that the bridge lacks, or extending its lifetime if the NIC's copy
/// has been renewed.
fn plan_adding_or_renewing_bridge_ip(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    recorded: &RawAddress,
) -> Option<Step> {
    let dev = record.bridge.clone();
    // An IPv4 address can have a label that starts with its link's name, which must now be the
    // bridge's.
    let relabel = |address: &RawAddress| {
        address.with_label_renamed_for_new_link(record.nic.as_str(), record.bridge.as_str())
    };

    // The bridge has the address already, so at most its lifetime needs extending.
    if snapshot.find_address(snapshot.bridge.as_ref(), recorded).is_some() {
        let address = relabel(find_address_renewed_on_nic(snapshot, recorded)?);
        return Some(Step::Lan(HostIpConfigStep::RenewAddress { dev, address }));
    }
    // The lease has expired, and the address may belong to another machine by now.
    if is_lease_gone_from_nic_and_bridge(record, moved, snapshot, recorded) {
        return None;
    }

    // A repair prefers the NIC's current copy, which a DHCP client may have given another lifetime.
    let address = match snapshot.find_address(snapshot.nic.as_ref(), recorded) {
        Some(on_nic) if is_repair(record) => relabel(on_nic),
        _ => relabel(recorded),
    };
    Some(Step::Lan(HostIpConfigStep::AddAddress { dev, address }))
}

/// Plans moving the NIC's addresses and routes to the bridge, once the NIC is a port.
fn plan_moving_ip_config_to_bridge(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    confirm: Option<(Vec<NeighbourQuery>, u32)>,
) -> Vec<Step> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    let nic_link = snapshot.nic.as_ref();
    let mut steps: Vec<_> = plan_lowering_bridge_mtu_to_nic(bridge, snapshot).into_iter().collect();

    let source_link = NamedLink::nic(record, snapshot);
    let destination_link = NamedLink::bridge(record, snapshot);
    steps.extend(plan_copying_static_neighbours(
        &moved.neighbours,
        snapshot,
        source_link,
        destination_link,
    ));
    // A route that is still on the NIC moves in any case. One that has vanished from it is put on
    // the bridge only if it has neither expired nor been replaced.
    let should_move = |route: &&RawRoute| {
        snapshot.has_route(nic_link, route)
            || !is_route_expired_or_replaced(record, moved, snapshot, route)
    };
    let routes = moved.routes.iter().filter(should_move);
    for route in routes.chain(snapshot.recorded_direct_routes_on_link(nic_link)) {
        push_move_route_steps(&mut steps, snapshot, route, source_link, destination_link);
    }
    for route in &moved.connected {
        if snapshot.has_route(nic_link, route) {
            let dev = nic.clone();
            let route = route.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
        }
    }

    // Wait for the gateways while the NIC still has its addresses, so that a failure is easy to
    // undo.
    if let (Some((queries, seconds)), Some(mac)) = (confirm, record.nic_mac) {
        steps.push(Step::Lan(HostIpConfigStep::Confirm {
            dev: bridge.clone(),
            mac,
            queries,
            seconds,
        }));
    }

    steps.extend(plan_deleting_static_neighbours(&moved.neighbours, snapshot, source_link));
    // Delete secondary addresses first: deleting the primary one would remove them too.
    for address in moved.addresses.iter().rev() {
        let nic_address = snapshot.find_address(nic_link, address);
        // Skip an address that has left the NIC already, or that a DHCP client would just put back.
        if nic_address
            .is_some_and(|nic_address| !was_readded_to_nic_by_dhcp(record, snapshot, nic_address))
        {
            let dev = nic.clone();
            let address = address.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelAddress { dev, address }));
        }
    }
    steps
}

fn plan_lowering_bridge_mtu_to_nic(bridge: &IfName, snapshot: &NicPortSnapshot) -> Option<Step> {
    let bridge_link = snapshot.bridge.as_ref()?;
    let port = snapshot.nic.as_ref()?;
    (bridge_link.mtu > port.mtu).then(|| {
        Step::Lan(HostIpConfigStep::LimitMtu {
            bridge: bridge.clone(),
            mtu: port.mtu,
            before: bridge_link.mtu,
        })
    })
}

/// Appends the steps that move a route between two links. The new route is added before the old one
/// is deleted. A route with a lifetime is not added if it has expired on the old link.
fn push_move_route_steps(
    steps: &mut Vec<Step>,
    snapshot: &NicPortSnapshot,
    route: &RawRoute,
    from: NamedLink<'_>,
    to: NamedLink<'_>,
) {
    let has_expired = route.expires.is_some() && !snapshot.has_route(from.link, route);
    if !snapshot.has_route(to.link, route) && !has_expired {
        let dev = to.name.clone();
        let route = route.clone();
        steps.push(Step::Lan(HostIpConfigStep::AddRoute { dev, route }));
    }

    // Delete the route if the old link has it, naming the next-hop object that it uses there.
    let mut old_link_routes = snapshot.routes_on_link(from.link).into_iter();
    if let Some(old_route) = old_link_routes.find(|candidate| candidate.is_same(route)) {
        let dev = from.name.clone();
        let route = RawRoute { next_hop_id: old_route.next_hop_id, ..route.clone() };
        steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
    }
}

/// Plans moving the addresses and routes back to the NIC. With `leave_bridge`, the NIC also leaves
/// the bridge.
pub fn plan_returning_bridge_ip_config_to_nic(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    leave_bridge: bool,
) -> Vec<Step> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    let mut steps = Vec::new();
    let nic_link = snapshot.nic.as_ref();

    // Add the addresses to the NIC before removing them from the bridge, so that each is on some
    // link throughout. They go back only if the NIC still exists.
    if let (Some(moved), Some(_)) = (&record.moved, nic_link) {
        for address in nic_addresses_to_restore(moved, snapshot) {
            let dev = nic.clone();
            steps.push(Step::Lan(HostIpConfigStep::AddAddress { dev, address }));
        }
    }

    if leave_bridge && snapshot.is_nic_in_bridge() {
        let new_master = None;
        steps.push(Step::build_master_change_step(nic, new_master, Some(bridge)));
    }
    if let Some(moved) = &record.moved {
        steps.extend(plan_route_return_and_bridge_reset(record, moved, snapshot));
    }

    if leave_bridge && !record.nic_up && nic_link.is_some_and(|nic| nic.up) {
        let name = nic.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
    }
    steps
}

/// Returns the recorded addresses that the NIC lacks. An address with a lifetime gets the remaining
/// lifetime from the bridge, and is left out if it has expired.
fn nic_addresses_to_restore(moved: &MovedNicConfig, snapshot: &NicPortSnapshot) -> Vec<RawAddress> {
    let mut to_restore = Vec::new();
    for recorded in &moved.addresses {
        if snapshot.find_address(snapshot.nic.as_ref(), recorded).is_some() {
            continue;
        }

        let mut address = recorded.clone();
        if recorded.lifetime.is_some() {
            let Some(on_bridge) = snapshot.find_address(snapshot.bridge.as_ref(), recorded) else {
                continue;
            };
            address.lifetime = on_bridge.lifetime;
        }
        to_restore.push(address);
    }
    to_restore
}

/// Plans restoring the NIC's routes, and moving back those from `netpipe direct-route add`.
fn plan_restoring_nic_routes(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let bridge = &record.bridge;
    let nic = &record.nic;
    let bridge_link = snapshot.bridge.as_ref();
    let nic_link = snapshot.nic.as_ref();

    // Without the NIC, the routes have nowhere to go, so only remove them from the bridge.
    if nic_link.is_none() {
        for route in &moved.routes {
            if snapshot.has_route(bridge_link, route) {
                let dev = bridge.clone();
                let route = route.clone();
                steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
            }
        }
        return steps;
    }

    // Add a subnet route only if the NIC already has an address in that subnet. Otherwise the
    // kernel creates the route when the address is restored.
    let nic_addresses = snapshot.addresses_on_link(nic_link);
    for route in &moved.connected {
        let has_subnet_address =
            nic_addresses.iter().any(|address| address.implies_prefix_route(route.destination));
        if has_subnet_address && !snapshot.has_route(nic_link, route) {
            let dev = nic.clone();
            let route = route.clone();
            steps.push(Step::Lan(HostIpConfigStep::AddRoute { dev, route }));
        }
    }

    // Skip routes that the kernel removed meanwhile, such as when the address of a lease expired.
    // They may be impossible to restore.
    let is_bridge_up = bridge_link.is_some_and(|bridge| bridge.up);
    let is_lost = |route: &RawRoute| {
        // A bridge that is down has lost all its routes, so a missing route counts as lost only if
        // the bridge is up.
        is_bridge_up
            && !snapshot.has_route(bridge_link, route)
            && !snapshot.has_route(nic_link, route)
    };
    let restorable_routes = moved.routes.iter().filter(|route| !is_lost(route));
    let from = NamedLink::bridge(record, snapshot);
    let to = NamedLink::nic(record, snapshot);
    for route in restorable_routes.chain(direct_routes_to_move_back(moved, snapshot)) {
        push_move_route_steps(&mut steps, snapshot, route, from, to);
    }
    steps
}

/// Returns the bridge's routes from `netpipe direct-route add` whose gateway is in the subnet of an
/// address that returns to the NIC. A route stays if an address left on the bridge reaches its
/// gateway too.
fn direct_routes_to_move_back<'a>(
    moved: &MovedNicConfig,
    snapshot: &'a NicPortSnapshot,
) -> Vec<&'a RawRoute> {
    let bridge_link = snapshot.bridge.as_ref();
    let is_from_nic = |address: &RawAddress| {
        moved.addresses.iter().any(|moved_address| moved_address.is_same(address))
    };
    let mut staying_addresses = snapshot.addresses_on_link(bridge_link);
    staying_addresses.retain(|address| !is_from_nic(address));

    let mut routes = Vec::new();
    for route in snapshot.recorded_direct_routes_on_link(bridge_link) {
        let works_on_bridge =
            staying_addresses.iter().any(|address| subnet_contains_route_gateway(address, route));
        let works_on_nic =
            moved.addresses.iter().any(|address| subnet_contains_route_gateway(address, route));
        if works_on_nic && !works_on_bridge {
            routes.push(route);
        }
    }
    routes
}

fn plan_route_return_and_bridge_reset(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<Step> {
    let from = NamedLink::bridge(record, snapshot);
    let mut steps = plan_copying_static_neighbours(
        &moved.neighbours,
        snapshot,
        from,
        NamedLink::nic(record, snapshot),
    );
    steps.extend(plan_restoring_nic_routes(record, moved, snapshot));
    steps.extend(plan_deleting_static_neighbours(&moved.neighbours, snapshot, from));
    let bridge = &record.bridge;
    let Some(bridge_link) = &snapshot.bridge else {
        return steps;
    };

    // Delete in reverse order, so that secondary addresses go before their primary one.
    for address in moved.addresses.iter().chain(&moved.copied).rev() {
        if snapshot.find_address(Some(bridge_link), address).is_some() {
            let dev = bridge.clone();
            let address = address.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelAddress { dev, address }));
        }
    }

    // Restore the bridge's MAC, unless someone has changed it since.
    if let (Some(mac), Some(before)) = (moved.bridge_mac, bridge_link.mac)
        && mac != before
        && bridge_link.mac == record.nic_mac
    {
        let name = bridge.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetMac { name, mac, before }));
    }
    // The bridge's MTU was lowered only if the NIC's was smaller.
    if let Some(limited) = moved.nic_mtu.filter(|mtu| *mtu < moved.bridge_mtu) {
        steps.push(Step::Lan(HostIpConfigStep::RestoreMtu {
            bridge: bridge.clone(),
            limited,
            before: moved.bridge_mtu,
        }));
    }

    steps.extend(sysctls::plan_restoring_bridge_sysctls(moved, snapshot));
    if !moved.bridge_up && bridge_link.up {
        let name = bridge.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
    }
    steps
}

/// Returns the NIC's connected routes, and its other routes in the order in which to add them to
/// the bridge. Leaves out the routes from `netpipe direct-route add`.
pub fn nic_routes_to_move(snapshot: &NicPortSnapshot) -> (Vec<RawRoute>, Vec<RawRoute>) {
    let addresses = snapshot.nic_addresses_to_move();
    let has_address_in =
        |subnet| addresses.iter().any(|address| address.implies_prefix_route(subnet));

    let nic_routes = snapshot.routes_on_link(snapshot.nic.as_ref()).into_iter().cloned();
    let (connected, mut routes): (Vec<_>, Vec<_>) =
        nic_routes.partition(|route| route.is_proto_kernel() && has_address_in(route.destination));
    routes.retain(|route| !snapshot.is_recorded_direct_route(route));

    // Drop the next-hop object's ID: the record does not store it, and the copy on the bridge has
    // none.
    for route in &mut routes {
        route.next_hop_id = None;
    }
    // Routes without a gateway come first, because a gateway may only be reachable through them.
    // The sort is stable, so each group stays in the reverse of the kernel's order.
    routes.reverse();
    routes.sort_by_key(|route| route.gateway.is_some());
    (connected, routes)
}
