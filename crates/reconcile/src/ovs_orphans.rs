//! Unused objects in Open vSwitch: ports and bridges with netpipe's mark and without a record, and
//! the ports of other tools whose containers are gone.

use std::collections::BTreeSet;

use crate::object::Pruned;
use crate::orphans::{Known, lock_unused, run, target_of};
use netpipe_attach::stray;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::ovs_bridge::links_of;
use netpipe_host::bridge::ovs_owner::PortOwner;
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::record::{auto_bridge, mark};
use netpipe_spec::{IfName, OvsdbRemote, shown};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, Bridge, Client, Port};

/// Goes through the switches of this host: the one that is found, and those of records.
pub fn collect(ctx: &Context, force: bool, pruned: &mut Pruned) -> Result<()> {
    let records = ctx.registry()?.attachments()?.records;
    let known = records.into_iter().filter_map(|record| record.ovs_db);
    let mut databases: BTreeSet<OvsdbRemote> = known.collect();
    databases.extend(ctx.has_switch().then(|| ctx.ovs_db()));
    for db in databases {
        ctx.interrupt.check()?;
        if let Err(error) = switch(ctx, &db, force, pruned) {
            pruned.errors.push(error);
        }
    }
    Ok(())
}

fn switch(ctx: &Context, db: &OvsdbRemote, force: bool, pruned: &mut Pruned) -> Result<()> {
    let bridges = ovsdb::bridges(&mut Client::connect(db, &ctx.interrupt)?)?;
    let mut netlink = ctx.host_netlink()?;
    let links = links_of(&mut netlink)?;
    let store = ctx.store_id()?;
    let known = Known::read(ctx, store)?;
    let own = mark(Some(store), &format!("{}/", ctx.host));
    for bridge in &bridges {
        for port in bridge.others() {
            ctx.interrupt.check()?;
            let (Some(alias), Ok(name)) = (port.mark(), port.name.parse::<IfName>()) else {
                tell(ctx, bridge, port, links.contains(&port.name));
                continue;
            };
            if !alias.starts_with(&own) || known.has(&name, alias) {
                continue;
            }
            let link = netpipe_context::links::find(&mut netlink, &name)?;
            if !force && link.as_ref().is_some_and(stray::is_plugged) {
                continue;
            }
            let owner = alias.strip_prefix(&own).unwrap_or_default();
            let removed = target_of(&name, alias, owner).and_then(|target| {
                let _target = ctx.lock_target(&target)?;
                remove_port(ctx, &mut netlink, db, bridge, (&name, alias))
            });
            let of = shown(&bridge.name);
            let what = format!("port {name} of {of}: removed, it has no record");
            pruned.note(what, removed);
        }
        if let (Some(alias), Ok(name)) = (bridge.mark(), bridge.name.parse::<IfName>())
            && alias == auto_bridge(Some(store))
        {
            let removed = remove_bridge(ctx, &mut netlink, db, (&name, alias));
            let what = format!("bridge {name} of Open vSwitch: removed, nothing uses it");
            pruned.note(what, removed);
        }
    }
    Ok(())
}

/// Says of a port that another tool left behind whose it is: netpipe deletes only its own.
fn tell(ctx: &Context, bridge: &Bridge, port: &Port, is_there: bool) {
    let owner = PortOwner::of(port);
    if owner.tool().is_some() && port.is_link() && !is_there {
        let (name, bridge) = (shown(&port.name), shown(&bridge.name));
        ctx.warn(format!(
            "port `{name}` of `{bridge}` is left over ({owner}): remove it with \
             `ovs-vsctl del-port {name}`"
        ));
    }
}

/// Deletes the port of an attachment that has no record; whether it did. The lock of its
/// target is held.
fn remove_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
    bridge: &Bridge,
    (name, alias): (&IfName, &str),
) -> Result<bool> {
    let _bridge = ctx.lock_bridge(&bridge.name.parse()?)?;
    if Known::read(ctx, ctx.store_id()?)?.has(name, alias) {
        return Ok(false);
    }
    let step = OvsStep::DelPort {
        db: db.clone(),
        name: name.clone(),
        mark: alias.to_owned(),
    };
    run(ctx, netlink, Step::Ovs(step)).map(|()| true)
}

/// Deletes a bridge that an attachment had made and none uses; whether it did.
fn remove_bridge(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
    (name, alias): (&IfName, &str),
) -> Result<bool> {
    let registry = ctx.registry()?;
    let Some(_lock) = lock_unused(ctx, name, || registry.link_is_used_on_machine(name))? else {
        return Ok(false);
    };
    let step = OvsStep::DelBridge {
        db: db.clone(),
        name: name.clone(),
        mark: alias.to_owned(),
        only_unused: true,
    };
    run(ctx, netlink, Step::Ovs(step))?;
    let facts = ovsdb::facts(&mut Client::connect(db, &ctx.interrupt)?, name.as_str())?;
    Ok::<_, Error>(facts.bridge.is_none())
}
