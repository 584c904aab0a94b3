//! The watch of the embedded store: inotify reports a write, and the history has its events.
//!
//! Readers open the file for writing too, so `IN_CLOSE_WRITE` would report them. `IN_MODIFY` does not.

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

/// A command writes several times in a row, and would wait for the lock of a watch that reads after
/// each write. So the watch reads when the file was left alone for this long...
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(20);

/// ...or this long after the first write.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// How many changes are read under one lock.
const MAX_CHANGES_PER_READ: usize = 1000;

struct LocalWatch {
    kv: Arc<LocalKv>,
    request: EventHistoryRequest,
    inotify: Inotify,
    /// The store's file, if there was one when the watch began.
    file: Option<WatchDescriptor>,
    /// The nearest directory above the file that exists.
    directory: Option<WatchDescriptor>,
    woken: UnixDatagram,
    /// Whether the store may have events that were not read yet.
    behind: bool,
}

impl WatchableKv for LocalKv {
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        from: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC);
        let mut watch = LocalWatch {
            inotify: inotify.map_err(|cause| cannot_watch_error(&self.path, cause))?,
            kv: self,
            request: EventHistoryRequest {
                key: range.key.clone(),
                range_end: range.end.clone(),
                from,
                prev_kv: false,
                limit: MAX_CHANGES_PER_READ,
            },
            file: None,
            directory: None,
            woken: waker.receiver.try_clone()?,
            behind: true,
        };
        watch.refresh_inotify_watches()?;
        if from <= 0 {
            watch.request.from = watch.kv.with_reader(|reader| Ok(reader.revision()))? + 1;
        }
        Ok(Box::new(watch))
    }
}

impl LocalWatch {
    /// Subscribes to the file and the directory that are at the store's path now.
    fn refresh_inotify_watches(&mut self) -> KvResult<()> {
        let entries = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVE
            | AddWatchFlags::IN_MOVE_SELF;
        // Until it stays the same: the next directory may have been made meanwhile.
        loop {
            let mut above = self.kv.path.ancestors().skip(1);
            let nearest = above.find_map(|path| self.add_inotify_watch(path, entries).transpose());
            let nearest = nearest.transpose()?;
            match std::mem::replace(&mut self.directory, nearest) {
                old if old == nearest => break,
                Some(old) => drop(self.inotify.rm_watch(old)),
                None => {}
            }
        }
        let file = self.add_inotify_watch(&self.kv.path, AddWatchFlags::IN_MODIFY)?;
        match std::mem::replace(&mut self.file, file) {
            Some(old) if Some(old) != file => Err(self.store_replaced_error()),
            _ => Ok(()),
        }
    }

    fn add_inotify_watch(
        &self,
        path: &Path,
        events: AddWatchFlags,
    ) -> KvResult<Option<WatchDescriptor>> {
        match self.inotify.add_watch(&Path::new(".").join(path), events) {
            Ok(added) => Ok(Some(added)),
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

    /// Returns after a series of writes, or at once when woken.
    fn wait_for_writes(&self) -> KvResult<()> {
        let files = [self.inotify.as_fd(), self.woken.as_fd()];
        wait_until_readable(&files, None)?;
        let first = Instant::now();
        loop {
            while self.inotify.read_events().is_ok() {}
            if drain_waker_socket(&self.woken)
                || first.elapsed() >= MAX_DEBOUNCE_DELAY
                || !wait_until_readable(&files, Some(DEBOUNCE_INTERVAL))?
            {
                return Ok(());
            }
        }
    }
}

impl KvWatch for LocalWatch {
    fn next_batch(&mut self) -> KvResult<WatchBatch> {
        if !self.behind {
            self.wait_for_writes()?;
            self.refresh_inotify_watches()?;
        }
        let found = self
            .kv
            .with_reader(|reader| reader.read_events(&self.request))?;
        if found.revision + 1 < self.request.from {
            return Err(self.store_replaced_error());
        }
        self.request.from = found.next;
        self.behind = found.next <= found.revision;
        Ok(WatchBatch {
            events: found.events,
            revision: found.next - 1,
        })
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
