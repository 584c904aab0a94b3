//! Detects a full store, which serves reads but rejects every change. Work that can use the local
//! copy treats this as an outage.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use netpipe_base::{Error, lock_ignoring_poison};
use netpipe_store::Kv;

/// How long a "not full" result is reused. Each check costs an entry in the store's log, and the
/// agent opens the store for each piece of work.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

static LAST_NOT_FULL_AT: Mutex<Option<Instant>> = Mutex::new(None);

pub(super) fn is_store_full(kv: &dyn Kv) -> bool {
    if lock_ignoring_poison(&LAST_NOT_FULL_AT)
        .is_some_and(|checked_at| checked_at.elapsed() < RECHECK_INTERVAL)
    {
        return false;
    }
    let is_full = kv.is_full();
    *lock_ignoring_poison(&LAST_NOT_FULL_AT) = (!is_full).then(Instant::now);
    is_full
}

pub(super) fn full_store_error() -> Error {
    Error::unreachable("the shared store is full, so nothing new can be recorded")
        .with_hint(netpipe_store::STORE_FULL_HINT)
}
