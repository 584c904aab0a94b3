//! Reads a router's table, and turns its differences into changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::wanted::{Front, Fronts, TABLE, describe, layout, stale};
use crate::change::Change;
use crate::patched::PatchedTable;
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::Within;
use netpipe_plan::router::stale::Stale;
use netpipe_plan::router::{Item, names};
use netpipe_resolve::router::Contents;
use netpipe_spec::TenantName;

pub(super) const SERVICES: PatchedTable = PatchedTable {
    name: TABLE,
    noun: "service",
    layout,
    describe,
    stale: |patch| Stale::Flows(stale(&patch.edit)),
};

/// The routes that a router has for service addresses.
pub(crate) fn routes(there: &Contents) -> BTreeSet<Item> {
    let Some(index) = there.named(&names::loopback()).map(|link| link.index) else {
        return BTreeSet::new();
    };
    let own = there.routes.iter().filter(|it| it.link == Some(index));
    own.map(|it| Item::Route(it.on(Some(names::loopback()))))
        .collect()
}

/// A change of the table, with the changes from the routes `before` to those `after`. A route exists only while the
/// table has its address, because the route alone leads nowhere.
pub(super) fn with_routes(
    change: Option<Change>,
    router: String,
    before: &BTreeSet<Item>,
    after: &BTreeSet<Item>,
) -> Vec<Change> {
    let (within, is_explained) = (Within::Router(router), change.is_some());
    let gone = before
        .difference(after)
        .map(|it| Change::delete(&within, it));
    let new = after.difference(before).map(|it| Change::add(&within, it));
    let new = new.map(|it| if is_explained { it.silent() } else { it });
    gone.chain(change).chain(new).collect()
}

/// The fronts of a tenant's router on this host, each with the backends that get new connections now.
pub fn in_force(ctx: &Context, tenant: &TenantName) -> Result<BTreeMap<Front, Vec<SocketAddr>>> {
    let Some(mut table) = SERVICES.of_tenant(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let seen = table.read_all(&layout(ctx.store_id()?));
    let seen = seen.or_failed(SERVICES.cannot_read())?.unwrap_or_default();
    let all = Fronts::read(&seen.elements).0.into_iter();
    Ok(all
        .map(|(front, backends)| (front, backends.into_keys().collect()))
        .collect())
}
