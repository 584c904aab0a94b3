//! Decides whether a container that has just joined a load-balanced service gets connections right
//! away.
//!
//! A starting backend begins as `Starting`, and waits for the agent to mark it as healthy. If no
//! agent watches its engine, it would stay so for good. So it begins as `Healthy` instead, with a
//! warning if it has a health check that will be ignored.

use std::path::PathBuf;

use netpipe_containers::{engine_socket, engine_status};
use netpipe_context::{Context, agent};
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName};
use netpipe_spec::{BackendHealth, Target};

/// Sets the initial health in `record` if the attachment is a backend of a service. Call it when
/// the backend is new, or its container has a new network namespace.
pub(crate) fn set_initial_backend_health(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &mut AttachmentRecord,
) {
    if record.backend.is_some() {
        record.set_health(choose_initial_backend_health(ctx, resolved_target));
    }
}

fn choose_initial_backend_health(ctx: &Context, resolved_target: &ResolvedTarget) -> BackendHealth {
    let engine_network = ctx.origin.engine_network().map(|membership| &membership.name);
    // On a Docker network the agent itself is the network driver, so it is known to be running and
    // to monitor the container.
    if matches!(engine_network, Some(EngineNetworkName::Docker(_))) {
        return BackendHealth::Starting;
    }

    let is_starting = matches!(engine_network, Some(EngineNetworkName::Podman(_)))
        || ctx.origin.starting_container().is_some();
    let status_if_monitored = if is_starting {
        BackendHealth::Starting
    } else if let Some(reported) = resolved_target.health {
        reported
    } else {
        // The container is running and has no health check.
        return BackendHealth::Healthy;
    };

    if agent_watches_engine(ctx, resolved_target.engine.as_deref()) {
        return status_if_monitored;
    }

    let has_health_check = resolved_target.health.is_some();
    if has_health_check {
        ctx.warn_once(unwatched_health_check_warning(&resolved_target.target));
    }
    BackendHealth::Healthy
}

/// Returns whether an agent receives the events of the engine at socket `engine`, or of Podman if
/// `engine` is `None`.
pub fn agent_watches_engine(ctx: &Context, engine: Option<&str>) -> bool {
    if agent::running_pid(&ctx.state_dir).is_none() {
        return false;
    }

    let is_engine_socket = |socket: &PathBuf| match engine {
        Some(engine) => engine_socket::is_same_socket(socket, engine),
        // Without a socket to compare with, recognise Podman's by its path.
        None => socket.to_string_lossy().contains("podman"),
    };
    match agent::query_status(&ctx.state_dir) {
        Ok(status) => (status.engines.iter())
            .any(|socket| is_engine_socket(socket) && engine_status::is_engine_running(socket)),
        // The agent is running but does not respond yet, so assume that it is about to watch the
        // engine.
        Err(_) => true,
    }
}

pub fn unwatched_health_check_warning(target: &Target) -> String {
    format!(
        "`{target}` gets connections even if its health check fails, because no agent monitors \
         its engine; start netpipe-agent.service, and for Podman also podman.socket"
    )
}
