//! The containers that hold Docker's addresses, as recorded in the reservations' notes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::address_space;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::ipam::network;
use crate::reconcile::Pruned;
use crate::registry::cache::Addresses;
pub(crate) use crate::registry::note::Holder;
use crate::resolve::connected::Listed;
use crate::resolve::docker::Engine;
use crate::resolve::networks::DRIVER;
use crate::resolve::{awake, created};
use crate::spec::{NetworkName, shown};

pub(crate) type Held = (IpAddr, Holder);

/// How often a busy Docker is asked for its containers: without the answer, a replaced one loses its address.
pub(super) const QUESTIONS: u32 = 4;

/// The addresses of this host's containers in an address space.
pub(crate) fn held_in(ctx: &Context, network: &NetworkName) -> Result<Vec<Held>> {
    ctx.addresses(|all| held_among(all, &ctx.host, network))
}

fn held_among(all: &Addresses, host: &str, network: &NetworkName) -> Vec<Held> {
    let noted = all.noted(network);
    let own = noted.filter_map(|(ip, note)| Some((ip, Holder::of(host, note)?)));
    own.collect()
}

/// Records an address's container, once Docker has reported it.
pub(crate) fn identify(
    ctx: &Context,
    (network, ip): (&NetworkName, IpAddr),
    (id, name): (&str, &str),
) -> Result<()> {
    ctx.registry()?.change_notes(network, ip, |note| {
        let holder = Holder {
            uses: true,
            id: id.get(..created::SHORT)?.into(),
            name: name.into(),
            ..Holder::of(&ctx.host, note)?
        };
        Some(holder.note(&ctx.host))
    })?;
    // Free its previous address: before Docker 28, that is unknown when the container starts.
    let now = ctx.registry()?.holder(network, ip)?;
    let now = now.and_then(|held| Holder::of(&ctx.host, &held.note?));
    let Some(now) = now else { return Ok(()) };
    let is_old = |one: &Holder| !one.uses && one.id == now.id && one.token == now.token;
    let mut old = held_in(ctx, network)?;
    old.retain(|(other, one)| other.is_ipv4() == ip.is_ipv4() && *other != ip && is_old(one));
    free(ctx, network, &old)
}

/// The holder of an address that Docker has just been given; none if a link has it already.
pub(crate) fn newcomer(ctx: &Context, network: &NetworkName, ip: IpAddr) -> Result<Option<Holder>> {
    let held = ctx.registry()?.holder(network, ip)?;
    let unused = held.filter(|held| held.owner.is_none());
    let holder = unused.and_then(|held| Holder::of(&ctx.host, &held.note?));
    Ok(holder.filter(|one| one.uses))
}

/// A container's addresses in all address spaces.
fn held_by(ctx: &Context, id: &str) -> Result<Vec<(NetworkName, Vec<Held>)>> {
    let mut all = all_held(ctx)?;
    for (_, held) in &mut all {
        held.retain(|(_, one)| !one.id.is_empty() && id.starts_with(&one.id));
    }
    Ok(all)
}

pub fn holds_any(ctx: &Context, id: &str) -> Result<bool> {
    Ok(held_by(ctx, id)?.iter().any(|(_, held)| !held.is_empty()))
}

/// Whether an engine can tell which of Docker's containers exist. One that has started with an empty
/// data directory knows none of them.
fn knows_containers(ctx: &Context, engine: &mut Engine) -> Result<bool> {
    let abilities = engine.abilities(&ctx.interrupt)?;
    Ok(!abilities.is_podman() && !abilities.is_blank())
}

/// The short ids of the removed containers that still keep addresses. Only a running Docker that has
/// networks of netpipe's is asked: a command may be given any engine.
pub fn removed(ctx: &Context) -> Result<BTreeSet<String>> {
    let all = all_held(ctx)?.into_iter().flat_map(|(_, held)| held);
    let kept = all.filter(|(_, one)| !one.uses && !one.id.is_empty());
    let mut ids: BTreeSet<_> = kept.map(|(_, one)| one.id).collect();
    let engine = ctx.engine().ok().filter(|_| !ids.is_empty());
    let Some(mut engine) = engine.filter(|one| awake::answers(Path::new(&one.address()))) else {
        return Ok(BTreeSet::new());
    };
    if !knows_containers(ctx, &mut engine)? {
        return Ok(BTreeSet::new());
    }
    let networks = engine.networks_of(DRIVER, &ctx.interrupt);
    if networks.ok_or_else(silent)?.is_empty() {
        return Ok(BTreeSet::new());
    }
    let there = engine.shown(&ctx.interrupt)?;
    ids.retain(|id| !there.iter().any(|one| one.id.starts_with(id)));
    Ok(ids)
}

fn silent() -> Error {
    Error::unreachable("Docker does not answer")
}

/// Frees a removed container's addresses in all networks, and returns them. A new container of its name
/// that has not started yet gets them instead: Compose may wait long for what that one depends on.
pub fn forget(ctx: &Context, id: &str) -> Result<Vec<(NetworkName, Held)>> {
    let all = held_by(ctx, id)?;
    let holders = || all.iter().flat_map(|(_, held)| held).map(|(_, one)| one);
    let mut names: Vec<_> = holders().map(|one| one.name.clone()).collect();
    names.retain(|name| !name.is_empty());
    let there = match holders().any(|one| one.uses) {
        true => ctx.engine()?.listed(&ctx.interrupt),
        false if names.is_empty() => None,
        false => {
            let mut engine = ctx.engine()?;
            let ask = |_| engine.listed_with("name", &names, &ctx.interrupt);
            Some((0..QUESTIONS).find_map(ask).ok_or_else(silent)?)
        }
    };
    let heir = |one: &Holder| {
        let mut waiting = there.iter().flatten().filter(|it| it.addresses.is_empty());
        let found = waiting.find(|it| it.name == one.name && !it.id.starts_with(&one.id))?;
        Some(Holder {
            id: found.id.get(..created::SHORT)?.into(),
            ..one.clone()
        })
    };
    let mut freed = Vec::new();
    for (name, held) in all {
        for (ip, one) in held {
            match heir(&one).filter(|_| !one.uses && !one.fixed) {
                Some(heir) => pass_on(ctx, (&name, ip), &one, &heir).map(drop)?,
                // Docker released the unused ones itself. Any other may belong to a new container by now.
                None if !one.uses || is_free(there.as_deref(), ip) => {
                    let held = (ip, one);
                    free_one(ctx, &name, &held)?;
                    freed.push((name.clone(), held));
                }
                None => {}
            }
        }
    }
    Ok(freed)
}

/// The addresses of this host's containers in all address spaces.
pub(super) fn all_held(ctx: &Context) -> Result<Vec<(NetworkName, Vec<Held>)>> {
    let networks = network::list(ctx)?;
    ctx.addresses(|all| {
        let held = |(name, _): &(NetworkName, _)| (name.clone(), held_among(all, &ctx.host, name));
        networks.iter().map(held).collect()
    })
}

/// Whether Docker's list shows that no container has the address.
fn is_free(there: Option<&[Listed]>, ip: IpAddr) -> bool {
    there.is_some_and(|there| !there.iter().any(|one| one.addresses.contains(&ip)))
}

/// An address that no container has in Docker's list, with its note.
pub type Unused = (NetworkName, IpAddr, String);

/// Frees the addresses that no container has, and marks those of stopped containers as kept.
///
/// Docker may be about to use an address, or to replace a container. So only those change that were
/// unused `before`, and with `at_once` all whose holder is known. Returns the other unused ones.
pub fn collect(ctx: &Context, before: &[Unused], at_once: bool) -> Result<Vec<Unused>> {
    let mut all = all_held(ctx)?;
    all.retain(|(_, held)| !held.is_empty());
    if all.is_empty() {
        return Ok(Vec::new());
    }
    // Ask Docker after reading the addresses: a container exists before it has one.
    let mut engine = ctx.engine()?;
    if !knows_containers(ctx, &mut engine)? {
        return Ok(Vec::new());
    }
    // Read the starting containers before and after, since one may start meanwhile.
    let mut starting = created::ids();
    let there = engine.listed(&ctx.interrupt).ok_or_else(silent)?;
    starting.extend(created::ids());
    let mut still = Vec::new();
    for (name, held) in all {
        for (ip, one) in held {
            let by_id = |found: &Listed| !one.id.is_empty() && found.id.starts_with(&one.id);
            let is_it = |found: &Listed| by_id(found) || found.name == one.name;
            let is_gone = !one.is_known() || !there.iter().any(is_it);
            let is_stopped = one.uses && !starting.contains(&one.id) && there.iter().any(by_id);
            if !is_free(Some(&there), ip) || !(is_gone || is_stopped) {
                continue;
            }
            let unused = (name.clone(), ip, one.note(&ctx.host));
            match before.contains(&unused) || at_once && one.is_known() {
                false => still.push(unused),
                true if is_gone => free_one(ctx, &name, &(ip, one))?,
                true => pass_on(ctx, (&name, ip), &one, &one.with_use(false)).map(drop)?,
            }
        }
    }
    address_space::sweep(ctx)?;
    Ok(still)
}

/// Keeps an address for its container's next start, or frees it if the container is unknown.
pub(super) fn release(ctx: &Context, network: &NetworkName, held: &Held) -> Result<()> {
    let (ip, holder) = held;
    match holder.is_known() {
        true => pass_on(ctx, (network, *ip), holder, &holder.with_use(false)).map(drop),
        false => free_one(ctx, network, held),
    }
}

pub(crate) fn free(ctx: &Context, network: &NetworkName, held: &[Held]) -> Result<()> {
    held.iter().try_for_each(|one| free_one(ctx, network, one))
}

/// Transfers an address that no link has to another holder, if `before` still has it. Returns
/// whether it did.
pub(crate) fn pass_on(
    ctx: &Context,
    (network, ip): (&NetworkName, IpAddr),
    before: &Holder,
    after: &Holder,
) -> Result<bool> {
    let (before, after) = (before.note(&ctx.host), after.note(&ctx.host));
    ctx.registry()?.change_note(network, ip, (&before, &after))
}

/// Frees an address unless it has another holder by now.
pub(crate) fn free_one(ctx: &Context, network: &NetworkName, (ip, holder): &Held) -> Result<()> {
    let note = holder.note(&ctx.host);
    ctx.registry()?.free_noted(network, *ip, &note).map(drop)
}

/// Frees the addresses that removed containers keep in Docker's networks, without the agent's grace.
pub fn gc(ctx: &Context, pruned: &mut Pruned) -> Result<()> {
    let mut free = || {
        for id in removed(ctx)? {
            for (network, (ip, one)) in forget(ctx, &id)? {
                let name = shown(&one.name);
                let what =
                    format!("address {ip} of {network}: freed, its container {name} is gone");
                pruned.done.push(what);
            }
        }
        Ok(())
    };
    let outcome = free();
    pruned.errors.extend(outcome.err());
    ctx.interrupt.check()
}
