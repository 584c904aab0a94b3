//! Decides whether a container is running as intended and, if not, whether it has crashed or was
//! stopped. The engine's "exited" does not tell a failed server from a stopped one or a finished
//! job, so these rules are guesses at the user's intent.

use std::path::Path;

use bollard::models::{ContainerInspectResponse, RestartPolicyNameEnum as Policy};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{Container, EngineClient};
use netpipe_base::Result;
use netpipe_spec::{BackendHealth, labels::is_one_off};
use netpipe_sys::signal::Interrupt;

/// The uptime in seconds after which Docker counts a start as successful (restartmanager.go in
/// moby).
const MIN_STABLE_UPTIME_SECS: i64 = 10;

/// The uptime in seconds below which a container counts as still starting, so that a server has
/// time to open its ports.
const STARTUP_GRACE_SECS: i64 = 20;

/// The uptime in seconds below which repeated restarts are still reported.
const RECENT_RESTART_SECS: i64 = 60;

/// The exit code of a process that a signal killed is this number plus the signal's number.
const SIGNAL_EXIT_CODE_BASE: i64 = 128;

/// The exit codes that stopping a container can cause: a clean exit, SIGKILL and SIGTERM.
const STOP_EXIT_CODES: [i64; 3] = [0, SIGNAL_EXIT_CODE_BASE + 9, SIGNAL_EXIT_CODE_BASE + 15];

#[derive(Debug, PartialEq, Eq)]
pub enum ContainerRunState {
    /// The container is a short-lived job or is still starting, so it counts as neither running nor
    /// failed.
    Transient,
    /// The container is running. Holds its restart count if it has restarted more than once, and
    /// has been up for less than a minute.
    Running(Option<i64>),
    Unhealthy,
    Paused,
    /// The restart policy has restarted the container this many times, and the container is waiting
    /// for the next restart or has only just started.
    Crashing(i64),
    /// The engine failed to start the container, with this message.
    CannotStart(String),
    /// The container exited by itself, with this exit code.
    Exited(i64),
    /// The container is stopped, but does not count as failed. Either a user stopped it, or it may
    /// be a short-lived job, whose failure the user sees directly.
    Stopped,
}

impl EngineClient {
    pub fn query_run_state(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<ContainerRunState> {
        let inspected =
            self.run_request(id, interrupt, async |api| api.inspect_container(id).await)?;
        let manually_stopped = read_manually_stopped(&inspected, id);
        Ok(classify_run_state(&inspected, manually_stopped, OffsetDateTime::now_utc()))
    }
}

/// Reads whether a user stopped the container, which only Docker's config file records. Returns
/// `None` if that file cannot be read or does not say.
fn read_manually_stopped(inspected: &ContainerInspectResponse, id: &str) -> Option<bool> {
    // The hostname file is `CONTAINERS_DIR/ID/hostname`.
    let containers_dir = Path::new(inspected.hostname_path.as_ref()?).parent()?.parent()?;
    let file = std::fs::read(containers_dir.join(id).join("config.v2.json")).ok()?;
    let config: serde_json::Value = serde_json::from_slice(&file).ok()?;
    config["HasBeenManuallyStopped"].as_bool()
}

/// Classifies an inspected container. `manually_stopped` is Docker's record of whether a user
/// stopped it; with `None`, the exit code decides.
fn classify_run_state(
    inspected: &ContainerInspectResponse,
    manually_stopped: Option<bool>,
    now: OffsetDateTime,
) -> ContainerRunState {
    let container = Container::from(inspected.clone());
    let state = inspected.state.clone().unwrap_or_default();
    let restarts = inspected.restart_count.unwrap_or_default();
    let exit_code = state.exit_code.unwrap_or_default();
    let has_ports_or_services =
        !container.ports.is_empty() || container.labels.has_services_or_ports();
    let started_at = OffsetDateTime::parse(&state.started_at.unwrap_or_default(), &Rfc3339);
    // A container that has never started has the start time 0001-01-01.
    let started_at = started_at.ok().filter(|time| time.year() > 1);

    // A job from `docker compose run` is never reported, however it ends.
    if is_one_off(&container.labels) {
        return ContainerRunState::Transient;
    }
    // The container has exited, and the engine is about to restart it. The restarting and paused
    // states are checked before the process, because they are more specific.
    if state.restarting == Some(true) {
        // A container that exits with 0 and has no ports or services is probably a batch worker.
        // Its restarts are normal, and do not count as crashes.
        let is_worker = exit_code == 0 && !has_ports_or_services;
        return if is_worker {
            ContainerRunState::Transient
        } else {
            ContainerRunState::Crashing(restarts)
        };
    }
    if state.paused == Some(true) {
        return ContainerRunState::Paused;
    }
    if container.pid.is_some() {
        // Use the absolute value, because the start is in the future if the clock has been set back
        // since.
        let uptime_secs = started_at.map_or(0, |time| (now - time).whole_seconds().abs());
        let failed_checks = state.health.and_then(|health| health.failing_streak);
        return classify_running_container_health(
            container.health,
            failed_checks,
            restarts,
            uptime_secs,
        );
    }

    // The container has no process, so gather the facts about its end. Where Docker has no record
    // of a manual stop, assume one if the exit code fits a stop and the cause was not a lack of
    // memory.
    let host_config = inspected.host_config.as_ref();
    let policy = host_config.and_then(|config| config.restart_policy.as_ref()?.name);
    let always_restarts = matches!(policy, Some(Policy::ALWAYS | Policy::UNLESS_STOPPED));
    let looks_stopped = STOP_EXIT_CODES.contains(&exit_code) && state.oom_killed != Some(true);
    let stopped = StoppedContainer {
        exit_code,
        start_error: state.error.filter(|error| !error.is_empty()),
        has_ever_started: started_at.is_some(),
        was_stopped_by_user: manually_stopped.unwrap_or(looks_stopped),
        is_server: has_ports_or_services || always_restarts,
        has_health_check_or_restarts: container.health.is_some() || restarts > 0,
    };
    stopped.classify()
}

struct StoppedContainer {
    exit_code: i64,
    start_error: Option<String>,
    has_ever_started: bool,
    was_stopped_by_user: bool,
    /// Whether the container is expected to keep running.
    is_server: bool,
    /// Whether the container has a health check or has been restarted, either of which shows that
    /// something supervises it.
    has_health_check_or_restarts: bool,
}

impl StoppedContainer {
    /// Returns whether the container's end deserves a report. It does for a server, for a container
    /// that a signal killed, and for a supervised container that failed. Any other container may be
    /// a short-lived job, whose user already sees the failure.
    fn is_container_exit_worth_reporting(&self) -> bool {
        let was_killed_by_signal = self.exit_code > SIGNAL_EXIT_CODE_BASE;
        let failed_despite_supervision = self.exit_code != 0 && self.has_health_check_or_restarts;
        self.is_server || was_killed_by_signal || failed_despite_supervision
    }

    /// A failed start is checked first, because such a container may never have started.
    fn classify(self) -> ContainerRunState {
        let is_worth_reporting = self.is_container_exit_worth_reporting();
        if is_worth_reporting && let Some(error) = self.start_error {
            return ContainerRunState::CannotStart(error);
        }
        if !self.has_ever_started {
            return ContainerRunState::Transient;
        }
        if self.was_stopped_by_user {
            return ContainerRunState::Stopped;
        }
        if is_worth_reporting {
            return ContainerRunState::Exited(self.exit_code);
        }

        if self.exit_code == 0 { ContainerRunState::Transient } else { ContainerRunState::Stopped }
    }
}

/// Classifies a container that has a process. `failed_checks` is the number of health checks that
/// have failed in a row.
fn classify_running_container_health(
    health: Option<BackendHealth>,
    failed_checks: Option<i64>,
    restarts: i64,
    uptime_secs: i64,
) -> ContainerRunState {
    // After `docker unpause`, Docker reports a container as unhealthy until its next check, so
    // require a failed check.
    let is_unhealthy = health == Some(BackendHealth::Unhealthy) && failed_checks != Some(0);
    let is_starting = health == Some(BackendHealth::Starting) || uptime_secs < STARTUP_GRACE_SECS;

    if restarts > 0 && uptime_secs < MIN_STABLE_UPTIME_SECS {
        ContainerRunState::Crashing(restarts)
    } else if is_unhealthy {
        ContainerRunState::Unhealthy
    // The container has stayed up long enough to count as started, but its repeated restarts are
    // recent enough to mention.
    } else if restarts > 1 && uptime_secs < RECENT_RESTART_SECS {
        ContainerRunState::Running(Some(restarts))
    } else if is_starting {
        ContainerRunState::Transient
    } else {
        ContainerRunState::Running(None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ContainerRunState::*;
    use super::*;

    #[test]
    fn containers_are_classified_by_state_policy_and_restarts() {
        let running = || json!({"Running": true, "Pid": 7});
        let exited = |exit_code: u8| json!({"ExitCode": exit_code});
        let unhealthy = |streak: u8| json!({"Running": true, "Pid": 7, "Health": {"Status": "unhealthy", "FailingStreak": streak}});
        let start_failed = || json!({"ExitCode": 128, "Error": "port"});

        // The columns are the restart policy, the restart count, the uptime in seconds, the state,
        // whether a user stopped the container, and the expected result.
        #[rustfmt::skip]
        let table = [
            ("always", 0, 60, running(), None, Running( None)),
            ("always", 0, 2, running(), None, Transient),
            ("always", 3, 2, running(), None, Crashing(3)),
            ("always", 3, 60, running(), None, Running( None)),
            ("always", 3, 60, json!({"Restarting": true, "ExitCode": 1}), None, Crashing(3)),
            ("always", 3, 60, json!({"Restarting": true, "ExitCode": 0}), None, Transient),
            ("always", 0, 60, unhealthy(3), None, Unhealthy),
            ("always", 0, 60, unhealthy(0), None, Running(None)),
            ("always", 3, 60, exited(1), Some(true), Stopped),
            ("always", 0, 60, start_failed(), Some(true), CannotStart("port".into())),
            ("always", 0, 60, exited(143), None, Stopped),
            ("always", 0, 60, json!({"ExitCode": 137, "OOMKilled": true}), None, Exited(137)),
            ("on-failure", 3, 60, exited(1), Some(false), Exited(1)),
            ("on-failure", 3, 60, exited(0), Some(false), Transient),
            ("always", 3, 12, running(), None, Running( Some(3))),
            ("no", 0, 60, exited(137), Some(false), Exited(137)),
            ("no", 0, 60, exited(1), Some(false), Stopped),
            ("no", 0, 60, start_failed(), Some(false), Stopped),
        ];
        for (policy, restarts, uptime_secs, mut state, is_stopped, expected) in table {
            state["StartedAt"] = "1970-01-01T00:00:00Z".into();
            let inspected = json!({"State": state, "RestartCount": restarts, "HostConfig": {"RestartPolicy": {"Name": policy}}});
            let now = OffsetDateTime::from_unix_timestamp(uptime_secs).unwrap();
            let parsed = serde_json::from_value(inspected.clone()).unwrap();
            assert_eq!(classify_run_state(&parsed, is_stopped, now), expected, "{inspected}");
        }
    }
}
