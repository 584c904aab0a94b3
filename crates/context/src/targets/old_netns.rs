//! A target's previous namespace. It survives a restart while something else uses it, such as a
//! container that shared its network. A link without a host end then stays there, and still answers
//! for its addresses.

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

/// The namespace in which an attachment was created, if its link is still there. Veth pairs are
/// deleted by their other end, and a moved NIC returns by itself.
pub fn find_netns_with_stale_link(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<OldNetns>> {
    let goes_otherwise = matches!(record.kind, LinkKind::Phys | LinkKind::Veth);
    let cookie = record.netns_cookie;
    if goes_otherwise || record.host_end().is_ok() || !record.is_in_netns(ctx.boot_id()?, cookie) {
        return Ok(None);
    }
    let opened = ctx.find_netns_path(cookie).map(|path| Netns::open(&path));
    // The file may refer to another namespace by now.
    let same = |netns: &Netns| netns.cookie().is_ok_and(|own| own == cookie);
    let Some(netns) = opened.and_then(Result::ok).filter(same) else {
        return Ok(None);
    };
    let cannot = || "cannot look into the namespace that the target had before".to_owned();
    let mut netlink = netns
        .run_inside(NetlinkSocket::open)?
        .or_fail_with(cannot)?;
    let (_, _, mac) = record.primary_link();
    let mark = record.owner_mark();
    let links = link::list(&mut netlink).or_fail_with(cannot)?;
    let has_it = links
        .iter()
        .any(|link| link.matches_mac_or_owner_mark(mac, Some(&mark)));
    Ok(has_it.then_some(OldNetns { netns, netlink }))
}

/// Removes the link from the old namespace, so that a new one can have its addresses.
pub fn delete_stale_link(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(mut old) = find_netns_with_stale_link(ctx, record)? else {
        return Ok(());
    };
    let mut host = ctx.open_host_netlink()?;
    let there = Some((&old.netns, &mut old.netlink));
    first_failed_step_error(
        Executor::new(&mut host, there, &ctx.interrupt)
            .run_steps_best_effort(&teardown::detach_link_steps(record)?),
    )
}
