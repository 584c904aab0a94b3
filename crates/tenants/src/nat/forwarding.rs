//! Enables IP forwarding on the host while NAT or a direct route needs it, and afterwards turns off
//! only what netpipe has turned on.
//!
//! Docker sets the FORWARD policy to DROP only if it finds `net.ipv4.ip_forward` off, so forwarding
//! is enabled on individual links instead. For IPv6, older kernels have only the global setting.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::rules::LinksForwardingOnlyForNat;
use crate::change_plan::PlannedChange;
use crate::managed_network::ManagedNetworks;
use crate::managed_network::nat::HostNatConfig;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::direct_route;
use netpipe_host::direct_route::forwarding::{ForwardingPlanner, RouteForwardingInputs};
use netpipe_host::nat_undo::NatUndoState;
use netpipe_plan::router::names;
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::forwarding::{DEFAULT_CONF_INTERFACE, global_sysctl_key, link_sysctl_key};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{link, sysctl};

const IPV4: bool = false;
const IPV6: bool = true;

/// Returns whether the sysctl `key` exists and is 0. A missing sysctl does not count as off.
fn is_sysctl_off(key: &str) -> bool {
    sysctl::get(key).is_some_and(|value| value == "0")
}

/// Returns whether the kernel has a forwarding sysctl for individual links in this IP family.
fn supports_per_link_forwarding(ipv6: bool) -> bool {
    sysctl::get(&link_sysctl_key(ipv6, DEFAULT_CONF_INTERFACE)).is_some()
}

/// Returns the links on which replies and clients' packets arrive.
///
/// Those are the links with an address of the IP family, and the links of default routes, whose
/// address may be on `lo`. Gateway addresses that netpipe added are ignored, because they may be
/// about to be removed.
fn list_links_needing_forwarding(
    host: &mut NetlinkSocket,
    ipv6: bool,
    undo_state: Option<&NatUndoState>,
) -> Result<BTreeSet<IfName>> {
    let (mut addresses, mut routes) = links::list_addresses_and_routes(host, ipv6)?;
    // A route's `link` is 0 if its output link is unknown, or if the route has several next hops.
    routes.retain(|route| route.is_default() && route.link != 0);

    let gateways: BTreeSet<_> =
        undo_state.iter().flat_map(|state| &state.addresses).map(|(_, ip)| ip).collect();
    addresses.retain(|address| !gateways.contains(&address.ip));

    let uplink_supernet = names::uplink_supernet(IpFamily::from_is_ipv6(ipv6));
    addresses.retain(|address| !address.link_scope && !uplink_supernet.contains(address.ip.ip()));

    let mut link_names = BTreeSet::new();
    let address_links = addresses.iter().map(|address| address.link);
    for index in BTreeSet::from_iter(address_links.chain(routes.iter().map(|route| route.link))) {
        let link = link::get_by_index(host, index)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        if let Some(link) = link
            && !link.is_loopback()
            && !names::is_host_member_ifname(&link.name)
            && let Ok(name) = link.name.parse()
        {
            link_names.insert(name);
        }
    }
    Ok(link_names)
}

/// Returns the forwarding sysctls that NAT needs to be on, each with its link.
pub(crate) fn required_forwarding_sysctls(
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: Option<&NatUndoState>,
) -> Result<BTreeMap<String, IfName>> {
    let mut needed = BTreeMap::new();
    for ipv6 in [IPV4, IPV6] {
        if !nat.needs_forwarding(ipv6) {
            continue;
        }
        let is_globally_on = !is_sysctl_off(global_sysctl_key(ipv6));
        // IPv6 needs no sysctls on links if it is forwarded globally already, or if this kernel has
        // only the global one, which `plan_global_ipv6_forwarding` sets.
        if ipv6 && (is_globally_on || !supports_per_link_forwarding(IPV6)) {
            continue;
        }

        let gateways = nat.gateways.iter().filter(|(.., ip)| ip.is_ipv6() == ipv6);
        let mut link_names: BTreeSet<_> = gateways.map(|(_, bridge, _)| bridge.clone()).collect();
        // If the global sysctl is on, another program has enabled forwarding, so leave the other
        // links as that program configured them.
        if !is_globally_on {
            link_names.extend(list_links_needing_forwarding(host, ipv6, undo_state)?);
        }
        needed.extend(
            link_names.into_iter().map(|link| (link_sysctl_key(ipv6, link.as_str()), link)),
        );
    }
    Ok(needed)
}

fn build_host_sysctl_write_steps(sysctl: Sysctl, value_before: &str) -> Vec<Step> {
    vec![Step::build_set_sysctl_step(NetnsSide::Host, sysctl, value_before)]
}

fn plan_sysctl_enable(key: &str) -> PlannedChange {
    let steps = build_host_sysctl_write_steps(Sysctl::new(key, "1"), "0");
    PlannedChange::new(format!("the sysctl `{key}` is not 1"), steps)
}

fn plan_sysctl_disable(key: &str) -> PlannedChange {
    let steps = build_host_sysctl_write_steps(Sysctl::new(key, "0"), "1");
    PlannedChange::new(format!("the sysctl `{key}` is 1, but no network needs it"), steps)
}

/// Plans to turn on the `needed` sysctls, and to turn off those that netpipe turned on earlier and
/// that neither NAT nor a direct route needs.
///
/// Only sysctls for which `may_turn_off` is true are turned off. Updates `undo_state` to match.
pub(crate) fn plan_sysctl_changes(
    ctx: &Context,
    needed: &BTreeMap<String, IfName>,
    undo_state: &mut NatUndoState,
    may_turn_off: impl Fn(&str) -> bool,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    // `route_sysctls` has the sysctls that direct routes need, each with whether it was off before
    // those routes.
    let route_sysctls = direct_route::list_forwarding_sysctls(ctx)?;

    for (key, link) in needed {
        let is_off = is_link_sysctl_off(key, link);
        if is_off {
            changes.push(plan_sysctl_enable(key));
        }
        // Also remember a sysctl that a direct route has turned on, so that NAT turns it off if NAT
        // is its last user.
        let is_enabled_by_route = route_sysctls.get(key) == Some(&true);
        if is_off || is_enabled_by_route {
            undo_state.enabled_sysctls.insert(key.clone(), link.clone());
        }
    }

    let is_obsolete = |key: &String, _: &mut IfName| {
        may_turn_off(key) && !needed.contains_key(key) && !route_sysctls.contains_key(key)
    };
    for (key, _) in undo_state.enabled_sysctls.extract_if(.., is_obsolete) {
        // Leave the sysctl on if another program, such as Docker, has turned forwarding on globally
        // since. That program relies on this link too.
        if !is_forced_by_global_forwarding(&key)
            && sysctl::get(&key).is_some_and(|value| value != "0")
        {
            changes.push(plan_sysctl_disable(&key));
        }
    }
    Ok(changes)
}

/// Returns whether the sysctl `key` of `link` is off. For a bridge that does not exist yet, reads
/// the default value, which the new bridge will inherit.
fn is_link_sysctl_off(key: &str, link: &IfName) -> bool {
    let value =
        sysctl::get(key).or_else(|| sysctl::get(&key.replace(&format!("/{link}/"), "/default/")));
    value.is_some_and(|value| value == "0")
}

fn is_forced_by_global_forwarding(key: &str) -> bool {
    key.starts_with("net/ipv4/")
        && key.ends_with("forwarding")
        && !is_sysctl_off(global_sysctl_key(IPV4))
}

/// Plans to turn forwarding back on for the tenants' uplinks, which lose it when the global sysctl
/// is turned off.
///
/// This is part of the NAT plan because comparing all routers at each change of the host's routing
/// would be too expensive.
pub(crate) fn plan_forwarding_on_tenant_uplinks(
    managed_networks: &ManagedNetworks,
) -> Vec<PlannedChange> {
    let mut keys = BTreeSet::new();
    for spec in managed_networks.networks.values().filter(|spec| spec.has_outbound_nat()) {
        if let Some(number) = managed_networks.tenant_number_of(spec) {
            let uplink = names::host_uplink_ifname(number);
            let families = spec.subnets.iter().map(IpNetwork::is_ipv6);
            keys.extend(families.map(|ipv6| link_sysctl_key(ipv6, uplink.as_str())));
        }
    }

    keys.iter().filter(|key| is_sysctl_off(key)).map(|key| plan_sysctl_enable(key)).collect()
}

/// Returns the links on which forwarding is enabled only because NAT needs it.
pub(crate) fn find_links_forwarding_only_for_nat(
    ctx: &Context,
    nat: &HostNatConfig,
    undo_state: &NatUndoState,
) -> Result<LinksForwardingOnlyForNat> {
    let mut nat_only = LinksForwardingOnlyForNat::default();
    let route_sysctls = direct_route::list_forwarding_sysctls(ctx)?;
    for (key, link) in &undo_state.enabled_sysctls {
        // `enabled_sysctls` also has keys such as `route_localnet`. A bridge with a NAT gateway and
        // a link that a direct route uses are meant to forward, so they are left out too.
        if key.ends_with("forwarding")
            && !nat.has_gateway_on_bridge(link)
            && !route_sysctls.contains_key(key)
        {
            let ipv6 = key.starts_with("net/ipv6/");
            let family = if ipv6 { IpFamily::V6 } else { IpFamily::V4 };
            nat_only.links.insert((link.clone(), family));
        }
    }

    if is_ipv6_forwarding_set_by_netpipe(undo_state) {
        // All links then forward IPv6 only for NAT, except those that direct routes use.
        let parse_link_name = |key: &String| {
            let rest = key.strip_prefix("net/ipv6/conf/")?;
            rest.split('/').next()?.parse().ok()
        };
        nat_only.all_ipv6_but = Some(route_sysctls.keys().filter_map(parse_link_name).collect());
    }
    Ok(nat_only)
}

/// Returns whether the global IPv6 forwarding sysctl is on only because netpipe set it.
///
/// Another program that sets the sysctl also turns on the default for new links, which netpipe
/// leaves unchanged.
fn is_ipv6_forwarding_set_by_netpipe(undo_state: &NatUndoState) -> bool {
    let default = format!("net/ipv6/conf/{DEFAULT_CONF_INTERFACE}/forwarding");
    let has_saved = |key: &str| undo_state.ipv6.iter().any(|saved| saved.key == key);
    // netpipe saves the default only if it was on beforehand, and then it says nothing about other
    // programs.
    has_saved(global_sysctl_key(IPV6)) && (has_saved(&default) || is_sysctl_off(&default))
}

/// Plans to turn global IPv6 forwarding on or off. Does nothing on Linux 6.17 and later, which can
/// enable IPv6 forwarding for individual links.
pub(crate) fn plan_global_ipv6_forwarding(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: &mut NatUndoState,
) -> Result<Option<PlannedChange>> {
    // There is nothing to do if NAT needs no IPv6 forwarding and has nothing to restore. Check the
    // kernel's support last: a lookup in `/proc/sys/net` gets slower with each network namespace on
    // the machine.
    let is_needed_by_nat = nat.needs_forwarding(IPV6);
    if (!is_needed_by_nat && undo_state.ipv6.is_empty()) || supports_per_link_forwarding(IPV6) {
        return Ok(None);
    }

    let ipv6_route =
        direct_route::list_readable_records(ctx)?.into_iter().find(|route| route.subnet.is_ipv6());
    if is_needed_by_nat && is_sysctl_off(global_sysctl_key(IPV6)) {
        return plan_global_ipv6_enable(host, undo_state).map(Some);
    }
    if !is_needed_by_nat && ipv6_route.is_none() {
        return plan_global_ipv6_disable(host, undo_state);
    }

    // Forwarding stays on. A direct route may have turned it on, so copy the original sysctl values
    // that the route has saved into NAT's undo state.
    if undo_state.ipv6.is_empty()
        && let Some(ipv6_route) = ipv6_route
    {
        undo_state.ipv6 = ipv6_route.saved;
    }
    Ok(None)
}

fn plan_global_ipv6_enable(
    host: &mut NetlinkSocket,
    undo_state: &mut NatUndoState,
) -> Result<PlannedChange> {
    let steps = run_ipv6_forwarding_planner(host, |planner| {
        undo_state.ipv6 = planner.sysctls_to_save();
        // The planner was made for direct routes. NAT has no route, so it passes a stand-in for the
        // route's link, and no saved values.
        planner.plan_enable(RouteForwardingInputs::new(DEFAULT_CONF_INTERFACE, &[]))
    })?;
    let description = "the host does not forward IPv6".into();
    Ok(PlannedChange::new(description, steps))
}

fn plan_global_ipv6_disable(
    host: &mut NetlinkSocket,
    undo_state: &mut NatUndoState,
) -> Result<Option<PlannedChange>> {
    let steps = run_ipv6_forwarding_planner(host, |planner| {
        let saved = std::mem::take(&mut undo_state.ipv6);
        // The final empty slice lists the other direct routes that still need forwarding: there are
        // none.
        planner.plan_disable(RouteForwardingInputs::new(DEFAULT_CONF_INTERFACE, &saved), &[])
    })?;
    let description = "the host forwards IPv6, but no network needs it".into();
    Ok((!steps.is_empty()).then(|| PlannedChange::new(description, steps)))
}

fn run_ipv6_forwarding_planner(
    host: &mut NetlinkSocket,
    plan: impl FnOnce(&ForwardingPlanner<'_>) -> Vec<Step>,
) -> Result<Vec<Step>> {
    let links = links::list(host)?;
    let addresses = links::list_addresses(host)?;
    Ok(plan(&ForwardingPlanner {
        ipv6: true,
        links: &links,
        addresses: &addresses,
        bridges: &[],
        read_sysctl: &sysctl::get,
    }))
}
