//! Changes the record of an attachment whose link stays, and has the host follow it: all or nothing.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::lock::FileLock;

/// Locks the target, and edits its current record without changing the host. Returns the new record, or none if the
/// attachment no longer exists.
pub fn update_attachment_record_only(
    ctx: &Context,
    owner: &AttachmentId,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<Option<AttachmentRecord>> {
    let _target = ctx.lock_target(&owner.target)?;
    let registry = ctx.registry()?;
    let Some(before) = registry.attachment(owner)? else {
        return Ok(None);
    };
    let mut after = before.clone();
    change(&mut after);
    if after != before {
        registry.update_attachment(&before, &after)?;
    }
    Ok(Some(after))
}

/// Locks the target, reads the record again, and writes the copy that `change` has edited. Returns that record.
///
/// `change` may return a lock, which is held until the record is written. `follow` brings the host from one record to
/// the other, and is called with the two swapped after a failure. `subject` names the changed things in the hint.
pub(super) fn update_attachment_and_host(
    ctx: &Context,
    owner: &AttachmentId,
    subject: &str,
    change: impl FnOnce(&AttachmentRecord, &mut AttachmentRecord) -> Result<Option<FileLock>>,
    follow: impl Fn(&Context, &AttachmentRecord, &AttachmentRecord) -> Result<()>,
) -> Result<AttachmentRecord> {
    let _target = ctx.lock_target(&owner.target)?;
    let registry = ctx.registry()?;
    let before = registry.attachment(owner)?;
    let before =
        before.ok_or_else(|| Error::not_found(format!("`{}` is not attached", owner.target)))?;
    let mut after = before.clone();
    let lock = change(&before, &mut after)?;
    if after == before {
        return Ok(before);
    }
    registry.update_attachment(&before, &after)?;
    drop(lock);
    let Err(error) = follow(ctx, &before, &after) else {
        return Ok(after);
    };
    let ctx = ctx.to_uninterruptible();
    let undone = ctx.registry().and_then(|registry| {
        registry.update_attachment(&after, &before)?;
        follow(&ctx, &after, &before)
    });
    Err(match undone {
        Ok(()) => error.with_hint(format!("{subject} have not changed")),
        Err(why) => error.with_hint(format!(
            "not all was taken back ({why}): netpipe check --repair"
        )),
    })
}
