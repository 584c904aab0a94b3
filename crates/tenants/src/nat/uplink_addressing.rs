//! Chooses the range of source addresses that tenants' packets have when they reach the host.
//!
//! Until then, a tenant has the link-local address of its uplink. A private range is better,
//! because the host's firewall rules for private addresses then apply to tenants too. But a host
//! keeps the link-local range if its administrator may have written rules for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::{lookup, mesh};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_host::nat_undo;
use netpipe_plan::RouterStepNetns;
use netpipe_plan::router::tenant_snat_range::{TenantSnatRange, is_tenant_router_address};
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{self, PacketSide};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{policy_routing, static_route};

/// The shortest prefix that is a route to a specific subnet. A shorter prefix is a default route,
/// or one half of a VPN's split default route.
const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

pub(crate) fn must_choose_tenant_snat_range(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> bool {
    tenant_snat_range::read_saved(ctx).is_none()
        && managed_networks.nat_config().has_ipv4_tenant_uplinks()
}

/// Chooses and saves the tenants' address range if `must_choose_tenant_snat_range` is true, and returns
/// whether it did. The caller must hold the routes lock.
pub(crate) fn choose_and_save_tenant_snat_range(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
) -> Result<bool> {
    if !must_choose_tenant_snat_range(ctx, managed_networks) {
        return Ok(false);
    }

    managed_networks.snat_range = choose_tenant_snat_range(ctx, managed_networks)?;
    // Existing tenants already have traffic, so add the routes and accept rules for their new
    // addresses before any table uses those addresses.
    if is_nat_set_up_on_host(ctx) {
        let mut changes = plan_missing_routes_to_snat_ips(ctx, managed_networks)?;
        changes.extend(super::forward_policy::plan_missing_iptables_accept_rules(
            &managed_networks.nat_config(),
        )?);
        ConvergePlan::from(changes).apply(ctx, None)?;
    }

    tenant_snat_range::save(ctx, managed_networks.snat_range)?;
    Ok(true)
}

/// Returns whether netpipe's NAT is set up on this host, as its undo state file shows. That file is
/// removed when NAT is taken down.
fn is_nat_set_up_on_host(ctx: &Context) -> bool {
    nat_undo::state_file_exists(ctx)
}

/// Deletes the saved address range once no tenant has outbound access over IPv4. Keeps the range
/// while a router exists whose tenant has no network records.
pub(crate) fn delete_saved_snat_range_if_unused(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<()> {
    let is_unused = tenant_snat_range::read_saved(ctx).is_some()
        && !managed_networks.nat_config().has_ipv4_tenant_uplinks();
    // A router whose tenant has no network records may still use the range.
    if is_unused
        && lookup::list_tenants_with_router(ctx)?
            .iter()
            .all(|tenant| managed_networks.tenants.contains_key(tenant))
    {
        tenant_snat_range::delete_saved(ctx)?;
    }
    Ok(())
}

/// Returns the destinations of the host's routes in all tables, except default routes and routes to
/// tenants.
pub fn list_host_route_destinations(ctx: &Context) -> Result<Vec<IpNetwork>> {
    let (main_table_routes, policy) =
        policy_routing::list_routes_and_rules(&mut ctx.open_host_netlink()?)
            .or_fail_with(|| "cannot read the host's routes".into())?;
    // `policy.routes` are the routes of the other tables, except `local`.
    Ok(policy
        .routes
        .into_iter()
        .map(|entry| entry.route)
        .chain(main_table_routes)
        .filter(|route| !is_tenant_router_address(route.gateway))
        .map(|route| route.destination)
        .filter(|destination| destination.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN)
        .collect())
}

/// Chooses the range for the tenants' source addresses. The first case that applies decides:
///
/// - One of the administrator's rules mentions the link-local range: keep that range.
/// - netpipe has not set up NAT on this host yet: take an unused private range.
/// - More firewall rules would block the tenants in the private range than in the link-local range:
///   keep the link-local range.
/// - Otherwise: take the private range.
///
/// The comparison of the firewall rules overwrites `managed_networks.snat_range`.
fn choose_tenant_snat_range(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
) -> Result<TenantSnatRange> {
    let link_local = TenantSnatRange::default();
    let mut host = ctx.open_host_netlink()?;
    if admin_rules_use_link_local_range(ctx)? {
        return Ok(link_local);
    }

    let used = list_subnets_used_on_host(ctx, &mut host, managed_networks)?;
    let private = TenantSnatRange::choose_unused(&used);

    if !is_nat_set_up_on_host(ctx) {
        return Ok(private);
    }

    // Simulate the firewall for both ranges: a rule may accept the link-local range as part of a
    // wider subnet, or through a set. A failed simulation, `None`, counts as the lowest number.
    let private_blockers = set_snat_range_and_count_blocking_rules(ctx, managed_networks, private);
    let link_local_blockers =
        set_snat_range_and_count_blocking_rules(ctx, managed_networks, link_local);
    Ok(if private_blockers > link_local_blockers { link_local } else { private })
}

/// Sets the range of `managed_networks` to `range`, and counts the firewall rules that then block
/// outbound access. Returns `None` if the firewall cannot be simulated.
fn set_snat_range_and_count_blocking_rules(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
    range: TenantSnatRange,
) -> Option<usize> {
    managed_networks.snat_range = range;
    let mut collector = FirewallBlockerCollector::new(ctx).ok()?;
    for name in managed_networks.networks.keys() {
        crate::firewall_check::collect_outbound_firewall_blockers(
            &mut collector,
            managed_networks,
            name,
        )
        .ok()?;
    }
    Some(collector.blockers.len())
}

/// Returns the subnets and addresses that the host must still reach outside the tenants' range.
fn list_subnets_used_on_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<IpNetwork>> {
    let mut used = list_host_route_destinations(ctx)?;
    used.extend(links::list_addresses(host)?.iter().map(|address| address.ip));
    used.extend(UpstreamDnsConfig::read_nameserver_ips().map(IpNetwork::from));
    if ctx.local_fabric_overlay_config().is_some() {
        let hosts = mesh::read_fabric_hosts(ctx)?.0.into_values();
        used.extend(hosts.map(|(_, vtep)| IpNetwork::from(vtep.address)));
    }

    // Add the networks that belong to no tenant. A tenant's own subnets do not count, because they
    // are behind its router.
    let host_networks = managed_networks.networks.values().filter(|spec| spec.tenant.is_none());
    used.extend(host_networks.flat_map(|spec| &spec.subnets));
    Ok(used)
}

/// Returns whether an administrator's firewall or routing rule mentions the link-local range of the
/// tenants' uplinks.
///
/// A rule for all link-local sources counts only if the host already had netpipe's NAT, because
/// such rules are often just meant to stop forged packets from outside.
fn admin_rules_use_link_local_range(ctx: &Context) -> Result<bool> {
    let range = names::uplink_supernet(IpFamily::V4);
    let had_nat = is_nat_set_up_on_host(ctx);
    // Addresses are compared without their prefix length, so `169.254.0.0` stands for
    // `169.254.0.0/16`.
    let all_link_local = IpAddr::from([169, 254, 0, 0]);
    let refers_to_range = |(side, ip): (PacketSide, IpAddr)| {
        let is_any_link_local_source = side == PacketSide::Source && ip == all_link_local;
        range.contains(ip) || (had_nat && is_any_link_local_source)
    };

    if list_addresses_in_routing_rules(ctx)?.into_iter().any(refers_to_range) {
        return Ok(true);
    }
    match firewall::addresses_in_foreign_rules(IpFamily::V4) {
        Ok(addresses) => Ok(addresses.into_iter().any(refers_to_range)),
        // Assume that an unreadable firewall mentions the range only on a host that had NAT.
        Err(_) => Ok(had_nat),
    }
}

fn list_addresses_in_routing_rules(ctx: &Context) -> Result<Vec<(PacketSide, IpAddr)>> {
    let rules = policy_routing::list_rules_except_tenant_exits(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the routing rules".into())?;

    let mut addresses = Vec::new();
    for rule in rules {
        addresses.extend(rule.from.map(|subnet| (PacketSide::Source, subnet.ip())));
        addresses.extend(rule.to.map(|subnet| (PacketSide::Destination, subnet.ip())));
    }
    Ok(addresses)
}

/// Plans the host's missing routes to the tenants' private source addresses, for the tenants whose
/// uplinks are up. The link-local range needs no such routes.
pub(crate) fn plan_missing_routes_to_snat_ips(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<PlannedChange>> {
    if !managed_networks.snat_range.is_private() {
        return Ok(Vec::new());
    }

    let mut host = ctx.open_host_netlink()?;
    let static_routes = static_route::list_proto_static(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let routed_destinations = BTreeSet::from_iter(static_routes.iter().map(|route| route.to));

    let mut changes = Vec::new();
    let addresses = links::list_addresses(&mut host)?;
    let link_by_address =
        BTreeMap::from_iter(addresses.iter().map(|address| (address.ip, address.link)));
    for tenant_number in managed_networks.tenants.values().copied() {
        let Some(route) = managed_networks.snat_range.host_route_to_tenant(tenant_number) else {
            continue;
        };
        let is_missing = matches!(&route, NetnsConfigObject::Route(route) if !routed_destinations.contains(&route.to));
        if is_missing && is_uplink_ready(&mut host, tenant_number, &link_by_address)? {
            changes.push(PlannedChange::change_adding_missing_netns_object(
                &RouterStepNetns::Host,
                &route,
            ));
        }
    }
    Ok(changes)
}

/// Returns whether a tenant's uplink is up and has the host's address, so that a route can lead
/// through it. `link_by_address` maps each of the host's addresses to its link's index.
fn is_uplink_ready(
    host: &mut NetlinkSocket,
    tenant_number: u16,
    link_by_address: &BTreeMap<IpNetwork, u32>,
) -> Result<bool> {
    let [host_address, _router_address] = names::uplink_address_pair(tenant_number, IpFamily::V4);
    let Some(index) = link_by_address.get(&host_address) else {
        return Ok(false);
    };
    let uplink = links::find(host, &names::host_uplink_ifname(tenant_number))?;
    Ok(uplink.is_some_and(|link| link.up && link.index == *index))
}
