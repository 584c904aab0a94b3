//! Plans changing the addresses of a link in place, in an order that keeps its connections alive.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::main_table_routes_from_record;
use crate::placeholder_address::{self, RequiredIpPlaceholders};
use crate::{InterfaceRoute, NetnsSide, Step};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Sysctl};

/// Returns the key of the `promote_secondaries` sysctl. If that is off, the kernel deletes all IPv4
/// addresses of a subnet with the primary one (`__inet_del_ifa` in net/ipv4/devinet.c).
pub fn promote_secondaries_sysctl_key(dev: &str) -> String {
    format!("net/ipv4/conf/{dev}/promote_secondaries")
}

/// The steps of an address change, in three groups that the caller runs at different times.
#[derive(Debug)]
pub struct AddressUpdateSteps {
    /// Runs before any change to the link's routes.
    pub add_placeholders: Vec<Step>,
    pub changes: Vec<Step>,
    /// Runs after the last new route is added.
    pub delete_placeholders: Vec<Step>,
}

/// Plans adding the `missing` addresses and then deleting the old ones. The order matters, because
/// a link without an address loses its routes.
pub fn plan_in_place_address_change(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    missing: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> AddressUpdateSteps {
    let dev = &after.owner.ifname;
    let changes = AddressChanges::classify(before, after, missing, netns_state);
    let placeholders = changes.plan_placeholders(before, after, netns_state);
    let (add_placeholders, delete_placeholders) =
        placeholders.into_add_and_delete_steps(dev, netns_state);

    let mut steps = changes.to_steps(dev);
    if changes.deletes_ipv4() {
        steps = wrap_steps_in_promote_secondaries(steps, dev, netns_state);
    }
    AddressUpdateSteps { add_placeholders, changes: steps, delete_placeholders }
}

/// What happens to each of a link's addresses in a change.
///
/// For example:
/// - `10.0.0.5/24` becomes `10.0.0.7/24`: the new address is `missing`, and the old one is
///   `removed`.
/// - `fd00::5/64` becomes `fd00::5/60`: the new address is `missing`, and the old one is `resized`.
/// - `10.0.0.5/24` becomes `10.0.0.7/24 10.0.0.5/24`: the new address is `missing`, and the old one
///   is `demoted`, because the first address of a subnet should be its primary.
struct AddressChanges<'a> {
    missing: &'a [IpNetwork],
    /// The old IPv6 addresses that get another prefix length. A link cannot have one IPv6 address
    /// twice, so these are deleted before they are added again.
    resized: Vec<IpNetwork>,
    /// The other old addresses, which are deleted after the additions.
    removed: Vec<IpNetwork>,
    /// The IPv4 addresses that are deleted and added again, so that another becomes the primary.
    demoted: Vec<IpNetwork>,
    /// The routes whose preferred source is a resized address.
    routes_losing_source: Vec<InterfaceRoute>,
}

impl<'a> AddressChanges<'a> {
    fn classify(
        before: &AttachmentRecord,
        after: &AttachmentRecord,
        missing: &'a [IpNetwork],
        netns_state: &NetnsSnapshot,
    ) -> Self {
        let dropped = before.addresses.iter().filter(|ip| !after.addresses.contains(ip));
        let (resized, removed): (Vec<IpNetwork>, Vec<IpNetwork>) =
            dropped.partition(|ip| ip.is_ipv6() && missing.iter().any(|new| new.ip() == ip.ip()));

        let demoted = find_addresses_to_reorder(before, after, missing, netns_state);
        let routes_losing_source =
            find_routes_losing_source(&after.owner.ifname, &resized, netns_state);
        Self { missing, resized, removed, demoted, routes_losing_source }
    }

    /// Collects placeholders for the addresses and routes that are missing for a moment.
    fn plan_placeholders(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
        netns_state: &NetnsSnapshot,
    ) -> RequiredIpPlaceholders {
        let dev = &after.owner.ifname;
        let mut placeholders = RequiredIpPlaceholders::default();
        for route in &self.routes_losing_source {
            placeholders.require_placeholder_for_route(&route.dev, route.route.clone());
        }
        for address in &self.resized {
            plan_ipv6_prefix_change_placeholder(&mut placeholders, *address, before, after);
        }

        // The kernel rebuilds an IPv4 address whose primary goes away, so that address needs a
        // placeholder too.
        for address in find_addresses_losing_primary(dev, &self.removed, &self.demoted, netns_state)
        {
            // An address that is also being added as a /32 needs no separate placeholder.
            if !self.missing.contains(&address.ip().into()) {
                placeholders.require_placeholder_for_address(dev, address);
            }
        }
        placeholders
    }

    /// Plans changing the addresses. The routes that would lose their source are deleted first, and
    /// added again last.
    fn to_steps(&self, dev: &IfName) -> Vec<Step> {
        let add_step = |ip: &IpNetwork| Step::build_add_address_step(NetnsSide::Target, dev, *ip);
        let delete_step =
            |ip: &IpNetwork| Step::build_delete_address_step(NetnsSide::Target, dev, *ip);

        let mut steps =
            Vec::from_iter(self.routes_losing_source.iter().cloned().map(Step::DelRoute));
        steps.extend(self.resized.iter().map(delete_step));
        steps.extend(self.missing.iter().map(add_step));
        steps.extend(self.removed.iter().map(delete_step));
        // An address that is added again goes to the end of the kernel's list, behind the new
        // primary.
        for ip in &self.demoted {
            steps.extend([delete_step(ip), add_step(ip)]);
        }
        steps.extend(self.routes_losing_source.iter().cloned().map(Step::AddRoute));
        steps
    }

    fn deletes_ipv4(&self) -> bool {
        self.removed.iter().chain(&self.demoted).any(IpNetwork::is_ipv4)
    }
}

/// Turns `promote_secondaries` on for the duration of `steps`, if it is off.
fn wrap_steps_in_promote_secondaries(
    steps: Vec<Step>,
    dev: &IfName,
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let key = promote_secondaries_sysctl_key(dev.as_str());
    let is_promotion_off = netns_state.sysctls.get(&key).is_some_and(|value| value == "0");
    if !is_promotion_off {
        return steps;
    }

    let enable = Step::build_set_sysctl_step(NetnsSide::Target, Sysctl::new(key, "1"), "0");
    let restore = enable.inverse();
    [enable].into_iter().chain(steps).chain(restore).collect()
}

/// Returns the routes to recreate because their preferred source is an IPv6 address whose prefix
/// length changes (`resized`). The kernel may strip that source from them (`rt6_remove_prefsrc` in
/// net/ipv6/route.c). Other links' routes are left out if a temporary copy of the address can be
/// kept on the loopback.
fn find_routes_losing_source(
    dev: &IfName,
    resized: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Vec<InterfaceRoute> {
    let changed_link_index = netns_state.link(dev).map(|link| link.index);
    let has_placeholder = placeholder_address::can_hold_ipv6_on_loopback(dev, netns_state);

    let mut routes = Vec::new();
    for route in &netns_state.routes {
        let has_resized_source = resized.iter().any(|address| Some(address.ip()) == route.source);
        let keeps_source_through_placeholder =
            has_placeholder && Some(route.link) != changed_link_index;
        // Leave alone a route with several next hops, one that the kernel derived, and a
        // placeholder route.
        let can_recreate = !route.multipath
            && !route.is_proto_kernel()
            && route.metric != placeholder_address::PLACEHOLDER_ROUTE_METRIC;
        if !has_resized_source || keeps_source_through_placeholder || !can_recreate {
            continue;
        }

        if let Some(name) = netns_state.link_name(route.link)
            && let Ok(dev) = name.parse()
        {
            routes.push(InterfaceRoute { dev, route: route.clone() });
        }
    }
    routes
}

/// Adds temporary addresses and routes that keep an IPv6 subnet reachable while its prefix length
/// changes. They cover the narrower of the old and new subnet, and the more specific routes within
/// it.
fn plan_ipv6_prefix_change_placeholder(
    placeholders: &mut RequiredIpPlaceholders,
    old_address: IpNetwork,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) {
    let dev = &after.owner.ifname;
    let narrower_new_address = after
        .addresses
        .iter()
        .find(|new| new.ip() == old_address.ip() && new.prefix() > old_address.prefix());
    // `record` is the one that has the narrower subnet.
    let (narrower_subnet, record) = match narrower_new_address {
        Some(new) => (*new, after),
        None => (old_address, before),
    };

    placeholders.require_placeholder_for_address(dev, narrower_subnet);
    for route in main_table_routes_from_record(record) {
        let is_within = route.destination.prefix() > narrower_subnet.prefix()
            && narrower_subnet.contains(route.destination.ip());
        // A route through a gateway is included only if that gateway is in the narrower subnet too.
        if is_within && route.gateway.is_none_or(|ip| narrower_subnet.contains(ip)) {
            placeholders.require_placeholder_for_route(dev, route);
        }
    }
}

/// Returns the link's IPv4 addresses that stay but are disturbed by the change. These are the
/// `demoted` addresses, which are deleted and added again, and those whose subnet's primary address
/// is removed or demoted.
fn find_addresses_losing_primary(
    dev: &IfName,
    removed: &[IpNetwork],
    demoted: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Vec<IpNetwork> {
    let current = netns_state
        .link(dev)
        .into_iter()
        .flat_map(|link| netns_state.addresses_on_link(link.index));
    let current_ipv4 = Vec::from_iter(current.map(|address| address.ip).filter(IpNetwork::is_ipv4));
    let is_disturbed = |ip: &IpNetwork| {
        let primary = find_first_address_in_subnet(&current_ipv4, *ip);
        demoted.contains(ip)
            || primary.is_some_and(|primary| removed.contains(primary) || demoted.contains(primary))
    };

    let remaining = current_ipv4.iter().filter(|ip| !removed.contains(ip));
    remaining.copied().filter(is_disturbed).collect()
}

/// Returns the first of `addresses` with the same subnet and prefix length as `member`. Among a
/// link's IPv4 addresses, that is the subnet's primary.
fn find_first_address_in_subnet(addresses: &[IpNetwork], member: IpNetwork) -> Option<&IpNetwork> {
    addresses
        .iter()
        .find(|address| address.prefix() == member.prefix() && address.contains(member.ip()))
}

/// Returns the IPv4 addresses to delete and add again, so that the right address becomes each
/// subnet's primary. These are the addresses that precede the desired primary; the kernel cannot
/// reorder addresses in place. Empty if the set of IPv4 addresses does not change.
fn find_addresses_to_reorder(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    missing: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Vec<IpNetwork> {
    let [old_ipv4, new_ipv4] = [before, after]
        .map(|record| BTreeSet::from_iter(record.addresses.iter().filter(|ip| ip.is_ipv4())));
    if old_ipv4 == new_ipv4 {
        return Vec::new();
    }
    let Some(link) = netns_state.link(&after.owner.ifname) else {
        return Vec::new();
    };

    let current = netns_state.addresses_on_link(link.index).map(|address| address.ip);
    // The kernel appends new addresses, so this is the order that the link would end up with. The
    // first address of each subnet in `after` should be its primary.
    let resulting_order = Vec::from_iter(current.chain(missing.iter().copied()));
    let mut demoted = Vec::new();
    for (position, ip) in resulting_order.iter().enumerate() {
        let later_addresses = &resulting_order[position + 1..];
        let desired_primary = find_first_address_in_subnet(&after.addresses, *ip);
        let precedes_primary =
            desired_primary.is_some_and(|primary| later_addresses.contains(primary));
        if new_ipv4.contains(ip) && precedes_primary {
            demoted.push(*ip);
        }
    }
    demoted
}
