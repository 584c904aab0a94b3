//! Whether a container does what its engine was told, and who has stopped it.

use std::path::Path;

use bollard::models::{ContainerInspectResponse, RestartPolicyNameEnum as Policy};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{Container, EngineClient};
use netpipe_base::Result;
use netpipe_spec::{BackendHealth, labels::is_one_off};
use netpipe_sys::signal::Interrupt;

/// The seconds after which Docker counts a start as successful (restartmanager.go in moby).
const MIN_STABLE_UPTIME_SECS: i64 = 10;

/// The seconds that a server without a health check gets to open its ports.
const STARTUP_GRACE_SECS: i64 = 20;

#[derive(Debug, PartialEq, Eq)]
pub enum ContainerRunState {
    /// It is a job, or has not finished its start.
    Passing,
    /// With the number of its restarts, if the last one is recent.
    Running(Option<i64>),
    Unhealthy,
    Paused,
    /// Its restart policy has started it so many times, and the last start has not succeeded.
    Crashing(i64),
    CannotStart(String),
    /// It has ended by itself, with this exit code.
    Ended(i64),
    /// A person has stopped it, or it may be a job that has failed.
    Stopped,
}

impl EngineClient {
    pub fn query_run_state(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<ContainerRunState> {
        let found = self.run_request(id, interrupt, async |api| api.inspect_container(id).await)?;
        // Only Docker's file tells whether a person has stopped a container.
        let is_stopped = || {
            let all = Path::new(found.hostname_path.as_ref()?)
                .parent()?
                .parent()?;
            let file = std::fs::read(all.join(id).join("config.v2.json")).ok()?;
            let file: serde_json::Value = serde_json::from_slice(&file).ok()?;
            file["HasBeenManuallyStopped"].as_bool()
        };
        Ok(classify_run_state(
            &found,
            is_stopped(),
            OffsetDateTime::now_utc(),
        ))
    }
}

fn classify_run_state(
    found: &ContainerInspectResponse,
    is_stopped: Option<bool>,
    now: OffsetDateTime,
) -> ContainerRunState {
    let own = Container::from(found.clone());
    let state = found.state.clone();
    let state = state.unwrap_or_default();
    let options = found.host_config.as_ref();
    let policy = options.and_then(|it| it.restart_policy.as_ref()?.name);
    let started = OffsetDateTime::parse(&state.started_at.unwrap_or_default(), &Rfc3339);
    let started = started.ok().filter(|it| it.year() > 1);
    let age = started.map_or(0, |it| (now - it).whole_seconds().abs());
    let [restarts, code] = [found.restart_count, state.exit_code].map(Option::unwrap_or_default);
    let is_signalled = [0, 137, 143].contains(&code) && state.oom_killed != Some(true);
    // Anything else may be a job, whose failure the person who has started it sees.
    let serves = !own.ports.is_empty() || own.labels.has_services_or_ports();
    let is_server = serves || matches!(policy, Some(Policy::ALWAYS | Policy::UNLESS_STOPPED));
    let has_failed = is_server || code > 128 || code != 0 && (own.check.is_some() || restarts > 0);
    // After `docker unpause`, a container is called unhealthy until its next check.
    let failures = state.health.and_then(|it| it.failing_streak);
    let is_unhealthy = own.check == Some(BackendHealth::Unhealthy) && failures != Some(0);
    match (own.pid, state.error.filter(|it| !it.is_empty())) {
        _ if is_one_off(&own.labels) => ContainerRunState::Passing,
        // A worker may end after each batch.
        _ if state.restarting == Some(true) && code == 0 && !serves => ContainerRunState::Passing,
        _ if state.restarting == Some(true) => ContainerRunState::Crashing(restarts),
        _ if state.paused == Some(true) => ContainerRunState::Paused,
        (Some(_), _) if restarts > 0 && age < MIN_STABLE_UPTIME_SECS => {
            ContainerRunState::Crashing(restarts)
        }
        (Some(_), _) if is_unhealthy => ContainerRunState::Unhealthy,
        (Some(_), _) if restarts > 1 && age < 60 => ContainerRunState::Running(Some(restarts)),
        (Some(_), _) if own.check == Some(BackendHealth::Starting) || age < STARTUP_GRACE_SECS => {
            ContainerRunState::Passing
        }
        (Some(_), _) => ContainerRunState::Running(None),
        (None, Some(why)) if has_failed => ContainerRunState::CannotStart(why),
        (None, _) if started.is_none() => ContainerRunState::Passing,
        (None, _) if is_stopped.unwrap_or(is_signalled) => ContainerRunState::Stopped,
        (None, _) if has_failed => ContainerRunState::Ended(code),
        (None, _) if code == 0 => ContainerRunState::Passing,
        (None, _) => ContainerRunState::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ContainerRunState::*;
    use super::*;

    #[test]
    fn only_what_should_run_and_does_not_has_failed() {
        let runs = || json!({"Running": true, "Pid": 7});
        let ended = |code: u8| json!({"ExitCode": code});
        let sick = |streak: u8| json!({"Running": true, "Pid": 7, "Health": {"Status": "unhealthy", "FailingStreak": streak}});
        let refused = || json!({"ExitCode": 128, "Error": "port"});
        #[rustfmt::skip]
        let table = [
            ("always", 0, 60, runs(), None, Running( None)),
            ("always", 0, 2, runs(), None, Passing),
            ("always", 3, 2, runs(), None, Crashing(3)),
            ("always", 3, 60, runs(), None, Running( None)),
            ("always", 3, 60, json!({"Restarting": true, "ExitCode": 1}), None, Crashing(3)),
            ("always", 3, 60, json!({"Restarting": true, "ExitCode": 0}), None, Passing),
            ("always", 0, 60, sick(3), None, Unhealthy),
            ("always", 0, 60, sick(0), None, Running(None)),
            ("always", 3, 60, ended(1), Some(true), Stopped),
            ("always", 0, 60, refused(), Some(true), CannotStart("port".into())),
            ("always", 0, 60, ended(143), None, Stopped),
            ("always", 0, 60, json!({"ExitCode": 137, "OOMKilled": true}), None, Ended(137)),
            ("on-failure", 3, 60, ended(1), Some(false), Ended(1)),
            ("on-failure", 3, 60, ended(0), Some(false), Passing),
            ("always", 3, 12, runs(), None, Running( Some(3))),
            ("no", 0, 60, ended(137), Some(false), Ended(137)),
            ("no", 0, 60, ended(1), Some(false), Stopped),
            ("no", 0, 60, refused(), Some(false), Stopped),
        ];
        for (policy, restarts, age, mut state, is_stopped, wanted) in table {
            state["StartedAt"] = "1970-01-01T00:00:00Z".into();
            let found = json!({"State": state, "RestartCount": restarts, "HostConfig": {"RestartPolicy": {"Name": policy}}});
            let now = OffsetDateTime::from_unix_timestamp(age).unwrap();
            let parsed = serde_json::from_value(found.clone()).unwrap();
            assert_eq!(
                classify_run_state(&parsed, is_stopped, now),
                wanted,
                "{found}"
            );
        }
    }
}
