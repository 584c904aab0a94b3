//! Reads a router's table, and turns its differences into changes.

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
use netpipe_plan::HostOrRouterNetns;
use netpipe_plan::router::stale::StaleFlowsAndSetElements;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_spec::TenantName;

pub(super) const SERVICES_TABLE: PatchableNftTableDefinition = PatchableNftTableDefinition {
    name: TABLE_NAME,
    noun: "service",
    layout: build_nft_maps_and_empty_chains,
    describe: describe_nft_table_difference,
    stale: |patch| StaleFlowsAndSetElements::Flows(conntrack_flows_made_stale_by_edit(&patch.edit)),
};

/// The routes that a router has for service addresses.
pub(crate) fn existing_service_routes(
    router_state: &RouterNetlinkDump,
) -> BTreeSet<NetnsConfigObject> {
    let Some(index) = router_state
        .link_by_name(&names::lo_ifname())
        .map(|link| link.index)
    else {
        return BTreeSet::new();
    };
    let own = router_state
        .routes
        .iter()
        .filter(|it| it.link == Some(index));
    own.map(|it| NetnsConfigObject::Route(it.with_link(Some(names::lo_ifname()))))
        .collect()
}

/// A change of the table, with the changes from the routes `before` to those `after`. A route exists only while the
/// table has its address, because the route alone leads nowhere.
pub(super) fn plan_table_and_route_changes(
    change: Option<PlannedChange>,
    router: String,
    before: &BTreeSet<NetnsConfigObject>,
    after: &BTreeSet<NetnsConfigObject>,
) -> Vec<PlannedChange> {
    let within = HostOrRouterNetns::Router(router);
    let is_explained = change.is_some();
    let gone = before
        .difference(after)
        .map(|it| PlannedChange::for_extra_object(&within, it));
    let new = after
        .difference(before)
        .map(|it| PlannedChange::for_missing_object(&within, it));
    let new = new.map(|it| {
        if is_explained {
            it.without_description()
        } else {
            it
        }
    });
    gone.chain(change).chain(new).collect()
}

/// The fronts of a tenant's router on this host, each with the backends that get new connections now.
pub fn read_active_backends(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<BTreeMap<Frontend, Vec<SocketAddr>>> {
    let Some(mut table) = SERVICES_TABLE.open_for_tenant(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let seen = table.read_snapshot(&build_nft_maps_and_empty_chains(ctx.store_id()?));
    let seen = seen
        .or_fail_with(SERVICES_TABLE.read_error_message())?
        .unwrap_or_default();
    let all = BackendsByFrontend::from_set_elements(&seen.elements)
        .0
        .into_iter();
    Ok(all
        .map(|(front, backends)| (front, backends.into_keys().collect()))
        .collect())
}
