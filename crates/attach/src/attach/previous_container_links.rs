//! Removes the links that `pipework` attached to an earlier container with the same name.
//!
//! With the original pipework, a recreated container starts without links, but netpipe's agent
//! gives it those of its predecessor. So the first `pipework` call for the new container removes
//! these *inherited* links, except one that is just what the call asks for. If the call then fails,
//! netpipe tries to put the links back.

use super::compare::find_matching_attachment;
use super::replace::restore_torn_down_attachment;
use crate::change::remove;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RecordState};
use netpipe_spec::AttachRequest;

#[derive(Default)]
pub(super) struct RemovedPreviousContainerLinks {
    removed: Vec<AttachmentRecord>,
}

impl RemovedPreviousContainerLinks {
    /// Removes the inherited links, and returns the target's remaining records. A link that exactly
    /// matches the request is kept, and so keeps its leases.
    pub fn remove(
        &mut self,
        ctx: &Context,
        resolved_target: &ResolvedTarget,
        request: &AttachRequest,
        records: Vec<AttachmentRecord>,
    ) -> Result<Vec<AttachmentRecord>> {
        if !request.is_from_pipework {
            return Ok(records);
        }
        let Some(container) = &resolved_target.container else {
            return Ok(records);
        };

        let kept_link = find_exactly_matching_link(request, &records);

        // `pipework_for` holds the ID of the container for which `pipework` was called.
        for record in &records {
            let is_inherited = record.pipework_for.as_ref().is_some_and(|id| id != container);
            if is_inherited && Some(&record.owner) != kept_link {
                remove::remove_attachment(ctx, TargetPresence::Here(resolved_target), record)?;
                self.removed.push(record.clone());
            }
        }
        if self.removed.is_empty() {
            return Ok(records);
        }

        // Read the records again, because a removal can change the others: they take over the routes
        // and sysctls that the removed attachment had saved for restoring.
        let mut remaining = ctx.registry()?.attachments_of_target(&resolved_target.target)?;
        // Leave out the records that the caller had already excluded.
        remaining.retain(|current| records.iter().any(|original| original.owner == current.owner));
        Ok(remaining)
    }

    /// Puts the removed links back. Returns `error`, with a hint for each link that stays removed.
    pub fn restore(
        &self,
        ctx: &Context,
        resolved_target: &ResolvedTarget,
        mut error: Error,
    ) -> Error {
        for record in &self.removed {
            if let Err(restore_error) =
                restore_removed_link(&ctx.to_uninterruptible(), resolved_target, record)
            {
                let ifname = &record.owner.ifname;
                error = error.with_hint(format!(
                    "`{ifname}` of the earlier container is removed: {restore_error}"
                ));
            }
        }
        error
    }
}

/// Writes the removed record back to the store with its addresses, and recreates its link.
fn restore_removed_link(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    // Mark the record as being repaired, so that crash recovery keeps it.
    let pending =
        AttachmentRecord { state: RecordState::Pending, restoring: true, ..record.clone() };
    let addresses =
        Vec::from_iter(record.addresses_of_both_link_ends().map(|address| address.ip()));
    let stored_record = None;
    let reservation = ctx.registry()?.reserve_attachment(&pending, stored_record, &addresses)?;
    // Fail if another attachment has taken one of the link's addresses meanwhile.
    reservation.into_result()?;

    restore_torn_down_attachment(ctx, resolved_target, record)
}

/// Returns the attachment that satisfies the request and has no further addresses or leases.
fn find_exactly_matching_link<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<&'r AttachmentId> {
    let (record, difference) = find_matching_attachment(request, records)?;
    // `request.addresses` holds both static addresses and kinds of lease, so count both in the
    // record.
    let address_count = record.addresses.len() + record.leasing.requested_kinds.len();
    let is_exact = difference.is_satisfied() && address_count == request.addresses.len();
    is_exact.then_some(&record.owner)
}
