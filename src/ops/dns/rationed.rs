//! A value that questions need, and whose price a client can raise.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

/// A value serves so many times as long as it took to make.
const SHARE: u32 = 50;

/// A cheap value is at most some milliseconds old, and no value takes more than a fiftieth of the time.
#[derive(Debug)]
pub(super) struct Rationed<T>(Mutex<Option<(Instant, T)>>);

impl<T: Clone> Rationed<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(super) fn get(&self, make: impl FnOnce() -> T) -> T {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((until, value)) = &*kept
            && Instant::now() < *until
        {
            return value.clone();
        }
        let before = worked();
        let value = make();
        let until = Instant::now() + worked().saturating_sub(before) * SHARE;
        *kept = Some((until, value.clone()));
        value
    }
}

/// The processor time of this thread, which other processes do not stretch.
fn worked() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Into::into)
}
