//! Watches the embedded store for changes by other processes. inotify reports each write, and the
//! new events are then read from the store's history.
//!
//! The file, and even its directory, may not exist yet. The nearest existing directory is therefore
//! watched too. On the file, the watch listens for `IN_MODIFY`, because readers also open the file
//! for writing, and would trigger `IN_CLOSE_WRITE`.

use std::os::fd::AsFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use super::LocalKv;
use crate::state::EventHistoryRequest;
use crate::watch::{
    KvWatch, WatchBatch, WatchWaker, WatchableKv, drain_waker_socket, wait_until_readable,
};
use crate::{KeyRange, KvError, KvResult, Revision};
use netpipe_base::Error;

/// How long the file must go without writes before the watch reads it. A command writes several
/// times in a row, and a read after each write would make the command wait for the lock.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum delay from the first write until the watch reads, even if writes continue.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// The approximate maximum number of changes read while holding the lock once.
const MAX_CHANGES_PER_READ: usize = 1000;

struct LocalWatch {
    kv: Arc<LocalKv>,
    request: EventHistoryRequest,
    inotify: Inotify,
    /// The inotify watch on the store's file; `None` while the file does not exist.
    file_watch: Option<WatchDescriptor>,
    /// The inotify watch on the nearest existing ancestor directory of the file.
    directory_watch: Option<WatchDescriptor>,
    waker_socket: UnixDatagram,
    /// Whether the store may have events that have not been read yet.
    has_unread_events: bool,
}

impl WatchableKv for LocalKv {
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        start_revision: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC);
        let mut watch = LocalWatch {
            inotify: inotify.map_err(|cause| cannot_watch_error(&self.path, cause))?,
            kv: self,
            request: EventHistoryRequest {
                key: range.key.clone(),
                range_end: range.end.clone(),
                start_revision,
                prev_kv: false,
                limit: MAX_CHANGES_PER_READ,
            },
            file_watch: None,
            directory_watch: None,
            waker_socket: waker.receiver.try_clone()?,
            has_unread_events: true,
        };

        watch.refresh_inotify_watches()?;
        // The start revision 0 means "from the next change on".
        if start_revision <= 0 {
            watch.request.start_revision =
                watch.kv.with_reader(|reader| Ok(reader.revision()))? + 1;
        }
        Ok(Box::new(watch))
    }
}

impl LocalWatch {
    /// Updates the inotify watches for the file and its nearest existing directory. Fails if the
    /// file was replaced or deleted.
    fn refresh_inotify_watches(&mut self) -> KvResult<()> {
        self.refresh_directory_watch()?;
        self.refresh_file_watch()
    }

    /// Moves the directory watch to the nearest existing ancestor of the file. Repeats until the
    /// ancestor stays the same, because a deeper directory may be created meanwhile.
    fn refresh_directory_watch(&mut self) -> KvResult<()> {
        loop {
            let nearest = self.watch_nearest_directory()?;
            let previous = std::mem::replace(&mut self.directory_watch, nearest);
            if previous == nearest {
                return Ok(());
            }
            if let Some(previous) = previous {
                let _ = self.inotify.rm_watch(previous);
            }
        }
    }

    /// Watches the file if it exists. Fails if it is not the file that was watched before.
    fn refresh_file_watch(&mut self) -> KvResult<()> {
        let current = self.add_inotify_watch(&self.kv.path, AddWatchFlags::IN_MODIFY)?;
        let previous = std::mem::replace(&mut self.file_watch, current);

        // inotify returns the same descriptor for the same inode.
        if previous.is_some() && previous != current {
            return Err(self.store_replaced_error());
        }
        Ok(())
    }

    /// Discards the queued inotify events. They only signal that the store must be read again.
    fn drain_inotify_events(&self) {
        while self.inotify.read_events().is_ok() {}
    }

    fn watch_nearest_directory(&self) -> KvResult<Option<WatchDescriptor>> {
        let events = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVE
            | AddWatchFlags::IN_MOVE_SELF;
        for path in self.kv.path.ancestors().skip(1) {
            if let Some(descriptor) = self.add_inotify_watch(path, events)? {
                return Ok(Some(descriptor));
            }
        }
        Ok(None)
    }

    fn add_inotify_watch(
        &self,
        path: &Path,
        events: AddWatchFlags,
    ) -> KvResult<Option<WatchDescriptor>> {
        // The last ancestor of a relative path is empty, which inotify rejects. Joining turns it
        // into the working directory, and leaves an absolute path as it is.
        match self.inotify.add_watch(&Path::new(".").join(path), events) {
            Ok(descriptor) => Ok(Some(descriptor)),
            Err(Errno::ENOENT) => Ok(None),
            Err(cause) => Err(cannot_watch_error(path, cause)),
        }
    }

    fn store_replaced_error(&self) -> KvError {
        let path = self.kv.path.display();
        KvError::from_storage_error(Error::failed(format!(
            "the key-value store {path} was replaced"
        )))
    }

    /// Waits until a burst of writes has ended, or until woken.
    fn wait_for_end_of_write_burst(&self) -> KvResult<()> {
        let files = [self.inotify.as_fd(), self.waker_socket.as_fd()];
        wait_until_readable(&files, None)?;
        let first_write = Instant::now();
        loop {
            self.drain_inotify_events();
            let was_woken = drain_waker_socket(&self.waker_socket);
            if was_woken || first_write.elapsed() >= MAX_DEBOUNCE_DELAY {
                return Ok(());
            }

            let has_more_writes = wait_until_readable(&files, Some(DEBOUNCE_INTERVAL))?;
            if !has_more_writes {
                return Ok(());
            }
        }
    }
}

impl KvWatch for LocalWatch {
    fn next_batch(&mut self) -> KvResult<WatchBatch> {
        if !self.has_unread_events {
            self.wait_for_end_of_write_burst()?;
            self.refresh_inotify_watches()?;
        }

        let history = self.kv.with_reader(|reader| reader.read_events(&self.request))?;
        // A store that is behind the watch's position has been replaced by an older one.
        if history.revision + 1 < self.request.start_revision {
            return Err(self.store_replaced_error());
        }

        self.request.start_revision = history.next_revision;
        // One read is limited in size. If it has not reached the current revision, the next call
        // continues without waiting.
        self.has_unread_events = history.next_revision <= history.revision;
        Ok(WatchBatch { events: history.events, revision: history.next_revision - 1 })
    }
}

fn cannot_watch_error(path: &Path, cause: Errno) -> KvError {
    let error = Error::failed(format!("cannot watch {}", path.display())).with_cause(cause);
    KvError::from_storage_error(match cause {
        Errno::EMFILE => error.with_hint("raise the sysctl fs.inotify.max_user_instances"),
        Errno::ENOSPC => error.with_hint("raise the sysctl fs.inotify.max_user_watches"),
        _ => error,
    })
}
