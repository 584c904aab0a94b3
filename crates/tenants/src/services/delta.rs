//! Rewrites only the fronts of the backends that have changed. The cost does not grow with the other services.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::table::{self, cannot_read};
use super::wanted::{Front, Fronts, Holder, hairpin};
use super::{local, whole};
use crate::change::{Change, Plan};
use crate::mesh::services::Offer;
use crate::mesh::unreachable;
use crate::{lookup, mesh, services};
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::{Context, links};
use netpipe_exec::fault;
use netpipe_plan::Within;
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::OpenRouter;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{OpenTable, Patch, SeenTable, Value};
use netpipe_sys::netlink::KernelResult;

/// The part of a router's table that has been read.
struct Delta {
    router: OpenRouter,
    table: OpenTable,
    seen: SeenTable,
}

/// The outcome of a look at some fronts.
enum Found {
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
    ) -> Result<Found> {
        let store = ctx.store_id()?;
        let name = names::netns(tenant, store);
        let Some(router) = OpenRouter::open(&name)? else {
            return Ok(Found::Changes(Vec::new()));
        };
        let Some(table) = table::open(&router.netns)?.filter(|it| !it.is_dormant) else {
            return Ok(Found::NeedsWhole);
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
        let read = delta.read_rest([&before, &fronts], frame.keys());
        read.or_failed(cannot_read)?;
        let mut pieces = fronts.pieces(&delta.seen);
        pieces.chains.extend(frame);
        let patch = Patch::between(services::wanted::layout(store), &delta.seen, pieces);
        Ok(Found::Changes(table::changes(
            &Within::Router(name),
            (services::wanted::describe(&patch), patch),
            [before.routes(), fronts.routes()],
        )))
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
        [before, after]: [&Fronts; 2],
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
fn apply(ctx: &Context, tenant: &TenantName, found: Found) -> Result<bool> {
    if let Found::Changes(changes) = found {
        match Plan::from(changes).run(ctx, None) {
            Err(error) if is_misfit(&error) => {
                tracing::debug!(%error, "a change of backends has failed");
            }
            done => return done,
        }
    }
    whole::converge(ctx, &lookup::networks(ctx)?, tenant, &OnceCell::new())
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
    match ctx.records.is_offline() {
        true => Ok(mesh::read_services(ctx)?
            .mesh
            .services
            .drained
            .contains(&ctx.host)),
        false => Ok(kv.get(&keys::drain(&ctx.host))?.is_some()),
    }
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
    let offers = Vec::from_iter(changed.iter().filter_map(|it| Offer::of(it)));
    let holders = BTreeSet::from_iter(changed.iter().map(|it| Holder::local(it)));
    // One attachment's ports may move the others to other ports of the uplink.
    let with_ports = changed.iter().any(|it| has_own_ports(it));
    if with_ports {
        delta.read_shared().or_failed(cannot_read)?;
    }
    let fronts = delta.read(offers.iter().flat_map(Offer::fronts));
    let (mut fronts, is_drained) = (fronts.or_failed(cannot_read)?, is_drained(ctx)?);
    fronts.remove(|holder| holders.contains(&holder));
    let counts = |record: &&AttachmentRecord| {
        let is_gone = given
            .iter()
            .any(|it| it.detaching && it.owner == record.owner);
        record.tenant.as_ref() == Some(tenant) && !is_gone
    };
    local::add(
        &mut fronts,
        &delta.judge(now.iter().filter(counts), is_drained)?,
    );
    if with_ports {
        let published = registry.published()?;
        let judged = delta.judge(published.iter().filter(counts), is_drained)?;
        fronts.close_shared();
        local::add_shared(
            &mut fronts,
            (&lookup::networks(ctx)?, tenant),
            &published,
            &judged,
        );
    }
    Ok(fronts)
}

/// Converges the services of these attachments of this host, and of those that they replace.
pub fn attachments(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut by_tenant: BTreeMap<&TenantName, Vec<&AttachmentRecord>> = BTreeMap::new();
    let all = records
        .iter()
        .flat_map(|it| [Some(*it), it.replaces.as_deref()]);
    for record in all.flatten() {
        if let Some(tenant) = &record.tenant {
            by_tenant.entry(tenant).or_default().push(record);
        }
    }
    let mut changed = false;
    for (tenant, given) in by_tenant {
        let has_ports = given.iter().any(|it| has_own_ports(it));
        if given.iter().any(|it| it.backend.is_some())
            || has_ports && table::of_tenant(ctx, tenant)?.is_some()
        {
            let _lock = ctx.lock_services()?;
            let found = Delta::plan(ctx, tenant, |it| of_attachments(ctx, it, tenant, &given))?;
            changed |= apply(ctx, tenant, found)?;
        }
    }
    Ok(changed)
}

/// Takes a backend out of its services, before its link is removed.
pub fn leave(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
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
    Ok(!matches!(found, Found::Changes(changes) if changes.is_empty()))
}

/// Whether an address of an attachment of this host is in any service.
fn is_in_force(ctx: &Context, tenant: &TenantName, record: &AttachmentRecord) -> Result<bool> {
    let table = table::of_tenant(ctx, tenant)?;
    let Some((mut table, own)) = table.zip(record.addresses.first()) else {
        return Ok(false);
    };
    let (set, key) = hairpin(own.ip());
    Ok(table
        .get_element(&set, &key)
        .or_failed(cannot_read)?
        .is_some())
}

/// A change that the agent has seen in the store.
#[derive(Debug)]
pub enum Moved {
    /// A service has got this address.
    Opened(IpAddr),
    /// A backend of another host is healthy.
    Joined(Offer),
    Left(Offer),
}

/// Applies changes in the store to a tenant's router, in their order.
pub fn follow(
    ctx: &Context,
    tenant: &TenantName,
    all: &[Moved],
    is_drained: impl Fn(&str) -> bool,
) -> Result<bool> {
    // A whole comparison, or the creation of a router, that has read the store before these changes ends first.
    let _lock = ctx.lock_services()?;
    let wanted = |delta: &mut Delta| {
        let touched = all.iter().flat_map(|moved| match moved {
            Moved::Opened(ip) => vec![Front::Address(*ip)],
            Moved::Joined(offer) | Moved::Left(offer) => offer.fronts().collect(),
        });
        let mut fronts = delta.read(touched).or_failed(cannot_read)?;
        let unreachable = unreachable::read(&ctx.state_dir);
        for moved in all {
            match moved {
                Moved::Opened(ip) => fronts.open(Front::Address(*ip)),
                Moved::Joined(offer) => {
                    let host = &offer.owner.host;
                    if !unreachable.contains(host) && !is_drained(host) {
                        offer.fronts().for_each(|front| fronts.open(front));
                        fronts.add(Holder::far(&offer.owner), offer.targets());
                    }
                }
                Moved::Left(offer) => {
                    let holder = Holder::far(&offer.owner);
                    fronts.remove(|it| it == holder);
                }
            }
        }
        Ok(fronts)
    };
    apply(ctx, tenant, Delta::plan(ctx, tenant, wanted)?)
}
