//! Reads a router's table, and turns its differences into changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::wanted::{Front, Fronts, TABLE, layout, stale};
use crate::change::Change;
use crate::lookup;
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::stale::Stale;
use netpipe_plan::router::{Item, names};
use netpipe_plan::{RouterStep, Within};
use netpipe_resolve::router::Contents;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, Patch};
use netpipe_sys::netns::Netns;

pub(super) fn cannot_read() -> String {
    format!("cannot read the nftables table `{TABLE}`")
}

pub(super) fn open(netns: &Netns) -> Result<Option<OpenTable>> {
    netns.run(|| OpenTable::open(TABLE))?.or_failed(cannot_read)
}

/// None if the router or its table is missing.
pub(super) fn of_tenant(ctx: &Context, tenant: &TenantName) -> Result<Option<OpenTable>> {
    lookup::open_router(ctx, tenant)?.map_or(Ok(None), |netns| open(&netns))
}

/// The routes that a router has for service addresses.
pub fn routes(there: &Contents) -> BTreeSet<Item> {
    let Some(index) = there.named(&names::loopback()).map(|link| link.index) else {
        return BTreeSet::new();
    };
    let own = there.routes.iter().filter(|it| it.link == Some(index));
    own.map(|it| Item::Route(it.on(Some(names::loopback()))))
        .collect()
}

/// A patch with its description, and the changes from the routes `before` to those `after`. A route exists only while
/// the table has its address, because it leads nowhere.
pub(super) fn changes(
    within: &Within,
    (line, patch): (String, Patch),
    [before, after]: [BTreeSet<Item>; 2],
) -> Vec<Change> {
    let gone = before.difference(&after);
    let mut all = Vec::from_iter(gone.map(|route| Change::delete(within, route)));
    let is_explained = !patch.is_empty();
    if is_explained {
        let stale = Stale::Flows(stale(&patch.edit));
        all.push(Change::step(
            line,
            within,
            RouterStep::PatchTable(patch, stale),
        ));
    }
    for route in after.difference(&before) {
        let change = Change::add(within, route);
        all.push(if is_explained {
            change.silent()
        } else {
            change
        });
    }
    all
}

/// The fronts of a tenant's router on this host, each with the backends that get new connections now.
pub fn in_force(ctx: &Context, tenant: &TenantName) -> Result<BTreeMap<Front, Vec<SocketAddr>>> {
    let Some(mut table) = of_tenant(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let seen = table.read_all(&layout(ctx.store_id()?));
    let seen = seen.or_failed(cannot_read)?.unwrap_or_default();
    let all = Fronts::read(&seen.elements).0.into_iter();
    Ok(all
        .map(|(front, backends)| (front, backends.into_keys().collect()))
        .collect())
}
