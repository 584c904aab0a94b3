//! Observers of applied commands.

use std::fmt::Debug;
use std::sync::Arc;

use netpipe_store::Revision;
use netpipe_store::state::KvEvent;

/// Is told of every change, in order, by the one who applies it, which takes the time of all: it
/// must be short, and must not ask the machine. Every call comes while the machine's lock is held,
/// so what is noted within [`super::StateMachine::with_reader`] is before or after it, never at once.
pub trait ApplyObserver: Debug + Send + Sync {
    /// Whether anybody wants events: asked before each change.
    fn needs_events(&self) -> bool;

    /// All that the revision changed, at least one event, with what was there before. The keys and
    /// values are shared, not copied.
    fn on_events_applied(&self, revision: Revision, events: &Arc<[KvEvent]>);

    /// The state was replaced by another member's, which is at this revision: what happened in
    /// between is to be read from [`super::StateMachine::read_events`].
    fn on_snapshot_installed(&self, revision: Revision);
}
