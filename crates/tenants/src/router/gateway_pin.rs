//! Keeps containers with their own host's router, in a VLAN that a trunk carries.
//!
//! All hosts' routers have the same address there, and only one that has translated a connection can
//! take its packets. So they get the same MAC too, which no reply to ARP can then change, and each
//! bridge is kept from learning it from the trunk.

use super::desired::{DesiredRouter, RouterVlanLink};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names::ROUTER_PORT_MAC;
use netpipe_plan::{OvsStep, RouterStep, RouterStepNetns, Step, VlanStep};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{fdb, ovsdb};

fn may_share_gateway_ip_with_other_hosts(ctx: &Context, vlan_link: &RouterVlanLink) -> bool {
    vlan_link.is_gateway && ctx.records.is_shared()
}

/// Returns the steps that give the router's end the common MAC, if that is needed.
pub(super) fn plan_setting_shared_gateway_mac(
    ctx: &Context,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    vlan_link: &RouterVlanLink,
    is_new_pair: bool,
) -> Vec<Step> {
    let name = &vlan_link.pair.inside;
    let link = router_state.link_by_name(name).filter(|_| !is_new_pair);
    let has_mac = link.is_some_and(|link| link.mac == Some(ROUTER_PORT_MAC));
    if has_mac || !may_share_gateway_ip_with_other_hosts(ctx, vlan_link) {
        return Vec::new();
    }

    let netns = RouterStepNetns::Router(router.netns.clone());
    let mut steps =
        vec![netns.wrap_as_step_in_netns(RouterStep::SetMac(name.clone(), ROUTER_PORT_MAC))];
    if let Some(link) = link.filter(|link| link.up && link.carrier) {
        let addresses = router_state.addresses.iter();
        let of_link = addresses.filter(|address| address.link == link.index && !address.link_scope);
        let ips = of_link.map(|address| address.ip.ip()).collect();
        steps.push(netns.wrap_as_step_in_netns(RouterStep::Announce(name.clone(), ips)));
    }
    steps
}

/// Returns the step that pins the gateway's MAC to the router's port, if that is needed. `settled_port`
/// is that port, unless other steps are about to change it.
pub(super) fn plan_pinning_gateway_mac_to_port(
    ctx: &Context,
    host: &mut NetlinkSocket,
    vlan_link: &RouterVlanLink,
    attach_point: &AttachPoint,
    settled_port: Option<&Link>,
) -> Result<Option<Step>> {
    if !may_share_gateway_ip_with_other_hosts(ctx, vlan_link) {
        return Ok(None);
    }
    let port = vlan_link.pair.outside.clone();
    let (vlan, mac) = (vlan_link.vlan, ROUTER_PORT_MAC);

    if let AttachPoint::Ovs(switch) = attach_point {
        let (db, bridge) = (switch.db.clone(), vlan_link.bridge.clone());
        let is_needed = match settled_port {
            Some(_) => ovsdb::is_static_fdb_entry_missing(&db, &bridge, vlan, mac, &ctx.interrupt),
            None => ovsdb::has_fdb_add_command(&db, &ctx.interrupt),
        };
        return Ok(is_needed.then_some(Step::Ovs(OvsStep::PinMac { db, bridge, port, vlan, mac })));
    }

    if let Some(link) = settled_port
        && fdb::has_static_fdb_entry_for_mac(host, link.index, vlan, mac)
            .or_fail_with(|| format!("cannot look up {mac} on `{}`", vlan_link.bridge))?
    {
        return Ok(None);
    }
    Ok(Some(Step::Vlan(VlanStep::PinMac { port, vlan, mac })))
}

pub(super) fn is_gateway_mac_step(step: &Step) -> bool {
    match step {
        Step::Vlan(VlanStep::PinMac { .. }) | Step::Ovs(OvsStep::PinMac { .. }) => true,
        Step::Router(_, step) => {
            matches!(**step, RouterStep::SetMac(..) | RouterStep::Announce(..))
        }
        _ => false,
    }
}
