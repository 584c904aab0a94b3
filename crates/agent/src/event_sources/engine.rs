//! Decides what the agent has to check when Docker or Podman reports an event.
//!
//! Each engine's thread only queues work keys. A container's start queues every key that has
//! subscribed to its name or ID. Less urgent checks are queued with a delay, so that a burst of
//! events leads to one run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use crate::inbox::{ContainerStateHint, REMOVED_CONTAINER_GRACE, WorkInbox, WorkKey};
use crate::status::AgentReporter;
use netpipe_containers::events::{self, EngineEvent};
use netpipe_containers::{engine_socket, engine_status};
use netpipe_context::agent::{self, AgentEventKind};
use netpipe_plugins::docker::{API_UNREACHABLE_WARNING, DockerDriver};
use netpipe_reconcile::WatchKey;
use netpipe_spec::{ComposeName, Target};

/// The delay before listing an engine's services, because containers often start several at a time.
pub const SERVICE_LIST_DELAY: Duration = Duration::from_millis(300);

/// How long the agent waits before recreating a removed *mirror*, the Docker network that it keeps
/// for a netpipe network.
///
/// Compose or a script may be about to create its own network with that name.
const NETWORK_REPLACEMENT_GRACE: Duration = Duration::from_secs(3);

/// The delay before checking a container's labels, which gives the agent time to record the
/// container's links first.
const LABEL_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Spawns the thread that watches the engine at `socket`. `on_event` gets each event before any
/// work is queued for it.
pub fn spawn_watcher(
    socket: PathBuf,
    docker: Arc<DockerDriver>,
    inbox: Arc<WorkInbox>,
    reporter: Arc<AgentReporter>,
    on_event: impl Fn(&Path, &EngineEvent) + Send + 'static,
) {
    thread::spawn(move || {
        let mut handle_event = |event| {
            on_event(&socket, &event);
            if event == EngineEvent::Connected {
                reporter.emit_event(&agent::AgentEvent {
                    engine: Some(socket.display().to_string()),
                    ..agent::AgentEvent::new(AgentEventKind::Connected, "")
                });
            }
            queue_work_for_event(&socket, event, &docker, &inbox);
            // Keep watching.
            true
        };

        if let Err(error) =
            events::watch_events(&engine_status::resolve_socket_symlink(&socket), &mut handle_event)
        {
            inbox.request_shutdown(Err(error));
        }
    });
}

fn queue_service_label_and_hook_checks(socket: &Path, event: &EngineEvent, inbox: &WorkInbox) {
    inbox.add(WorkKey::Services(socket.into()), SERVICE_LIST_DELAY);

    let all_containers = None;
    let queue_label_check = |id| inbox.add(WorkKey::Labels(socket.into(), id), LABEL_CHECK_DELAY);
    match event {
        EngineEvent::Connected => queue_label_check(all_containers),
        EngineEvent::Started { id, .. } | EngineEvent::Joined { id } => {
            queue_label_check(Some(id.clone()));
        }
        _ => {}
    }

    if let Some(project) = compose_project_of_lifecycle_event(event) {
        inbox.enqueue_with_highest_priority(WorkKey::Hooks(project.clone()));
    }
}

fn compose_project_of_lifecycle_event(event: &EngineEvent) -> Option<&ComposeName> {
    match event {
        EngineEvent::Started { project, .. }
        | EngineEvent::Stopped { project, .. }
        | EngineEvent::Removed { project, .. } => project.as_ref(),
        _ => None,
    }
}

/// Tells Docker's driver whether Docker's API responds, and clears the warning that it does not.
fn update_docker_api_responds_flag(docker: &DockerDriver, event: &EngineEvent) {
    let responds = *event != EngineEvent::Disconnected;
    docker.api_responds.store(responds, Ordering::Relaxed);
    agent::replace_active_warnings(API_UNREACHABLE_WARNING, None);
}

/// Queues the work for an engine event. The keys for a container's links run immediately, because
/// the container is waiting for them.
fn queue_work_for_event(
    socket: &Path,
    event: EngineEvent,
    docker: &DockerDriver,
    inbox: &WorkInbox,
) {
    if matches!(event, EngineEvent::Health { .. }) {
        return;
    }

    if !engine_socket::is_default_podman_socket_path(socket) {
        update_docker_api_responds_flag(docker, &event);
    }
    queue_service_label_and_hook_checks(socket, &event, inbox);
    match event {
        // The user may be about to start the container on another host.
        EngineEvent::Removed { .. } => inbox.add(WorkKey::UnusedNames, Duration::ZERO),
        EngineEvent::Started { .. } | EngineEvent::Changed { .. } => {
            inbox.add(WorkKey::UnusedNames, LABEL_CHECK_DELAY);
        }
        // A first start that fails has no event of its own.
        EngineEvent::Created { .. } => inbox.add(WorkKey::UnusedNames, Duration::from_secs(5)),
        _ => {}
    }

    let queue_endpoint_sync = |id: String, hint| {
        inbox.merge_container_state_hint(&id, hint);
        inbox.add(WorkKey::Endpoints(socket.into(), id), Duration::ZERO);
    };
    match event {
        // The event stream has just been opened. Anything may have happened while nobody was
        // listening, so everything is checked.
        EngineEvent::Connected => {
            inbox.add(WorkKey::Connected(socket.into()), Duration::ZERO);
            inbox.add(WorkKey::All, Duration::ZERO);
        }
        EngineEvent::Started { id, name, .. } => {
            let name = WatchKey::Target(Target::Container(name));
            let topics = BTreeSet::from([name, WatchKey::Container(id.clone())]);
            inbox.enqueue_subscribers(&topics);
            queue_endpoint_sync(id, ContainerStateHint::Started);
        }
        EngineEvent::Changed { id } => queue_endpoint_sync(id, ContainerStateHint::Changed),
        // Docker requests an address without naming the container. This container may be the one
        // that got such an address.
        EngineEvent::Joined { id } if docker.has_addresses_without_owner() => {
            queue_endpoint_sync(id, ContainerStateHint::Changed);
        }
        // Only netpipe's Docker driver has endpoint records that a disconnect can leave behind.
        EngineEvent::Left { id }
            if docker.is_serving && !engine_socket::is_default_podman_socket_path(socket) =>
        {
            queue_endpoint_sync(id, ContainerStateHint::Changed);
        }
        EngineEvent::Removed { id, .. } => {
            let topics = BTreeSet::from([WatchKey::Container(id.clone())]);
            inbox.enqueue_subscribers(&topics);
            inbox.add(WorkKey::Removed(socket.into(), id), REMOVED_CONTAINER_GRACE);
        }
        EngineEvent::Created { wants_discovery: true, .. } => {
            inbox.add(WorkKey::DiscoveryClients(socket.into()), Duration::ZERO);
        }
        EngineEvent::NetworkCreated => inbox.add(WorkKey::DeclaredNetworks, Duration::ZERO),
        EngineEvent::NetworkRemoved { name } => {
            inbox.add(WorkKey::DeclaredNetworks, NETWORK_REPLACEMENT_GRACE);
            if let Ok(name) = name.parse() {
                inbox.add(WorkKey::MirroredNetwork(name), NETWORK_REPLACEMENT_GRACE);
            }
        }
        // These events need no further work here; the kernel reports when a stopped container's
        // namespace ends.
        EngineEvent::Joined { .. }
        | EngineEvent::Created { .. }
        | EngineEvent::Left { .. }
        | EngineEvent::Stopped { .. }
        | EngineEvent::Health { .. }
        | EngineEvent::Disconnected => {}
    }
}
