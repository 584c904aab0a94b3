//! Decides how long the agent keeps the addresses of removed containers around a reboot.
//!
//! The agent normally frees a container's addresses soon after the container is removed. But a
//! systemd service such as a Podman Quadlet removes its container at shutdown, and creates a new
//! one at some point during the next boot. That container should get the same addresses. So they
//! are kept while systemd is stopping or starting, and a little longer. Without systemd, a boot is
//! assumed to take five minutes.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::inbox::REMOVED_CONTAINER_GRACE;
use netpipe_sys::boot::{self, BootPhase};

/// How long a boot is assumed to take on a host without systemd, where nothing reports the end of
/// the boot.
const ASSUMED_BOOT_DURATION: Duration = Duration::from_mins(5);

/// The time after which a boot counts as finished even if one of its jobs hangs.
const HUNG_BOOT_TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Default)]
pub(super) struct BootAddressGraceTimer {
    /// When the boot's state was first queried.
    first_query: OnceLock<Instant>,
    /// When the boot was first seen to have finished. Without systemd, when an address from an
    /// earlier boot was first considered for freeing.
    boot_finished: OnceLock<Instant>,
}

impl BootAddressGraceTimer {
    /// Returns how long to wait before checking again whether a missing container's addresses may
    /// be freed, or `None` if they may be freed now. `is_from_earlier_boot` says whether the
    /// container may date from before the reboot.
    pub(super) fn remaining_address_grace_after_boot(
        &self,
        is_from_earlier_boot: bool,
    ) -> Option<Duration> {
        let since_boot_finished = || self.boot_finished.get_or_init(Instant::now).elapsed();
        let is_hung = self.first_query.get_or_init(Instant::now).elapsed() > HUNG_BOOT_TIMEOUT;
        let phase = boot::query_systemd_phase().map(|phase| match phase {
            BootPhase::Starting if is_hung => BootPhase::Running,
            phase => phase,
        });
        remaining_grace_for_phase(phase, is_from_earlier_boot, since_boot_finished)
    }
}

/// Returns how much longer a missing container's addresses are kept, given systemd's boot `phase`.
/// `phase` is `None` without systemd.
fn remaining_grace_for_phase(
    phase: Option<BootPhase>,
    is_from_earlier_boot: bool,
    since_boot_finished: impl FnOnce() -> Duration,
) -> Option<Duration> {
    match phase {
        Some(BootPhase::Starting | BootPhase::Stopping) => Some(REMOVED_CONTAINER_GRACE),
        _ if !is_from_earlier_boot => None,
        // Wait a little longer, because a service may count as started before its container exists.
        Some(BootPhase::Running) => REMOVED_CONTAINER_GRACE.checked_sub(since_boot_finished()),
        None => ASSUMED_BOOT_DURATION.checked_sub(since_boot_finished()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{BootPhase, remaining_grace_for_phase};

    #[test]
    fn addresses_are_kept_from_the_shutdown_until_the_next_boot_is_over() {
        for (phase, is_from_earlier_boot, since_boot_finished, expected) in [
            (Some(BootPhase::Stopping), false, 900, Some(10)),
            (Some(BootPhase::Starting), true, 900, Some(10)),
            (Some(BootPhase::Running), true, 4, Some(6)),
            (Some(BootPhase::Running), true, 11, None),
            (Some(BootPhase::Running), false, 0, None),
            (None, true, 60, Some(240)),
            (None, true, 301, None),
            (None, false, 0, None),
        ] {
            let remaining = remaining_grace_for_phase(phase, is_from_earlier_boot, || {
                Duration::from_secs(since_boot_finished)
            });
            assert_eq!(remaining.map(|remaining| remaining.as_secs()), expected, "{phase:?}");
        }
    }
}
