//! Decides a container's health from its engine's events and answers.

use std::sync::Arc;

use netpipe_containers::events::ContainerHealthEvent;
use netpipe_containers::health::{ContainerHealthAndSignals, SentSignals};
use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::BackendHealth;

/// The agent's knowledge of one container.
#[derive(Debug, Clone, Default)]
pub(super) struct ContainerHealthState {
    /// None until the engine has been asked about the current run.
    reported: Option<BackendHealth>,
    stop_signals: Option<Vec<i32>>,
    signals: SentSignals,
    cookie: Option<u64>,
    pub description: Option<Arc<ContainerDescription>>,
    /// Counts the events, because an answer may be older than an event that came while it was awaited.
    pub events: u64,
}

impl ContainerHealthState {
    pub fn mark_started(&mut self) {
        self.reset();
        self.signals = SentSignals::empty_since_start();
    }

    pub fn mark_stopped(&mut self) {
        self.events += 1;
        self.reported = Some(BackendHealth::Stopped);
    }

    /// Drops all that may have changed while the engine's events were lost.
    pub fn reset(&mut self) {
        *self = Self {
            stop_signals: self.stop_signals.take(),
            events: self.events + 1,
            ..Self::default()
        };
    }

    /// Takes in an event. Returns whether the engine has to be asked.
    pub fn apply_event(&mut self, sign: ContainerHealthEvent) -> bool {
        use BackendHealth::{Healthy, Starting, Unhealthy};
        match (sign, self.reported) {
            (ContainerHealthEvent::Unclear, _) => return true,
            (ContainerHealthEvent::Signal(number), _) => self.signals.add(number),
            (ContainerHealthEvent::Paused, _) => self.reported = Some(BackendHealth::Paused),
            // A container that fails its check is out at once, even before the engine's first answer.
            (ContainerHealthEvent::Checked(result), Some(Starting | Healthy | Unhealthy))
            | (ContainerHealthEvent::Checked(result @ Unhealthy), None) => {
                self.reported = Some(result);
            }
            (ContainerHealthEvent::Checked(_), _) => {}
        }
        self.events += 1;
        self.reported.is_none() || self.stop_signals.is_none()
    }

    /// Takes in the answer to a question that was asked after so many `events`. Returns whether it is current.
    pub fn apply_engine_status(&mut self, vitals: ContainerHealthAndSignals, events: u64) -> bool {
        self.stop_signals = Some(vitals.stop_signals);
        if events != self.events {
            return false;
        }
        self.description = Some(vitals.description);
        (self.reported, self.cookie) = (Some(vitals.health), vitals.cookie);
        if vitals.signals.is_complete {
            self.signals = vitals.signals
        } else {
            (vitals.signals.sent.iter()).for_each(|it| self.signals.add(*it))
        }
        true
    }

    /// Other signals, such as SIGHUP for a reload, leave a container running.
    fn has_had_stop_signal(&self) -> bool {
        let mut ending = self
            .stop_signals
            .iter()
            .flatten()
            .chain(&ContainerHealthAndSignals::TERMINATION_SIGNALS);
        ending.any(|number| self.signals.sent.contains(number))
    }

    /// The health of a backend that has this one in its record; none if too little is known. `is_in` tells whether
    /// its link is in the network namespace with a cookie.
    pub fn effective_health(
        &self,
        recorded: BackendHealth,
        is_in: impl Fn(u64) -> bool,
    ) -> Option<BackendHealth> {
        use BackendHealth::{Healthy, Starting, Stopped, Stopping};
        if self.reported != Some(Stopped) && self.has_had_stop_signal() {
            return Some(Stopping);
        }
        Some(match (self.reported?, recorded) {
            (Stopped, _) => Stopped,
            // The container has restarted, and its link has yet to be restored.
            _ if self.cookie.is_some_and(|cookie| !is_in(cookie)) => Stopped,
            (reported, _) if self.signals.is_complete => reported,
            // The signal came before the events that the engine still has.
            (_, Stopping) => Stopping,
            // Docker begins the checks of running containers anew when it restarts with `live-restore`.
            (Starting, Healthy) => Healthy,
            (reported, _) => reported,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::BackendHealth::{self, Healthy, Paused, Starting, Stopped, Stopping, Unhealthy};
    use super::{
        ContainerHealthAndSignals, ContainerHealthEvent, ContainerHealthState, SentSignals,
    };

    fn container_status(health: BackendHealth, signals: SentSignals) -> ContainerHealthAndSignals {
        ContainerHealthAndSignals {
            health,
            stop_signals: vec![libc::SIGQUIT],
            signals,
            cookie: Some(7),
            process: None,
            is_podmans: false,
            description: Default::default(),
        }
    }

    fn effective_health(
        state: &ContainerHealthState,
        recorded: BackendHealth,
    ) -> Option<BackendHealth> {
        state.effective_health(recorded, |cookie| cookie == 7)
    }

    #[test]
    fn events_change_the_health_without_a_question() {
        let mut state = ContainerHealthState::default();
        state.mark_started();
        assert_eq!(effective_health(&state, Starting), None);
        assert!(state.apply_engine_status(
            container_status(Starting, SentSignals::default()),
            state.events
        ));
        for (sign, expected) in [
            (ContainerHealthEvent::Checked(Healthy), Healthy),
            (ContainerHealthEvent::Signal(libc::SIGHUP), Healthy),
            (ContainerHealthEvent::Signal(libc::SIGUSR1), Healthy),
            (ContainerHealthEvent::Checked(Unhealthy), Unhealthy),
            (ContainerHealthEvent::Paused, Paused),
            (ContainerHealthEvent::Checked(Healthy), Paused),
            (ContainerHealthEvent::Signal(libc::SIGQUIT), Stopping),
            (ContainerHealthEvent::Checked(Healthy), Stopping),
        ] {
            assert!(!state.apply_event(sign), "{sign:?}");
            assert_eq!(
                effective_health(&state, Healthy),
                Some(expected),
                "{sign:?}"
            );
        }
        state.mark_stopped();
        assert_eq!(effective_health(&state, Stopping), Some(Stopped));
        state.mark_started();
        state.apply_engine_status(
            container_status(Healthy, SentSignals::default()),
            state.events,
        );
        assert_eq!(effective_health(&state, Stopping), Some(Healthy));
        assert_eq!(state.effective_health(Stopped, |_| false), Some(Stopped));
    }

    #[test]
    fn an_answer_does_not_undo_a_later_event() {
        let mut state = ContainerHealthState::default();
        let asked = state.events;
        state.apply_event(ContainerHealthEvent::Paused);
        assert!(
            !state.apply_engine_status(container_status(Healthy, SentSignals::default()), asked)
        );
        assert_eq!(effective_health(&state, Healthy), Some(Paused));
    }

    #[test]
    fn the_record_counts_where_the_engine_has_lost_its_events() {
        let lost = SentSignals::default();
        let started = SentSignals::empty_since_start();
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
