//! A cached value for DNS queries. It is recomputed in at most 2 % of the time, because a client can make it
//! expensive.

use netpipe_base::lock_ignoring_poison;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

/// A value is cached for this many times as long as it took to compute.
const TTL_TO_COMPUTE_TIME_RATIO: u32 = 50;

/// The value and its expiry. A cheap value is at most a few milliseconds old.
#[derive(Debug)]
pub(super) struct CpuCostBasedTtlCache<T>(Mutex<Option<(Instant, T)>>);

/// A saved value is no part of its owner's identity.
impl<T> PartialEq for CpuCostBasedTtlCache<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for CpuCostBasedTtlCache<T> {}

impl<T: Clone> CpuCostBasedTtlCache<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(super) fn get_or_compute(&self, compute: impl FnOnce() -> T) -> T {
        let mut cached = lock_ignoring_poison(&self.0);
        if let Some((until, value)) = &*cached
            && Instant::now() < *until
        {
            return value.clone();
        }
        let before = thread_cpu_time();
        let value = compute();
        let until =
            Instant::now() + thread_cpu_time().saturating_sub(before) * TTL_TO_COMPUTE_TIME_RATIO;
        *cached = Some((until, value.clone()));
        value
    }
}

/// This thread's processor time, which does not depend on the machine's load.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Into::into)
}
