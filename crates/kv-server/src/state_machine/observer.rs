//! The hook through which watches learn of applied changes.

use std::fmt::Debug;
use std::sync::Arc;

use netpipe_store::Revision;
use netpipe_store::state::KvEvent;

/// Receives the events of each change to keys, in order, while `needs_events` is true. Calls are
/// made while the state machine's lock is held, so they must be quick and must not call the state
/// machine. Code in [`super::StateMachine::with_reader`] never overlaps with a call.
pub trait ApplyObserver: Debug + Send + Sync {
    /// Returns whether the observer currently needs events. Called before each change.
    fn needs_events(&self) -> bool;

    /// Receives a revision's events (at least one), with the previous values. The keys and values
    /// are shared, not copied.
    fn on_events_applied(&self, revision: Revision, events: &Arc<[KvEvent]>);

    /// Reports that a snapshot at `revision` has replaced the state. Read the skipped events with
    /// [`super::StateMachine::read_events`].
    fn on_snapshot_installed(&self, revision: Revision);
}
