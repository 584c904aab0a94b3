//! The bridges of served networks, and a router's legs in their VLANs.

use std::collections::BTreeSet;

use super::pair;
use super::wanted::{Leg, Router};
use crate::change::Change;
use crate::served::Named;
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::bridge::{filtering, host_bridge, ovs_bridge};
use netpipe_plan::kind::{self, bridge, ovs};
use netpipe_plan::router::names;
use netpipe_plan::{LanStep, OvsStep, RouterStep, Side, Step, VlanStep, Within};
use netpipe_registry::record::auto_bridge;
use netpipe_resolve::host::{self, AttachPoint, Bridge};
use netpipe_resolve::ovs::OvsBridge;
use netpipe_resolve::router::Contents;
use netpipe_spec::{IfName, LinkKind, LinkSpec, PortVlan, PortVlans, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, NewPort};
use netpipe_sys::{bridge_vlan, firewall};

/// The bridges that earlier changes of a plan will have made or prepared.
pub(crate) type Prepared = BTreeSet<IfName>;

/// A network's bridge, and the steps that make it or set it up. A missing one is made as for an attachment,
/// so it goes when it has no port and no address.
pub(crate) fn bridge(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
    prepared: &mut Prepared,
) -> Result<(AttachPoint, Vec<Step>)> {
    let kind = if ovs_bridge::is_meant(ctx, name)? {
        LinkKind::Ovs
    } else {
        LinkKind::Bridge
    };
    let spec = LinkSpec {
        kind: Some(kind),
        name: name.clone(),
    };
    let found = host::attach_point(host, &spec, None, &ctx.ovs())?;
    let (store, accept_ra) = (Some(ctx.store_id()?), host_bridge::accept_ra);
    let is_down = found.link().is_some_and(|link| !link.up);
    let steps = match &found {
        _ if !prepared.insert(name.clone()) => Vec::new(),
        AttachPoint::Bridge(Bridge::Missing(_)) => {
            bridge::make(name, store, &ctx.host, None, accept_ra().as_deref())
        }
        AttachPoint::Bridge(Bridge::Existing(link)) if bridge::is_unfinished(link, store) => {
            bridge::finish(link, store, accept_ra().as_deref())?
        }
        AttachPoint::Ovs(switch) if switch.found.is_none() => {
            let mac = bridge::pinned_mac(&ctx.host, name);
            ovs::make(switch, store, mac, None, accept_ra().as_deref())
        }
        _ => Vec::from_iter(is_down.then(|| Step::up(Side::Host, name))),
    };
    Ok((found, steps))
}

/// The change that a leg needs, and whether its pair is made anew.
pub(crate) fn plan(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &Router,
    there: &Contents,
    leg: &Leg,
    prepared: &mut Prepared,
) -> (Option<Change>, bool) {
    let mut is_new = true;
    let mut work = || {
        let (found, mut steps) = bridge(ctx, host, &leg.bridge, prepared)?;
        let end = pair::plan(host, router, there, &leg.pair, kind::mtu(&found, None))?;
        is_new = end.link.is_none();
        let (before, after) = match &found {
            AttachPoint::Ovs(switch) => (Vec::new(), in_switch(ctx, router, leg, switch, is_new)?),
            _ => in_bridge(host, leg, &found, end.link.as_ref())?,
        };
        steps.extend(before.into_iter().chain(end.steps).chain(after));
        // Last, so that no frame passes in another VLAN.
        if end.link.is_none_or(|link| !link.up) {
            steps.push(Step::up(Side::Host, &leg.pair.outside));
        }
        Ok(steps)
    };
    let steps: Result<Vec<Step>> = work();
    let (network, bridge, vlan) = (&leg.network, &leg.bridge, leg.vlan);
    let line = match &steps {
        Ok(steps) if steps.iter().all(|step| matches!(step, Step::AddRules(_))) => {
            format!("a firewall rule of bridge `{bridge}` is missing")
        }
        _ => format!("the gateway of network `{network}` is not in VLAN {vlan} of `{bridge}`"),
    };
    let change = Change::for_network(network, line, steps);
    let is_new = is_new && change.is_some();
    (change, is_new)
}

/// The steps before the pair is made, and those after it.
fn in_bridge(
    host: &mut NetlinkSocket,
    leg: &Leg,
    found: &AttachPoint,
    end: Option<&Link>,
) -> Result<(Vec<Step>, Vec<Step>)> {
    let (name, port, link) = (&leg.bridge, &leg.pair.outside, found.link());
    let (mut before, mut after) = (Vec::new(), Vec::new());
    if !link.is_some_and(|link| link.vlan_filtering) {
        filtering::check(host, found, false).map_err(|error| {
            if link.is_some_and(bridge::is_ours) {
                return error;
            }
            let command = format!("ip link set {name} type bridge vlan_filtering 1");
            error.hint_instead(format!("turn it on: {command}"))
        })?;
        before.push(Step::Vlan(VlanStep::filter(name)));
    }
    let rules = firewall::needed(
        name.as_str(),
        link.map(|link| link.nf_call).unwrap_or_default(),
    )?;
    before.extend((!rules.is_empty()).then_some(Step::AddRules(rules)));
    let plugged =
        end.filter(|end| end.master.is_some() && end.master == link.map(|link| link.index));
    let now = match plugged {
        Some(end) => bridge_vlan::get(host, end.index)
            .or_failed(|| format!("cannot read the VLANs of `{port}`"))?,
        None => {
            if let Some(end) = end.filter(|end| end.up) {
                // A new port is in the default VLAN at first.
                let down = |up| {
                    Step::Lan(LanStep::SetAdmin {
                        name: port.clone(),
                        up,
                    })
                };
                before.push(down(false));
                after.push(down(end.up));
            }
            let plug = Step::SetMaster {
                name: port.clone(),
                master: Some(name.clone()),
                before: None,
            };
            after.insert(0, plug);
            PortVlans::default_of(link.map_or(VlanId::new(1), |link| link.default_pvid))
        }
    };
    let wanted = PortVlans::access(leg.vlan);
    if now != wanted {
        let step = VlanStep::SetPortVlans {
            port: port.clone(),
            own: false,
            wanted,
            before: now,
        };
        after.insert(usize::from(plugged.is_none()), Step::Vlan(step));
    }
    Ok((before, after))
}

fn in_switch(
    ctx: &Context,
    router: &Router,
    leg: &Leg,
    switch: &OvsBridge,
    is_new: bool,
) -> Result<Vec<Step>> {
    let (name, vlan) = (&leg.pair.outside, Some(PortVlan::Access(leg.vlan)));
    let there = ovsdb::port_of(&mut ctx.switch()?, name.as_str())?;
    let is_right = |(bridge, port): &(String, ovsdb::Port)| {
        bridge == leg.bridge.as_str() && port.is_in(vlan.as_ref())
    };
    if !is_new && there.as_ref().is_some_and(is_right) {
        return Ok(Vec::new());
    }
    let mut steps = Vec::new();
    if switch.is_userspace() {
        let step = RouterStep::WholeChecksums(leg.pair.inside.clone());
        steps.push(Within::Router(router.netns.clone()).step(step));
    }
    steps.extend(there.map(|_| unplug(ctx, name, &router.mark)));
    let port = NewPort {
        bridge: leg.bridge.clone(),
        name: name.clone(),
        kind: None,
        options: [].into(),
        vlan,
        protected: false,
        mark: router.mark.clone(),
    };
    steps.push(Step::Ovs(OvsStep::AddPort {
        db: switch.db.clone(),
        port,
    }));
    Ok(steps)
}

fn unplug(ctx: &Context, name: &IfName, mark: &str) -> Step {
    Step::Ovs(OvsStep::DelPort {
        db: ctx.ovs_db(),
        name: name.clone(),
        mark: mark.to_owned(),
    })
}

/// The step that takes a leg out of Open vSwitch, if it is in there. Its row outlasts the link.
pub(crate) fn leave_switch(ctx: &Context, name: &IfName, mark: &str) -> Option<Step> {
    let mut client = ctx.has_switch().then(|| ctx.switch().ok())??;
    let (_, port) = ovsdb::port_of(&mut client, name.as_str()).ok()??;
    (port.mark() == Some(mark)).then(|| unplug(ctx, name, mark))
}

/// The legs of networks that are gone.
pub(crate) fn legs_of(gone: &[Named]) -> impl Iterator<Item = IfName> {
    let bridged = gone.iter().filter(|(_, spec)| spec.vlan.is_some());
    bridged.map(|(name, _)| names::leg(name))
}

/// Removes the bridges that were there only for networks that are gone.
pub(crate) fn leave_bridges(ctx: &Context, gone: &[Named]) -> Result<()> {
    let bridges: BTreeSet<_> = gone
        .iter()
        .filter_map(|(_, spec)| spec.bridge.as_ref())
        .collect();
    for name in bridges {
        let mut host = ctx.host_netlink()?;
        let steps = leave_bridge(ctx, &mut host, name)?;
        Executor::new(&mut host, None, &ctx.interrupt).run(&steps)?;
    }
    Ok(())
}

/// The steps that remove a bridge's firewall rules if nothing needs them, and the bridge if it was made for
/// its users and is unused by then.
pub(crate) fn leave_bridge(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let Some(link) = links::find(host, name)? else {
        return Ok(steps);
    };
    if ctx.is_link_used(name)? || host_bridge::has_attachments(host, name.as_str())? {
        return Ok(steps);
    }
    let (name, mark) = (name.clone(), auto_bridge(Some(ctx.store_id()?)));
    if link.is_bridge() {
        let rules = firewall::owned(Some(name.as_str()))?;
        steps.extend((!rules.is_empty()).then_some(Step::DelRules(rules)));
        let mac = Some(bridge::pinned_mac(&ctx.host, &name));
        steps.push(Step::DelUnusedBridge { name, mac, mark });
    } else if ovs_bridge::is_meant(ctx, &name)? {
        let (db, only_unused) = (ctx.ovs_db(), true);
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db,
            name,
            mark,
            only_unused,
        }));
    }
    Ok(steps)
}
