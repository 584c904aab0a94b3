//! The two jobs of discovery that need an engine or the store: finding the labelled containers,
//! and refreshing what is known about outages.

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
    let may_query_engine = shared.check_engine_usable_or_queue_probe(socket);
    if !may_query_engine {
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
    for (id, label_verdict) in containers {
        match label_verdict {
            Ok(true) => shared.discovery.add_client(&id),
            // The image is gone, so it is unknown whether the label is the container's own. The
            // `Err` holds the container's name.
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

/// Refreshes what discovery knows about store outages and absent hosts, which the cache cannot
/// tell. Runs again when the next absent host would count as dead.
pub(super) fn refresh_store_outage_state(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    let open_context = || shared.open_write_context(None);
    match shared.discovery.refresh_outage_state(open_context) {
        Ok(Some(delay)) => Ok(WorkOutcome::Again(delay)),
        Ok(None) => Ok(WorkOutcome::Done),
        // The outage is reported under `WorkKey::Store`, and a full pass follows when the store
        // returns.
        Err(error) if error.kind() == ErrorKind::Unreachable => Ok(WorkOutcome::Done),
        Err(error) => Err(error),
    }
}
