//! Chooses the [range](TenantSnatRange) of source addresses that tenants' packets have on the host,
//! and moves existing tenants to it. Until a range is chosen, the packets have the link-local
//! address of the router's uplink.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::{lookup, mesh};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, agent, links, tenant_snat_range};
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_host::nat_undo;
use netpipe_plan::HostOrRouterNetns;
use netpipe_plan::router::tenant_snat_range::{TenantSnatRange, is_tenant_router_address};
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{self, PacketSide};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_sys::route::{policy_routing, static_route};

/// The shortest prefix that is a route to a specific subnet. A shorter prefix is a default route,
/// or one half of a VPN's split default route.
const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

/// Returns whether the tenants' address range is needed, and has yet to be chosen. The choice is
/// postponed while an outdated agent runs, which would restore the link-local addresses.
pub(crate) fn needs_range_choice(ctx: &Context, managed_networks: &ManagedNetworks) -> bool {
    tenant_snat_range::read_saved(ctx).is_none()
        && managed_networks.nat_config().has_ipv4_tenant_uplinks()
        && !agent::is_agent_0_2_or_older_running(&ctx.state_dir)
}

/// Chooses and saves the tenants' address range if `needs_range_choice` is true, and returns
/// whether it did. The caller must hold the routes lock.
pub(crate) fn choose_and_store_range(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
) -> Result<bool> {
    if !needs_range_choice(ctx, managed_networks) {
        return Ok(false);
    }

    managed_networks.snat_range = choose_tenant_snat_range(ctx, managed_networks)?;
    // Existing tenants already have traffic, so add the routes and accept rules for their new
    // addresses before any table uses those addresses.
    if nat_undo::state_file_exists(ctx) {
        let mut changes = plan_missing_routes_to_snat_ips(ctx, managed_networks)?;
        changes.extend(super::forward_policy::plan_missing_iptables_accept_rules(
            &managed_networks.nat_config(),
        )?);
        ConvergePlan::from(changes).apply(ctx, None)?;
    }

    tenant_snat_range::save(ctx, managed_networks.snat_range)?;
    Ok(true)
}

/// Deletes the saved address range once no tenant has outbound access over IPv4. Keeps the range
/// while a router exists whose tenant has no network records.
pub(crate) fn release_range_if_unused(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<()> {
    let is_unused = tenant_snat_range::read_saved(ctx).is_some()
        && !managed_networks.nat_config().has_ipv4_tenant_uplinks();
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
    let (main, policy) = policy_routing::list_routes_and_rules(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    Ok(policy
        .routes
        .into_iter()
        .map(|entry| entry.route)
        .chain(main)
        .filter(|route| !is_tenant_router_address(route.gateway))
        .map(|route| route.destination)
        .filter(|destination| destination.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN)
        .collect())
}

/// Chooses an unused private range for the tenants' source addresses. Keeps the link-local range
/// instead if the administrator's rules depend on it, because with other addresses, tenants would
/// lose their outbound access or escape a rule that is meant to block them.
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

    // Simulate the firewall for both ranges: a rule may accept the link-local range as part of a
    // wider subnet, or through a set.
    let mut count_blocking_rules = |range| {
        managed_networks.snat_range = range;
        let mut collector = FirewallBlockerCollector::new(ctx).ok()?;
        for name in managed_networks.networks.keys() {
            crate::firewall_check::check_outbound_access(&mut collector, managed_networks, name)
                .ok()?;
        }
        Some(collector.blockers.len())
    };
    let private_is_blocked = nat_undo::state_file_exists(ctx)
        && count_blocking_rules(private) > count_blocking_rules(link_local);
    Ok(if private_is_blocked {
        link_local
    } else {
        private
    })
}

/// Returns the subnets and addresses that the host must still reach outside the tenants' range.
fn list_subnets_used_on_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<IpNetwork>> {
    let mut used = list_host_route_destinations(ctx)?;
    used.extend(
        links::list_addresses(host)?
            .iter()
            .map(|address| address.ip),
    );
    used.extend(UpstreamDnsConfig::read_nameserver_ips().map(IpNetwork::from));
    if ctx.fabric_overlay().is_some() {
        let hosts = mesh::read_fabric_hosts(ctx)?.0.into_values();
        used.extend(hosts.map(|(_, vtep)| IpNetwork::from(vtep.address)));
    }

    let host_networks = managed_networks
        .networks
        .values()
        .filter(|spec| spec.tenant.is_none());
    used.extend(host_networks.flat_map(|spec| &spec.subnets));
    Ok(used)
}

/// Returns whether an administrator's firewall or routing rule mentions the link-local range of the
/// tenants' uplinks. A rule for all link-local sources counts only if the host already had
/// netpipe's NAT, because such rules are often just meant to stop forged packets from outside.
fn admin_rules_use_link_local_range(ctx: &Context) -> Result<bool> {
    let range = names::uplink_supernet(IpFamily::V4);
    let was_used = nat_undo::state_file_exists(ctx);
    let all_link_local = IpAddr::from([169, 254, 0, 0]);
    let refers_to_range = |(side, ip): (PacketSide, IpAddr)| {
        let is_any_link_local_source = side == PacketSide::Source && ip == all_link_local;
        range.contains(ip) || (was_used && is_any_link_local_source)
    };

    let rules = policy_routing::list_rules_except_tenant_exits(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the routing rules".into())?;
    let endpoints = |rule: &RoutingRule| {
        [
            (PacketSide::Source, rule.from),
            (PacketSide::Destination, rule.to),
        ]
    };
    if rules
        .iter()
        .flat_map(endpoints)
        .filter_map(|(side, subnet)| Some((side, subnet?.ip())))
        .any(refers_to_range)
    {
        return Ok(true);
    }

    // If the firewall cannot be read, assume that it mentions the link-local range only on a host
    // that already had NAT.
    Ok(
        firewall::addresses_in_foreign_rules(firewall::IpFamily::V4)
            .map_or(was_used, |addresses| {
                addresses.into_iter().any(refers_to_range)
            }),
    )
}

/// Plans the host's missing routes to the addresses of tenants whose uplinks are up.
pub(crate) fn plan_missing_routes_to_snat_ips(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<PlannedChange>> {
    if !managed_networks.snat_range.is_private() {
        return Ok(Vec::new());
    }

    let mut host = ctx.open_host_netlink()?;
    let existing = static_route::list_proto_static(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let existing = BTreeSet::from_iter(existing.iter().map(|route| route.to));

    let mut changes = Vec::new();
    let addresses = links::list_addresses(&mut host)?;
    let link_by_address =
        BTreeMap::from_iter(addresses.iter().map(|address| (address.ip, address.link)));
    for number in managed_networks.tenants.values().copied() {
        let [host_address, _] = names::uplink_address_pair(number, IpFamily::V4);
        let route = managed_networks.snat_range.host_route_to_tenant(number);
        let Some(route_object @ NetnsConfigObject::Route(route)) = &route else {
            continue;
        };
        if existing.contains(&route.to) {
            continue;
        }

        // The route's gateway is only reachable once the uplink is up and has its address.
        let Some(index) = link_by_address.get(&host_address) else {
            continue;
        };
        let uplink = links::find(&mut host, &names::host_uplink_ifname(number))?;
        if uplink.is_some_and(|link| link.up && link.index == *index) {
            changes.push(PlannedChange::for_missing_object(
                &HostOrRouterNetns::Host,
                route_object,
            ));
        }
    }
    Ok(changes)
}
