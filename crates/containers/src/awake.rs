//! Whether an engine is there. To ask it would start one that systemd keeps a socket for, and an
//! administrator who stops Docker wants it to stay stopped.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::io::AsyncWriteExt as _;

use netpipe_sys::connect::to_listener;
use netpipe_sys::process;
use netpipe_sys::signal::Interrupt;

/// The end of the path of Docker's socket, which /var/run and /run both lead to.
const DOCKER: &str = "/run/docker.sock";

const SYSTEMD: u32 = 1;

/// Whether this is Docker's usual socket on a host with systemd.
fn is_of_systemd(socket: &Path) -> bool {
    let socket = behind(socket);
    let mut usual = ["", "/var"]
        .map(|start| [start, DOCKER].concat())
        .into_iter();
    usual.any(|path| socket == Path::new(&path)) && Path::new("/run/systemd/system").exists()
}

/// Whether only systemd listens at a socket. Docker closes its API before it stops its containers, and
/// has its file of the process id until it ends.
pub fn is_asleep(socket: &Path) -> bool {
    if !is_of_systemd(socket) {
        return false;
    }
    let pid = fs::read_to_string("/run/docker.pid").unwrap_or_default();
    match pid.trim().parse() {
        Ok(pid) => process::listens(pid, DOCKER) == Some(false),
        // It may have its file elsewhere.
        Err(_) => process::listens(SYSTEMD, DOCKER) != Some(false),
    }
}

/// Ends when systemd's Docker begins to stop, and never for another engine. Docker closes idle
/// connections at once then, but waits 5 seconds for a stream of events, and a shutdown with it.
pub(super) async fn falls_asleep(socket: &Path) {
    let closed = async {
        let mut idle = tokio::net::UnixStream::connect(socket).await?;
        let ping = b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";
        idle.write_all(ping).await?;
        tokio::io::copy(&mut idle, &mut tokio::io::sink()).await
    };
    if !(is_of_systemd(socket) && closed.await.is_ok() && is_asleep(socket)) {
        std::future::pending::<()>().await;
    }
}

pub fn answers(socket: &Path) -> bool {
    !is_asleep(socket) && UnixStream::connect(socket).is_ok()
}

/// Whether nothing listens at a socket, not even systemd.
pub(super) fn is_dead(socket: &Path) -> bool {
    let attempt = || to_listener(socket, Instant::now(), &Interrupt::default());
    !is_asleep(socket)
        && matches!(attempt(), Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// The socket that a symbolic link leads to: a new one is noticed in its own directory.
pub fn behind(socket: &Path) -> PathBuf {
    match fs::read_link(socket) {
        Ok(to) => socket.parent().unwrap_or(Path::new("/")).join(to),
        Err(_) => socket.to_owned(),
    }
}
