//! Processes that netpipe leaves behind or becomes.

use std::ffi::{OsStr, OsString, c_int};
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::sys::signal::{SigSet, SigmaskHow};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};

/// Becomes another program (execvp(3)), with the signals as a program expects them: the
/// runtime ignores SIGPIPE, and what is ignored would stay so. Returns only if it fails.
pub fn replace(program: &OsStr, arguments: &[OsString]) -> std::io::Error {
    Command::new(program).args(arguments).exec()
}

/// Starts this very program again with these arguments and this variable, in a session of its own,
/// so out of reach of the terminal; what it writes can be read until this process ends. It holds
/// nothing of the caller's: no directory, and no pipe whose reader would wait for its end.
pub fn start_again(
    arguments: &[OsString],
    variable: Option<(&str, &str)>,
) -> std::io::Result<Child> {
    let mut command = again(Tie::None)?;
    command.args(arguments).envs(variable);
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tie {
    None,
    /// The child gets SIGTERM when the thread that starts it ends.
    Parent,
}

/// A command for this very program in a session of its own, with nothing of the caller's: no directory, no
/// descriptor, and no word to systemd.
pub fn again(tie: Tie) -> std::io::Result<Command> {
    keep_descriptors()?;
    // By its name, as `ps` and `pgrep` show it, unless another program has that place by now.
    let path = std::env::current_exe().ok().filter(|path| is_own(path));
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
        let signal = (tie == Tie::Parent).then_some(nix::sys::signal::Signal::SIGTERM);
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
pub fn listens(pid: u32, path: &str) -> Option<bool> {
    // `Num RefCount Protocol Flags Type St Inode Path` (proc_net(5)); the flag is __SO_ACCEPTCON.
    let all = super::procfile::read("/proc/net/unix").ok()?;
    let sockets = all.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, "00010000", _, _, inode, at] = words[..] else {
            return None;
        };
        at.ends_with(path)
            .then(|| format!("socket:[{inode}]").into())
    });
    let sockets: Vec<PathBuf> = sockets.collect();
    let is_it = |fd: &Path| std::fs::read_link(fd).is_ok_and(|to| sockets.contains(&to));
    match std::fs::read_dir(format!("/proc/{pid}/fd")) {
        _ if sockets.is_empty() => None,
        Ok(open) => Some(open.flatten().any(|fd| is_it(&fd.path()))),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    }
}

fn is_own(path: &Path) -> bool {
    let inode = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino()));
    match (inode(path), inode(Path::new("/proc/self/exe"))) {
        (Ok(one), Ok(other)) => one == other,
        _ => false,
    }
}

/// Keeps the descriptors that the caller left open from programs that this process starts.
/// Those that it opens itself are so from the start.
fn keep_descriptors() -> std::io::Result<()> {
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

/// Closes spent sockets in a child process, so that the command does not wait for the kernel to release them.
/// The child holds nothing else: no lock, no pipe of the caller's, no namespace.
pub fn close_in_background(sockets: Vec<OwnedFd>) {
    if STAYS.load(Ordering::Relaxed) {
        return drop(std::thread::Builder::new().spawn(move || drop(sockets)));
    }
    let numbers = || sockets.iter().map(AsRawFd::as_raw_fd);
    if let (Some(lowest), Some(highest)) = (numbers().min(), numbers().max()) {
        let mut children = CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
        children.retain(|child| !has_ended(*child));
        children.extend(fork_holder(lowest, highest));
    }
}

static STAYS: AtomicBool = AtomicBool::new(false);

/// Says that this process runs for long. A thread closes its spent sockets then, because a child would
/// stay as a zombie.
pub fn stay() {
    STAYS.store(true, Ordering::Relaxed);
}

/// The children that have not been reaped yet.
static CHILDREN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// How long a child waits, so that the parent closes its own descriptors first: the last one to close them waits for
/// the kernel.
const HEAD_START: Duration = Duration::from_millis(1);

fn has_ended(child: Pid) -> bool {
    waitpid(child, Some(WaitPidFlag::WNOHANG)) != Ok(WaitStatus::StillAlive)
}

/// Forks a child that closes all descriptors outside this range, and exits after [`HEAD_START`]. It blocks all
/// signals, so none of this program's handlers runs in it.
fn fork_holder(lowest: c_int, highest: c_int) -> Option<Pid> {
    // Without close_range(2), the child would keep the caller's pipes open.
    close_range(c_int::MAX, c_int::MAX).then_some(())?;
    let all = SigSet::all();
    let mask = all.thread_swap_mask(SigmaskHow::SIG_SETMASK).ok()?;
    // SAFETY: the child makes only system calls, which take no lock and allocate nothing, and never returns.
    #[allow(unsafe_code)]
    let child = match unsafe { fork() } {
        Ok(ForkResult::Child) => {
            if lowest > 0 {
                close_range(0, lowest - 1);
            }
            close_range(highest + 1, c_int::MAX);
            std::thread::sleep(HEAD_START);
            // SAFETY: _exit(2) runs no code of this program.
            unsafe { libc::_exit(0) }
        }
        Ok(ForkResult::Parent { child }) => Some(child),
        Err(_) => None,
    };
    let _ = mask.thread_set_mask();
    child
}

/// Returns false if the kernel lacks close_range(2), or a filter forbids it.
#[allow(unsafe_code)]
fn close_range(first: c_int, last: c_int) -> bool {
    // SAFETY: it takes no pointers. Only a child that never uses them again closes descriptors that exist.
    unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) == 0 }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::SigSet;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_child_blocks_every_signal_and_this_thread_none() {
        let before = SigSet::thread_get_mask().unwrap();
        let child = super::fork_holder(1_000_000, 1_000_000).unwrap();
        assert_eq!(SigSet::thread_get_mask().unwrap(), before);
        let status = std::fs::read_to_string(format!("/proc/{child}/status")).unwrap();
        let blocked = status.lines().find(|line| line.starts_with("SigBlk:"));
        let blocked = blocked.unwrap().trim_start_matches("SigBlk:").trim();
        let blocked = u64::from_str_radix(blocked, 16).unwrap();
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            assert_ne!(blocked & (1 << (signal - 1)), 0, "signal {signal}");
        }
        while !super::has_ended(child) {}
    }

    #[test]
    fn the_children_are_reaped_and_close_what_they_are_given() {
        use std::io::Read;
        for _ in 0..200 {
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            super::close_in_background(vec![OwnedFd::from(theirs)]);
            // The end of the stream comes once both the child and this process have closed it.
            assert_eq!(ours.read(&mut [0]).unwrap(), 0);
        }
        assert!(super::CHILDREN.lock().unwrap().len() < 100);
    }
}
