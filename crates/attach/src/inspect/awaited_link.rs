//! Finds the foreign bridge or VLAN link for which an attachment waits.

use super::HostSideState;
use crate::link::nic;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::ownership::{self, UnavailableForeignLink};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

pub fn find(
    ctx: &Context,
    record: &AttachmentRecord,
    host_side: &HostSideState,
) -> Result<Option<UnavailableForeignLink>> {
    let find_wait = |name: &IfName, link: Option<&Link>| match link {
        Some(link) => ownership::find_awaited_link_if_foreign_and_down(ctx, link),
        None => ownership::find_awaited_link_if_saved_as_foreign(ctx, name),
    };

    match host_side {
        HostSideState::Bridge(side) => find_wait(&record.link, side.bridge.as_ref()),
        HostSideState::Ovs(side) if side.is_bridge_missing() => find_wait(&record.link, None),
        HostSideState::OnNic(side) if *record.parent_link() != record.link => {
            if side.parent.as_ref().is_some_and(|parent| parent.up) {
                return Ok(None);
            }
            match nic::resolve_recorded_attach_point(ctx, &mut ctx.open_host_netlink()?, record) {
                Ok(AttachPoint::OnNic(nic)) => {
                    ownership::find_missing_or_down_foreign_vlan_link(ctx, &nic)
                }
                // The NIC is gone too, or another link has taken a name. The repair says so.
                _ if side.parent.is_some() => Ok(None),
                _ => ownership::find_awaited_link_if_saved_as_foreign(ctx, record.parent_link()),
            }
        }
        _ => Ok(None),
    }
}
