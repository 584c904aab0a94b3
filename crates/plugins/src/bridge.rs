//! Creates and deletes the Linux bridge behind a Docker or Podman network.
//!
//! A network that names no link gets a bridge named after its ID, such as `npb3f2a9c81d4e7`. A
//! Docker network's bridge is created with the network, so that no container waits for it. A Podman
//! network has its bridge only while it has containers. The user may put the bridge to other uses
//! meanwhile, and it then stays.

use ipnetwork::IpNetwork;

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{self, DesiredBridgeConfig};
use netpipe_spec::{AttachLinkOptions, IfName, VlanProtocol};

/// Creates the bridge from a network's options, unless a link named `name` exists. The `mtu` option
/// is applied only to a bridge that gets `addresses`.
pub fn create_if_missing(
    ctx: &Context,
    name: &IfName,
    options: &AttachLinkOptions,
    addresses: &[IpNetwork],
) -> Result<()> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some() {
        return Ok(());
    }

    netpipe_host::ownership::claim_link_name_unless_foreign_awaited(ctx, name)?;

    let has_vlans = options.vlan.is_some() || options.trunk.is_some();
    let bridge_config = DesiredBridgeConfig {
        addresses: addresses.to_vec(),
        mtu: if addresses.is_empty() { None } else { options.mtu.map(|mtu| mtu.0) },
        vlans: has_vlans.then_some(VlanProtocol::Dot1q),
        ..DesiredBridgeConfig::with_defaults(name)
    };
    bridge::add(ctx, &bridge_config).map(drop)
}

/// Deletes the bridge after its last network was removed, unless the bridge is still in use.
/// `initial_addresses` are the addresses that it was created with.
pub fn delete_if_unused(
    ctx: &Context,
    name: &IfName,
    initial_addresses: &[IpNetwork],
) -> Result<()> {
    if !is_in_use(ctx, name, initial_addresses)? {
        // `false` selects a Linux bridge, not an Open vSwitch bridge.
        bridge::delete(ctx, name, false)?;
    }
    Ok(())
}

pub fn is_in_use(ctx: &Context, name: &IfName, initial_addresses: &[IpNetwork]) -> Result<bool> {
    let bridge_info = bridge::find(ctx, name)?;
    let has_ports_or_addresses = bridge_info.is_some_and(|bridge_info| {
        !bridge_info.ports.is_empty()
            || bridge_info.addresses.iter().any(|address| !initial_addresses.contains(&address.ip))
    });
    Ok(has_ports_or_addresses || ctx.is_link_used_by_any_attachment(name)?)
}
