//! Rewrites only the fronts of the backends that have changed. The cost does not grow with the other services.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use super::table::{self, SERVICES};
use super::wanted::{Front, Fronts, Holder, hairpin};
use super::{local, whole};
use crate::change::{Change, Plan};
use crate::mesh::model::MeshChange;
use crate::mesh::services::MeshBackend;
use crate::mesh::{self, unreachable};
use crate::patched::by_tenant;
use crate::{lookup, services};
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::{Context, links};
use netpipe_exec::fault;
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::OpenRouter;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, SeenTable, Value};
use netpipe_sys::netlink::KernelResult;

/// The part of a router's table that has been read.
struct Delta {
    router: OpenRouter,
    table: OpenTable,
    seen: SeenTable,
}

/// The result of comparing some fronts.
enum DeltaPlan {
    Changes(Vec<Change>),
    /// The table is missing or damaged.
    NeedsWhole,
}

impl Delta {
    /// Looks at some fronts of a tenant's router. A missing router gets its table when it is created.
    fn plan(
        ctx: &Context,
        tenant: &TenantName,
        wanted: impl FnOnce(&mut Self) -> Result<Fronts>,
    ) -> Result<DeltaPlan> {
        let store = ctx.store_id()?;
        let name = names::netns(tenant, store);
        let Some(router) = OpenRouter::open(&name)? else {
            return Ok(DeltaPlan::Changes(Vec::new()));
        };
        let table = SERVICES.open(Some(&router.netns))?;
        let Some(table) = table.filter(|it| !it.is_dormant) else {
            return Ok(DeltaPlan::NeedsWhole);
        };
        let seen = SeenTable::default();
        let mut delta = Self {
            router,
            table,
            seen,
        };
        let fronts = wanted(&mut delta)?;
        let before = Fronts::read(&delta.seen.elements);
        let frame = services::wanted::frame().chains;
        let read = delta.read_rest(&before, &fronts, frame.keys());
        read.or_failed(SERVICES.cannot_read())?;
        let mut pieces = fronts.pieces(&delta.seen);
        pieces.chains.extend(frame);
        let change = SERVICES.patch(store, tenant, &delta.seen, pieces);
        let changes = table::with_routes(change, name, &before.routes(), &fronts.routes());
        Ok(DeltaPlan::Changes(changes))
    }

    /// Reads these fronts, and returns all that have been read.
    fn read(&mut self, fronts: impl IntoIterator<Item = Front>) -> KernelResult<Fronts> {
        for front in BTreeSet::from_iter(fronts) {
            let (set, key) = front.count_key();
            let Some(element) = self.table.get_element(&set, &key)? else {
                continue;
            };
            let [Value::Number(count)] = element.value[..] else {
                continue;
            };
            self.seen.elements.insert(element);
            for (set, key) in (0..count).flat_map(|position| front.position_keys(position)) {
                let Some(element) = self.table.get_element(&set, &key)? else {
                    break;
                };
                self.seen.elements.insert(element);
            }
        }
        Ok(Fronts::read(&self.seen.elements))
    }

    /// Reads all ports that backends of this host share.
    fn read_shared(&mut self) -> KernelResult<()> {
        for set in services::wanted::shared_sets() {
            self.seen.elements.extend(self.table.read_set(&set)?);
        }
        Ok(())
    }

    /// Reads the chains and the other elements that go with the fronts before and after the change.
    fn read_rest<'f>(
        &mut self,
        before: &Fronts,
        after: &Fronts,
        frame: impl Iterator<Item = &'f String>,
    ) -> KernelResult<()> {
        let fronts = before.0.iter().chain(&after.0);
        let backends = fronts.filter(|it| !it.0.is_port()).flat_map(|it| it.1);
        let own = backends.filter(|(_, holder)| holder.is_local());
        let own = BTreeSet::from_iter(own.map(|(target, _)| target.ip()));
        let mut keys = Vec::from_iter(own.into_iter().map(hairpin));
        let mut chains = Vec::from_iter(frame.cloned());
        for ((chain, _), (set, element)) in
            after.counts().into_iter().map(services::wanted::spreading)
        {
            chains.push(chain);
            keys.push((set, element.key));
        }
        for (set, key) in keys {
            self.seen
                .elements
                .extend(self.table.get_element(&set, &key)?);
        }
        for chain in chains {
            let found = self.table.read_chain(&chain)?;
            self.seen.chains.extend(found.map(|found| (chain, found)));
        }
        Ok(())
    }

    /// Tells for each of these attachments of this host whether it gets new connections.
    fn judge<'r>(
        &mut self,
        all: impl Iterator<Item = &'r AttachmentRecord>,
        is_drained: bool,
    ) -> Result<Vec<(&'r AttachmentRecord, bool)>> {
        let judge = |record: &'r AttachmentRecord| {
            let port = local::port_if_healthy(record).filter(|_| !is_drained);
            let link = port.map(|port| links::find(&mut self.router.netlink, port));
            Ok((record, link.transpose()?.flatten().is_some()))
        };
        all.map(judge).collect()
    }
}

/// Makes the changes. If they do not fit the table, somebody has changed it, and a whole comparison repairs that. The
/// caller holds the lock of the services.
fn apply(ctx: &Context, tenant: &TenantName, found: DeltaPlan) -> Result<bool> {
    if let DeltaPlan::Changes(changes) = found {
        match Plan::from(changes).run(ctx, None) {
            Err(error) if is_misfit(&error) => {
                tracing::debug!(%error, "a change of backends has failed");
            }
            done => return done,
        }
    }
    whole::converge(ctx, lookup::networks(ctx)?.tenant(tenant), &OnceCell::new())
}

fn is_misfit(error: &Error) -> bool {
    !matches!(error.kind(), Kind::Interrupted(_)) && !fault::is_injected(error)
}

/// Whether it publishes a port on this host alone.
fn has_own_ports(record: &AttachmentRecord) -> bool {
    record.publish.iter().any(|port| !port.fabric)
}

fn is_drained(ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        let services = mesh::read_services(ctx)?.mesh.services;
        return Ok(services.drained.contains(&ctx.host));
    }
    Ok(kv.get(&keys::drain(&ctx.host))?.is_some())
}

/// The fronts of these attachments of this host, as their records are now. A given record that is detaching counts
/// as gone.
fn of_attachments(
    ctx: &Context,
    delta: &mut Delta,
    tenant: &TenantName,
    given: &[&AttachmentRecord],
) -> Result<Fronts> {
    let registry = ctx.registry()?;
    let mut now = Vec::new();
    for owner in BTreeSet::from_iter(given.iter().map(|it| &it.owner)) {
        now.extend(registry.attachment(owner)?);
    }
    let changed = Vec::from_iter(given.iter().copied().chain(&now));
    let offers = Vec::from_iter(changed.iter().filter_map(|it| MeshBackend::of(it)));
    let holders = BTreeSet::from_iter(changed.iter().map(|it| Holder::local(it)));
    // One attachment's ports may move the others to other ports of the uplink.
    let with_ports = changed.iter().any(|it| has_own_ports(it));
    if with_ports {
        delta.read_shared().or_failed(SERVICES.cannot_read())?;
    }
    let fronts = delta.read(offers.iter().flat_map(MeshBackend::fronts));
    let (mut fronts, is_drained) = (fronts.or_failed(SERVICES.cannot_read())?, is_drained(ctx)?);
    fronts.remove(|holder| holders.contains(&holder));
    let counts = |record: &&AttachmentRecord| {
        let is_gone = given
            .iter()
            .any(|it| it.detaching && it.owner == record.owner);
        record.tenant.as_ref() == Some(tenant) && !is_gone
    };
    let judged = delta.judge(now.iter().filter(counts), is_drained)?;
    local::add(&mut fronts, &judged);
    if with_ports {
        let published = registry.published()?;
        let judged = delta.judge(published.iter().filter(counts), is_drained)?;
        fronts.close_shared();
        let served = lookup::networks(ctx)?;
        local::add_shared(&mut fronts, served.tenant(tenant), &published, &judged);
    }
    Ok(fronts)
}

/// Converges the services of these attachments of this host, and of those that they replace.
pub(crate) fn attachments(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut changed = false;
    for (tenant, given) in by_tenant(records) {
        let has_ports = given.iter().any(|it| has_own_ports(it));
        if given.iter().any(|it| it.backend.is_some())
            || has_ports && SERVICES.of_tenant(ctx, tenant)?.is_some()
        {
            let _lock = ctx.lock_services()?;
            let found = Delta::plan(ctx, tenant, |it| of_attachments(ctx, it, tenant, &given))?;
            changed |= apply(ctx, tenant, found)?;
        }
    }
    Ok(changed)
}

/// Takes a backend out of its services, before its link is removed.
pub(crate) fn leave(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.backend.is_none() {
        return Ok(false);
    }
    let leaving = AttachmentRecord {
        detaching: true,
        replaces: None,
        ..record.clone()
    };
    attachments(ctx, &[&leaving])
}

/// Whether the router treats an attachment of this host in another way than its record says. It takes no lock.
pub fn differs(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    if record.backend.is_none() {
        return is_in_force(ctx, tenant, record);
    }
    let found = Delta::plan(ctx, tenant, |it| of_attachments(ctx, it, tenant, &[record]))?;
    Ok(!matches!(found, DeltaPlan::Changes(changes) if changes.is_empty()))
}

/// Whether an address of an attachment of this host is in any service.
fn is_in_force(ctx: &Context, tenant: &TenantName, record: &AttachmentRecord) -> Result<bool> {
    let table = SERVICES.of_tenant(ctx, tenant)?;
    let Some((mut table, own)) = table.zip(record.addresses.first()) else {
        return Ok(false);
    };
    let (set, key) = hairpin(own.ip());
    let element = table.get_element(&set, &key);
    Ok(element.or_failed(SERVICES.cannot_read())?.is_some())
}

/// Applies the changes of services and of other hosts' backends to a tenant's router, in their order.
pub(crate) fn follow(ctx: &Context, tenant: &TenantName, all: &[MeshChange]) -> Result<bool> {
    let touched = Vec::from_iter(all.iter().flat_map(|change| match change {
        MeshChange::ServiceOpened(ip) => vec![Front::Address(*ip)],
        MeshChange::BackendJoined(it) | MeshChange::BackendLeft(it) => it.fronts().collect(),
        _ => Vec::new(),
    }));
    if touched.is_empty() {
        return Ok(false);
    }
    // A whole comparison, or the creation of a router, that has read the store before these changes ends first.
    let _lock = ctx.lock_services()?;
    let wanted = |delta: &mut Delta| {
        let mut fronts = delta.read(touched).or_failed(SERVICES.cannot_read())?;
        let unreachable = unreachable::read(&ctx.state_dir);
        // A host may have been drained while these changes waited for the lock.
        let cache = ctx.records.config().cache.as_ref();
        let is_drained = |host: &str| {
            cache.is_some_and(|it| it.read(|all| all.get(&keys::drain(host)).is_some()))
        };
        let is_out = |host: &str| unreachable.contains(host) || is_drained(host);
        for change in all {
            match change {
                MeshChange::ServiceOpened(ip) => fronts.open(Front::Address(*ip)),
                MeshChange::BackendJoined(backend) if !is_out(&backend.owner.host) => {
                    backend.fronts().for_each(|front| fronts.open(front));
                    fronts.add(Holder::far(&backend.owner), backend.targets());
                }
                MeshChange::BackendLeft(backend) => {
                    let holder = Holder::far(&backend.owner);
                    fronts.remove(|it| it == holder);
                }
                _ => {}
            }
        }
        Ok(fronts)
    };
    apply(ctx, tenant, Delta::plan(ctx, tenant, wanted)?)
}
