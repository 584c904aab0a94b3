//! Resets the TCP connections that are still open when draining a backend times out.

use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::netns::Netns;
use netpipe_sys::tcp_connections::{self, AcceptedConnection};

/// Resets the given TCP connections of a container, and returns how many were still open. This
/// cannot be undone.
pub fn reset_tcp_connections(netns: &Netns, connections: &[AcceptedConnection]) -> Result<usize> {
    netns
        .run_inside(|| tcp_connections::reset(connections))?
        .or_fail_with(|| "cannot close a container's connections".into())
        .map_err(|error| error.with_hint("the kernel needs the option CONFIG_INET_DIAG_DESTROY"))
}
