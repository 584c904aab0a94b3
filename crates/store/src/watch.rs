//! Watches, which deliver the changes to a key range in order, from a local store or any etcd.
//!
//! A thread calls `next_batch` in a loop, and may sleep there for hours. A `WatchWaker` interrupts
//! that. It is a pair of sockets, so that a watch can wait for it and for the store at the same
//! time.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::state::KvEvent;
use crate::{KeyRange, Kv, KvResult, Revision};

pub trait WatchableKv: Kv {
    /// Watches a range from the revision `from`, or from the next change if `from` is 0. Fails
    /// immediately if the store cannot serve a watch now.
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        from: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>>;
}

/// An open watch. After an error the watch is unusable: open a new one that starts after the last
/// revision received.
pub trait KvWatch: Send {
    /// Blocks until there are changes, or until the [`WatchWaker`] is woken.
    ///
    /// # Errors
    ///
    /// [`crate::KvError::Compacted`] if the next changes have been compacted; a storage failure if
    /// the store has stopped responding or was replaced.
    fn next_batch(&mut self) -> KvResult<WatchBatch>;
}

/// The events of one or more complete revisions.
#[derive(Debug, Default)]
pub struct WatchBatch {
    pub events: Vec<KvEvent>,
    /// The revision up to which the watch has delivered all events; 0 if unknown.
    pub revision: Revision,
}

/// Interrupts [`KvWatch::next_batch`] from another thread, and makes the watch report the store's
/// current revision.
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
        // Ignore a send error from a full queue: the receiver is then already readable.
        let _ = self.sender.send(&[0]);
    }

    pub(crate) fn sleep_unless_woken(&self, duration: Duration) {
        let _ = wait_until_readable(&[self.receiver.as_fd()], Some(duration));
        drain_waker_socket(&self.receiver);
    }
}

/// Empties a waker's socket, and returns whether it had been woken.
pub(crate) fn drain_waker_socket(receiver: &UnixDatagram) -> bool {
    let mut was_woken = false;
    while receiver.recv(&mut [0]).is_ok() {
        was_woken = true;
    }
    was_woken
}

/// Waits until any of `files` is readable. Returns `false` if `timeout` expires first; `None` waits
/// forever.
pub(crate) fn wait_until_readable(
    files: &[BorrowedFd<'_>],
    timeout: Option<Duration>,
) -> io::Result<bool> {
    let mut poll_fds: Vec<_> = files.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    let timeout =
        timeout.map_or(PollTimeout::NONE, |timeout| timeout.try_into().unwrap_or(PollTimeout::MAX));

    loop {
        match poll(&mut poll_fds, timeout) {
            Err(Errno::EINTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}
