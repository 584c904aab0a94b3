//! What the agent knows of a shared store's silence, so that no other process waits for it anew.
//!
//! The agent holds a lock for as long as the store does not answer. The lock ends with the agent, and
//! while there is none, the look costs one failed `open`.

use std::time::Duration;

use super::{Context, Remote};
use crate::error::Result;
use crate::sys::lock::{self, OwnLock};
use netpipe_store::Kv;

/// How long work that can do without the store waits for it: enough for the election of a leader.
pub const SOON: Duration = Duration::from_secs(3);

/// The same for work that holds up a boot.
pub const AT_BOOT: Duration = Duration::from_millis(300);

/// A store that the agent found silent may have just come back, so it gets this time...
const GLANCE: Duration = Duration::from_millis(100);

/// ...or this one from work that fails without it.
const LAST_CHANCE: Duration = Duration::from_millis(500);

const CLASS: &str = "silence";

/// A command with other options may use another store.
fn name(remote: &Remote) -> String {
    format!("{}{}", remote.members(), remote.prefix)
}

impl Context {
    /// Tells other processes that the shared store is silent, until the lock is dropped.
    pub fn announce_silence(&self) -> Option<OwnLock> {
        let name = name(self.remote.as_ref()?);
        lock::try_take_own(&self.state_dir, CLASS, &name).ok()?
    }

    /// Opens the shared store itself, waiting no longer than this work should.
    pub fn reach(&self, remote: &Remote) -> Result<Box<dyn Kv>> {
        let is_known = || lock::holder(&self.state_dir, CLASS, &name(remote)).is_some();
        let limit = match (self.patience, self.works_alone) {
            (Some(patience), _) => Some(patience.max(GLANCE)),
            (None, true) => Some(if is_known() { GLANCE } else { SOON }),
            (None, false) => is_known().then_some(LAST_CHANCE),
        };
        remote.open(&self.host, limit)
    }
}
