//! Removes a tenant's router that this host no longer needs.

use crate::change_plan::ConvergePlan;
use crate::gateway_update::{
    ALL_NETWORKS_FATAL, GatewayUpdate, converge_host_nat_and_tenant_router, lock_and_read_networks,
};
use crate::router::compare::RouterSyncPolicy;
use crate::router::vlan_link;
use crate::{lookup, router};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::TenantName;

/// Removes a tenant's router if the tenant has no networks or, in a fabric, if this host does not
/// need the router. A router that still has containers is kept, unless the tenant has no networks
/// and `force` is set.
pub(super) fn remove_router_if_unused(
    ctx: &Context,
    tenant: &TenantName,
    force: bool,
) -> Result<bool> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    // If the tenant has no networks left, converging its router removes the router.
    if !managed_networks.tenants.contains_key(tenant) {
        let policy = if force { RouterSyncPolicy::Force } else { RouterSyncPolicy::None };
        return converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate { policy, ..GatewayUpdate::new_update_of_nat_and_router(tenant) },
        );
    }

    if !lookup::is_router_unused(ctx, &managed_networks, tenant)? {
        return Ok(false);
    }

    remove_idle_router(ctx, tenant)
}

fn remove_idle_router(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    // Check again under the locks, because a container may have been attached in the meantime.
    let (mut managed_networks, _locks) = lock_and_read_networks(ctx, Some(tenant), &[])?;
    if !lookup::is_router_unused(ctx, &managed_networks, tenant)? {
        return Ok(false);
    }

    // Plan as if the tenant and all its networks had been deleted.
    let networks = managed_networks.networks_of_tenant(tenant);
    let removed_networks =
        Vec::from_iter(networks.map(|(name, spec)| (name.clone(), spec.clone())));
    let router = lookup::open_router_netns(ctx, tenant)?;
    let number = managed_networks.tenants.remove(tenant);
    // The router's conntrack statistics vanish with it, so note first whether it has hit its
    // connection limit.
    if let (Some(router), Some(number)) = (router, number) {
        router::connection_limit::record_limit_drops_in_host_nat_table(&router, number);
    }

    let changes = router::compare::plan_router_changes(
        ctx,
        &managed_networks,
        tenant,
        &removed_networks,
        RouterSyncPolicy::None,
    )?;
    // Keep the router if its removal cannot be planned. That happens if a container's port is still
    // in the router, because the container has no record or its namespace is about to be deleted.
    if changes.iter().any(|change| change.steps.is_err()) {
        return Ok(false);
    }

    ConvergePlan::from(changes).apply(ctx, ALL_NETWORKS_FATAL)?;
    let bridges = vlan_link::list_bridges_of_networks(&removed_networks);
    vlan_link::delete_unused_bridges(ctx, &bridges).map(|()| true)
}
