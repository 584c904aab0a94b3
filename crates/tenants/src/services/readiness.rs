//! Whether other hosts may trust the records of this host's backends and listed containers.
//!
//! After a power cut, the store still calls them healthy. Until that is corrected, the hub says so in each answer to
//! a probe. That is state of the kernel, so it needs no running agent and no store, and no reboot is too quick for it.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;

/// Whether a record describes a healthy backend or a listed container of an earlier boot.
pub fn is_healthy_record_of_old_boot(record: &AttachmentRecord, boot: &str) -> bool {
    record.gets_new_connections() && record.boot_id != boot
}

/// Whether each backend that the store calls healthy is so. During an outage the store cannot be corrected, but the
/// backends may have returned as they were. Other listed containers need not, because many never restart.
pub fn has_no_stale_pre_reboot_health(ctx: &Context) -> Result<bool> {
    let now = ctx.registry()?.health_tracked_attachments()?;
    let boot = ctx.boot_id()?;
    let is_back = |old: &AttachmentRecord| {
        now.iter().any(|new| {
            new.is_healthy_backend()
                && (&new.tenant, &new.addresses) == (&old.tenant, &old.addresses)
                && new.services().eq(old.services())
        })
    };
    let stored = ctx
        .records
        .read_pre_outage_values(&keys::one_host_attachments_prefix(&ctx.host))?;
    let mut stored = stored
        .iter()
        .filter_map(|(key, value)| AttachmentRecord::decode_if_backend(key, value));
    Ok(
        !now.iter().any(|it| is_healthy_record_of_old_boot(it, boot))
            && stored.all(|old| !is_healthy_record_of_old_boot(&old, boot) || is_back(&old)),
    )
}
