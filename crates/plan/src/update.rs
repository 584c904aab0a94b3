//! Plans how `netpipe attach --exact` changes a container's interface (an *attachment*) in place,
//! from the stored record `before` to `after`.
//!
//! The container keeps running, so its connections should survive. That takes care, because the
//! kernel ties addresses and routes together. Changing `10.0.0.5/24` to `10.0.0.7/24` adds the new
//! address first, since a link without an address loses its routes. The kernel would then delete
//! `10.0.0.7` along with `10.0.0.5`, the subnet's *primary* address, so `promote_secondaries` is
//! switched on meanwhile. Where an address or route must be missing for a moment, a temporary
//! *placeholder* carries its traffic.
//!
//! The plan has parts for the host (`host_side_update_steps`), for the router of a tenant's network
//! (`router_port_update_steps`), and for the container itself, the *target*
//! (`find_routes_to_delete_first` and `address_update_steps`). The last functions deal with
//! *displaced* routes and sysctls, which the attachment has replaced and must restore once it no
//! longer overrides them.
//!
//! The steps are correct for any state between the two records. The same plan therefore finishes an
//! interrupted change, and undoes a change if the records are swapped.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::placeholder_address::{self, PlaceholderAddressesAndRoutes};
use crate::port_security::{self, SecuredPort};
use crate::router::{NetnsConfigObject, desired_objects_for_container_port};
use crate::{
    HostOrRouterNetns, NetnsSide, RouteWithIfName, RouterStep, Step, default_routes, teardown,
};
use netpipe_base::Result;
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::router::RouterAttachPoint;
use netpipe_registry::record::{AttachmentRecord, SavedRoutesAndSysctls};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::route::Route;

/// Plans the host-side steps of an attachment change, which run before the steps in the target. If
/// `before` is `None`, the state of the port security filter is unknown, and the only step rewrites
/// that filter.
pub fn host_side_update_steps(
    before: Option<&AttachmentRecord>,
    after: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(port_security::write_nft_table_step(after, before));
    let Some(before) = before else {
        return Ok(steps);
    };

    // Port security is being switched off, so delete the filter that the port had.
    if !after.has_port_security() {
        steps.extend(SecuredPort::from_record(before).map(Step::UnsecurePort));
    }
    if let Some(port) = &after.host_ifname {
        if before.port_mtu() != after.port_mtu() {
            steps.push(Step::new_set_mtu(
                NetnsSide::Host,
                port,
                after.port_mtu(),
                before.port_mtu(),
            ));
        }
        // Set or clear each port flag that only one of the two records has.
        for &flag in before.bridge_flags.iter().chain(&after.bridge_flags) {
            let on = after.bridge_flags.contains(&flag);
            if flag.is_port_flag() && on != before.bridge_flags.contains(&flag) {
                let name = port.clone();
                steps.push(Step::SetFlag { name, flag, on });
            }
        }
    }

    // Delete the host's routes to the addresses that the container gives up.
    steps.extend(teardown::delete_host_route_steps(
        before,
        &find_freed_addresses(before, after),
    )?);
    Ok(steps)
}

/// Returns the static addresses of `before` that `after` does not have with any prefix length.
pub fn find_freed_addresses(before: &AttachmentRecord, after: &AttachmentRecord) -> Vec<IpNetwork> {
    let mut freed = before.addresses.clone();
    freed.retain(|old| after.all_addresses().all(|new| new.ip() != old.ip()));
    freed
}

/// The changes to a container's port on a router. They are split into the steps before and after
/// the update of the container's access lists, so that no address is ever reachable without its
/// list.
#[derive(Debug, Default)]
pub struct RouterPortUpdateSteps {
    pub before_lists: Vec<Step>,
    pub after_lists: Vec<Step>,
}

/// Plans changing the addresses, routes and MTU that the router has for a container's `port`.
pub fn router_port_update_steps(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    port: &IfName,
    router: &RouterAttachPoint,
) -> RouterPortUpdateSteps {
    let router_netns = HostOrRouterNetns::Router(router.netns.clone());
    // List what the router needs for the port under each record. The differences between the two
    // sets become the steps.
    let [old_objects, new_objects] = [before, after].map(|record| {
        let addresses = record.routed_addresses();
        let mut objects = desired_objects_for_container_port(
            port,
            &addresses,
            &router.addresses,
            router.bridge.as_ref(),
        );
        objects.insert(NetnsConfigObject::Mtu(port.clone(), record.mtu));
        objects
    });

    let mut steps = RouterPortUpdateSteps::default();
    // Whatever is new is added once the access lists cover it.
    for object in &new_objects - &old_objects {
        steps
            .after_lists
            .push(router_netns.wrap_step(RouterStep::Add(object)));
    }
    for object in &old_objects - &new_objects {
        // Delete a route to an old address before the access lists are updated, and an old gateway
        // address afterwards. Other old items, such as the MTU, are not deleted.
        let step_list = match object {
            NetnsConfigObject::Route(_) => &mut steps.before_lists,
            NetnsConfigObject::Address(..) => &mut steps.after_lists,
            _ => continue,
        };
        step_list.push(router_netns.wrap_step(RouterStep::Del(object)));
    }
    steps
}

/// Returns the default routes that netpipe sets for an attachment.
pub fn default_routes_from_record(record: &AttachmentRecord) -> Vec<Route> {
    if record.is_routed_by_docker() {
        return Vec::new();
    }
    let metrics = default_routes::metrics_for_attachment(record);
    let defaults = default_routes::list_in_attachment_record(record).into_iter();
    defaults
        .flat_map(|next_hop| next_hop.to_route(metrics))
        .collect()
}

fn main_table_routes_from_record(record: &AttachmentRecord) -> Vec<Route> {
    record
        .routes
        .iter()
        .filter(|spec| spec.table.is_none())
        .copied()
        .map(Route::from)
        .chain(default_routes_from_record(record))
        .collect()
}

/// Returns the link's routes that must be deleted before its old addresses, with gateway routes
/// first.
///
/// This includes the routes that the kernel would delete silently, so that an undo restores them.
/// It also includes routes whose gateway's subnet is removed, so that the kernel validates them
/// when they are added again.
pub fn find_routes_to_delete_first(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<RouteWithIfName> {
    let dev = &after.owner.ifname;
    let link_index = netns_state.link(dev).map(|link| link.index);
    let losses = LinkLosses::new(before, after);

    let mut stale = Vec::new();
    for route in &netns_state.routes {
        // Routes that the kernel derives from addresses come and go by themselves, and a route with
        // several next hops could not be added again.
        let can_delete_and_readd =
            Some(route.link) == link_index && !route.is_proto_kernel() && !route.multipath;
        if can_delete_and_readd && losses.affects(route) {
            stale.push(RouteWithIfName {
                dev: dev.clone(),
                route: route.clone(),
            });
        }
    }
    // `false` sorts first, so routes with a gateway go before the on-link routes that they may
    // depend on.
    stale.sort_by_key(|entry| entry.route.gateway.is_none());
    stale
}

/// A link's routes and addresses before and after a change, to find out what the link loses.
struct LinkLosses {
    old_routes: Vec<Route>,
    new_routes: Vec<Route>,
    old_addresses: Vec<IpNetwork>,
    new_addresses: Vec<IpNetwork>,
    freed_addresses: Vec<IpNetwork>,
}

impl LinkLosses {
    fn new(before: &AttachmentRecord, after: &AttachmentRecord) -> Self {
        Self {
            old_routes: main_table_routes_from_record(before),
            new_routes: main_table_routes_from_record(after),
            old_addresses: before.static_and_leased_addresses(),
            new_addresses: after.static_and_leased_addresses(),
            freed_addresses: find_freed_addresses(before, after),
        }
    }

    /// Returns whether the change drops `route`, or an address that it depends on. There are four
    /// cases:
    ///
    /// - The old record has the route, and the new one does not.
    /// - The route's gateway is left without a subnet, as `10.0.0.1` is when `10.0.0.5/24` becomes
    ///   `10.1.0.5/24`.
    /// - The route's preferred source is an address that goes away.
    /// - The link loses its last IPv4 address, and with it all its IPv4 routes.
    fn affects(&self, route: &Route) -> bool {
        let is_in = |routes: &[Route]| routes.iter().any(|entry| entry.is_same_as(route));
        let is_dropped = is_in(&self.old_routes) && !is_in(&self.new_routes);
        let loses_gateway = route
            .gateway
            .is_some_and(|gateway| self.loses_subnet_of(gateway));
        let loses_source = self
            .freed_addresses
            .iter()
            .any(|address| Some(address.ip()) == route.source);
        let loses_family =
            route.destination.is_ipv4() && self.loses_last_address(IpNetwork::is_ipv4);
        is_dropped || loses_gateway || loses_source || loses_family
    }

    fn loses_subnet_of(&self, ip: IpAddr) -> bool {
        self.loses_last_address(|address| address.contains(ip))
    }

    /// Returns whether the link has a matching address before the change, but none afterwards.
    fn loses_last_address(&self, matches: impl Fn(&IpNetwork) -> bool) -> bool {
        self.old_addresses.iter().any(&matches) && !self.new_addresses.iter().any(&matches)
    }
}

/// Returns the key of the `promote_secondaries` sysctl. If that is off, the kernel deletes all IPv4
/// addresses of a subnet with the primary one (`__inet_del_ifa` in net/ipv4/devinet.c).
pub fn promote_secondaries_sysctl_key(dev: &str) -> String {
    format!("net/ipv4/conf/{dev}/promote_secondaries")
}

/// The steps of an address change, in three groups that the caller runs at different times.
#[derive(Debug)]
pub struct AddressUpdateSteps {
    /// The steps that add placeholder addresses and routes. They run before any change to the
    /// link's routes.
    pub add_placeholders: Vec<Step>,
    /// The steps that change the real addresses.
    pub changes: Vec<Step>,
    /// The steps that delete the placeholders. They run after the last new route is added.
    pub delete_placeholders: Vec<Step>,
}

/// Plans adding the `missing` addresses and then deleting the old ones. The order matters, because
/// a link without an address loses its routes.
pub fn address_update_steps(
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
        steps = with_promotion_enabled(steps, dev, netns_state);
    }
    AddressUpdateSteps {
        add_placeholders,
        changes: steps,
        delete_placeholders,
    }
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
    /// The addresses to add.
    missing: &'a [IpNetwork],
    /// The old IPv6 addresses that get another prefix length. A link cannot have one IPv6 address
    /// twice, so these are deleted before they are added again.
    resized: Vec<IpNetwork>,
    /// The other old addresses, which are deleted after the additions.
    removed: Vec<IpNetwork>,
    /// The IPv4 addresses that are deleted and added again, so that another becomes the primary.
    demoted: Vec<IpNetwork>,
    /// The routes whose preferred source is a resized address.
    routes_losing_source: Vec<RouteWithIfName>,
}

impl<'a> AddressChanges<'a> {
    fn classify(
        before: &AttachmentRecord,
        after: &AttachmentRecord,
        missing: &'a [IpNetwork],
        netns_state: &NetnsSnapshot,
    ) -> Self {
        let dropped = before
            .addresses
            .iter()
            .filter(|ip| !after.addresses.contains(ip));
        // A dropped IPv6 address that comes back with another prefix length is resized, not
        // removed.
        let (resized, removed): (Vec<IpNetwork>, Vec<IpNetwork>) =
            dropped.partition(|ip| ip.is_ipv6() && missing.iter().any(|new| new.ip() == ip.ip()));

        let demoted = find_addresses_to_reorder(before, after, missing, netns_state);
        let routes_losing_source =
            find_routes_losing_source(&after.owner.ifname, &resized, netns_state);
        Self {
            missing,
            resized,
            removed,
            demoted,
            routes_losing_source,
        }
    }

    /// Collects placeholders for the addresses and routes that are missing for a moment.
    fn plan_placeholders(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
        netns_state: &NetnsSnapshot,
    ) -> PlaceholderAddressesAndRoutes {
        let dev = &after.owner.ifname;
        let mut placeholders = PlaceholderAddressesAndRoutes::default();
        for route in &self.routes_losing_source {
            placeholders.include_route(&route.dev, route.route.clone());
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
                placeholders.include_address(dev, address);
            }
        }
        placeholders
    }

    /// Plans changing the addresses. The routes that would lose their source are deleted first, and
    /// added again last.
    fn to_steps(&self, dev: &IfName) -> Vec<Step> {
        let add_step = |ip: &IpNetwork| Step::new_add_address(NetnsSide::Target, dev, *ip);
        let delete_step = |ip: &IpNetwork| Step::new_delete_address(NetnsSide::Target, dev, *ip);

        let mut steps = Vec::from_iter(
            self.routes_losing_source
                .iter()
                .cloned()
                .map(Step::DelRoute),
        );
        steps.extend(self.resized.iter().map(delete_step));
        steps.extend(self.missing.iter().map(add_step));
        steps.extend(self.removed.iter().map(delete_step));
        // An address that is added again goes to the end of the kernel's list, behind the new
        // primary.
        for ip in &self.demoted {
            steps.extend([delete_step(ip), add_step(ip)]);
        }
        steps.extend(
            self.routes_losing_source
                .iter()
                .cloned()
                .map(Step::AddRoute),
        );
        steps
    }

    fn deletes_ipv4(&self) -> bool {
        self.removed
            .iter()
            .chain(&self.demoted)
            .any(IpNetwork::is_ipv4)
    }
}

/// Turns `promote_secondaries` on for the duration of `steps`, if it is off.
fn with_promotion_enabled(
    steps: Vec<Step>,
    dev: &IfName,
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let key = promote_secondaries_sysctl_key(dev.as_str());
    let is_promotion_off = netns_state
        .sysctls
        .get(&key)
        .is_some_and(|value| value == "0");
    if !is_promotion_off {
        return steps;
    }

    let enable = Step::new_set_sysctl(NetnsSide::Target, Sysctl::new(key, "1"), "0");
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
) -> Vec<RouteWithIfName> {
    let changed_link_index = netns_state.link(dev).map(|link| link.index);
    let has_placeholder = placeholder_address::can_hold_ipv6_on_loopback(dev, netns_state);

    let mut routes = Vec::new();
    for route in &netns_state.routes {
        let has_resized_source = resized
            .iter()
            .any(|address| Some(address.ip()) == route.source);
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
            routes.push(RouteWithIfName {
                dev,
                route: route.clone(),
            });
        }
    }
    routes
}

/// Adds temporary addresses and routes that keep an IPv6 subnet reachable while its prefix length
/// changes. They cover the narrower of the old and new subnet, and the more specific routes within
/// it.
fn plan_ipv6_prefix_change_placeholder(
    placeholders: &mut PlaceholderAddressesAndRoutes,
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

    placeholders.include_address(dev, narrower_subnet);
    for route in main_table_routes_from_record(record) {
        let is_within = route.destination.prefix() > narrower_subnet.prefix()
            && narrower_subnet.contains(route.destination.ip());
        // A route through a gateway is included only if that gateway is in the narrower subnet too.
        if is_within && route.gateway.is_none_or(|ip| narrower_subnet.contains(ip)) {
            placeholders.include_route(dev, route);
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

    let current = netns_state
        .addresses_on_link(link.index)
        .map(|address| address.ip);
    // The kernel appends new addresses, so this is the order that the link would end up with. The
    // first address of each subnet in `after` should be its primary.
    let resulting_order = Vec::from_iter(current.chain(missing.iter().copied()));
    let mut demoted = Vec::new();
    for (position, ip) in resulting_order.iter().enumerate() {
        let later_addresses = &resulting_order[position + 1..];
        let desired_primary = find_first_address_in_subnet(&after.addresses, *ip);
        let precedes_primary =
            desired_primary.is_some_and(|primary| later_addresses.contains(primary));
        // An address that stays, but would come before the desired primary, has to move behind it.
        if new_ipv4.contains(ip) && precedes_primary {
            demoted.push(*ip);
        }
    }
    demoted
}

/// Returns the saved routes and sysctls that stay saved when an attachment changes from `before` to
/// `after`. Leaves out those that `before` overrode but `after` does not, because they must be
/// restored now.
pub fn routes_and_sysctls_still_displaced(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> SavedRoutesAndSysctls {
    let mut saved = before.saved.clone();
    // Drop a saved route if a default route of `before` replaced it and none of `after` does. Any
    // other saved route stays, such as one that a DHCP lease's default route has replaced.
    saved.routes.retain(|saved_route| {
        let is_released =
            displaces(before, &saved_route.route) && !displaces(after, &saved_route.route);
        !is_released
    });
    // Keep a saved sysctl unless `before` set it and `after` does not.
    saved.sysctls.retain(|setting| {
        let is_released = before.required_sysctl_value(&setting.key).is_some()
            && after.required_sysctl_value(&setting.key).is_none();
        !is_released
    });
    saved
}

/// Returns whether a default route of `record` takes the place of `other`. It replaces a route with
/// the same metric, and unless the user requested a metric, also one that would take precedence.
fn displaces(record: &AttachmentRecord, other: &Route) -> bool {
    default_routes_from_record(record).iter().any(|own_route| {
        let must_outrank_other = record.metric.is_none() && other.metric < own_route.metric;
        own_route.destination == other.destination
            && (own_route.metric == other.metric || must_outrank_other)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_sys::addr::InterfaceAddress;
    use netpipe_sys::link::Link;

    fn build_record(addresses: &str) -> AttachmentRecord {
        let text = r#"{"version":1,"host":"h","target":"db","ifname":"eth1","state":"active","boot_id":"b",
            "netns_cookie":1,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:02","mtu":1500}"#;
        let mut record: AttachmentRecord = serde_json::from_str(text).unwrap();
        record.addresses = addresses
            .split(' ')
            .map(|address| address.parse().unwrap())
            .collect();
        record
    }

    fn build_netns_snapshot(record: &AttachmentRecord) -> NetnsSnapshot {
        let links = [(1, "lo"), (2, "eth1")].map(|(index, name)| Link {
            index,
            name: name.into(),
            up: true,
            carrier: true,
            ..Link::default()
        });
        let addresses = record.addresses.iter().map(|&ip| InterfaceAddress {
            link: 2,
            ip,
            tentative: false,
            duplicate: false,
            prefix_route: true,
            link_scope: false,
            temporary: false,
            lifetimes: (u32::MAX, u32::MAX),
        });
        NetnsSnapshot {
            links: links.into(),
            addresses: addresses.collect(),
            ..NetnsSnapshot::default()
        }
    }

    #[test]
    fn only_an_address_that_the_kernel_rebuilds_gets_a_stand_in() {
        for (old, new, expected) in [
            ("10.0.0.5/24", "10.0.0.7/24", ""),
            ("10.0.0.5/24", "10.0.0.5/23", ""),
            ("10.0.0.5/24 10.0.0.7/24", "10.0.0.5/24", ""),
            (
                "10.0.0.5/24 10.0.0.7/24",
                "10.0.0.7/24",
                "eth1 10.0.0.7, 10.0.0.0/24",
            ),
            (
                "10.0.0.5/24",
                "10.0.0.7/24 10.0.0.5/24",
                "eth1 10.0.0.5, 10.0.0.0/24",
            ),
            ("fd00::5/64", "fd00::5/60", "lo fd00::5, fd00::/64"),
            ("fd00::5/60", "fd00::5/64", "lo fd00::5, fd00::/64"),
        ] {
            let [before, after] = [old, new].map(build_record);
            let mut missing = after.addresses.clone();
            missing.retain(|ip| !before.addresses.contains(ip));

            let steps =
                address_update_steps(&before, &after, &missing, &build_netns_snapshot(&before));
            let added = Vec::from_iter(steps.add_placeholders.iter().map(|step| match step {
                Step::AddStandIn { dev, ip } => format!("{dev} {ip}"),
                Step::AddRoute(route) => route.route.destination.to_string(),
                other => panic!("{other:?}"),
            }));
            assert_eq!(added.join(", "), expected, "{old} to {new}");
            assert_eq!(steps.delete_placeholders.len(), added.len());
        }
    }

    #[test]
    fn a_foreign_route_is_stale_only_if_it_loses_its_gateway_or_source() {
        let before = build_record("10.0.0.5/24");
        let mut netns_state = build_netns_snapshot(&before);
        let route = Route::new(
            "10.7.0.0/24".parse().unwrap(),
            "10.0.0.1".parse().ok(),
            2,
            None,
        );
        netns_state.routes.push(route.clone());
        netns_state.routes.push(Route {
            source: "10.0.0.5".parse().ok(),
            metric: 1,
            ..route
        });

        for (new, count) in [("10.0.0.5/23", 0), ("10.0.0.7/24", 1), ("10.1.0.5/24", 2)] {
            assert_eq!(
                find_routes_to_delete_first(&before, &build_record(new), &netns_state).len(),
                count,
                "{new}"
            );
        }
    }

    #[test]
    fn a_displaced_default_route_returns_when_the_gateway_goes() {
        let mut before = build_record("10.0.0.5/24");
        before.gateways.push("10.0.0.1".parse().unwrap());
        before.saved.routes.push(RouteWithIfName {
            dev: IfName::eth_numbered(0),
            route: Route::new("0.0.0.0/0".parse().unwrap(), None, 3, None),
        });

        assert_eq!(
            routes_and_sysctls_still_displaced(&before, &before),
            before.saved
        );
        assert_eq!(
            routes_and_sysctls_still_displaced(&before, &build_record("10.0.0.5/24")),
            SavedRoutesAndSysctls::default()
        );
    }
}
