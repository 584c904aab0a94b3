//! The wall clock. A time before 1970 counts as 1970.

use std::time::{Duration, UNIX_EPOCH};

pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the Unix time in seconds, which is how records store times.
pub fn unix_now_secs() -> u64 {
    since_epoch().as_secs()
}
