//! Changes a setting of a container's interface, such as its published ports, without recreating
//! the interface.
//!
//! If the host cannot be changed, the old record is written back and the same code runs in the
//! other direction.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::lock::FileLock;

/// Locks the target, and edits its current record without changing the host. Returns the new
/// record, or `None` if the attachment no longer exists.
pub fn update_attachment_record_only(
    ctx: &Context,
    owner: &AttachmentId,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<Option<AttachmentRecord>> {
    let _target_lock = ctx.lock_target(&owner.target)?;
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

/// Locks the target, reads its current record, and writes and returns the copy that `change` has
/// edited.
///
/// - `change(before, after)` edits the copy `after`. It may return a lock, which is held until the
///   record is written.
/// - `apply_to_host(ctx, from, to)` changes the host. A rollback calls it with the records swapped.
/// - `subject` names the changed settings in the error's hint, in the plural: "its ports".
pub(super) fn update_attachment_and_host(
    ctx: &Context,
    owner: &AttachmentId,
    subject: &str,
    change: impl FnOnce(&AttachmentRecord, &mut AttachmentRecord) -> Result<Option<FileLock>>,
    apply_to_host: impl Fn(&Context, &AttachmentRecord, &AttachmentRecord) -> Result<()>,
) -> Result<AttachmentRecord> {
    let _target_lock = ctx.lock_target(&owner.target)?;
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
    let Err(error) = apply_to_host(ctx, &before, &after) else {
        return Ok(after);
    };

    // The failure may have been a Ctrl-C, which must not cut the rollback short as well.
    let ctx = ctx.to_uninterruptible();
    let rollback = ctx.registry().and_then(|registry| {
        registry.update_attachment(&after, &before)?;
        apply_to_host(&ctx, &after, &before)
    });
    Err(match rollback {
        Ok(()) => error.with_hint(format!("{subject} have not changed")),
        Err(rollback_error) => error.with_hint(format!(
            "the rollback was incomplete ({rollback_error}): netpipe check --repair"
        )),
    })
}
