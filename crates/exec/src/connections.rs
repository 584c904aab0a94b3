//! Ends the connections that a drain has waited for in vain.

use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::netns::Netns;
use netpipe_sys::tcp_connections::{self, AcceptedConnection};

/// Resets these connections of a container, and returns how many were still open. This has no inverse.
pub fn reset_tcp_connections(netns: &Netns, all: &[AcceptedConnection]) -> Result<usize> {
    let closed = netns.run_inside(|| tcp_connections::reset(all))?;
    let closed = closed.or_fail_with(|| "cannot close a container's connections".into());
    closed.map_err(|error| error.with_hint("the kernel needs the option CONFIG_INET_DIAG_DESTROY"))
}
