//! File descriptors that become readable when a process exits (pidfd_open(2)), a directory changes
//! (inotify(7)), a namespace loses its name or the clock is set (timerfd_create(2)), and the async
//! runtime that waits for them.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Runtime};

use crate::netns::inode_at_path;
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

/// Takes one of the user's inotify instances, of which there are 128 by default.
pub fn open_inotify() -> io::Result<Inotify> {
    Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).map_err(|errno| match errno {
        Errno::EMFILE => {
            io::Error::other("too many open files, or more than fs.inotify.max_user_instances")
        }
        _ => errno.into(),
    })
}

/// Opens an inotify watch that becomes readable when an entry of the directory is created, deleted,
/// renamed or modified. Call [`discard_events`] before waiting for the next change.
pub fn open_directory_watch(path: &Path) -> io::Result<Inotify> {
    let watch = open_inotify()?;
    watch.add_watch(path, DIRECTORY_CHANGE_MASK)?;
    Ok(watch)
}

/// Opens a descriptor that becomes readable when the namespace file at `path` may have been removed
/// or replaced. A mount, which engines and `ip netns` create, takes a thread and no inotify instance.
pub fn open_netns_file_watch(path: PathBuf) -> io::Result<OwnedFd> {
    // A path through /proc may lead to a mount that is not in this process's table.
    if path.is_symlink() || path.starts_with("/proc") {
        return Ok(open_directory_watch(path.parent().unwrap_or(&path))?.into());
    }

    let mounts = File::open("/proc/self/mountinfo")?;
    let inode = inode_at_path(&path);
    let (reader, mut writer) = UnixStream::pair()?;
    reader.set_nonblocking(true)?;
    // The mount table is always readable, and reports a change as POLLPRI (proc_pid_mounts(5)).
    std::thread::Builder::new().spawn(move || {
        // The file may be gone already.
        while (inode.is_some() && inode_at_path(&path) == inode) || writer.write(&[0]).is_ok() {
            let _ = poll(&mut [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE);
        }
    })?;
    Ok(reader.into())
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

/// Reads all that is queued in a nonblocking descriptor. Returns whether more can come, which is not
/// so for a pidfd, or a socket whose peer is closed.
pub fn discard_events(watch: impl AsFd) -> bool {
    loop {
        // inotify needs room for an event with the longest file name.
        match nix::unistd::read(&watch, &mut [0; 1024]) {
            Ok(1..) => {}
            result => return result == Err(Errno::EAGAIN),
        }
    }
}
