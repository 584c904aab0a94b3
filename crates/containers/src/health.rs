//! A container's health, and the signals that stop it, as its engine reports them.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum as Status};
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;
use nix::sys::signal::Signal;
use serde::Deserialize;

use crate::api::{Answer, Api, DEADLINE, filters, timestamp, within};
use crate::described;
use crate::docker::Engine;
use netpipe_base::Result;
use netpipe_registry::listing::Description;
use netpipe_spec::Health;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;

/// A container's health check in an engine's files.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Check {
    test: Option<Vec<String>>,
}

impl Check {
    /// Its result at the container's start; none if it is turned off.
    pub(super) fn at_start(&self) -> Option<Health> {
        is_check(self.test.as_deref()).then_some(Health::Starting)
    }
}

fn is_check(test: Option<&[String]>) -> bool {
    let kind = test.and_then(<[String]>::first);
    kind.is_some_and(|kind| kind != "NONE")
}

/// The result of a health check, from the engine's word for it.
pub(super) fn verdict(word: &str) -> Option<Health> {
    match word {
        "starting" => Some(Health::Starting),
        "healthy" => Some(Health::Healthy),
        "unhealthy" => Some(Health::Unhealthy),
        _ => None,
    }
}

/// The result of a container's health check; none if it has no check.
pub(super) fn check_of(found: &ContainerInspectResponse) -> Option<Health> {
    let status = || found.state.as_ref()?.health.as_ref()?.status.as_ref();
    let test = || found.config.as_ref()?.healthcheck.as_ref()?.test.as_deref();
    let result = status().and_then(|status| verdict(status.as_ref()));
    result.or_else(|| is_check(test()).then_some(Health::Starting))
}

/// The number of a signal, which Docker takes as `SIGQUIT`, `quit`, `3` or `RTMIN+3`.
fn signal(text: &str) -> Option<i32> {
    // The real-time signals as glibc numbers them, and Docker too (moby/sys, signal_linux.go).
    const REAL_TIME: [(&str, i32); 2] = [("RTMIN", 34), ("RTMAX", 64)];
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    for (word, number) in REAL_TIME {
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
pub struct Signals {
    pub sent: Vec<i32>,
    /// Whether the start itself is known, so that no signal is missing.
    pub is_complete: bool,
}

impl Signals {
    pub fn of_new_start() -> Self {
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
pub struct Vitals {
    /// Docker has no state between running and stopped, so only `signals` tell that it stops the container.
    pub health: Health,
    /// The signals that end it, besides those of [`Self::ENDING`].
    pub stop_signals: Vec<i32>,
    pub signals: Signals,
    /// The cookie of its network namespace, if it runs.
    pub cookie: Option<u64>,
    /// Its first process, if it runs.
    pub process: Option<u32>,
    pub is_podmans: bool,
    pub description: Arc<Description>,
}

impl Vitals {
    /// The signals that ask any program to end. Docker reports `docker stop --signal` like `docker kill`.
    pub const ENDING: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGKILL];

    fn of(found: &ContainerInspectResponse, signals: Signals, is_podmans: bool) -> Self {
        let state = found.state.clone().unwrap_or_default();
        let health = match state.status {
            Some(Status::STOPPING) => Health::Stopping,
            Some(Status::CREATED) => Health::Starting,
            Some(Status::PAUSED) => Health::Paused,
            Some(Status::RUNNING) => check_of(found).unwrap_or(Health::Healthy),
            _ => Health::Stopped,
        };
        let given = || signal(found.config.as_ref()?.stop_signal.as_deref()?);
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
            description: Arc::new(described::description(found)),
        }
    }
}

/// Reads a container's signals from the last 256 events, which Docker keeps (daemon/events/events.go).
async fn past_signals(api: &mut Api, id: &str) -> Answer<Signals> {
    let events = ["start", "kill"];
    let options = EventsOptions {
        since: Some("1".into()),
        until: UNIX_EPOCH.elapsed().ok().map(timestamp),
        filters: filters(&[("container", &[id]), ("event", &events)]),
    };
    let (mut messages, mut signals) = (api.events(options).await?, Signals::default());
    while let Some(message) = messages.next().await.transpose()? {
        let actor = message.actor.unwrap_or_default();
        let number = || actor.attributes.as_ref()?.get("signal")?.parse().ok();
        match (message.action.as_deref(), number()) {
            (Some("start"), _) => signals = Signals::of_new_start(),
            (_, Some(number)) => signals.add(number),
            _ => {}
        }
    }
    Ok(signals)
}

impl Engine {
    /// The answer waits while the engine has locked the container, as during its start.
    pub fn vitals(&mut self, id: &str, interrupt: &Interrupt) -> Result<Vitals> {
        let (found, signals, is_podmans) = self.ask(id, interrupt, async |api| {
            let (found, is_podmans) = (api.inspect(id).await?, api.is_podman().await?);
            let signals = match is_podmans {
                true => Signals::of_new_start(),
                // A proxy before the socket may refuse this request.
                false => (within(DEADLINE, past_signals(api, id)).await).unwrap_or_default(),
            };
            Ok((found, signals, is_podmans))
        })?;
        let mut vitals = Vitals::of(&found, signals, is_podmans);
        if is_podmans && vitals.cookie.is_some() && !self.stopping(&[id], interrupt)?.is_empty() {
            vitals.health = Health::Stopping;
        }
        Ok(vitals)
    }

    /// Those of these containers that Podman is stopping. `podman stop` sends no event until the container has
    /// ended (`stop` in libpod/container_internal.go).
    pub fn stopping(&mut self, ids: &[&str], interrupt: &Interrupt) -> Result<Vec<String>> {
        // The filter `status` does not know this state.
        let only = [("id", ids)];
        let all = self.ask("", interrupt, async |api| api.containers(&only).await)?;
        // From Podman 5.6 on, the state of such a container is `running`, and only its status differs.
        let stopping = all.into_iter().filter(|row| {
            row.state == "stopping" || row.summary.status.as_deref() == Some("Stopping")
        });
        Ok(stopping.filter_map(|row| row.summary.id).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::signal;

    #[test]
    fn a_signal_is_read_as_docker_takes_it() {
        for (text, number) in [
            ("SIGQUIT", 3),
            ("quit", 3),
            ("3", 3),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
        ] {
            assert_eq!(signal(text), Some(number), "{text}");
        }
        assert_eq!(signal(""), None);
    }
}
