//! Plans making a NIC a port of a bridge, which takes over its addresses and routes, and plans the reverse.
//!
//! The order of the steps keeps the host reachable. The bridge gets the addresses before it gets the NIC's frames,
//! so ARP and neighbour solicitations are always answered. Packets leave by the NIC, even as a port, until the
//! bridge's routes take precedence. The addresses are removed from the NIC last. This keeps the rollback short, and
//! each address is always on some interface; otherwise the kernel would delete the routes that have it as their
//! preferred source (`fib_sync_down_addr` in net/ipv4/fib_semantics.c).

use crate::{HostIpConfigStep, NetnsSide, Step};
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::arp_probe::NeighbourQuery;
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute};

#[derive(Debug, Default)]
pub struct BridgeAndNicSnapshot {
    /// The bridge, if it exists.
    pub bridge: Option<Link>,
    /// The NIC, if it exists.
    pub nic: Option<Link>,
    pub addresses: Vec<(u32, RawAddress)>,
    /// The routes of all links.
    pub routes: Vec<(u32, RawRoute)>,
    pub settings: Vec<Sysctl>,
    /// Routes that have their own record. They use whichever of the two links has the addresses.
    pub follow: Vec<RawRoute>,
    /// Whether a network manager gives the bridge addresses.
    pub is_bridge_managed: bool,
}

impl BridgeAndNicSnapshot {
    pub fn addresses_on_link(&self, link: Option<&Link>) -> Vec<&RawAddress> {
        filter_by_link(link, &self.addresses)
    }

    /// The NIC's addresses, except link-local ones.
    pub fn nic_addresses_to_move(&self) -> Vec<&RawAddress> {
        let mut all = self.addresses_on_link(self.nic.as_ref());
        all.retain(|address| !address.is_ipv6_link_local());
        all
    }

    pub fn routes_on_link(&self, link: Option<&Link>) -> Vec<&RawRoute> {
        filter_by_link(link, &self.routes)
    }

    fn find_address(&self, link: Option<&Link>, wanted: &RawAddress) -> Option<&RawAddress> {
        let own = self.addresses_on_link(link);
        own.into_iter().find(|address| address.is_same(wanted))
    }

    fn has_route(&self, link: Option<&Link>, wanted: &RawRoute) -> bool {
        let own = self.routes_on_link(link);
        own.iter().any(|route| route.is_same(wanted))
    }

    /// Whether a route has its own record, and so moves with the addresses.
    pub fn is_separately_recorded_route(&self, route: &RawRoute) -> bool {
        self.follow.iter().any(|own| own.is_same(route))
    }

    /// The routes through a link that move with the addresses.
    fn separately_recorded_routes(&self, link: Option<&Link>) -> impl Iterator<Item = &RawRoute> {
        let own = self.routes_on_link(link).into_iter();
        own.filter(|route| self.is_separately_recorded_route(route))
    }

    pub fn is_nic_in_bridge(&self) -> bool {
        let bridge = self.bridge.as_ref().map(|bridge| bridge.index);
        bridge.is_some() && self.nic.as_ref().and_then(|nic| nic.master) == bridge
    }
}

/// The items that belong to a link.
fn filter_by_link<'a, T>(link: Option<&Link>, all: &'a [(u32, T)]) -> Vec<&'a T> {
    let own = all
        .iter()
        .filter(|(index, _)| link.is_some_and(|link| link.index == *index));
    own.map(|(_, thing)| thing).collect()
}

/// The steps from the current state to the recorded one. After the routes have moved, `confirm` checks that the
/// gateways are reachable.
pub fn add_nic_to_bridge_steps(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    confirm: Option<(Vec<NeighbourQuery>, u32)>,
) -> Vec<Step> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    let mut steps = Vec::new();
    let left = record.moved.as_ref().filter(|_| snapshot.is_bridge_managed);
    let left = left.map(|moved| addresses_and_routes_still_on_nic(moved, snapshot));
    let moved = left.as_ref().or(record.moved.as_ref());
    if let Some(moved) = moved {
        steps.extend(copy_mac_ips_sysctls_to_bridge_steps(
            record, moved, snapshot,
        ));
    }
    let found = snapshot.nic.as_ref();
    if !found.is_some_and(|nic| nic.up) {
        let name = nic.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: true }));
    }
    if !snapshot.is_nic_in_bridge() {
        steps.push(Step::new_set_master(nic, Some(bridge), None));
    }
    if let Some(moved) = moved {
        steps.extend(move_config_to_bridge_steps(
            record, moved, snapshot, confirm,
        ));
    }
    steps
}

/// The steps that move the NIC's addresses and routes to the bridge. The NIC is already a port.
fn move_config_to_bridge_steps(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
    confirm: Option<(Vec<NeighbourQuery>, u32)>,
) -> Vec<Step> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    let found = snapshot.nic.as_ref();
    let mut steps: Vec<_> = limit_bridge_mtu_step(bridge, snapshot)
        .into_iter()
        .collect();
    let to = (bridge, snapshot.bridge.as_ref());
    let is_due = |route: &&RawRoute| {
        snapshot.has_route(found, route)
            || !is_route_expired_or_replaced(record, moved, snapshot, route)
    };
    let routes = moved.routes.iter().filter(is_due);
    for route in routes.chain(snapshot.separately_recorded_routes(found)) {
        push_move_route_steps(&mut steps, snapshot, route, (nic, found), to);
    }
    for route in &moved.connected {
        if snapshot.has_route(found, route) {
            let dev = nic.clone();
            let route = route.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
        }
    }
    if let (Some((questions, seconds)), Some(mac)) = (confirm, record.nic_mac) {
        steps.push(Step::Lan(HostIpConfigStep::Confirm {
            dev: bridge.clone(),
            mac,
            questions,
            seconds,
        }));
    }
    // Delete secondary addresses first: deleting the primary one would remove them too.
    for address in moved.addresses.iter().rev() {
        let own = snapshot.find_address(found, address);
        if own.is_some_and(|own| !was_readded_to_nic_by_dhcp(record, snapshot, own)) {
            let dev = nic.clone();
            let address = address.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelAddress { dev, address }));
        }
    }
    steps
}

/// Whether an address was leased, and neither link has it any more. Only its DHCP client or router knows whether it
/// still belongs to this host. Some clients set no lifetime.
fn is_lease_gone_from_nic_and_bridge(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
    address: &RawAddress,
) -> bool {
    let sends = |route: &RawRoute| route.is_proto_dhcp() && route.source == Some(address.ip.ip());
    let is_leased = address.lifetime.is_some() || moved.routes.iter().any(sends);
    let mut links = [&snapshot.bridge, &snapshot.nic].into_iter();
    is_leased
        && record.lifecycle.is_active()
        && links.all(|link| snapshot.find_address(link.as_ref(), address).is_none())
}

/// Whether a recorded route must not be restored, because it expired with a lease or another route has replaced it.
fn is_route_expired_or_replaced(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
    route: &RawRoute,
) -> bool {
    let all = moved.addresses.iter();
    let (lapsed, kept): (Vec<_>, Vec<_>) =
        all.partition(|it| is_lease_gone_from_nic_and_bridge(record, moved, snapshot, it));
    let reaches = |address: &&RawAddress| route.gateway.is_some_and(|it| address.ip.contains(it));
    let is_its = |address: &&RawAddress| {
        let same_family = address.ip.is_ipv4() == route.destination.is_ipv4();
        route.source == Some(address.ip.ip()) || route.is_proto_dhcp() && same_family
    };
    let is_cut_off = lapsed.iter().any(reaches) && !kept.iter().any(reaches);
    let is = |link: &Option<Link>, index| link.as_ref().is_some_and(|link| link.index == index);
    let replaces = |(link, other): &(u32, RawRoute)| {
        // A backup route has another metric, and a route from a router advertisement coexists with any other.
        let is_in_place = other.metric == route.metric && !other.is_proto_ra();
        let is_next_lease =
            is(&snapshot.bridge, *link) && (route.is_proto_dhcp() || other.is_proto_dhcp());
        (other.destination, other.table) == (route.destination, route.table)
            && !moved.routes.iter().any(|own| own.is_same(other))
            && !is(&snapshot.nic, *link)
            && (is_in_place || is_next_lease)
    };
    let is_replaced = record.lifecycle.is_active() && snapshot.routes.iter().any(replaces);
    lapsed.iter().any(is_its) || is_cut_off || is_replaced
}

/// The step that limits the bridge's MTU to the NIC's.
fn limit_bridge_mtu_step(bridge: &IfName, snapshot: &BridgeAndNicSnapshot) -> Option<Step> {
    let held = snapshot.bridge.as_ref()?;
    let port = snapshot.nic.as_ref()?;
    (held.mtu > port.mtu).then(|| {
        Step::Lan(HostIpConfigStep::LimitMtu {
            bridge: bridge.clone(),
            mtu: port.mtu,
            before: held.mtu,
        })
    })
}

/// The steps that prepare the bridge before it takes over.
fn copy_mac_ips_sysctls_to_bridge_steps(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let name = &record.bridge;
    let held = snapshot.bridge.as_ref();
    for setting in &moved.settings {
        steps.extend(set_sysctl_step(snapshot, setting));
    }
    let before = held.and_then(|bridge| bridge.mac);
    if let (Some(mac), Some(before)) = (record.nic_mac, before)
        && mac != before
    {
        let name = name.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetMac { name, mac, before }));
    }
    if !held.is_some_and(|bridge| bridge.up) {
        let name = name.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: true }));
    }
    for address in moved.addresses.iter().chain(&moved.copied) {
        if snapshot.find_address(held, address).is_none()
            && !is_lease_gone_from_nic_and_bridge(record, moved, snapshot, address)
        {
            // A DHCP client on the NIC may have renewed the address with another lifetime.
            let renewed = snapshot.find_address(snapshot.nic.as_ref(), address);
            let address = renewed
                .filter(|_| record.lifecycle.is_active())
                .unwrap_or(address);
            let address = address.with_label_for_link(record.nic.as_str(), name.as_str());
            let dev = name.clone();
            steps.push(Step::Lan(HostIpConfigStep::AddAddress { dev, address }));
        } else if let Some(renewed) = find_address_renewed_on_nic(snapshot, address) {
            let address = renewed.with_label_for_link(record.nic.as_str(), name.as_str());
            let dev = name.clone();
            steps.push(Step::Lan(HostIpConfigStep::RenewAddress { dev, address }));
        }
    }
    steps
}

/// The step that sets a sysctl, unless it has that value or does not exist.
fn set_sysctl_step(snapshot: &BridgeAndNicSnapshot, wanted: &Sysctl) -> Option<Step> {
    let now = snapshot.settings.iter().find(|now| now.key == wanted.key)?;
    (now != wanted).then(|| Step::new_set_sysctl(NetnsSide::Host, wanted.clone(), &now.value))
}

/// Adds the new route before it deletes the old one.
fn push_move_route_steps(
    steps: &mut Vec<Step>,
    snapshot: &BridgeAndNicSnapshot,
    route: &RawRoute,
    (from, from_link): (&IfName, Option<&Link>),
    (to, to_link): (&IfName, Option<&Link>),
) {
    let gone = route.expires.is_some() && !snapshot.has_route(from_link, route);
    if !snapshot.has_route(to_link, route) && !gone {
        let dev = to.clone();
        let route = route.clone();
        steps.push(Step::Lan(HostIpConfigStep::AddRoute { dev, route }));
    }
    let mut present = snapshot.routes_on_link(from_link).into_iter();
    if let Some(present) = present.find(|it| it.is_same(route)) {
        let dev = from.clone();
        let route = RawRoute {
            next_hop_id: present.next_hop_id,
            ..route.clone()
        };
        steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
    }
}

/// The steps that move the addresses and routes back to the NIC. With `leave`, the NIC also leaves the bridge.
pub fn move_ip_config_back_to_nic_steps(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    leave: bool,
) -> Vec<Step> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    let mut steps = Vec::new();
    let found = snapshot.nic.as_ref();
    if let (Some(moved), Some(_)) = (&record.moved, found) {
        for address in nic_addresses_to_restore(moved, snapshot) {
            let dev = nic.clone();
            steps.push(Step::Lan(HostIpConfigStep::AddAddress { dev, address }));
        }
    }
    if leave && snapshot.is_nic_in_bridge() {
        steps.push(Step::new_set_master(nic, None, Some(bridge)));
    }
    if let Some(moved) = &record.moved {
        steps.extend(return_routes_and_reset_bridge_steps(
            record, moved, snapshot,
        ));
    }
    if leave && !record.nic_up && found.is_some_and(|nic| nic.up) {
        let name = nic.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
    }
    steps
}

/// The addresses that the NIC lacks. An address with a lifetime is copied from the bridge, if it has not expired.
fn nic_addresses_to_restore(
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
) -> Vec<RawAddress> {
    let lacking = moved.addresses.iter().filter(|address| {
        snapshot
            .find_address(snapshot.nic.as_ref(), address)
            .is_none()
    });
    let returned = lacking.filter_map(|address| {
        let now = snapshot.find_address(snapshot.bridge.as_ref(), address);
        match (address.lifetime, now) {
            (Some(_), None) => None,
            (Some(_), Some(now)) => {
                let mut address = address.clone();
                address.lifetime = now.lifetime;
                Some(address)
            }
            (None, _) => Some(address.clone()),
        }
    });
    returned.collect()
}

/// The steps that restore the NIC's routes, and move those that have their own record.
fn restore_nic_route_steps(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let bridge = &record.bridge;
    let nic = &record.nic;
    let held = snapshot.bridge.as_ref();
    let found = snapshot.nic.as_ref();
    if found.is_some() {
        for route in &moved.connected {
            // The kernel creates this route when the address is restored.
            let mut own = snapshot.addresses_on_link(found).into_iter();
            let there = own.any(|address| address.implies_prefix_route(route.destination));
            if there && !snapshot.has_route(found, route) {
                let dev = nic.clone();
                let route = route.clone();
                steps.push(Step::Lan(HostIpConfigStep::AddRoute { dev, route }));
            }
        }
    }
    // Routes that the kernel removed meanwhile, such as when the address of a lease expired, may be
    // impossible to restore.
    let is_lost = |route: &RawRoute| {
        let told = held.is_some_and(|bridge| bridge.up) && found.is_some();
        told && !snapshot.has_route(held, route) && !snapshot.has_route(found, route)
    };
    let own = moved.routes.iter().filter(|route| !is_lost(route));
    let following = match found {
        Some(_) => recorded_routes_to_move_back(moved, snapshot),
        None => Vec::new(),
    };
    for route in own.chain(following) {
        match found {
            Some(_) => {
                push_move_route_steps(&mut steps, snapshot, route, (bridge, held), (nic, found));
            }
            None if snapshot.has_route(held, route) => {
                let dev = bridge.clone();
                let route = route.clone();
                steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
            }
            None => {}
        }
    }
    steps
}

/// The bridge's routes that move with the addresses. Routes through next hops in the bridge's own subnets stay.
fn recorded_routes_to_move_back<'a>(
    moved: &MovedNicConfig,
    snapshot: &'a BridgeAndNicSnapshot,
) -> Vec<&'a RawRoute> {
    let held = snapshot.bridge.as_ref();
    let near = |route: &RawRoute, address: &RawAddress| {
        let gateway = route.gateway;
        gateway.is_some_and(|gateway| address.ip.contains(gateway))
    };
    let taken = |address: &RawAddress| moved.addresses.iter().any(|own| own.is_same(address));
    let kept = snapshot.addresses_on_link(held);
    let goes = |route: &&RawRoute| {
        let stays = kept.iter().any(|own| !taken(own) && near(route, own));
        !stays && moved.addresses.iter().any(|own| near(route, own))
    };
    snapshot
        .separately_recorded_routes(held)
        .filter(goes)
        .collect()
}

/// The steps that remove the NIC's addresses and routes from the bridge.
fn return_routes_and_reset_bridge_steps(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
) -> Vec<Step> {
    let mut steps = restore_nic_route_steps(record, moved, snapshot);
    let bridge = &record.bridge;
    let Some(held) = &snapshot.bridge else {
        return steps;
    };
    for address in moved.addresses.iter().chain(&moved.copied).rev() {
        if snapshot.find_address(Some(held), address).is_some() {
            let dev = bridge.clone();
            let address = address.clone();
            steps.push(Step::Lan(HostIpConfigStep::DelAddress { dev, address }));
        }
    }
    if let (Some(mac), Some(before)) = (moved.bridge_mac, held.mac)
        && mac != before
        && held.mac == record.nic_mac
    {
        let name = bridge.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetMac { name, mac, before }));
    }
    if let Some(limited) = moved.nic_mtu.filter(|mtu| *mtu < moved.bridge_mtu) {
        steps.push(Step::Lan(HostIpConfigStep::RestoreMtu {
            bridge: bridge.clone(),
            limited,
            before: moved.bridge_mtu,
        }));
    }
    for setting in moved.saved.iter().rev() {
        steps.extend(set_sysctl_step(snapshot, setting));
    }
    if !moved.bridge_up && held.up {
        let name = bridge.clone();
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
    }
    steps
}

/// The NIC's connected routes, and its other routes in the order in which to add them to the bridge.
pub fn nic_routes_to_move(snapshot: &BridgeAndNicSnapshot) -> (Vec<RawRoute>, Vec<RawRoute>) {
    let addresses = snapshot.nic_addresses_to_move();
    let makes = |subnet| {
        addresses
            .iter()
            .any(|address| address.implies_prefix_route(subnet))
    };
    let all = snapshot
        .routes_on_link(snapshot.nic.as_ref())
        .into_iter()
        .cloned();
    let (connected, mut routes): (Vec<_>, Vec<_>) =
        all.partition(|route| route.is_proto_kernel() && makes(route.destination));
    routes.retain(|route| !snapshot.is_separately_recorded_route(route));
    // The record does not keep the next-hop object, and the copy has none.
    for route in &mut routes {
        route.next_hop_id = None;
    }
    routes.reverse();
    routes.sort_by_key(|route| route.gateway.is_some());
    (connected, routes)
}

/// The record with the addresses and routes that the NIC has got since; none if there are none.
/// Ended leases leave the record then, so that it does not grow.
pub fn port_record_with_new_nic_config(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Option<NicPortRecord> {
    let moved = record.moved.as_ref()?;
    let mut addresses = snapshot.nic_addresses_to_move();
    addresses.retain(|new| !moved.addresses.iter().any(|own| own.is_same(new)));
    let (mut connected, mut routes) = nic_routes_to_move(snapshot);
    routes.retain(|new| !new.shared && !moved.routes.iter().any(|own| own.is_same(new)));
    connected.retain(|new| !moved.connected.iter().any(|own| own.is_same(new)));
    if addresses.is_empty() && routes.is_empty() {
        return None;
    }
    let mut next = moved.clone();
    let is_there = |route: &_| {
        let mut links = [&snapshot.nic, &snapshot.bridge].into_iter();
        links.any(|link| snapshot.has_route(link.as_ref(), route))
    };
    next.routes
        .retain(|it| is_there(it) || !is_route_expired_or_replaced(record, moved, snapshot, it));
    next.addresses
        .retain(|it| !is_lease_gone_from_nic_and_bridge(record, moved, snapshot, it));
    next.addresses.extend(addresses.into_iter().cloned());
    next.routes.extend(routes);
    next.routes.sort_by_key(|route| route.gateway.is_some());
    next.connected.extend(connected);
    Some(NicPortRecord {
        moved: Some(next),
        // It may have been down at the boot, but must stay up when it gets these back.
        nic_up: true,
        ..record.clone()
    })
}

/// Whether the IPv4 lease that the bridge took has ended, and neither link has another.
pub fn has_lost_ipv4_lease(record: &NicPortRecord, snapshot: &BridgeAndNicSnapshot) -> bool {
    let is_lease = |it: &RawAddress| it.ip.is_ipv4() && it.lifetime.is_some();
    record.moved.as_ref().is_some_and(|moved| {
        moved.addresses.iter().any(is_lease)
            && !snapshot.addresses.iter().any(|(_, it)| is_lease(it))
    })
}

/// The part of `moved` that is netpipe's to keep on a bridge that a manager configures: only what
/// is still on the NIC. Restoring the rest would undo the manager's changes.
fn addresses_and_routes_still_on_nic(
    moved: &MovedNicConfig,
    snapshot: &BridgeAndNicSnapshot,
) -> MovedNicConfig {
    let mut left = moved.clone();
    let nic = snapshot.nic.as_ref();
    left.addresses
        .retain(|it| snapshot.find_address(nic, it).is_some());
    left.routes.retain(|it| snapshot.has_route(nic, it));
    left.copied.clear();
    left.settings.clear();
    left
}

/// The address as the NIC has it, if its DHCP client has renewed it there.
fn find_address_renewed_on_nic<'a>(
    snapshot: &'a BridgeAndNicSnapshot,
    address: &RawAddress,
) -> Option<&'a RawAddress> {
    /// The kernel rounds the two lifetimes separately.
    const LIFETIME_TOLERANCE_SECS: u32 = 2;
    let on_nic = snapshot.find_address(snapshot.nic.as_ref(), address)?;
    let (_, valid) = snapshot
        .find_address(snapshot.bridge.as_ref(), address)?
        .lifetime?;
    (on_nic.lifetime?.1 > valid.saturating_add(LIFETIME_TOLERANCE_SECS)).then_some(on_nic)
}

/// Whether a DHCP client has put a lease back on the port. dhcpcd does so whenever it is deleted,
/// and without a route it does no harm there.
fn was_readded_to_nic_by_dhcp(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    own: &RawAddress,
) -> bool {
    let is_taken = snapshot.is_nic_in_bridge()
        && snapshot
            .find_address(snapshot.bridge.as_ref(), own)
            .is_some();
    record.lifecycle.is_active()
        && is_taken
        && own.lifetime.is_some()
        && !own.implies_prefix_route(own.ip)
}
