//! Waiting for a condition that no event announces.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Long enough for a repair on a busy machine, and shorter than the time between two full passes of the agent,
/// so that only an event can have caused the repair.
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// Long enough for a shared store to start, and for its clients to reconnect.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one attempt: a `bool`, or a `Result` whose error explains a timeout.
pub trait PollResult {
    type Value;

    fn into_result(self) -> Result<Self::Value, impl Debug>;
}

impl PollResult for bool {
    type Value = ();

    fn into_result(self) -> Result<(), impl Debug> {
        self.ok_or("still false")
    }
}

impl<T, E: Debug> PollResult for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, impl Debug> {
        self
    }
}

/// Calls [`until_within`] with [`REPAIR_TIMEOUT`].
#[track_caller]
pub fn until<A: PollResult>(what: &str, attempt: impl FnMut() -> A) -> A::Value {
    until_within(REPAIR_TIMEOUT, what, attempt)
}

/// Repeats `attempt` until it succeeds. After `limit`, the test fails with `what` and the last error.
#[track_caller]
pub fn until_within<A: PollResult>(
    limit: Duration,
    what: &str,
    mut attempt: impl FnMut() -> A,
) -> A::Value {
    let end = Instant::now() + limit;
    loop {
        match attempt().into_result() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < end, "after {limit:?}: {what}: {error:#?}"),
        }
        // Slow conditions have expensive attempts, so they are tried less often: every 50 ms for a repair.
        std::thread::sleep(limit / 600);
    }
}
