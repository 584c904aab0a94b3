//! A container's health, and the signals that stop it, as its engine reports them.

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

/// A container's health check in an engine's files.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct OnDiskHealthcheckConfig {
    test: Option<Vec<String>>,
}

impl OnDiskHealthcheckConfig {
    /// Its result at the container's start; none if it is turned off.
    pub(super) fn initial_health(&self) -> Option<BackendHealth> {
        is_healthcheck_enabled(self.test.as_deref()).then_some(BackendHealth::Starting)
    }
}

fn is_healthcheck_enabled(test: Option<&[String]>) -> bool {
    let kind = test.and_then(<[String]>::first);
    kind.is_some_and(|kind| kind != "NONE")
}

/// The result of a health check, from the engine's word for it.
pub(super) fn parse_health_status(word: &str) -> Option<BackendHealth> {
    match word {
        "starting" => Some(BackendHealth::Starting),
        "healthy" => Some(BackendHealth::Healthy),
        "unhealthy" => Some(BackendHealth::Unhealthy),
        _ => None,
    }
}

/// The result of a container's health check; none if it has no check.
pub(super) fn healthcheck_status(found: &ContainerInspectResponse) -> Option<BackendHealth> {
    let status = || found.state.as_ref()?.health.as_ref()?.status.as_ref();
    let test = || found.config.as_ref()?.healthcheck.as_ref()?.test.as_deref();
    let result = status().and_then(|status| parse_health_status(status.as_ref()));
    result.or_else(|| is_healthcheck_enabled(test()).then_some(BackendHealth::Starting))
}

/// The number of a signal, which Docker takes as `SIGQUIT`, `quit`, `3` or `RTMIN+3`.
fn signal_name_to_number(text: &str) -> Option<i32> {
    // The real-time signals as glibc numbers them, and Docker too (moby/sys, signal_linux.go).
    const REALTIME_SIGNAL_NUMBERS: [(&str, i32); 2] = [("RTMIN", 34), ("RTMAX", 64)];
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    for (word, number) in REALTIME_SIGNAL_NUMBERS {
        match name.strip_prefix(word) {
            Some("") => return Some(number),
            Some(offset) => return number.checked_add(offset.parse().ok()?),
            None => {}
        }
    }
    let named = format!("SIG{name}").parse::<Signal>().ok();
    named.map(|it| it as i32).or_else(|| name.parse().ok())
}

/// The signals that an engine has sent to a container since its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SentSignals {
    pub sent: Vec<i32>,
    /// Whether the start itself is known, so that no signal is missing.
    pub is_complete: bool,
}

impl SentSignals {
    pub fn empty_since_start() -> Self {
        Self {
            sent: Vec::new(),
            is_complete: true,
        }
    }

    pub fn add(&mut self, signal: i32) {
        if !self.sent.contains(&signal) {
            self.sent.push(signal);
        }
    }
}

/// An engine's answer about one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerHealthAndSignals {
    /// Docker has no state between running and stopped, so only `signals` tell that it stops the container.
    pub health: BackendHealth,
    /// The signals that end it, besides those of [`Self::TERMINATION_SIGNALS`].
    pub stop_signals: Vec<i32>,
    pub signals: SentSignals,
    /// The cookie of its network namespace, if it runs.
    pub cookie: Option<u64>,
    /// Its first process, if it runs.
    pub process: Option<u32>,
    pub is_podmans: bool,
    pub description: Arc<ContainerDescription>,
}

impl ContainerHealthAndSignals {
    /// The signals that ask any program to end. Docker reports `docker stop --signal` like `docker kill`.
    pub const TERMINATION_SIGNALS: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGKILL];

    fn from_inspect_response(
        found: &ContainerInspectResponse,
        signals: SentSignals,
        is_podmans: bool,
    ) -> Self {
        let state = found.state.clone().unwrap_or_default();
        let health = match state.status {
            Some(Status::STOPPING) => BackendHealth::Stopping,
            Some(Status::CREATED) => BackendHealth::Starting,
            Some(Status::PAUSED) => BackendHealth::Paused,
            Some(Status::RUNNING) => healthcheck_status(found).unwrap_or(BackendHealth::Healthy),
            _ => BackendHealth::Stopped,
        };
        let given = || signal_name_to_number(found.config.as_ref()?.stop_signal.as_deref()?);
        // Java prints its threads at SIGQUIT, and goes on.
        let variables = found.config.iter().flat_map(|it| it.env.iter().flatten());
        let is_java = variables
            .chain(&found.path)
            .any(|it| it.starts_with("JAVA_HOME=") || it.ends_with("java"));
        let cookie = |pid: i64| {
            let netns = Netns::open(format!("/proc/{pid}/ns/net").as_ref());
            netns.ok()?.cookie().ok()
        };
        Self {
            health,
            stop_signals: given()
                .into_iter()
                .chain((!is_java).then_some(libc::SIGQUIT))
                .collect(),
            signals,
            cookie: state.pid.filter(|pid| *pid > 0).and_then(cookie),
            process: state
                .pid
                .filter(|pid| *pid > 0)
                .and_then(|pid| pid.try_into().ok()),
            is_podmans,
            description: Arc::new(discovery::inspect_to_discovery_description(found)),
        }
    }
}

/// Reads a container's signals from the last 256 events, which Docker keeps (daemon/events/events.go).
async fn query_signals_since_start(
    api: &mut EngineApiClient,
    id: &str,
) -> EngineApiResult<SentSignals> {
    let events = ["start", "kill"];
    let options = EventsOptions {
        since: Some("1".into()),
        until: UNIX_EPOCH.elapsed().ok().map(format_unix_timestamp),
        filters: build_query_filter_map(&[("container", &[id]), ("event", &events)]),
    };
    let mut messages = api.stream_events(options).await?;
    let mut signals = SentSignals::default();
    while let Some(message) = messages.next().await.transpose()? {
        let actor = message.actor.unwrap_or_default();
        let number = || actor.attributes.as_ref()?.get("signal")?.parse().ok();
        match (message.action.as_deref(), number()) {
            (Some("start"), _) => signals = SentSignals::empty_since_start(),
            (_, Some(number)) => signals.add(number),
            _ => {}
        }
    }
    Ok(signals)
}

impl EngineClient {
    /// The answer waits while the engine has locked the container, as during its start.
    pub fn query_health_and_signals(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<ContainerHealthAndSignals> {
        let (found, signals, is_podmans) = self.run_request(id, interrupt, async |api| {
            let found = api.inspect_container(id).await?;
            let is_podmans = api.is_podman().await?;
            let signals = if is_podmans {
                SentSignals::empty_since_start()
            } else {
                // A proxy before the socket may refuse this request.
                (with_timeout(REQUEST_TIMEOUT, query_signals_since_start(api, id)).await)
                    .unwrap_or_default()
            };
            Ok((found, signals, is_podmans))
        })?;
        let mut vitals =
            ContainerHealthAndSignals::from_inspect_response(&found, signals, is_podmans);
        if is_podmans
            && vitals.cookie.is_some()
            && !self.find_stopping_containers(&[id], interrupt)?.is_empty()
        {
            vitals.health = BackendHealth::Stopping;
        }
        Ok(vitals)
    }

    /// Those of these containers that Podman is stopping. `podman stop` sends no event until the container has
    /// ended (`stop` in libpod/container_internal.go).
    pub fn find_stopping_containers(
        &mut self,
        ids: &[&str],
        interrupt: &Interrupt,
    ) -> Result<Vec<String>> {
        // The filter `status` does not know this state.
        let only = [("id", ids)];
        let all = self.run_request("", interrupt, async |api| {
            api.list_all_containers(&only).await
        })?;
        // From Podman 5.6 on, the state of such a container is `running`, and only its status differs.
        let stopping = all.into_iter().filter(|row| {
            row.state == "stopping" || row.summary.status.as_deref() == Some("Stopping")
        });
        Ok(stopping.filter_map(|row| row.summary.id).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::signal_name_to_number;

    #[test]
    fn a_signal_is_read_as_docker_takes_it() {
        for (text, number) in [
            ("SIGQUIT", 3),
            ("quit", 3),
            ("3", 3),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
        ] {
            assert_eq!(signal_name_to_number(text), Some(number), "{text}");
        }
        assert_eq!(signal_name_to_number(""), None);
    }
}
