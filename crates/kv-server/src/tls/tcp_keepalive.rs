//! TCP options that detect a peer that vanished silently, as in a power cut.

use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};

/// How long sent data may stay unacknowledged, in milliseconds.
const TCP_USER_TIMEOUT_MILLIS: u32 = 30_000;

const KEEPALIVE_IDLE_SECS: u32 = 10;
const KEEPALIVE_INTERVAL_SECS: u32 = 5;
const KEEPALIVE_PROBES: u32 = 3;

/// Enables TCP keepalive, so that the kernel closes an idle connection after three unanswered
/// probes (tcp(7)).
pub(super) fn enable(stream: &impl AsFd) {
    let _ = setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_SECS);
    let _ = setsockopt(stream, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_SECS);
    let _ = setsockopt(stream, sockopt::TcpKeepCount, &KEEPALIVE_PROBES);
    let _ = setsockopt(stream, sockopt::KeepAlive, &true);
}

/// Makes the kernel close the connection when sent data stays unacknowledged. Use this only for
/// outgoing connections: on incoming ones it would also disconnect a client that reads slowly.
pub(super) fn set_user_timeout(stream: &impl AsFd) {
    let _ = setsockopt(stream, sockopt::TcpUserTimeout, &TCP_USER_TIMEOUT_MILLIS);
}
