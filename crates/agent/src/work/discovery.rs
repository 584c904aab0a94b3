//! The work for discovery that needs an engine or the store.

use std::path::Path;

use super::Work;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result};
use netpipe_containers::created::SHORT;
use netpipe_context::agent::{Event, What};
use netpipe_registry::query::Having;
use netpipe_sys::lock::locked;

/// Finds an engine's askers, and warns once of each label that is ignored.
pub(super) fn find_askers(work: &Work, socket: &Path) -> Result<Outcome> {
    if !work.answers(socket) {
        return Ok(Outcome::Done);
    }
    let ctx = work.reader(Some(socket))?;
    let all = match ctx.engine().and_then(|mut it| it.askers(&ctx.interrupt)) {
        // The engine is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Done),
        all => all?,
    };
    for (id, asks) in all {
        let is_new = || locked(&work.memory.ignored_askers).insert(id.clone());
        match asks {
            Ok(true) => work.discovery.add_asker(&id),
            Err(why) if !work.discovery.is_asker(&id) && is_new() => {
                work.reporter.report(&Event::new(What::Warning, &why));
            }
            _ => {}
        }
    }
    Ok(Outcome::Done)
}

/// The warning for a started asker that netpipe has not connected.
pub(super) fn without_network(work: &Work, socket: &Path, id: &str) -> Option<String> {
    let short = id.get(..SHORT).filter(|_| work.discovery.is_asker(id))?;
    let ctx = work.reader(Some(socket)).ok()?;
    let is_connected = ctx.registry().ok()?.has_any(Having::ShortId(short)).ok()?;
    let runs = || ctx.engine().ok()?.runs(id, &ctx.interrupt).ok();
    let why = "it is in no network of netpipe's; `netpipe network add` creates one";
    (!is_connected && runs()?).then(|| format!("container {short} has no discovery: {why}"))
}

pub(super) fn refresh(work: &Work) -> Result<Outcome> {
    match work.discovery.refresh(|| work.context(None)) {
        // The store is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == Kind::Unreachable => Ok(Outcome::Done),
        again => Ok(again?.map_or(Outcome::Done, Outcome::Again)),
    }
}
