//! Adds and removes the port security that a container's own outbound list implies in a VLAN.

use crate::link::nic;
use crate::link::port_security::reject_securing_tc_filtered_port;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::{Step, port_security, update};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::LinkKind;
use netpipe_sys::link::Link;

/// Plans what a change of the lists needs on the port, or fails if the port cannot be secured. A
/// missing port gets its rules when it is created.
pub(crate) fn plan_port_security_for_new_access_lists(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<Vec<Step>> {
    if before.is_port_secured() == after.is_port_secured() {
        return Ok(Vec::new());
    }
    let mut host = ctx.open_host_netlink()?;
    let (name, mac) = after.host_end()?;
    let is_own = |port: Link| port.matches_mac_or_owner_mark(Some(mac), Some(&after.owner_mark()));
    if !links::find(&mut host, name)?.is_some_and(is_own) {
        return Ok(Vec::new());
    }

    if after.kind == LinkKind::Ovs
        && let AttachPoint::Ovs(bridge) = nic::resolve_recorded_attach_point(ctx, &mut host, after)?
    {
        port_security::reject_userspace_ovs(after, &bridge)?;
    }
    reject_securing_tc_filtered_port(&mut host, before, after)?;
    update::plan_host_side_attachment_update(Some(before), after)
}

pub(super) fn update_port(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let steps = plan_port_security_for_new_access_lists(ctx, before, after)?;
    if steps.is_empty() {
        return Ok(());
    }
    Executor::new(&mut ctx.open_host_netlink()?, None, &ctx.interrupt).run_steps(&steps)
}
