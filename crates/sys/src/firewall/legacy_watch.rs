//! Changes of the legacy filter tables. They send no notifications, but each program that changes
//! them opens and closes a lock file.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

const XTABLES_LOCK_DIR: &str = "/run";
const XTABLES_LOCK_FILE: &str = "xtables.lock";

/// A reload is many runs, and ufw fails if another program has the lock between two of them. So a change
/// counts when the lock has been free for this long...
const DEBOUNCE_DELAY: Duration = Duration::from_millis(1200);

/// ...or this long after it began.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_secs(30);

pub struct XtablesLockWatcher {
    inotify: Inotify,
    /// The first and the last use of the lock that are not reported yet.
    used: Option<(Instant, Instant)>,
}

impl XtablesLockWatcher {
    pub fn start() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        // Without the directory there is no lock, and no program that changes the tables.
        let _ = inotify.add_watch(XTABLES_LOCK_DIR, AddWatchFlags::IN_CREATE);
        let watch = Self {
            inotify,
            used: None,
        };
        watch.add_lock_file_watch();
        Ok(watch)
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

    /// When [`XtablesLockWatcher::poll_changed`] has to be called even without an event.
    pub fn debounce_deadline(&self) -> Option<Instant> {
        let (first, last) = self.used?;
        Some((last + DEBOUNCE_DELAY).min(first + MAX_DEBOUNCE_DELAY))
    }

    /// Whether a table may have changed since the last time that it said so; it does not wait.
    pub fn poll_changed(&mut self) -> bool {
        let now = Instant::now();
        let events = self.inotify.read_events().unwrap_or_default();
        let mut names = events.iter().map(|event| event.name.as_ref());
        if names.any(|name| name.is_none_or(|name| name == XTABLES_LOCK_FILE)) {
            self.add_lock_file_watch();
            self.used = Some((self.used.map_or(now, |(first, _)| first), now));
        }
        self.debounce_deadline().is_some_and(|due| due <= now) && self.used.take().is_some()
    }
}
