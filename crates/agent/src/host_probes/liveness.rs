//! Decides from the replies to pings whether another host counts as up or down.
//!
//! One lost ping should not take a host's backends out of service, and one lucky reply should not
//! undo that. So the state changes only after several rounds in a row, or at once if the host
//! replies that it has just rebooted.
//!
//! The decision counts rounds instead of time, so an agent that was suspended or starved of CPU
//! marks no host as down.

const MISSED_ROUNDS_UNTIL_DOWN: u8 = 5;

/// The number of consecutive answered rounds after which a host is up again. The delay lets the
/// cache learn what changed on that host.
const ANSWERED_ROUNDS_UNTIL_UP: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostProbeReply {
    /// The host replied, and its backends may be used.
    Ready,
    /// The host has rebooted, and the store still has its backends from before.
    NotReady,
    /// The host did not reply.
    None,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ProbedHostLiveness {
    pub is_down: bool,
    /// The number of consecutive rounds whose result contradicts `is_down`.
    contrary_rounds: u8,
}

impl ProbedHostLiveness {
    pub fn new(is_down: bool) -> Self {
        Self { is_down, contrary_rounds: 0 }
    }

    /// Records the reply of one round. Returns whether the host went down or came back up.
    pub fn record_probe_round(&mut self, reply: HostProbeReply) -> bool {
        let rounds_needed = match (self.is_down, reply) {
            (false, HostProbeReply::None) => MISSED_ROUNDS_UNTIL_DOWN,
            (false, HostProbeReply::NotReady) => 1,
            (true, HostProbeReply::Ready) => ANSWERED_ROUNDS_UNTIL_UP,
            _ => {
                self.contrary_rounds = 0;
                return false;
            }
        };

        self.contrary_rounds += 1;
        let has_flipped = self.contrary_rounds >= rounds_needed;
        if has_flipped {
            *self = Self::new(!self.is_down);
        }
        has_flipped
    }
}

#[cfg(test)]
mod tests {
    use super::{HostProbeReply, ProbedHostLiveness};

    #[test]
    fn a_host_goes_after_five_lost_rounds_or_a_reboot_and_returns_after_three_good_ones() {
        // Each character is a round. Replies: `r` ready, `b` booted, `.` none. States: `i` in
        // rotation, `o` out.
        for (replies, expected) in [
            ("....r....r", "iiiiiiiiii"),
            (".....rr.rrr", "iiiiooooooi"),
            ("..bbrrbrrr", "iioooooooi"),
        ] {
            let mut host = ProbedHostLiveness::default();
            let states = replies.chars().map(|reply| {
                host.record_probe_round(match reply {
                    'r' => HostProbeReply::Ready,
                    'b' => HostProbeReply::NotReady,
                    _ => HostProbeReply::None,
                });
                if host.is_down { 'o' } else { 'i' }
            });
            assert_eq!(String::from_iter(states), expected, "{replies}");
        }
    }
}
