//! Removes what `pipework` gave to an earlier container of the same name.
//!
//! The agent gives a recreated container the links of its predecessor. A script that calls `pipework` again expects a
//! container without links, as the original tool leaves it.

use super::compare::counterpart;
use crate::change::remove;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state::Presence;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Place;
use netpipe_spec::Attachment;

/// Returns the target's remaining records. A link that is exactly as requested stays, and so keeps its leases.
pub(super) fn remove_inherited_links(
    ctx: &Context,
    place: &Place,
    request: &Attachment,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let Some(container) = place
        .container
        .as_ref()
        .filter(|_| request.is_from_pipework)
    else {
        return Ok(records);
    };
    let unchanged = counterpart(request, &records).filter(|(record, difference)| {
        difference.is_none()
            && record.addresses.len() + record.leasing.asks.len() == request.addresses.len()
    });
    let unchanged = unchanged.map(|(record, _)| &record.owner);

    let mut has_removed = false;
    for record in &records {
        let is_inherited = record
            .pipework_for
            .as_ref()
            .is_some_and(|id| id != container);
        if is_inherited && Some(&record.owner) != unchanged {
            remove::record(ctx, Presence::Here(place), record)?;
            has_removed = true;
        }
    }
    if !has_removed {
        return Ok(records);
    }

    // A removal passes what it has displaced on to the other records.
    let mut remaining = ctx.registry()?.of_target(&place.target)?;
    remaining.retain(|now| records.iter().any(|it| it.owner == now.owner));
    Ok(remaining)
}
