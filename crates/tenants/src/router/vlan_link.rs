//! Connects a tenant's router to a VLAN of a Linux or Open vSwitch bridge, and creates and deletes
//! the bridges that networks need.

use std::collections::BTreeSet;

use super::desired::{DesiredRouter, RouterVlanLink};
use super::{gateway_pin, veth_pair};
use crate::change_plan::PlannedChange;
use crate::managed_network::NamedNetworkSpec;
use netpipe_base::{Result, ResultExt as _, command};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::bridge::{linux_bridge, ovs_bridge, vlan_filtering};
use netpipe_host::bridge::{mtu_limits, mtu_refit};
use netpipe_host::ovs_port_owner::is_netpipe_bridge;
use netpipe_host::ownership;
use netpipe_lookup::attach_point::{self, AttachPoint, RequestedBridge};
use netpipe_lookup::ovs::OvsBridge;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::link_kind::{bridge, ovs};
use netpipe_plan::mtu::DEFAULT_MTU;
use netpipe_plan::router::NetnsConfigObject;
use netpipe_plan::router::names;
use netpipe_plan::{
    HostIpConfigStep, NetnsSide, OvsStep, RouterStep, RouterStepNetns, Step, VlanStep,
};
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_spec::{IfName, LinkKind, LinkSpec, PortVlanMode, PortVlans, VlanId};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsPortConfig};
use netpipe_sys::{bridge_vlan, firewall};

/// The bridges that earlier changes of the same plan already create or set up.
pub(crate) type AlreadyPlannedBridges = BTreeSet<IfName>;

/// Returns a network's bridge, and the steps that create it or bring it up, unless the bridge is
/// already in `planned_bridges`.
///
/// A missing bridge is created as an automatic bridge, as for an attachment, so it is removed once
/// it has no port and no address. Fails while a foreign bridge is missing or down.
pub(crate) fn plan_bridge_setup(
    ctx: &Context,
    host: &mut NetlinkSocket,
    name: &IfName,
    planned_bridges: &mut AlreadyPlannedBridges,
) -> Result<(AttachPoint, Vec<Step>)> {
    let kind =
        if ovs_bridge::name_refers_to_ovs(ctx, name)? { LinkKind::Ovs } else { LinkKind::Bridge };
    let spec = LinkSpec { kind: Some(kind), name: name.clone() };
    // `None` means that there is no earlier lookup of the link to reuse.
    let attach_point =
        attach_point::resolve_from_link_spec(host, &spec, None, &ctx.ovs_connect_options())?;

    ownership::save_link_owners_or_reject_if_awaited(ctx, &attach_point)?;
    if let AttachPoint::Bridge(RequestedBridge::Existing(link)) = &attach_point
        && let Some(awaited) = ownership::find_awaited_link_if_foreign_and_down(ctx, link)?
    {
        return Err(awaited.to_error());
    }

    let store = Some(ctx.store_id()?);
    // Several networks may share a bridge. Only the first of them gets the steps.
    let is_first_use = planned_bridges.insert(name.clone());
    if !is_first_use {
        return Ok((attach_point, Vec::new()));
    }

    // `accept_ra` reads the value of that sysctl with which a new link starts. The `None` passed to
    // both `create_bridge_steps` means that no particular MTU is requested.
    let accept_ra = linux_bridge::read_default_accept_ra;
    let is_down = attach_point.host_link().is_some_and(|link| !link.up);
    let steps = match &attach_point {
        AttachPoint::Bridge(RequestedBridge::Missing(_)) => {
            bridge::create_bridge_steps(name, store, &ctx.host, None, accept_ra().as_deref())
        }
        // A command was killed after it had created the bridge, but before it set the owner mark.
        AttachPoint::Bridge(RequestedBridge::Existing(link))
            if bridge::is_half_created(link, store) =>
        {
            bridge::plan_finishing_half_created_bridge(link, store, accept_ra().as_deref())?
        }
        // An Open vSwitch bridge without a row in the database does not exist yet.
        AttachPoint::Ovs(switch) if switch.row.is_none() => {
            let mac = bridge::derive_bridge_mac(&ctx.host, name);
            ovs::create_bridge_steps(switch, store, mac, None, accept_ra().as_deref())
        }
        // Open vSwitch forwards without the bridge's own link, which is the administrator's.
        AttachPoint::Ovs(switch) if !switch.row.as_ref().is_some_and(is_netpipe_bridge) => {
            Vec::new()
        }
        _ if is_down => vec![Step::build_link_up_step(NetnsSide::Host, name)],
        _ => Vec::new(),
    };
    Ok((attach_point, steps))
}

/// Plans the veth pair that connects a router to a bridge's VLAN. The change is `None` if nothing
/// needs to be done.
///
/// The returned flag is true if the pair will be created or recreated, or if planning failed before
/// the pair was examined. The caller then treats the router's end as having no settings.
pub(crate) fn plan_veth_into_bridge_vlan(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    vlan_link: &RouterVlanLink,
    planned_bridges: &mut AlreadyPlannedBridges,
) -> (Option<PlannedChange>, bool) {
    let mut is_new_pair = true;
    let steps = plan_vlan_link_steps(
        ctx,
        host,
        router,
        router_state,
        vlan_link,
        planned_bridges,
        &mut is_new_pair,
    );

    let network = &vlan_link.network;
    let bridge = &vlan_link.bridge;
    let vlan = vlan_link.vlan;
    // If the only steps add firewall rules, the link itself is fine, so report the rules instead.
    let description = match &steps {
        Ok(steps) if steps.iter().all(|step| matches!(step, Step::AddRules(_))) => {
            format!("a firewall rule of bridge `{bridge}` is missing")
        }
        Ok(steps) if steps.iter().all(gateway_pin::is_gateway_mac_step) => {
            format!(
                "`{bridge}` may send the traffic of network `{network}` to another host's router"
            )
        }
        Ok(steps) if matches!(steps[..], [Step::SetMtu { .. }, _]) => {
            format!("the MTU of the gateway of network `{network}` does not suit `{bridge}`")
        }
        _ => format!("the gateway of network `{network}` is not in VLAN {vlan} of `{bridge}`"),
    };

    let change = PlannedChange::for_network(network, description, steps);
    let is_new_pair = is_new_pair && change.is_some();
    (change, is_new_pair)
}

/// Returns the steps that set up the bridge, the veth pair and its VLAN. Once the pair has been
/// examined, sets `is_new_pair` to whether it will be created, even if planning then fails.
fn plan_vlan_link_steps(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    vlan_link: &RouterVlanLink,
    planned_bridges: &mut AlreadyPlannedBridges,
    is_new_pair: &mut bool,
) -> Result<Vec<Step>> {
    let (attach_point, mut steps) =
        plan_bridge_setup(ctx, host, &vlan_link.bridge, planned_bridges)?;
    let host_end =
        plan_veth_pair_with_bridge_mtu(ctx, host, router, router_state, vlan_link, &attach_point)?;
    *is_new_pair = host_end.link.is_none();

    if let AttachPoint::Ovs(switch) = &attach_point {
        steps.extend(host_end.steps);
        steps.extend(plan_adding_veth_to_ovs_vlan(ctx, router, vlan_link, switch, *is_new_pair)?);
    } else {
        steps.extend(plan_bridge_vlan_filtering(host, &vlan_link.bridge, &attach_point)?);
        let port_steps = plan_adding_veth_to_bridge_vlan(
            host,
            vlan_link,
            attach_point.host_link(),
            host_end.link.as_ref(),
        )?;
        steps.extend(port_steps.before_creation);
        steps.extend(host_end.steps);
        steps.extend(port_steps.after_creation);
    }

    let changes_port =
        |step: &Step| !matches!(step, Step::AddRules(_) | Step::SetMtu { .. } | Step::Router(..));
    let settled_port = host_end.link.as_ref().filter(|_| !steps.iter().any(changes_port));
    steps.extend(gateway_pin::plan_pinning_gateway_mac_to_port(
        ctx,
        host,
        vlan_link,
        &attach_point,
        settled_port,
    )?);
    steps.extend(gateway_pin::plan_setting_shared_gateway_mac(
        ctx,
        router,
        router_state,
        vlan_link,
        *is_new_pair,
    ));

    // Bring the link up last, so that no frame passes while the port is in another VLAN.
    if host_end.link.is_none_or(|link| !link.up) {
        steps.push(Step::build_link_up_step(NetnsSide::Host, &vlan_link.pair.outside));
    }
    Ok(steps)
}

/// Plans the veth pair with MTUs that suit the bridge, and do not resize it.
fn plan_veth_pair_with_bridge_mtu(
    ctx: &Context,
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    vlan_link: &RouterVlanLink,
    attach_point: &AttachPoint,
) -> Result<veth_pair::HostVethEndPlan> {
    let pair = &vlan_link.pair;
    let mut plan = veth_pair::plan_veth_pair(host, router, router_state, pair, DEFAULT_MTU)?;
    let port = plan.link.clone();
    let mut router_links = router_state.links.values();
    let inside = router_links.find(|link| link.name == pair.inside.as_str());
    let inside_mtu = inside.map(|link| link.mtu);
    // A network's MTU, also a former one, shows in a router's end that differs from the bridge.
    let bridge_mtu = attach_point.host_link().map(|link| link.mtu);
    let may_need_other_mtu = inside_mtu != vlan_link.mtu.map(|mtu| mtu.0).or(bridge_mtu);
    let limits = match &port {
        Some(_) if may_need_other_mtu && bridge_mtu.is_some() => {
            Some(mtu_limits::read_for_recreated_link(ctx, host, attach_point)?)
        }
        Some(port) => mtu_refit::read_limits_if_port_may_resize(ctx, host, attach_point, port)?,
        None => Some(mtu_limits::read_for_new_link(ctx, host, attach_point)?),
    };
    let Some(limits) = limits else {
        return Ok(plan);
    };

    let mtus = limits.router_link_mtus(vlan_link.mtu);
    match port {
        Some(port) if port.mtu == mtus.port && inside_mtu == Some(mtus.link) => return Ok(plan),
        Some(port) => {
            plan.steps.push(Step::build_set_mtu_step(
                NetnsSide::Host,
                &pair.outside,
                mtus.port,
                port.mtu,
            ));
        }
        None => {
            plan = veth_pair::plan_veth_pair(host, router, router_state, pair, mtus.port)?;
            if mtus.link == mtus.port {
                return Ok(plan);
            }
        }
    }
    let inside_mtu = RouterStep::Add(NetnsConfigObject::Mtu(pair.inside.clone(), mtus.link));
    plan.steps
        .push(RouterStepNetns::Router(router.netns.clone()).wrap_as_step_in_netns(inside_mtu));
    Ok(plan)
}

/// Returns the steps that give the Linux bridge `name` VLAN filtering and its firewall rules.
fn plan_bridge_vlan_filtering(
    host: &mut NetlinkSocket,
    name: &IfName,
    attach_point: &AttachPoint,
) -> Result<Vec<Step>> {
    let existing = attach_point.host_link();
    let mut steps = Vec::new();
    // No `--vlan-filtering` is passed here, so for a bridge that netpipe did not create, the hint
    // shows how to turn filtering on by hand.
    if !existing.is_some_and(|link| link.vlan_filtering) {
        // The hint below must not advise what would cut the host off.
        netpipe_host::bridge::host_paths::check_vlan_filtering(host, name, &[])?;
        let has_filtering_option = false;
        vlan_filtering::check_can_enable(host, attach_point, has_filtering_option).map_err(
            |error| {
                if existing.is_some_and(bridge::is_created_by_netpipe) {
                    return error;
                }
                let command =
                    command!("ip link set", name, "type bridge vlan_filtering 1").to_string();
                error.replace_hints(format!("turn it on: {command}"))
            },
        )?;
        steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(name)));
    }

    // `nf_call` says whether the bridge passes its frames to iptables.
    let nf_call = existing.map_or_default(|link| link.nf_call);
    let rules = firewall::missing_bridge_accept_rules(name.as_str(), nf_call)?;
    if !rules.is_empty() {
        steps.push(Step::AddRules(rules));
    }
    Ok(steps)
}

#[derive(Default)]
struct PortSteps {
    before_creation: Vec<Step>,
    after_creation: Vec<Step>,
}

/// Returns the steps that make the host end of a router's VLAN link a port of a Linux bridge, in
/// the right VLAN. `bridge_link` and `host_end` are `None` if they do not exist yet.
fn plan_adding_veth_to_bridge_vlan(
    host: &mut NetlinkSocket,
    vlan_link: &RouterVlanLink,
    bridge_link: Option<&Link>,
    host_end: Option<&Link>,
) -> Result<PortSteps> {
    let port = &vlan_link.pair.outside;
    let mut steps = PortSteps::default();
    // If the link is a port of the right bridge already, at most its VLANs are wrong.
    if let Some(host_end) = host_end
        && bridge_link.is_some_and(|link| host_end.master == Some(link.index))
    {
        let current_vlans = bridge_vlan::get_port_vlans(host, host_end.index)
            .or_fail_with(|| format!("cannot read the VLANs of `{port}`"))?;
        steps.after_creation.extend(plan_setting_port_access_vlan(vlan_link, current_vlans));
        return Ok(steps);
    }

    // The link joins the bridge, and so starts in the bridge's default VLAN, which is 1 for a new
    // bridge. Move it from there.
    steps.after_creation.push(Step::SetMaster {
        name: port.clone(),
        master: Some(vlan_link.bridge.clone()),
        before: None,
    });
    let default_vlan = bridge_link.map_or(VlanId::new(1), |link| link.default_pvid);
    let initial_vlans = PortVlans::from_default_pvid(default_vlan);
    steps.after_creation.extend(plan_setting_port_access_vlan(vlan_link, initial_vlans));

    // Keep the link down while it joins the bridge, because a new port starts in the default VLAN.
    if host_end.is_some_and(|host_end| host_end.up) {
        let set_up = |up| Step::Lan(HostIpConfigStep::SetAdmin { name: port.clone(), up });
        steps.before_creation.push(set_up(false));
        steps.after_creation.push(set_up(true));
    }
    Ok(steps)
}

fn plan_setting_port_access_vlan(vlan_link: &RouterVlanLink, current: PortVlans) -> Option<Step> {
    let desired = PortVlans::for_access_port(vlan_link.vlan);
    if current == desired {
        return None;
    }
    Some(Step::Vlan(VlanStep::SetPortVlans {
        port: vlan_link.pair.outside.clone(),
        is_bridge_itself: false,
        desired,
        before: current,
    }))
}

/// Returns the steps that make the link's host end a port of an Open vSwitch bridge, in the right
/// VLAN. A port with other settings, or whose link is recreated, is deleted and added again.
fn plan_adding_veth_to_ovs_vlan(
    ctx: &Context,
    router: &DesiredRouter,
    vlan_link: &RouterVlanLink,
    switch: &OvsBridge,
    is_new_pair: bool,
) -> Result<Vec<Step>> {
    let name = &vlan_link.pair.outside;
    let vlan = Some(PortVlanMode::Access(vlan_link.vlan));
    let existing_port = ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?;
    let matches_config = |(bridge, port): &(String, ovsdb::OvsPortRow)| {
        bridge == vlan_link.bridge.as_str() && port.matches_vlan_config(vlan.as_ref())
    };
    if !is_new_pair && existing_port.as_ref().is_some_and(matches_config) {
        return Ok(Vec::new());
    }

    let mut steps = Vec::new();
    // Turn off checksum offload for Open vSwitch's userspace datapath. That datapath reads frames
    // as they are, so a checksum that is left to hardware would never be filled in.
    if switch.is_userspace() {
        let step = RouterStep::DisableChecksumOffload(vlan_link.pair.inside.clone());
        steps.push(RouterStepNetns::Router(router.netns.clone()).wrap_as_step_in_netns(step));
    }
    if existing_port.is_some() {
        steps.push(build_ovs_port_deletion_step(ctx, name, &router.mark));
    }

    // `kind: None` adds an existing link of the host. A `protected` port would be isolated from
    // other such ports.
    let port = OvsPortConfig {
        bridge: vlan_link.bridge.clone(),
        name: name.clone(),
        kind: None,
        options: [].into(),
        vlan: ovsdb::OvsPortVlans::for_container(vlan),
        protected: false,
        mark: router.mark.clone(),
    };
    steps.push(Step::Ovs(OvsStep::AddPort { db: switch.db.clone(), port }));
    Ok(steps)
}

fn build_ovs_port_deletion_step(ctx: &Context, name: &IfName, mark: &str) -> Step {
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
    (port.owner_mark() == Some(mark)).then(|| build_ovs_port_deletion_step(ctx, name, mark))
}

/// Plans announcing the gateways that move between a VLAN link and the router's bridge, as when the
/// carrier changes. The two have different MACs, and the containers still know the old one.
pub(crate) fn plan_gateway_announcements(
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
) -> Vec<PlannedChange> {
    let mut changes = Vec::new();
    for vlan_link in &router.vlan_links {
        let port = &vlan_link.pair.inside;
        let bridge = &names::layer2_bridge_ifname(&vlan_link.network);
        for (old, new) in [(port, bridge), (bridge, port)] {
            let Some(old) = router_state.link_by_name(old) else {
                continue;
            };
            let moves = |ip| router.inside.contains(&NetnsConfigObject::Address(new.clone(), ip));
            let addresses = router_state.addresses.iter();
            let moved = addresses.filter(|address| address.link == old.index && moves(address.ip));
            let moved = Vec::from_iter(moved.map(|address| address.ip.ip()));
            if !moved.is_empty() {
                let netns = RouterStepNetns::Router(router.netns.clone());
                let step = RouterStep::Announce(new.clone(), moved);
                changes.push(
                    PlannedChange::from_step(String::new(), &netns, step).without_description(),
                );
            }
        }
    }
    changes
}

pub(crate) fn vlan_veth_names_of_networks(
    removed_networks: &[NamedNetworkSpec],
) -> impl Iterator<Item = IfName> {
    removed_networks
        .iter()
        .filter(|(_, spec)| spec.vlan.is_some())
        .map(|(name, _)| names::vlan_link_ifname(name))
}

pub(crate) fn list_bridges_of_networks(networks: &[NamedNetworkSpec]) -> BTreeSet<&IfName> {
    BTreeSet::from_iter(networks.iter().filter_map(|(_, spec)| spec.bridge.as_ref()))
}

/// Lists the Linux bridges that lose a router's port through `changes`. Once another host has deleted
/// a network, only the kernel tells its bridge.
pub(crate) fn list_bridges_losing_port(
    ctx: &Context,
    changes: &[PlannedChange],
) -> Result<BTreeSet<IfName>> {
    let mut bridges = BTreeSet::new();
    for step in changes.iter().flat_map(|change| change.steps.iter().flatten()) {
        if let Step::Router(_, step) = step
            && let RouterStep::DelPort(name) = &**step
            && names::is_vlan_link_ifname(name.as_str())
        {
            let host = &mut ctx.open_host_netlink()?;
            if let Some(index) = links::find(host, name)?.and_then(|port| port.master)
                && let Ok(Some(bridge)) = link::get_by_index(host, index)
                && bridge.is_bridge()
            {
                bridges.extend(bridge.name.parse::<IfName>().ok());
            }
        }
    }
    Ok(bridges)
}

/// Deletes those of `bridges` that are automatic and unused. The caller holds their locks.
pub(crate) fn delete_unused_bridges(ctx: &Context, bridges: &BTreeSet<&IfName>) -> Result<()> {
    for name in bridges {
        let mut host = ctx.open_host_netlink()?;
        // Another tenant's router still needs the bridge's firewall rules.
        if has_router_port(&mut host, name)? {
            continue;
        }
        let steps = plan_unused_bridge_deletion(ctx, &mut host, name)?;
        // `None` means that the steps touch no container's namespace.
        Executor::new(&mut host, None, &ctx.interrupt).run_steps(&steps)?;
    }
    Ok(())
}

fn has_router_port(host: &mut NetlinkSocket, bridge: &IfName) -> Result<bool> {
    let Some(bridge) = links::find(host, bridge)? else {
        return Ok(false);
    };
    Ok(links::list(host)?
        .iter()
        .any(|link| link.master == Some(bridge.index) && names::is_vlan_link_ifname(&link.name)))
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
    if ctx.is_link_used_by_any_attachment(name)?
        || linux_bridge::has_attachment_ports(host, name.as_str())?
    {
        return Ok(steps);
    }

    // When they run, `DelUnusedBridge` and `DelBridge` check that the bridge has the owner mark of
    // an automatic bridge, and that it is unused.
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
