//! Watches the events of an engine's containers and networks, and smooths over the differences
//! between Docker and Podman. The watch outlives the engine. After each `Connected`, the caller has
//! to look at the containers afresh, because events may have been missed.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use bollard::models::{EventMessage, EventMessageTypeEnum};
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;

use crate::api::{
    EngineApiClient, EngineApiError, EngineApiResult, build_query_filter_map, format_unix_timestamp,
};
use crate::container::{Container, strip_leading_slash};
use crate::engine_status;
use crate::health::parse_health_status;
use netpipe_base::{Result, ResultExt};
use netpipe_spec::BackendHealth;
use netpipe_spec::ComposeName;
use netpipe_spec::labels::{
    COMPOSE_PROJECT_LABEL, DISCOVERY_LABEL, compose_dns_alias, compose_project_and_service,
};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;

/// The event actions to subscribe to. Podman uses `died` and `remove` where Docker uses `die` and
/// `destroy`.
const WATCHED_ACTIONS: [&str; 13] = [
    "create",
    "start",
    "pause",
    "unpause",
    "kill",
    "health_status",
    "die",
    "died",
    "destroy",
    "remove",
    "rename",
    "connect",
    "disconnect",
];

/// How many times to try a socket that does not respond, with `RECONNECT_INTERVAL` between
/// attempts. After that, only a change in the socket's directory triggers another attempt.
const MAX_CONNECT_ATTEMPTS: u32 = 50;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineEvent {
    /// The event stream has been connected or reconnected. Earlier events are unknown, but no event
    /// is missed until `Disconnected`.
    Connected,
    /// A container was created that concerns netpipe: it has the label `netpipe.discovery`, or it
    /// belongs to a Compose service and gets a DNS alias. These labels may be inherited from its
    /// image.
    Created {
        wants_discovery: bool,
        /// The container's Compose project and service.
        compose: Option<(ComposeName, ComposeName)>,
    },
    Started {
        id: String,
        name: String,
        /// Whether the container was only unpaused.
        was_paused: bool,
        /// The container's Compose project. The label may be inherited from its image.
        project: Option<ComposeName>,
    },
    /// Something happened to a running container that may change its health.
    Health {
        id: String,
        event: ContainerHealthEvent,
    },
    /// A container has stopped; it may be started again.
    Stopped {
        id: String,
        project: Option<ComposeName>,
    },
    /// The event stream has ended. The containers may still be running.
    Disconnected,
    Removed {
        id: String,
        project: Option<ComposeName>,
    },
    /// A container was renamed, or was connected to or disconnected from a network with the netpipe
    /// driver.
    Changed {
        id: String,
    },
    /// A container was connected to another driver's network, possibly with an address that netpipe
    /// assigned.
    Joined {
        id: String,
    },
    /// A container was disconnected from another driver's network, so a netpipe network may now
    /// have to provide its default route.
    Left {
        id: String,
    },
    /// A network with the netpipe driver was created.
    NetworkCreated,
    NetworkRemoved {
        name: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerHealthEvent {
    /// The engine sent this signal to the container.
    Signal(i32),
    Paused,
    /// The container's health check has a new result.
    Checked(BackendHealth),
    /// The event lacks details, so the engine must be queried. Podman's events have no signal
    /// number, and no health result in a field of Docker's API.
    Unclear,
}

/// Passes the events of the engine at `socket` to `on_event`, until `on_event` returns false. Waits
/// for an engine that is not running, and never triggers systemd's socket activation.
pub fn watch_events(socket: &Path, on_event: &mut dyn FnMut(EngineEvent) -> bool) -> Result<()> {
    loop {
        // Watch the directory before checking the socket, so that a newly created socket is not
        // missed.
        let directory = nearest_existing_parent_dir(socket);
        let watch = watch::open_directory_watch(&directory).or_file_error("watch", &directory)?;

        if stream_while_engine_listens(socket, on_event)?.is_break() {
            return Ok(());
        }

        // The engine is not running. Sleep until the directory changes, as it does when a starting
        // engine creates its socket.
        let no_deadline = None;
        Interrupt::default()
            .wait_any_readable(&[watch.as_fd()], no_deadline)
            .or_file_error("watch", &directory)?;
    }
}

/// Forwards events, and reconnects for as long as the engine may be listening. Returns `Break` if
/// `on_event` wants no more events.
fn stream_while_engine_listens(
    socket: &Path,
    on_event: &mut dyn FnMut(EngineEvent) -> bool,
) -> Result<ControlFlow<()>> {
    let mut attempts_left = MAX_CONNECT_ATTEMPTS;
    // Stop trying when the socket is gone. Also stop when only systemd listens on it, because
    // connecting would then start Docker.
    while attempts_left > 0 && socket.exists() && !engine_status::is_only_systemd_listening(socket)
    {
        match stream_events_over_one_connection(socket, on_event)? {
            StreamEnd::CallerIsDone => return Ok(ControlFlow::Break(())),
            StreamEnd::NeverConnected => attempts_left -= 1,
            StreamEnd::ConnectionLost => {
                attempts_left = MAX_CONNECT_ATTEMPTS;
                if !on_event(EngineEvent::Disconnected) {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        // Retry shortly: the engine is about to start listening, or to remove its socket.
        std::thread::sleep(RECONNECT_INTERVAL);
    }
    Ok(ControlFlow::Continue(()))
}

enum StreamEnd {
    CallerIsDone,
    /// The attempt failed before the subscription was accepted, which uses up one of the
    /// `MAX_CONNECT_ATTEMPTS`.
    NeverConnected,
    /// The subscription worked and then broke, so the callback has to get `Disconnected`.
    ConnectionLost,
}

fn stream_events_over_one_connection(
    socket: &Path,
    on_event: &mut dyn FnMut(EngineEvent) -> bool,
) -> Result<StreamEnd> {
    // Note whether any event was forwarded. The first one is always `Connected`, so any event
    // proves that the connection was made.
    let mut was_connected = false;
    let mut forward = |event| {
        was_connected = true;
        on_event(event)
    };

    // Use a new runtime for each attempt, because the connection's task ends only when its runtime
    // is dropped.
    let streamed =
        watch::new_current_thread_runtime()?.block_on(forward_event_stream(socket, &mut forward));
    let Err(error) = streamed else {
        return Ok(StreamEnd::CallerIsDone);
    };

    tracing::debug!(fault = ?error, "no events");
    Ok(if was_connected { StreamEnd::ConnectionLost } else { StreamEnd::NeverConnected })
}

fn nearest_existing_parent_dir(socket: &Path) -> PathBuf {
    socket
        .ancestors()
        .skip(1)
        .find(|directory| directory.is_dir())
        .unwrap_or(Path::new("/"))
        .to_owned()
}

/// Builds the options for subscribing to events from now on. Docker and Podman send their response
/// headers before they subscribe, so `since` makes them replay any events in that gap.
fn event_options_since_now(types: &[&str], actions: &[&str]) -> EventsOptions {
    EventsOptions {
        since: UNIX_EPOCH.elapsed().ok().map(format_unix_timestamp),
        until: None,
        filters: build_query_filter_map(&[("type", types), ("event", actions)]),
    }
}

/// Forwards the events of one connection to `on_event`. Returns `Ok` when `on_event` returns false.
/// Any reason to reconnect is an error, even if Docker is merely stopping or the clock was set.
async fn forward_event_stream(
    socket: &Path,
    on_event: &mut dyn FnMut(EngineEvent) -> bool,
) -> EngineApiResult<()> {
    let mut api = EngineApiClient::new(socket);
    let is_podman = api.is_podman().await?;

    // Reconnect to Podman when the clock is set. Podman applies `since` to new events too, and
    // would drop them after the clock is set back.
    let clock = watch::open_clock_change_watch().map_err(EngineApiError::from_cause)?;
    let clock = watch::register_async_fd(clock.as_fd()).map_err(EngineApiError::from_cause)?;

    // Subscribe only to these types: others, such as Podman's `pod`, are missing from bollard's
    // model and would end the stream.
    let options = event_options_since_now(&["container", "network"], &WATCHED_ACTIONS);
    let mut messages = api.stream_events(options).await?;

    let mut docker_stopping = pin!(engine_status::wait_until_docker_begins_stopping(socket));
    if !on_event(EngineEvent::Connected) {
        return Ok(());
    }

    loop {
        let message = tokio::select! {
            message = messages.next() => message.ok_or(EngineApiError::NoResponse)??,
            () = &mut docker_stopping => return Err(EngineApiError::NoResponse),
            _ = clock.readable(), if is_podman => {
                return Err(EngineApiError::from_cause(anyhow::anyhow!("the clock was set")));
            }
        };
        let Some(event) = EngineEvent::from_message(message) else {
            continue;
        };
        if !on_event(event) {
            return Ok(());
        }
    }
}

/// Waits until the container with this name, id or id prefix is running.
pub(super) async fn wait_until_running(
    api: &mut EngineApiClient,
    name: &str,
) -> EngineApiResult<Container> {
    // Take the timestamp before the first inspection, so that a start between the inspection and
    // the subscription is replayed.
    let options = event_options_since_now(&["container"], &["start", "unpause"]);
    if let Some(container) = inspect_if_running(api, name).await? {
        return Ok(container);
    }

    netpipe_sys::snapshot::end();
    let mut messages = api.stream_events(options).await?;
    loop {
        let message = messages.next().await.ok_or(EngineApiError::NoResponse)??;
        // An event only means that the container should be inspected again. Skip events about other
        // containers, to save that request.
        if may_concern_container(message, name)
            && let Some(container) = inspect_if_running(api, name).await?
        {
            return Ok(container);
        }
    }
}

async fn inspect_if_running(
    api: &mut EngineApiClient,
    name: &str,
) -> EngineApiResult<Option<Container>> {
    match api.inspect_container(name).await.map(Container::from) {
        Ok(container) => Ok(container.pid.is_some().then_some(container)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns false only if the event is certainly about a different container than `name`.
fn may_concern_container(message: EventMessage, name: &str) -> bool {
    let actor = message.actor.unwrap_or_default();
    let event_name = actor.attributes.and_then(|mut attributes| attributes.remove("name"));
    // `name` may be an id prefix or a container's name. An event that has no name could be about
    // any container.
    actor.id.is_some_and(|id| id.starts_with(name))
        || event_name.is_none_or(|event_name| strip_leading_slash(&event_name) == name)
}

impl EngineEvent {
    /// Converts an engine's message. Returns `None` if the event does not concern netpipe, or lacks
    /// a needed field.
    fn from_message(message: EventMessage) -> Option<Self> {
        let action = message.action?;
        let actor = message.actor?;
        let attributes = actor.attributes.unwrap_or_default();

        if message.typ == Some(EventMessageTypeEnum::NETWORK) {
            Self::from_network_event(&action, attributes)
        } else {
            Self::from_container_event(&action, actor.id.unwrap_or_default(), attributes)
        }
    }

    /// Converts an event about a network. Its attributes have the network's `name`, its driver as
    /// `type`, and for `connect` and `disconnect` the id of the `container`.
    fn from_network_event(action: &str, mut attributes: HashMap<String, String>) -> Option<Self> {
        if action == "destroy" {
            let name = attributes.remove("name")?;
            return Some(Self::NetworkRemoved { name });
        }

        let has_netpipe_driver = attributes.get("type")? == "netpipe";
        if action == "create" {
            return has_netpipe_driver.then_some(Self::NetworkCreated);
        }

        let id = attributes.remove("container")?;
        match action {
            "connect" | "disconnect" if has_netpipe_driver => Some(Self::Changed { id }),
            "connect" => Some(Self::Joined { id }),
            "disconnect" => Some(Self::Left { id }),
            _ => None,
        }
    }

    /// Converts an event about the container `id`. Its attributes mix the container's labels with
    /// details such as `name` and `signal`.
    fn from_container_event(
        action: &str,
        id: String,
        attributes: HashMap<String, String>,
    ) -> Option<Self> {
        let name = strip_leading_slash(attributes.get("name").map_or("", String::as_str));
        let project = attributes.get(COMPOSE_PROJECT_LABEL).and_then(|label| label.parse().ok());

        // Docker appends a detail to some actions, as in `health_status: healthy`.
        let (action, detail) = action.split_once(": ").unwrap_or((action, ""));
        match action {
            "start" | "unpause" => {
                Some(Self::Started { id, name, was_paused: action == "unpause", project })
            }
            "create" => Self::from_container_create_event(attributes),
            "die" | "died" => Some(Self::Stopped { id, project }),
            "destroy" | "remove" => Some(Self::Removed { id, project }),
            "rename" => Some(Self::Changed { id }),
            _ => {
                let event = ContainerHealthEvent::parse(action, detail, &attributes)?;
                Some(Self::Health { id, event })
            }
        }
    }

    /// Converts a `create` event. Returns `None` if the new container, whose labels are in
    /// `attributes`, does not concern netpipe.
    fn from_container_create_event(attributes: HashMap<String, String>) -> Option<Self> {
        let wants_discovery = attributes.contains_key(DISCOVERY_LABEL);
        let labels = attributes.into_iter().collect();
        let gets_dns_alias = compose_dns_alias(&labels).is_some();
        // A Compose service matters here only if its container gets a DNS alias.
        let compose = compose_project_and_service(&labels).filter(|_| gets_dns_alias);
        (wants_discovery || compose.is_some()).then_some(Self::Created { wants_discovery, compose })
    }
}

impl ContainerHealthEvent {
    /// Returns `None` if `action` has no bearing on health. `detail` is the text after the action.
    fn parse(action: &str, detail: &str, attributes: &HashMap<String, String>) -> Option<Self> {
        match action {
            "pause" => Some(Self::Paused),
            "kill" => {
                let signal = attributes.get("signal").and_then(|text| text.parse().ok());
                Some(signal.map_or(Self::Unclear, Self::Signal))
            }
            "health_status" => {
                Some(parse_health_status(detail).map_or(Self::Unclear, Self::Checked))
            }
            _ => None,
        }
    }
}
