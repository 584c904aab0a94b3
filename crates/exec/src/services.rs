//! Moves the UDP flows and the unanswered connections of services when their backends change.

use netpipe_base::{Context as _, Result};
use netpipe_plan::router::stale::StaleFlows;
use netpipe_sys::conntrack::{self, Flow};

/// Deletes the entries of connection tracking that a patch has made stale, in the namespace of this thread. UDP has
/// no end, so a client would otherwise keep a backend that has left. An unanswered TCP connection stays for two
/// minutes, and would lead each new connection from its client's port to the dead backend.
pub(super) fn forget_flows(stale: &StaleFlows) -> Result<()> {
    let is_stale = |flow: &Flow| stale.has(flow.transport, flow.destination, flow.answerer);
    for family in stale.families() {
        conntrack::forget_udp(family, is_stale)
            .and_then(|_| conntrack::forget_unanswered(family, is_stale))
            .or_failed(|| "cannot delete stale entries of connection tracking".into())?;
    }
    Ok(())
}
