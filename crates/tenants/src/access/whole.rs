//! Compares a router's whole table with the records of all hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::table::{cannot_read, has_table, lan, open_in};
use super::wanted::{Facts, TABLE, has_lists};
use crate::change::{Change, Plan};
use crate::served::Networks;
use crate::{access, lookup, mesh};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::{Contents, OpenRouter};
use netpipe_spec::TenantName;
use netpipe_sys::firewall::patch::{OpenTable, Patch, Seen};
use netpipe_sys::netns::Netns;

/// The tenant's routed attachments on this host. A new tenant has none, and does not pay for a search.
pub fn routed(
    ctx: &Context,
    served: &Networks,
    tenant: &TenantName,
    has_router: bool,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    match served.tenants.get(tenant).copied().map(names::uplink) {
        Some(uplink) if has_router || registry.link_is_used(&uplink)? => {
            registry.users_where(&uplink, |_| true)
        }
        _ => Ok(Vec::new()),
    }
}

/// The change that a router's table needs. `netns` is none for a router that is yet to be created. Unless `is_whole`,
/// a table with an intact frame needs none.
pub(crate) fn plan(
    ctx: &Context,
    (served, tenant): (&Networks, &TenantName),
    (netns, there): (Option<&Netns>, &Contents),
    routed: &[AttachmentRecord],
    is_whole: bool,
) -> Result<Option<Change>> {
    let (mut table, store) = (netns.map(open_in).transpose()?.flatten(), ctx.store_id()?);
    let is_done = match &mut table {
        Some(table) => !is_whole && has_frame(ctx, table, served, tenant)?,
        None => !has_lists(served, tenant, routed),
    };
    if is_done {
        return Ok(None);
    }
    tracing::debug!(%tenant, "comparing all access lists");
    // The kernel is read before the records, so each name in it is known to the store.
    let layout = access::wanted::layout(store);
    let seen = table.map(|mut table| table.read_all(&layout));
    let seen = seen.transpose().or_failed(cannot_read)?;
    let (exists, has_layout) = (seen.is_some(), matches!(seen, Some(Some(_))));
    let mut seen = seen.flatten().unwrap_or_default();
    let (line, patch) = match facts(ctx, (served, tenant), there)?.wanted(&mut seen) {
        None => return exists.then(|| removal(ctx, tenant)).transpose(),
        Some(wanted) if has_layout => {
            let patch = Patch::between(layout, &seen, wanted);
            (access::wanted::describe(&patch), patch)
        }
        Some(wanted) => {
            let how = if exists { "is damaged" } else { "is missing" };
            let line = format!("the nftables table `{TABLE}` of the access lists {how}");
            (line, Patch::anew(layout, wanted))
        }
    };
    let within = Within::Router(names::netns(tenant, store));
    Ok((!patch.is_empty()).then(|| Change::step(line, &within, super::table::step(patch))))
}

pub(super) fn removal(ctx: &Context, tenant: &TenantName) -> Result<Change> {
    let within = Within::Router(names::netns(tenant, ctx.store_id()?));
    let line = format!("no access list needs the nftables table `{TABLE}`");
    Ok(Change::step(
        line,
        &within,
        RouterStep::DelTable(TABLE, [].into()),
    ))
}

/// Whether the table has all that an attachment's lists depend on. The cost does not grow with the attachments.
pub(super) fn has_frame(
    ctx: &Context,
    table: &mut OpenTable,
    served: &Networks,
    tenant: &TenantName,
) -> Result<bool> {
    let (wanted, mut seen) = (
        access::wanted::frame(served, tenant, &lan()?, &[]),
        Seen::default(),
    );
    for chain in wanted.chains.keys() {
        let found = table.read_chain(chain).or_failed(cannot_read)?;
        seen.chains
            .extend(found.map(|found| (chain.clone(), found)));
    }
    for set in access::wanted::frame_sets() {
        seen.elements
            .extend(table.read_set(&set).or_failed(cannot_read)?);
    }
    let patch = Patch::between(access::wanted::layout(ctx.store_id()?), &seen, wanted);
    Ok(patch.is_empty() && !table.is_dormant)
}

fn facts<'f>(
    ctx: &Context,
    (served, tenant): (&'f Networks, &'f TenantName),
    there: &Contents,
) -> Result<Facts<'f>> {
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
    let Some(mut router) = OpenRouter::open(&names::netns(tenant, ctx.store_id()?))? else {
        return Ok(None);
    };
    let (there, served) = (router.contents()?, lookup::networks(ctx)?);
    // A router without networks stays as it is, for the store may be the wrong one.
    if !served.tenants.contains_key(tenant) {
        return Ok(None);
    }
    let routed = routed(ctx, &served, tenant, true)?;
    plan(
        ctx,
        (&served, tenant),
        (Some(&router.netns), &there),
        &routed,
        true,
    )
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
