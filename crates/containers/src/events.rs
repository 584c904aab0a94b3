//! The events of an engine's containers.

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

/// Podman says `died` and `remove` where Docker says `die` and `destroy`.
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

/// An event of a container, or of the engine itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineEvent {
    /// The engine answers, perhaps again. Earlier events are unknown; no later one is missed until
    /// [`EngineEvent::Gone`].
    Connected,
    /// A container with the label `netpipe.discovery`, or of a Compose project and service, was created. The labels may
    /// be its image's.
    Created {
        asks: bool,
        compose: Option<(ComposeName, ComposeName)>,
    },
    Started {
        id: String,
        name: String,
        /// Whether it only continues after a pause.
        was_paused: bool,
        /// Its Compose project, which may be its image's.
        project: Option<ComposeName>,
    },
    /// Something has happened to a running container that may change its health.
    Health {
        id: String,
        sign: ContainerHealthEvent,
    },
    /// A container has ended; it may start again.
    Stopped {
        id: String,
        project: Option<ComposeName>,
    },
    /// The stream of events has ended. The containers may run on.
    Gone,
    Removed {
        id: String,
        project: Option<ComposeName>,
    },
    /// A container was renamed, or connected to a network of netpipe's or disconnected from one.
    Changed {
        id: String,
    },
    /// A container was connected to a network of another driver, perhaps with an address of netpipe's.
    Joined {
        id: String,
    },
    /// A container has left a network of another driver, so one of netpipe's may have its default route now.
    Left {
        id: String,
    },
    /// A network with the driver netpipe was created.
    NetworkCreated,
    NetworkRemoved {
        name: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerHealthEvent {
    /// The engine has sent it this signal.
    Signal(i32),
    Paused,
    /// Its health check has a new result.
    Checked(BackendHealth),
    /// Only the engine can tell. Podman's events have no signal, and no result in a field that Docker's API has.
    Unclear,
}

/// Passes the events of the engine at a socket to `tell`, until that returns false. Waits for an engine
/// that is not there, and never starts one that systemd keeps a socket for.
pub fn watch_events(socket: &Path, tell: &mut dyn FnMut(EngineEvent) -> bool) -> Result<()> {
    loop {
        // From here on no new socket is missed.
        let directory = nearest_existing_parent_dir(socket);
        let watch = watch::open_directory_watch(&directory).or_file_error("watch", &directory)?;
        let mut left = MAX_CONNECT_ATTEMPTS;
        while left > 0 && socket.exists() && !engine_status::is_only_systemd_listening(socket) {
            left -= 1;
            let mut was_connected = false;
            let mut forward = |event| {
                (left, was_connected) = (MAX_CONNECT_ATTEMPTS, true);
                tell(event)
            };
            // The connection is a task, which ends only with its runtime.
            let streamed = watch::new_current_thread_runtime()?
                .block_on(forward_event_stream(socket, &mut forward));
            match streamed {
                Ok(()) => return Ok(()),
                Err(fault) => tracing::debug!(?fault, "no events"),
            }
            if was_connected && !tell(EngineEvent::Gone) {
                return Ok(());
            }
            // The engine is about to listen, or to remove its socket.
            std::thread::sleep(RECONNECT_INTERVAL);
        }
        let slept = Interrupt::default().wait_any_readable(&[watch.as_fd()], None);
        slept.or_file_error("watch", &directory)?;
    }
}

/// How often a socket that does not answer is tried, and the pause in between. After that, only a change
/// in its directory causes another try.
const MAX_CONNECT_ATTEMPTS: u32 = 50;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The nearest directory above a socket that exists.
fn nearest_existing_parent_dir(socket: &Path) -> PathBuf {
    let mut above = socket.ancestors().skip(1);
    let found = above.find(|directory| directory.is_dir());
    found.unwrap_or(Path::new("/")).to_owned()
}

/// Asks for events from now on. Docker and Podman send the head of their answer before they subscribe;
/// `since` makes them repeat what falls in between.
fn event_options_since_now(types: &[&str], actions: &[&str]) -> EventsOptions {
    EventsOptions {
        since: UNIX_EPOCH.elapsed().ok().map(format_unix_timestamp),
        until: None,
        filters: build_query_filter_map(&[("type", types), ("event", actions)]),
    }
}

/// Follows one connection. Returns `Ok` when `tell` wants no more.
async fn forward_event_stream(
    socket: &Path,
    tell: &mut dyn FnMut(EngineEvent) -> bool,
) -> EngineApiResult<()> {
    let mut api = EngineApiClient::new(socket);
    let is_podman = api.is_podman().await?;
    // Podman applies `since` to new events too: after the clock is set back, it would drop them.
    let clock = watch::open_clock_change_watch().map_err(EngineApiError::from_cause)?;
    let clock = watch::register_async_fd(clock.as_fd()).map_err(EngineApiError::from_cause)?;
    // Other types, such as Podman's `pod`, are not in bollard's model and would end the stream.
    let options = event_options_since_now(&["container", "network"], &WATCHED_ACTIONS);
    let mut messages = api.stream_events(options).await?;
    let mut event = Some(EngineEvent::Connected);
    let mut stops = pin!(engine_status::wait_until_docker_begins_stopping(socket));
    while event.is_none_or(&mut *tell) {
        event = tokio::select! {
            message = messages.next() => EngineEvent::from_message(message.ok_or(EngineApiError::Silent)??),
            () = &mut stops => return Err(EngineApiError::Silent),
            _ = clock.readable(), if is_podman => {
                return Err(EngineApiError::from_cause(anyhow::anyhow!("the clock was set")));
            }
        };
    }
    Ok(())
}

/// Waits until the container of that name, id or id prefix runs.
pub(super) async fn wait_until_running(
    api: &mut EngineApiClient,
    name: &str,
) -> EngineApiResult<Container> {
    // Taken before the first look, so that a start between it and the subscription is repeated.
    let options = event_options_since_now(&["container"], &["start", "unpause"]);
    let mut messages = None;
    loop {
        match api.inspect_container(name).await.map(Container::from) {
            Ok(container) if container.pid.is_some() => return Ok(container),
            Err(fault) if !fault.is_not_found() => return Err(fault),
            _ => {}
        }
        let messages = match &mut messages {
            Some(messages) => messages,
            none => none.insert(api.stream_events(options.clone()).await?),
        };
        while !may_concern_container(messages.next().await.ok_or(EngineApiError::Silent)??, name) {}
    }
}

/// False only if the message names another container.
fn may_concern_container(message: EventMessage, name: &str) -> bool {
    let actor = message.actor.unwrap_or_default();
    let named = actor.attributes.and_then(|mut all| all.remove("name"));
    actor.id.is_some_and(|id| id.starts_with(name))
        || named.is_none_or(|named| strip_leading_slash(&named) == name)
}

impl EngineEvent {
    fn from_message(message: EventMessage) -> Option<Self> {
        let action = message.action?;
        let actor = message.actor?;
        let mut attributes = actor.attributes.unwrap_or_default();
        if message.typ == Some(EventMessageTypeEnum::NETWORK) {
            if action == "destroy" {
                let name = attributes.remove("name")?;
                return Some(Self::NetworkRemoved { name });
            }
            if action == "create" {
                return (attributes.get("type")? == "netpipe").then_some(Self::NetworkCreated);
            }
            let id = attributes.remove("container")?;
            let driver = attributes.get("type")?;
            return match (action.as_str(), driver.as_str()) {
                ("connect" | "disconnect", "netpipe") => Some(Self::Changed { id }),
                ("connect", _) => Some(Self::Joined { id }),
                ("disconnect", _) => Some(Self::Left { id }),
                _ => None,
            };
        }
        let id = actor.id.unwrap_or_default();
        let name = strip_leading_slash(attributes.get("name").map_or("", String::as_str));
        let project = attributes
            .get(COMPOSE_PROJECT_LABEL)
            .and_then(|name| name.parse().ok());
        let (action, result) = action.split_once(": ").unwrap_or((action.as_str(), ""));
        let sign = match action {
            "start" | "unpause" => {
                let was_paused = action == "unpause";
                return Some(Self::Started {
                    id,
                    name,
                    was_paused,
                    project,
                });
            }
            "create" => {
                let asks = attributes.contains_key(DISCOVERY_LABEL);
                let labels = attributes.into_iter().collect();
                let compose = compose_dns_alias(&labels).and(compose_project_and_service(&labels));
                return (asks || compose.is_some()).then_some(Self::Created { asks, compose });
            }
            "die" | "died" => return Some(Self::Stopped { id, project }),
            "destroy" | "remove" => return Some(Self::Removed { id, project }),
            "rename" => return Some(Self::Changed { id }),
            "pause" => Some(ContainerHealthEvent::Paused),
            "kill" => (attributes.get("signal"))
                .and_then(|it| it.parse().ok().map(ContainerHealthEvent::Signal)),
            "health_status" => parse_health_status(result).map(ContainerHealthEvent::Checked),
            _ => return None,
        };
        let sign = sign.unwrap_or(ContainerHealthEvent::Unclear);
        Some(Self::Health { id, sign })
    }
}
