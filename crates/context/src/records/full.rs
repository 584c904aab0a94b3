//! A full store answers reads, but refuses every change. Work that can use the local copy treats that as an outage.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use netpipe_base::{Error, locked};
use netpipe_store::Kv;

/// The question costs an entry in the store's log, and the agent opens the store for each piece of work.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

static LAST_HAD_ROOM: Mutex<Option<Instant>> = Mutex::new(None);

pub(super) fn is_store_full(kv: &dyn Kv) -> bool {
    if locked(&LAST_HAD_ROOM).is_some_and(|at| at.elapsed() < RECHECK_AFTER) {
        return false;
    }
    let is_full = kv.is_full();
    *locked(&LAST_HAD_ROOM) = (!is_full).then(Instant::now);
    is_full
}

pub(super) fn full_store_error() -> Error {
    Error::unreachable("the shared store is full, so nothing new can be recorded")
        .hint(netpipe_store::FULL_HINT)
}
