//! Starts programs and inspects processes.
//!
//! A command such as `netpipe attach web br0 dhcp --hold=background` leaves a copy of netpipe
//! running, which must not keep the user's terminal or pipes open.

mod background;

pub(crate) use background::send_datagram_in_background;
pub use background::{close_sockets_in_background, prefer_threads_over_child_processes};

use netpipe_base::lock_ignoring_poison;
use std::ffi::{OsStr, OsString, c_int};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

/// Replaces this process with another program (execvp(3)). `Command::exec` first resets SIGPIPE,
/// which the Rust runtime ignores, so the new program does not inherit that setting. Returns only
/// on failure.
pub fn exec_program(program: &OsStr, arguments: &[OsString]) -> std::io::Error {
    Command::new(program).args(arguments).exec()
}

/// Returns the command lines of this process's ancestors, starting with its parent's. An unreadable one is empty.
pub fn list_ancestor_arguments() -> Vec<Vec<String>> {
    let read_arguments = |pid| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        Vec::from_iter(String::from_utf8_lossy(&line).split_terminator('\0').map(String::from))
    };
    let parent = Some(std::os::unix::process::parent_id());
    let ancestors = std::iter::successors(parent, |pid| crate::sudo_user::parent_of(*pid));
    ancestors.map(read_arguments).collect()
}

/// Spawns this executable in a new session, detached from the terminal, with these arguments.
///
/// `variable` is the name and value of an extra environment variable. The child's stdout and stderr
/// are pipes to this process. The child inherits neither the working directory nor this process's
/// own pipes, whose readers would otherwise wait for the child to exit.
pub fn spawn_self_detached(
    arguments: &[OsString],
    variable: Option<(&str, &str)>,
) -> std::io::Result<Child> {
    let mut command = set_cloexec_and_build_self_command(ParentDeathPolicy::None)?;
    command.args(arguments).envs(variable);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParentDeathPolicy {
    /// The child keeps running.
    None,
    /// The child is killed when the thread that spawned it ends. The signal is SIGKILL, because a
    /// stopped child would not react to any other.
    KillWithParent,
}

/// Builds a command that runs this executable in a new session, without this process's working
/// directory, descriptors above stderr, or systemd's notification, watchdog and socket variables.
pub fn set_cloexec_and_build_self_command(
    death_policy: ParentDeathPolicy,
) -> std::io::Result<Command> {
    set_cloexec_on_open_fds()?;

    // Prefer the executable's real path, so that `ps` and `pgrep` show its name, unless the file
    // has been replaced since.
    let path = std::env::current_exe().ok().filter(|path| is_path_of_own_executable(path));
    let mut command = Command::new(path.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0("netpipe").current_dir("/").stdin(Stdio::null());
    // systemd has set these variables for this process, and they do not apply to the child.
    for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "LISTEN_FDS"] {
        command.env_remove(name);
    }

    // This closure runs in the child before exec. A `signal` of `None` lets the child outlive its
    // parent.
    let detach = move || {
        nix::unistd::setsid()?;
        let signal = (death_policy == ParentDeathPolicy::KillWithParent)
            .then_some(nix::sys::signal::Signal::SIGKILL);
        Ok(nix::sys::prctl::set_pdeathsig(signal)?)
    };
    // SAFETY: between fork and exec, the closure only makes two system calls, and does not
    // allocate.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(detach);
    }

    Ok(command)
}

fn is_path_of_own_executable(path: &Path) -> bool {
    crate::mounts::is_same_file(path, Path::new("/proc/self/exe"))
}

/// Sets close-on-exec on all descriptors above stderr, so that child processes do not get
/// descriptors that this process inherited. Descriptors that this process opens itself already have
/// the flag.
fn set_cloexec_on_open_fds() -> std::io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let Ok(fd) = entry?.file_name().to_string_lossy().parse::<c_int>() else {
            continue;
        };
        if fd > libc::STDERR_FILENO {
            // SAFETY: `fcntl` takes only integers here. If the descriptor has been closed
            // meanwhile, the call fails harmlessly.
            #[allow(unsafe_code)]
            unsafe {
                libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
        }
    }
    Ok(())
}

/// The descriptor that `is_pid_listening_on_unix_socket` found last. It is tried first, because
/// /proc/net/unix grows with the number of containers.
static LAST_FOUND_LISTENER: Mutex<Option<ListenerFd>> = Mutex::new(None);

/// Returns whether process `pid` has a listening Unix socket whose path ends with `path`.
///
/// There are three answers:
///
/// - `Some(true)`: `pid` has the socket open, perhaps along with other processes.
/// - `Some(false)`: there is such a socket, but `pid` does not have it, or has exited.
/// - `None`: this network namespace has no such socket, or `/proc` cannot be read.
pub fn is_pid_listening_on_unix_socket(pid: u32, path: &str) -> Option<bool> {
    let last_found = lock_ignoring_poison(&LAST_FOUND_LISTENER).clone();
    if last_found.is_some_and(|listener| listener.is_cached_listener_fd_still_valid(pid, path)) {
        return Some(true);
    }

    let sockets = list_listening_unix_sockets(path)?;
    if sockets.is_empty() {
        return None;
    }

    match ListenerFd::find(pid, path, &sockets) {
        Ok(Some(listener)) => {
            *lock_ignoring_poison(&LAST_FOUND_LISTENER) = Some(listener);
            Some(true)
        }
        Ok(None) => Some(false),
        Err(error) if error.kind() == ErrorKind::NotFound => Some(false),
        Err(_) => None,
    }
}

/// A descriptor with which process `pid` listens on the Unix socket `path`.
#[derive(Clone)]
struct ListenerFd {
    pid: u32,
    path: String,
    /// The descriptor's symbolic link in /proc.
    fd: PathBuf,
    /// The target of that link, `socket:[INODE]`.
    socket: PathBuf,
}

impl ListenerFd {
    fn find(pid: u32, path: &str, sockets: &[PathBuf]) -> std::io::Result<Option<Self>> {
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            let fd = entry.path();
            if let Ok(socket) = std::fs::read_link(&fd)
                && sockets.contains(&socket)
            {
                return Ok(Some(Self { pid, path: path.into(), fd, socket }));
            }
        }
        Ok(None)
    }

    fn is_cached_listener_fd_still_valid(&self, pid: u32, path: &str) -> bool {
        self.pid == pid
            && self.path == path
            && std::fs::read_link(&self.fd).is_ok_and(|socket| socket == self.socket)
    }
}

/// Returns `socket:[INODE]` for each listening Unix socket whose path ends with `path`, or `None`
/// if /proc cannot be read.
fn list_listening_unix_sockets(path: &str) -> Option<Vec<PathBuf>> {
    // The columns are `Num RefCount Protocol Flags Type St Inode Path` (proc_net(5)). Flag 00010000
    // is __SO_ACCEPTCON, which marks a listening socket.
    let socket_table = crate::procfile::read("/proc/net/unix").ok()?;
    let mut sockets = Vec::new();
    for line in socket_table.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [_, _, _, "00010000", _, _, inode, bound_path] = fields[..]
            && bound_path.ends_with(path)
        {
            sockets.push(format!("socket:[{inode}]").into());
        }
    }
    Some(sockets)
}
