//! A cache for a value that DNS queries need. A client can make the value expensive to compute, so
//! at most 2 % of the time is spent on recomputing it.

use netpipe_base::lock_ignoring_poison;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

const TTL_TO_COMPUTE_TIME_RATIO: u32 = 50;

/// A cached value and its expiry time. A value that is cheap to compute is at most a few
/// milliseconds old.
#[derive(Debug)]
pub(super) struct CpuCostBasedTtlCache<T>(Mutex<Option<(Instant, T)>>);

/// Caches always compare as equal, so that a cached value does not affect the comparison of the
/// struct that contains it.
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
        if let Some((expiry, value)) = &*cached
            && Instant::now() < *expiry
        {
            return value.clone();
        }

        let cpu_time_before = thread_cpu_time();
        let value = compute();
        let expiry = Instant::now()
            + thread_cpu_time().saturating_sub(cpu_time_before) * TTL_TO_COMPUTE_TIME_RATIO;
        *cached = Some((expiry, value.clone()));
        value
    }
}

/// Returns this thread's CPU time, which, unlike wall time, does not depend on the machine's load.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Into::into)
}
