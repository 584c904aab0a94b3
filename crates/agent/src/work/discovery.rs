//! The work for discovery that needs an engine or the store.

use std::path::Path;

use super::Work;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result};
use netpipe_context::agent::{Problem, set_warnings};

/// Finds an engine's askers. A wrong label, or one from the image, is reported with the other labels.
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
    let mut ignored = Vec::new();
    for (id, asks) in all {
        match asks {
            Ok(true) => work.discovery.add_asker(&id),
            Err(name) if !work.discovery.is_asker(&id) => {
                let why = format!("container `{name}` gets no discovery: its image is gone");
                ignored.push(Problem::new("engine", name, why, "recreate the container"));
            }
            _ => {}
        }
    }
    set_warnings(&socket.to_string_lossy(), ignored).inspect(|it| work.reporter.warn(it));
    Ok(Outcome::Done)
}

pub(super) fn refresh(work: &Work) -> Result<Outcome> {
    match work.discovery.refresh(|| work.context(None)) {
        // The store is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == Kind::Unreachable => Ok(Outcome::Done),
        again => Ok(again?.map_or(Outcome::Done, Outcome::Again)),
    }
}
