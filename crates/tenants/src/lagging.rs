//! The hosts whose routers lack a change: how this host checks its own, and what a command says of the others.

use std::collections::BTreeSet;

use crate::{Part, access, lookup, mesh, plan, services, site};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_spec::{TenantName, shown};

/// Whether this host's routers have the names and backends of the store.
pub fn has_members(ctx: &Context) -> Result<bool> {
    let served = lookup::networks(ctx)?;
    for tenant in lookup::routers(ctx)? {
        let differs = site::read(ctx, served.tenant(&tenant), |site| {
            Ok(access::plan(ctx, site, true)?.is_some()
                || !services::plan(ctx, site, true)?.is_empty())
        })?;
        if differs {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether this host has the networks of these tenants in force. What it cannot plan is another fault.
pub fn has_networks(ctx: &Context, tenants: &BTreeSet<TenantName>) -> Result<bool> {
    let present = tenants & &lookup::routers(ctx)?;
    let routers = Vec::from_iter(present.into_iter().map(Part::Router));
    for part in routers.iter().chain(routers.first().map(|_| &Part::Nat)) {
        if plan(ctx, part)?.changes.iter().any(|it| it.steps.is_ok()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits briefly for the other hosts with containers of a tenant whose networks have just been changed, and warns of
/// each that has not followed. The change stands either way.
pub(crate) fn warn(ctx: &Context, tenant: &TenantName) {
    // The agent changes networks for an engine, which must not wait.
    if ctx.overlay().is_none()
        || ctx.records.config().cache.is_some()
        || netpipe_exec::pretend::is_on()
    {
        return;
    }
    match behind(ctx, tenant) {
        Ok(hosts) => hosts.iter().for_each(|host| {
            ctx.warn_once(format!(
                "host `{}` has not applied this change, so its containers of tenant `{tenant}` keep their earlier \
                 access until its agent does; see `netpipe fabric status`",
                shown(host)
            ));
        }),
        Err(error) => ctx.warn(format!("cannot tell whether the other hosts have applied this change: {error}")),
    }
}

fn behind(ctx: &Context, tenant: &TenantName) -> Result<BTreeSet<String>> {
    let (served, mut revision) = (lookup::networks(ctx)?, 0);
    let names = Vec::from_iter(served.networks_of(tenant).map(|(name, _)| name));
    for name in &names {
        let pair = ctx.records.kv()?.get(&keys::network(name))?;
        revision = pair.map_or(revision, |it| it.mod_revision.max(revision));
    }
    let places = mesh::read(ctx, &names)?.mesh.places.into_values();
    let hosts = places.flat_map(|it| it.into_values()).collect();
    ctx.records.await_hosts(hosts, revision, &ctx.interrupt)
}
