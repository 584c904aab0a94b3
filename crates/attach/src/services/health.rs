//! The health with which a backend begins, before the agent follows its container.

use std::path::PathBuf;

use netpipe_containers::{engine_socket, engine_status};
use netpipe_context::{Context, agent};
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName};
use netpipe_spec::{BackendHealth, Target};

/// Sets the health of a backend that gets a link in a namespace for the first time.
pub(crate) fn set_initial_status(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &mut AttachmentRecord,
) {
    if record.backend.is_some() {
        record.set_health(choose_initial_status(ctx, resolved_target));
    }
}

/// Outside Docker's networks, a container that no agent follows counts as healthy, because it would otherwise never get
/// a connection.
fn choose_initial_status(ctx: &Context, resolved_target: &ResolvedTarget) -> BackendHealth {
    let expected = match (
        ctx.origin.engine_network().map(|it| &it.name),
        resolved_target.check,
    ) {
        // The agent itself is Docker's driver.
        (Some(EngineNetworkName::Docker(_)), _) => return BackendHealth::Starting,
        (Some(EngineNetworkName::Podman(_)), _) => BackendHealth::Starting,
        _ if ctx.origin.starting_container().is_some() => BackendHealth::Starting,
        (_, Some(check)) => check,
        (_, None) => return BackendHealth::Healthy,
    };
    if agent_watches_engine(ctx, resolved_target.engine.as_deref()) {
        return expected;
    }
    if resolved_target.check.is_some() {
        ctx.warn_once(unwatched_health_check_warning(&resolved_target.target));
    }
    BackendHealth::Healthy
}

/// Whether an agent gets the events of the engine at this socket, or without one, those of Podman.
pub fn agent_watches_engine(ctx: &Context, engine: Option<&str>) -> bool {
    if agent::running_pid(&ctx.state_dir).is_none() {
        return false;
    }
    let is_it = |socket: &PathBuf| match engine {
        Some(engine) => engine_socket::is_same_socket(socket, engine),
        None => socket.to_string_lossy().contains("podman"),
    };
    match agent::query_status(&ctx.state_dir) {
        Ok(status) => {
            (status.engines.iter()).any(|it| is_it(it) && engine_status::is_engine_running(it))
        }
        // It is about to listen.
        Err(_) => true,
    }
}

/// The warning for a backend whose health check nobody follows.
pub fn unwatched_health_check_warning(target: &Target) -> String {
    format!(
        "`{target}` gets connections even if its health check fails, because no agent follows its \
         engine; start netpipe-agent.service, and for Podman also podman.socket"
    )
}
