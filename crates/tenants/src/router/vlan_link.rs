//! Plans the bridges of managed networks, and the veth pairs that connect a router to their VLANs.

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

/// The bridges that earlier changes of the same plan already create or set up.
pub(crate) type AlreadyPlannedBridges = BTreeSet<IfName>;

/// Returns a network's bridge, and the steps that create it or bring it up, unless the bridge is
/// already in `planned_bridges`. A missing bridge is created as an automatic bridge, as for an
/// attachment, so it is removed once it has no port and no address.
pub(crate) fn plan_bridge_setup(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
    planned_bridges: &mut AlreadyPlannedBridges,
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
    let attach_point =
        attach_point::resolve_from_link_spec(host, &spec, None, &ctx.ovs_connect_options())?;

    let store = Some(ctx.store_id()?);
    let is_first_use = planned_bridges.insert(name.clone());
    if !is_first_use {
        return Ok((attach_point, Vec::new()));
    }

    let accept_ra = linux_bridge::read_default_accept_ra;
    let is_down = attach_point.host_link().is_some_and(|link| !link.up);
    let steps = match &attach_point {
        AttachPoint::Bridge(ExistingOrMissingBridge::Missing(_)) => {
            bridge::create_bridge_steps(name, store, &ctx.host, None, accept_ra().as_deref())
        }
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link))
            if bridge::is_half_created(link, store) =>
        {
            bridge::finish_creation_steps(link, store, accept_ra().as_deref())?
        }
        AttachPoint::Ovs(switch) if switch.row.is_none() => {
            let mac = bridge::derive_bridge_mac(&ctx.host, name);
            ovs::create_bridge_steps(switch, store, mac, None, accept_ra().as_deref())
        }
        _ if is_down => vec![Step::new_link_up(NetnsSide::Host, name)],
        _ => Vec::new(),
    };
    Ok((attach_point, steps))
}

/// Plans the veth pair that connects a router to a bridge's VLAN. Also returns a flag that is true
/// if the pair will be created or recreated, or if planning failed before the pair was examined.
pub(crate) fn plan_veth_into_bridge_vlan(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    vlan_link: &RouterVlanLink,
    planned_bridges: &mut AlreadyPlannedBridges,
) -> (Option<PlannedChange>, bool) {
    let mut is_new = true;
    let mut plan_steps = || {
        let (attach_point, mut steps) =
            plan_bridge_setup(ctx, host, &vlan_link.bridge, planned_bridges)?;
        let host_end = veth_pair::plan_veth_pair(
            host,
            router,
            router_state,
            &vlan_link.pair,
            link_kind::choose_link_mtu(&attach_point, None),
        )?;
        is_new = host_end.link.is_none();

        let (steps_before, steps_after) = match &attach_point {
            AttachPoint::Ovs(switch) => (
                Vec::new(),
                add_veth_to_ovs_vlan_steps(ctx, router, vlan_link, switch, is_new)?,
            ),
            _ => linux_bridge_port_steps(host, vlan_link, &attach_point, host_end.link.as_ref())?,
        };
        steps.extend(
            steps_before
                .into_iter()
                .chain(host_end.steps)
                .chain(steps_after),
        );
        // Bring the link up last, so that no frame passes while the port is in another VLAN.
        if host_end.link.is_none_or(|link| !link.up) {
            steps.push(Step::new_link_up(NetnsSide::Host, &vlan_link.pair.outside));
        }
        Ok(steps)
    };

    let steps: Result<Vec<Step>> = plan_steps();
    let network = &vlan_link.network;
    let bridge = &vlan_link.bridge;
    let vlan = vlan_link.vlan;
    let description = match &steps {
        Ok(steps) if steps.iter().all(|step| matches!(step, Step::AddRules(_))) => {
            format!("a firewall rule of bridge `{bridge}` is missing")
        }
        _ => format!("the gateway of network `{network}` is not in VLAN {vlan} of `{bridge}`"),
    };

    let change = PlannedChange::for_network(network, description, steps);
    let is_new = is_new && change.is_some();
    (change, is_new)
}

/// Returns the steps that put the host end of a router's VLAN link into a Linux bridge: those to
/// run before the veth pair is created, and those to run after.
fn linux_bridge_port_steps(
    host: &mut NetlinkSocket,
    vlan_link: &RouterVlanLink,
    attach_point: &AttachPoint,
    host_end: Option<&Link>,
) -> Result<(Vec<Step>, Vec<Step>)> {
    let name = &vlan_link.bridge;
    let port = &vlan_link.pair.outside;
    let link = attach_point.host_link();
    let mut steps_before = Vec::new();
    let mut steps_after = Vec::new();

    // Prepare the bridge: VLAN filtering, and the firewall's accept rules.
    if !link.is_some_and(|link| link.vlan_filtering) {
        vlan_filtering::check_can_enable(host, attach_point, false).map_err(|error| {
            if link.is_some_and(bridge::is_created_by_netpipe) {
                return error;
            }
            let command = format!("ip link set {name} type bridge vlan_filtering 1");
            error.replace_hints(format!("turn it on: {command}"))
        })?;
        steps_before.push(Step::Vlan(VlanStep::new_enable_filtering(name)));
    }

    let rules = firewall::missing_bridge_accept_rules(
        name.as_str(),
        link.map(|link| link.nf_call).unwrap_or_default(),
    )?;
    if !rules.is_empty() {
        steps_before.push(Step::AddRules(rules));
    }

    // Make the host end a port of the bridge, and set the port's VLANs.
    let attached_end = host_end.filter(|host_end| {
        host_end.master.is_some() && host_end.master == link.map(|link| link.index)
    });
    let mut was_up = false;
    let current_vlans = if let Some(host_end) = attached_end {
        bridge_vlan::get_port_vlans(host, host_end.index)
            .or_fail_with(|| format!("cannot read the VLANs of `{port}`"))?
    } else {
        was_up = host_end.is_some_and(|host_end| host_end.up);
        steps_after.push(Step::SetMaster {
            name: port.clone(),
            master: Some(name.clone()),
            before: None,
        });
        PortVlans::from_default_pvid(link.map_or(VlanId::new(1), |link| link.default_pvid))
    };

    let desired = PortVlans::for_access_port(vlan_link.vlan);
    if current_vlans != desired {
        steps_after.push(Step::Vlan(VlanStep::SetPortVlans {
            port: port.clone(),
            is_bridge_itself: false,
            desired,
            before: current_vlans,
        }));
    }

    // Keep the link down while it joins the bridge, because a new port starts in the default VLAN.
    if was_up {
        let set_up = |up| {
            Step::Lan(HostIpConfigStep::SetAdmin {
                name: port.clone(),
                up,
            })
        };
        steps_before.push(set_up(false));
        steps_after.push(set_up(true));
    }
    Ok((steps_before, steps_after))
}

fn add_veth_to_ovs_vlan_steps(
    ctx: &Context,
    router: &DesiredRouter,
    vlan_link: &RouterVlanLink,
    switch: &OvsBridge,
    is_new: bool,
) -> Result<Vec<Step>> {
    let name = &vlan_link.pair.outside;
    let vlan = Some(PortVlanMode::Access(vlan_link.vlan));
    let existing = ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?;
    let matches_config = |(bridge, port): &(String, ovsdb::OvsPortRow)| {
        bridge == vlan_link.bridge.as_str() && port.matches_vlan_config(vlan.as_ref())
    };
    if !is_new && existing.as_ref().is_some_and(matches_config) {
        return Ok(Vec::new());
    }

    let mut steps = Vec::new();
    if switch.is_userspace() {
        let step = RouterStep::DisableChecksumOffload(vlan_link.pair.inside.clone());
        steps.push(HostOrRouterNetns::Router(router.netns.clone()).wrap_step(step));
    }
    if existing.is_some() {
        steps.push(delete_ovs_port_step(ctx, name, &router.mark));
    }

    let port = OvsPortConfig {
        bridge: vlan_link.bridge.clone(),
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

/// Returns the step that removes a router's VLAN link from Open vSwitch, if it is a port there. The
/// port's database row outlives the link.
pub(crate) fn plan_ovs_port_removal(ctx: &Context, name: &IfName, mark: &str) -> Option<Step> {
    if !ctx.has_ovs() {
        return None;
    }

    let mut client = ctx.connect_ovsdb().ok()?;
    let (_, port) = ovsdb::find_port_and_bridge(&mut client, name.as_str()).ok()??;
    (port.owner_mark() == Some(mark)).then(|| delete_ovs_port_step(ctx, name, mark))
}

/// Returns the names of the routers' VLAN links for `removed_networks`.
pub(crate) fn vlan_veth_names_of_networks(
    removed_networks: &[NamedNetworkSpec],
) -> impl Iterator<Item = IfName> {
    removed_networks
        .iter()
        .filter(|(_, spec)| spec.vlan.is_some())
        .map(|(name, _)| names::vlan_link_ifname(name))
}

/// Deletes the automatic bridges that only `removed_networks` were using.
pub(crate) fn delete_unused_bridges(
    ctx: &Context,
    removed_networks: &[NamedNetworkSpec],
) -> Result<()> {
    let bridges: BTreeSet<_> = removed_networks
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

/// Returns the steps that delete a bridge's firewall rules, and the bridge itself if it was created
/// automatically and is unused when the steps run. Returns no steps while attachments use the
/// bridge.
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
        if !rules.is_empty() {
            steps.push(Step::DelRules(rules));
        }
        let mac = Some(bridge::derive_bridge_mac(&ctx.host, &name));
        steps.push(Step::DelUnusedBridge { name, mac, mark });
    } else if ovs_bridge::name_refers_to_ovs(ctx, &name)? {
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db: ctx.ovsdb_address(),
            name,
            mark,
            only_unused: true,
        }));
    }
    Ok(steps)
}
