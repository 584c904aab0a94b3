//! The bridges of served networks, and a router's legs in their VLANs.

use std::collections::BTreeSet;

use super::desired::{DesiredRouter, RouterVlanLink};
use super::veth_pair;
use crate::change_plan::PlannedChange;
use crate::managed_network::NamedNetworkSpec;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::bridge::{linux_bridge, ovs_bridge, vlan_filtering};
use netpipe_lookup::attach_point::{self, AttachPoint, ExistingOrMissingBridge};
use netpipe_lookup::ovs::OvsBridge;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::link_kind::{self, bridge, ovs};
use netpipe_plan::router::names;
use netpipe_plan::{
    HostIpConfigStep, HostOrRouterNetns, NetnsSide, OvsStep, RouterStep, Step, VlanStep,
};
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_spec::{IfName, LinkKind, LinkSpec, PortVlanMode, PortVlans, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsPortConfig};
use netpipe_sys::{bridge_vlan, firewall};

/// The bridges that earlier changes of a plan will have made or prepared.
pub(crate) type AlreadyPlannedBridges = BTreeSet<IfName>;

/// A network's bridge, and the steps that make it or set it up. A missing one is made as for an attachment,
/// so it goes when it has no port and no address.
pub(crate) fn plan_bridge_setup(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
    prepared: &mut AlreadyPlannedBridges,
) -> Result<(AttachPoint, Vec<Step>)> {
    let kind = if ovs_bridge::name_refers_to_ovs(ctx, name)? {
        LinkKind::Ovs
    } else {
        LinkKind::Bridge
    };
    let spec = LinkSpec {
        kind: Some(kind),
        name: name.clone(),
    };
    let found =
        attach_point::resolve_from_link_spec(host, &spec, None, &ctx.ovs_connect_options())?;
    let store = Some(ctx.store_id()?);
    let accept_ra = linux_bridge::read_default_accept_ra;
    let is_down = found.host_link().is_some_and(|link| !link.up);
    let steps = match &found {
        _ if !prepared.insert(name.clone()) => Vec::new(),
        AttachPoint::Bridge(ExistingOrMissingBridge::Missing(_)) => {
            bridge::create_bridge_steps(name, store, &ctx.host, None, accept_ra().as_deref())
        }
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link))
            if bridge::is_half_created(link, store) =>
        {
            bridge::finish_creation_steps(link, store, accept_ra().as_deref())?
        }
        AttachPoint::Ovs(switch) if switch.found.is_none() => {
            let mac = bridge::derive_bridge_mac(&ctx.host, name);
            ovs::create_bridge_steps(switch, store, mac, None, accept_ra().as_deref())
        }
        _ => Vec::from_iter(is_down.then(|| Step::new_link_up(NetnsSide::Host, name))),
    };
    Ok((found, steps))
}

/// The change that a leg needs, and whether its pair is made anew.
pub(crate) fn plan_veth_into_bridge_vlan(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    leg: &RouterVlanLink,
    prepared: &mut AlreadyPlannedBridges,
) -> (Option<PlannedChange>, bool) {
    let mut is_new = true;
    let mut work = || {
        let (found, mut steps) = plan_bridge_setup(ctx, host, &leg.bridge, prepared)?;
        let end = veth_pair::plan_veth_pair(
            host,
            router,
            router_state,
            &leg.pair,
            link_kind::choose_link_mtu(&found, None),
        )?;
        is_new = end.link.is_none();
        let (before, after) = match &found {
            AttachPoint::Ovs(switch) => (
                Vec::new(),
                add_veth_to_ovs_vlan_steps(ctx, router, leg, switch, is_new)?,
            ),
            _ => linux_bridge_port_steps(host, leg, &found, end.link.as_ref())?,
        };
        steps.extend(before.into_iter().chain(end.steps).chain(after));
        // Last, so that no frame passes in another VLAN.
        if end.link.is_none_or(|link| !link.up) {
            steps.push(Step::new_link_up(NetnsSide::Host, &leg.pair.outside));
        }
        Ok(steps)
    };
    let steps: Result<Vec<Step>> = work();
    let network = &leg.network;
    let bridge = &leg.bridge;
    let vlan = leg.vlan;
    let line = match &steps {
        Ok(steps) if steps.iter().all(|step| matches!(step, Step::AddRules(_))) => {
            format!("a firewall rule of bridge `{bridge}` is missing")
        }
        _ => format!("the gateway of network `{network}` is not in VLAN {vlan} of `{bridge}`"),
    };
    let change = PlannedChange::for_network(network, line, steps);
    let is_new = is_new && change.is_some();
    (change, is_new)
}

/// The steps before the pair is made, and those after it.
fn linux_bridge_port_steps(
    host: &mut NetlinkSocket,
    leg: &RouterVlanLink,
    found: &AttachPoint,
    end: Option<&Link>,
) -> Result<(Vec<Step>, Vec<Step>)> {
    let name = &leg.bridge;
    let port = &leg.pair.outside;
    let link = found.host_link();
    let mut before = Vec::new();
    let mut after = Vec::new();
    if !link.is_some_and(|link| link.vlan_filtering) {
        vlan_filtering::check_can_enable(host, found, false).map_err(|error| {
            if link.is_some_and(bridge::is_created_by_netpipe) {
                return error;
            }
            let command = format!("ip link set {name} type bridge vlan_filtering 1");
            error.replace_hints(format!("turn it on: {command}"))
        })?;
        before.push(Step::Vlan(VlanStep::new_enable_filtering(name)));
    }
    let rules = firewall::missing_bridge_accept_rules(
        name.as_str(),
        link.map(|link| link.nf_call).unwrap_or_default(),
    )?;
    before.extend((!rules.is_empty()).then_some(Step::AddRules(rules)));
    let plugged =
        end.filter(|end| end.master.is_some() && end.master == link.map(|link| link.index));
    let now = match plugged {
        Some(end) => bridge_vlan::get_port_vlans(host, end.index)
            .or_fail_with(|| format!("cannot read the VLANs of `{port}`"))?,
        None => {
            if let Some(end) = end.filter(|end| end.up) {
                // A new port is in the default VLAN at first.
                let down = |up| {
                    Step::Lan(HostIpConfigStep::SetAdmin {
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
            PortVlans::from_default_pvid(link.map_or(VlanId::new(1), |link| link.default_pvid))
        }
    };
    let wanted = PortVlans::for_access_port(leg.vlan);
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

fn add_veth_to_ovs_vlan_steps(
    ctx: &Context,
    router: &DesiredRouter,
    leg: &RouterVlanLink,
    switch: &OvsBridge,
    is_new: bool,
) -> Result<Vec<Step>> {
    let name = &leg.pair.outside;
    let vlan = Some(PortVlanMode::Access(leg.vlan));
    let there = ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?;
    let is_right = |(bridge, port): &(String, ovsdb::OvsPortRow)| {
        bridge == leg.bridge.as_str() && port.matches_vlan_config(vlan.as_ref())
    };
    if !is_new && there.as_ref().is_some_and(is_right) {
        return Ok(Vec::new());
    }
    let mut steps = Vec::new();
    if switch.is_userspace() {
        let step = RouterStep::WholeChecksums(leg.pair.inside.clone());
        steps.push(HostOrRouterNetns::Router(router.netns.clone()).wrap_step(step));
    }
    steps.extend(there.map(|_| delete_ovs_port_step(ctx, name, &router.mark)));
    let port = OvsPortConfig {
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

fn delete_ovs_port_step(ctx: &Context, name: &IfName, mark: &str) -> Step {
    Step::Ovs(OvsStep::DelPort {
        db: ctx.ovsdb_address(),
        name: name.clone(),
        mark: mark.to_owned(),
    })
}

/// The step that takes a leg out of Open vSwitch, if it is in there. Its row outlasts the link.
pub(crate) fn plan_ovs_port_removal(ctx: &Context, name: &IfName, mark: &str) -> Option<Step> {
    let mut client = ctx.has_ovs().then(|| ctx.connect_ovsdb().ok())??;
    let (_, port) = ovsdb::find_port_and_bridge(&mut client, name.as_str()).ok()??;
    (port.owner_mark() == Some(mark)).then(|| delete_ovs_port_step(ctx, name, mark))
}

/// The legs of networks that are gone.
pub(crate) fn vlan_veth_names_of_networks(
    gone: &[NamedNetworkSpec],
) -> impl Iterator<Item = IfName> {
    let bridged = gone.iter().filter(|(_, spec)| spec.vlan.is_some());
    bridged.map(|(name, _)| names::vlan_link_ifname(name))
}

/// Removes the bridges that were there only for networks that are gone.
pub(crate) fn delete_unused_bridges(ctx: &Context, gone: &[NamedNetworkSpec]) -> Result<()> {
    let bridges: BTreeSet<_> = gone
        .iter()
        .filter_map(|(_, spec)| spec.bridge.as_ref())
        .collect();
    for name in bridges {
        let mut host = ctx.open_host_netlink()?;
        let steps = plan_unused_bridge_deletion(ctx, &mut host, name)?;
        Executor::new(&mut host, None, &ctx.interrupt).run_steps(&steps)?;
    }
    Ok(())
}

/// The steps that remove a bridge's firewall rules if nothing needs them, and the bridge if it was made for
/// its users and is unused by then.
pub(crate) fn plan_unused_bridge_deletion(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let Some(link) = links::find(host, name)? else {
        return Ok(steps);
    };
    if ctx.is_link_used(name)? || linux_bridge::has_attachment_ports(host, name.as_str())? {
        return Ok(steps);
    }
    let name = name.clone();
    let mark = auto_bridge_owner_mark(Some(ctx.store_id()?));
    if link.is_bridge() {
        let rules = firewall::list_own_bridge_accept_rules(Some(name.as_str()))?;
        steps.extend((!rules.is_empty()).then_some(Step::DelRules(rules)));
        let mac = Some(bridge::derive_bridge_mac(&ctx.host, &name));
        steps.push(Step::DelUnusedBridge { name, mac, mark });
    } else if ovs_bridge::name_refers_to_ovs(ctx, &name)? {
        let db = ctx.ovsdb_address();
        let only_unused = true;
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db,
            name,
            mark,
            only_unused,
        }));
    }
    Ok(steps)
}
