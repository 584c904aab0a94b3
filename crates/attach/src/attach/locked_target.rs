//! Locks the target of a request, and gets it and the host into a known state.

use std::time::Duration;

use crate::change::recover;
use crate::link::veth;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_host::bridge::repair as bridge_repair;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::AttachRequest;
use netpipe_tenants::ConvergeScope;

pub(super) struct LockedTarget {
    pub resolved_target: ResolvedTarget,
    /// The other target of a veth pair, which is locked too.
    pub peer: Option<ResolvedTarget>,
    /// The request, with the peer's canonical name.
    pub request: AttachRequest,
    pub records: Vec<AttachmentRecord>,
    pub bridge_was_recreated: bool,
    pub locks: Vec<TargetLock>,
}

/// Locks the target, recovers the records that a crash has left unfinished, and repairs what the
/// request needs on the host.
pub(super) fn lock_and_recover_target(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<LockedTarget> {
    // Check the kernel now, because the repairs below run before the target is opened.
    ctx.require_supported_kernel()?;
    let (resolved_target, peer, locks) = veth::resolve_and_lock_targets(ctx, request, wait)?;
    let request = veth::with_canonical_peer_name(request, peer.as_ref());
    let records = recover::recover_pending_records(ctx, &resolved_target)?;

    let bridge_was_recreated = bridge_repair::recreate_if_missing(ctx, &request.link.name)?;
    netpipe_tenants::converge(ctx, ConvergeScope::ForRequest(&request))?;
    recover::reclaim_abandoned_published_ports(ctx, &resolved_target.target, &request)?;
    Ok(LockedTarget { resolved_target, peer, request, records, bridge_was_recreated, locks })
}

/// A repair is not rolled back after a failure, because `check --repair` would make it too.
pub(super) fn add_was_repaired_hint(error: Error, was_repaired: bool, object: &str) -> Error {
    if was_repaired {
        error.with_hint(format!("{object} differed from its record, and has been repaired"))
    } else {
        error
    }
}
