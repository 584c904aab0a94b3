//! Processes that netpipe leaves behind or becomes.

use netpipe_base::lock_ignoring_poison;
use std::ffi::{OsStr, OsString, c_int, c_void};
use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, SigmaskHow};

/// Becomes another program (execvp(3)), with the signals as a program expects them: the
/// runtime ignores SIGPIPE, and what is ignored would stay so. Returns only if it fails.
pub fn exec_program(program: &OsStr, arguments: &[OsString]) -> std::io::Error {
    Command::new(program).args(arguments).exec()
}

/// Starts this very program again with these arguments and this variable, in a session of its own,
/// so out of reach of the terminal; what it writes can be read until this process ends. It holds
/// nothing of the caller's: no directory, and no pipe whose reader would wait for its end.
pub fn spawn_self_detached(
    arguments: &[OsString],
    variable: Option<(&str, &str)>,
) -> std::io::Result<Child> {
    let mut command = set_cloexec_and_build_self_command(ParentDeathPolicy::None)?;
    command.args(arguments).envs(variable);
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParentDeathPolicy {
    None,
    /// The child is killed when the thread that starts it ends. A frozen one would ignore another signal.
    Parent,
}

/// A command for this very program in a session of its own, with nothing of the caller's: no directory, no
/// descriptor, and no word to systemd.
pub fn set_cloexec_and_build_self_command(tie: ParentDeathPolicy) -> std::io::Result<Command> {
    set_cloexec_on_open_fds()?;
    // By its name, as `ps` and `pgrep` show it, unless another program has that place by now.
    let path = std::env::current_exe()
        .ok()
        .filter(|path| is_path_of_own_executable(path));
    let mut command = Command::new(path.unwrap_or_else(|| "/proc/self/exe".into()));
    command
        .arg0("netpipe")
        .current_dir("/")
        .stdin(Stdio::null());
    for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "LISTEN_FDS"] {
        command.env_remove(name);
    }
    let apart = move || {
        nix::unistd::setsid()?;
        let signal =
            (tie == ParentDeathPolicy::Parent).then_some(nix::sys::signal::Signal::SIGKILL);
        Ok(nix::sys::prctl::set_pdeathsig(signal)?)
    };
    // SAFETY: between fork and exec it makes two system calls, which allocate nothing.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(apart);
    }
    Ok(command)
}

/// Whether a process listens at a Unix socket whose path ends so, which others may have open too; none
/// if that cannot be told.
pub fn is_pid_listening_on_unix_socket(pid: u32, path: &str) -> Option<bool> {
    // The list of sockets grows with the containers, so the descriptor that was found last is tried first.
    static LAST_FOUND_LISTENER_FD: Mutex<Option<(u32, String, PathBuf, PathBuf)>> =
        Mutex::new(None);
    let last = lock_ignoring_poison(&LAST_FOUND_LISTENER_FD).clone();
    if let Some((its, at, fd, socket)) = last
        && (its, &*at) == (pid, path)
        && std::fs::read_link(fd).ok() == Some(socket)
    {
        return Some(true);
    }
    // `Num RefCount Protocol Flags Type St Inode Path` (proc_net(5)); the flag is __SO_ACCEPTCON.
    let all = crate::procfile::read("/proc/net/unix").ok()?;
    let sockets = all.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, "00010000", _, _, inode, at] = words[..] else {
            return None;
        };
        at.ends_with(path)
            .then(|| format!("socket:[{inode}]").into())
    });
    let sockets: Vec<PathBuf> = sockets.collect();
    let is_it = |fd: &Path| {
        let socket = std::fs::read_link(fd)
            .ok()
            .filter(|to| sockets.contains(to));
        socket
            .map(|it| {
                *lock_ignoring_poison(&LAST_FOUND_LISTENER_FD) =
                    Some((pid, path.into(), fd.into(), it));
            })
            .is_some()
    };
    match std::fs::read_dir(format!("/proc/{pid}/fd")) {
        _ if sockets.is_empty() => None,
        Ok(open) => Some(open.flatten().any(|fd| is_it(&fd.path()))),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    }
}

fn is_path_of_own_executable(path: &Path) -> bool {
    crate::mounts::is_same_file(path, Path::new("/proc/self/exe"))
}

/// Keeps the descriptors that the caller left open from programs that this process starts.
/// Those that it opens itself are so from the start.
fn set_cloexec_on_open_fds() -> std::io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let Ok(fd) = entry?.file_name().to_string_lossy().parse::<c_int>() else {
            continue;
        };
        if fd > libc::STDERR_FILENO {
            // SAFETY: it takes numbers only. One that is closed by now is none to keep.
            #[allow(unsafe_code)]
            unsafe {
                libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
        }
    }
    Ok(())
}

/// Closes spent sockets in a child process, so that the command does not wait for
/// the kernel to let go of them. The child holds nothing else: no lock, no pipe of
/// the caller's, no namespace.
///
/// The child shares this process's memory: a fork would copy the page tables and make
/// every later write a page fault, 0.5 ms in all. It shares this thread's errno with the
/// rest: a call of its that failed would put its error in the place of ours. So nothing it
/// calls can fail: close_range(2) is tried here first, with what it is given nothing but its
/// absence is an error, and with every signal blocked nothing interrupts the sleep, nor does
/// a handler of ours run in the child.
pub fn close_sockets_in_background(sockets: Vec<OwnedFd>) {
    if IS_LONG_RUNNING.load(Ordering::Relaxed) {
        return drop(std::thread::Builder::new().spawn(move || drop(sockets)));
    }
    let numbers = || sockets.iter().map(AsRawFd::as_raw_fd);
    let (Some(lowest), Some(highest)) = (numbers().min(), numbers().max()) else {
        return;
    };
    let mut helpers = lock_ignoring_poison(&SOCKET_CLOSER_CHILDREN);
    let free = helpers.iter().position(|helper| helper.try_reap());
    let mut helper = match free {
        Some(index) => helpers.swap_remove(index),
        None => SocketCloserChild::new(),
    };
    helper.keep = [lowest, highest];
    if helper.start() {
        helpers.push(helper);
    }
    // The child has its own table of descriptors; these are the parent's.
    drop(sockets);
}

static IS_LONG_RUNNING: AtomicBool = AtomicBool::new(false);

/// Says that this process runs for long. A thread closes its spent sockets then, because a child would
/// stay as a zombie.
pub fn mark_process_long_running() {
    IS_LONG_RUNNING.store(true, Ordering::Relaxed);
}

/// The children at work or done, with the stacks they run on. Each stays in its place, where
/// the child reads what to keep.
#[allow(clippy::vec_box)]
static SOCKET_CLOSER_CHILDREN: Mutex<Vec<Box<SocketCloserChild>>> = Mutex::new(Vec::new());

/// The size of a child's stack: 32 KiB. Nobody writes to it but the child, which touches one page
/// of it or two; to fill it first would touch them all.
const CHILD_STACK_WORDS: usize = 2048;

/// How long a child waits, so that the parent closes its own descriptors first: the
/// last one to close is who waits for the kernel.
static CHILD_CLOSE_DELAY: libc::timespec = libc::timespec {
    tv_sec: 0,
    tv_nsec: 1_000_000,
};

struct SocketCloserChild {
    pid: libc::pid_t,
    /// The lowest and the highest descriptor that live on until it ends.
    keep: [c_int; 2],
    stack: Box<[MaybeUninit<u128>]>,
}

impl SocketCloserChild {
    fn new() -> Box<Self> {
        Box::new(Self {
            pid: 0,
            keep: [0; 2],
            stack: Box::new_uninit_slice(CHILD_STACK_WORDS),
        })
    }

    fn try_reap(&self) -> bool {
        let flags = libc::WNOHANG | libc::__WALL;
        // SAFETY: no status is asked for, so nothing is written.
        #[allow(unsafe_code)]
        let ended = unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), flags) };
        ended != 0
    }

    fn start(&mut self) -> bool {
        if !supports_close_range() {
            return false;
        }
        let Ok(mask) = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK) else {
            return false;
        };
        let top = self.stack.as_mut_ptr_range().end;
        // SAFETY: the child makes a few system calls, on a stack that is its own until
        // `try_reap` has reaped it: HELPERS holds it as long. It reads `keep`, which
        // nobody writes meanwhile.
        #[allow(unsafe_code)]
        unsafe {
            self.pid = libc::clone(
                close_other_fds_in_child,
                top.cast(),
                libc::CLONE_VM,
                self.keep.as_mut_ptr().cast(),
            );
        }
        let _ = mask.thread_set_mask();
        self.pid > 0
    }
}

/// Whether the kernel has close_range(2), and no filter forbids it: asked with a range in
/// which no descriptor is.
fn supports_close_range() -> bool {
    // SAFETY: close_range(2) takes no pointers, and no descriptor has that number.
    #[allow(unsafe_code)]
    let status = unsafe { libc::syscall(libc::SYS_close_range, c_int::MAX, c_int::MAX, 0) };
    status == 0
}

/// Closes all descriptors but those from `keep[0]` to `keep[1]`; the pipes of whoever
/// reads our output must close with the parent. The child's end closes the rest.
extern "C" fn close_other_fds_in_child(keep: *mut c_void) -> c_int {
    // SAFETY: `keep` is the field of a Helper that is kept until this child has ended;
    // the time is a static, and close_range(2) takes no pointers.
    #[allow(unsafe_code)]
    unsafe {
        let [lowest, highest] = *keep.cast::<[c_int; 2]>();
        if lowest > 0 {
            libc::syscall(libc::SYS_close_range, 0, lowest - 1, 0);
        }
        libc::syscall(libc::SYS_close_range, highest + 1, libc::c_uint::MAX, 0);
        libc::syscall(libc::SYS_nanosleep, &raw const CHILD_CLOSE_DELAY, 0);
    }
    0
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::SigSet;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_child_blocks_every_signal_and_this_thread_none() {
        let before = SigSet::thread_get_mask().unwrap();
        let mut helper = super::SocketCloserChild::new();
        helper.keep = [1_000_000, 1_000_000];
        assert!(helper.start());
        assert_eq!(SigSet::thread_get_mask().unwrap(), before);
        let status = std::fs::read_to_string(format!("/proc/{}/status", helper.pid)).unwrap();
        let blocked = status.lines().find(|line| line.starts_with("SigBlk:"));
        let blocked = blocked.unwrap().trim_start_matches("SigBlk:").trim();
        let blocked = u64::from_str_radix(blocked, 16).unwrap();
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            assert_ne!(blocked & (1 << (signal - 1)), 0, "signal {signal}");
        }
        while !helper.try_reap() {}
    }

    #[test]
    fn the_helpers_are_used_again_and_close_what_they_are_given() {
        use std::io::Read;
        for _ in 0..200 {
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            super::close_sockets_in_background(vec![OwnedFd::from(theirs)]);
            // The end of the stream comes once both the child and this process have closed it.
            assert_eq!(ours.read(&mut [0]).unwrap(), 0);
        }
        assert!(super::SOCKET_CLOSER_CHILDREN.lock().unwrap().len() < 100);
    }
}
