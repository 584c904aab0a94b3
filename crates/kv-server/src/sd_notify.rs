//! Status messages to systemd: datagrams to the socket in `NOTIFY_SOCKET`, as in sd_notify(3).

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

pub(super) fn has_notify_socket() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub(super) fn send_ready() {
    send_systemd_notify_message("READY=1");
}

pub(super) fn send_stopping() {
    send_systemd_notify_message("STOPPING=1");
}

/// Sends `state` to systemd, if `NOTIFY_SOCKET` is set. Failures are ignored.
fn send_systemd_notify_message(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };

    let bytes = path.as_encoded_bytes();
    // A leading `@` marks a socket in the abstract namespace.
    let address = match bytes.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };

    if let (Ok(address), Ok(socket)) = (address, UnixDatagram::unbound()) {
        let _ = socket.send_to_addr(state.as_bytes(), &address);
    }
}
