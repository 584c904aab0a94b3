//! Checks whether an engine is running, without starting it by accident. systemd starts Docker as
//! soon as someone connects to its socket, so `/proc` is first asked who has the socket open.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::io::AsyncWriteExt as _;

use netpipe_sys::process;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::unix_socket::connect_with_deadline;

/// The common suffix of Docker's socket paths under /var/run and /run.
const DOCKER_SOCKET_SUFFIX: &str = "/run/docker.sock";

const SYSTEMD_PID: u32 = 1;

fn is_docker_path_on_systemd_host(socket: &Path) -> bool {
    let socket = resolve_socket_symlink(socket);
    let is_default_path =
        |prefix: &str| socket == Path::new(&[prefix, DOCKER_SOCKET_SUFFIX].concat());
    (is_default_path("") || is_default_path("/var")) && Path::new("/run/systemd/system").exists()
}

/// Returns whether systemd holds Docker's socket, but Docker itself is not listening. That is
/// already true while Docker shuts down: Docker closes its API before it stops its containers, and
/// keeps its PID file until it exits.
pub fn is_only_systemd_listening(socket: &Path) -> bool {
    if !is_docker_path_on_systemd_host(socket) {
        return false;
    }

    let pid = fs::read_to_string("/run/docker.pid").unwrap_or_default();
    match pid.trim().parse() {
        Ok(docker_pid) => is_pid_known_not_to_hold_docker_socket(docker_pid),
        // Docker may keep its PID file elsewhere, so check whether systemd may hold the socket.
        Err(_) => !is_pid_known_not_to_hold_docker_socket(SYSTEMD_PID),
    }
}

/// Returns whether Docker's socket has a listener, but process `pid` does not have it open. Returns
/// `false` if there is no such socket, or `/proc` cannot be read.
fn is_pid_known_not_to_hold_docker_socket(pid: u32) -> bool {
    process::is_pid_listening_on_unix_socket(pid, DOCKER_SOCKET_SUFFIX) == Some(false)
}

/// Completes when a systemd-managed Docker begins to stop, so that the caller can close its event
/// stream; never completes for another engine. Docker would wait 5 seconds for an open stream, and
/// delay a system shutdown. The stop is detected with an idle connection, which Docker closes
/// immediately.
pub(super) async fn wait_until_docker_begins_stopping(socket: &Path) {
    if is_docker_path_on_systemd_host(socket)
        && wait_until_idle_connection_closes(socket).await.is_ok()
        && is_only_systemd_listening(socket)
    {
        return;
    }
    std::future::pending::<()>().await;
}

async fn wait_until_idle_connection_closes(socket: &Path) -> std::io::Result<()> {
    let mut idle_connection = tokio::net::UnixStream::connect(socket).await?;
    let ping = b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";
    idle_connection.write_all(ping).await?;
    tokio::io::copy(&mut idle_connection, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Returns whether the engine accepts connections. Does not connect if that would make systemd
/// start Docker.
pub fn is_engine_running(socket: &Path) -> bool {
    !is_only_systemd_listening(socket) && UnixStream::connect(socket).is_ok()
}

/// Returns whether no process listens on the socket, not even systemd.
pub(super) fn is_stale_socket(socket: &Path) -> bool {
    if is_only_systemd_listening(socket) {
        return false;
    }

    // `ECONNREFUSED` comes at once, so the connection attempt need not wait.
    let deadline = Instant::now();
    let Ok(connection) = connect_with_deadline(socket, deadline, &Interrupt::default()) else {
        return false;
    };
    connection.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Follows a symbolic link to a socket by one level, so that the directory in which the socket is
/// recreated can be watched.
pub fn resolve_socket_symlink(socket: &Path) -> PathBuf {
    match fs::read_link(socket) {
        Ok(target) => socket.parent().unwrap_or(Path::new("/")).join(target),
        Err(_) => socket.to_owned(),
    }
}
