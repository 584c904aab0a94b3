//! Corrects what the last boot has left in the records of services: healthy backends, and the drain of its shutdown.

use std::time::Duration;

use super::AgentSharedResources;
use crate::queue::WorkOutcome;
use netpipe_attach::services::backend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::service::HostDrainRecord;
use netpipe_spec::BackendHealth;
use netpipe_sys::boot::{self, BootPhase};
use netpipe_tenants::services::readiness;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, drain, hub, lookup};

/// The time between two looks at the backends that start while the store is unreachable.
const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn stop_old_backends_if_rebooted(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    if !has_pre_reboot_drain_or_health(&shared.open_read_context(None)?)? {
        return Ok(WorkOutcome::Done);
    }
    let ctx = shared.open_write_context(None)?;
    shared.flush_context(&ctx, stop_old_backends_and_end_drain(&ctx))
}

fn does_hub_tell_peers_not_ready(ctx: &Context) -> Result<bool> {
    let hub = ctx
        .fabric_overlay()
        .map(|_| lookup::open_fabric_hub_netns(ctx))
        .transpose()?;
    hub.flatten().map_or(Ok(false), |hub| {
        hub::compare::is_advertising_not_ready(&hub)
    })
}

fn has_pre_reboot_drain_or_health(ctx: &Context) -> Result<bool> {
    let own = drain::list_drained_hosts(ctx)?.remove(&ctx.host);
    Ok(own.is_some_and(|it| it.boot.is_some())
        || !readiness::has_no_stale_pre_reboot_health(ctx)?
        || does_hub_tell_peers_not_ready(ctx)?)
}

fn stop_old_backends_and_end_drain(ctx: &Context) -> Result<WorkOutcome> {
    let boot = ctx.boot_id()?;
    let all = ctx.registry()?.health_tracked_attachments()?;
    for seen in all
        .iter()
        .filter(|it| readiness::is_healthy_record_of_old_boot(it, boot))
    {
        // Its container may be starting.
        let _lock = ctx.lock_target(&seen.owner.target)?;
        let record = ctx.registry()?.attachment(&seen.owner)?;
        if record.is_some_and(|it| readiness::is_healthy_record_of_old_boot(&it, boot)) {
            backend::record_health_and_sync_router(ctx, &seen.owner, BackendHealth::Stopped)?;
        }
    }
    if !readiness::has_no_stale_pre_reboot_health(ctx)? {
        return Ok(WorkOutcome::Again(READINESS_POLL_INTERVAL));
    }
    if does_hub_tell_peers_not_ready(ctx)? {
        netpipe_tenants::converge(ctx, ConvergeScope::Part(&ConvergeComponentId::Hub))?;
    }
    // The store's return starts a full pass, which comes here again.
    if !ctx.records.is_offline() {
        drain::end_host_drain_if(ctx, &ctx.host, |it| {
            is_shutdown_drain_over(it, boot, boot::query_systemd_phase)
        })?;
    }
    Ok(WorkOutcome::Done)
}

/// Whether the shutdown that began a drain is over. `systemctl soft-reboot` keeps the boot's id.
fn is_shutdown_drain_over(
    drain: &HostDrainRecord,
    boot: &str,
    phase: impl FnOnce() -> Option<BootPhase>,
) -> bool {
    let is_up = || matches!(phase(), Some(BootPhase::Starting | BootPhase::Running));
    drain
        .boot
        .as_ref()
        .is_some_and(|its| its != boot || is_up())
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
            let drain = HostDrainRecord {
                version: 1,
                since: 0,
                boot: boot.map(Into::into),
            };
            assert_eq!(
                is_shutdown_drain_over(&drain, "now", || phase),
                expected,
                "{drain:?}"
            );
        }
    }
}
