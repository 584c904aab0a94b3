//! The work for discovery that needs an engine or the store.

use std::path::Path;

use super::AgentSharedResources;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::agent::{UnrepairedProblemReport, replace_active_warnings};

/// Finds an engine's askers. A wrong label, or one from the image, is reported with the other labels.
pub(super) fn register_labelled_discovery_clients(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    if !shared.probe_engine_or_queue_recheck(socket) {
        return Ok(WorkOutcome::Done);
    }
    let ctx = shared.open_read_context(Some(socket))?;
    let all = match ctx
        .connect_engine()
        .and_then(|mut it| it.list_discovery_clients(&ctx.interrupt))
    {
        // The engine is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(WorkOutcome::Done),
        all => all?,
    };
    let mut ignored = Vec::new();
    for (id, asks) in all {
        match asks {
            Ok(true) => shared.discovery.add_client(&id),
            Err(name) if !shared.discovery.is_client(&id) => {
                let why = format!("container `{name}` gets no discovery: its image is gone");
                ignored.push(UnrepairedProblemReport::new(
                    "engine",
                    name,
                    why,
                    "recreate the container",
                ));
            }
            _ => {}
        }
    }
    replace_active_warnings(&socket.to_string_lossy(), ignored)
        .inspect(|it| shared.reporter.warn(it));
    Ok(WorkOutcome::Done)
}

pub(super) fn refresh_store_outage_state(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    match shared
        .discovery
        .refresh_outage_state(|| shared.open_write_context(None))
    {
        // The store is reported by its own key, and its return starts a full pass.
        Err(error) if error.kind() == ErrorKind::Unreachable => Ok(WorkOutcome::Done),
        again => Ok(again?.map_or(WorkOutcome::Done, WorkOutcome::Again)),
    }
}
