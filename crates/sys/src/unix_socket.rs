//! Connects to a Unix socket with a deadline, so that a stuck listener cannot block the caller.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};

use crate::signal::Interrupt;
use netpipe_base::Result;

const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Connects to the listener at `path`, and returns a non-blocking stream. Retries while the
/// listener's queue is full.
///
/// The outer error reports a signal or a failed wait. The inner error is that of connect(2), and is
/// `WouldBlock` if the queue is still full at `deadline`.
pub fn connect_with_deadline(
    path: &Path,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<io::Result<UnixStream>> {
    let timer = interrupt.new_interruptible_retry_timer(
        deadline.saturating_duration_since(Instant::now()),
        CONNECT_RETRY_INTERVAL,
    );

    // A blocking connect(2) could not be interrupted: the signal handlers use SA_RESTART.
    // SO_SNDTIMEO would prevent the restart (signal(7)), but would miss a signal that arrives just
    // before the call. So connect without blocking. A full queue then gives EAGAIN rather than
    // EINPROGRESS (`unix_stream_connect`), which leaves nothing to poll for, so sleep and retry.
    loop {
        interrupt.fail_if_interrupted()?;
        match connect_nonblocking(path) {
            Err(Errno::EAGAIN) => {
                if !timer.sleep_before_retry()? {
                    return Ok(Err(Errno::EAGAIN.into()));
                }
            }
            Err(Errno::EINTR) => {}
            outcome => return Ok(outcome.map_err(io::Error::from)),
        }
    }
}

fn connect_nonblocking(path: &Path) -> nix::Result<UnixStream> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let fd = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(fd.into())
}

#[cfg(test)]
mod tests {
    use super::connect_with_deadline;
    use crate::signal::Interrupt;
    use nix::sys::socket::{Backlog, listen};
    use std::io::ErrorKind;
    use std::os::unix::net::UnixListener;
    use std::time::{Duration, Instant};

    #[test]
    fn a_full_queue_is_waited_for_no_longer_than_asked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("full.sock");
        let interrupt = Interrupt::default();
        let soon = || Instant::now() + Duration::from_millis(50);
        let no_listener = connect_with_deadline(&path, soon(), &interrupt).unwrap().unwrap_err();
        assert_eq!(no_listener.kind(), ErrorKind::NotFound);

        let listener = UnixListener::bind(&path).unwrap();
        // The kernel queues one more connection than the backlog allows.
        listen(&listener, Backlog::new(0).unwrap()).unwrap();
        let first = connect_with_deadline(&path, soon(), &interrupt).unwrap().unwrap();
        let queue_full = connect_with_deadline(&path, soon(), &interrupt).unwrap().unwrap_err();
        assert_eq!(queue_full.kind(), ErrorKind::WouldBlock);

        let late = Instant::now() + Duration::from_secs(30);
        let waiting = std::thread::spawn(move || {
            connect_with_deadline(&path, late, &Interrupt::default()).unwrap().is_ok()
        });
        // Accepting the first connection makes room in the queue for the waiting thread.
        drop((listener.accept().unwrap(), first));
        assert!(waiting.join().unwrap());
    }
}
