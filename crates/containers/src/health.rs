//! Reads a container's health, and the signals sent to stop it, from its engine.
//!
//! Docker reports a stopping container as running, and the only trace is a `kill` event. So callers
//! compare the signals that were *sent* with those that *would stop* the container. `podman stop`
//! sends no such event, but Podman has the state `stopping`.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum as Status};
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;
use nix::sys::signal::Signal;
use serde::Deserialize;

use crate::api::{
    EngineApiClient, EngineApiResult, REQUEST_TIMEOUT, build_query_filter_map,
    format_unix_timestamp, with_timeout,
};
use crate::discovery;
use crate::engine::EngineClient;
use netpipe_base::Result;
use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::BackendHealth;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SentSignals {
    pub sent: Vec<i32>,
    /// Whether `sent` is known to cover the whole time since the container started, so that no
    /// signal is missing. Always set for Podman, whose signals are not queried.
    pub is_complete: bool,
}

impl SentSignals {
    /// Returns a history in which it is certain that no signal was sent. By contrast, `default()`
    /// means that nothing is known.
    pub fn known_to_be_empty() -> Self {
        Self { sent: Vec::new(), is_complete: true }
    }

    pub fn add(&mut self, signal: i32) {
        if !self.sent.contains(&signal) {
            self.sent.push(signal);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRunStatus {
    /// The container's health. Docker has no state between running and stopped, so only `signals`
    /// shows that Docker is stopping the container.
    pub health: BackendHealth,
    /// The signals that stop this container, in addition to [`Self::TERMINATION_SIGNALS`].
    pub stop_signals: Vec<i32>,
    pub signals: SentSignals,
    /// The kernel's unique number (cookie) for the container's network namespace; `None` if the
    /// container is not running, or the namespace cannot be entered.
    pub cookie: Option<u64>,
    /// The PID of the container's first process; `None` if it is not running.
    pub pid: Option<u32>,
    pub is_podman: bool,
    pub description: Arc<ContainerDescription>,
}

impl ContainerRunStatus {
    /// The signals that count as stopping any container. The signal number has to decide, because
    /// Docker reports `docker stop --signal` in the same way as `docker kill`.
    pub const TERMINATION_SIGNALS: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGKILL];

    fn from_inspect_response(
        inspected: &ContainerInspectResponse,
        signals: SentSignals,
        is_podman: bool,
    ) -> Self {
        let state = inspected.state.clone().unwrap_or_default();
        let health = match state.status {
            Some(Status::STOPPING) => BackendHealth::Stopping,
            Some(Status::CREATED) => BackendHealth::Starting,
            Some(Status::PAUSED) => BackendHealth::Paused,
            Some(Status::RUNNING) => {
                healthcheck_status(inspected).unwrap_or(BackendHealth::Healthy)
            }
            _ => BackendHealth::Stopped,
        };

        let netns_cookie_of = |pid: i64| {
            let netns = Netns::open(format!("/proc/{pid}/ns/net").as_ref());
            netns.ok()?.cookie().ok()
        };
        // The engine reports PID 0 for a container that is not running.
        let pid = state.pid.filter(|pid| *pid > 0);

        Self {
            health,
            stop_signals: list_stop_signals(inspected),
            signals,
            cookie: pid.and_then(netns_cookie_of),
            pid: pid.and_then(|pid| pid.try_into().ok()),
            is_podman,
            description: Arc::new(discovery::inspect_to_discovery_description(inspected)),
        }
    }
}

impl EngineClient {
    /// Queries a container's health and signals. Blocks while the engine has the container locked,
    /// for example during its start.
    pub fn query_health_and_signals(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<ContainerRunStatus> {
        let EngineReport { inspected, signals, is_podman } =
            self.run_request(id, interrupt, async |api| {
                query_inspect_and_sent_signals(api, id).await
            })?;
        let mut status = ContainerRunStatus::from_inspect_response(&inspected, signals, is_podman);

        // Podman's inspect response may not show that the container is stopping, so check Podman's
        // container list too. Skip that request if the container has no network namespace, as after
        // it has exited.
        let has_namespace = status.cookie.is_some();
        if is_podman
            && has_namespace
            && !self.find_stopping_containers(&[id], interrupt)?.is_empty()
        {
            status.health = BackendHealth::Stopping;
        }
        Ok(status)
    }

    /// Returns which of these containers Podman is stopping. `podman stop` sends no event until the
    /// container has exited (`stop` in libpod/container_internal.go).
    pub fn find_stopping_containers(
        &mut self,
        ids: &[&str],
        interrupt: &Interrupt,
    ) -> Result<Vec<String>> {
        // Filter by id, because the `status` filter does not accept the state `stopping`.
        let filters = [("id", ids)];
        let no_container = "";
        let entries = self.run_request(no_container, interrupt, async |api| {
            api.list_all_containers(&filters).await
        })?;

        // Since Podman 5.6, a stopping container has the state `running`, and only its status text
        // differs.
        let stopping = entries.into_iter().filter(|entry| {
            entry.state == "stopping" || entry.summary.status.as_deref() == Some("Stopping")
        });
        Ok(stopping.filter_map(|entry| entry.summary.id).collect())
    }
}

struct EngineReport {
    inspected: ContainerInspectResponse,
    signals: SentSignals,
    is_podman: bool,
}

async fn query_inspect_and_sent_signals(
    api: &mut EngineApiClient,
    id: &str,
) -> EngineApiResult<EngineReport> {
    let inspected = api.inspect_container(id).await?;
    let is_podman = api.is_podman().await?;
    let signals = if is_podman {
        SentSignals::known_to_be_empty()
    } else {
        // Ignore failure: a proxy in front of the socket may reject this request. The default is an
        // empty history that is marked as incomplete.
        let result = with_timeout(REQUEST_TIMEOUT, query_signals_since_start(api, id)).await;
        result.unwrap_or_default()
    };
    Ok(EngineReport { inspected, signals, is_podman })
}

/// Finds the signals sent to a container among the last 256 events, which is all that Docker keeps
/// (daemon/events/events.go).
async fn query_signals_since_start(
    api: &mut EngineApiClient,
    id: &str,
) -> EngineApiResult<SentSignals> {
    let actions = ["start", "kill"];
    let options = EventsOptions {
        // One second after the epoch asks for all events that Docker still has.
        since: Some("1".into()),
        until: UNIX_EPOCH.elapsed().ok().map(format_unix_timestamp),
        filters: build_query_filter_map(&[("container", &[id]), ("event", &actions)]),
    };
    let mut messages = api.stream_events(options).await?;

    let mut signals = SentSignals::default();
    while let Some(message) = messages.next().await.transpose()? {
        let actor = message.actor.unwrap_or_default();
        let signal = || actor.attributes.as_ref()?.get("signal")?.parse().ok();
        match (message.action.as_deref(), signal()) {
            // Signals from before the container's last start no longer matter. Seeing that start
            // also proves that no later event has been forgotten.
            (Some("start"), _) => signals = SentSignals::known_to_be_empty(),
            (_, Some(signal)) => signals.add(signal),
            _ => {}
        }
    }
    Ok(signals)
}

/// Returns the container's configured stop signal, and SIGQUIT unless its environment or command
/// suggests that it runs Java.
fn list_stop_signals(inspected: &ContainerInspectResponse) -> Vec<i32> {
    let config = inspected.config.as_ref();
    let mut signals = Vec::new();
    if let Some(name) = config.and_then(|config| config.stop_signal.as_deref())
        && let Some(signal) = signal_name_to_number(name)
    {
        signals.push(signal);
    }

    // SIGQUIT does not stop Java, which prints a thread dump and continues.
    if !looks_like_java(inspected) {
        signals.push(libc::SIGQUIT);
    }
    signals
}

fn looks_like_java(inspected: &ContainerInspectResponse) -> bool {
    let suggests_java = |text: &String| text.starts_with("JAVA_HOME=") || text.ends_with("java");
    let config = inspected.config.as_ref();
    let env_vars = config.and_then(|config| config.env.as_deref()).unwrap_or_default();
    env_vars.iter().any(suggests_java) || inspected.path.as_ref().is_some_and(suggests_java)
}

/// A container's health check configuration, as stored in an engine's files.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct OnDiskHealthcheckConfig {
    test: Option<Vec<String>>,
}

impl OnDiskHealthcheckConfig {
    /// Returns the container's health when it starts, or `None` if its health check is disabled.
    pub(super) fn initial_health(&self) -> Option<BackendHealth> {
        is_healthcheck_enabled(self.test.as_deref()).then_some(BackendHealth::Starting)
    }
}

/// Returns whether a health check's `test` runs anything. Its first word is the kind of check, such
/// as `CMD`, or `NONE` to disable the check.
fn is_healthcheck_enabled(test: Option<&[String]>) -> bool {
    let kind = test.and_then(<[String]>::first);
    kind.is_some_and(|kind| kind != "NONE")
}

pub(super) fn parse_health_status(status: &str) -> Option<BackendHealth> {
    match status {
        "starting" => Some(BackendHealth::Starting),
        "healthy" => Some(BackendHealth::Healthy),
        "unhealthy" => Some(BackendHealth::Unhealthy),
        _ => None,
    }
}

/// Returns the result of the container's health check, or `None` if it has no check.
pub(super) fn healthcheck_status(inspected: &ContainerInspectResponse) -> Option<BackendHealth> {
    let reported_status = || inspected.state.as_ref()?.health.as_ref()?.status.as_ref();
    let configured_test = || inspected.config.as_ref()?.healthcheck.as_ref()?.test.as_deref();
    let result =
        reported_status().and_then(|reported_status| parse_health_status(reported_status.as_ref()));
    // A container whose check has no result yet counts as starting.
    result.or_else(|| is_healthcheck_enabled(configured_test()).then_some(BackendHealth::Starting))
}

/// Parses a signal in any form that Docker accepts, such as `SIGQUIT`, `quit`, `3` or `RTMIN+3`.
fn signal_name_to_number(text: &str) -> Option<i32> {
    // glibc's numbers for the real-time signals, which Docker also uses (moby/sys,
    // signal_linux.go).
    const REALTIME_SIGNAL_NUMBERS: [(&str, i32); 2] = [("RTMIN", 34), ("RTMAX", 64)];

    let text = text.to_ascii_uppercase();
    let name = text.trim_prefix("SIG");
    // A real-time signal is named by a base and an optional signed offset, as in `RTMAX-1`.
    for (base_name, number) in REALTIME_SIGNAL_NUMBERS {
        match name.strip_prefix(base_name) {
            Some("") => return Some(number),
            Some(offset) => return number.checked_add(offset.parse().ok()?),
            None => {}
        }
    }

    let signal = format!("SIG{name}").parse::<Signal>().ok();
    signal.map(|signal| signal as i32).or_else(|| name.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::signal_name_to_number;

    #[test]
    fn a_signal_is_read_as_docker_takes_it() {
        for (text, number) in
            [("SIGQUIT", 3), ("quit", 3), ("3", 3), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)]
        {
            assert_eq!(signal_name_to_number(text), Some(number), "{text}");
        }
        assert_eq!(signal_name_to_number(""), None);
    }
}
