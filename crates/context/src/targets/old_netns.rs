//! Finds and deletes an interface that has stayed behind in a container's previous network
//! namespace. Start at `find_netns_with_stale_link`.
//!
//! A second container that shares the network keeps the old namespace alive after a restart. A
//! macvlan there still answers for its address, and has to go before a new link takes that address.
//! The name no longer leads to the old namespace, so it is found by the recorded cookie.

use crate::Context;
use crate::undo::fail_with_first_step_error;
use netpipe_base::{Result, ResultExt as _};
use netpipe_exec::Executor;
use netpipe_plan::teardown;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::LinkKind;
use netpipe_sys::link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;

const UNKNOWN_COOKIE: u64 = 0;

/// A target's previous namespace, with a netlink socket that was opened inside it.
#[derive(Debug)]
pub struct OldNetns {
    pub netns: Netns,
    pub netlink: NetlinkSocket,
}

/// Returns the namespace in which an attachment was created, if the attachment's link is still
/// there. Returns `None` for the kinds of link that are removed in another way.
pub fn find_netns_with_stale_link(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<OldNetns>> {
    if needs_no_cleanup_in_old_netns(record) || !has_netns_cookie_from_this_boot(ctx, record)? {
        return Ok(None);
    }
    let Some(netns) = open_netns_by_cookie(ctx, record.netns_cookie) else {
        return Ok(None);
    };

    let mut netlink =
        netns.run_inside(NetlinkSocket::open)?.or_fail_with(inspection_error_message)?;
    if !has_recorded_link(&mut netlink, record)? {
        return Ok(None);
    }
    Ok(Some(OldNetns { netns, netlink }))
}

/// Deletes the link from the old namespace, so that a new link can take its addresses.
pub fn delete_stale_link(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(mut old_netns) = find_netns_with_stale_link(ctx, record)? else {
        return Ok(());
    };

    let mut host_netlink = ctx.open_host_netlink()?;
    let target_side = Some((&old_netns.netns, &mut old_netns.netlink));
    fail_with_first_step_error(
        Executor::new(&mut host_netlink, target_side, &ctx.interrupt)
            .run_steps_best_effort(&teardown::plan_removing_attachment_link(record)?),
    )
}

/// Returns whether the link needs no cleanup inside the old namespace. A veth pair is deleted
/// through its other end. A moved NIC returns to the host when that namespace is deleted.
fn needs_no_cleanup_in_old_netns(record: &AttachmentRecord) -> bool {
    let has_host_end = record.host_end().is_ok();
    has_host_end || matches!(record.kind, LinkKind::Phys | LinkKind::Veth)
}

/// Returns whether the record's cookie can identify a namespace. Cookies repeat after a reboot.
fn has_netns_cookie_from_this_boot(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let is_from_this_boot = record.boot_id == ctx.boot_id()?;
    Ok(is_from_this_boot && record.netns_cookie != UNKNOWN_COOKIE)
}

fn open_netns_by_cookie(ctx: &Context, cookie: u64) -> Option<Netns> {
    let path = ctx.find_netns_path_by_cookie(cookie)?;
    let netns = Netns::open(&path).ok()?;

    // Check the cookie again, because the path may refer to another namespace by now.
    let current_cookie = netns.cookie().ok()?;
    (current_cookie == cookie).then_some(netns)
}

fn has_recorded_link(netlink: &mut NetlinkSocket, record: &AttachmentRecord) -> Result<bool> {
    let (_side, _ifname, mac) = record.primary_link();
    let mark = record.owner_mark();

    let links = link::list(netlink).or_fail_with(inspection_error_message)?;
    Ok(links.iter().any(|link| link.matches_mac_or_owner_mark(mac, Some(&mark))))
}

fn inspection_error_message() -> String {
    "cannot inspect the target's previous network namespace".to_owned()
}
