//! Moves the UDP flows of services when their backends change.

use crate::error::{Context as _, Result};
use crate::router::services::Stale;
use crate::sys::conntrack;
use crate::sys::firewall::patch::Patch;

/// Deletes the entries of connection tracking that a patch has made stale, in the namespace of this thread. UDP has
/// no end, so a client would otherwise keep a backend that has left.
pub(super) fn forget_flows(patch: &Patch) -> Result<()> {
    let stale = Stale::after(&patch.edit);
    for family in stale.families() {
        conntrack::forget_udp(family, |flow| stale.has(flow.destination, flow.answerer))
            .or_failed(|| "cannot delete stale entries of connection tracking".into())?;
    }
    Ok(())
}
