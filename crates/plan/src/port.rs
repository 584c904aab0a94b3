//! Plans making a NIC a port of a bridge, which takes over its addresses and routes, and plans the reverse.
//!
//! The order of the steps keeps the host reachable. The bridge gets the addresses before it gets the NIC's frames,
//! so ARP and neighbour solicitations are always answered. Packets leave by the NIC, even as a port, until the
//! bridge's routes take precedence. The addresses are removed from the NIC last. This keeps the rollback short, and
//! each address is always on some interface; otherwise the kernel would delete the routes that have it as their
//! preferred source (`fib_sync_down_addr` in net/ipv4/fib_semantics.c).

use crate::{LanStep, Side, Step};
use netpipe_registry::port::{MovedConfig, PortRecord};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::link::Link;
use netpipe_sys::neighbour::Question;
use netpipe_sys::verbatim::{VerbatimAddress, VerbatimRoute};

#[derive(Debug, Default)]
pub struct Facts {
    /// The bridge, if it exists.
    pub bridge: Option<Link>,
    /// The NIC, if it exists.
    pub nic: Option<Link>,
    pub addresses: Vec<(u32, VerbatimAddress)>,
    /// The routes of all links.
    pub routes: Vec<(u32, VerbatimRoute)>,
    pub settings: Vec<Sysctl>,
    /// Routes that have their own record. They use whichever of the two links has the addresses.
    pub follow: Vec<VerbatimRoute>,
    /// Whether a network manager gives the bridge addresses.
    pub is_bridge_managed: bool,
}

impl Facts {
    pub fn addresses_of(&self, link: Option<&Link>) -> Vec<&VerbatimAddress> {
        of(link, &self.addresses)
    }

    /// The NIC's addresses, except link-local ones.
    pub fn addresses_to_take(&self) -> Vec<&VerbatimAddress> {
        let mut all = self.addresses_of(self.nic.as_ref());
        all.retain(|address| !address.is_of_the_link());
        all
    }

    pub fn routes_of(&self, link: Option<&Link>) -> Vec<&VerbatimRoute> {
        of(link, &self.routes)
    }

    fn address(&self, link: Option<&Link>, wanted: &VerbatimAddress) -> Option<&VerbatimAddress> {
        let own = self.addresses_of(link);
        own.into_iter().find(|address| address.is_same(wanted))
    }

    fn has_route(&self, link: Option<&Link>, wanted: &VerbatimRoute) -> bool {
        let own = self.routes_of(link);
        own.iter().any(|route| route.is_same(wanted))
    }

    /// Whether a route has its own record, and so moves with the addresses.
    pub fn follows(&self, route: &VerbatimRoute) -> bool {
        self.follow.iter().any(|own| own.is_same(route))
    }

    /// The routes through a link that move with the addresses.
    fn following(&self, link: Option<&Link>) -> impl Iterator<Item = &VerbatimRoute> {
        let own = self.routes_of(link).into_iter();
        own.filter(|route| self.follows(route))
    }

    pub fn is_port(&self) -> bool {
        let bridge = self.bridge.as_ref().map(|bridge| bridge.index);
        bridge.is_some() && self.nic.as_ref().and_then(|nic| nic.master) == bridge
    }
}

/// The items that belong to a link.
fn of<'a, T>(link: Option<&Link>, all: &'a [(u32, T)]) -> Vec<&'a T> {
    let own = all
        .iter()
        .filter(|(index, _)| link.is_some_and(|link| link.index == *index));
    own.map(|(_, thing)| thing).collect()
}

/// The steps from the current state to the recorded one. After the routes have moved, `confirm` checks that the
/// gateways are reachable.
pub fn join(
    record: &PortRecord,
    facts: &Facts,
    confirm: Option<(Vec<Question>, u32)>,
) -> Vec<Step> {
    let (bridge, nic) = (&record.bridge, &record.nic);
    let mut steps = Vec::new();
    let left = record.moved.as_ref().filter(|_| facts.is_bridge_managed);
    let left = left.map(|moved| left_to_move(moved, facts));
    let moved = left.as_ref().or(record.moved.as_ref());
    if let Some(moved) = moved {
        steps.extend(prepare(record, moved, facts));
    }
    let found = facts.nic.as_ref();
    if !found.is_some_and(|nic| nic.up) {
        let name = nic.clone();
        steps.push(Step::Lan(LanStep::SetAdmin { name, up: true }));
    }
    if !facts.is_port() {
        steps.push(Step::set_master(nic, Some(bridge), None));
    }
    if let Some(moved) = moved {
        steps.extend(take_over(record, moved, facts, confirm));
    }
    steps
}

/// The steps that move the NIC's addresses and routes to the bridge. The NIC is already a port.
fn take_over(
    record: &PortRecord,
    moved: &MovedConfig,
    facts: &Facts,
    confirm: Option<(Vec<Question>, u32)>,
) -> Vec<Step> {
    let (bridge, nic) = (&record.bridge, &record.nic);
    let found = facts.nic.as_ref();
    let mut steps: Vec<_> = limit_mtu(bridge, facts).into_iter().collect();
    let to = (bridge, facts.bridge.as_ref());
    let is_due = |route: &&VerbatimRoute| {
        facts.has_route(found, route) || !is_outdated(record, moved, facts, route)
    };
    let routes = moved.routes.iter().filter(is_due);
    for route in routes.chain(facts.following(found)) {
        move_route(&mut steps, facts, route, (nic, found), to);
    }
    for route in &moved.connected {
        if facts.has_route(found, route) {
            let (dev, route) = (nic.clone(), route.clone());
            steps.push(Step::Lan(LanStep::DelRoute { dev, route }));
        }
    }
    if let (Some((questions, seconds)), Some(mac)) = (confirm, record.nic_mac) {
        steps.push(Step::Lan(LanStep::Confirm {
            dev: bridge.clone(),
            mac,
            questions,
            seconds,
        }));
    }
    // Delete secondary addresses first: deleting the primary one would remove them too.
    for address in moved.addresses.iter().rev() {
        let own = facts.address(found, address);
        if own.is_some_and(|own| !is_held_by_client(record, facts, own)) {
            let (dev, address) = (nic.clone(), address.clone());
            steps.push(Step::Lan(LanStep::DelAddress { dev, address }));
        }
    }
    steps
}

/// Whether an address was leased, and neither link has it any more. Only its DHCP client or router knows whether it
/// still belongs to this host. Some clients set no lifetime.
fn is_lapsed(
    record: &PortRecord,
    moved: &MovedConfig,
    facts: &Facts,
    address: &VerbatimAddress,
) -> bool {
    let sends = |route: &VerbatimRoute| route.is_leased() && route.source == Some(address.ip.ip());
    let is_leased = address.lifetime.is_some() || moved.routes.iter().any(sends);
    let mut links = [&facts.bridge, &facts.nic].into_iter();
    is_leased
        && record.lifecycle.is_active()
        && links.all(|link| facts.address(link.as_ref(), address).is_none())
}

/// Whether a recorded route must not be restored, because it expired with a lease or another route has replaced it.
fn is_outdated(
    record: &PortRecord,
    moved: &MovedConfig,
    facts: &Facts,
    route: &VerbatimRoute,
) -> bool {
    let all = moved.addresses.iter();
    let (lapsed, kept): (Vec<_>, Vec<_>) = all.partition(|it| is_lapsed(record, moved, facts, it));
    let reaches =
        |address: &&VerbatimAddress| route.gateway.is_some_and(|it| address.ip.contains(it));
    let is_its = |address: &&VerbatimAddress| {
        let same_family = address.ip.is_ipv4() == route.destination.is_ipv4();
        route.source == Some(address.ip.ip()) || route.is_leased() && same_family
    };
    let is_cut_off = lapsed.iter().any(reaches) && !kept.iter().any(reaches);
    let is = |link: &Option<Link>, index| link.as_ref().is_some_and(|link| link.index == index);
    let replaces = |(link, other): &(u32, VerbatimRoute)| {
        // A backup route has another metric, and a route from a router advertisement coexists with any other.
        let is_in_place = other.metric == route.metric && !other.is_advertised();
        let is_next_lease = is(&facts.bridge, *link) && (route.is_leased() || other.is_leased());
        (other.destination, other.table) == (route.destination, route.table)
            && !moved.routes.iter().any(|own| own.is_same(other))
            && !is(&facts.nic, *link)
            && (is_in_place || is_next_lease)
    };
    let is_replaced = record.lifecycle.is_active() && facts.routes.iter().any(replaces);
    lapsed.iter().any(is_its) || is_cut_off || is_replaced
}

/// The step that limits the bridge's MTU to the NIC's.
fn limit_mtu(bridge: &IfName, facts: &Facts) -> Option<Step> {
    let (held, port) = (facts.bridge.as_ref()?, facts.nic.as_ref()?);
    (held.mtu > port.mtu).then(|| {
        Step::Lan(LanStep::LimitMtu {
            bridge: bridge.clone(),
            mtu: port.mtu,
            before: held.mtu,
        })
    })
}

/// The steps that prepare the bridge before it takes over.
fn prepare(record: &PortRecord, moved: &MovedConfig, facts: &Facts) -> Vec<Step> {
    let mut steps = Vec::new();
    let (name, held) = (&record.bridge, facts.bridge.as_ref());
    for setting in &moved.settings {
        steps.extend(set(facts, setting));
    }
    let before = held.and_then(|bridge| bridge.mac);
    if let (Some(mac), Some(before)) = (record.nic_mac, before)
        && mac != before
    {
        let name = name.clone();
        steps.push(Step::Lan(LanStep::SetMac { name, mac, before }));
    }
    if !held.is_some_and(|bridge| bridge.up) {
        let name = name.clone();
        steps.push(Step::Lan(LanStep::SetAdmin { name, up: true }));
    }
    for address in moved.addresses.iter().chain(&moved.copied) {
        if facts.address(held, address).is_none() && !is_lapsed(record, moved, facts, address) {
            // A DHCP client on the NIC may have renewed the address with another lifetime.
            let renewed = facts.address(facts.nic.as_ref(), address);
            let address = renewed
                .filter(|_| record.lifecycle.is_active())
                .unwrap_or(address);
            let address = address.relabelled(record.nic.as_str(), name.as_str());
            let dev = name.clone();
            steps.push(Step::Lan(LanStep::AddAddress { dev, address }));
        } else if let Some(renewed) = renewed(facts, address) {
            let address = renewed.relabelled(record.nic.as_str(), name.as_str());
            let dev = name.clone();
            steps.push(Step::Lan(LanStep::RenewAddress { dev, address }));
        }
    }
    steps
}

/// The step that sets a sysctl, unless it has that value or does not exist.
fn set(facts: &Facts, wanted: &Sysctl) -> Option<Step> {
    let now = facts.settings.iter().find(|now| now.key == wanted.key)?;
    (now != wanted).then(|| Step::set(Side::Host, wanted.clone(), &now.value))
}

/// Adds the new route before it deletes the old one.
fn move_route(
    steps: &mut Vec<Step>,
    facts: &Facts,
    route: &VerbatimRoute,
    (from, from_link): (&IfName, Option<&Link>),
    (to, to_link): (&IfName, Option<&Link>),
) {
    let gone = route.expires.is_some() && !facts.has_route(from_link, route);
    if !facts.has_route(to_link, route) && !gone {
        let (dev, route) = (to.clone(), route.clone());
        steps.push(Step::Lan(LanStep::AddRoute { dev, route }));
    }
    let mut present = facts.routes_of(from_link).into_iter();
    if let Some(present) = present.find(|it| it.is_same(route)) {
        let dev = from.clone();
        let route = VerbatimRoute {
            next_hop_id: present.next_hop_id,
            ..route.clone()
        };
        steps.push(Step::Lan(LanStep::DelRoute { dev, route }));
    }
}

/// The steps that move the addresses and routes back to the NIC. With `leave`, the NIC also leaves the bridge.
pub fn give_back(record: &PortRecord, facts: &Facts, leave: bool) -> Vec<Step> {
    let (bridge, nic) = (&record.bridge, &record.nic);
    let mut steps = Vec::new();
    let found = facts.nic.as_ref();
    if let (Some(moved), Some(_)) = (&record.moved, found) {
        for address in return_of(moved, facts) {
            let dev = nic.clone();
            steps.push(Step::Lan(LanStep::AddAddress { dev, address }));
        }
    }
    if leave && facts.is_port() {
        steps.push(Step::set_master(nic, None, Some(bridge)));
    }
    if let Some(moved) = &record.moved {
        steps.extend(retreat(record, moved, facts));
    }
    if leave && !record.nic_up && found.is_some_and(|nic| nic.up) {
        let name = nic.clone();
        steps.push(Step::Lan(LanStep::SetAdmin { name, up: false }));
    }
    steps
}

/// The addresses that the NIC lacks. An address with a lifetime is copied from the bridge, if it has not expired.
fn return_of(moved: &MovedConfig, facts: &Facts) -> Vec<VerbatimAddress> {
    let lacking = moved
        .addresses
        .iter()
        .filter(|address| facts.address(facts.nic.as_ref(), address).is_none());
    let returned = lacking.filter_map(|address| {
        let now = facts.address(facts.bridge.as_ref(), address);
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
fn return_routes(record: &PortRecord, moved: &MovedConfig, facts: &Facts) -> Vec<Step> {
    let mut steps = Vec::new();
    let (bridge, nic) = (&record.bridge, &record.nic);
    let (held, found) = (facts.bridge.as_ref(), facts.nic.as_ref());
    if found.is_some() {
        for route in &moved.connected {
            // The kernel creates this route when the address is restored.
            let mut own = facts.addresses_of(found).into_iter();
            let there = own.any(|address| address.makes_route(route.destination));
            if there && !facts.has_route(found, route) {
                let (dev, route) = (nic.clone(), route.clone());
                steps.push(Step::Lan(LanStep::AddRoute { dev, route }));
            }
        }
    }
    // Routes that the kernel removed meanwhile, such as when the address of a lease expired, may be
    // impossible to restore.
    let is_lost = |route: &VerbatimRoute| {
        let told = held.is_some_and(|bridge| bridge.up) && found.is_some();
        told && !facts.has_route(held, route) && !facts.has_route(found, route)
    };
    let own = moved.routes.iter().filter(|route| !is_lost(route));
    let following = match found {
        Some(_) => going(moved, facts),
        None => Vec::new(),
    };
    for route in own.chain(following) {
        match found {
            Some(_) => move_route(&mut steps, facts, route, (bridge, held), (nic, found)),
            None if facts.has_route(held, route) => {
                let (dev, route) = (bridge.clone(), route.clone());
                steps.push(Step::Lan(LanStep::DelRoute { dev, route }));
            }
            None => {}
        }
    }
    steps
}

/// The bridge's routes that move with the addresses. Routes through next hops in the bridge's own subnets stay.
fn going<'a>(moved: &MovedConfig, facts: &'a Facts) -> Vec<&'a VerbatimRoute> {
    let held = facts.bridge.as_ref();
    let near = |route: &VerbatimRoute, address: &VerbatimAddress| {
        let gateway = route.gateway;
        gateway.is_some_and(|gateway| address.ip.contains(gateway))
    };
    let taken = |address: &VerbatimAddress| moved.addresses.iter().any(|own| own.is_same(address));
    let kept = facts.addresses_of(held);
    let goes = |route: &&VerbatimRoute| {
        let stays = kept.iter().any(|own| !taken(own) && near(route, own));
        !stays && moved.addresses.iter().any(|own| near(route, own))
    };
    facts.following(held).filter(goes).collect()
}

/// The steps that remove the NIC's addresses and routes from the bridge.
fn retreat(record: &PortRecord, moved: &MovedConfig, facts: &Facts) -> Vec<Step> {
    let mut steps = return_routes(record, moved, facts);
    let bridge = &record.bridge;
    let Some(held) = &facts.bridge else {
        return steps;
    };
    for address in moved.addresses.iter().chain(&moved.copied).rev() {
        if facts.address(Some(held), address).is_some() {
            let (dev, address) = (bridge.clone(), address.clone());
            steps.push(Step::Lan(LanStep::DelAddress { dev, address }));
        }
    }
    if let (Some(mac), Some(before)) = (moved.bridge_mac, held.mac)
        && mac != before
        && held.mac == record.nic_mac
    {
        let name = bridge.clone();
        steps.push(Step::Lan(LanStep::SetMac { name, mac, before }));
    }
    if let Some(limited) = moved.nic_mtu.filter(|mtu| *mtu < moved.bridge_mtu) {
        steps.push(Step::Lan(LanStep::RestoreMtu {
            bridge: bridge.clone(),
            limited,
            before: moved.bridge_mtu,
        }));
    }
    for setting in moved.saved.iter().rev() {
        steps.extend(set(facts, setting));
    }
    if !moved.bridge_up && held.up {
        let name = bridge.clone();
        steps.push(Step::Lan(LanStep::SetAdmin { name, up: false }));
    }
    steps
}

/// The NIC's connected routes, and its other routes in the order in which to add them to the bridge.
pub fn routes_to_take(facts: &Facts) -> (Vec<VerbatimRoute>, Vec<VerbatimRoute>) {
    let addresses = facts.addresses_to_take();
    let makes = |subnet| addresses.iter().any(|address| address.makes_route(subnet));
    let all = facts.routes_of(facts.nic.as_ref()).into_iter().cloned();
    let (connected, mut routes): (Vec<_>, Vec<_>) =
        all.partition(|route| route.is_kernels() && makes(route.destination));
    routes.retain(|route| !facts.follows(route));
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
pub fn extended(record: &PortRecord, facts: &Facts) -> Option<PortRecord> {
    let moved = record.moved.as_ref()?;
    let mut addresses = facts.addresses_to_take();
    addresses.retain(|new| !moved.addresses.iter().any(|own| own.is_same(new)));
    let (mut connected, mut routes) = routes_to_take(facts);
    routes.retain(|new| !new.shared && !moved.routes.iter().any(|own| own.is_same(new)));
    connected.retain(|new| !moved.connected.iter().any(|own| own.is_same(new)));
    if addresses.is_empty() && routes.is_empty() {
        return None;
    }
    let mut next = moved.clone();
    let is_there = |route: &_| {
        let mut links = [&facts.nic, &facts.bridge].into_iter();
        links.any(|link| facts.has_route(link.as_ref(), route))
    };
    next.routes
        .retain(|it| is_there(it) || !is_outdated(record, moved, facts, it));
    next.addresses
        .retain(|it| !is_lapsed(record, moved, facts, it));
    next.addresses.extend(addresses.into_iter().cloned());
    next.routes.extend(routes);
    next.routes.sort_by_key(|route| route.gateway.is_some());
    next.connected.extend(connected);
    Some(PortRecord {
        moved: Some(next),
        // It may have been down at the boot, but must stay up when it gets these back.
        nic_up: true,
        ..record.clone()
    })
}

/// Whether the IPv4 lease that the bridge took has ended, and neither link has another.
pub fn has_lost_its_lease(record: &PortRecord, facts: &Facts) -> bool {
    let is_lease = |it: &VerbatimAddress| it.ip.is_ipv4() && it.lifetime.is_some();
    record.moved.as_ref().is_some_and(|moved| {
        moved.addresses.iter().any(is_lease) && !facts.addresses.iter().any(|(_, it)| is_lease(it))
    })
}

/// The part of `moved` that is netpipe's to keep on a bridge that a manager configures: only what
/// is still on the NIC. Restoring the rest would undo the manager's changes.
fn left_to_move(moved: &MovedConfig, facts: &Facts) -> MovedConfig {
    let (mut left, nic) = (moved.clone(), facts.nic.as_ref());
    left.addresses.retain(|it| facts.address(nic, it).is_some());
    left.routes.retain(|it| facts.has_route(nic, it));
    left.copied.clear();
    left.settings.clear();
    left
}

/// The address as the NIC has it, if its DHCP client has renewed it there.
fn renewed<'a>(facts: &'a Facts, address: &VerbatimAddress) -> Option<&'a VerbatimAddress> {
    /// The kernel rounds the two lifetimes separately.
    const SLACK: u32 = 2;
    let on_nic = facts.address(facts.nic.as_ref(), address)?;
    let (_, valid) = facts.address(facts.bridge.as_ref(), address)?.lifetime?;
    (on_nic.lifetime?.1 > valid.saturating_add(SLACK)).then_some(on_nic)
}

/// Whether a DHCP client has put a lease back on the port. dhcpcd does so whenever it is deleted,
/// and without a route it does no harm there.
fn is_held_by_client(record: &PortRecord, facts: &Facts, own: &VerbatimAddress) -> bool {
    let is_taken = facts.is_port() && facts.address(facts.bridge.as_ref(), own).is_some();
    record.lifecycle.is_active() && is_taken && own.lifetime.is_some() && !own.makes_route(own.ip)
}
