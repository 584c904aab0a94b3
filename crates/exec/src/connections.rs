//! Ends the connections that a drain has waited for in vain.

use netpipe_base::{Context as _, Result};
use netpipe_sys::accepted::{self, Accepted};
use netpipe_sys::netns::Netns;

/// Resets these connections of a container, and returns how many were still open. This has no inverse.
pub fn close(netns: &Netns, all: &[Accepted]) -> Result<usize> {
    let closed = netns.run(|| accepted::close(all))?;
    let closed = closed.or_failed(|| "cannot close a container's connections".into());
    closed.map_err(|error| error.hint("the kernel needs the option CONFIG_INET_DIAG_DESTROY"))
}
