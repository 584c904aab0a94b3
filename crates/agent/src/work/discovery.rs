//! The work for discovery that needs an engine or the store.

use std::collections::BTreeSet;
use std::path::Path;

use super::Work;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result};
use netpipe_context::agent::{Event, What};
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
    let mut warned = locked(&work.memory.ignored_askers);
    let before = warned.remove(socket).unwrap_or_default();
    let mut ignored = BTreeSet::new();
    for (id, asks) in all {
        match asks {
            Ok(true) => work.discovery.add_asker(&id),
            Err(why) if !work.discovery.is_asker(&id) => {
                if !before.contains(&id) {
                    work.reporter
                        .report(&Event::new(What::Warning, &why.to_string()));
                }
                ignored.insert(id);
            }
            _ => {}
        }
    }
    warned.insert(socket.into(), ignored);
    Ok(Outcome::Done)
}

pub(super) fn refresh(work: &Work) -> Result<Outcome> {
    match work.discovery.refresh(|| work.context(None)) {
        // The store is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == Kind::Unreachable => Ok(Outcome::Done),
        again => Ok(again?.map_or(Outcome::Done, Outcome::Again)),
    }
}
