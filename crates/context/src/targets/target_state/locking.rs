//! Locks an attachment's ends, and pairs its record with a target state that is still current under
//! those locks.

use super::{TargetState, query_for_record};
use crate::Context;
use crate::locks::TargetLock;
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;

/// A record and its target's state, with the locks of the record's *ends* held: its target and, for
/// a veth pair between two targets, its peer.
pub struct LockedAttachment {
    pub record: AttachmentRecord,
    pub target_state: TargetState,
    pub locks: Vec<TargetLock>,
}

/// Queries the state of a record's target, before the caller locks the record's ends. Also queries
/// the peer of a veth pair. The engines' responses are cached for use under the locks.
///
/// A query under the locks could deadlock: an engine that is starting a container responds only
/// after the hook has ended, and the hook waits for the same lock.
pub fn query_both_ends_before_locking(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<TargetState> {
    // `attachment_seen_from_veth_peer` describes the same veth pair from the peer's side. The peer is queried only to
    // cache the engine's answer.
    if let Some(peer) = record.attachment_seen_from_veth_peer() {
        query_for_record(ctx, &peer)?;
    }
    query_for_record(ctx, record)
}

/// Queries the target's state and locks the record's ends, retrying if the target's namespace or
/// the record's ends changed meanwhile. Returns `None` if the record was deleted.
pub fn query_and_lock_attachment(
    ctx: &Context,
    expected: &AttachmentRecord,
) -> Result<Option<LockedAttachment>> {
    let mut expected = expected.clone();
    loop {
        let target_state = query_both_ends_before_locking(ctx, &expected)?;
        let locks = ctx.lock_target_and_peer(&expected)?;
        // Read the record again under the locks, because another process may have changed it during
        // the wait.
        let Some(record) = ctx.registry()?.attachment(&expected.owner)? else {
            return Ok(None);
        };

        // The state was queried before locking. It is outdated if the target has changed its
        // namespace since, as a restarting container does.
        let is_state_current = match &target_state {
            TargetState::Here(resolved_target)
            | TargetState::Renewed(resolved_target)
            | TargetState::Recreated(resolved_target) => resolved_target.still_has_same_netns(),
            TargetState::Stopped | TargetState::Gone(_) => true,
        };
        if is_state_current && have_same_target_netns_and_peer(&record, &expected) {
            return Ok(Some(LockedAttachment { record, target_state, locks }));
        }

        ctx.interrupt.fail_if_interrupted()?;
        expected = record;
    }
}

fn have_same_target_netns_and_peer(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    let a_peer = a.peer.as_ref().map(|peer| &peer.target);
    let b_peer = b.peer.as_ref().map(|peer| &peer.target);
    a.container == b.container
        && a.boot_id == b.boot_id
        && a.netns_cookie == b.netns_cookie
        && a_peer == b_peer
}
