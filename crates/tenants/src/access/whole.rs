//! Compares a router's whole table with the records of all hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::table::{LISTS, has_table, lan};
use super::wanted::{Facts, has_lists};
use crate::change::{Change, Plan};
use crate::served::Networks;
use crate::site::{self, RouterSite};
use crate::{access, lookup, mesh};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::query::Having;
use netpipe_resolve::router::Contents;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, Patch, SeenTable};

/// The change that a router's table needs. Unless `is_whole`, a table with an intact frame needs none.
pub(crate) fn plan(ctx: &Context, site: &RouterSite<'_>, is_whole: bool) -> Result<Option<Change>> {
    let (mut table, RouterSite { served, tenant, .. }) = (LISTS.open(site.netns)?, site);
    let is_done = match &mut table {
        Some(table) => !is_whole && has_frame(ctx, table, served, tenant)?,
        None => !has_lists(served, tenant, site.routed),
    };
    if is_done {
        return Ok(None);
    }
    tracing::debug!(%tenant, "comparing all access lists");
    let wanted = |seen: &mut SeenTable| Ok(facts(ctx, site)?.wanted(seen));
    LISTS.compare(ctx.store_id()?, tenant, table, wanted)
}

/// Whether the table has all that an attachment's lists depend on. The cost does not grow with the attachments.
pub(super) fn has_frame(
    ctx: &Context,
    table: &mut OpenTable,
    served: &Networks,
    tenant: &TenantName,
) -> Result<bool> {
    let wanted = access::wanted::frame(served, tenant, &lan()?, &[]);
    let mut seen = SeenTable::default();
    for chain in wanted.chains.keys() {
        let found = table.read_chain(chain).or_failed(LISTS.cannot_read())?;
        seen.chains
            .extend(found.map(|found| (chain.clone(), found)));
    }
    for set in access::wanted::frame_sets() {
        seen.elements
            .extend(table.read_set(&set).or_failed(LISTS.cannot_read())?);
    }
    let patch = Patch::between(access::wanted::layout(ctx.store_id()?), &seen, wanted);
    Ok(patch.is_empty() && !table.is_dormant)
}

fn facts<'f>(ctx: &Context, site: &RouterSite<'f>) -> Result<Facts<'f>> {
    let (served, tenant, there) = (site.served, site.tenant, site.there);
    let records = ctx.registry()?.select(&[Having::Tenant(tenant)])?;
    let (mut far, mut is_current) = (BTreeMap::new(), true);
    if served.overlay.is_some() {
        let mut known = mesh::read_members(ctx)?;
        far = known.mesh.members.remove(tenant).unwrap_or_default();
        is_current = known.is_current;
    }
    Ok(Facts {
        served,
        tenant,
        lan: lan()?,
        records,
        links: there.links.values().map(|link| link.name.clone()).collect(),
        routes: routes_to_ports(there),
        far,
        is_current,
    })
}

fn routes_to_ports(there: &Contents) -> BTreeMap<IpAddr, String> {
    let routes = there.routes.iter().filter_map(|route| {
        let port = &there.links.get(&route.link?)?.name;
        (!names::is_routers_own(port)).then(|| (route.to.ip(), port.clone()))
    });
    routes.collect()
}

/// Converges the whole table of an existing router. The caller holds the lock of the routes.
pub(super) fn converge(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let change = compare(ctx, tenant)?;
    let is_first = change.as_ref().is_some_and(Change::creates_lists);
    let changed = Plan::from(Vec::from_iter(change)).run(ctx, None)?;
    if is_first {
        catch_up(ctx, tenant)?;
    }
    Ok(changed)
}

/// Compares a table that was just created once more. Commands and the agent skip a router without the table, and take
/// no lock for that. So a name that they have recorded during the first comparison is found only by a second one.
pub fn catch_up(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    let change = compare(ctx, tenant)?.filter(|change| !change.creates_lists());
    Plan::from(Vec::from_iter(change)).run(ctx, None)
}

fn compare(ctx: &Context, tenant: &TenantName) -> Result<Option<Change>> {
    let served = lookup::networks(ctx)?;
    site::read(ctx, served.tenant(tenant), |site| plan(ctx, site, true))
}

/// Brings `lan` and `host` in all routers up to date, after a command has changed the host's addresses.
pub fn host_addresses(ctx: &Context) -> Result<bool> {
    let mut changed = false;
    for tenant in lookup::routers(ctx)? {
        if has_table(ctx, &tenant)? {
            let _lock = ctx.lock_routes()?;
            changed |= converge(ctx, &tenant)?;
        }
    }
    Ok(changed)
}

/// Has all routers judge their allowed connections again. An agent of release 0.3.0 removes names without that.
pub fn judge_again(ctx: &Context) -> Result<()> {
    for tenant in lookup::routers(ctx)? {
        let (store, _lock) = (ctx.store_id()?, ctx.lock_routes()?);
        if has_table(ctx, &tenant)? {
            let patch = Patch::new_generation(access::wanted::layout(store));
            let line = "open connections have not been judged since the agent's start".into();
            Plan::from(vec![LISTS.change(store, &tenant, line, patch)]).run(ctx, None)?;
        }
    }
    Ok(())
}
