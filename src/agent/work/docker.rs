//! The agent's part in Docker's networks: Docker moves the links that netpipe makes, and only its API
//! tells where they are and whose an address is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::Work;
use crate::agent::inbox::{Hint, Key, locked};
use crate::agent::queue::Outcome;
use crate::engines::docker::holder::{self, Unused};
use crate::engines::docker::{addresses, dns, links, reboot};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::context::agent::{Event, What};
use crate::resolve::awake;

/// The time in which Docker takes a link or address that it asked for, unless it was killed.
const UNCLAIMED: Duration = Duration::from_secs(20);

/// The links and addresses that Docker did not know of at some time.
#[derive(Default)]
struct Unclaimed {
    endpoints: Vec<String>,
    addresses: Vec<Unused>,
}

#[derive(Default)]
pub(super) struct Memory {
    /// For each engine, what was unclaimed and when.
    unclaimed: Mutex<BTreeMap<PathBuf, (Instant, Unclaimed)>>,
    /// The keys whose engine had ended. No record leads to a container that has left its last network.
    postponed: Mutex<BTreeSet<Key>>,
}

fn silent() -> Error {
    Error::unreachable("it does not answer")
}

/// Asks an engine a question that locks no container, and remembers if it does not answer.
pub(super) fn probe(work: &Work, socket: &Path) -> Result<()> {
    let ctx = work.context(Some(socket))?;
    match ctx.engine()?.runs(&"0".repeat(64), &ctx.interrupt) {
        Err(error) if error.kind() == Kind::Unreachable => {
            locked(&work.memory.silent_engines).insert(socket.into());
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Finds out whether an engine answers, and catches up with what it did while nobody listened.
pub(super) fn engine(work: &Work, socket: &Path) -> Result<Outcome> {
    let is_there = awake::answers(socket);
    if is_there {
        probe(work, socket)?;
    }
    if locked(&work.memory.silent_engines).remove(socket) {
        work.inbox.add(Key::All, Duration::ZERO);
    }
    let ctx = work.context(Some(socket))?;
    match is_there {
        true => work.finish(&ctx, catch_up(work, &ctx, socket)),
        false => Ok(Outcome::Done),
    }
}

fn catch_up(work: &Work, ctx: &Context, socket: &Path) -> Result<Outcome> {
    let mut now = Unclaimed::default();
    if links::is_any(ctx)? {
        let listed = ctx.engine()?.listed(&ctx.interrupt).ok_or_else(silent)?;
        for container in links::out_of_sync(ctx, &listed)? {
            let key = Key::Endpoints(socket.into(), container);
            work.inbox.add(key, Duration::ZERO);
        }
        now.endpoints = links::unclaimed(ctx, &listed)?;
    }
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    let memory = &work.memory.docker.unclaimed;
    let before = locked(memory).remove(socket);
    let (overdue, waiting) = match before {
        Some((since, before)) if since.elapsed() >= UNCLAIMED => (before, None),
        waiting => (Unclaimed::default(), waiting),
    };
    let is_overdue = |endpoint: &mut String| overdue.endpoints.contains(endpoint);
    for endpoint in now.endpoints.extract_if(.., is_overdue) {
        let mut own = ctx.anew(ctx.interrupt.clone())?;
        let removed = links::disconnect(&mut own, &endpoint);
        work.finish(&own, removed)?;
    }
    let mut unused = overdue.addresses;
    if !unused.is_empty() && delay(work).is_some() {
        unused.clear();
    }
    now.addresses = holder::collect(ctx, &unused, false)?;
    if now.endpoints.is_empty() && now.addresses.is_empty() {
        return Ok(Outcome::Done);
    }
    let waiting = waiting.unwrap_or((Instant::now(), now));
    let left = UNCLAIMED.saturating_sub(waiting.0.elapsed());
    locked(memory).insert(socket.into(), waiting);
    Ok(Outcome::Again(left))
}

/// The time for which removed containers still keep their addresses because of a reboot.
fn delay(work: &Work) -> Option<Duration> {
    work.memory.boot.delay(reboot::is_new_boot())
}

/// Frees what containers have kept that went while nobody listened, before others start.
pub(super) fn connected(work: &Work, socket: &Path) -> Result<Outcome> {
    for key in std::mem::take(&mut *locked(&work.memory.docker.postponed)) {
        work.inbox.add(key, Duration::ZERO);
    }
    if work.paused(&[])?.is_none() && awake::answers(socket) && delay(work).is_none() {
        let ctx = work.context(Some(socket))?;
        // After a failure, `Key::Engine` does the same later, and reports.
        let _ = work.finish(&ctx, holder::collect(&ctx, &[], true));
    }
    Ok(Outcome::Done)
}

/// Brings the records of a container's links and addresses to what Docker says.
pub(super) fn endpoints(work: &Work, socket: &Path, container: &str) -> Result<Outcome> {
    let hint = work.inbox.take_hint(container);
    let ctx = work.context(Some(socket))?;
    let is_awake = !awake::is_asleep(socket);
    match is_awake.then(|| work.finish(&ctx, sync(work, &ctx, container, hint))) {
        Some(Ok(())) => {}
        // The container has been removed.
        Some(Err(error)) if error.kind() == Kind::NotFound => {}
        Some(Err(error)) if awake::answers(socket) => return Err(error),
        _ => {
            let key = Key::Endpoints(socket.into(), container.into());
            locked(&work.memory.docker.postponed).insert(key);
        }
    }
    Ok(Outcome::Done)
}

pub(super) fn sync(work: &Work, ctx: &Context, container: &str, hint: Hint) -> Result<()> {
    // The start of one that does not run yet is another event.
    if hint == Hint::Changed && !ctx.engine()?.runs(container, &ctx.interrupt)? {
        return Ok(());
    }
    let all = links::sync(ctx, container)?;
    let has_new_link = hint == Hint::Nothing || all.iter().any(Result::is_ok);
    let mut outcome = match has_new_link || hint == Hint::Changed {
        true => dns::follow(ctx, container, has_new_link),
        false => Ok(()),
    };
    for synced in all {
        match synced {
            Ok(record) => {
                let network = record
                    .engine_network
                    .map(|network| network.name.to_string());
                let network = network.unwrap_or_default();
                let event = Event::of_attachment(What::Attached, &record.owner, &network);
                work.reporter.report(&event);
            }
            Err(error) => outcome = Err(error),
        }
    }
    outcome.and(addresses::name_addresses(ctx, container))
}

/// Frees the addresses that a removed container has kept in Docker's networks.
pub(super) fn removed(work: &Work, socket: &Path, container: &str) -> Result<Outcome> {
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    if work.answers(socket) {
        let ctx = work.context(Some(socket))?;
        if holder::holds_any(&ctx, container)?
            && let Some(left) = delay(work)
        {
            return Ok(Outcome::Again(left));
        }
        work.finish(&ctx, holder::forget(&ctx, container))?;
    }
    Ok(Outcome::Done)
}
