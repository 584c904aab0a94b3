//! Removes a service when a pruning `netpipe apply` takes its last backend out of it.
//!
//! A *service* is a virtual address whose connections are balanced across containers' interfaces,
//! its *backends*. Suppose the topology file has put one container into the service `web`, and the
//! user deletes that line and applies the file with `--prune`, which removes what the file omits.
//! The container keeps its interface but leaves `web`, so the service is removed too, and its
//! address is freed.
//!
//! A backend that is just detached or stopped may come back, so in that case the service keeps its
//! address until `netpipe gc`.

use std::collections::BTreeSet;

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyReport, ChangeResult, PruneMode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::ServiceId;
use netpipe_tenants::services::allocate;

/// Removes the services that the changes in `report` left without backends, if the apply prunes.
/// `host_records` holds the attachments from before those changes. The changes are already
/// complete, so a failure here is only a warning.
pub(super) fn prune_services_left_by_backends(
    host_records: &HostRecordsSnapshot<'_>,
    report: &ApplyReport,
) {
    let abandoned = list_services_that_lost_a_backend(host_records, report);
    if abandoned.is_empty() || host_records.options.prune == PruneMode::No {
        return;
    }

    if let Err(error) = remove_services_without_backends(host_records.ctx, &abandoned) {
        host_records.ctx.warn(format!(
            "a service without backends may remain until `netpipe gc`: {error}"
        ));
    }
}

/// Returns the services that a changed attachment belonged to before its change, but not after.
fn list_services_that_lost_a_backend(
    host_records: &HostRecordsSnapshot<'_>,
    report: &ApplyReport,
) -> BTreeSet<ServiceId> {
    let mut abandoned = BTreeSet::new();
    for (_, result) in &report.changes {
        let ChangeResult::Attached(outcome) = result else {
            continue;
        };
        let after = &outcome.record;
        let Some(before) = find_record_before_change(host_records, after) else {
            continue;
        };

        let kept = BTreeSet::from_iter(after.service_ids());
        abandoned.extend(before.service_ids().filter(|id| !kept.contains(id)));
    }
    abandoned
}

/// Returns the earlier record of the attachment `after`, or `None` if the attachment is new.
fn find_record_before_change<'r>(
    host_records: &'r HostRecordsSnapshot<'_>,
    after: &AttachmentRecord,
) -> Option<&'r AttachmentRecord> {
    let records = host_records.attachments.get(&after.owner.target)?;
    records.iter().find(|record| record.owner == after.owner)
}

fn remove_services_without_backends(ctx: &Context, services: &BTreeSet<ServiceId>) -> Result<()> {
    // Skip the removal in a freshly restored store, which may still lack the backends of other
    // hosts.
    if !ctx.records.is_awaiting_hosts_after_restore()? {
        allocate::remove_unused_services(ctx, |id| services.contains(id), &[])?;
    }
    Ok(())
}
