//! Compares the nftables table, routes and routing rules of the tenants' exits with what they need.
//! A VPN client may change the host's links, addresses and routes at any time, so each comparison
//! resolves the exits again.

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
use netpipe_plan::{RouterStep, RouterStepNetns, TenantExitRoutingStep};
use netpipe_spec::{IfName, TenantExitSelector};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::{IpFamily, NftTableSnapshot, SetElement};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::policy_routing::{self, NonMainTableRoute};
use netpipe_sys::route::{route_get, tenant_exit_rule};

#[derive(Default)]
pub(crate) struct ExitPlan {
    /// The changes to the exit nftables table, which must be applied before anything enables
    /// forwarding.
    pub table_changes: Vec<PlannedChange>,
    /// The sysctls that must be set to 1, each with the link to which it belongs.
    pub sysctls: BTreeMap<String, IfName>,
    pub routing: Vec<PlannedChange>,
}

/// Plans the nftables table, sysctls, routes and routing rules for the exits. On a host without
/// exits, leftover routes and rules are only searched for if `full_comparison` is set.
pub(crate) fn plan_exit_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    nat: &HostNatConfig,
    full_comparison: bool,
) -> Result<ExitPlan> {
    let with_elements = true;
    let existing = nft_diff::read_table(TABLE_NAME, with_elements)?;
    // The usual case: there are no exits and no table, so skip reading the host's routes.
    if managed_networks.exits.is_empty() && existing.is_none() && !full_comparison {
        return Ok(ExitPlan::default());
    }

    let (routing_state, existing_routes) = read_host_routing_state(ctx, managed_networks)?;
    let exits = managed_networks.resolve_exits(&routing_state);
    let table_changes = plan_exit_table_changes(ctx, managed_networks, nat, &exits, existing)?;

    let mut routing = plan_exit_route_changes(&exits, &existing_routes);
    routing.extend(plan_exit_ip_rule_changes(ctx, &exits)?);
    Ok(ExitPlan { table_changes, sysctls: list_needed_src_valid_mark_sysctls(&exits), routing })
}

fn plan_exit_table_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    nat: &HostNatConfig,
    exits: &[ResolvedExit],
    existing: Option<NftTableSnapshot>,
) -> Result<Vec<PlannedChange>> {
    let desired = if exits.is_empty() {
        None
    } else {
        Some(exit::desired::build_exit_nft_table(exits, nat, ctx.store_id()?))
    };

    // A missing table counts as having no elements. An element that is in just one of the two
    // tables shows that its tenant's exit has changed.
    let no_elements = BTreeSet::new();
    let old_elements = existing.as_ref().map_or(&no_elements, |table| &table.elements);
    let new_elements = desired.as_ref().map_or(&no_elements, |table| &table.elements);
    let changed_elements = old_elements.symmetric_difference(new_elements).cloned().collect();
    let flow_deletion =
        plan_conntrack_flush_for_changed_exits(managed_networks, exits, &changed_elements);

    // Pass no subnets whose conntrack entries the table's change should delete, because
    // `flow_deletion` deletes the stale ones.
    let translated_subnets = Vec::new();
    let table_change = match desired {
        Some(table) => {
            nft_diff::plan_table_change(&RouterStepNetns::Host, existing, table, translated_subnets)
        }
        None => {
            existing.map(|table| nft_diff::plan_host_table_deletion(TABLE_NAME, table, "no exit"))
        }
    };
    Ok(table_change.into_iter().chain(flow_deletion).collect())
}

/// Returns the sysctl `src_valid_mark` for each link through which a tenant's IPv4 traffic must
/// leave. Without it, `rp_filter` would ignore the fwmark and look up the reverse path in the main
/// table.
fn list_needed_src_valid_mark_sysctls(exits: &[ResolvedExit]) -> BTreeMap<String, IfName> {
    let mut sysctls = BTreeMap::new();
    for exit in exits.iter().filter(|exit| exit.address.is_ipv4()) {
        if let Some(egress) = exit.required_egress_link() {
            let link = &egress.link;
            sysctls.insert(format!("net/ipv4/conf/{link}/src_valid_mark"), link.clone());
        }
    }
    sysctls
}

/// Reads the host's links, addresses and routes that the exits depend on. Also returns the routes
/// that are currently in the exits' own routing tables.
pub(crate) fn read_host_routing_state(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<(HostRoutingState, Vec<NonMainTableRoute>)> {
    let mut host = ctx.open_host_netlink()?;
    let (mut routes, outside_main_table) = policy_routing::list_routes_and_rules(&mut host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    // The routes in the exits' own tables are netpipe's output, so they must not count when
    // resolving the exits.
    let (exit_routes, other_routes): (Vec<_>, Vec<_>) = outside_main_table
        .routes
        .into_iter()
        .partition(|route| exit::desired::is_exit_routing_table(route.table));
    // Without exits there is nothing to resolve, but leftover routes may still have to be deleted.
    if managed_networks.exits.is_empty() {
        return Ok((HostRoutingState::default(), exit_routes));
    }

    routes.extend(other_routes.into_iter().map(|route| route.route));
    // An exit names either a link or addresses, so collect the links of both kinds, and the host's
    // own default links.
    let default_links =
        [IpFamily::V4, IpFamily::V6].map(|family| look_up_default_route_ifindex(&mut host, family));
    let addresses = links::list_non_tenant_addresses(&mut host)?;
    let mut exit_links = find_links_named_by_exits(&mut host, managed_networks)?;
    exit_links.extend(find_links_with_exit_address(&mut host, managed_networks, &addresses)?);

    let state = HostRoutingState { links: exit_links, addresses, routes, default_links };
    Ok((state, exit_routes))
}

fn look_up_default_route_ifindex(host: &mut NetlinkSocket, family: IpFamily) -> Option<u32> {
    let destination = sample_external_address(family == IpFamily::V6);
    let route = route_get::lookup_route_to_ip(host, destination, None).ok()?;
    Some(route.link)
}

/// Returns the existing links that exits name directly, as in `--exit wg0`.
fn find_links_named_by_exits(
    host: &mut NetlinkSocket,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<Link>> {
    let selectors = managed_networks.exits.values();
    let mut found = Vec::new();
    for name in BTreeSet::from_iter(selectors.filter_map(TenantExitSelector::link)) {
        found.extend(links::find(host, name)?);
    }
    Ok(found)
}

/// Returns the links that have an address which an exit names, as in `--exit 192.0.2.11`.
fn find_links_with_exit_address(
    host: &mut NetlinkSocket,
    managed_networks: &ManagedNetworks,
    host_addresses: &[InterfaceAddress],
) -> Result<Vec<Link>> {
    let selectors = managed_networks.exits.values();
    let exit_ips = BTreeSet::from_iter(selectors.flat_map(TenantExitSelector::addresses));
    let exit_addresses =
        host_addresses.iter().filter(|address| exit_ips.contains(&address.ip.ip()));

    let mut found = Vec::new();
    for index in BTreeSet::from_iter(exit_addresses.map(|address| address.link)) {
        let link = link::get_by_index(host, index);
        found.extend(link.or_fail_with(|| "cannot look up the host's links".into())?);
    }
    Ok(found)
}

pub fn read_and_resolve_exits(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Vec<ResolvedExit>> {
    if managed_networks.exits.is_empty() {
        return Ok(Vec::new());
    }
    let (state, _) = read_host_routing_state(ctx, managed_networks)?;
    Ok(managed_networks.resolve_exits(&state))
}

fn routing_step_to_planned_change(
    description: String,
    step: TenantExitRoutingStep,
) -> PlannedChange {
    PlannedChange::from_step(description, &RouterStepNetns::Host, RouterStep::Exit(step))
}

/// Plans to delete the outbound connections of each tenant whose uplink appears in the `changed`
/// set elements. Returns `None` if there is no such tenant.
///
/// Those connections would keep their old source address, so the exit table would drop a UDP flow
/// for as long as its client keeps sending.
fn plan_conntrack_flush_for_changed_exits(
    managed_networks: &ManagedNetworks,
    exits: &[ResolvedExit],
    changed: &BTreeSet<SetElement>,
) -> Option<PlannedChange> {
    let changed_uplinks = BTreeSet::from_iter(
        changed.iter().filter_map(exit::desired::parse_uplink_from_set_element),
    );

    // Map each tenant address to the source address that its connections must have from now on.
    // Connections that have that source are kept, so `None` deletes them all.
    let mut sources = BTreeMap::new();
    for &number in managed_networks.tenants.values() {
        if !changed_uplinks.contains(names::host_uplink_ifname(number).as_str()) {
            continue;
        }
        for family in IpFamily::ALL {
            // A tenant's packets reach the host with this address as their source, one for each IP
            // family.
            let address = managed_networks.snat_range.tenant_address(number, family);
            let exit = exits.iter().find(|exit| exit.address == address);
            let source = exit.and_then(|exit| Some(exit.egress_path.as_ref().ok()?.source));
            sources.insert(address, source);
            // Connections from before an upgrade still use the tenant's link-local address.
            if let Some(old_address) = tenant_snat_range::private_to_link_local(address) {
                sources.insert(old_address, None);
            }
        }
    }

    if sources.is_empty() {
        return None;
    }
    let step = TenantExitRoutingStep::DeleteConnections(sources);
    // The description of the table's change covers this change too.
    let change = routing_step_to_planned_change(String::new(), step);
    Some(change.without_description())
}

/// Plans the routes in the exits' own routing tables: first deletes those that no exit needs, and
/// then adds the missing ones.
fn plan_exit_route_changes(
    exits: &[ResolvedExit],
    existing: &[NonMainTableRoute],
) -> Vec<PlannedChange> {
    let route_key = |NonMainTableRoute { table, route }: &NonMainTableRoute| {
        (*table, route.destination, route.gateway, route.link)
    };
    let desired = BTreeSet::from_iter(
        exits.iter().flat_map(ResolvedExit::desired_routes).map(|route| route_key(&route)),
    );

    let mut changes = Vec::new();
    for surplus in existing.iter().filter(|route| !desired.contains(&route_key(route))) {
        let description =
            format!("no exit needs route `{}` of table {}", surplus.route, surplus.table);
        changes.push(routing_step_to_planned_change(
            description,
            TenantExitRoutingStep::DelRoute(surplus.clone()),
        ));
    }

    let existing_keys = BTreeSet::from_iter(existing.iter().map(route_key));
    for exit in exits {
        // An exit that just sets the source address needs no routes.
        let Some(egress) = exit.required_egress_link() else {
            continue;
        };
        for missing in
            exit.desired_routes().filter(|route| !existing_keys.contains(&route_key(route)))
        {
            let description = format!(
                "the exit of tenant `{}` does not have route `{}`",
                exit.tenant, missing.route
            );
            let step = TenantExitRoutingStep::AddRoute(missing, egress.link.to_string());
            changes.push(routing_step_to_planned_change(description, step));
        }
    }
    changes
}

/// Plans the exits' routing rules. A rule whose priority changes is added before its old copy is
/// deleted.
fn plan_exit_ip_rule_changes(ctx: &Context, exits: &[ResolvedExit]) -> Result<Vec<PlannedChange>> {
    let mut host = ctx.open_host_netlink()?;
    let read_error = || "cannot read the routing rules".to_owned();
    let mut unmatched_rules =
        BTreeSet::from_iter(tenant_exit_rule::list(&mut host).or_fail_with(read_error)?);
    let other_rules = if exits.is_empty() {
        Vec::new()
    } else {
        policy_routing::list_rules_except_tenant_exits(&mut host).or_fail_with(read_error)?
    };

    let mut changes = Vec::new();
    for exit in exits {
        for rule in exit.desired_routing_rules(&other_rules) {
            if !unmatched_rules.remove(&rule) {
                let description = format!(
                    "the exit of tenant `{}` does not have the routing rule `{rule}`",
                    exit.tenant
                );
                changes.push(routing_step_to_planned_change(
                    description,
                    TenantExitRoutingStep::AddRule(rule),
                ));
            }
        }
    }

    for rule in unmatched_rules {
        let description = format!("no exit needs the routing rule `{rule}`");
        changes.push(routing_step_to_planned_change(
            description,
            TenantExitRoutingStep::DelRule(rule),
        ));
    }
    Ok(changes)
}
