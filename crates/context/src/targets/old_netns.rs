//! A target's previous network namespace. The namespace survives the target's restart while
//! something else uses it, such as a container that shared the target's network. A link without a
//! host end then stays in the old namespace, and still answers for its addresses.

use crate::Context;
use crate::undo::first_failed_step_error;
use netpipe_base::{Result, ResultExt as _};
use netpipe_exec::Executor;
use netpipe_plan::teardown;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::LinkKind;
use netpipe_sys::link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;

#[derive(Debug)]
pub struct OldNetns {
    pub netns: Netns,
    pub netlink: NetlinkSocket,
}

/// Returns the namespace in which an attachment was created, if the attachment's link is still
/// there. Links with a host end, veth pairs and moved NICs are ignored: a pair is deleted through
/// its other end, and a NIC returns to the host by itself.
pub fn find_netns_with_stale_link(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<OldNetns>> {
    let is_removed_elsewhere = matches!(record.kind, LinkKind::Phys | LinkKind::Veth);
    // Passing the record's own cookie only checks that the record is from this boot and has a
    // cookie.
    let cookie = record.netns_cookie;
    if is_removed_elsewhere
        || record.host_end().is_ok()
        || !record.is_in_netns(ctx.boot_id()?, cookie)
    {
        return Ok(None);
    }

    let opened = ctx.find_netns_path(cookie).map(|path| Netns::open(&path));
    // Check the cookie again, because the path may refer to another namespace by now.
    let has_recorded_cookie = |netns: &Netns| netns.cookie().is_ok_and(|current| current == cookie);
    let Some(netns) = opened.and_then(Result::ok).filter(has_recorded_cookie) else {
        return Ok(None);
    };

    let error_message = || "cannot inspect the target's previous network namespace".to_owned();
    let mut netlink = netns
        .run_inside(NetlinkSocket::open)?
        .or_fail_with(error_message)?;

    let (_, _, mac) = record.primary_link();
    let mark = record.owner_mark();
    let links = link::list(&mut netlink).or_fail_with(error_message)?;
    let has_link = links
        .iter()
        .any(|link| link.matches_mac_or_owner_mark(mac, Some(&mark)));
    Ok(has_link.then_some(OldNetns { netns, netlink }))
}

/// Deletes the link from the old namespace, so that a new link can take its addresses.
pub fn delete_stale_link(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(mut old_netns) = find_netns_with_stale_link(ctx, record)? else {
        return Ok(());
    };
    let mut host_netlink = ctx.open_host_netlink()?;
    let target = Some((&old_netns.netns, &mut old_netns.netlink));
    first_failed_step_error(
        Executor::new(&mut host_netlink, target, &ctx.interrupt)
            .run_steps_best_effort(&teardown::detach_link_steps(record)?),
    )
}
