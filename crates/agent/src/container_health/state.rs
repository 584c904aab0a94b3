//! Derives a container's health from its engine's events and from the answers to queries.
//!
//! After `docker stop`, Docker reports a container as running until its process has exited, so the
//! state also tracks the signals that it was sent. If an event since the container's start may have
//! been missed, `effective_health` gives more weight to the recorded health.

use std::sync::Arc;

use netpipe_containers::events::ContainerHealthEvent;
use netpipe_containers::health::{ContainerRunStatus, SentSignals};
use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::BackendHealth;

#[derive(Debug, Clone, Default)]
pub(super) struct ContainerHealthState {
    /// The health that the engine reported, in an event or in response to a query. `None` until it
    /// is known for the container's current run.
    reported: Option<BackendHealth>,
    /// The signals that the container is configured to stop on, or `None` until the engine has
    /// responded.
    stop_signals: Option<Vec<i32>>,
    /// The signals that were sent to the container in its current run, as far as they are known.
    signals: SentSignals,
    /// The cookie of the container's network namespace, as of the engine's latest response.
    cookie: Option<u64>,
    pub description: Option<Arc<ContainerDescription>>,
    /// The number of events seen, used to detect a query response that is older than the latest
    /// event.
    pub event_count: u64,
}

impl ContainerHealthState {
    pub fn mark_started(&mut self) {
        self.reset();
        self.signals = SentSignals::known_to_be_empty();
    }

    pub fn mark_stopped(&mut self) {
        self.event_count += 1;
        self.reported = Some(BackendHealth::Stopped);
    }

    /// Forgets everything that may have changed while the engine's events were missed.
    pub fn reset(&mut self) {
        *self = Self {
            stop_signals: self.stop_signals.take(),
            event_count: self.event_count + 1,
            ..Self::default()
        };
    }

    /// Applies a health event. Returns whether the engine must be queried.
    pub fn apply_event(&mut self, event: ContainerHealthEvent) -> bool {
        match event {
            ContainerHealthEvent::Unclear => return true,
            ContainerHealthEvent::Signal(number) => self.signals.add(number),
            ContainerHealthEvent::Paused => self.reported = Some(BackendHealth::Paused),
            ContainerHealthEvent::Checked(result) => self.apply_health_check_result(result),
        }

        self.event_count += 1;
        self.reported.is_none() || self.stop_signals.is_none()
    }

    /// Applies the result of a health check, unless the container is paused, stopping or stopped.
    /// While the health is still unknown, only a failed check is applied.
    fn apply_health_check_result(&mut self, result: BackendHealth) {
        use BackendHealth::{Healthy, Starting, Unhealthy};
        let takes_effect = match self.reported {
            Some(reported) => matches!(reported, Starting | Healthy | Unhealthy),
            // A failed health check takes effect at once, even before the engine's first response.
            None => result == Unhealthy,
        };
        if takes_effect {
            self.reported = Some(result);
        }
    }

    /// Applies the response to an engine query that was sent when `event_count_at_query` events had
    /// been seen.
    ///
    /// Returns false if an event has arrived since, which makes the response outdated.
    pub fn apply_engine_status(
        &mut self,
        status: ContainerRunStatus,
        event_count_at_query: u64,
    ) -> bool {
        self.stop_signals = Some(status.stop_signals);
        if event_count_at_query != self.event_count {
            return false;
        }

        self.description = Some(status.description);
        self.reported = Some(status.health);
        self.cookie = status.cookie;
        if status.signals.is_complete {
            self.signals = status.signals;
        } else {
            for signal in &status.signals.sent {
                self.signals.add(*signal);
            }
        }
        true
    }

    /// Returns whether the container was sent a signal that stops it. Other signals, such as SIGHUP
    /// for a reload, leave it running.
    fn has_had_stop_signal(&self) -> bool {
        let mut fatal_signals =
            self.stop_signals.iter().flatten().chain(&ContainerRunStatus::TERMINATION_SIGNALS);
        fatal_signals.any(|number| self.signals.sent.contains(number))
    }

    /// Returns the health of a backend whose record says `recorded`, or `None` if too little is
    /// known.
    ///
    /// `is_in_netns` returns whether the backend's link is in the network namespace with the given
    /// kernel ID.
    pub fn effective_health(
        &self,
        recorded: BackendHealth,
        is_in_netns: impl Fn(u64) -> bool,
    ) -> Option<BackendHealth> {
        use BackendHealth::{Healthy, Starting, Stopped, Stopping};
        if self.reported != Some(Stopped) && self.has_had_stop_signal() {
            return Some(Stopping);
        }

        let reported = self.reported?;
        // A container that has restarted counts as stopped until its link is restored.
        if reported == Stopped || self.cookie.is_some_and(|cookie| !is_in_netns(cookie)) {
            return Some(Stopped);
        }
        // With all signals since the container's start known, the engine's report can be trusted.
        if self.signals.is_complete {
            return Some(reported);
        }

        // Keep a recorded `Stopping` although no stop signal was seen: the engine may no longer have
        // the event for that signal.
        if recorded == Stopping {
            return Some(Stopping);
        }
        // When Docker restarts with `live-restore`, it starts the health checks of running
        // containers over. A container that was healthy stays so in the meantime.
        if reported == Starting && recorded == Healthy {
            return Some(Healthy);
        }
        Some(reported)
    }
}

#[cfg(test)]
mod tests {
    use super::BackendHealth::{self, Healthy, Paused, Starting, Stopped, Stopping, Unhealthy};
    use super::{ContainerHealthEvent, ContainerHealthState, ContainerRunStatus, SentSignals};

    const NETNS_COOKIE: u64 = 7;

    fn container_status(health: BackendHealth, signals: SentSignals) -> ContainerRunStatus {
        ContainerRunStatus {
            health,
            stop_signals: vec![libc::SIGQUIT],
            signals,
            cookie: Some(NETNS_COOKIE),
            pid: None,
            is_podman: false,
            description: Default::default(),
        }
    }

    fn effective_health(
        state: &ContainerHealthState,
        recorded: BackendHealth,
    ) -> Option<BackendHealth> {
        state.effective_health(recorded, |cookie| cookie == NETNS_COOKIE)
    }

    #[test]
    fn events_change_the_health_without_an_engine_query() {
        let mut state = ContainerHealthState::default();
        state.mark_started();
        assert_eq!(effective_health(&state, Starting), None);
        assert!(state.apply_engine_status(
            container_status(Starting, SentSignals::default()),
            state.event_count
        ));

        for (event, expected) in [
            (ContainerHealthEvent::Checked(Healthy), Healthy),
            (ContainerHealthEvent::Signal(libc::SIGHUP), Healthy),
            (ContainerHealthEvent::Signal(libc::SIGUSR1), Healthy),
            (ContainerHealthEvent::Checked(Unhealthy), Unhealthy),
            (ContainerHealthEvent::Paused, Paused),
            (ContainerHealthEvent::Checked(Healthy), Paused),
            (ContainerHealthEvent::Signal(libc::SIGQUIT), Stopping),
            (ContainerHealthEvent::Checked(Healthy), Stopping),
        ] {
            assert!(!state.apply_event(event), "{event:?}");
            assert_eq!(effective_health(&state, Healthy), Some(expected), "{event:?}");
        }

        state.mark_stopped();
        assert_eq!(effective_health(&state, Stopping), Some(Stopped));

        state.mark_started();
        state.apply_engine_status(
            container_status(Healthy, SentSignals::default()),
            state.event_count,
        );
        assert_eq!(effective_health(&state, Stopping), Some(Healthy));
        assert_eq!(state.effective_health(Stopped, |_| false), Some(Stopped));
    }

    #[test]
    fn an_answer_does_not_undo_a_later_event() {
        let mut state = ContainerHealthState::default();
        let count_at_query = state.event_count;
        state.apply_event(ContainerHealthEvent::Paused);
        assert!(!state.apply_engine_status(
            container_status(Healthy, SentSignals::default()),
            count_at_query
        ));
        assert_eq!(effective_health(&state, Healthy), Some(Paused));
    }

    #[test]
    fn recorded_health_wins_if_signal_events_may_be_lost() {
        let lost = SentSignals::default();
        let started = SentSignals::known_to_be_empty();
        let mut signalled = lost.clone();
        signalled.add(libc::SIGQUIT);

        for (recorded, reported, signals, expected) in [
            (Stopping, Healthy, &lost, Stopping),
            (Stopping, Healthy, &started, Healthy),
            (Healthy, Starting, &lost, Healthy),
            (Healthy, Starting, &started, Starting),
            (Healthy, Unhealthy, &lost, Unhealthy),
            (Healthy, Healthy, &signalled, Stopping),
        ] {
            let mut state = ContainerHealthState::default();
            state.apply_engine_status(container_status(reported, signals.clone()), 0);
            assert_eq!(
                effective_health(&state, recorded),
                Some(expected),
                "{recorded:?} {signals:?}"
            );
        }
    }
}
