//! A target's previous namespace. It survives a restart while something else uses it, such as a
//! container that shared its network. A link without a host end then stays there, and still answers
//! for its addresses.

use crate::Context;
use crate::undo::done;
use netpipe_base::{Context as _, Result};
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
pub fn find(ctx: &Context, record: &AttachmentRecord) -> Result<Option<OldNetns>> {
    let goes_otherwise = matches!(record.kind, LinkKind::Phys | LinkKind::Veth);
    let cookie = record.netns_cookie;
    if goes_otherwise || record.host_end().is_ok() || !record.is_of(ctx.boot_id()?, cookie) {
        return Ok(None);
    }
    let opened = ctx.namespace(cookie).map(|path| Netns::open(&path));
    // The file may refer to another namespace by now.
    let same = |netns: &Netns| netns.cookie().is_ok_and(|own| own == cookie);
    let Some(netns) = opened.and_then(Result::ok).filter(same) else {
        return Ok(None);
    };
    let cannot = || "cannot look into the namespace that the target had before".to_owned();
    let mut netlink = netns.run(NetlinkSocket::open)?.or_failed(cannot)?;
    let (_, _, mac) = record.handle();
    let mark = record.mark();
    let links = link::list(&mut netlink).or_failed(cannot)?;
    let has_it = links.iter().any(|link| link.is_proven(mac, Some(&mark)));
    Ok(has_it.then_some(OldNetns { netns, netlink }))
}

/// Removes the link from the old namespace, so that a new one can have its addresses.
pub fn leave(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(mut old) = find(ctx, record)? else {
        return Ok(());
    };
    let mut host = ctx.host_netlink()?;
    let there = Some((&old.netns, &mut old.netlink));
    done(Executor::new(&mut host, there, &ctx.interrupt).run_all(&teardown::leave(record)?))
}
