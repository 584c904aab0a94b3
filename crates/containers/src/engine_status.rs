//! Whether an engine is there. To ask it would start one that systemd keeps a socket for, and an
//! administrator who stops Docker wants it to stay stopped.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::io::AsyncWriteExt as _;

use netpipe_sys::process;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::unix_socket::connect_with_deadline;

/// The end of the path of Docker's socket, which /var/run and /run both lead to.
const DOCKER_SOCKET_SUFFIX: &str = "/run/docker.sock";

const SYSTEMD_PID: u32 = 1;

/// Whether this is Docker's usual socket on a host with systemd.
fn is_docker_path_on_systemd_host(socket: &Path) -> bool {
    let socket = resolve_socket_symlink(socket);
    let mut usual = ["", "/var"]
        .map(|start| [start, DOCKER_SOCKET_SUFFIX].concat())
        .into_iter();
    usual.any(|path| socket == Path::new(&path)) && Path::new("/run/systemd/system").exists()
}

/// Whether only systemd listens at a socket. Docker closes its API before it stops its containers, and
/// has its file of the process id until it ends.
pub fn is_only_systemd_listening(socket: &Path) -> bool {
    if !is_docker_path_on_systemd_host(socket) {
        return false;
    }
    let pid = fs::read_to_string("/run/docker.pid").unwrap_or_default();
    match pid.trim().parse() {
        Ok(pid) => {
            process::is_pid_listening_on_unix_socket(pid, DOCKER_SOCKET_SUFFIX) == Some(false)
        }
        // It may have its file elsewhere.
        Err(_) => {
            process::is_pid_listening_on_unix_socket(SYSTEMD_PID, DOCKER_SOCKET_SUFFIX)
                != Some(false)
        }
    }
}

/// Ends when systemd's Docker begins to stop, and never for another engine. Docker closes idle
/// connections at once then, but waits 5 seconds for a stream of events, and a shutdown with it.
pub(super) async fn wait_until_docker_begins_stopping(socket: &Path) {
    let closed = async {
        let mut idle = tokio::net::UnixStream::connect(socket).await?;
        let ping = b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";
        idle.write_all(ping).await?;
        tokio::io::copy(&mut idle, &mut tokio::io::sink()).await
    };
    if !(is_docker_path_on_systemd_host(socket)
        && closed.await.is_ok()
        && is_only_systemd_listening(socket))
    {
        std::future::pending::<()>().await;
    }
}

pub fn is_engine_running(socket: &Path) -> bool {
    !is_only_systemd_listening(socket) && UnixStream::connect(socket).is_ok()
}

/// Whether nothing listens at a socket, not even systemd.
pub(super) fn is_stale_socket(socket: &Path) -> bool {
    let attempt = || connect_with_deadline(socket, Instant::now(), &Interrupt::default());
    !is_only_systemd_listening(socket)
        && matches!(attempt(), Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// The socket that a symbolic link leads to: a new one is noticed in its own directory.
pub fn resolve_socket_symlink(socket: &Path) -> PathBuf {
    match fs::read_link(socket) {
        Ok(to) => socket.parent().unwrap_or(Path::new("/")).join(to),
        Err(_) => socket.to_owned(),
    }
}
