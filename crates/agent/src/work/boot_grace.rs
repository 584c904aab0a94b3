//! How long the agent keeps the addresses of removed containers around a reboot. A service such as a
//! Quadlet removes its container at the shutdown, and makes another at any time of the next boot.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::inbox::REMOVED_CONTAINER_GRACE;
use netpipe_sys::boot::{self, BootPhase};

/// The time that a boot is given on a host where no systemd tells its end.
const ASSUMED_BOOT_DURATION: Duration = Duration::from_mins(5);

/// The time after which a boot counts as over although one of its jobs hangs.
const HUNG_BOOT_TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Default)]
pub(super) struct BootAddressGraceTimer {
    /// When the boot was first asked about.
    began: OnceLock<Instant>,
    /// When the boot was first seen to be over.
    over: OnceLock<Instant>,
}

impl BootAddressGraceTimer {
    /// The time after which to ask again; none if the addresses may be freed now.
    pub(super) fn remaining_grace(&self, of_earlier_boot: bool) -> Option<Duration> {
        let since_over = || self.over.get_or_init(Instant::now).elapsed();
        let hangs = self.began.get_or_init(Instant::now).elapsed() > HUNG_BOOT_TIMEOUT;
        let phase = boot::query_systemd_phase().map(|phase| match phase {
            BootPhase::Starting if hangs => BootPhase::Running,
            phase => phase,
        });
        remaining_grace_for_phase(phase, of_earlier_boot, since_over)
    }
}

fn remaining_grace_for_phase(
    phase: Option<BootPhase>,
    of_earlier_boot: bool,
    since_over: impl FnOnce() -> Duration,
) -> Option<Duration> {
    match phase {
        Some(BootPhase::Starting | BootPhase::Stopping) => Some(REMOVED_CONTAINER_GRACE),
        _ if !of_earlier_boot => None,
        // A service may count as started before its container exists.
        Some(BootPhase::Running) => REMOVED_CONTAINER_GRACE.checked_sub(since_over()),
        None => ASSUMED_BOOT_DURATION.checked_sub(since_over()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{BootPhase, remaining_grace_for_phase};

    #[test]
    fn addresses_are_kept_from_the_shutdown_until_the_next_boot_is_over() {
        for (phase, of_earlier_boot, since_over, expected) in [
            (Some(BootPhase::Stopping), false, 900, Some(10)),
            (Some(BootPhase::Starting), true, 900, Some(10)),
            (Some(BootPhase::Running), true, 4, Some(6)),
            (Some(BootPhase::Running), true, 11, None),
            (Some(BootPhase::Running), false, 0, None),
            (None, true, 60, Some(240)),
            (None, true, 301, None),
            (None, false, 0, None),
        ] {
            let left = remaining_grace_for_phase(phase, of_earlier_boot, || {
                Duration::from_secs(since_over)
            });
            assert_eq!(left.map(|left| left.as_secs()), expected, "{phase:?}");
        }
    }
}
