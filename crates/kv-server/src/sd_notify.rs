//! Messages to systemd: sd_notify(3), a datagram to the socket of NOTIFY_SOCKET.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Whether systemd waits for these messages.
pub(super) fn has_notify_socket() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub(super) fn send_ready() {
    send_state("READY=1");
}

pub(super) fn send_stopping() {
    send_state("STOPPING=1");
}

/// Nothing depends on it but systemd's view, so a failure is not reported.
fn send_state(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let bytes = path.as_encoded_bytes();
    let address = match bytes.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    if let (Ok(address), Ok(socket)) = (address, UnixDatagram::unbound()) {
        let _ = socket.send_to_addr(state.as_bytes(), &address);
    }
}
