//! The steps that create an attachment, from its record and the current state.

use ipnetwork::IpNetwork;

use super::names;
use netpipe_base::{Error, Result};
use netpipe_host::bridge::host_bridge;
use netpipe_plan::addressing::{self, DefaultRoute, Families};
use netpipe_plan::kind::bridge::is_unfinished;
use netpipe_plan::{
    PolicyStep, Side, Step, default_routes, kind, lease, leased_routes, policy_step, shape,
};
use netpipe_registry::record::{AttachmentRecord, IPV6_OF_LOOPBACK};
use netpipe_resolve::Inside;
use netpipe_resolve::host::{AttachPoint, Bridge};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::Address;
use netpipe_sys::firewall::{BridgeRule, PortTable};
use netpipe_sys::link::Link;
use netpipe_sys::route::Route;
use netpipe_sys::sysctl;

/// The `accept_ra` of a bridge that is being created. Any other bridge keeps its own.
fn accept_ra(record: &AttachmentRecord, attach_point: &AttachPoint) -> Option<String> {
    match attach_point {
        AttachPoint::Bridge(Bridge::Missing(_)) => host_bridge::accept_ra(),
        AttachPoint::Bridge(Bridge::Existing(link)) if is_unfinished(link, record.store) => {
            sysctl::get(&format!("net/ipv6/conf/{}/accept_ra", link.name))
        }
        AttachPoint::Ovs(bridge) if bridge.found.is_none() => host_bridge::accept_ra(),
        _ => None,
    }
}

/// Makes the announcement wait until the bridge port forwards; it would be lost before.
fn announce_by(name: &IfName, bridge: &Bridge, steps: &mut Vec<Step>) {
    let Some(at) = announced_at(steps) else {
        return;
    };
    if let Step::Announce { port, .. } = &mut steps[at] {
        *port = Some(name.clone());
    }
    if let Bridge::Existing(Link { stp: true, .. }) = bridge {
        let port = name.clone();
        steps.insert(at, Step::AwaitForwarding { port });
    }
}

/// The steps that create an attachment from scratch, with these default routes.
pub fn steps(
    record: &AttachmentRecord,
    defaults: &[DefaultRoute],
    attach_point: &AttachPoint,
    rules: &[BridgeRule],
    inside: &Inside,
    far: Option<kind::veth::FarEnd<'_>>,
) -> Result<Vec<Step>> {
    let accept_ra = accept_ra(record, attach_point);
    let wanted = kind::Wanted {
        record,
        attach_point,
        rules,
        accept_ra: accept_ra.as_deref(),
        far,
    };
    let enter = wanted.far.as_ref().map(|far| far.enter);
    let mut steps = kind::steps(&wanted)?;
    // A name that the user chose may still have the table of a stopped container.
    if let Some(port) = &record.host_ifname
        && (record.has_port_security()
            || !names::is_end(port.as_str()) && PortTable(port).is_present())
    {
        steps.insert(0, Step::DelUnusedPortTable(port.clone()));
    }
    // Shape before the link is up, so that no packet leaves unshaped.
    steps.extend(shape::steps(record, enter)?);
    steps.extend(addressing_steps(
        record,
        defaults,
        &record.addresses,
        inside,
    )?);
    // Request leases before the announcement, or last if there is none.
    let at = announced_at(&steps).unwrap_or(steps.len());
    let questions = lease::questions(record, &record.leasing.asks, inside);
    steps.splice(at..at, questions);
    if let (AttachPoint::Bridge(bridge), Some(port)) = (attach_point, &record.host_ifname) {
        announce_by(port, bridge, &mut steps);
    }
    if *attach_point == AttachPoint::Veth {
        steps.extend(kind::veth::announcements(&wanted)?);
    }
    Ok(steps)
}

fn announced_at(steps: &[Step]) -> Option<usize> {
    let tells = |step: &Step| matches!(step, Step::Announce { .. });
    steps.iter().position(tells)
}

/// The steps that give the record's interface these addresses and default routes, and all its other
/// routes.
pub fn addressing_steps(
    record: &AttachmentRecord,
    defaults: &[DefaultRoute],
    addresses: &[IpNetwork],
    inside: &Inside,
) -> Result<Vec<Step>> {
    let (routes, defaults) = leased_routes::reached_now(record, defaults, inside);
    let wanted = addressing::Wanted {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: Families::of(addresses.iter().copied()) | Families::leased(record),
        defaults: &defaults,
        metric: default_routes::metric(record),
        beside: record.metric.is_some(),
        routes: &routes,
        sysctls: &record.sysctls,
        announce: record.announces(),
        follows_routers: record.follows_routers(),
    };
    let mut steps = addressing::steps(&wanted, inside)?;
    let turns_on_ipv6 = |step: &Step| matches!(step, Step::SetSysctl { setting, .. } if setting.key == IPV6_OF_LOOPBACK);
    if record.is_host() && steps.iter().any(turns_on_ipv6) {
        return Err(Error::conflict("IPv6 is turned off on this host")
            .hint("specify only an IPv4 address, or the network's IPv4 subnet as --subnet"));
    }
    let at = announced_at(&steps).unwrap_or(steps.len());
    let policy = policy_step::missing(record, inside).into_iter();
    steps.splice(at..at, policy.map(Step::Policy));
    Ok(steps)
}

/// Applies these steps to a target's snapshot.
pub fn foresee(inside: &mut Inside, steps: &[Step]) {
    for step in steps {
        match step {
            Step::AddAddress {
                side: Side::Target,
                dev,
                ip,
            } => foresee_address(inside, dev, *ip),
            Step::AddRoute(route) => inside.expect(&route.route, &route.dev),
            Step::Policy(PolicyStep::AddRoute { dev, route }) => inside.expect_in_table(route, dev),
            Step::Policy(PolicyStep::DelRoute { route: gone, .. }) => {
                let routes = &mut inside.policy.routes;
                routes.retain(|it| it.table != gone.table || !it.route.is_same_as(&gone.route));
            }
            Step::DelRoute(gone) => {
                let link = inside.link(&gone.dev).map(|link| link.index);
                inside.routes.retain(|route| {
                    Some(route.link) != link
                        || route.destination != gone.route.destination
                        || route.metric != gone.route.metric
                });
            }
            Step::SetSysctl {
                side: Side::Target,
                setting,
                ..
            } => {
                let Sysctl { key, value } = setting.clone();
                inside.sysctls.insert(key, value);
            }
            _ => {}
        }
    }
}

fn foresee_address(inside: &mut Inside, dev: &IfName, ip: IpNetwork) {
    let Some(link) = inside.link(dev).map(|link| link.index) else {
        return;
    };
    inside.addresses.push(Address {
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
        inside.routes.push(route);
    }
}
