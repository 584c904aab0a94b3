//! The wall clock. A time before 1970 counts as 1970.

use std::time::{Duration, UNIX_EPOCH};

pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Seconds since 1970, as records keep a time.
pub fn unix_now_secs() -> u64 {
    since_epoch().as_secs()
}
