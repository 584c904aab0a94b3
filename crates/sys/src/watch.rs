//! Descriptors that become readable when a process ends (pidfd_open(2)), a directory changes
//! (inotify(7)) or the clock is set (timerfd_create(2)), and the runtime that waits for them.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Runtime};

use netpipe_base::{Result, ResultExt as _};

/// A descriptor that is readable once the process has ended. The caller makes sure that it is the
/// right process.
pub fn open_pidfd(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open(2) takes numbers only.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid as libc::pid_t, 0) };
    match i32::try_from(fd) {
        Ok(fd) if fd >= 0 => Ok(crate::netns::raw_fd_to_owned(fd)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A name in a directory is made, removed, replaced or written.
pub const DIRECTORY_CHANGE_MASK: AddWatchFlags = AddWatchFlags::IN_DELETE
    .union(AddWatchFlags::IN_MOVE)
    .union(AddWatchFlags::IN_CREATE)
    .union(AddWatchFlags::IN_CLOSE_WRITE)
    .union(AddWatchFlags::IN_ATTRIB);

/// A descriptor that becomes readable when a name in a directory is removed, replaced or written.
/// [`discard_inotify_events`] makes it wait for the next time.
pub fn open_directory_watch(path: &Path) -> io::Result<Inotify> {
    let watch = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    watch.add_watch(path, DIRECTORY_CHANGE_MASK)?;
    Ok(watch)
}

/// A descriptor that becomes readable when the wall clock is set.
pub fn open_clock_change_watch() -> io::Result<TimerFd> {
    let timer = TimerFd::new(ClockId::CLOCK_REALTIME, TimerFlags::TFD_CLOEXEC)?;
    // The margin is for libraries that add an offset, such as libfaketime.
    let never = Expiration::OneShot(TimeSpec::new(
        libc::c_long::MAX - libc::c_long::MAX / 1024,
        0,
    ));
    let flags = TimerSetTimeFlags::TFD_TIMER_ABSTIME | TimerSetTimeFlags::TFD_TIMER_CANCEL_ON_SET;
    timer.set(never, flags)?;
    Ok(timer)
}

/// A runtime with I/O and timers that runs on the calling thread.
pub fn new_current_thread_runtime() -> Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.or_fail_with(|| "cannot start the runtime".into())
}

/// Registers a descriptor with the current runtime.
pub fn register_async_fd<T: AsFd + AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: an AsFd stays open, and the same file, for as long as it lives.
    #[allow(unsafe_code)]
    let watched = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
    watched.map_err(io::Error::from)
}

pub fn discard_inotify_events(watch: &Inotify) {
    while watch.read_events().is_ok_and(|events| !events.is_empty()) {}
}
