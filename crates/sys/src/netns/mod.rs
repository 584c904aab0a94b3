//! Opens, compares and enters network namespaces (setns(2), namespaces(7), nsfs). Start at `Netns`.
//!
//! An engine names just a process id, which another process may have by the time netpipe uses it.
//! So `PinnedProcDir` holds the process's directory in `/proc` open, and a `Netns` the namespace
//! itself. A socket that is opened in `Netns::run_inside` stays in that namespace afterwards.

pub mod named_netns;
pub mod netns_exec;
pub mod other_netns;

use std::cell::Cell;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::fcntl::{OFlag, open, readlinkat};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, fstat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

use crate::procfile;
use netpipe_base::{Error, Result, ResultExt as _};

/// The file system type of nsfs, which holds namespace files (linux/magic.h).
const NSFS_MAGIC: i64 = 0x6e73_6673;

/// A network namespace, held open by a file descriptor. It refers to the same namespace for its
/// whole lifetime, even if the process or file that it came from goes away.
#[derive(Debug)]
pub struct Netns {
    fd: OwnedFd,
    inode: u64,
}

impl Netns {
    /// Opens the namespace that a file such as /run/netns/blue or /proc/4242/ns/net refers to.
    pub fn open(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        // Open with O_PATH first to check the file's type, because opening a device or a FIFO can
        // have side effects.
        let handle = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
            .map_err(|errno| open_failed_error(path, errno))?;
        if !is_on_nsfs_or_procfs(&handle) {
            return Err(not_a_netns_error(&name));
        }

        // Reopen through /proc/self/fd, which guarantees that this is the file that was checked.
        let reopen_path = format!("/proc/self/fd/{}", handle.as_raw_fd());
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let fd = open(reopen_path.as_str(), flags, Mode::empty())
            .map_err(|errno| open_failed_error(path, errno))?;
        Self::from_fd_if_netns(fd).ok_or_else(|| not_a_netns_error(&name))
    }

    pub fn current() -> Result<Self> {
        let current = open_current().and_then(Self::from_fd_unchecked);
        current.map_err(|errno| open_failed_error(Path::new(CURRENT_NETNS_PATH), errno))
    }

    /// Wraps a descriptor, after checking that it is a network namespace. `name` is used in error
    /// messages.
    pub fn from_fd(fd: OwnedFd, name: &str) -> Result<Self> {
        if !is_on_nsfs_or_procfs(&fd) {
            return Err(not_a_netns_error(name));
        }
        Self::from_fd_if_netns(fd).ok_or_else(|| not_a_netns_error(name))
    }

    /// Opens the namespace that a socket is in (`sock_ioctl` in net/socket.c).
    pub(super) fn open_for_socket(socket: BorrowedFd<'_>) -> nix::Result<Self> {
        // SAFETY: SIOCGSKNS takes no argument, and returns a new descriptor.
        #[allow(unsafe_code)]
        let fd = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGSKNS as libc::Ioctl) };
        Self::from_fd_unchecked(raw_fd_to_owned(nix::errno::Errno::result(fd)?))
    }

    /// Wraps a namespace descriptor. Returns `None` if it is not a network namespace.
    fn from_fd_if_netns(fd: OwnedFd) -> Option<Self> {
        let kind = namespace_type(fd.as_fd())?;
        if kind != CloneFlags::CLONE_NEWNET.bits() {
            return None;
        }
        Self::from_fd_unchecked(fd).ok()
    }

    /// Wraps a descriptor that was opened from an `ns/net` file in /proc, which is always a network
    /// namespace.
    fn from_fd_unchecked(fd: OwnedFd) -> nix::Result<Self> {
        let inode = fstat(&fd)?.st_ino;
        Ok(Self { fd, inode })
    }

    pub fn is_current(&self) -> Result<bool> {
        let original = OriginalThreadNetns::take_or_open_original_thread_netns()
            .map_err(|errno| open_failed_error(Path::new(CURRENT_NETNS_PATH), errno))?;
        let is_same = self.is_same(&original.netns);
        original.put_original_netns_in_thread_cache();
        Ok(is_same)
    }

    pub fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode
    }

    /// Returns whether `path` refers to this namespace. Takes just two stat calls, which is cheaper
    /// than opening `path` as a `Netns`.
    pub fn is_at_path(&self, path: &Path) -> bool {
        let file_id = std::fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
        let netns_id = fstat(&self.fd).map(|metadata| (metadata.st_dev, metadata.st_ino));
        file_id.is_ok_and(|file_id| netns_id == Ok(file_id))
    }

    /// Runs `work` inside this namespace. The calling thread enters the namespace and switches
    /// back, which takes a tenth of the time of starting a thread. If the calling thread lacks the
    /// privilege to switch back, `work` runs on a new thread.
    ///
    /// The namespace to switch back to is cached per thread, by the first call of this function or
    /// `is_current`. A thread that changes its namespace by other means after that must not call
    /// this function again.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let mut value = None;
        self.run_inside_boxed(Box::new(|| value = Some(work())))?;
        value.ok_or_else(|| enter_failed_error(nix::errno::Errno::ECANCELED))
    }

    /// The non-generic part of [`Self::run_inside`], split out so that it is compiled only once.
    fn run_inside_boxed(&self, work: Box<dyn FnOnce() + Send + '_>) -> Result<()> {
        let enter = || setns(&self.fd, CloneFlags::CLONE_NEWNET).map(|()| work());
        if let Some(_restore_guard) = NetnsRestoreGuard::new_guard_restoring_current_netns() {
            return enter().map_err(enter_failed_error);
        }

        // The calling thread would not be allowed back into its own namespace, so run `work` on a
        // new thread, which never needs to return.
        let thread_result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("netns".into());
            thread.spawn_scoped(scope, enter).map(|handle| handle.join())
        });
        let joined = thread_result
            .map_err(|error| Error::failed("cannot start a thread").with_cause(error))?;
        match joined {
            Ok(entered) => entered.map_err(enter_failed_error),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    /// Returns the namespace's cookie, which is unique for this boot (SO_NETNS_COOKIE in socket(7),
    /// Linux 5.14), or 0 if the kernel has no cookies. netpipe stores it to distinguish a namespace
    /// from a later one that reuses its inode.
    pub fn cookie(&self) -> Result<u64> {
        self.run_inside(current_netns_cookie)
    }
}

/// Returns whether the file is on a file system that holds namespaces: nsfs, or proc before Linux
/// 3.19.
// The cast is needed because the magic number's type differs between architectures.
#[allow(clippy::unnecessary_cast)]
fn is_on_nsfs_or_procfs(file: &OwnedFd) -> bool {
    fstatfs(file).is_ok_and(|filesystem| {
        let kind = filesystem.filesystem_type();
        kind.0 as i64 == NSFS_MAGIC || kind == PROC_SUPER_MAGIC
    })
}

const CURRENT_NETNS_PATH: &str = "/proc/thread-self/ns/net";

thread_local! {
    /// This thread's original namespace. It is cached because opening it in /proc takes longer than
    /// two setns(2) calls. [`Netns::run_inside`] removes it from the cache while it runs, so that a
    /// nested call switches back to the outer call's namespace.
    static ORIGINAL_THREAD_NETNS: Cell<Option<OriginalThreadNetns>> = const { Cell::new(None) };
}

struct OriginalThreadNetns {
    netns: Netns,
    /// Whether a trial setns(2) has shown that the thread has the privilege to re-enter `netns`.
    may_return: bool,
}

impl OriginalThreadNetns {
    /// Removes the calling thread's namespace from the cache, or opens it.
    /// [`OriginalThreadNetns::put_original_netns_in_thread_cache`] puts it back.
    fn take_or_open_original_thread_netns() -> nix::Result<Self> {
        if let Some(original) = ORIGINAL_THREAD_NETNS.take() {
            return Ok(original);
        }
        Ok(Self { netns: Netns::from_fd_unchecked(open_current()?)?, may_return: false })
    }

    fn put_original_netns_in_thread_cache(self) {
        // Ignore failure: the cache is already destroyed if the thread is exiting.
        let _ = ORIGINAL_THREAD_NETNS.try_with(|original| original.set(Some(self)));
    }
}

/// Switches the calling thread back to its original namespace when dropped, even during a panic.
struct NetnsRestoreGuard(Option<OriginalThreadNetns>);

impl NetnsRestoreGuard {
    /// Creates a guard for the calling thread. Returns `None` if the thread could not switch back,
    /// because it has no privileges in the user namespace that owns its network namespace.
    fn new_guard_restoring_current_netns() -> Option<Self> {
        let mut original = OriginalThreadNetns::take_or_open_original_thread_netns().ok()?;
        if !original.may_return {
            // Test whether the thread will be allowed to switch back, by entering the namespace
            // that it is already in. This changes nothing, but requires the same privileges.
            setns(&original.netns, CloneFlags::CLONE_NEWNET).ok()?;
            original.may_return = true;
        }
        Some(Self(Some(original)))
    }
}

impl Drop for NetnsRestoreGuard {
    fn drop(&mut self) {
        let Some(original) = self.0.take() else {
            return;
        };
        if setns(&original.netns, CloneFlags::CLONE_NEWNET).is_err() {
            // The thread could not return to its original namespace. Abort, because all later
            // operations would affect the wrong namespace.
            std::process::abort();
        }
        original.put_original_netns_in_thread_cache();
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn not_a_netns_error(name: &str) -> Error {
    Error::usage(format!("`{name}` is not a network namespace"))
        .with_hint("specify a file such as /run/netns/NAME or /proc/PID/ns/net")
}

fn enter_failed_error(errno: nix::errno::Errno) -> Error {
    match errno {
        nix::errno::Errno::EPERM => {
            Error::failed("cannot enter the network namespace: operation not permitted")
                .with_hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN")
        }
        errno => Error::failed("cannot enter the network namespace").with_cause(errno),
    }
}

fn open_failed_error(path: &Path, errno: nix::errno::Errno) -> Error {
    use nix::errno::Errno::{EACCES, ENOENT, ENOTDIR, EPERM, ESRCH};
    let name = path.display();
    match errno {
        ENOENT | ENOTDIR | ESRCH => Error::not_found(format!("no such namespace: {name}"))
            .with_hint("`netpipe netns list` shows the named ones"),
        EACCES | EPERM => Error::failed(format!("cannot open `{name}`"))
            .with_cause(errno)
            .with_hint("run as root; another user's process needs CAP_SYS_PTRACE"),
        errno => Error::failed(format!("cannot open `{name}`")).with_cause(errno),
    }
}

/// Returns the type of a namespace descriptor, as a CLONE_NEW* flag (ioctl_ns(2)).
fn namespace_type(fd: BorrowedFd<'_>) -> Option<i32> {
    const NS_GET_NSTYPE: libc::c_ulong = 0xb703;
    // SAFETY: NS_GET_NSTYPE takes no argument and writes no memory; the descriptor is
    // borrowed, so it is open.
    #[allow(unsafe_code)]
    let kind = unsafe { libc::ioctl(fd.as_raw_fd(), NS_GET_NSTYPE) };
    (kind >= 0).then_some(kind)
}

fn open_current() -> nix::Result<OwnedFd> {
    open(CURRENT_NETNS_PATH, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
}

/// Returns the number that identifies the calling thread's network namespace for this boot, or 0 if
/// the kernel has no such cookies.
pub fn current_netns_cookie() -> u64 {
    // Any socket reports its namespace's cookie, and every kernel with networking supports Unix
    // sockets.
    UnixDatagram::unbound().map_or(0, |socket| socket_netns_cookie(&socket))
}

/// Returns the cookie of the namespace in which the socket was created, or 0 if the kernel has no
/// cookies.
pub fn socket_netns_cookie(socket: &impl AsFd) -> u64 {
    let mut cookie: u64 = 0;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: both pointers refer to live local variables, and the kernel writes at most `length`
    // bytes to `cookie`.
    #[allow(unsafe_code)]
    let status = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if status == 0 { cookie } else { 0 }
}

/// An open /proc/PID directory. All files opened through it belong to the same process, so PID
/// reuse cannot lead to the wrong namespace.
#[derive(Debug)]
pub struct PinnedProcDir {
    directory: File,
    pid: u32,
}

impl PinnedProcDir {
    pub fn open(pid: u32) -> Result<Self> {
        let path = format!("/proc/{pid}");
        let directory = File::open(&path).map_err(|_| {
            Error::not_found(format!("no such process: {pid}"))
                .with_hint("`ps` lists the running processes")
        })?;
        Ok(Self { directory, pid })
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    fn open_proc_file(&self, name: &str) -> nix::Result<OwnedFd> {
        nix::fcntl::openat(&self.directory, name, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
    }

    pub fn open_netns(&self) -> Result<Netns> {
        let path = format!("/proc/{}/ns/net", self.pid);
        self.open_proc_file("ns/net")
            .and_then(Netns::from_fd_unchecked)
            .map_err(|errno| open_failed_error(Path::new(&path), errno))
    }

    pub fn read_cgroup_file(&self) -> Option<String> {
        procfile::read_opened_file(File::from(self.open_proc_file("cgroup").ok()?)).ok()
    }

    /// Returns whether the pinned process is still running, and this process may inspect it. A
    /// reaped process has no /proc files, and a zombie has no namespaces (`proc_ns_readlink` in
    /// fs/proc/namespaces.c).
    pub fn is_alive(&self) -> bool {
        readlinkat(&self.directory, "ns/net").is_ok()
    }
}

/// Creates an unnamed network namespace with its loopback down, and returns its descriptor. The
/// namespace exists as long as something refers to it.
pub fn create_unnamed() -> Result<OwnedFd> {
    // A short-lived thread creates the namespace, because `unshare` moves its caller into it.
    let thread = std::thread::Builder::new().name("netns".into()).spawn(|| {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
        open_current()
    });
    let thread = thread.or_fail_with(|| "cannot start a thread".into())?;

    match thread.join() {
        Ok(Ok(fd)) => Ok(fd),
        Ok(Err(errno)) => Err(Error::failed("cannot create a network namespace").with_cause(errno)),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Returns the inode of the namespace file at `path`. All paths to one namespace have the same
/// inode.
pub fn inode_at_path(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|metadata| metadata.ino())
}

/// Takes ownership of a raw descriptor. No other part of the process may own it.
#[allow(unsafe_code)]
pub(super) fn raw_fd_to_owned(fd: libc::c_int) -> OwnedFd {
    // SAFETY: every caller has just obtained `fd`, from a system call or by inheritance, and
    // transfers its ownership.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

#[cfg(test)]
mod tests {
    use super::Netns;
    use std::fs::File;
    use std::thread;
    use std::time::Duration;

    #[test]
    fn a_process_that_has_ended_is_not_alive() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pinned = super::PinnedProcDir::open(child.id()).unwrap();
        assert!(pinned.is_alive());

        drop(child.stdin.take());
        // The child remains a zombie until `wait` is called.
        while pinned.is_alive() {
            thread::yield_now();
        }

        child.wait().unwrap();
        assert!(!pinned.is_alive());
    }

    #[test]
    fn a_file_that_is_no_namespace_is_not_opened() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("fifo");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        // Opening a FIFO for writing blocks until a reader opens it, however briefly.
        let writer = thread::spawn({
            let path = path.clone();
            move || File::options().write(true).open(path)
        });
        thread::sleep(Duration::from_millis(100));

        let error = Netns::open(&path).unwrap_err();
        assert_eq!(error.kind(), netpipe_base::ErrorKind::Usage);
        thread::sleep(Duration::from_millis(100));
        assert!(!writer.is_finished());

        let _reader = File::open(&path).unwrap();
        writer.join().unwrap().unwrap();
    }
}
