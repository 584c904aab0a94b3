//! Has the host forward for NAT, and no longer afterwards.
//!
//! As for direct routes, the global switch is left to the engines: Docker makes FORWARD's policy DROP only if
//! it finds that off. So single links are opened, and the host's table keeps them from routing for others.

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

/// The links by which answers and clients arrive: those with an address of the family, and those of default
/// routes, whose address may be on `lo`. A gateway that is only lent does not count, for it may be about to go.
fn list_links_needing_forwarding(
    host: &mut NetlinkSocket,
    ipv6: bool,
    lent: Option<&NatUndoState>,
) -> Result<BTreeSet<IfName>> {
    let (mut held, mut routes) = links::list_addresses_and_routes(host, ipv6)?;
    routes.retain(|route| route.is_default() && route.link != 0);
    let gateways = lent.iter().flat_map(|lent| &lent.addresses);
    let gateways: BTreeSet<_> = gateways.map(|(_, ip)| ip).collect();
    held.retain(|address| !gateways.contains(&address.ip));
    let uplinks = names::uplink_supernet(ipv6);
    held.retain(|address| !address.link_scope && !uplinks.contains(address.ip.ip()));
    let mut found = BTreeSet::new();
    let held = held.iter().map(|address| address.link);
    for index in BTreeSet::from_iter(held.chain(routes.iter().map(|route| route.link))) {
        let link = link::get_by_index(host, index)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        found.extend(
            link.filter(|link| !link.is_loopback() && !names::is_host_member_ifname(&link.name))
                .and_then(|link| link.name.parse().ok()),
        );
    }
    Ok(found)
}

/// The switches that NAT needs to be on, each with its link.
pub(crate) fn required_forwarding_sysctls(
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    lent: Option<&NatUndoState>,
) -> Result<BTreeMap<String, IfName>> {
    let mut needed = BTreeMap::new();
    for ipv6 in [false, true]
        .into_iter()
        .filter(|ipv6| nat.needs_forwarding(*ipv6))
    {
        let is_global = !is_sysctl_off(global_sysctl_key(ipv6));
        if ipv6 && (is_global || !supports_per_link_forwarding(true)) {
            continue;
        }
        let own = nat.gateways.iter().filter(|(.., ip)| ip.is_ipv6() == ipv6);
        let mut all: BTreeSet<_> = own.map(|(_, bridge, _)| bridge.clone()).collect();
        // Whoever has set the global switch has decided about the other links.
        if !is_global {
            all.extend(list_links_needing_forwarding(host, ipv6, lent)?);
        }
        needed.extend(
            all.into_iter()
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

/// Turns on the `needed` switches, and off those that were only lent. Of the latter, only the ones that
/// `is_meant` picks are looked at.
pub(crate) fn plan_sysctl_changes(
    ctx: &Context,
    needed: &BTreeMap<String, IfName>,
    lent: &mut NatUndoState,
    is_meant: impl Fn(&str) -> bool,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    let of_routes = direct_route::list_forwarding_sysctls(ctx)?;
    for (key, link) in needed {
        if of_routes.get(key) == Some(&true) {
            lent.switches.insert(key.clone(), link.clone());
        }
        // A bridge that is yet to be made will have the default.
        let now = sysctl::get(key)
            .or_else(|| sysctl::get(&key.replace(&format!("/{link}/"), "/default/")));
        if now.is_some_and(|now| now == "0") {
            lent.switches.insert(key.clone(), link.clone());
            changes.push(plan_sysctl_enable(key));
        }
    }
    let is_over = |key: &String, _: &mut IfName| {
        is_meant(key) && !needed.contains_key(key) && !of_routes.contains_key(key)
    };
    for (key, _) in lent.switches.extract_if(.., is_over) {
        let is_others = key.starts_with("net/ipv4/")
            && key.ends_with("forwarding")
            && !is_sysctl_off(global_sysctl_key(false));
        if !is_others && sysctl::get(&key).is_some_and(|now| now != "0") {
            changes.push(PlannedChange::new(
                format!("the sysctl `{key}` is 1 for nothing"),
                sysctl_write_steps(&key, "0", "1"),
            ));
        }
    }
    Ok(changes)
}

/// Turns the uplinks' switches on again. Whoever turns the global one off turns them off too, and routers do not
/// follow the host's routing: each change of it would have all of them compared.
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
    let off = keys.iter().filter(|key| is_sysctl_off(key));
    off.map(|key| plan_sysctl_enable(key)).collect()
}

/// What the host forwards only for NAT.
pub(crate) fn find_links_forwarding_only_for_nat(
    ctx: &Context,
    nat: &HostNatConfig,
    lent: &NatUndoState,
) -> Result<LinksForwardingOnlyForNat> {
    let mut opened = LinksForwardingOnlyForNat::default();
    let of_routes = direct_route::list_forwarding_sysctls(ctx)?;
    for (key, link) in &lent.switches {
        if key.ends_with("forwarding")
            && !nat.has_gateway_on_bridge(link)
            && !of_routes.contains_key(key)
        {
            let ipv6 = key.starts_with("net/ipv6/");
            let family = if ipv6 { IpFamily::V6 } else { IpFamily::V4 };
            opened.links.insert((link.clone(), family));
        }
    }
    if is_ipv6_forwarding_set_by_netpipe(lent) {
        let link = |key: &String| {
            let rest = key.strip_prefix("net/ipv6/conf/")?;
            rest.split('/').next()?.parse().ok()
        };
        opened.all_ipv6_but = Some(of_routes.keys().filter_map(link).collect());
    }
    Ok(opened)
}

/// Whether IPv6's global switch is on for netpipe alone. Whoever writes it again also turns on the default for new
/// links, which netpipe leaves as it was.
fn is_ipv6_forwarding_set_by_netpipe(lent: &NatUndoState) -> bool {
    let default = format!("net/ipv6/conf/{DEFAULT_CONF_INTERFACE}/forwarding");
    let has_saved = |key: &str| lent.ipv6.iter().any(|saved| saved.key == key);
    has_saved(global_sysctl_key(true)) && (has_saved(&default) || is_sysctl_off(&default))
}

/// IPv6 on a kernel before 6.17, which has only the global switch.
pub(crate) fn plan_global_ipv6_forwarding(
    ctx: &Context,
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    lent: &mut NatUndoState,
) -> Result<Option<PlannedChange>> {
    // A lookup in /proc/sys/net takes longer with each namespace of the machine, so it comes last.
    if (!nat.needs_forwarding(true) && lent.ipv6.is_empty()) || supports_per_link_forwarding(true) {
        return Ok(None);
    }
    let mut routes = direct_route::list_readable_records(ctx)?.into_iter();
    let route = routes.find(|route| route.subnet.is_ipv6());
    let turns_on = nat.needs_forwarding(true) && is_sysctl_off(global_sysctl_key(true));
    if !turns_on && (nat.needs_forwarding(true) || route.is_some()) {
        // The route may have turned it on.
        if let Some(route) = route.filter(|_| lent.ipv6.is_empty()) {
            lent.ipv6 = route.saved;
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
        get: &sysctl::get,
    };
    if turns_on {
        lent.ipv6 = forwarding.sysctls_to_save();
        let line = "the host does not forward IPv6".into();
        let steps =
            forwarding.plan_enable(RouteUplinkAndSavedSysctls::new(DEFAULT_CONF_INTERFACE, &[]));
        return Ok(Some(PlannedChange::new(line, steps)));
    }
    let saved = std::mem::take(&mut lent.ipv6);
    let steps = forwarding.plan_disable(
        RouteUplinkAndSavedSysctls::new(DEFAULT_CONF_INTERFACE, &saved),
        &[],
    );
    let line = "the host forwards IPv6 for nothing".into();
    Ok((!steps.is_empty()).then(|| PlannedChange::new(line, steps)))
}
