//! Compares a router's whole table with the records of all hosts.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::local;
use super::table::{self, cannot_read};
use super::wanted::{Front, Fronts, TABLE, hairpin};
use crate::change::{Change, Plan};
use crate::mesh::{self, Known, unreachable};
use crate::served::Networks;
use crate::{access, inside, lookup, services};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::{Contents, OpenRouter};
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, Patch, SeenTable};
use netpipe_sys::netlink::KernelResult;
use netpipe_sys::netns::Netns;

/// One router, with its contents and its routed attachments.
struct Site<'s> {
    served: &'s Networks,
    tenant: &'s TenantName,
    there: &'s Contents,
    routed: &'s [AttachmentRecord],
}

/// The changes that a router's services need. `netns` is none for a router that is yet to be created. Unless
/// `is_whole`, the records of other hosts are read only if the router's links or routes contradict the table.
pub(crate) fn plan(
    ctx: &Context,
    (served, tenant): (&Networks, &TenantName),
    (netns, there): (Option<&Netns>, &Contents),
    routed: &[AttachmentRecord],
    is_whole: bool,
) -> Result<Vec<Change>> {
    let site = Site {
        served,
        tenant,
        there,
        routed,
    };
    let mut table = netns.map(table::open).transpose()?.flatten();
    if !is_whole && netns.is_some() && site.agrees(table.as_mut()).or_failed(cannot_read)? {
        return Ok(Vec::new());
    }
    site.compare(ctx, table, &OnceCell::new())
}

impl Site<'_> {
    /// Whether each service address has its route, and each backend of this host that is in force has its port.
    fn agrees(&self, table: Option<&mut OpenTable>) -> KernelResult<bool> {
        let Some(table) = table else {
            return Ok(table::routes(self.there).is_empty());
        };
        let ports = inside::links(self.there, |_| true);
        let is_cut = |it: &&AttachmentRecord| {
            it.backend.is_some() && !it.router_port.iter().any(|port| ports.contains(port))
        };
        let cut = self.routed.iter().filter(is_cut);
        for (set, key) in cut.flat_map(|it| &it.addresses).map(|it| hairpin(it.ip())) {
            if table.get_element(&set, &key)?.is_some() {
                return Ok(false);
            }
        }
        let (counts, _) = Front::Address(Ipv4Addr::UNSPECIFIED.into()).count_key();
        let counts = BTreeSet::from_iter(table.read_set(&counts)?);
        Ok(Fronts::read(&counts).routes() == table::routes(self.there))
    }

    /// Whether a few small reads prove that the tenant has no services.
    fn has_none(&self, ctx: &Context) -> Result<bool> {
        let kv = ctx.records.kv()?;
        Ok(!ctx.records.is_offline()
            && self.routed.iter().all(|it| it.backend.is_none())
            && table::routes(self.there).is_empty()
            && kv.prefix(&keys::services(self.tenant))?.is_empty()
            && (ctx.overlay().is_none() || kv.get(&keys::node(&ctx.host))?.is_some()))
    }

    fn wanted(&self, ctx: &Context, known: &Known, seen: &SeenTable) -> Result<Fronts> {
        let kept = match known.is_current {
            true => Fronts::default(),
            false => Fronts::read(&seen.elements),
        };
        let (offers, unreachable) = (&known.mesh.services, unreachable::read(&ctx.state_dir));
        let mut fronts = offers.fronts(self.tenant, &unreachable, kept);
        let ports = inside::links(self.there, |_| true);
        let is_drained = offers.drained.contains(&ctx.host);
        let is_in = |record: &AttachmentRecord| {
            !is_drained && local::port_if_healthy(record).is_some_and(|it| ports.contains(it))
        };
        let own = self.routed.iter();
        let own = own.filter(|it| it.tenant.as_ref() == Some(self.tenant));
        let judged = Vec::from_iter(own.map(|it| (it, is_in(it))));
        local::add(&mut fronts, &judged);
        let published = local::published(ctx, self.routed)?;
        local::add_shared(&mut fronts, (self.served, self.tenant), &published, &judged);
        Ok(fronts)
    }

    /// `known` keeps the records of the other hosts for the next router.
    fn compare(
        &self,
        ctx: &Context,
        table: Option<OpenTable>,
        known: &OnceCell<Known>,
    ) -> Result<Vec<Change>> {
        if table.is_none() && self.has_none(ctx)? {
            return Ok(Vec::new());
        }
        tracing::debug!(tenant = %self.tenant, "comparing all services");
        let store = ctx.store_id()?;
        let layout = services::wanted::layout(store);
        let seen = table.map(|mut table| table.read_all(&layout));
        let seen = seen.transpose().or_failed(cannot_read)?;
        let (exists, has_layout) = (seen.is_some(), matches!(seen, Some(Some(_))));
        let seen = seen.flatten().unwrap_or_default();
        let known = match known.get() {
            Some(known) => known,
            None => mesh::read_services(ctx).map(|read| known.get_or_init(|| read))?,
        };
        let fronts = self.wanted(ctx, known, &seen)?;
        let within = Within::Router(names::netns(self.tenant, store));
        let routes = table::routes(self.there);
        if fronts.0.is_empty() {
            let mut all = Vec::from_iter(routes.iter().map(|it| Change::delete(&within, it)));
            let line = format!("no service needs the nftables table `{TABLE}`");
            let removal = RouterStep::DelTable(TABLE, [].into());
            all.extend(exists.then(|| Change::step(line, &within, removal)));
            return Ok(all);
        }
        let mut wanted = fronts.pieces(&seen);
        wanted.chains.extend(services::wanted::frame().chains);
        let described = if has_layout {
            let patch = Patch::between(layout, &seen, wanted);
            (services::wanted::describe(&patch), patch)
        } else {
            let how = if exists { "is damaged" } else { "is missing" };
            let line = format!("the nftables table `{TABLE}` of the services {how}");
            (line, Patch::anew(layout, wanted))
        };
        Ok(table::changes(
            &within,
            described,
            [routes, fronts.routes()],
        ))
    }
}

/// Converges the whole table of a router, if that exists. The caller holds the lock of the services.
pub(super) fn converge(
    ctx: &Context,
    served: &Networks,
    tenant: &TenantName,
    known: &OnceCell<Known>,
) -> Result<bool> {
    let router = OpenRouter::open(&names::netns(tenant, ctx.store_id()?))?;
    // A router without networks stays as it is, for the store may be the wrong one.
    let Some(mut router) = router.filter(|_| served.tenants.contains_key(tenant)) else {
        return Ok(false);
    };
    let site = Site {
        served,
        tenant,
        there: &router.contents()?,
        routed: &access::routed(ctx, served, tenant, true)?,
    };
    Plan::from(site.compare(ctx, table::open(&router.netns)?, known)?).run(ctx, None)
}

/// Converges the services in all routers of this host, and nothing else. It is for a change that may concern many
/// services: a host is drained or unreachable, or a service or a port on every host has gone.
pub fn converge_all(ctx: &Context) -> Result<bool> {
    if lookup::routers(ctx)?.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_services()?;
    let (served, known) = (lookup::networks(ctx)?, OnceCell::new());
    // The fault of one router must not keep the backends of a dead host in the others.
    let routers = lookup::routers(ctx)?;
    let all = Vec::from_iter(routers.iter().map(|it| converge(ctx, &served, it, &known)));
    all.into_iter().try_fold(false, |any, one| Ok(any | one?))
}
