//! Detects changes to the legacy iptables tables, by watching their lock file.
//!
//! A firewall reload may remove netpipe's rules. The legacy tables send no notifications, but
//! iptables opens and closes `/run/xtables.lock` for every change, which inotify reports. A repair
//! in the middle of a reload would do harm, so a change is reported once the lock has been quiet.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, Inotify};

const XTABLES_LOCK_DIR: &str = "/run";
const XTABLES_LOCK_FILE: &str = "xtables.lock";

/// How long the xtables lock must be unused before a change is reported. A firewall reload runs
/// iptables many times, and ufw fails if another program takes the lock between two runs.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(1200);

/// The longest that reporting a change is delayed, counted from the first use of the xtables lock.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_secs(30);

pub struct XtablesLockWatcher {
    inotify: Inotify,
    /// The uses of the lock since the last reported change, or `None` if there have been none.
    unreported_uses: Option<LockUses>,
}

#[derive(Clone, Copy)]
struct LockUses {
    first: Instant,
    last: Instant,
}

impl XtablesLockWatcher {
    pub fn start() -> io::Result<Self> {
        let inotify = crate::watch::open_inotify()?;
        // Ignore failure: without /run there is no lock file to watch.
        let _ = inotify.add_watch(XTABLES_LOCK_DIR, AddWatchFlags::IN_CREATE);

        let watcher = Self { inotify, unreported_uses: None };
        watcher.add_lock_file_watch();
        Ok(watcher)
    }

    /// Watches the lock file if it exists. Otherwise the watch on `/run` reports its creation, and
    /// this method is called again.
    fn add_lock_file_watch(&self) {
        let lock = format!("{XTABLES_LOCK_DIR}/{XTABLES_LOCK_FILE}");
        let _ = self.inotify.add_watch(lock.as_str(), AddWatchFlags::IN_CLOSE);
    }

    /// Reads the pending events, and returns whether the lock file was used or created.
    fn drain_events_and_detect_lock_use(&self) -> bool {
        let events = self.inotify.read_events().unwrap_or_default();
        // An event without a name comes from the watch on the lock file; an event with a name comes
        // from the watch on /run.
        events.iter().any(|event| event.name.as_ref().is_none_or(|name| name == XTABLES_LOCK_FILE))
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    /// Returns when [`XtablesLockWatcher::take_debounced_iptables_change`] must be called even if no event arrives.
    pub fn debounce_deadline(&self) -> Option<Instant> {
        let LockUses { first, last } = self.unreported_uses?;
        Some((last + DEBOUNCE_DELAY).min(first + MAX_DEBOUNCE_DELAY))
    }

    /// Returns whether a legacy table may have changed since this method last returned true.
    /// Reports a change only once `debounce_deadline` has passed. Does not block.
    pub fn take_debounced_iptables_change(&mut self) -> bool {
        let now = Instant::now();
        if self.drain_events_and_detect_lock_use() {
            self.add_lock_file_watch();
            let first = self.unreported_uses.map_or(now, |uses| uses.first);
            self.unreported_uses = Some(LockUses { first, last: now });
        }

        let is_due = self.debounce_deadline().is_some_and(|deadline| deadline <= now);
        if is_due {
            self.unreported_uses = None;
        }
        is_due
    }
}
