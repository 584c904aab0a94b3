//! Finds the foreign bridge or VLAN link for which an attachment waits.

use super::HostSideState;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::ownership::{self, AwaitedLink};
use netpipe_lookup::nic::format_vlan_ifname;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

pub fn find(
    ctx: &Context,
    record: &AttachmentRecord,
    host_side: &HostSideState,
) -> Result<Option<AwaitedLink>> {
    let find_wait = |name: &IfName, link: Option<&Link>| match link {
        Some(link) => ownership::find_wait_for_existing(ctx, link),
        None => ownership::find_wait_for_missing(ctx, name),
    };

    match host_side {
        HostSideState::Bridge(side) => find_wait(&record.link, side.bridge.as_ref()),
        HostSideState::Ovs(side) if side.is_bridge_missing() => find_wait(&record.link, None),
        HostSideState::OnNic(side) if *record.parent_link() != record.link => {
            if let Some(svlan) = record.nic.as_ref().and_then(|nic| nic.svlan) {
                let outer_name = format_vlan_ifname(&record.link, svlan)?;
                if let Some(awaited) = find_wait(&outer_name, side.outer.as_ref())? {
                    return Ok(Some(awaited));
                }
            }
            find_wait(record.parent_link(), side.parent.as_ref())
        }
        _ => Ok(None),
    }
}
