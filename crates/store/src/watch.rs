//! Watches: the changes of a range of keys, in order, from the embedded store or any etcd.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::state::KvEvent;
use crate::{KeyRange, Kv, KvResult, Revision};

/// A store whose changes can be watched.
pub trait WatchableKv: Kv {
    /// Watches a range from revision `from` on; with 0, from now on. Fails at once if the store
    /// cannot serve a watch now.
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        from: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>>;
}

/// An open watch. It is useless after an error: open another after the last revision that it gave.
pub trait KvWatch: Send {
    /// Blocks until there are changes, or until the [`WatchWaker`] is woken.
    ///
    /// # Errors
    /// [`crate::KvError::Compacted`] if the next changes are forgotten; a storage failure if the
    /// store has stopped answering or was replaced.
    fn next_batch(&mut self) -> KvResult<WatchBatch>;
}

/// The events of whole revisions.
#[derive(Debug, Default)]
pub struct WatchBatch {
    pub events: Vec<KvEvent>,
    /// The watch has given all events up to this revision; 0 if the batch does not say.
    pub revision: Revision,
}

/// Makes [`KvWatch::next_batch`] return, from another thread, and has the watch report how far the store is.
#[derive(Debug)]
pub struct WatchWaker {
    sender: UnixDatagram,
    pub(crate) receiver: UnixDatagram,
}

impl WatchWaker {
    pub fn new() -> io::Result<Self> {
        let (sender, receiver) = UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Self { sender, receiver })
    }

    pub fn wake(&self) {
        // A full queue wakes as well.
        let _ = self.sender.send(&[0]);
    }

    /// Sleeps for `time`, or until woken.
    pub(crate) fn sleep_unless_woken(&self, time: Duration) {
        let _ = wait_until_readable(&[self.receiver.as_fd()], Some(time));
        drain_waker_socket(&self.receiver);
    }
}

/// Empties a waker's queue; returns whether it held anything.
pub(crate) fn drain_waker_socket(receiver: &UnixDatagram) -> bool {
    std::iter::from_fn(|| receiver.recv(&mut [0]).ok()).count() > 0
}

/// Waits until one of the files can be read; returns `false` after `limit`.
pub(crate) fn wait_until_readable(
    files: &[BorrowedFd<'_>],
    limit: Option<Duration>,
) -> io::Result<bool> {
    let files = files.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN));
    let mut files: Vec<_> = files.collect();
    let limit = limit.map_or(PollTimeout::NONE, |limit| {
        limit.try_into().unwrap_or(PollTimeout::MAX)
    });
    loop {
        match poll(&mut files, limit) {
            Err(Errno::EINTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}
