//! Compares a router's whole table with the records of all hosts.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::local;
use super::table::{self, SERVICES};
use super::wanted::{self, Front, Fronts, hairpin};
use crate::change::{Change, Plan};
use crate::mesh::{self, KnownMesh, unreachable};
use crate::served::ServedTenant;
use crate::site::{self, RouterSite};
use crate::{inside, lookup};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::Contents;
use netpipe_sys::firewall::{OpenTable, SeenTable};
use netpipe_sys::netns::Netns;

/// The changes that a router's services need. Unless `is_whole`, the records of other hosts are read only if the
/// router's links or routes contradict the table.
pub(crate) fn plan(ctx: &Context, site: &RouterSite<'_>, is_whole: bool) -> Result<Vec<Change>> {
    if !is_whole && site.netns.is_some() && agrees(site.netns, site.there, site.routed)? {
        return Ok(Vec::new());
    }
    compare(site, ctx, SERVICES.open(site.netns)?, &OnceCell::new())
}

/// Whether each service address has its route, and each backend of this host that is in force has its port.
pub fn agrees(netns: Option<&Netns>, there: &Contents, own: &[AttachmentRecord]) -> Result<bool> {
    let Some(mut table) = SERVICES.open(netns)? else {
        return Ok(table::routes(there).is_empty());
    };
    let (ports, cannot) = (inside::links(there, |_| true), || SERVICES.cannot_read());
    let is_cut = |it: &&AttachmentRecord| {
        it.backend.is_some() && !it.router_port.iter().any(|port| ports.contains(port))
    };
    let cut = own.iter().filter(is_cut);
    for (set, key) in cut.flat_map(|it| &it.addresses).map(|it| hairpin(it.ip())) {
        if table.get_element(&set, &key).or_failed(cannot())?.is_some() {
            return Ok(false);
        }
    }
    let (counts, _) = Front::Address(Ipv4Addr::UNSPECIFIED.into()).count_key();
    let counts = BTreeSet::from_iter(table.read_set(&counts).or_failed(cannot())?);
    Ok(Fronts::read(&counts).routes() == table::routes(there))
}

/// Whether a few small reads prove that the tenant has no services.
fn has_none(site: &RouterSite<'_>, ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    Ok(!ctx.records.is_offline()
        && site.routed.iter().all(|it| it.backend.is_none())
        && table::routes(site.there).is_empty()
        && kv.prefix(&keys::services(site.tenant))?.is_empty()
        && (ctx.overlay().is_none() || kv.get(&keys::node(&ctx.host))?.is_some()))
}

fn wanted_fronts(
    site: &RouterSite<'_>,
    ctx: &Context,
    known: &KnownMesh,
    seen: &SeenTable,
) -> Result<Fronts> {
    let kept = match known.is_current {
        true => Fronts::default(),
        false => Fronts::read(&seen.elements),
    };
    let (offers, unreachable) = (&known.mesh.services, unreachable::read(&ctx.state_dir));
    let mut fronts = offers.fronts(site.tenant, &unreachable, kept);
    let ports = inside::links(site.there, |_| true);
    let is_drained = offers.drained.contains(&ctx.host);
    let is_in = |record: &AttachmentRecord| {
        !is_drained && local::port_if_healthy(record).is_some_and(|it| ports.contains(it))
    };
    let own = site.routed.iter();
    let own = own.filter(|it| it.tenant.as_ref() == Some(site.tenant));
    let judged = Vec::from_iter(own.map(|it| (it, is_in(it))));
    local::add(&mut fronts, &judged);
    let published = local::published(ctx, site.routed)?;
    let tenant = site.served.tenant(site.tenant);
    local::add_shared(&mut fronts, tenant, &published, &judged);
    Ok(fronts)
}

/// `known` keeps the records of the other hosts for the next router.
fn compare(
    site: &RouterSite<'_>,
    ctx: &Context,
    table: Option<OpenTable>,
    known: &OnceCell<KnownMesh>,
) -> Result<Vec<Change>> {
    if table.is_none() && has_none(site, ctx)? {
        return Ok(Vec::new());
    }
    tracing::debug!(tenant = %site.tenant, "comparing all services");
    let store = ctx.store_id()?;
    let mut routes = BTreeSet::new();
    let change = SERVICES.compare(store, site.tenant, table, |seen| {
        let known = match known.get() {
            Some(known) => known,
            None => mesh::read_services(ctx).map(|read| known.get_or_init(|| read))?,
        };
        let fronts = wanted_fronts(site, ctx, known, seen)?;
        routes = fronts.routes();
        Ok((!fronts.0.is_empty()).then(|| {
            let mut pieces = fronts.pieces(seen);
            pieces.chains.extend(wanted::frame().chains);
            pieces
        }))
    })?;
    let router = names::netns(site.tenant, store);
    let before = table::routes(site.there);
    Ok(table::with_routes(change, router, &before, &routes))
}

/// Converges the whole table of a router, if that exists. The caller holds the lock of the services.
pub(super) fn converge(
    ctx: &Context,
    tenant: ServedTenant<'_>,
    known: &OnceCell<KnownMesh>,
) -> Result<bool> {
    let changes = site::read(ctx, tenant, |site| {
        compare(site, ctx, SERVICES.open(site.netns)?, known)
    })?;
    Plan::from(changes).run(ctx, None)
}

/// Converges the services in all routers of this host.
pub(crate) fn converge_all(ctx: &Context) -> Result<bool> {
    if lookup::routers(ctx)?.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_services()?;
    let (served, known) = (lookup::networks(ctx)?, OnceCell::new());
    // The fault of one router must not keep the backends of a dead host in the others.
    let routers = lookup::routers(ctx)?;
    let all = Vec::from_iter(
        routers
            .iter()
            .map(|it| converge(ctx, served.tenant(it), &known)),
    );
    all.into_iter().try_fold(false, |any, one| Ok(any | one?))
}
