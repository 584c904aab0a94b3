//! Decides a container's health from its engine's events and answers.

use std::sync::Arc;

use netpipe_containers::events::Sign;
use netpipe_containers::health::{Signals, Vitals};
use netpipe_registry::listing::Description;
use netpipe_spec::Health;

/// The agent's knowledge of one container.
#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// None until the engine has been asked about the current run.
    reported: Option<Health>,
    stop_signals: Option<Vec<i32>>,
    signals: Signals,
    cookie: Option<u64>,
    pub description: Option<Arc<Description>>,
    /// Counts the events, because an answer may be older than an event that came while it was awaited.
    pub events: u64,
}

impl State {
    pub fn start(&mut self) {
        self.forget();
        self.signals = Signals::of_new_start();
    }

    pub fn end(&mut self) {
        self.events += 1;
        self.reported = Some(Health::Stopped);
    }

    /// Drops all that may have changed while the engine's events were lost.
    pub fn forget(&mut self) {
        *self = Self {
            stop_signals: self.stop_signals.take(),
            events: self.events + 1,
            ..Self::default()
        };
    }

    /// Takes in an event. Returns whether the engine has to be asked.
    pub fn note(&mut self, sign: Sign) -> bool {
        use Health::{Healthy, Starting, Unhealthy};
        match (sign, self.reported) {
            (Sign::Unclear, _) => return true,
            (Sign::Signal(number), _) => self.signals.add(number),
            (Sign::Paused, _) => self.reported = Some(Health::Paused),
            // A container that fails its check is out at once, even before the engine's first answer.
            (Sign::Checked(result), Some(Starting | Healthy | Unhealthy))
            | (Sign::Checked(result @ Unhealthy), None) => self.reported = Some(result),
            (Sign::Checked(_), _) => {}
        }
        self.events += 1;
        self.reported.is_none() || self.stop_signals.is_none()
    }

    /// Takes in the answer to a question that was asked after so many `events`. Returns whether it is current.
    pub fn learn(&mut self, vitals: Vitals, events: u64) -> bool {
        self.stop_signals = Some(vitals.stop_signals);
        if events != self.events {
            return false;
        }
        self.description = Some(vitals.description);
        (self.reported, self.cookie) = (Some(vitals.health), vitals.cookie);
        match vitals.signals.is_complete {
            true => self.signals = vitals.signals,
            false => (vitals.signals.sent.iter()).for_each(|it| self.signals.add(*it)),
        }
        true
    }

    /// Other signals, such as SIGHUP for a reload, leave a container running.
    fn has_had_stop_signal(&self) -> bool {
        let mut ending = self.stop_signals.iter().flatten().chain(&Vitals::ENDING);
        ending.any(|number| self.signals.sent.contains(number))
    }

    /// The health of a backend that has this one in its record; none if too little is known. `is_in` tells whether
    /// its link is in the network namespace with a cookie.
    pub fn health(&self, recorded: Health, is_in: impl Fn(u64) -> bool) -> Option<Health> {
        use Health::{Healthy, Starting, Stopped, Stopping};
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
    use super::Health::{self, Healthy, Paused, Starting, Stopped, Stopping, Unhealthy};
    use super::{Sign, Signals, State, Vitals};

    fn vitals(health: Health, signals: Signals) -> Vitals {
        Vitals {
            health,
            stop_signals: vec![libc::SIGQUIT],
            signals,
            cookie: Some(7),
            process: None,
            is_podmans: false,
            description: Default::default(),
        }
    }

    fn health(state: &State, recorded: Health) -> Option<Health> {
        state.health(recorded, |cookie| cookie == 7)
    }

    #[test]
    fn events_change_the_health_without_a_question() {
        let mut state = State::default();
        state.start();
        assert_eq!(health(&state, Starting), None);
        assert!(state.learn(vitals(Starting, Signals::default()), state.events));
        for (sign, expected) in [
            (Sign::Checked(Healthy), Healthy),
            (Sign::Signal(libc::SIGHUP), Healthy),
            (Sign::Signal(libc::SIGUSR1), Healthy),
            (Sign::Checked(Unhealthy), Unhealthy),
            (Sign::Paused, Paused),
            (Sign::Checked(Healthy), Paused),
            (Sign::Signal(libc::SIGQUIT), Stopping),
            (Sign::Checked(Healthy), Stopping),
        ] {
            assert!(!state.note(sign), "{sign:?}");
            assert_eq!(health(&state, Healthy), Some(expected), "{sign:?}");
        }
        state.end();
        assert_eq!(health(&state, Stopping), Some(Stopped));
        state.start();
        state.learn(vitals(Healthy, Signals::default()), state.events);
        assert_eq!(health(&state, Stopping), Some(Healthy));
        assert_eq!(state.health(Stopped, |_| false), Some(Stopped));
    }

    #[test]
    fn an_answer_does_not_undo_a_later_event() {
        let mut state = State::default();
        let asked = state.events;
        state.note(Sign::Paused);
        assert!(!state.learn(vitals(Healthy, Signals::default()), asked));
        assert_eq!(health(&state, Healthy), Some(Paused));
    }

    #[test]
    fn the_record_counts_where_the_engine_has_lost_its_events() {
        let (lost, started) = (Signals::default(), Signals::of_new_start());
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
            let mut state = State::default();
            state.learn(vitals(reported, signals.clone()), 0);
            assert_eq!(
                health(&state, recorded),
                Some(expected),
                "{recorded:?} {signals:?}"
            );
        }
    }
}
