//! When the agent runs the work of Docker's driver, and when that work waits.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Work;
use crate::inbox::{GRACE, Hint, Key};
use crate::queue::Outcome;
use netpipe_attach::access::labels::unguarded;
use netpipe_base::{Kind, Result, locked};
use netpipe_containers::awake;
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsRequest, Event, What};
use netpipe_engines::docker::{Cleanup, dns, holder, kept, sync, tenant};
use netpipe_spec::NetworkName;
use netpipe_tenants::ipam::declared;

#[derive(Default)]
pub(super) struct State {
    /// The keys whose engine had ended. No record leads to a container that has left its last network.
    postponed: Mutex<BTreeSet<Key>>,
}

/// The pause after an engine or the store has not answered.
const AWAY: Duration = Duration::from_secs(10);

/// Retries a failed call of Docker's. An unreachable store is reported by its own key.
pub(super) fn clean_up(work: &Work, cleanup: &Cleanup) -> Result<Outcome> {
    if work.cache.is_away() {
        return Ok(Outcome::Again(AWAY));
    }
    // A request would start a Docker that systemd has stopped. `connected` does the same work at its return.
    if *cleanup == Cleanup::Addresses && kept::awake(&work.engines).next().is_none() {
        return Ok(Outcome::Done);
    }
    work.docker.clean_up(cleanup, work.interrupt.clone())?;
    // Docker's `ReleaseAddress` came while the endpoint still had the address, and had no effect.
    if let Cleanup::Endpoint(_) = cleanup {
        work.inbox.add(Key::Cleanup(Cleanup::Addresses), GRACE);
    }
    Ok(Outcome::Done)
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
    if is_there {
        work.finish(&ctx, catch_up(work, &ctx, socket))
    } else {
        Ok(Outcome::Done)
    }
}

fn catch_up(work: &Work, ctx: &Context, socket: &Path) -> Result<Outcome> {
    let differences = sync::compare(ctx)?;
    for container in differences.containers {
        let key = Key::Endpoints(socket.into(), container);
        work.inbox.add(key, Duration::ZERO);
    }
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    let keeps_addresses = || delay(work).is_some();
    let again = work
        .docker
        .free_unclaimed(ctx, socket, differences.unclaimed, keeps_addresses)?;
    Ok(again.map_or(Outcome::Done, Outcome::Again))
}

/// The time for which removed containers still keep their addresses because of a reboot.
pub(super) fn delay(work: &Work) -> Option<Duration> {
    let is_new_boot = work.docker.boot.is_new.load(Ordering::Relaxed);
    work.memory.boot.delay(is_new_boot)
}

/// Frees what containers have kept that went while nobody listened, before others start.
pub(super) fn connected(work: &Work, socket: &Path) -> Result<Outcome> {
    agent::tell_dns(&work.settings.state_dir, &DnsRequest::FollowAll);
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
    let all = work.docker.sync(ctx, container)?;
    let has_new_link = hint == Hint::Nothing || all.iter().any(Result::is_ok);
    let mut outcome = if has_new_link || hint == Hint::Changed {
        dns::follow(ctx, container, has_new_link)
    } else {
        Ok(())
    };
    for synced in all {
        match synced {
            Ok(record) => {
                let network = record.engine_network.as_ref();
                let network = network.map_or_else(String::new, |network| network.name.to_string());
                let event = Event::of_attachment(What::Attached, &record.owner, &network);
                work.reporter.report(&event);
            }
            Err(error) => outcome = Err(error),
        }
    }
    outcome.and(work.docker.name_addresses(ctx, container))
}

/// Warns of labels that have no effect. An engine or a store that fails is reported by its own key.
pub(super) fn labels(work: &Work, socket: &Path, container: Option<&str>) -> Outcome {
    let look = || unguarded(&work.reader(Some(socket)).ok()?, container).ok();
    let warnings = work.answers(socket).then(look).flatten();
    for warning in warnings.into_iter().flatten() {
        work.reporter.warn(&warning.text);
    }
    Outcome::Done
}

/// Frees the addresses that a removed container has kept in Docker's networks.
pub(super) fn removed(work: &Work, socket: &Path, container: &str) -> Result<Outcome> {
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    if work.answers(socket) {
        let ctx = work.context(Some(socket))?;
        let held = holder::of_container(&ctx, container)?;
        if let Some(left) = (!held.is_empty()).then(|| delay(work)).flatten() {
            return Ok(Outcome::Again(left));
        }
        work.finish(&ctx, holder::forget(&ctx, held))?;
    }
    Ok(Outcome::Done)
}

/// The engines to keep networks in. One that is away starts a full pass when it returns.
fn kept_engines(work: &Work) -> Vec<&PathBuf> {
    if !work.docker.is_serving {
        return Vec::new();
    }
    let awake = kept::awake(&work.engines);
    awake.filter(|socket| work.answers(socket)).collect()
}

pub(super) fn declared_networks(work: &Work) -> Result<Outcome> {
    if kept_engines(work).is_empty() {
        return Ok(Outcome::Done);
    }
    on_store(work, |ctx| {
        let new = agent::set_warnings("declared networks", tenant::follow(ctx)?);
        new.into_iter().for_each(|text| ctx.warn(text));
        Ok(())
    })
}

pub(super) fn unused_networks(work: &Work) -> Result<Outcome> {
    match work.reader(None).and_then(|ctx| declared::unused(&ctx)) {
        Ok(unused) if !unused.is_empty() => on_store(work, declared::remove_unused),
        // A store that cannot be read is reported by its own key, and its return starts a full pass.
        _ => Ok(Outcome::Done),
    }
}

/// Does work that needs the store itself. An unreachable engine or store is reported by its own key.
fn on_store(work: &Work, change: fn(&Context) -> Result<()>) -> Result<Outcome> {
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    match work
        .context(None)
        .and_then(|ctx| work.finish(&ctx, change(&ctx)))
    {
        Err(error) if error.kind() == Kind::Unreachable => Ok(Outcome::Again(AWAY)),
        done => done.map(|()| Outcome::Done),
    }
}

/// Adds the keys of the networks that differ.
pub(super) fn kept_networks(work: &Work) -> Result<Outcome> {
    for socket in kept_engines(work) {
        let names = match kept::differing(&work.reader(None)?, socket) {
            // An unreachable engine or store is reported by its own key.
            Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Again(AWAY)),
            names => names?,
        };
        for name in names {
            work.inbox.add_in_background(Key::KeptNetwork(name));
        }
    }
    Ok(Outcome::Done)
}

pub(super) fn kept_network(work: &Work, name: &NetworkName) -> Result<Outcome> {
    let mut taken = None;
    for socket in kept_engines(work) {
        if let Some(paused) = work.paused(&[name.to_string()])? {
            return Ok(paused);
        }
        let ctx = work.context(None)?;
        match work.finish(&ctx, kept::keep(&ctx, socket, name)) {
            Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Again(AWAY)),
            found => taken = taken.or(found?),
        }
    }
    agent::set_warnings(&format!("network {name}"), taken).inspect(|it| work.reporter.warn(it));
    Ok(Outcome::Done)
}
