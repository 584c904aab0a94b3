//! Connections whose other side has gone without a word, as in a power cut.

use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};

/// Milliseconds for which what was sent may go unacknowledged.
const TCP_USER_TIMEOUT_MILLIS: u32 = 30_000;

/// Has the kernel end a connection on which nothing is under way, and whose other side is gone: by
/// then it was asked three times (tcp(7)).
pub(super) fn enable(stream: &impl AsFd) {
    let _ = setsockopt(stream, sockopt::TcpKeepIdle, &10);
    let _ = setsockopt(stream, sockopt::TcpKeepInterval, &5);
    let _ = setsockopt(stream, sockopt::TcpKeepCount, &3);
    let _ = setsockopt(stream, sockopt::KeepAlive, &true);
}

/// The same where something is under way. A client that reads slowly looks gone in this way, so it
/// is only for connections that are opened here.
pub(super) fn set_user_timeout(stream: &impl AsFd) {
    let _ = setsockopt(stream, sockopt::TcpUserTimeout, &TCP_USER_TIMEOUT_MILLIS);
}
