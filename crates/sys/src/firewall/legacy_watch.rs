//! Detects changes to the legacy iptables tables. These send no notifications, but iptables opens
//! and closes the xtables lock file for every change.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

const XTABLES_LOCK_DIR: &str = "/run";
const XTABLES_LOCK_FILE: &str = "xtables.lock";

/// How long the xtables lock must be unused before a change is reported. A firewall reload runs
/// iptables many times, and ufw fails if another program takes the lock between two runs.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(1200);

/// The longest that reporting a change is delayed, counted from the first use of the xtables lock.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_secs(30);

pub struct XtablesLockWatcher {
    inotify: Inotify,
    /// The times of the first and last unreported use of the xtables lock.
    unreported_uses: Option<(Instant, Instant)>,
}

impl XtablesLockWatcher {
    pub fn start() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        // Ignore failure: without /run there is no lock file to watch.
        let _ = inotify.add_watch(XTABLES_LOCK_DIR, AddWatchFlags::IN_CREATE);

        let watcher = Self {
            inotify,
            unreported_uses: None,
        };
        watcher.add_lock_file_watch();
        Ok(watcher)
    }

    fn add_lock_file_watch(&self) {
        let lock = format!("{XTABLES_LOCK_DIR}/{XTABLES_LOCK_FILE}");
        let _ = self
            .inotify
            .add_watch(lock.as_str(), AddWatchFlags::IN_CLOSE);
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    /// Returns when [`XtablesLockWatcher::poll_changed`] must be called even if no event arrives.
    pub fn debounce_deadline(&self) -> Option<Instant> {
        let (first, last) = self.unreported_uses?;
        Some((last + DEBOUNCE_DELAY).min(first + MAX_DEBOUNCE_DELAY))
    }

    /// Returns whether a legacy table may have changed since this method last returned true.
    /// Reports a change only once `debounce_deadline` has passed. Does not block.
    pub fn poll_changed(&mut self) -> bool {
        let now = Instant::now();
        let events = self.inotify.read_events().unwrap_or_default();
        // Check whether the xtables lock file was used or created. An inotify event without a name
        // comes from the watch on that file; an event with a name comes from the watch on /run.
        let was_lock_used = events.iter().any(|event| {
            event
                .name
                .as_ref()
                .is_none_or(|name| name == XTABLES_LOCK_FILE)
        });
        if was_lock_used {
            self.add_lock_file_watch();
            let first_use = self.unreported_uses.map_or(now, |(first, _)| first);
            self.unreported_uses = Some((first_use, now));
        }

        let is_due = self
            .debounce_deadline()
            .is_some_and(|deadline| deadline <= now);
        if is_due {
            self.unreported_uses = None;
        }
        is_due
    }
}
