//! Reads a router's service table, and orders the changes to that table and to its routes. No link
//! has a service's address, so a route through `lo` makes the router answer ARP for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::desired::{
    BackendsByFrontend, Frontend, TABLE_NAME, build_nft_maps_and_empty_chains,
    conntrack_flows_made_stale_by_edit, describe_nft_table_difference,
};
use crate::change_plan::PlannedChange;
use crate::incremental_table::PatchableNftTableDefinition;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::RouterStepNetns;
use netpipe_plan::router::stale::StaleRouterFirewallState;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_spec::TenantName;

pub(super) const SERVICES_TABLE: PatchableNftTableDefinition = PatchableNftTableDefinition {
    name: TABLE_NAME,
    noun: "service",
    layout: build_nft_maps_and_empty_chains,
    describe: describe_nft_table_difference,
    stale: |patch| {
        StaleRouterFirewallState::Flows(conntrack_flows_made_stale_by_edit(&patch.element_changes))
    },
};

/// Returns the routes that a router currently has for service addresses: its routes through `lo`.
pub(crate) fn existing_service_routes(
    router_state: &RouterNetlinkDump,
) -> BTreeSet<NetnsConfigObject> {
    let Some(index) = router_state.link_by_name(&names::lo_ifname()).map(|link| link.index) else {
        return BTreeSet::new();
    };

    router_state
        .routes
        .iter()
        .filter(|route| route.link == Some(index))
        .map(|route| {
            NetnsConfigObject::Route(route.with_output_link_identifier(Some(names::lo_ifname())))
        })
        .collect()
}

/// Returns the service table's `change` together with the route changes from `before` to `after`,
/// in order.
///
/// Routes are deleted before the table changes and added afterwards, because a route without its
/// table entry leads nowhere.
pub(super) fn plan_table_and_route_changes(
    change: Option<PlannedChange>,
    router: String,
    before: &BTreeSet<NetnsConfigObject>,
    after: &BTreeSet<NetnsConfigObject>,
) -> Vec<PlannedChange> {
    let netns = RouterStepNetns::Router(router);
    let is_explained = change.is_some();
    let deletions = before
        .difference(after)
        .map(|route| PlannedChange::change_deleting_extra_netns_object(&netns, route));
    let additions = after
        .difference(before)
        .map(|route| PlannedChange::change_adding_missing_netns_object(&netns, route));
    let additions = additions
        .map(|addition| if is_explained { addition.without_description() } else { addition });
    deletions.chain(change).chain(additions).collect()
}

/// Returns the frontends of a tenant's router on this host, each with the backends that currently
/// get new connections.
pub fn read_active_backends(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<BTreeMap<Frontend, Vec<SocketAddr>>> {
    let Some(mut table) = SERVICES_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };

    let snapshot = table
        .read_snapshot(&build_nft_maps_and_empty_chains(ctx.store_id()?))
        .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?
        .unwrap_or_default();
    let frontends = BackendsByFrontend::from_set_elements(&snapshot.elements).0.into_iter();
    Ok(frontends.map(|(frontend, backends)| (frontend, backends.into_keys().collect())).collect())
}
