//! Decides whether other hosts may trust the records of this host's backends and of its containers
//! listed for discovery.
//!
//! After a power cut, the store still lists those containers as healthy. Until the records are
//! corrected, the hub signals "not ready" in each reply to a probe. That signal is kernel state, so
//! it needs neither a running agent nor the store, and even a very quick reboot cannot go
//! unnoticed.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;

/// Returns whether `record` is from an earlier boot but still describes a healthy backend or a
/// container listed for discovery.
pub fn is_healthy_record_of_old_boot(record: &AttachmentRecord, boot: &str) -> bool {
    record.gets_new_connections() && record.boot_id != boot
}

/// Returns true unless a record from before the last reboot still shows one of this host's
/// containers as healthy.
///
/// During an outage the store cannot be corrected, so it is enough that a backend has restarted
/// with the same addresses and services. Containers that are only listed for discovery need not
/// have restarted, because many never do.
pub fn has_no_stale_pre_reboot_health(ctx: &Context) -> Result<bool> {
    let current = ctx.registry()?.health_tracked_attachments()?;
    let boot = ctx.boot_id()?;
    let has_restarted = |old: &AttachmentRecord| {
        current.iter().any(|new| {
            new.is_healthy_backend()
                && (&new.tenant, &new.addresses) == (&old.tenant, &old.addresses)
                && new.services().eq(old.services())
        })
    };

    let pre_outage_values = ctx
        .records
        .read_pre_outage_values(&keys::one_host_attachments_prefix(&ctx.host))?;
    let is_stale = |record: &AttachmentRecord| is_healthy_record_of_old_boot(record, boot);
    if current.iter().any(is_stale) {
        return Ok(false);
    }

    // During a store outage, other hosts still see the records from before the outage. So each
    // stale backend in those records must have restarted.
    let mut pre_outage_backends = pre_outage_values
        .iter()
        .filter_map(|(key, value)| AttachmentRecord::decode_if_backend(key, value));
    Ok(pre_outage_backends.all(|old| !is_stale(&old) || has_restarted(&old)))
}
