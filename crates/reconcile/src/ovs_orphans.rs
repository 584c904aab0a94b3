//! The part of `netpipe gc` that cleans up Open vSwitch.
//!
//! A port's row in the database outlives the port's link. netpipe removes its own ports that no
//! record accounts for, and then its unused automatic bridges. For a leftover port of another tool,
//! the user just gets a warning with the command that removes it.

use std::collections::BTreeSet;

use crate::object::PruneReport;
use crate::orphans::{OrphanCandidate, RecordedLinks, run_step_without_rollback};
use netpipe_attach::stray_links;
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_host::bridge::ovs_bridge::list_all_kernel_link_names;
use netpipe_host::ovs_port_owner::OvsPortOwner;
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::record::{auto_bridge_owner_mark, format_owner_mark};
use netpipe_spec::{IfName, OvsdbRemote, escape_and_truncate};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsBridgeRow, OvsPortRow, OvsdbClient};

/// Removes orphans from every Open vSwitch database of this host: the default database, and those
/// named in attachments' records.
pub fn remove_orphans_in_all_ovsdbs(
    ctx: &Context,
    force: bool,
    report: &mut PruneReport,
) -> Result<()> {
    let records = ctx.registry()?.attachments()?.records;
    let recorded_dbs = records.into_iter().filter_map(|record| record.ovs_db);
    let mut databases: BTreeSet<OvsdbRemote> = recorded_dbs.collect();
    if ctx.has_ovs() {
        databases.insert(ctx.ovsdb_address());
    }

    for db in databases {
        ctx.interrupt.fail_if_interrupted()?;
        if let Err(error) = remove_orphans_in_ovsdb(ctx, &db, force, report) {
            report.errors.push(error);
        }
    }
    Ok(())
}

fn remove_orphans_in_ovsdb(
    ctx: &Context,
    db: &OvsdbRemote,
    force: bool,
    report: &mut PruneReport,
) -> Result<()> {
    let bridges = ovsdb::list_bridges(&mut OvsdbClient::connect(db, &ctx.interrupt)?)?;
    let mut netlink = ctx.open_host_netlink()?;
    let kernel_link_names = list_all_kernel_link_names(&mut netlink)?;
    let store = ctx.store_id()?;
    let recorded_links = RecordedLinks::read(ctx, store)?;
    let mark_prefix = format_owner_mark(Some(store), &format!("{}/", ctx.host));

    for bridge in &bridges {
        for port in bridge.ports_except_local() {
            ctx.interrupt.fail_if_interrupted()?;
            // A port without netpipe's mark, or with an invalid name, is never removed.
            let (Some(mark), Ok(name)) = (port.owner_mark(), port.name.parse::<IfName>()) else {
                warn_of_stale_foreign_port(
                    ctx,
                    bridge,
                    port,
                    kernel_link_names.contains(&port.name),
                );
                continue;
            };
            // A mark with another prefix is not that of an attachment of this host and store.
            let Some(owner) = mark.strip_prefix(&mark_prefix) else {
                continue;
            };
            if recorded_links.contains(&name, mark) {
                continue;
            }

            let link = netpipe_context::links::find(&mut netlink, &name)?;
            // Without `force`, keep a port whose other end is still in a container.
            if !force && link.as_ref().is_some_and(stray_links::is_cross_netns_veth) {
                continue;
            }

            let candidate = OrphanCandidate::new(ctx, &name, mark);
            let removed = remove_port_if_unrecorded(&candidate, owner, &mut netlink, db, bridge);
            let bridge_name = escape_and_truncate(&bridge.name);
            let message = format!("port {name} of {bridge_name}: removed, it has no record");
            report.record_prune_action_or_error(message, removed);
        }

        if let (Some(mark), Ok(name)) = (bridge.owner_mark(), bridge.name.parse::<IfName>())
            && mark == auto_bridge_owner_mark(Some(store))
        {
            let removed = remove_auto_bridge_if_unused(
                &OrphanCandidate::new(ctx, &name, mark),
                &mut netlink,
                db,
            );
            let message = format!("bridge {name} of Open vSwitch: removed, nothing uses it");
            report.record_prune_action_or_error(message, removed);
        }
    }
    Ok(())
}

/// Warns about a stale port that another tool left behind. netpipe deletes only its own ports.
fn warn_of_stale_foreign_port(
    ctx: &Context,
    bridge: &OvsBridgeRow,
    port: &OvsPortRow,
    link_exists: bool,
) {
    let owner = OvsPortOwner::from_port(port);
    if owner.foreign_tool_name().is_some() && port.has_only_host_link_interfaces() && !link_exists {
        let name = escape_and_truncate(&port.name);
        let bridge = escape_and_truncate(&bridge.name);
        ctx.warn(format!(
            "port `{name}` of `{bridge}` is left over ({owner}): remove it with `{}`",
            command!("ovs-vsctl del-port", port.name)
        ));
    }
}

/// Deletes the port of an attachment that has no record. Returns whether it was deleted.
fn remove_port_if_unrecorded(
    port: &OrphanCandidate<'_>,
    owner: &str,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
    bridge: &OvsBridgeRow,
) -> Result<bool> {
    let _target_lock = port.lock_target(owner)?;
    let _bridge_lock = port.ctx.lock_bridge(&bridge.name.parse()?)?;
    if port.is_recorded()? {
        return Ok(false);
    }

    let db = db.clone();
    let name = port.name.clone();
    let mark = port.mark.to_owned();
    let step = Step::Ovs(OvsStep::DelPort { db, name, mark });
    run_step_without_rollback(port.ctx, netlink, step).map(|()| true)
}

/// Deletes an unused bridge that was created automatically for an attachment. Returns whether it
/// was deleted.
fn remove_auto_bridge_if_unused(
    bridge: &OrphanCandidate<'_>,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
) -> Result<bool> {
    let OrphanCandidate { ctx, name, mark } = *bridge;
    let Some(_lock) = bridge.lock_if_unused()? else {
        return Ok(false);
    };

    let step = OvsStep::DelBridge {
        db: db.clone(),
        name: name.clone(),
        mark: mark.to_owned(),
        only_unused: true,
    };
    run_step_without_rollback(ctx, netlink, Step::Ovs(step))?;

    let after_removal = ovsdb::query_bridge_and_datapaths(
        &mut OvsdbClient::connect(db, &ctx.interrupt)?,
        name.as_str(),
    )?;
    Ok(after_removal.bridge.is_none())
}
