//! Members that are behind, for whose sake the log stays longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The log's information about members that are behind.
#[derive(Debug, Default)]
pub(in super::super) struct CatchUpLogRetention {
    /// One more of it for each state under way.
    states: Arc<()>,
    floor: AtomicU64,
}

impl CatchUpLogRetention {
    /// Whether any member is sent the state. It will need what is in the log behind that.
    pub(in super::super) fn is_sending_snapshot(&self) -> bool {
        Arc::strong_count(&self.states) > 1
    }

    /// A state is under way for as long as this is held.
    pub(super) fn track_snapshot_transfer(&self) -> Arc<()> {
        Arc::clone(&self.states)
    }

    /// Has members that have not come as far as an index get no more entries, but the state: so the
    /// log can be cut off there.
    pub(in super::super) fn force_snapshot_below(&self, index: u64) {
        self.floor.store(index, Ordering::Relaxed);
    }

    /// Whether entries behind an index are sent to nobody any more.
    pub(super) fn needs_snapshot(&self, index: u64) -> bool {
        index < self.floor.load(Ordering::Relaxed)
    }
}
