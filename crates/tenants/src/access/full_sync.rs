//! Compares a router's whole access list table with the records of all hosts. This is slower than
//! patching one container's entries, and is needed by `netpipe check`, for a tenant's first list,
//! and when the table is damaged.

use std::collections::{BTreeMap, BTreeSet};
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
use netpipe_context::{Context, links};
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names;
use netpipe_registry::query::AttachmentFilter;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{NftTablePatch, NftTableSnapshot, OpenNftTable};

/// Returns the change that a router's access list table needs, if any. Unless `full_comparison` is
/// set, a table is assumed to need no change if the chains and sets that all containers share are
/// intact.
pub(crate) fn plan_access_table_change(
    ctx: &Context,
    router: &RouterSnapshot<'_>,
    full_comparison: bool,
) -> Result<Option<PlannedChange>> {
    let mut table = ACCESS_TABLE.open_nft_table_in_netns(router.netns)?;
    let RouterSnapshot { managed_networks, tenant, .. } = router;
    let needs_comparison = match &mut table {
        Some(table) => {
            full_comparison || !is_base_ruleset_intact(ctx, table, managed_networks, tenant)?
        }
        // A tenant without access lists has no table, so a missing table matters only if some list
        // needs it.
        None => {
            has_access_lists(managed_networks, tenant, router.routed_attachments)
                || any_vlan_container_has_own_acl(ctx, managed_networks, tenant)?
        }
    };
    if !needs_comparison {
        return Ok(None);
    }

    tracing::debug!(%tenant, "comparing all access lists");
    let build_desired = |snapshot: &mut NftTableSnapshot| {
        Ok(read_access_table_inputs(ctx, router)?.build_ruleset_and_prune_snapshot(snapshot))
    };
    ACCESS_TABLE.plan_full_sync(ctx.store_id()?, tenant, table, build_desired)
}

/// Returns whether a container of this host has its own list in one of the tenant's VLANs.
pub(super) fn any_vlan_container_has_own_acl(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let mut networks = managed_networks.networks_of_tenant(tenant);
    if networks.all(|(_, spec)| spec.is_routed()) {
        return Ok(false);
    }
    let records = ctx.registry()?.find_attachments(&[AttachmentFilter::OutboundList])?;
    Ok(records.iter().any(|record| {
        record.tenant.as_ref() == Some(tenant) && record.router_port.is_none() && !record.detaching
    }))
}

/// Returns whether the table is active, and has the base ruleset's chains and the expected elements
/// in its `lan` and `host` sets. The cost does not grow with the number of attachments.
pub(super) fn is_base_ruleset_intact(
    ctx: &Context,
    table: &mut OpenNftTable,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let lan = read_host_lan_addresses_by_netlink()?;
    let kept_default_lists = [];
    let desired =
        access::desired::build_base_ruleset(managed_networks, tenant, &lan, &kept_default_lists);

    let mut actual = NftTableSnapshot::default();
    for chain in desired.chains.keys() {
        let comments = table
            .read_rule_comments_if_chain_exists(chain)
            .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?;
        if let Some(comments) = comments {
            actual.chains.insert(chain.clone(), comments);
        }
    }
    for set in access::desired::lan_and_host_sets() {
        actual.elements.extend(
            table
                .read_set_elements(&set)
                .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?,
        );
    }

    let patch = NftTablePatch::from_diff(
        access::desired::build_nft_table_skeleton(ctx.store_id()?),
        &actual,
        desired,
    );
    Ok(patch.is_empty() && !table.is_dormant)
}

/// In a fabric, the inputs include the names of other hosts' containers, because a list here may
/// admit them.
fn read_access_table_inputs<'f>(
    ctx: &Context,
    router: &RouterSnapshot<'f>,
) -> Result<AccessTableInputs<'f>> {
    let managed_networks = router.managed_networks;
    let tenant = router.tenant;
    let router_state = router.router_state;
    let records = ctx.registry()?.find_attachments(&[AttachmentFilter::Tenant(tenant)])?;

    let mut remote_members = BTreeMap::new();
    let mut is_current = true;
    if managed_networks.overlay.is_some() {
        let mut mesh_state = mesh::read_hosts_and_container_names(ctx)?;
        remote_members = mesh_state.mesh.members.remove(tenant).unwrap_or_default();
        is_current = mesh_state.is_current;
    }

    let mut ports = BTreeSet::from_iter(router_state.links.values().map(|link| link.name.clone()));
    let mut ports_in_vlans =
        records.iter().filter_map(|record| record.host_ifname.as_ref()).peekable();
    if ports_in_vlans.peek().is_some() {
        let mut host = ctx.open_host_netlink()?;
        for port in ports_in_vlans {
            ports.extend(links::find(&mut host, port)?.map(|link| link.name));
        }
    }

    Ok(AccessTableInputs {
        managed_networks,
        tenant,
        lan: read_host_lan_addresses_by_netlink()?,
        records,
        links: ports,
        routes: router_ports_by_address(router_state),
        remote_members,
        is_current,
    })
}

/// Maps the destination of each route through a container's port to the name of that port.
fn router_ports_by_address(router_state: &RouterNetlinkDump) -> BTreeMap<IpAddr, String> {
    router_state
        .routes
        .iter()
        .filter_map(|route| {
            let port = &router_state.links.get(&route.link?)?.name;
            (!names::is_uplink_vlan_tunnel_or_bridge(port)).then(|| (route.to.ip(), port.clone()))
        })
        .collect()
}

/// Converges the whole access list table of an existing router. The caller must hold the routes
/// lock.
pub(super) fn converge_tenant_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let change = plan_full_access_table_comparison(ctx, tenant)?;
    let creates_table = change.as_ref().is_some_and(PlannedChange::creates_access_table);

    let changed = ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)?;
    if creates_table {
        reconverge_new_access_table(ctx, tenant)?;
    }
    Ok(changed)
}

/// Converges a newly created access list table a second time. Commands and the agent skip a router
/// that has no table, without taking a lock. So the first comparison may have missed container
/// names that were recorded while it ran.
pub fn reconverge_new_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    // Leave out a change that would create the table once more: it would need another pass itself.
    let change = plan_full_access_table_comparison(ctx, tenant)?
        .filter(|change| !change.creates_access_table());
    ConvergePlan::from(Vec::from_iter(change)).apply(ctx, None)
}

fn plan_full_access_table_comparison(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<PlannedChange>> {
    let full_comparison = true;
    let managed_networks = lookup::read_managed_networks(ctx)?;
    router_snapshot::run_with_fresh_router_snapshot(
        ctx,
        managed_networks.for_tenant(tenant),
        |router| plan_access_table_change(ctx, router, full_comparison),
    )
}

/// Updates the `lan` and `host` sets after a command has changed the host's addresses, by
/// converging the whole access list table of each router that has one.
pub fn converge_acls_after_host_ip_change(ctx: &Context) -> Result<bool> {
    let mut changed = false;
    for tenant in lookup::list_tenants_with_router(ctx)? {
        if router_has_access_table(ctx, &tenant)? {
            let _lock = ctx.lock_routes()?;
            changed |= converge_tenant_access_table(ctx, &tenant)?;
        }
    }
    Ok(changed)
}
