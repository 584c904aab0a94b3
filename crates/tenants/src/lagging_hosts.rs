//! The hosts whose routers lack a change: how this host checks its own, and what a command says of the others.

use std::collections::BTreeSet;

use crate::{
    ConvergeComponentId, access, lookup, mesh, plan_component_convergence, router_snapshot,
    services,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_spec::{TenantName, escape_and_truncate};

/// Whether this host's routers have the names and backends of the store.
pub fn routers_have_names_and_backends(ctx: &Context) -> Result<bool> {
    let served = lookup::read_managed_networks(ctx)?;
    for tenant in lookup::list_tenants_with_router(ctx)? {
        let differs =
            router_snapshot::with_freshly_read_snapshot(ctx, served.for_tenant(&tenant), |site| {
                Ok(access::plan_access_table_change(ctx, site, true)?.is_some()
                    || !services::plan_service_changes(ctx, site, true)?.is_empty())
            })?;
        if differs {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether this host has the networks of these tenants in force. What it cannot plan is another fault.
pub fn has_this_host_applied_networks(
    ctx: &Context,
    tenants: &BTreeSet<TenantName>,
) -> Result<bool> {
    let present = tenants & &lookup::list_tenants_with_router(ctx)?;
    let routers = Vec::from_iter(present.into_iter().map(ConvergeComponentId::Router));
    for part in routers
        .iter()
        .chain(routers.first().map(|_| &ConvergeComponentId::Nat))
    {
        if plan_component_convergence(ctx, part)?
            .changes
            .iter()
            .any(|it| it.steps.is_ok())
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits briefly for the other hosts with containers of a tenant whose networks have just been changed, and warns of
/// each that has not followed. The change stands either way.
pub(crate) fn wait_and_warn_of_lagging_hosts(ctx: &Context, tenant: &TenantName) {
    // The agent changes networks for an engine, which must not wait.
    if ctx.fabric_overlay().is_none()
        || ctx.records.config().cache.is_some()
        || netpipe_exec::dry_run::is_enabled()
    {
        return;
    }
    match wait_for_hosts_to_apply(ctx, tenant) {
        Ok(hosts) => hosts.iter().for_each(|host| {
            ctx.warn_once(format!(
                "host `{}` has not applied this change, so its containers of tenant `{tenant}` keep their earlier \
                 access until its agent does; see `netpipe fabric status`",
                escape_and_truncate(host)
            ));
        }),
        Err(error) => ctx.warn(format!("cannot tell whether the other hosts have applied this change: {error}")),
    }
}

fn wait_for_hosts_to_apply(ctx: &Context, tenant: &TenantName) -> Result<BTreeSet<String>> {
    let served = lookup::read_managed_networks(ctx)?;
    let mut revision = 0;
    let names = Vec::from_iter(served.networks_of_tenant(tenant).map(|(name, _)| name));
    for name in &names {
        let pair = ctx.records.kv()?.get(&keys::network_key(name))?;
        revision = pair.map_or(revision, |it| it.mod_revision.max(revision));
    }
    let places = mesh::read_hosts_and_container_locations(ctx, &names)?
        .mesh
        .places
        .into_values();
    let hosts = places.flat_map(|it| it.into_values()).collect();
    ctx.records
        .wait_for_hosts_to_apply(hosts, revision, &ctx.interrupt)
}
