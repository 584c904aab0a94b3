//! Keeps a tunnel's `--route` from taking the host's own LAN or default route.

use ipnetwork::IpNetwork;

use super::interfaces::InterfaceRole;
use super::read;
use super::simulate::HostIpConfigEntry;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_plan::{Step, TunnelStep};
use netpipe_spec::IfName;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config;

/// Fails if one of the `routes` that `tunnel` does not have yet would take the host's LAN or default route.
pub(crate) fn reject_routes_overriding_lan_or_default(
    netlink: &mut NetlinkSocket,
    tunnel: &IfName,
    routes: &[IpNetwork],
) -> Result<()> {
    if routes.is_empty() {
        return Ok(());
    }

    let network = read::read_host_network_from_kernel_only(netlink)?;
    let host_links = links::list(netlink)?;
    let mut host_routes = Vec::new();
    for (index, route) in raw_ip_config::list_routes_of_all_links(netlink)
        .or_fail_with(|| "cannot read the host's routes".into())?
    {
        if route.is_unicast()
            && route.table == u32::from(libc::RT_TABLE_MAIN)
            && let Some(link) = host_links.iter().find(|link| link.index == index)
        {
            host_routes.push((link.name.as_str(), route.destination));
        }
    }
    let leads_to_nic = |link: &str| {
        network.interfaces.list_frame_paths_from_link(link).iter().any(|path| {
            let exit = network.interfaces.get(&path.exit.link);
            exit.is_some_and(|exit| exit.role == InterfaceRole::Nic)
        })
    };

    for &to in routes {
        if host_routes.contains(&(tunnel.as_str(), to)) {
            continue;
        }

        let mut addresses = network.addresses.iter().flatten();
        if let Some(address) = addresses
            .find(|address| overrides_host_lan_route(to, address) && leads_to_nic(&address.link))
        {
            return Err(Error::conflict(format!(
                "the host's address {} on `{}` would be cut off: the route to {to} takes its LAN",
                address.ip,
                escape_and_truncate(&address.link)
            ))
            .with_hint("give the other site a subnet of its own"));
        }

        let is_taken = |(link, destination): &&(&str, IpNetwork)| {
            *link != tunnel.as_str() && overrides_default_route(to, *destination)
        };
        if let Some((link, destination)) = host_routes.iter().find(is_taken) {
            return Err(Error::conflict(format!(
                "the host's default route on `{}` would be cut off: the route to {to} takes its packets",
                escape_and_truncate(link)
            ))
            .with_hint("route only the other site's subnets")
            .with_hint(format!(
                "if the host does not need it: {}",
                command!("ip route del", destination, "dev", link)
            )));
        }
    }
    Ok(())
}

/// Fails if one of the steps adds a route that [`reject_routes_overriding_lan_or_default`] refuses.
pub(super) fn reject_route_steps_that_cut_host_off(ctx: &Context, steps: &[Step]) -> Result<()> {
    for step in steps {
        if let Step::Tunnel(TunnelStep::AddRoute { name, to }) = step {
            reject_routes_overriding_lan_or_default(&mut ctx.open_host_netlink()?, name, &[*to])?;
        }
    }
    Ok(())
}

/// Removes the steps whose routes [`reject_routes_overriding_lan_or_default`] refuses, and returns the first refusal.
pub(crate) fn skip_routes_that_cut_host_off(
    netlink: &mut NetlinkSocket,
    tunnel: &IfName,
    steps: &mut Vec<Step>,
) -> Result<Option<Error>> {
    let route_of = |step: &Step| match step {
        Step::Tunnel(TunnelStep::AddRoute { to, .. }) => Some(*to),
        _ => None,
    };
    let routes = Vec::from_iter(steps.iter().filter_map(route_of));
    let refusal = match reject_routes_overriding_lan_or_default(netlink, tunnel, &routes) {
        Err(error) if error.kind() == ErrorKind::Conflict => error,
        result => return result.map(|()| None),
    };

    steps.retain(|step| {
        route_of(step).is_none_or(|to| {
            reject_routes_overriding_lan_or_default(netlink, tunnel, &[to]).is_ok()
        })
    });
    Ok(Some(refusal))
}

/// A wider route loses against the LAN's own. A small part without the host and its gateways may be meant to be
/// elsewhere.
fn overrides_host_lan_route(to: IpNetwork, address: &HostIpConfigEntry) -> bool {
    let lan = address.ip;
    let is_inside = lan.contains(to.network()) && to.prefix() >= lan.prefix();
    let is_half_or_all = to.prefix() <= lan.prefix() + 1;
    let has_gateway = address.gateways.iter().any(|ip| to.contains(*ip));
    address.kind.is_address()
        && is_inside
        && (is_half_or_all || to.contains(lan.ip()) || has_gateway)
}

/// 0.0.0.0/1 and 2000::/3 override a default route, whatever its metric.
fn overrides_default_route(to: IpNetwork, destination: IpNetwork) -> bool {
    let longest_prefix = if to.is_ipv4() { 1 } else { 3 };
    destination.prefix() == 0
        && destination.is_ipv4() == to.is_ipv4()
        && to.prefix() <= longest_prefix
}
