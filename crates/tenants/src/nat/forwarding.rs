//! Enables IP forwarding on the host while NAT needs it, and disables it afterwards.
//!
//! netpipe leaves the global IPv4 forwarding sysctl to the container engines, because Docker sets
//! the FORWARD policy to DROP only if it finds that sysctl off. So forwarding is enabled on
//! individual links, and the host's NAT table stops those links from routing other traffic. IPv6
//! forwarding is enabled globally on kernels that cannot enable it per link.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::rules::LinksForwardingOnlyForNat;
use crate::change_plan::PlannedChange;
use crate::managed_network::ManagedNetworks;
use crate::managed_network::nat::HostNatConfig;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::direct_route;
use netpipe_host::direct_route::forwarding::{ForwardingPlanner, RouteUplinkAndSavedSysctls};
use netpipe_host::nat_undo::NatUndoState;
use netpipe_plan::router::names;
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::forwarding::{DEFAULT_CONF_INTERFACE, global_sysctl_key, link_sysctl_key};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{link, sysctl};

fn is_sysctl_off(key: &str) -> bool {
    sysctl::get(key).is_some_and(|value| value == "0")
}

fn supports_per_link_forwarding(ipv6: bool) -> bool {
    sysctl::get(&link_sysctl_key(ipv6, DEFAULT_CONF_INTERFACE)).is_some()
}

/// Returns the links on which replies and clients' packets arrive: links with an address of the IP
/// family, and links of default routes, whose address may be on `lo`. Gateway addresses that
/// netpipe added are ignored, because they may be about to be removed.
fn list_links_needing_forwarding(
    host: &mut NetlinkSocket,
    ipv6: bool,
    undo_state: Option<&NatUndoState>,
) -> Result<BTreeSet<IfName>> {
    let (mut addresses, mut routes) = links::list_addresses_and_routes(host, ipv6)?;
    routes.retain(|route| route.is_default() && route.link != 0);

    let gateways: BTreeSet<_> = undo_state
        .iter()
        .flat_map(|state| &state.addresses)
        .map(|(_, ip)| ip)
        .collect();
    addresses.retain(|address| !gateways.contains(&address.ip));
    let uplinks = names::uplink_supernet(IpFamily::from_is_ipv6(ipv6));
    addresses.retain(|address| !address.link_scope && !uplinks.contains(address.ip.ip()));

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
    for ipv6 in [false, true]
        .into_iter()
        .filter(|ipv6| nat.needs_forwarding(*ipv6))
    {
        let is_globally_on = !is_sysctl_off(global_sysctl_key(ipv6));
        if ipv6 && (is_globally_on || !supports_per_link_forwarding(true)) {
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
            link_names
                .into_iter()
                .map(|link| (link_sysctl_key(ipv6, link.as_str()), link)),
        );
    }
    Ok(needed)
}

fn sysctl_write_steps(key: &str, value: &str, before: &str) -> Vec<Step> {
    vec![Step::new_set_sysctl(
        NetnsSide::Host,
        Sysctl::new(key, value),
        before,
    )]
}

fn plan_sysctl_enable(key: &str) -> PlannedChange {
    PlannedChange::new(
        format!("the sysctl `{key}` is not 1"),
        sysctl_write_steps(key, "1", "0"),
    )
}

/// Plans to turn on the `needed` sysctls, and to turn off those that netpipe turned on earlier and
/// that neither NAT nor a direct route needs. Only sysctls for which `may_turn_off` is true are
/// turned off. Updates `undo_state` to match.
pub(crate) fn plan_sysctl_changes(
    ctx: &Context,
    needed: &BTreeMap<String, IfName>,
    undo_state: &mut NatUndoState,
    may_turn_off: impl Fn(&str) -> bool,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    let route_sysctls = direct_route::list_forwarding_sysctls(ctx)?;

    for (key, link) in needed {
        if route_sysctls.get(key) == Some(&true) {
            undo_state.enabled_sysctls.insert(key.clone(), link.clone());
        }
        // If the bridge does not exist yet, read the sysctl's default value, which the new bridge
        // will inherit.
        let value = sysctl::get(key)
            .or_else(|| sysctl::get(&key.replace(&format!("/{link}/"), "/default/")));
        if value.is_some_and(|value| value == "0") {
            undo_state.enabled_sysctls.insert(key.clone(), link.clone());
            changes.push(plan_sysctl_enable(key));
        }
    }

    let is_obsolete = |key: &String, _: &mut IfName| {
        may_turn_off(key) && !needed.contains_key(key) && !route_sysctls.contains_key(key)
    };
    for (key, _) in undo_state.enabled_sysctls.extract_if(.., is_obsolete) {
        let is_forced_by_global = key.starts_with("net/ipv4/")
            && key.ends_with("forwarding")
            && !is_sysctl_off(global_sysctl_key(false));
        if !is_forced_by_global && sysctl::get(&key).is_some_and(|value| value != "0") {
            changes.push(PlannedChange::new(
                format!("the sysctl `{key}` is 1, but no network needs it"),
                sysctl_write_steps(&key, "0", "1"),
            ));
        }
    }
    Ok(changes)
}

/// Plans to turn forwarding back on for the tenants' uplinks, which lose it when the global sysctl
/// is turned off. This is part of the NAT plan because comparing all routers at each change of the
/// host's routing would be too expensive.
pub(crate) fn plan_forwarding_on_tenant_uplinks(
    managed_networks: &ManagedNetworks,
) -> Vec<PlannedChange> {
    let mut keys = BTreeSet::new();
    for spec in managed_networks
        .networks
        .values()
        .filter(|spec| spec.has_outbound_nat())
    {
        if let Some(number) = managed_networks.tenant_number_of(spec) {
            let uplink = names::host_uplink_ifname(number);
            let families = spec.subnets.iter().map(IpNetwork::is_ipv6);
            keys.extend(families.map(|ipv6| link_sysctl_key(ipv6, uplink.as_str())));
        }
    }

    keys.iter()
        .filter(|key| is_sysctl_off(key))
        .map(|key| plan_sysctl_enable(key))
        .collect()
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
        let parse_link_name = |key: &String| {
            let rest = key.strip_prefix("net/ipv6/conf/")?;
            rest.split('/').next()?.parse().ok()
        };
        nat_only.all_ipv6_but = Some(route_sysctls.keys().filter_map(parse_link_name).collect());
    }
    Ok(nat_only)
}

/// Returns whether the global IPv6 forwarding sysctl is on only because netpipe set it. Another
/// program that sets the sysctl also turns on the default for new links, which netpipe leaves
/// unchanged.
fn is_ipv6_forwarding_set_by_netpipe(undo_state: &NatUndoState) -> bool {
    let default = format!("net/ipv6/conf/{DEFAULT_CONF_INTERFACE}/forwarding");
    let has_saved = |key: &str| undo_state.ipv6.iter().any(|saved| saved.key == key);
    has_saved(global_sysctl_key(true)) && (has_saved(&default) || is_sysctl_off(&default))
}

/// Plans to turn global IPv6 forwarding on or off. Does nothing on Linux 6.17 and later, which can
/// enable IPv6 forwarding for individual links.
pub(crate) fn plan_global_ipv6_forwarding(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    undo_state: &mut NatUndoState,
) -> Result<Option<PlannedChange>> {
    // Check the kernel's support last: a lookup in /proc/sys/net gets slower with each network
    // namespace on the machine.
    if (!nat.needs_forwarding(true) && undo_state.ipv6.is_empty())
        || supports_per_link_forwarding(true)
    {
        return Ok(None);
    }

    let ipv6_route = direct_route::list_readable_records(ctx)?
        .into_iter()
        .find(|ipv6_route| ipv6_route.subnet.is_ipv6());
    let needs_forwarding = nat.needs_forwarding(true);
    let turns_on = needs_forwarding && is_sysctl_off(global_sysctl_key(true));
    let must_stay_on = needs_forwarding || ipv6_route.is_some();
    if !turns_on && must_stay_on {
        // One of netpipe's direct routes between hosts may have turned forwarding on. Copy the
        // original sysctl values that it saved into NAT's undo state.
        if undo_state.ipv6.is_empty()
            && let Some(ipv6_route) = ipv6_route
        {
            undo_state.ipv6 = ipv6_route.saved;
        }
        return Ok(None);
    }

    let links = links::list(host)?;
    let addresses = links::list_addresses(host)?;
    let forwarding = ForwardingPlanner {
        ipv6: true,
        links: &links,
        addresses: &addresses,
        bridges: &[],
        read_sysctl: &sysctl::get,
    };

    if turns_on {
        undo_state.ipv6 = forwarding.sysctls_to_save();
        let description = "the host does not forward IPv6".into();
        let steps =
            forwarding.plan_enable(RouteUplinkAndSavedSysctls::new(DEFAULT_CONF_INTERFACE, &[]));
        return Ok(Some(PlannedChange::new(description, steps)));
    }

    let saved = std::mem::take(&mut undo_state.ipv6);
    let steps = forwarding.plan_disable(
        RouteUplinkAndSavedSysctls::new(DEFAULT_CONF_INTERFACE, &saved),
        &[],
    );
    let description = "the host forwards IPv6, but no network needs it".into();
    Ok((!steps.is_empty()).then(|| PlannedChange::new(description, steps)))
}
