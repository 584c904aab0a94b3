//! Removes the links that `pipework` attached to an earlier container with the same name.
//!
//! With the original pipework, a recreated container starts without links, but netpipe's agent
//! gives it those of its predecessor. So the first `pipework` call for the new container removes
//! these *inherited* links, except one that is just what the call asks for. If the call then fails,
//! netpipe tries to put the links back.

use super::compare::find_matching_attachment;
use crate::change::remove;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RecordState};
use netpipe_spec::AttachRequest;

/// Runs `work` with the target's remaining records.
pub(super) fn run_with_inherited_links_removed<T>(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    records: Vec<AttachmentRecord>,
    work: impl FnOnce(&[AttachmentRecord]) -> Result<T>,
) -> Result<T> {
    let mut removed = Vec::new();
    let remaining =
        remove_inherited_pipework_links(ctx, resolved_target, request, records, &mut removed);

    let mut error = match remaining.and_then(|records| work(&records)) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };

    for record in &removed {
        if let Err(restore_error) =
            restore_removed_link(&ctx.to_uninterruptible(), resolved_target, record)
        {
            let ifname = &record.owner.ifname;
            error = error.with_hint(format!(
                "`{ifname}` of the earlier container is removed: {restore_error}"
            ));
        }
    }
    Err(error)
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
    let addresses = Vec::from_iter(record.all_addresses().map(|address| address.ip()));
    let stored_record = None;
    let reservation = ctx.registry()?.reserve_attachment(&pending, stored_record, &addresses)?;
    // Fail if another attachment has taken one of the link's addresses meanwhile.
    reservation.into_result()?;

    super::restore_torn_down_attachment(ctx, resolved_target, record)
}

/// Returns the target's remaining records. The removed ones are added to `removed`, so that the
/// caller has them even after an error. A link that exactly matches the request is kept, and so
/// keeps its leases.
fn remove_inherited_pipework_links(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    records: Vec<AttachmentRecord>,
    removed: &mut Vec<AttachmentRecord>,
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
            removed.push(record.clone());
        }
    }
    if removed.is_empty() {
        return Ok(records);
    }

    // Read the records again, because a removal can change the others: they take over the routes
    // and sysctls that the removed attachment had saved for restoring.
    let mut remaining = ctx.registry()?.attachments_of_target(&resolved_target.target)?;
    // Leave out the records that the caller had already excluded.
    remaining.retain(|current| records.iter().any(|original| original.owner == current.owner));
    Ok(remaining)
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
