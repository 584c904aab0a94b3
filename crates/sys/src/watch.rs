//! File descriptors that become readable when a process exits (pidfd_open(2)), a directory changes
//! (inotify(7)) or the clock is set (timerfd_create(2)), and the async runtime that waits for them.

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

/// Opens a pidfd, which becomes readable when the process exits. The caller must ensure that `pid`
/// still refers to the intended process.
pub fn open_pidfd(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open(2) takes only integers.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid as libc::pid_t, 0) };
    match i32::try_from(fd) {
        Ok(fd) if fd >= 0 => Ok(crate::netns::raw_fd_to_owned(fd)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The inotify events for a directory entry that is created, deleted, renamed or modified.
pub const DIRECTORY_CHANGE_MASK: AddWatchFlags = AddWatchFlags::IN_DELETE
    .union(AddWatchFlags::IN_MOVE)
    .union(AddWatchFlags::IN_CREATE)
    .union(AddWatchFlags::IN_CLOSE_WRITE)
    .union(AddWatchFlags::IN_ATTRIB);

/// Opens an inotify watch that becomes readable when an entry of the directory is created, deleted,
/// renamed or modified. Call [`discard_inotify_events`] before waiting for the next change.
pub fn open_directory_watch(path: &Path) -> io::Result<Inotify> {
    let watch = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    watch.add_watch(path, DIRECTORY_CHANGE_MASK)?;
    Ok(watch)
}

/// Opens a timer that becomes readable when the wall clock is set.
pub fn open_clock_change_watch() -> io::Result<TimerFd> {
    let timer = TimerFd::new(ClockId::CLOCK_REALTIME, TimerFlags::TFD_CLOEXEC)?;
    // The timer must never expire, so set it far in the future. Stay a little below the maximum
    // time, because libraries such as libfaketime add an offset.
    let never = Expiration::OneShot(TimeSpec::new(libc::c_long::MAX - libc::c_long::MAX / 1024, 0));
    let flags = TimerSetTimeFlags::TFD_TIMER_ABSTIME | TimerSetTimeFlags::TFD_TIMER_CANCEL_ON_SET;
    timer.set(never, flags)?;
    Ok(timer)
}

pub fn new_current_thread_runtime() -> Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.or_fail_with(|| "cannot start the runtime".into())
}

/// Registers a descriptor with the current Tokio runtime, to wait until it is readable.
pub fn register_async_fd<T: AsFd + AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: a value that implements `AsFd` keeps the same file open for as long as it lives.
    #[allow(unsafe_code)]
    let async_fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
    async_fd.map_err(io::Error::from)
}

pub fn discard_inotify_events(watch: &Inotify) {
    while watch.read_events().is_ok_and(|events| !events.is_empty()) {}
}
