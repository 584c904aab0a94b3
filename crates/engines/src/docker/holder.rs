//! The containers that hold Docker's addresses, as recorded in the reservations' notes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::pool::{self, Pool};
use netpipe_base::{Error, Result};
use netpipe_containers::Container;
use netpipe_containers::ListedContainer;
use netpipe_containers::networks::DRIVER;
use netpipe_containers::{awake, created};
use netpipe_context::Context;
use netpipe_registry::note::Holder;
use netpipe_spec::{NetworkName, shown};
use netpipe_tenants::ipam::network;

/// An address of one of this host's containers. Its methods change nothing if a link has the
/// address, or if it has another holder by now.
#[derive(Debug, PartialEq, Eq)]
pub struct Held {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub holder: Holder,
}

impl Held {
    /// Gives the address to another holder, and returns whether that worked.
    pub fn transfer(&self, ctx: &Context, to: &Holder) -> Result<bool> {
        let (before, after) = (self.holder.note(&ctx.host), to.note(&ctx.host));
        let registry = ctx.registry()?;
        registry.change_note(&self.network, self.ip, &before, &after)
    }

    /// Keeps the address for its container's next start, or frees it if the container is unknown.
    pub fn release(&self, ctx: &Context) -> Result<()> {
        if self.holder.is_known() {
            self.transfer(ctx, &self.holder.with_use(false)).map(drop)
        } else {
            self.free(ctx)
        }
    }

    pub(super) fn free(&self, ctx: &Context) -> Result<()> {
        let (registry, note) = (ctx.registry()?, self.holder.note(&ctx.host));
        registry.free_noted(&self.network, self.ip, &note).map(drop)
    }

    /// Whether a container in Docker's list has the address now.
    fn is_used(&self, containers: &[ListedContainer]) -> bool {
        let has_address = |container: &ListedContainer| container.addresses.contains(&self.ip);
        containers.iter().any(has_address)
    }

    fn belongs_to(&self, id: &str) -> bool {
        !self.holder.id.is_empty() && id.starts_with(&self.holder.id)
    }
}

fn in_networks(ctx: &Context, networks: &[NetworkName]) -> Result<Vec<Held>> {
    ctx.records.addresses(|addresses| {
        let mut held = Vec::new();
        for name in networks {
            held.extend(addresses.noted(name).filter_map(|(ip, note)| {
                let (holder, network) = (Holder::of(&ctx.host, note)?, name.clone());
                Some(Held {
                    network,
                    ip,
                    holder,
                })
            }));
        }
        held
    })
}

pub(super) fn all(ctx: &Context) -> Result<Vec<Held>> {
    let names = network::list(ctx)?.into_iter().map(|(name, _)| name);
    in_networks(ctx, &names.collect::<Vec<_>>())
}

/// The token of an address whose pool is being replaced. Its container's next start gives it the new one.
const NEXT_POOL: &str = "next";

fn is_for_pool(holder: &Holder, token: &str) -> bool {
    holder.token == token || holder.token == NEXT_POOL
}

/// Lets stopped containers keep their addresses while Docker's copy of a network is recreated.
pub(super) fn keep_for_next_pool(ctx: &Context, network: &NetworkName) -> Result<()> {
    for held in in_networks(ctx, std::slice::from_ref(network))? {
        if !held.holder.uses && held.holder.token != NEXT_POOL {
            let mut holder = held.holder.clone();
            holder.token = NEXT_POOL.into();
            held.transfer(ctx, &holder)?;
        }
    }
    Ok(())
}

pub(super) fn in_pool(ctx: &Context, pool: &Pool) -> Result<Vec<Held>> {
    let mut held = in_networks(ctx, std::slice::from_ref(&pool.network))?;
    held.retain(|held| is_for_pool(&held.holder, &pool.token) && pool.subnet.contains(held.ip));
    Ok(held)
}

pub fn of_container(ctx: &Context, id: &str) -> Result<Vec<Held>> {
    let mut held = all(ctx)?;
    held.retain(|held| held.belongs_to(id));
    Ok(held)
}

/// `ReleasePool`: frees the addresses kept for a removed network's containers.
pub(super) fn release_pool(ctx: &Context, pool: &Pool) -> Result<()> {
    for held in in_pool(ctx, pool)? {
        if held.holder.token != NEXT_POOL {
            held.free(ctx)?;
        }
    }
    pool.unregister(ctx)
}

/// Frees the addresses of the pools with these tokens.
pub(super) fn free_all(ctx: &Context, network: &NetworkName, tokens: &[String]) -> Result<()> {
    let held = in_networks(ctx, std::slice::from_ref(network))?;
    let mut own = held
        .iter()
        .filter(|held| tokens.contains(&held.holder.token));
    own.try_for_each(|held| held.free(ctx))
}

/// Records an address's container, once Docker has reported it.
pub(super) fn identify(
    ctx: &Context,
    space: &NetworkName,
    ip: IpAddr,
    found: &Container,
) -> Result<()> {
    ctx.registry()?.change_notes(space, ip, |note| {
        let holder = Holder {
            uses: true,
            id: found.id.get(..created::SHORT)?.into(),
            name: found.name.clone(),
            ..Holder::of(&ctx.host, note)?
        };
        Some(holder.note(&ctx.host))
    })?;
    // Free its previous address: before Docker 28, that is unknown when the container starts.
    let now = ctx.registry()?.holder(space, ip)?;
    let now = now.and_then(|held| Holder::of(&ctx.host, &held.note?));
    let Some(now) = now else { return Ok(()) };
    let is_old =
        |holder: &Holder| !holder.uses && holder.id == now.id && is_for_pool(holder, &now.token);
    let mut old = in_networks(ctx, std::slice::from_ref(space))?;
    old.retain(|old| old.ip.is_ipv4() == ip.is_ipv4() && old.ip != ip && is_old(&old.holder));
    old.iter().try_for_each(|old| old.free(ctx))
}

/// The holder of an address that Docker has just been given; none if a link has it already.
pub(super) fn newcomer(ctx: &Context, network: &NetworkName, ip: IpAddr) -> Result<Option<Holder>> {
    let held = ctx.registry()?.holder(network, ip)?;
    let unused = held.filter(|held| held.owner.is_none());
    let holder = unused.and_then(|held| Holder::of(&ctx.host, &held.note?));
    Ok(holder.filter(|holder| holder.uses))
}

/// Docker's containers, or those with one of these ids or names. A busy Docker is asked up to four
/// times while it `is_running`: without the answer, a replaced container loses its address.
pub(super) fn containers(
    ctx: &Context,
    filter: Option<(&str, &[String])>,
    is_running: impl Fn() -> bool,
) -> Result<Vec<ListedContainer>> {
    let mut engine = ctx.engine()?;
    let mut attempts = (0..4).take_while(|_| is_running() && ctx.interrupt.check().is_ok());
    let found = attempts.find_map(|_| match filter {
        Some((key, values)) => engine.listed_with(key, values, &ctx.interrupt),
        None => engine.listed(&ctx.interrupt),
    });
    ctx.interrupt.check()?;
    found.ok_or_else(not_responding)
}

fn not_responding() -> Error {
    Error::unreachable("Docker does not answer")
}

/// Whether the engine can tell which of Docker's containers exist. One that has started with an empty
/// data directory knows none of them.
fn knows_containers(ctx: &Context) -> Result<bool> {
    let abilities = ctx.engine()?.abilities(&ctx.interrupt)?;
    Ok(!abilities.is_podman() && !abilities.is_blank())
}

/// Frees a removed container's addresses, and returns them. A new container of its name that has not
/// started yet gets them instead: Compose may wait long for what that one depends on.
pub fn forget(ctx: &Context, addresses: Vec<Held>) -> Result<Vec<Held>> {
    let mut names = Vec::from_iter(addresses.iter().map(|held| held.holder.name.clone()));
    names.retain(|name| !name.is_empty());
    let listed = if addresses.iter().any(|held| held.holder.uses) {
        containers(ctx, None, || true)?
    } else if names.is_empty() {
        Vec::new()
    } else {
        containers(ctx, Some(("name", &names)), || true)?
    };
    let mut freed = Vec::new();
    for held in addresses {
        let mut holder = held.holder.clone();
        let mut waiting = listed.iter().filter(|new| new.addresses.is_empty());
        let heir = waiting.find(|new| new.name == holder.name && !held.belongs_to(&new.id));
        let heir = heir.and_then(|heir| heir.id.get(..created::SHORT));
        if let Some(id) = heir.filter(|_| !holder.uses && !holder.fixed) {
            holder.id = id.into();
            held.transfer(ctx, &holder)?;
        } else if !(holder.uses && held.is_used(&listed)) {
            // An address that Docker has not released may belong to a new container by now.
            held.free(ctx)?;
            freed.push(held);
        }
    }
    Ok(freed)
}

/// Frees the addresses that no container has, and marks those of stopped containers as kept.
///
/// Docker may be about to use an address, or to replace a container. So only those change that were
/// unused `before`, and with `at_once` all whose holder is known. Returns the other unused ones.
pub fn collect(ctx: &Context, before: &[Held], at_once: bool) -> Result<Vec<Held>> {
    // Ask Docker after reading the addresses: a container exists before it has one.
    let (addresses, mut unused) = (all(ctx)?, Vec::new());
    if addresses.is_empty() || !knows_containers(ctx)? {
        return Ok(unused);
    }
    // Read the starting containers before and after, since one may start meanwhile.
    let mut starting = created::ids();
    let listed = containers(ctx, None, || true)?;
    starting.extend(created::ids());
    for held in addresses.into_iter().filter(|held| !held.is_used(&listed)) {
        let holder = &held.holder;
        let exists = listed.iter().any(|found| held.belongs_to(&found.id));
        let is_gone = !exists && !listed.iter().any(|found| found.name == holder.name);
        let is_stopped = exists && holder.uses && !starting.contains(&holder.id);
        let is_due = before.contains(&held) || at_once && holder.is_known();
        if is_due && is_gone {
            held.free(ctx)?;
        } else if is_due && is_stopped {
            held.release(ctx)?;
        } else if is_gone || is_stopped {
            unused.push(held);
        }
    }
    pool::remove_unused(ctx)?;
    Ok(unused)
}

/// Frees the addresses that removed containers keep, without the agent's grace, and adds a line for
/// each to `done`. Only a running Docker that has networks of netpipe's is asked: a command may be
/// given any engine.
pub fn gc(ctx: &Context, done: &mut Vec<String>) -> Result<()> {
    let holders = all(ctx)?.into_iter().map(|held| held.holder);
    let kept = holders.filter(|holder| !holder.uses && !holder.id.is_empty());
    let mut ids: BTreeSet<_> = kept.map(|holder| holder.id).collect();
    let Some(mut engine) = ctx.engine().ok().filter(|_| !ids.is_empty()) else {
        return Ok(());
    };
    if !awake::answers(Path::new(&engine.address())) || !knows_containers(ctx)? {
        return Ok(());
    }
    let networks = engine.networks_of(DRIVER, &ctx.interrupt);
    if networks.ok_or_else(not_responding)?.is_empty() {
        return Ok(());
    }
    // No container waits for this answer, so a slow Docker gets the full timeout.
    let listed = engine.list(&[], &ctx.interrupt)?;
    ids.retain(|id| !listed.iter().any(|container| container.id.starts_with(id)));
    for id in ids {
        for held in forget(ctx, of_container(ctx, &id)?)? {
            let (ip, network, name) = (held.ip, held.network, shown(&held.holder.name));
            done.push(format!(
                "address {ip} of {network}: freed, its container {name} no longer exists"
            ));
        }
    }
    Ok(())
}
