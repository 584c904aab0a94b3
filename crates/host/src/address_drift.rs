//! Finds two faults that a bridge or tunnel can have although it still has all of its addresses.
//!
//! Someone may delete the subnet route that the kernel added along with an address; a repair adds
//! it again. And an IPv6 address that has failed duplicate address detection (DAD) stays on the
//! link, but is unusable; the user has to resolve that conflict.

use ipnetwork::IpNetwork;

use netpipe_base::{Result, ResultExt as _, command};
use netpipe_context::links;
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_spec::IfName;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::route;

/// Plans restoring the subnet routes of the addresses that netpipe has `recorded` for `dev`. The
/// plan is empty if no such route has been deleted.
pub(super) fn plan_missing_subnet_routes(
    netlink: &mut NetlinkSocket,
    dev: &IfName,
    recorded: &[IpNetwork],
) -> Result<Vec<Step>> {
    let link = links::find(netlink, dev)?;
    // There is nothing to restore if the link is gone or has no recorded addresses. A link that is
    // down, or has a master such as a VRF, is skipped too, because its routes do not belong in the
    // main table.
    let Some(link) = link.filter(|link| link.is_up_without_master() && !recorded.is_empty()) else {
        return Ok(Vec::new());
    };

    // An address with the flag `noprefixroute` is meant to have no subnet route, so it is left out.
    let recorded_ips = links::list_addresses(netlink)?
        .into_iter()
        .filter(|address| address.prefix_route)
        .filter(|address| address.link == link.index && recorded.contains(&address.ip))
        .map(|address| address.ip);
    let current_routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let missing_routes = route::missing_connected_routes(recorded_ips, &current_routes);

    let add_route_step = |route| Step::Lan(HostIpConfigStep::AddRoute { dev: dev.clone(), route });
    Ok(missing_routes.iter().map(RawRoute::from_connected_route).map(add_route_step).collect())
}

/// Describes each recorded address that the link has but cannot use, because duplicate address
/// detection found it on another machine.
pub(super) fn describe_dad_failures(
    netlink: &mut NetlinkSocket,
    dev: &IfName,
    recorded: &[IpNetwork],
) -> Result<Vec<String>> {
    // The kernel performs duplicate address detection for IPv6 only.
    if !recorded.iter().any(IpNetwork::is_ipv6) {
        return Ok(Vec::new());
    }

    let link_index = links::find(netlink, dev)?.map(|link| link.index);
    let mut duplicates = links::list_addresses(netlink)?;
    duplicates.retain(|address| {
        address.duplicate && Some(address.link) == link_index && recorded.contains(&address.ip)
    });

    let messages = duplicates.iter().map(|address| address.ip).map(|ip| {
        format!(
            "address {ip} is unusable: duplicate address detection has failed; once it is free, \
             run `{}` and repair",
            command!("ip address del", ip, "dev", dev)
        )
    });
    Ok(messages.collect())
}
