//! Decides from a host's answers whether its backends get new connections.
//!
//! It counts rounds of probes, not time, so an agent that was suspended or starved takes no host out.

/// The rounds without an answer after which a host is out.
const MISSED_ROUNDS_UNTIL_DOWN: u8 = 5;

/// The rounds with an answer after which it is back. Meanwhile, the cache learns what has changed there.
const ANSWERED_ROUNDS_UNTIL_UP: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostProbeReply {
    Ready,
    /// The host has booted, and the store still has its earlier backends.
    NotReady,
    None,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ProbedHostLiveness {
    pub is_out: bool,
    /// The last rounds in a row that contradict `is_out`.
    contrary: u8,
}

impl ProbedHostLiveness {
    pub fn new(is_out: bool) -> Self {
        Self {
            is_out,
            contrary: 0,
        }
    }

    /// Counts a round. Returns whether the host went out or came back.
    pub fn record_probe_round(&mut self, answer: HostProbeReply) -> bool {
        let needed = match (self.is_out, answer) {
            (false, HostProbeReply::None) => MISSED_ROUNDS_UNTIL_DOWN,
            (false, HostProbeReply::NotReady) => 1,
            (true, HostProbeReply::Ready) => ANSWERED_ROUNDS_UNTIL_UP,
            _ => {
                self.contrary = 0;
                return false;
            }
        };
        self.contrary += 1;
        let turns = self.contrary >= needed;
        if turns {
            *self = Self::new(!self.is_out);
        }
        turns
    }
}

#[cfg(test)]
mod tests {
    use super::{HostProbeReply, ProbedHostLiveness};

    #[test]
    fn a_host_goes_after_five_lost_rounds_or_a_reboot_and_returns_after_three_good_ones() {
        for (answers, expected) in [
            ("....r....r", "iiiiiiiiii"),
            (".....rr.rrr", "iiiiooooooi"),
            ("..bbrrbrrr", "iioooooooi"),
        ] {
            let mut host = ProbedHostLiveness::default();
            let states = answers.chars().map(|answer| {
                host.record_probe_round(match answer {
                    'r' => HostProbeReply::Ready,
                    'b' => HostProbeReply::NotReady,
                    _ => HostProbeReply::None,
                });
                if host.is_out { 'o' } else { 'i' }
            });
            assert_eq!(String::from_iter(states), expected, "{answers}");
        }
    }
}
