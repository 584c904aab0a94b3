//! Turns the record of a container's interface into the list of kernel changes, or *steps*, that
//! create it.
//!
//! The first attach and a later repair both plan from the record, so a restarted container gets the
//! same interface again. Nothing is changed here.

use ipnetwork::IpNetwork;

use super::names;
use netpipe_base::{Error, Result};
use netpipe_host::bridge::linux_bridge;
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_lookup::ovs::OvsBridge;
use netpipe_plan::DhcpStep;
use netpipe_plan::addressing::{self, DefaultRouteNextHop, IpFamilySet};
use netpipe_plan::link_kind::bridge::is_half_created;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{
    NetnsSide, PolicyRoutingStep, Step, default_routes, lease, lease_dependent_routes, link_kind,
    shaping,
};
use netpipe_registry::record::{AttachmentRecord, LO_DISABLE_IPV6_SYSCTL};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::{BridgeAcceptRule, PortIngressTable};
use netpipe_sys::link::Link;
use netpipe_sys::route::Route;
use netpipe_sys::sysctl;

/// Plans the steps that create an attachment from scratch, with the default routes in `defaults`.
///
/// `rules` are the firewall rules to add for its bridge, and `peer` is the other target of a veth
/// pair.
///
/// The steps run in this order: deleting a leftover port table, creating the link, traffic shaping,
/// addresses and routes, leases, waiting for the bridge port, and announcements.
pub fn plan_attachment(
    record: &AttachmentRecord,
    defaults: &[DefaultRouteNextHop],
    attach_point: &AttachPoint,
    rules: &[BridgeAcceptRule],
    netns_state: &NetnsSnapshot,
    peer: Option<link_kind::veth::VethPeerTarget<'_>>,
) -> Result<Vec<Step>> {
    let accept_ra = read_accept_ra_if_bridge_is_new(record, attach_point);
    let input = link_kind::LinkPlanInput {
        record,
        attach_point,
        rules,
        accept_ra: accept_ra.as_deref(),
        peer,
    };
    let peer_nsenter = input.peer.as_ref().map(|peer| peer.enter);
    let link_steps = link_kind::plan_attachment_link_creation(&input)?;

    let mut steps = Vec::from_iter(plan_leftover_table_deletion(record));
    steps.extend(link_steps);
    // Set up traffic shaping before the link is up, so that no packet leaves unshaped.
    steps.extend(shaping::plan_shaping_new_link(record, peer_nsenter)?);
    steps.extend(plan_addresses_and_routes(record, defaults, &record.addresses, netns_state)?);

    let lease_steps =
        lease::plan_dhcp_or_slaac_requests(record, &record.leasing.requested_kinds, netns_state);
    insert_before_announcement(&mut steps, lease_steps);
    if let (AttachPoint::Bridge(bridge), Some(port)) = (attach_point, &record.host_ifname) {
        plan_announcement_after_port_forwards(port, bridge, &mut steps);
    }
    if let (AttachPoint::Ovs(bridge), Some(port)) = (attach_point, &record.host_ifname) {
        insert_wait_step_for_ovs_stp(port, bridge, &mut steps);
    }
    if *attach_point == AttachPoint::Veth {
        steps.extend(link_kind::veth::plan_announcing_peer_addresses(&input)?);
    }
    Ok(steps)
}

/// Plans deleting any leftover nftables table of the record's port: a stopped container may have used
/// the same user-chosen port name.
fn plan_leftover_table_deletion(record: &AttachmentRecord) -> Option<Step> {
    let port = record.host_ifname.as_ref()?;
    let has_old_table =
        || !names::is_generated_host_ifname(port.as_str()) && PortIngressTable(port).is_present();
    (record.is_port_secured() || has_old_table()).then(|| Step::DelUnusedPortTable(port.clone()))
}

/// Inserts `new_steps` before the address announcement, or at the end if there is none.
fn insert_before_announcement(steps: &mut Vec<Step>, new_steps: impl IntoIterator<Item = Step>) {
    let index = find_announce_step_index(steps).unwrap_or(steps.len());
    steps.splice(index..index, new_steps);
}

fn find_announce_step_index(steps: &[Step]) -> Option<usize> {
    let is_announce = |step: &Step| matches!(step, Step::Announce { .. });
    steps.iter().position(is_announce)
}
/// Returns the `accept_ra` value that setting up a new bridge starts from.
///
/// That is the current sysctl of a bridge whose creation was interrupted, or the default for a
/// bridge that is about to be created. Returns `None` for any other bridge, whose setting is left
/// alone.
fn read_accept_ra_if_bridge_is_new(
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
) -> Option<String> {
    match attach_point {
        AttachPoint::Bridge(RequestedBridge::Missing(_)) => linux_bridge::read_default_accept_ra(),
        AttachPoint::Bridge(RequestedBridge::Existing(link))
            if is_half_created(link, record.store) =>
        {
            sysctl::get(&format!("net/ipv6/conf/{}/accept_ra", link.name))
        }
        AttachPoint::Ovs(bridge) if bridge.row.is_none() => linux_bridge::read_default_accept_ra(),
        _ => None,
    }
}

/// Makes the address announcement wait until the bridge port `name` is forwarding, because an
/// earlier announcement would be lost.
///
/// A separate waiting step is added only if the bridge runs spanning tree.
fn plan_announcement_after_port_forwards(
    name: &IfName,
    bridge: &RequestedBridge,
    steps: &mut Vec<Step>,
) {
    let Some(announce_index) = find_announce_step_index(steps) else {
        return;
    };
    if let Step::Announce { port, .. } = &mut steps[announce_index] {
        *port = Some(name.clone());
    }
    if let RequestedBridge::Existing(Link { stp: true, .. }) = bridge {
        let port = name.clone();
        steps.insert(announce_index, Step::AwaitForwarding { port, ovs_db: None });
    }
}

/// Makes lease requests and the address announcement wait until `port` forwards, if its bridge runs STP or RSTP.
fn insert_wait_step_for_ovs_stp(port: &IfName, bridge: &OvsBridge, steps: &mut Vec<Step>) {
    if !bridge.row.as_ref().is_some_and(|row| row.stp || row.rstp) {
        return;
    }

    for step in steps.iter_mut() {
        if let Step::Dhcp(DhcpStep::Ask(request)) = step {
            request.port = Some(port.clone());
            request.ovs_db = Some(bridge.db.clone());
        }
    }
    if let Some(announce_index) = find_announce_step_index(steps) {
        let port = port.clone();
        let ovs_db = Some(bridge.db.clone());
        steps.insert(announce_index, Step::AwaitForwarding { port, ovs_db });
    }
}

/// Plans the steps that give the record's interface `addresses`, the default routes in `defaults`,
/// and the record's sysctls and other routes.
///
/// Routes whose gateway needs a lease that is still missing are left out.
pub fn plan_addresses_and_routes(
    record: &AttachmentRecord,
    defaults: &[DefaultRouteNextHop],
    addresses: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let (routes, defaults) =
        lease_dependent_routes::routes_usable_now(record, defaults, netns_state);
    let desired = addressing::DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: IpFamilySet::from_addresses(addresses.iter().copied())
            | IpFamilySet::from_requested_dynamic_families(record),
        defaults: &defaults,
        metric: default_routes::metrics_for_attachment(record),
        keeps_other_defaults: record.metric.is_some(),
        routes: &routes,
        sysctls: &record.sysctls,
        announce: record.should_announce_addresses(),
        accepts_router_advertisements: record.accepts_ra(),
    };
    let mut steps = addressing::plan_interface_ip_config(&desired, netns_state)?;
    netpipe_plan::iproute_edits::adjust_planned_routes_for_user_edits(
        record,
        netns_state,
        &mut steps,
    );

    // If IPv6 is off in the namespace, the steps turn it on for loopback. If the target is the
    // host, fail instead, because the host's own settings must not be changed.
    let turns_on_ipv6 = |step: &Step| match step {
        Step::SetSysctl { setting, .. } => setting.key == LO_DISABLE_IPV6_SYSCTL,
        _ => false,
    };
    if record.is_host_target() && steps.iter().any(turns_on_ipv6) {
        return Err(Error::conflict("IPv6 is turned off on this host")
            .with_hint("specify only an IPv4 address, or the network's IPv4 subnet as --subnet"));
    }

    let policy_steps = policy_routing_step::plan_route_and_rule_additions(record, netns_state);
    insert_before_announcement(&mut steps, policy_steps.into_iter().map(Step::Policy));
    Ok(steps)
}

/// Applies to a target's snapshot the `steps` that add addresses, add or delete routes, or set
/// sysctls. Other steps are ignored.
pub fn simulate_steps_on_snapshot(netns_state: &mut NetnsSnapshot, steps: &[Step]) {
    for step in steps {
        match step {
            Step::AddAddress { side: NetnsSide::Target, dev, ip } => {
                simulate_add_address(netns_state, dev, *ip);
            }
            Step::AddRoute(route) => netns_state.add_route_to_snapshot(&route.route, &route.dev),
            Step::Policy(PolicyRoutingStep::AddRoute { dev, route }) => {
                netns_state.add_non_main_route_to_snapshot(route, dev);
            }
            Step::Policy(PolicyRoutingStep::DelRoute { route: deleted, .. }) => {
                let routes = &mut netns_state.policy.routes;
                routes.retain(|entry| {
                    let is_deleted =
                        entry.table == deleted.table && entry.route.is_same_as(&deleted.route);
                    !is_deleted
                });
            }
            Step::DelRoute(deleted) => {
                let link = netns_state.link(&deleted.dev).map(|link| link.index);
                let is_deleted = |route: &Route| {
                    Some(route.link) == link
                        && route.destination == deleted.route.destination
                        && route.metric == deleted.route.metric
                };
                netns_state.routes.retain(|route| !is_deleted(route));
            }
            Step::SetSysctl { side: NetnsSide::Target, setting, .. } => {
                let Sysctl { key, value } = setting.clone();
                netns_state.sysctls.insert(key, value);
            }
            _ => {}
        }
    }
}

fn simulate_add_address(netns_state: &mut NetnsSnapshot, dev: &IfName, ip: IpNetwork) {
    let Some(link) = netns_state.link(dev).map(|link| link.index) else {
        return;
    };
    netns_state.addresses.push(InterfaceAddress {
        link,
        ip,
        tentative: false,
        duplicate: false,
        prefix_route: true,
        link_scope: false,
        temporary: false,
        lifetimes: (u32::MAX, u32::MAX),
    });
    if let Ok(subnet) = IpNetwork::new(ip.network(), ip.prefix()) {
        let route = Route::new(subnet, None, link, None);
        netns_state.routes.push(route);
    }
}
