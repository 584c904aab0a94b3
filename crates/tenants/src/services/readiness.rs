//! Decides whether other hosts may send connections to this host's containers after a reboot.
//!
//! After a power cut, the store still lists them as healthy. Until that is corrected, the hub
//! signals "not ready" in its replies to pings. That is kernel state, so it needs neither an agent
//! nor the store, and even a very quick reboot cannot go unnoticed.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;

/// Returns whether `record` is from an earlier boot but still describes a healthy backend or a
/// container listed for discovery.
pub fn is_healthy_record_of_old_boot(record: &AttachmentRecord, boot: &str) -> bool {
    record.gets_new_connections() && record.boot_id != boot
}

/// Returns whether this host is ready: no record from before the last reboot still shows one of its
/// containers as healthy.
///
/// During an outage the store cannot be corrected, so it is enough that a backend has restarted
/// with the same addresses and services. Containers that are only listed for discovery need not
/// have restarted, because many never do.
pub fn has_no_stale_pre_reboot_health(ctx: &Context) -> Result<bool> {
    let current = ctx.registry()?.health_tracked_attachments()?;
    let boot = ctx.boot_id()?;
    let is_stale = |record: &AttachmentRecord| is_healthy_record_of_old_boot(record, boot);
    // During a store outage, other hosts still see the records as they were before the outage.
    let own_prefix = keys::one_host_attachments_prefix(&ctx.host);
    let pre_outage_values = ctx.records.read_pre_outage_values(&own_prefix)?;
    if current.iter().any(is_stale) {
        return Ok(false);
    }

    for (key, value) in &pre_outage_values {
        if let Some(backend) = AttachmentRecord::decode_if_backend(key, value)
            && is_stale(&backend)
            && !has_healthy_replacement_backend(&backend, &current)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_healthy_replacement_backend(old: &AttachmentRecord, current: &[AttachmentRecord]) -> bool {
    current.iter().any(|new| {
        new.is_healthy_backend()
            && (&new.tenant, &new.addresses) == (&old.tenant, &old.addresses)
            && new.services().eq(old.services())
    })
}
