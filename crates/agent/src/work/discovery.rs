//! The discovery work that needs a container engine or the store.

use std::path::Path;

use super::AgentSharedResources;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::agent::{UnrepairedProblemReport, replace_active_warnings};

/// Finds an engine's discovery clients by their label. An invalid label, or one inherited from the
/// image, is reported by the general label check.
pub(super) fn register_labelled_discovery_clients(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    if !shared.probe_engine_or_queue_recheck(socket) {
        return Ok(WorkOutcome::Done);
    }

    let ctx = shared.open_read_context(Some(socket))?;
    let containers = match ctx
        .connect_engine()
        .and_then(|mut engine| engine.list_discovery_clients(&ctx.interrupt))
    {
        // The engine's outage is reported under `WorkKey::Engine`, and a full pass follows when it
        // returns.
        Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(WorkOutcome::Done),
        containers => containers?,
    };

    let mut ignored = Vec::new();
    for (id, is_client) in containers {
        match is_client {
            Ok(true) => shared.discovery.add_client(&id),
            Err(name) if !shared.discovery.is_client(&id) => {
                let detail =
                    format!("container `{name}` gets no discovery: its image no longer exists");
                ignored.push(UnrepairedProblemReport::new(
                    "engine",
                    name,
                    detail,
                    "recreate the container",
                ));
            }
            _ => {}
        }
    }

    if let Some(text) = replace_active_warnings(&socket.to_string_lossy(), ignored) {
        shared.reporter.warn(&text);
    }
    Ok(WorkOutcome::Done)
}

pub(super) fn refresh_store_outage_state(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    match shared
        .discovery
        .refresh_outage_state(|| shared.open_write_context(None))
    {
        // The outage is reported under `WorkKey::Store`, and a full pass follows when the store
        // returns.
        Err(error) if error.kind() == ErrorKind::Unreachable => Ok(WorkOutcome::Done),
        again => Ok(again?.map_or(WorkOutcome::Done, WorkOutcome::Again)),
    }
}
