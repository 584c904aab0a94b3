//! The socket that systemd has opened for this service (sd_listen_fds(3)).

use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use netpipe_base::Error;

/// It stays open under its number, for [`begin_again`].
static SOCKET: OnceLock<OwnedFd> = OnceLock::new();

/// The first one; none if the service was started otherwise.
pub fn listener() -> Option<UnixListener> {
    let first = sd_notify::listen_fds().ok()?.next()?;
    // SAFETY: systemd has given this descriptor to this process alone, and nothing else has taken it:
    // the variables that name it are read once.
    #[allow(unsafe_code)]
    let owned = unsafe { OwnedFd::from_raw_fd(first) };
    let socket = SOCKET.get_or_init(|| owned).try_clone();
    socket.ok().map(Into::into)
}

/// Runs this command line again in this process, with the socket, in which calls wait meanwhile.
/// Returns only if it cannot.
pub fn begin_again() -> Error {
    let own = std::env::current_exe().unwrap_or_default();
    // After an upgrade, it is the new program.
    let own = own.to_string_lossy();
    let mut command = Command::new(own.trim_end_matches(" (deleted)"));
    let mut words = std::env::args_os();
    command.arg0(words.next().unwrap_or_default()).args(words);
    if let Some(socket) = SOCKET.get()
        && fcntl(socket, FcntlArg::F_SETFD(FdFlag::empty())).is_ok()
    {
        command.env("LISTEN_PID", std::process::id().to_string());
        command.env("LISTEN_FDS", "1");
    }
    Error::failed("cannot start again with the new settings").because(command.exec())
}
