//! Work that is only looked at: with `--dry-run` an operation comes to its judgements as always, and
//! no step changes anything.

use std::sync::atomic::{AtomicBool, Ordering};

static PRETENDS: AtomicBool = AtomicBool::new(false);

/// From now on, no step of this process changes anything.
pub fn start() {
    PRETENDS.store(true, Ordering::Relaxed);
}

pub fn is_on() -> bool {
    PRETENDS.load(Ordering::Relaxed)
}
