//! Network namespaces: open, compare, enter (setns(2), namespaces(7), nsfs).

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

/// `NSFS_MAGIC` of linux/magic.h.
const NSFS_MAGIC: i64 = 0x6e73_6673;

/// A network namespace, pinned by a file descriptor: as long as this value lives,
/// it is the same namespace, whatever becomes of the process or file it came from.
#[derive(Debug)]
pub struct Netns {
    fd: OwnedFd,
    inode: u64,
}

impl Netns {
    /// The namespace behind a file such as /run/netns/blue or /proc/4242/ns/net.
    pub fn open(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        // To open a device or a FIFO may do something, so look first at what it is.
        let handle = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
            .map_err(|errno| open_failed_error(path, errno))?;
        if !is_on_nsfs_or_procfs(&handle) {
            return Err(not_a_netns_error(&name));
        }
        let again = format!("/proc/self/fd/{}", handle.as_raw_fd());
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let fd = open(again.as_str(), flags, Mode::empty())
            .map_err(|errno| open_failed_error(path, errno))?;
        // The very file that was looked at.
        Self::from_fd_if_netns(fd).ok_or_else(|| not_a_netns_error(&name))
    }

    /// The namespace of this thread.
    pub fn current() -> Result<Self> {
        let here = open_current().and_then(Self::from_fd_unchecked);
        here.map_err(|errno| open_failed_error(Path::new(CURRENT_NETNS_PATH), errno))
    }

    /// The namespace behind an open descriptor; `name` is for messages.
    pub fn from_fd(fd: OwnedFd, name: &str) -> Result<Self> {
        let found = is_on_nsfs_or_procfs(&fd)
            .then(|| Self::from_fd_if_netns(fd))
            .flatten();
        found.ok_or_else(|| not_a_netns_error(name))
    }

    /// None if it is a namespace of another type.
    fn from_fd_if_netns(fd: OwnedFd) -> Option<Self> {
        let kind = namespace_type(fd.as_fd())?;
        (kind == CloneFlags::CLONE_NEWNET.bits()).then(|| Self::from_fd_unchecked(fd).ok())?
    }

    /// The namespace behind a descriptor of a `ns/net` of /proc: nothing else is of that name.
    fn from_fd_unchecked(fd: OwnedFd) -> nix::Result<Self> {
        let inode = fstat(&fd)?.st_ino;
        Ok(Self { fd, inode })
    }

    pub fn is_current(&self) -> Result<bool> {
        let home = OriginalThreadNetns::take_cached_or_open()
            .map_err(|errno| open_failed_error(Path::new(CURRENT_NETNS_PATH), errno))?;
        let same = self.is_same(&home.netns);
        home.return_to_cache();
        Ok(same)
    }

    pub fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode
    }

    /// Whether a file leads to it. It is only looked at, which takes two system calls and not
    /// the nine of opening it.
    pub fn is_at_path(&self, path: &Path) -> bool {
        let found = std::fs::metadata(path).map(|file| (file.dev(), file.ino()));
        let own = fstat(&self.fd).map(|file| (file.st_dev, file.st_ino));
        found.is_ok_and(|found| own == Ok(found))
    }

    /// Runs `work` inside this namespace. The calling thread enters it and returns, which takes a tenth of the time
    /// of starting a thread. If the calling thread lacks the right to return, `work` runs on a new thread.
    ///
    /// A thread returns to the namespace in which it made its first call. So it must not call this function after it
    /// has changed its namespace by other means.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let mut value = None;
        self.run_inside_boxed(Box::new(|| value = Some(work())))?;
        value.ok_or_else(|| enter_failed_error(nix::errno::Errno::ECANCELED))
    }

    /// Not generic, so that it is compiled once and not for each caller of [`Self::run_inside`].
    fn run_inside_boxed(&self, work: Box<dyn FnOnce() + Send + '_>) -> Result<()> {
        let enter = || setns(&self.fd, CloneFlags::CLONE_NEWNET).map(|()| work());
        if let Some(_way_back) = NetnsRestoreGuard::for_current_thread() {
            return enter().map_err(enter_failed_error);
        }
        let inside = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("netns".into());
            thread.spawn_scoped(scope, enter).map(|it| it.join())
        });
        match inside {
            Ok(Ok(entered)) => entered.map_err(enter_failed_error),
            Ok(Err(panic)) => std::panic::resume_unwind(panic),
            Err(error) => Err(Error::failed("cannot start a thread").with_cause(error)),
        }
    }

    /// A number no other namespace of this boot has or had (SO_NETNS_COOKIE in
    /// socket(7), Linux 5.14), so that a record can tell a namespace from a later
    /// one that got the same inode. Zero where the kernel cannot tell.
    pub fn cookie(&self) -> Result<u64> {
        self.run_inside(current_netns_cookie)
    }
}

fn not_a_netns_error(name: &str) -> Error {
    Error::usage(format!("`{name}` is not a network namespace"))
        .with_hint("give a file such as /run/netns/NAME or /proc/PID/ns/net")
}

/// Whether a file is where namespaces are: on nsfs, or before Linux 3.19 on proc.
// The magic is of another type on other architectures.
#[allow(clippy::unnecessary_cast)]
fn is_on_nsfs_or_procfs(file: &OwnedFd) -> bool {
    fstatfs(file).is_ok_and(|found| {
        let kind = found.filesystem_type();
        kind.0 as i64 == NSFS_MAGIC || kind == PROC_SUPER_MAGIC
    })
}

/// Where the calling thread's own namespace is.
const CURRENT_NETNS_PATH: &str = "/proc/thread-self/ns/net";

thread_local! {
    /// This thread's namespace. It is cached, because opening it in /proc takes longer than two calls of setns(2).
    /// It is taken out during [`Netns::run_inside`], so that a nested call returns to the namespace of the outer one.
    static ORIGINAL_THREAD_NETNS: Cell<Option<OriginalThreadNetns>> = const { Cell::new(None) };
}

struct OriginalThreadNetns {
    netns: Netns,
    /// Whether the thread is known to have the right to enter it.
    entered: bool,
}

impl OriginalThreadNetns {
    /// Takes the calling thread's namespace out of the cache. [`OriginalThreadNetns::return_to_cache`] puts it back.
    fn take_cached_or_open() -> nix::Result<Self> {
        if let Some(home) = ORIGINAL_THREAD_NETNS.take() {
            return Ok(home);
        }
        Ok(Self {
            netns: Netns::from_fd_unchecked(open_current()?)?,
            entered: false,
        })
    }

    fn return_to_cache(self) {
        // A thread that ends keeps nothing.
        let _ = ORIGINAL_THREAD_NETNS.try_with(|home| home.set(Some(self)));
    }
}

/// Brings the calling thread back into the namespace it was in, however `work` ends.
struct NetnsRestoreGuard(Option<OriginalThreadNetns>);

impl NetnsRestoreGuard {
    /// None if this thread could not come back: if its namespace belongs to a user
    /// namespace in which it has no rights.
    fn for_current_thread() -> Option<Self> {
        let mut home = OriginalThreadNetns::take_cached_or_open().ok()?;
        if !home.entered {
            // To enter the namespace one is in changes nothing, but asks for the same rights.
            setns(&home.netns, CloneFlags::CLONE_NEWNET).ok()?;
            home.entered = true;
        }
        Some(Self(Some(home)))
    }
}

impl Drop for NetnsRestoreGuard {
    fn drop(&mut self) {
        let Some(home) = self.0.take() else { return };
        if setns(&home.netns, CloneFlags::CLONE_NEWNET).is_err() {
            // Anything done from here on would be done to the wrong namespace.
            std::process::abort();
        }
        home.return_to_cache();
    }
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

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn open_failed_error(path: &Path, errno: nix::errno::Errno) -> Error {
    use nix::errno::Errno::{EACCES, ENOENT, ENOTDIR, EPERM, ESRCH};
    let name = path.display();
    match errno {
        ENOENT | ENOTDIR | ESRCH => Error::not_found(format!("there is no namespace at `{name}`"))
            .with_hint("`netpipe netns list` shows the named ones"),
        EACCES | EPERM => Error::failed(format!("cannot open `{name}`"))
            .with_cause(errno)
            .with_hint("run as root; another user's process needs CAP_SYS_PTRACE"),
        other => Error::failed(format!("cannot open `{name}`")).with_cause(other),
    }
}

/// The type of a namespace descriptor, as a CLONE_NEW* bit (ioctl_ns(2)).
fn namespace_type(fd: BorrowedFd<'_>) -> Option<i32> {
    const NS_GET_NSTYPE: libc::c_ulong = 0xb703;
    // SAFETY: NS_GET_NSTYPE takes no argument and writes no memory; the descriptor is
    // borrowed, so it is open.
    #[allow(unsafe_code)]
    let kind = unsafe { libc::ioctl(fd.as_raw_fd(), NS_GET_NSTYPE) };
    (kind >= 0).then_some(kind)
}

fn open_current() -> nix::Result<OwnedFd> {
    open(
        CURRENT_NETNS_PATH,
        OFlag::O_RDONLY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )
}

pub fn current_netns_cookie() -> u64 {
    // Any socket will do; one of these is there in every kernel that networks.
    UnixDatagram::unbound().map_or(0, |socket| socket_netns_cookie(&socket))
}

/// The cookie of the namespace that a socket was made in, or zero if the kernel has none.
pub fn socket_netns_cookie(socket: &impl AsFd) -> u64 {
    let mut cookie: u64 = 0;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the pointers are to live locals of the length given; the kernel writes
    // at most `length` bytes.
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

/// Opens files of one process so that all of them belong to the same process even
/// if its id is reused meanwhile (pitfall: PID reuse reached the wrong namespace).
#[derive(Debug)]
pub struct PinnedProcDir {
    directory: File,
    pid: u32,
}

impl PinnedProcDir {
    pub fn open(pid: u32) -> Result<Self> {
        let path = format!("/proc/{pid}");
        let directory = File::open(&path).map_err(|_| {
            Error::not_found(format!("there is no process {pid}"))
                .with_hint("see `ps` for those running")
        })?;
        Ok(Self { directory, pid })
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    fn open_proc_file(&self, name: &str) -> nix::Result<OwnedFd> {
        nix::fcntl::openat(
            &self.directory,
            name,
            OFlag::O_RDONLY | OFlag::O_CLOEXEC,
            Mode::empty(),
        )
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

    /// Whether that very process still runs: its files are gone once it was reaped,
    /// and a zombie has no namespaces left (`proc_ns_readlink` in fs/proc/namespaces.c).
    pub fn is_alive(&self) -> bool {
        readlinkat(&self.directory, "ns/net").is_ok()
    }
}

/// Makes a new network namespace with its loopback down and gives its descriptor;
/// it lives as long as something refers to it.
pub fn create_unnamed() -> Result<OwnedFd> {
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

/// The inode of the namespace file at `path`, which two names of one namespace share.
pub fn inode_at_path(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|metadata| metadata.ino())
}

/// Takes over a descriptor number that another part of the process owns.
#[allow(unsafe_code)]
pub(super) fn raw_fd_to_owned(fd: libc::c_int) -> OwnedFd {
    // SAFETY: every caller just got `fd` from a system call and hands it over.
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
        let mut child = std::process::Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let pinned = super::PinnedProcDir::open(child.id()).unwrap();
        assert!(pinned.is_alive());
        drop(child.stdin.take());
        // A zombie until it is waited for.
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
        // A writer waits for a reader, however short that one stays.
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
