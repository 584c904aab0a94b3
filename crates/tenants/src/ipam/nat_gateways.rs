//! Checks that the new subnets of a network with `--nat` take nothing from the host or its other
//! guests.

use ipnetwork::IpNetwork;

use crate::managed_network::gateway_addresses;
use netpipe_base::{Error, Result, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_host::address::shadowing;
use netpipe_host::bridge::addresses;
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_spec::{IfName, NetworkSpec, subnets_overlap};
use netpipe_sys::{forwarding, sysctl};

/// Whether other machines can open connections into a NAT network.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InboundRouting {
    Open,
    Closed,
}

/// Checks the gateways that `spec` gives the host, and that the network did not have `before`.
pub(super) fn reject_conflicting_new_nat_gateways(
    ctx: &Context,
    before: Option<&NetworkSpec>,
    spec: &NetworkSpec,
    inbound: InboundRouting,
) -> Result<()> {
    let Some(bridge) = spec.bridge.as_ref().filter(|_| spec.nat) else {
        return Ok(());
    };
    let before = before.filter(|before| before.nat && before.bridge == spec.bridge);
    let old_gateways = Vec::from_iter(before.into_iter().flat_map(gateway_addresses));
    let mut gateways = Vec::from_iter(gateway_addresses(spec));
    gateways.retain(|gateway| !old_gateways.contains(gateway));

    let no_new_ports = &[];
    shadowing::check_new_addresses(ctx, bridge, &gateways, no_new_ports)?;

    if inbound == InboundRouting::Closed {
        gateways.retain(|new| !old_gateways.iter().any(|old| subnets_overlap(*old, *new)));
        for gateway in gateways {
            reject_nat_cutting_off_foreign_vms(ctx, bridge, gateway)?;
        }
    }
    Ok(())
}

/// NAT closes the whole subnet, also the addresses of the VMs on somebody else's bridge.
fn reject_nat_cutting_off_foreign_vms(
    ctx: &Context,
    name: &IfName,
    gateway: IpNetwork,
) -> Result<()> {
    // NAT's own forwarding is per link, and routes for nobody else.
    let key = forwarding::global_sysctl_key(gateway.is_ipv6());
    if sysctl::get(key).is_none_or(|value| value == "0") {
        return Ok(());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let Some(bridge) = links::find(netlink, name)?.filter(|link| !is_created_by_netpipe(link))
    else {
        return Ok(());
    };
    let mut bridge_addresses = addresses::list_bridge_ips_in_kernel(ctx, name)?.into_iter();
    let Some(address) = bridge_addresses.find(|ip| subnets_overlap(*ip, gateway)) else {
        return Ok(());
    };
    let mut host_links = links::list(netlink)?.into_iter();
    let Some(port) =
        host_links.find(|link| link.master == Some(bridge.index) && !links::has_owner_mark(link))
    else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "the host routes to the subnet of {address} on `{name}`, and NAT would close the way in to \
         the machines behind its port `{}`",
        escape_and_truncate(&port.name)
    ))
    .with_hint("pass another --subnet, or omit --nat")
    .with_hint(format!(
        "to put them behind NAT too, let the network add the address; first run: {}",
        command!("ip address del", address, "dev", name)
    )))
}
