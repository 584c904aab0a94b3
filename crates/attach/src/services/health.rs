//! The health with which a backend begins, before the agent follows its container.

use std::path::PathBuf;

use netpipe_containers::{awake, endpoint};
use netpipe_context::{Context, agent};
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName};
use netpipe_resolve::Place;
use netpipe_spec::{Health, Target};

/// Sets the health of a backend that gets a link in a namespace for the first time.
pub(crate) fn begin(ctx: &Context, place: &Place, record: &mut AttachmentRecord) {
    if record.backend.is_some() {
        record.set_health(initial(ctx, place));
    }
}

/// Outside Docker's networks, a container that no agent follows counts as healthy, because it would otherwise never get
/// a connection.
fn initial(ctx: &Context, place: &Place) -> Health {
    let expected = match (ctx.origin.network().map(|it| &it.name), place.check) {
        // The agent itself is Docker's driver.
        (Some(EngineNetworkName::Docker(_)), _) => return Health::Starting,
        (Some(EngineNetworkName::Podman(_)), _) => Health::Starting,
        _ if ctx.origin.starting().is_some() => Health::Starting,
        (_, Some(check)) => check,
        (_, None) => return Health::Healthy,
    };
    if is_followed(ctx, place.engine.as_deref()) {
        return expected;
    }
    if place.check.is_some() {
        ctx.warn_once(unfollowed(&place.target));
    }
    Health::Healthy
}

/// Whether an agent gets the events of the engine at this socket, or without one, those of Podman.
pub fn is_followed(ctx: &Context, engine: Option<&str>) -> bool {
    if agent::process(&ctx.state_dir).is_none() {
        return false;
    }
    let is_it = |socket: &PathBuf| match engine {
        Some(engine) => endpoint::is_same(socket, engine),
        None => socket.to_string_lossy().contains("podman"),
    };
    match agent::status(&ctx.state_dir) {
        Ok(status) => (status.engines.iter()).any(|it| is_it(it) && awake::answers(it)),
        // It is about to listen.
        Err(_) => true,
    }
}

/// The warning for a backend whose health check nobody follows.
pub fn unfollowed(target: &Target) -> String {
    format!(
        "`{target}` gets connections even if its health check fails, because no agent follows its \
         engine; start netpipe-agent.service, and for Podman also podman.socket"
    )
}
