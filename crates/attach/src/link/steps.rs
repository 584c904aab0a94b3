//! The steps that create an attachment, from its record and the current state.

use ipnetwork::IpNetwork;

use super::names;
use netpipe_base::{Error, Result};
use netpipe_host::bridge::linux_bridge;
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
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

/// The `accept_ra` of a bridge that is being created. Any other bridge keeps its own.
fn read_accept_ra_if_bridge_is_new(
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
) -> Option<String> {
    match attach_point {
        AttachPoint::Bridge(ExistingOrMissingBridge::Missing(_)) => {
            linux_bridge::read_default_accept_ra()
        }
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link))
            if is_half_created(link, record.store) =>
        {
            sysctl::get(&format!("net/ipv6/conf/{}/accept_ra", link.name))
        }
        AttachPoint::Ovs(bridge) if bridge.found.is_none() => {
            linux_bridge::read_default_accept_ra()
        }
        _ => None,
    }
}

/// Makes the announcement wait until the bridge port forwards; it would be lost before.
fn insert_forwarding_wait_step(
    name: &IfName,
    bridge: &ExistingOrMissingBridge,
    steps: &mut Vec<Step>,
) {
    let Some(at) = find_announce_step_index(steps) else {
        return;
    };
    if let Step::Announce { port, .. } = &mut steps[at] {
        *port = Some(name.clone());
    }
    if let ExistingOrMissingBridge::Existing(Link { stp: true, .. }) = bridge {
        let port = name.clone();
        steps.insert(at, Step::AwaitForwarding { port });
    }
}

/// The steps that create an attachment from scratch, with these default routes.
pub fn plan_attachment(
    record: &AttachmentRecord,
    defaults: &[DefaultRouteNextHop],
    attach_point: &AttachPoint,
    rules: &[BridgeAcceptRule],
    netns_state: &NetnsSnapshot,
    far: Option<link_kind::veth::VethPeerTarget<'_>>,
) -> Result<Vec<Step>> {
    let accept_ra = read_accept_ra_if_bridge_is_new(record, attach_point);
    let wanted = link_kind::LinkPlanInput {
        record,
        attach_point,
        rules,
        accept_ra: accept_ra.as_deref(),
        far,
    };
    let enter = wanted.far.as_ref().map(|far| far.enter);
    let mut steps = link_kind::create_link_steps(&wanted)?;
    // A name that the user chose may still have the table of a stopped container.
    if let Some(port) = &record.host_ifname
        && (record.has_port_security()
            || !names::is_generated_host_ifname(port.as_str())
                && PortIngressTable(port).is_present())
    {
        steps.insert(0, Step::DelUnusedPortTable(port.clone()));
    }
    // Shape before the link is up, so that no packet leaves unshaped.
    steps.extend(shaping::new_link_qdisc_steps(record, enter)?);
    steps.extend(plan_addresses_and_routes(
        record,
        defaults,
        &record.addresses,
        netns_state,
    )?);
    // Request leases before the announcement, or last if there is none.
    let at = find_announce_step_index(&steps).unwrap_or(steps.len());
    let questions = lease::dhcp_or_slaac_request_steps(record, &record.leasing.asks, netns_state);
    steps.splice(at..at, questions);
    if let (AttachPoint::Bridge(bridge), Some(port)) = (attach_point, &record.host_ifname) {
        insert_forwarding_wait_step(port, bridge, &mut steps);
    }
    if *attach_point == AttachPoint::Veth {
        steps.extend(link_kind::veth::peer_announce_steps(&wanted)?);
    }
    Ok(steps)
}

fn find_announce_step_index(steps: &[Step]) -> Option<usize> {
    let tells = |step: &Step| matches!(step, Step::Announce { .. });
    steps.iter().position(tells)
}

/// The steps that give the record's interface these addresses and default routes, and all its other
/// routes.
pub fn plan_addresses_and_routes(
    record: &AttachmentRecord,
    defaults: &[DefaultRouteNextHop],
    addresses: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let (routes, defaults) =
        lease_dependent_routes::routes_usable_now(record, defaults, netns_state);
    let wanted = addressing::DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: IpFamilySet::from_addresses(addresses.iter().copied())
            | IpFamilySet::from_lease_requests(record),
        defaults: &defaults,
        metric: default_routes::metrics_for_attachment(record),
        beside: record.metric.is_some(),
        routes: &routes,
        sysctls: &record.sysctls,
        announce: record.should_announce_addresses(),
        follows_routers: record.accepts_ra(),
    };
    let mut steps = addressing::ip_config_steps(&wanted, netns_state)?;
    let turns_on_ipv6 = |step: &Step| matches!(step, Step::SetSysctl { setting, .. } if setting.key == LO_DISABLE_IPV6_SYSCTL);
    if record.is_host_target() && steps.iter().any(turns_on_ipv6) {
        return Err(Error::conflict("IPv6 is turned off on this host")
            .with_hint("specify only an IPv4 address, or the network's IPv4 subnet as --subnet"));
    }
    let at = find_announce_step_index(&steps).unwrap_or(steps.len());
    let policy =
        policy_routing_step::plan_route_and_rule_additions(record, netns_state).into_iter();
    steps.splice(at..at, policy.map(Step::Policy));
    Ok(steps)
}

/// Applies these steps to a target's snapshot.
pub fn simulate_steps_on_snapshot(netns_state: &mut NetnsSnapshot, steps: &[Step]) {
    for step in steps {
        match step {
            Step::AddAddress {
                side: NetnsSide::Target,
                dev,
                ip,
            } => simulate_add_address(netns_state, dev, *ip),
            Step::AddRoute(route) => netns_state.add_planned_route(&route.route, &route.dev),
            Step::Policy(PolicyRoutingStep::AddRoute { dev, route }) => {
                netns_state.add_planned_table_route(route, dev);
            }
            Step::Policy(PolicyRoutingStep::DelRoute { route: gone, .. }) => {
                let routes = &mut netns_state.policy.routes;
                routes.retain(|it| it.table != gone.table || !it.route.is_same_as(&gone.route));
            }
            Step::DelRoute(gone) => {
                let link = netns_state.link(&gone.dev).map(|link| link.index);
                netns_state.routes.retain(|route| {
                    Some(route.link) != link
                        || route.destination != gone.route.destination
                        || route.metric != gone.route.metric
                });
            }
            Step::SetSysctl {
                side: NetnsSide::Target,
                setting,
                ..
            } => {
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
        left: (u32::MAX, u32::MAX),
    });
    if let Ok(subnet) = IpNetwork::new(ip.network(), ip.prefix()) {
        let route = Route::new(subnet, None, link, None);
        netns_state.routes.push(route);
    }
}
