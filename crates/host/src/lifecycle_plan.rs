//! Predicts for a dry run what `lifecycle` does with the record of a port, direct route or tunnel.
//! Changes nothing.

use crate::lifecycle::{
    HostLifecycleRecord, is_complete_in_kernel, plan_deletion_unless_gone_with_reboot,
    reject_record_of_other_netns,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::Step;
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_sys::netlink::NetlinkSocket;

/// What the recovery of a record would do.
pub(crate) enum PlannedRecovery {
    /// The record is or becomes active, and describes the object.
    Keep,
    /// The record no longer describes an object, and these steps remove what is left of it.
    Remove(Vec<Step>),
}

/// Plans what `lifecycle::finish_or_undo_interrupted_record` does.
pub(crate) fn plan_recovery<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<PlannedRecovery> {
    reject_record_of_other_netns(ctx, record)?;

    let lifecycle = record.lifecycle();
    let is_kept = match lifecycle.phase() {
        LifecyclePhase::Leaving => false,
        _ if lifecycle.boot_id != ctx.boot_id()? => T::REUSES_RECORD_AFTER_REBOOT,
        LifecyclePhase::Active => true,
        _ => is_complete_in_kernel(ctx, netlink, record)?,
    };
    if is_kept {
        return Ok(PlannedRecovery::Keep);
    }
    plan_deletion_unless_gone_with_reboot(ctx, netlink, record).map(PlannedRecovery::Remove)
}

/// Plans the steps that `lifecycle::remove_port_route_or_tunnel` runs.
pub(crate) fn plan_removal<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<Vec<Step>> {
    reject_record_of_other_netns(ctx, record)?;
    let leaving_record = record.with_lifecycle(record.lifecycle().with_removal_flag_set());
    plan_deletion_unless_gone_with_reboot(ctx, netlink, &leaving_record)
}
