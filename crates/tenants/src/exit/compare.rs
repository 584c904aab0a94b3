//! Compares the host's table, routing rules and routes for the tenants' exits with the wanted ones.

use std::collections::{BTreeMap, BTreeSet};

use super::desired::{HostRoutingState, ResolvedExit, TABLE_NAME};
use crate::change_plan::PlannedChange;
use crate::managed_network::ManagedNetworks;
use crate::managed_network::nat::HostNatConfig;
use crate::{exit, nft_diff};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::firewall_check::sample_external_address;
use netpipe_plan::router::{names, tenant_snat_range};
use netpipe_plan::{HostOrRouterNetns, RouterStep, TenantExitRoutingStep};
use netpipe_spec::{IfName, TenantExitSelector};
use netpipe_sys::firewall::SetElement;
use netpipe_sys::link;
use netpipe_sys::route::policy_routing::{self, NonMainTableRoute};
use netpipe_sys::route::{route_get, tenant_exit_rule};

/// Reads the facts that the exits depend on, and the routes of their own tables.
pub(crate) fn read_host_routing_state(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<(HostRoutingState, Vec<NonMainTableRoute>)> {
    let mut host = ctx.open_host_netlink()?;
    let (mut routes, others) = policy_routing::list_routes_and_rules(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let (own, others): (Vec<_>, Vec<_>) = others
        .routes
        .into_iter()
        .partition(|it| exit::desired::is_exit_routing_table(it.table));
    if managed_networks.exits.is_empty() {
        return Ok((HostRoutingState::default(), own));
    }
    routes.extend(others.into_iter().map(|it| it.route));
    let usual = [false, true].map(|ipv6| {
        Some(
            route_get::lookup_route_to_ip(&mut host, sample_external_address(ipv6), None)
                .ok()?
                .link,
        )
    });
    let addresses = links::list_non_tenant_addresses(&mut host)?;
    let mut found = Vec::new();
    for name in BTreeSet::from_iter(
        managed_networks
            .exits
            .values()
            .filter_map(TenantExitSelector::link),
    ) {
        found.extend(links::find(&mut host, name)?);
    }
    let named = BTreeSet::from_iter(
        managed_networks
            .exits
            .values()
            .flat_map(TenantExitSelector::addresses),
    );
    let holders = addresses.iter().filter(|it| named.contains(&it.ip.ip()));
    for index in BTreeSet::from_iter(holders.map(|it| it.link)) {
        let link = link::get_by_index(&mut host, index);
        found.extend(link.or_fail_with(|| "cannot look up the host's links".into())?);
    }
    let state = HostRoutingState {
        links: found,
        addresses,
        routes,
        usual,
    };
    Ok((state, own))
}

/// The ways of all tenants with an exit, as this host is now.
pub fn read_and_resolve_exits(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<ResolvedExit>> {
    if managed_networks.exits.is_empty() {
        return Ok(Vec::new());
    }
    Ok(managed_networks.resolve_exits(&read_host_routing_state(ctx, managed_networks)?.0))
}

/// The exits' share of NAT's plan.
#[derive(Default)]
pub(crate) struct ExitPlan {
    /// The changes of the table, which come before all that forwards.
    pub guards: Vec<PlannedChange>,
    /// The sysctls that have to be 1, each with its link.
    pub switches: BTreeMap<String, IfName>,
    pub routing: Vec<PlannedChange>,
}

/// A host without exits looks for leftover routing only in a `whole` comparison.
pub(crate) fn plan_exit_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    nat: &HostNatConfig,
    is_whole: bool,
) -> Result<ExitPlan> {
    let found = nft_diff::read_table(TABLE_NAME, true)?;
    if managed_networks.exits.is_empty() && found.is_none() && !is_whole {
        return Ok(ExitPlan::default());
    }
    let (state, routes) = read_host_routing_state(ctx, managed_networks)?;
    let all = managed_networks.resolve_exits(&state);
    let before = found
        .as_ref()
        .map_or_else(BTreeSet::new, |it| it.elements.clone());
    let (change, after) = if all.is_empty() {
        let removal =
            found.map(|found| nft_diff::plan_host_table_deletion(TABLE_NAME, found, "no exit"));
        (removal, BTreeSet::new())
    } else {
        let table = exit::desired::build_exit_nft_table(&all, nat, ctx.store_id()?);
        let after = table.elements.clone();
        let change =
            nft_diff::plan_table_change(&HostOrRouterNetns::Host, found, table, Vec::new());
        (change, after)
    };
    let stale = plan_stale_flow_deletion(managed_networks, &all, &(&before ^ &after));
    // Without it, `rp_filter` looks up the way back of the exit's packets in the main table.
    let switch = |link: &IfName| (format!("net/ipv4/conf/{link}/src_valid_mark"), link.clone());
    let bound = all
        .iter()
        .filter(|it| it.address.is_ipv4())
        .filter_map(ResolvedExit::required_egress_link);
    let mut routing = plan_exit_route_changes(&all, &routes);
    routing.extend(plan_exit_ip_rule_changes(ctx, &all)?);
    Ok(ExitPlan {
        guards: change.into_iter().chain(stale).collect(),
        switches: bound.map(|it| switch(&it.link)).collect(),
        routing,
    })
}

fn routing_step_to_planned_change(line: String, step: TenantExitRoutingStep) -> PlannedChange {
    PlannedChange::from_step(line, &HostOrRouterNetns::Host, RouterStep::Exit(step))
}

/// Ends the outbound connections of the tenants whose elements have `changed`. They would keep their earlier source
/// address, and the table would drop a flow of UDP for as long as its client sends.
fn plan_stale_flow_deletion(
    managed_networks: &ManagedNetworks,
    all: &[ResolvedExit],
    changed: &BTreeSet<SetElement>,
) -> Option<PlannedChange> {
    let changed = BTreeSet::from_iter(
        changed
            .iter()
            .filter_map(exit::desired::parse_uplink_from_set_element),
    );
    let mut sources = BTreeMap::new();
    let numbers = managed_networks.tenants.values().copied();
    for number in numbers.filter(|it| changed.contains(names::host_uplink_ifname(*it).as_str())) {
        for address in
            [false, true].map(|ipv6| managed_networks.uplinks.tenant_address(number, ipv6))
        {
            let own = all.iter().find(|it| it.address == address);
            let source = own.and_then(|it| Some(it.way.as_ref().ok()?.source));
            sources.insert(address, source);
            sources.extend(
                tenant_snat_range::private_to_link_local(address).map(|earlier| (earlier, None)),
            );
        }
    }
    (!sources.is_empty()).then(|| {
        routing_step_to_planned_change(String::new(), TenantExitRoutingStep::Forget(sources))
            .without_description()
    })
}

fn plan_exit_route_changes(
    all: &[ResolvedExit],
    there: &[NonMainTableRoute],
) -> Vec<PlannedChange> {
    let key = |NonMainTableRoute { table, route }: &NonMainTableRoute| {
        (*table, route.destination, route.gateway, route.link)
    };
    let wanted = BTreeSet::from_iter(
        all.iter()
            .flat_map(ResolvedExit::desired_routes)
            .map(|it| key(&it)),
    );
    let mut changes = Vec::new();
    for surplus in there.iter().filter(|it| !wanted.contains(&key(it))) {
        let line = format!(
            "no exit needs route `{}` of table {}",
            surplus.route, surplus.table
        );
        changes.push(routing_step_to_planned_change(
            line,
            TenantExitRoutingStep::DelRoute(surplus.clone()),
        ));
    }
    let there = BTreeSet::from_iter(there.iter().map(key));
    for (tenant, bound) in all
        .iter()
        .filter_map(|it| Some((it, it.required_egress_link()?)))
    {
        for missing in tenant
            .desired_routes()
            .filter(|it| !there.contains(&key(it)))
        {
            let line = format!(
                "the exit of tenant `{}` does not have route `{}`",
                tenant.tenant, missing.route
            );
            let step = TenantExitRoutingStep::AddRoute(missing, bound.link.to_string());
            changes.push(routing_step_to_planned_change(line, step));
        }
    }
    changes
}

/// A rule that moves is added before its old copy is deleted.
fn plan_exit_ip_rule_changes(ctx: &Context, all: &[ResolvedExit]) -> Result<Vec<PlannedChange>> {
    let mut host = ctx.open_host_netlink()?;
    let cannot = || "cannot read the routing rules".to_owned();
    let mut surplus = BTreeSet::from_iter(tenant_exit_rule::list(&mut host).or_fail_with(cannot)?);
    let others =
        (!all.is_empty()).then(|| policy_routing::list_rules_except_tenant_exits(&mut host));
    let others = others.transpose().or_fail_with(cannot)?.unwrap_or_default();
    let mut changes = Vec::new();
    for tenant in all {
        for rule in tenant.desired_routing_rules(&others) {
            if !surplus.remove(&rule) {
                let line = format!(
                    "the exit of tenant `{}` does not have the routing rule `{rule}`",
                    tenant.tenant
                );
                changes.push(routing_step_to_planned_change(
                    line,
                    TenantExitRoutingStep::AddRule(rule),
                ));
            }
        }
    }
    for rule in surplus {
        let line = format!("no exit needs the routing rule `{rule}`");
        changes.push(routing_step_to_planned_change(
            line,
            TenantExitRoutingStep::DelRule(rule),
        ));
    }
    Ok(changes)
}
