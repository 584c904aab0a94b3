//! How long the agent keeps the addresses of removed containers around a reboot. A service such as a
//! Quadlet removes its container at the shutdown, and makes another at any time of the next boot.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::inbox::GRACE;
use netpipe_sys::boot::{self, Phase};

/// The time that a boot is given on a host where no systemd tells its end.
const LONGEST_BOOT: Duration = Duration::from_mins(5);

/// The time after which a boot counts as over although one of its jobs hangs.
const HUNG: Duration = Duration::from_mins(15);

#[derive(Default)]
pub(super) struct Memory {
    /// When the boot was first asked about.
    began: OnceLock<Instant>,
    /// When the boot was first seen to be over.
    over: OnceLock<Instant>,
}

impl Memory {
    /// The time after which to ask again; none if the addresses may be freed now.
    pub(super) fn delay(&self, of_earlier_boot: bool) -> Option<Duration> {
        let since_over = || self.over.get_or_init(Instant::now).elapsed();
        let hangs = self.began.get_or_init(Instant::now).elapsed() > HUNG;
        let phase = boot::phase().map(|phase| match phase {
            Phase::Starting if hangs => Phase::Running,
            phase => phase,
        });
        delay(phase, of_earlier_boot, since_over)
    }
}

fn delay(
    phase: Option<Phase>,
    of_earlier_boot: bool,
    since_over: impl FnOnce() -> Duration,
) -> Option<Duration> {
    match phase {
        Some(Phase::Starting | Phase::Stopping) => Some(GRACE),
        _ if !of_earlier_boot => None,
        // A service may count as started before its container exists.
        Some(Phase::Running) => GRACE.checked_sub(since_over()),
        None => LONGEST_BOOT.checked_sub(since_over()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Phase, delay};

    #[test]
    fn addresses_are_kept_from_the_shutdown_until_the_next_boot_is_over() {
        for (phase, of_earlier_boot, since_over, expected) in [
            (Some(Phase::Stopping), false, 900, Some(10)),
            (Some(Phase::Starting), true, 900, Some(10)),
            (Some(Phase::Running), true, 4, Some(6)),
            (Some(Phase::Running), true, 11, None),
            (Some(Phase::Running), false, 0, None),
            (None, true, 60, Some(240)),
            (None, true, 301, None),
            (None, false, 0, None),
        ] {
            let left = delay(phase, of_earlier_boot, || Duration::from_secs(since_over));
            assert_eq!(left.map(|left| left.as_secs()), expected, "{phase:?}");
        }
    }
}
