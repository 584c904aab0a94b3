//! Cleans up the service records after a reboot. The records survive and the containers do not, so
//! backends that are still marked healthy are marked as stopped.
//!
//! Until that is done, the host should get no connections. Its shutdown may have *drained* it, so
//! that its backends get no new ones, and it answers the other hosts' probes with "not ready". Both
//! end here, once no record has a health from the previous boot. A drain that the user began stays.

use std::time::Duration;

use super::AgentSharedResources;
use crate::queue::WorkOutcome;
use netpipe_attach::services::backend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::HostDrainRecord;
use netpipe_spec::BackendHealth;
use netpipe_sys::boot::{self, BootPhase};
use netpipe_tenants::services::readiness;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, drain, hub, lookup};

/// How often to recheck the backends that start while the store is unreachable.
const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn clean_up_service_records_if_rebooted(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    if !has_leftovers_of_previous_boot(&shared.open_read_context(None)?)? {
        return Ok(WorkOutcome::Done);
    }
    let ctx = shared.open_write_context(None)?;
    shared.refresh_local_copy_and_log_warnings(&ctx, clean_up_previous_boot(&ctx))
}

/// Returns whether this host's hub still answers the other hosts' probes with "not ready".
fn answers_probes_with_not_ready(ctx: &Context) -> Result<bool> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(false);
    }
    match lookup::open_fabric_hub_netns(ctx)? {
        Some(hub) => hub::compare::does_hub_ttl_signal_not_ready(&hub),
        None => Ok(false),
    }
}

fn has_leftovers_of_previous_boot(ctx: &Context) -> Result<bool> {
    // Only a drain that a shutdown began records a boot ID.
    let host_drain = drain::list_drained_hosts(ctx)?.remove(&ctx.host);
    let is_drained_by_shutdown = host_drain.is_some_and(|drain| drain.boot.is_some());
    Ok(is_drained_by_shutdown
        || has_health_status_from_previous_boot(ctx)?
        || answers_probes_with_not_ready(ctx)?)
}

fn has_health_status_from_previous_boot(ctx: &Context) -> Result<bool> {
    Ok(!readiness::has_no_stale_pre_reboot_health(ctx)?)
}

fn mark_previous_boot_backends_stopped(ctx: &Context, boot_id: &str) -> Result<()> {
    let is_old =
        |record: &AttachmentRecord| readiness::is_healthy_record_of_old_boot(record, boot_id);
    let records = ctx.registry()?.health_tracked_attachments()?;
    for unlocked in &records {
        if !is_old(unlocked) {
            continue;
        }

        // Re-read the record under the lock, because its container may be starting.
        let _lock = ctx.lock_target(&unlocked.owner.target)?;
        let record = ctx.registry()?.attachment(&unlocked.owner)?;
        if record.as_ref().is_some_and(is_old) {
            backend::record_health_and_sync_router(ctx, &unlocked.owner, BackendHealth::Stopped)?;
        }
    }
    Ok(())
}

/// Marks the previous boot's service backends as stopped. Once no record has a health status from
/// that boot, lets this host answer the other hosts' probes with "ready", and ends the drain that
/// the shutdown began.
fn clean_up_previous_boot(ctx: &Context) -> Result<WorkOutcome> {
    let boot_id = ctx.boot_id()?;
    mark_previous_boot_backends_stopped(ctx, boot_id)?;
    if has_health_status_from_previous_boot(ctx)? {
        return Ok(WorkOutcome::Again(READINESS_POLL_INTERVAL));
    }
    if answers_probes_with_not_ready(ctx)? {
        netpipe_tenants::converge(ctx, ConvergeScope::Component(&ConvergeComponentId::Hub))?;
    }

    // During a store outage, keep the host drained. This function runs again in the full pass that
    // follows the store's return.
    if !ctx.records.is_offline() {
        drain::end_host_drain_if(ctx, &ctx.host, |drain| {
            is_shutdown_drain_over(drain, boot_id, boot::query_systemd_phase)
        })?;
    }
    Ok(WorkOutcome::Done)
}

/// Returns whether `drain` was begun by a host shutdown that is now over. A changed boot ID shows
/// that, but `systemctl soft-reboot` keeps the ID, so systemd's `phase` is checked too.
fn is_shutdown_drain_over(
    drain: &HostDrainRecord,
    boot_id: &str,
    phase: impl FnOnce() -> Option<BootPhase>,
) -> bool {
    let is_up = || matches!(phase(), Some(BootPhase::Starting | BootPhase::Running));
    drain.boot.as_ref().is_some_and(|drain_boot_id| drain_boot_id != boot_id || is_up())
}

#[cfg(test)]
mod tests {
    use super::{BootPhase, HostDrainRecord, is_shutdown_drain_over};

    #[test]
    fn only_the_drain_of_a_finished_shutdown_is_over() {
        for (boot, phase, expected) in [
            (None, Some(BootPhase::Running), false),
            (Some("earlier"), None, true),
            (Some("now"), None, false),
            (Some("now"), Some(BootPhase::Stopping), false),
            (Some("now"), Some(BootPhase::Starting), true),
        ] {
            let drain = HostDrainRecord { version: 1, since: 0, boot: boot.map(Into::into) };
            assert_eq!(is_shutdown_drain_over(&drain, "now", || phase), expected, "{drain:?}");
        }
    }
}
