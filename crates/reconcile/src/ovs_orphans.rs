//! Unused objects in Open vSwitch: ports and bridges with netpipe's mark and without a record, and
//! the ports of other tools whose containers are gone.

use std::collections::BTreeSet;

use crate::object::Pruned;
use crate::orphans::{Known, MarkedLink, run};
use netpipe_attach::stray;
use netpipe_base::Result;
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
            let owner = alias.strip_prefix(&own);
            let Some(owner) = owner.filter(|_| !known.has(&name, alias)) else {
                continue;
            };
            let link = netpipe_context::links::find(&mut netlink, &name)?;
            if !force && link.as_ref().is_some_and(stray::is_plugged) {
                continue;
            }
            let port = MarkedLink::new(ctx, &name, alias);
            let removed = remove_port(&port, owner, &mut netlink, db, bridge);
            let of = shown(&bridge.name);
            let what = format!("port {name} of {of}: removed, it has no record");
            pruned.note(what, removed);
        }
        if let (Some(alias), Ok(name)) = (bridge.mark(), bridge.name.parse::<IfName>())
            && alias == auto_bridge(Some(store))
        {
            let removed = remove_bridge(&MarkedLink::new(ctx, &name, alias), &mut netlink, db);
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

/// Deletes the port of an attachment that has no record. Returns whether it did.
fn remove_port(
    port: &MarkedLink<'_>,
    owner: &str,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
    bridge: &Bridge,
) -> Result<bool> {
    let _target = port.lock_target(owner)?;
    let _bridge = port.ctx.lock_bridge(&bridge.name.parse()?)?;
    if port.is_recorded()? {
        return Ok(false);
    }
    let (db, name, mark) = (db.clone(), port.name.clone(), port.mark.to_owned());
    let step = Step::Ovs(OvsStep::DelPort { db, name, mark });
    run(port.ctx, netlink, step).map(|()| true)
}

/// Deletes an unused bridge that an attachment created. Returns whether it did.
fn remove_bridge(
    bridge: &MarkedLink<'_>,
    netlink: &mut NetlinkSocket,
    db: &OvsdbRemote,
) -> Result<bool> {
    let MarkedLink { ctx, name, mark } = *bridge;
    let Some(_lock) = bridge.lock_unused()? else {
        return Ok(false);
    };
    let step = OvsStep::DelBridge {
        db: db.clone(),
        name: name.clone(),
        mark: mark.to_owned(),
        only_unused: true,
    };
    run(ctx, netlink, Step::Ovs(step))?;
    let facts = ovsdb::facts(&mut Client::connect(db, &ctx.interrupt)?, name.as_str())?;
    Ok(facts.bridge.is_none())
}
