//! Changes of the legacy filter tables. They send no notifications, but each program that changes
//! them opens and closes a lock file.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

const DIRECTORY: &str = "/run";
const LOCK: &str = "xtables.lock";

/// A reload is many runs, and ufw fails if another program has the lock between two of them. So a change
/// counts when the lock has been free for this long...
const QUIET: Duration = Duration::from_millis(1200);

/// ...or this long after it began.
const LATEST: Duration = Duration::from_secs(30);

pub struct LegacyWatch {
    inotify: Inotify,
    /// The first and the last use of the lock that are not reported yet.
    used: Option<(Instant, Instant)>,
}

impl LegacyWatch {
    pub fn start() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        // Without the directory there is no lock, and no program that changes the tables.
        let _ = inotify.add_watch(DIRECTORY, AddWatchFlags::IN_CREATE);
        let watch = Self {
            inotify,
            used: None,
        };
        watch.watch_lock();
        Ok(watch)
    }

    fn watch_lock(&self) {
        let lock = format!("{DIRECTORY}/{LOCK}");
        let _ = self
            .inotify
            .add_watch(lock.as_str(), AddWatchFlags::IN_CLOSE);
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    /// When [`LegacyWatch::changed`] has to be called even without an event.
    pub fn due(&self) -> Option<Instant> {
        let (first, last) = self.used?;
        Some((last + QUIET).min(first + LATEST))
    }

    /// Whether a table may have changed since the last time that it said so; it does not wait.
    pub fn changed(&mut self) -> bool {
        let now = Instant::now();
        let events = self.inotify.read_events().unwrap_or_default();
        let mut names = events.iter().map(|event| event.name.as_ref());
        if names.any(|name| name.is_none_or(|name| name == LOCK)) {
            self.watch_lock();
            self.used = Some((self.used.map_or(now, |(first, _)| first), now));
        }
        self.due().is_some_and(|due| due <= now) && self.used.take().is_some()
    }
}
