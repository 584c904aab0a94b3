//! Removes several tunnels with one deletion in the kernel.
//!
//! All their records are marked first, so that a killed command is finished like a single removal.

use std::collections::BTreeSet;

use super::{cannot_remove_tunnel_error_prefix, finish_marked_removal, mark_for_removal, port_mtu};
use netpipe_base::Result;
use netpipe_context::messages::with_error_context;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::Step;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Works like [`super::delete`] for each tunnel, and returns the results of those whose removal has
/// begun. The caller has checked that the host needs none of them.
pub fn delete_together<'n>(
    ctx: &Context,
    names: &[&'n IfName],
) -> Result<Vec<(&'n IfName, Result<()>)>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let _link_changes_lock = ctx.lock_bridge_and_tunnel_changes()?;
    let mut marked = Vec::new();
    for &name in names {
        if let Ok(Some(record)) = ctx.run_unless_interrupted(|| mark_for_removal(ctx, name)) {
            marked.push((name, record));
        }
    }

    // A marked removal runs to completion.
    let ctx = &ctx.clone_ignoring_signals();
    // If the snapshot fails, so does each read.
    let snapshot = ctx.records.take_snapshot();
    for (_, record) in &marked {
        port_mtu::raise_attachment_mtus(ctx, record);
    }
    drop(snapshot);

    let names = Vec::from_iter(marked.iter().map(|(name, _)| *name));
    let _tunnel_locks = ctx.lock_tunnels(&names)?;
    // Each removal deletes what is left of its links, and then reports its own error.
    let _ = delete_links_of_tunnels_being_removed(ctx, netlink, &names);

    let mut results = Vec::new();
    for (name, record) in marked {
        let result = with_error_context(&cannot_remove_tunnel_error_prefix(name), || {
            finish_marked_removal(ctx, netlink, &record)
        });
        results.push((name, result));
    }
    Ok(results)
}

fn delete_links_of_tunnels_being_removed(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    tunnels: &[&IfName],
) -> Result<()> {
    // While a tunnel was not locked, another command may have finished its removal and added it again.
    let mut records = ctx.registry()?.tunnels()?;
    records.retain(|record| record.removing && !record.ovs && tunnels.contains(&&record.name));

    let bridges = BTreeSet::from_iter(records.iter().filter_map(|record| record.bridge.as_ref()));
    let _bridge_locks = ctx.lock_links(netlink, &bridges)?;
    let link_records = records.iter().flat_map(TunnelRecord::split_into_record_per_link);
    let candidates = link_records.map(|record| {
        let mark = Some(record.owner_mark());
        (record.name, move |link: &Link| link.alias == mark)
    });
    let names = links::filter_link_names_still_owned(netlink, candidates);

    let no_target = None;
    Executor::new(netlink, no_target, &ctx.interrupt)
        .run_step_without_undo(&Step::DelLinks { names })
        .map(drop)
}
