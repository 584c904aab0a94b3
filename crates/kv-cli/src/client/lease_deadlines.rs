//! The times at which the holder of a lease must give up what it holds, unless the lease is renewed.

use std::fmt;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use netpipe_sys::watch::register_async_fd;

/// Both are times since the boot. Unlike an `Instant`, such a time can be sent to another process,
/// and counts a suspend, during which the server's clock goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseDeadlines {
    pub stop_at: Duration,
    pub kill_at: Duration,
}

impl LeaseDeadlines {
    /// `sent_at` is when the grant or the renewal was sent, so the server counts from no earlier.
    pub fn new(sent_at: Duration, ttl_seconds: i64) -> Self {
        let seconds = ttl_seconds.clamp(0, u32::MAX.into()).unsigned_abs();
        let ttl = Duration::from_secs(seconds);
        Self { stop_at: sent_at + ttl * 2 / 3, kill_at: sent_at + ttl * 5 / 6 }
    }

    pub fn is_overdue(self) -> bool {
        read_time_since_boot() >= self.stop_at
    }

    /// Returns the time of the kill for a command that is told to stop at `now`.
    pub fn choose_kill_time(self, now: Duration) -> Duration {
        self.kill_at - self.stop_at.saturating_sub(now)
    }

    /// Also returns if there is no timer, so that the holder errs on the safe side.
    pub async fn wait_until_overdue(self) {
        if !self.is_overdue()
            && let Err(error) = sleep_until(self.stop_at).await
        {
            tracing::warn!("cannot set a timer for the lease: {error}");
        }
    }

    /// The inverse of `to_string`.
    pub fn parse(line: &str) -> Option<Self> {
        let (stop_at, kill_at) = line.split_once(' ')?;
        Some(Self {
            stop_at: Duration::from_millis(stop_at.parse().ok()?),
            kill_at: Duration::from_millis(kill_at.parse().ok()?),
        })
    }
}

impl fmt::Display for LeaseDeadlines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stop_at, kill_at } = self;
        write!(f, "{} {}", stop_at.as_millis(), kill_at.as_millis())
    }
}

pub fn read_time_since_boot() -> Duration {
    // Every supported kernel has this clock.
    let now = nix::time::ClockId::CLOCK_BOOTTIME.now();
    now.map_or_default(Duration::from)
}

async fn sleep_until(time_since_boot: Duration) -> io::Result<()> {
    let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
    let expiration = Expiration::OneShot(time_since_boot.into());
    timer.set(expiration, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;

    let registered = register_async_fd(timer.as_fd())?;
    registered.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::{Duration, LeaseDeadlines};

    #[test]
    fn a_command_is_killed_before_the_lease_ends_whenever_it_is_stopped() {
        let sent_at = Duration::from_secs(100);
        for ttl in [1, 2, 3, 10, 60, 9_000_000_000] {
            let deadlines = LeaseDeadlines::new(sent_at, ttl);
            let lifetime = Duration::from_secs(ttl.unsigned_abs());
            for tenths in 0..=20 {
                let now = sent_at + lifetime * tenths / 10;
                let kill_time = deadlines.choose_kill_time(now);
                assert!(kill_time < sent_at + lifetime, "{ttl} {tenths}");
                assert!(kill_time > now.min(deadlines.stop_at), "{ttl} {tenths}");
            }
        }
    }
}
