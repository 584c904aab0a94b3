//! Makes the host the router of a bridge's containers, when a container engine's network requests
//! that.
//!
//! Every container of the network can trigger this setup, so it has to cope with finding everything
//! in place already.

use ipnetwork::IpNetwork;

use super::{DesiredBridgeConfig, addresses};
use crate::address::{HostLinkIpAssignmentStage, shadowing};
use crate::direct_route::forwarding::ForwardingPlanner;
use netpipe_base::{Error, Result};
use netpipe_context::undo::{add_failed_undo_hints, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::IfName;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{forwarding, sysctl};

/// Adds the missing `gateways` to the bridge, and enables forwarding for their address families.
/// Conflicting addresses are removed if `replace_conflicting` is set, and are an error otherwise.
/// These changes stay when the containers are removed, because other containers may depend on them
/// by then. Returns whether forwarding was off.
pub fn configure_host_as_gateway(
    ctx: &Context,
    name: &IfName,
    gateways: &[IpNetwork],
    replace_conflicting: bool,
) -> Result<bool> {
    let current = addresses::list_bridge_ips_in_kernel(ctx, name)?;
    let mut missing = gateways.to_vec();
    missing.retain(|gateway| !current.contains(gateway));

    // Only a missing gateway displaces other addresses, and it never displaces one of `gateways`.
    // It may displace another network's gateway.
    let mut conflicting = find_conflicting_addresses(&current, &missing);
    conflicting.retain(|ip| !gateways.contains(ip));
    if !replace_conflicting
        && let (Some(other), Some(gateway)) = (conflicting.first(), missing.first())
    {
        return Err(Error::conflict(format!(
            "bridge `{name}` has the address {other}, and not the gateway's {gateway}"
        )));
    }

    let remove = |ip: &IpNetwork| Step::build_delete_address_step(NetnsSide::Host, name, *ip);
    super::host_paths::reject_steps_that_cut_host_off(
        ctx,
        &Vec::from_iter(conflicting.iter().map(remove)),
    )?;

    // Forwarding follows the addresses, which may be refused: turning it off again would also turn
    // it off on the links of NAT and direct routes.
    add_bridge_addresses(ctx, name, missing.clone())?;
    let was_forwarding_off = enable_forwarding(ctx, gateways).map_err(|error| {
        let ctx = ctx.to_uninterruptible();
        let removal = addresses::remove_from_record_and_bridge(&ctx, name, &missing);
        add_failed_undo_hints(error, Default::default(), removal)
    })?;
    addresses::remove_from_record_and_bridge(ctx, name, &conflicting)?;
    Ok(was_forwarding_off)
}

/// Returns the bridge addresses that conflict with `gateways`: any other IPv4 address if there is
/// an IPv4 gateway, and IPv6 addresses in an overlapping subnet.
fn find_conflicting_addresses(current: &[IpNetwork], gateways: &[IpNetwork]) -> Vec<IpNetwork> {
    let is_conflicting = |address: &&IpNetwork| {
        !gateways.contains(address)
            && gateways.iter().any(|gateway| conflicts_with(**address, *gateway))
    };
    current.iter().filter(is_conflicting).copied().collect()
}

fn conflicts_with(address: IpNetwork, gateway: IpNetwork) -> bool {
    let overlaps = address.contains(gateway.ip()) || gateway.contains(address.ip());
    let are_both_ipv4 = address.is_ipv4() && gateway.is_ipv4();
    overlaps || are_both_ipv4
}

/// Enables forwarding for the address families of `gateways`, and returns whether it was off.
///
/// It is enabled globally, because a cluster routes to its containers through links that come later,
/// and netpipe has no record from which to repair those.
pub fn enable_forwarding(ctx: &Context, gateways: &[IpNetwork]) -> Result<bool> {
    let mut families = vec![false, true];
    families.retain(|&ipv6| {
        gateways.iter().any(|ip| ip.is_ipv6() == ipv6)
            && sysctl::get(forwarding::global_sysctl_key(ipv6)).is_some_and(|value| value == "0")
    });
    if families.is_empty() {
        return Ok(false);
    }

    let _lock = ctx.lock_routes()?;
    let mut netlink = ctx.open_host_netlink()?;
    let host_links = links::list(&mut netlink)?;
    let plan = |ipv6| {
        let planner = ForwardingPlanner {
            ipv6,
            links: &host_links,
            addresses: &[],
            bridges: &[],
            read_sysctl: &sysctl::get,
        };
        planner.plan_enable_globally()
    };
    let steps = Vec::from_iter(families.into_iter().flat_map(plan));
    run_steps_or_roll_back(ctx, &mut netlink, &steps)?;
    Ok(true)
}

/// Adds addresses to a bridge. If netpipe created the bridge, the addresses are also recorded, as
/// by `bridge add`.
fn add_bridge_addresses(ctx: &Context, name: &IfName, missing: Vec<IpNetwork>) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }

    let desired =
        DesiredBridgeConfig { addresses: missing, ..DesiredBridgeConfig::with_defaults(name) };
    let mut netlink = ctx.open_host_netlink()?;
    let bridge = links::require_link(&mut netlink, name)?;
    if is_created_by_netpipe(&bridge) {
        return super::add(ctx, &desired).map(drop);
    }
    add_addresses_to_foreign_bridge(ctx, &mut netlink, &desired, bridge.index)
}

/// Adds the `desired` addresses to a bridge that netpipe did not create, without recording them.
fn add_addresses_to_foreign_bridge(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    desired: &DesiredBridgeConfig,
    bridge_index: u32,
) -> Result<()> {
    let _lock = ctx.lock_bridge(&desired.name)?;
    shadowing::check_new_addresses(ctx, &desired.name, &desired.addresses, &desired.ports)?;
    let ips: Vec<_> = desired.addresses.iter().map(IpNetwork::ip).collect();
    addresses::reclaim_and_check_addresses(
        ctx,
        desired,
        &ips,
        HostLinkIpAssignmentStage::Recorded,
    )?;

    // Read the addresses again under the lock: a call for another container may have added them
    // first.
    let mut current = links::list_addresses(netlink)?;
    current.retain(|address| address.link == bridge_index);
    // A foreign bridge that is down must stay down.
    let skip_link_up = true;
    let steps = super::plan_addresses_and_link_up(desired, &current, skip_link_up);
    run_steps_or_roll_back(ctx, netlink, &steps)
}

#[cfg(test)]
mod tests {
    use ipnetwork::IpNetwork;

    fn parse_addresses(text: &str) -> Vec<IpNetwork> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    #[test]
    fn any_ipv4_address_conflicts_but_only_an_overlapping_ipv6_one() {
        let current = parse_addresses("10.0.0.1/24 fd00::1/64 fd01::1/64");
        for (gateways, conflicting) in [
            ("10.0.0.1/24 fd02::1/64", ""),
            ("10.1.0.1/24", "10.0.0.1/24"),
            ("fd00::2/48", "fd00::1/64"),
        ] {
            assert_eq!(
                super::find_conflicting_addresses(&current, &parse_addresses(gateways)),
                parse_addresses(conflicting)
            );
        }
    }
}
