//! The process-wide `--dry-run` switch. In a dry run, operations make their decisions as usual, but
//! no step changes anything.

use std::sync::atomic::{AtomicBool, Ordering};

static DRY_RUN_ENABLED: AtomicBool = AtomicBool::new(false);

pub fn enable() {
    DRY_RUN_ENABLED.store(true, Ordering::Relaxed);
}

pub fn is_enabled() -> bool {
    DRY_RUN_ENABLED.load(Ordering::Relaxed)
}
