//! Work that is only looked at: with `--dry-run` an operation comes to its judgements as always, and
//! no step changes anything.

use std::sync::atomic::{AtomicBool, Ordering};

static DRY_RUN_ENABLED: AtomicBool = AtomicBool::new(false);

/// From now on, no step of this process changes anything.
pub fn enable() {
    DRY_RUN_ENABLED.store(true, Ordering::Relaxed);
}

pub fn is_enabled() -> bool {
    DRY_RUN_ENABLED.load(Ordering::Relaxed)
}
