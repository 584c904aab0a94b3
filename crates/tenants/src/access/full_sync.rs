//! Compares a router's whole table with the records of all hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::desired::{AccessTableInputs, has_access_lists};
use super::kernel_table::{
    ACCESS_TABLE, read_host_lan_addresses_by_netlink, router_has_access_table,
};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::router_snapshot::{self, RouterSnapshot};
use crate::{access, lookup, mesh};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names;
use netpipe_registry::query::AttachmentFilter;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{NftTablePatch, NftTableSnapshot, OpenNftTable};

/// The change that a router's table needs. Unless `is_whole`, a table with an intact frame needs none.
pub(crate) fn plan_access_table_change(
    ctx: &Context,
    site: &RouterSnapshot<'_>,
    is_whole: bool,
) -> Result<Option<PlannedChange>> {
    let mut table = ACCESS_TABLE.open_in_netns(site.netns)?;
    let RouterSnapshot { served, tenant, .. } = site;
    let is_done = match &mut table {
        Some(table) => !is_whole && is_base_ruleset_intact(ctx, table, served, tenant)?,
        None => !has_access_lists(served, tenant, site.routed),
    };
    if is_done {
        return Ok(None);
    }
    tracing::debug!(%tenant, "comparing all access lists");
    let wanted = |snapshot: &mut NftTableSnapshot| {
        Ok(read_access_table_inputs(ctx, site)?.build_desired_ruleset(snapshot))
    };
    ACCESS_TABLE.plan_full_sync(ctx.store_id()?, tenant, table, wanted)
}

/// Whether the table has all that an attachment's lists depend on. The cost does not grow with the attachments.
pub(super) fn is_base_ruleset_intact(
    ctx: &Context,
    table: &mut OpenNftTable,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let wanted = access::desired::build_base_ruleset(
        managed_networks,
        tenant,
        &read_host_lan_addresses_by_netlink()?,
        &[],
    );
    let mut seen = NftTableSnapshot::default();
    for chain in wanted.chains.keys() {
        let found = table
            .read_rule_comments(chain)
            .or_fail_with(ACCESS_TABLE.read_error_message())?;
        seen.chains
            .extend(found.map(|found| (chain.clone(), found)));
    }
    for set in access::desired::lan_and_host_sets() {
        seen.elements.extend(
            table
                .read_set_elements(&set)
                .or_fail_with(ACCESS_TABLE.read_error_message())?,
        );
    }
    let patch = NftTablePatch::from_diff(
        access::desired::build_nft_table_skeleton(ctx.store_id()?),
        &seen,
        wanted,
    );
    Ok(patch.is_empty() && !table.is_dormant)
}

fn read_access_table_inputs<'f>(
    ctx: &Context,
    site: &RouterSnapshot<'f>,
) -> Result<AccessTableInputs<'f>> {
    let served = site.served;
    let tenant = site.tenant;
    let there = site.there;
    let records = ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::Tenant(tenant)])?;
    let mut far = BTreeMap::new();
    let mut is_current = true;
    if served.overlay.is_some() {
        let mut known = mesh::read_hosts_and_container_names(ctx)?;
        far = known.mesh.members.remove(tenant).unwrap_or_default();
        is_current = known.is_current;
    }
    Ok(AccessTableInputs {
        served,
        tenant,
        lan: read_host_lan_addresses_by_netlink()?,
        records,
        links: there.links.values().map(|link| link.name.clone()).collect(),
        routes: router_ports_by_address(there),
        far,
        is_current,
    })
}

fn router_ports_by_address(router_state: &RouterNetlinkDump) -> BTreeMap<IpAddr, String> {
    let routes = router_state.routes.iter().filter_map(|route| {
        let port = &router_state.links.get(&route.link?)?.name;
        (!names::is_uplink_vlan_tunnel_or_bridge(port)).then(|| (route.to.ip(), port.clone()))
    });
    routes.collect()
}

/// Converges the whole table of an existing router. The caller holds the lock of the routes.
pub(super) fn converge_tenant_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let change = plan_tenant_access_table_sync(ctx, tenant)?;
    let is_first = change
        .as_ref()
        .is_some_and(PlannedChange::creates_access_table);
    let changed = ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)?;
    if is_first {
        reconverge_new_access_table(ctx, tenant)?;
    }
    Ok(changed)
}

/// Compares a table that was just created once more. Commands and the agent skip a router without the table, and take
/// no lock for that. So a name that they have recorded during the first comparison is found only by a second one.
pub fn reconverge_new_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let change =
        plan_tenant_access_table_sync(ctx, tenant)?.filter(|change| !change.creates_access_table());
    ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)
}

fn plan_tenant_access_table_sync(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<PlannedChange>> {
    let served = lookup::read_managed_networks(ctx)?;
    router_snapshot::with_freshly_read_snapshot(ctx, served.for_tenant(tenant), |site| {
        plan_access_table_change(ctx, site, true)
    })
}

/// Brings `lan` and `host` in all routers up to date, after a command has changed the host's addresses.
pub fn converge_host_address_sets(ctx: &Context) -> Result<bool> {
    let mut changed = false;
    for tenant in lookup::list_tenants_with_router(ctx)? {
        if router_has_access_table(ctx, &tenant)? {
            let _lock = ctx.lock_routes()?;
            changed |= converge_tenant_access_table(ctx, &tenant)?;
        }
    }
    Ok(changed)
}

/// Has all routers judge their allowed connections again. An agent of release 0.3.0 removes names without that.
pub fn recheck_open_connections(ctx: &Context) -> Result<()> {
    for tenant in lookup::list_tenants_with_router(ctx)? {
        let store = ctx.store_id()?;
        let _lock = ctx.lock_routes()?;
        if router_has_access_table(ctx, &tenant)? {
            let patch = NftTablePatch::new_generation_bump(
                access::desired::build_nft_table_skeleton(store),
            );
            let line = "open connections have not been judged since the agent's start".into();
            ConvergePlan::from(vec![
                ACCESS_TABLE.patch_to_change(store, &tenant, line, patch),
            ])
            .apply(ctx, None)?;
        }
    }
    Ok(())
}
