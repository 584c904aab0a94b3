//! Finds out whether a change to the records has reached the routers, on this host and on the
//! others. Each host's agent applies the records, so a change does not take effect everywhere at
//! once.

use std::collections::BTreeSet;

use crate::router_snapshot::RouterSnapshot;
use crate::{
    ConvergeComponentId, access, lookup, mesh, plan_component_convergence, router_snapshot,
    services,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::loops::fabric_vlan_of;
use netpipe_registry::keys;
use netpipe_spec::{TenantName, escape_and_truncate};

/// Returns whether this host's routers match the container names and service backends in the store.
pub fn routers_have_names_and_backends(ctx: &Context) -> Result<bool> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    for tenant in lookup::list_tenants_with_router(ctx)? {
        let differs = router_snapshot::run_with_fresh_router_snapshot(
            ctx,
            managed_networks.for_tenant(&tenant),
            |snapshot| do_names_or_backends_differ(ctx, snapshot),
        )?;
        if differs {
            return Ok(false);
        }
    }
    Ok(true)
}

fn do_names_or_backends_differ(ctx: &Context, router: &RouterSnapshot<'_>) -> Result<bool> {
    let full_comparison = true;
    if access::plan_access_table_change(ctx, router, full_comparison)?.is_some() {
        return Ok(true);
    }
    let service_changes = services::plan_service_changes(ctx, router, full_comparison)?;
    Ok(!service_changes.is_empty())
}

/// Returns whether this host's routers for `tenants` match the network records. If there
/// is at least one such router, the host's NAT must match too. Ignores changes that cannot be
/// planned, because they indicate a fault and not a delay.
pub fn local_routers_match_network_records(
    ctx: &Context,
    tenants: &BTreeSet<TenantName>,
) -> Result<bool> {
    let mut tenants_with_router = tenants & &lookup::list_tenants_with_router(ctx)?;
    // A command that gives the fabric a VLAN waits for the routers that it calls for.
    let managed_networks = lookup::read_managed_networks(ctx)?;
    for tenant in tenants {
        let mut networks = managed_networks.networks_of_tenant(tenant);
        if networks.any(|(_, spec)| fabric_vlan_of(spec).is_some())
            && lookup::host_needs_router_for_networks(ctx, &managed_networks, tenant)?
        {
            tenants_with_router.insert(tenant.clone());
        }
    }
    let mut components: Vec<_> =
        tenants_with_router.into_iter().map(ConvergeComponentId::Router).collect();
    if !components.is_empty() {
        components.push(ConvergeComponentId::Nat);
    }

    for component in &components {
        let plan = plan_component_convergence(ctx, component)?;
        let has_pending_change = plan.changes.iter().any(|change| change.steps.is_ok());
        if has_pending_change {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits briefly for the other hosts that run a tenant's containers to apply a change to the
/// tenant's networks, and warns about each host that has not. The change is kept either way.
pub(crate) fn wait_and_warn_of_lagging_hosts(ctx: &Context, tenant: &TenantName) {
    // Do not wait in the agent: the agent changes networks on behalf of a container engine, which
    // must not be delayed. Unlike a command, the agent has a record cache.
    let is_agent = ctx.records.config().cache.is_some();
    if ctx.local_fabric_overlay_config().is_none()
        || is_agent
        || netpipe_exec::dry_run::is_enabled()
    {
        return;
    }

    match wait_for_hosts_to_apply_tenant_change(ctx, tenant) {
        Ok(hosts) => {
            for host in &hosts {
                ctx.warn_once(format!(
                    "host `{}` has not applied this change, so its containers of tenant `{tenant}` \
                 keep their earlier access until its agent does; see `netpipe fabric status`",
                    escape_and_truncate(host)
                ));
            }
        }
        Err(error) => ctx.warn(format!(
            "cannot determine whether the other hosts have applied this change: {error}"
        )),
    }
}

/// Waits for the hosts that run the tenant's containers to apply the latest write to the tenant's
/// existing networks. Returns the hosts that have not done so in time.
fn wait_for_hosts_to_apply_tenant_change(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<BTreeSet<String>> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let names = Vec::from_iter(managed_networks.networks_of_tenant(tenant).map(|(name, _)| name));

    let mut latest_revision = 0;
    for name in &names {
        if let Some(entry) = ctx.records.kv()?.get(&keys::network_key(name))? {
            latest_revision = entry.mod_revision.max(latest_revision);
        }
    }

    // `locations` says which other host runs the container behind each address.
    let mesh = mesh::read_hosts_and_container_locations(ctx, &names)?.mesh;
    let mut hosts = BTreeSet::new();
    for hosts_by_ip in mesh.locations.into_values() {
        hosts.extend(hosts_by_ip.into_values());
    }
    ctx.records.wait_for_hosts_to_apply_networks(hosts, latest_revision, &ctx.interrupt)
}
