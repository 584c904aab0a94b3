//! Chooses the [range](TenantSnatRange) in which the host sees its tenants, and moves existing tenants there.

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
use netpipe_sys::firewall::{self, PacketSide};
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_sys::route::{policy_routing, static_route};

/// A shorter prefix is a default route, or a VPN's half of one.
const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

/// An outdated agent would restore the link-local addresses, so the choice waits for its end.
pub(crate) fn needs_range_choice(ctx: &Context, managed_networks: &ManagedNetworks) -> bool {
    tenant_snat_range::read_saved(ctx).is_none()
        && managed_networks.nat_config().has_ipv4_tenant_uplinks()
        && !agent::is_agent_0_2_or_older_running(&ctx.state_dir)
}

/// Chooses the range if that is due, and returns whether it was. The caller has the lock of the routes.
pub(crate) fn choose_and_store_range(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
) -> Result<bool> {
    if !needs_range_choice(ctx, managed_networks) {
        return Ok(false);
    }
    managed_networks.uplinks = choose_tenant_snat_range(ctx, managed_networks)?;
    // Tenants that have traffic already need the way to their new addresses before any table names those.
    if nat_undo::state_file_exists(ctx) {
        let mut changes = plan_missing_routes_to_snat_ips(ctx, managed_networks)?;
        changes.extend(super::forward_policy::plan_missing_iptables_accept_rules(
            &managed_networks.nat_config(),
        )?);
        ConvergePlan::from(changes).apply(ctx, None)?;
    }
    tenant_snat_range::save(ctx, managed_networks.uplinks)?;
    Ok(true)
}

/// Forgets the range after the host's last tenant.
pub(crate) fn release_range_if_unused(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<()> {
    let is_unused = tenant_snat_range::read_saved(ctx).is_some()
        && !managed_networks.nat_config().has_ipv4_tenant_uplinks();
    if is_unused
        && lookup::list_tenants_with_router(ctx)?
            .iter()
            .all(|it| managed_networks.tenants.contains_key(it))
    {
        tenant_snat_range::delete_saved(ctx)?;
    }
    Ok(())
}

/// The destinations of the host's routes in all tables, except for default routes and those to tenants.
pub fn list_host_route_destinations(ctx: &Context) -> Result<Vec<IpNetwork>> {
    let all = policy_routing::list_routes_and_rules(&mut ctx.open_host_netlink()?);
    let (main, other) = all.or_fail_with(|| "cannot read the host's routes".into())?;
    let all = other.routes.into_iter().map(|it| it.route).chain(main);
    let all = all.filter(|route| !is_tenant_router_address(route.gateway));
    let all = all.map(|route| route.destination);
    Ok(all
        .filter(|to| to.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN)
        .collect())
}

/// The link-local range stays if the administrator's rules depend on it: with other addresses, tenants would lose
/// their outbound access, or escape a rule that is meant to stop them.
fn choose_tenant_snat_range(
    ctx: &Context,
    managed_networks: &mut ManagedNetworks,
) -> Result<TenantSnatRange> {
    let link_local = TenantSnatRange::default();
    let mut host = ctx.open_host_netlink()?;
    if admin_rules_use_link_local_range(ctx)? {
        return Ok(link_local);
    }
    let mut used = list_host_route_destinations(ctx)?;
    used.extend(links::list_addresses(&mut host)?.iter().map(|held| held.ip));
    used.extend(UpstreamDnsConfig::read_nameserver_ips().map(IpNetwork::from));
    if ctx.fabric_overlay().is_some() {
        let hosts = mesh::read_fabric_hosts(ctx)?.0.into_values();
        used.extend(hosts.map(|(_, vtep)| IpNetwork::from(vtep.address)));
    }
    let on_host = managed_networks
        .networks
        .values()
        .filter(|it| it.tenant.is_none());
    used.extend(on_host.flat_map(|spec| &spec.subnets));
    let private = TenantSnatRange::choose_unused(&used);
    // A rule may also accept the range as part of a wider one, or by a set.
    let mut obstacles = |range| {
        managed_networks.uplinks = range;
        let mut survey = FirewallBlockerCollector::new(ctx).ok()?;
        for name in managed_networks.networks.keys() {
            crate::firewall_check::check_outbound_access(&mut survey, managed_networks, name)
                .ok()?;
        }
        Some(survey.found.len())
    };
    let would_stop = nat_undo::state_file_exists(ctx) && obstacles(private) > obstacles(link_local);
    Ok(if would_stop { link_local } else { private })
}

/// Whether a firewall or routing rule names the link-local range. A rule for all link-local sources counts only on a
/// host that has had NAT already, because many such rules are about forged packets from outside.
fn admin_rules_use_link_local_range(ctx: &Context) -> Result<bool> {
    let range = names::uplink_supernet(false);
    let was_used = nat_undo::state_file_exists(ctx);
    let all_link_local = IpAddr::from([169, 254, 0, 0]);
    let counts = |(end, ip): (PacketSide, IpAddr)| {
        range.contains(ip) || was_used && end == PacketSide::Source && ip == all_link_local
    };
    let rules = policy_routing::list_rules_except_tenant_exits(&mut ctx.open_host_netlink()?);
    let rules = rules.or_fail_with(|| "cannot read the routing rules".into())?;
    let ends = |rule: &RoutingRule| {
        [
            (PacketSide::Source, rule.from),
            (PacketSide::Destination, rule.to),
        ]
    };
    let named = rules.iter().flat_map(ends);
    let mut named = named.filter_map(|(end, subnet)| Some((end, subnet?.ip())));
    // Rules that cannot be read may name it.
    let of_rules = || firewall::addresses_in_foreign_rules(firewall::IpFamily::V4);
    let in_firewall = || of_rules().map_or(was_used, |all| all.into_iter().any(counts));
    Ok(named.any(counts) || in_firewall())
}

/// Adds the host's routes to the tenants whose uplinks are up.
pub(crate) fn plan_missing_routes_to_snat_ips(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<PlannedChange>> {
    if !managed_networks.uplinks.is_private() {
        return Ok(Vec::new());
    }
    let mut host = ctx.open_host_netlink()?;
    let there = static_route::list_proto_static(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let there = BTreeSet::from_iter(there.iter().map(|route| route.to));
    let mut changes = Vec::new();
    let held = links::list_addresses(&mut host)?;
    let held = BTreeMap::from_iter(held.iter().map(|it| (it.ip, it.link)));
    for number in managed_networks.tenants.values().copied() {
        let [own, _] = names::uplink_address_pair(number, false);
        let is_missing = |item: &NetnsConfigObject| matches!(item, NetnsConfigObject::Route(it) if !there.contains(&it.to));
        if let Some(route) = managed_networks
            .uplinks
            .host_route_to_tenant(number)
            .filter(is_missing)
            && let Some(index) = held.get(&own)
            && let Some(link) = links::find(&mut host, &names::host_uplink_ifname(number))?
            && link.up
            && link.index == *index
        {
            changes.push(PlannedChange::for_missing_object(
                &HostOrRouterNetns::Host,
                &route,
            ));
        }
    }
    Ok(changes)
}
