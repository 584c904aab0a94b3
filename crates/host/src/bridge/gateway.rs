//! Makes the host the router of a bridge's containers, where an engine's network asks for that.

use ipnetwork::IpNetwork;

use super::{DesiredBridgeConfig, addresses};
use crate::address::HostLinkIpAssignmentStage;
use netpipe_base::{Error, Result};
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::{forwarding, sysctl};

/// The addresses of a bridge that are in the way of these gateways: any other of IPv4, and of IPv6
/// those whose subnets overlap.
fn find_conflicting_addresses(held: &[IpNetwork], gateways: &[IpNetwork]) -> Vec<IpNetwork> {
    let is_rival = |held: &&IpNetwork| {
        let mut missing = gateways.iter();
        !gateways.contains(held)
            && missing.any(|gateway| {
                let overlaps = held.contains(gateway.ip()) || gateway.contains(held.ip());
                overlaps || held.is_ipv4() && gateway.is_ipv4()
            })
    };
    held.iter().filter(is_rival).copied().collect()
}

/// Gives the bridge the addresses that it lacks of `gateways`, and has the host forward their
/// families. The addresses in their way are removed if `replaces` is set, and refused otherwise.
/// All of it stays when the containers go, because the host may serve others by then.
pub fn configure_host_as_gateway(
    ctx: &Context,
    name: &IfName,
    gateways: &[IpNetwork],
    replaces: bool,
) -> Result<()> {
    let held = addresses::list_current(ctx, name)?;
    let mut missing = gateways.to_vec();
    missing.retain(|gateway| !held.contains(gateway));
    let mut leaving = find_conflicting_addresses(&held, &missing);
    leaving.retain(|ip| !gateways.contains(ip));
    if let (Some(other), Some(gateway), false) = (leaving.first(), missing.first(), replaces) {
        return Err(Error::conflict(format!(
            "bridge `{name}` has the address {other}, and not the gateway's {gateway}"
        )));
    }
    enable_forwarding_then(ctx, gateways, || {
        add_bridge_addresses(ctx, name, missing)?;
        addresses::remove_from_record_and_bridge(ctx, name, &leaving)
    })
}

/// Turns forwarding on for the families of these addresses, and off again if `then` fails.
pub fn enable_forwarding_then(
    ctx: &Context,
    addresses: &[IpNetwork],
    then: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_used = |ipv6: &bool| addresses.iter().any(|ip| ip.is_ipv6() == *ipv6);
    let keys = [false, true]
        .into_iter()
        .filter(is_used)
        .map(forwarding::global_sysctl_key);
    let off = keys.filter(|key| sysctl::get(key).is_some_and(|value| value == "0"));
    let steps: Vec<_> = off
        .map(|key| Step::new_set_sysctl(NetnsSide::Host, Sysctl::new(key, "1"), "0"))
        .collect();
    let mut netlink = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
    let outcome = executor.run_steps(&steps).and_then(|()| then());
    keep_or_roll_back_steps(executor, outcome, || Ok(()))
}

/// A bridge of netpipe's gets a record with the addresses, as from `bridge add`.
fn add_bridge_addresses(ctx: &Context, name: &IfName, missing: Vec<IpNetwork>) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let wanted = DesiredBridgeConfig {
        addresses: missing,
        ..DesiredBridgeConfig::with_defaults(name)
    };
    let mut netlink = ctx.open_host_netlink()?;
    let bridge = links::require_link(&mut netlink, name)?;
    if is_created_by_netpipe(&bridge) {
        return super::add(ctx, &wanted).map(drop);
    }
    let _lock = ctx.lock_bridge(name)?;
    let ips: Vec<_> = wanted.addresses.iter().map(IpNetwork::ip).collect();
    addresses::reclaim_and_check_addresses(
        ctx,
        &wanted,
        &ips,
        HostLinkIpAssignmentStage::Recorded,
    )?;
    // Another container's call may have been faster.
    let mut held = links::list_addresses(&mut netlink)?;
    held.retain(|held| held.link == bridge.index);
    run_steps_or_roll_back(
        ctx,
        &mut netlink,
        &super::plan_addresses_and_link_up(&wanted, &held, true),
    )
}

#[cfg(test)]
mod tests {
    use ipnetwork::IpNetwork;

    fn parse_addresses(text: &str) -> Vec<IpNetwork> {
        text.split_whitespace()
            .map(|ip| ip.parse().unwrap())
            .collect()
    }

    #[test]
    fn a_bridge_has_one_gateway_of_ipv4_and_one_in_each_subnet_of_ipv6() {
        let held = parse_addresses("10.0.0.1/24 fd00::1/64 fd01::1/64");
        for (gateways, rivals) in [
            ("10.0.0.1/24 fd02::1/64", ""),
            ("10.1.0.1/24", "10.0.0.1/24"),
            ("fd00::2/48", "fd00::1/64"),
        ] {
            assert_eq!(
                super::find_conflicting_addresses(&held, &parse_addresses(gateways)),
                parse_addresses(rivals)
            );
        }
    }
}
