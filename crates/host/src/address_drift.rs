//! What the kernel makes of the addresses of the host's links: routes, and failed detections of duplicates.

use ipnetwork::IpNetwork;

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::links;
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_spec::IfName;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::route;

/// The steps that restore those of a link's recorded addresses, if somebody has deleted them.
pub(super) fn plan_missing_subnet_routes(
    netlink: &mut NetlinkSocket,
    dev: &IfName,
    recorded: &[IpNetwork],
) -> Result<Vec<Step>> {
    let link = links::find(netlink, dev)?;
    let Some(link) = link.filter(|link| link.uses_main_route_table() && !recorded.is_empty())
    else {
        return Ok(Vec::new());
    };
    let held = links::list_addresses(netlink)?.into_iter();
    let held = held.filter(|held| held.prefix_route);
    let own = held.filter(|held| held.link == link.index && recorded.contains(&held.ip));
    let there =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let lost = route::missing_connected_routes(own.map(|held| held.ip), &there);
    let step = |route| {
        Step::Lan(HostIpConfigStep::AddRoute {
            dev: dev.clone(),
            route,
        })
    };
    Ok(lost
        .iter()
        .map(RawRoute::from_connected_route)
        .map(step)
        .collect())
}

/// Describes the recorded addresses that a link lists but does not use, because another machine had
/// them first.
pub(super) fn describe_dad_failures(
    netlink: &mut NetlinkSocket,
    dev: &IfName,
    recorded: &[IpNetwork],
) -> Result<Vec<String>> {
    if !recorded.iter().any(IpNetwork::is_ipv6) {
        return Ok(Vec::new());
    }
    let link = links::find(netlink, dev)?.map(|link| link.index);
    let mut held = links::list_addresses(netlink)?;
    held.retain(|held| held.duplicate && Some(held.link) == link && recorded.contains(&held.ip));
    let told = held.iter().map(|held| held.ip).map(|ip| {
        format!(
            "address {ip} is unusable: duplicate address detection has failed; once it is free, \
             run `ip address del {ip} dev {dev}` and repair"
        )
    });
    Ok(told.collect())
}
