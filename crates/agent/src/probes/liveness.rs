//! Decides from a host's answers whether its backends get new connections.
//!
//! It counts rounds of probes, not time, so an agent that was suspended or starved takes no host out.

/// The rounds without an answer after which a host is out.
const MISSED: u8 = 5;

/// The rounds with an answer after which it is back. Meanwhile, the cache learns what has changed there.
const ANSWERED: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Ready,
    /// The host has booted, and the store still has its earlier backends.
    NotReady,
    None,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Liveness {
    pub is_out: bool,
    /// The last rounds in a row that contradict `is_out`.
    contrary: u8,
}

impl Liveness {
    pub fn new(is_out: bool) -> Self {
        Self {
            is_out,
            contrary: 0,
        }
    }

    /// Counts a round. Returns whether the host went out or came back.
    pub fn count(&mut self, answer: Answer) -> bool {
        let needed = match (self.is_out, answer) {
            (false, Answer::None) => MISSED,
            (false, Answer::NotReady) => 1,
            (true, Answer::Ready) => ANSWERED,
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
    use super::{Answer, Liveness};

    #[test]
    fn a_host_goes_after_five_lost_rounds_or_a_reboot_and_returns_after_three_good_ones() {
        for (answers, expected) in [
            ("....r....r", "iiiiiiiiii"),
            (".....rr.rrr", "iiiiooooooi"),
            ("..bbrrbrrr", "iioooooooi"),
        ] {
            let mut host = Liveness::default();
            let states = answers.chars().map(|answer| {
                host.count(match answer {
                    'r' => Answer::Ready,
                    'b' => Answer::NotReady,
                    _ => Answer::None,
                });
                if host.is_out { 'o' } else { 'i' }
            });
            assert_eq!(String::from_iter(states), expected, "{answers}");
        }
    }
}
