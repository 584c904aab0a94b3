//! The bridge of a Docker network. Like Docker's own, it is created with the network, so that no
//! container waits for it. A network of Podman has one like it while it has containers.

use ipnetwork::IpNetwork;

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{self, DesiredBridgeConfig};
use netpipe_spec::{AttachLinkOptions, IfName, VlanProtocol};

/// The name for the bridge of a network that names no link, made of the engine's id of the network.
pub fn name_for_network_id(id: &str) -> Option<IfName> {
    format!("npb{}", id.get(..12)?).parse().ok()
}

/// Creates the bridge from a network's options, unless it exists.
pub fn create_if_missing(
    ctx: &Context,
    name: &IfName,
    options: &AttachLinkOptions,
    addresses: &[IpNetwork],
) -> Result<()> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some() {
        return Ok(());
    }
    let has_vlans = options.vlan.is_some() || options.trunk.is_some();
    let wanted = DesiredBridgeConfig {
        addresses: addresses.to_vec(),
        mtu: options
            .mtu
            .map(|mtu| mtu.0)
            .filter(|_| !addresses.is_empty()),
        vlans: has_vlans.then_some(VlanProtocol::Dot1q),
        ..DesiredBridgeConfig::with_defaults(name)
    };
    bridge::add(ctx, &wanted).map(drop)
}

/// Removes the bridge after its last network, unless it is still in use. It was made with the
/// addresses `own`.
pub fn delete_if_unused(ctx: &Context, name: &IfName, own: &[IpNetwork]) -> Result<()> {
    if !is_in_use(ctx, name, own)? {
        bridge::delete(ctx, name, false)?;
    }
    Ok(())
}

/// Whether the bridge has ports, attachments, or other addresses than `own`.
pub fn is_in_use(ctx: &Context, name: &IfName, own: &[IpNetwork]) -> Result<bool> {
    let found = bridge::find(ctx, name)?;
    // Someone may have given it an address since.
    let is_taken = found.is_some_and(|found| {
        !found.ports.is_empty() || found.addresses.iter().any(|held| !own.contains(&held.ip))
    });
    Ok(is_taken || ctx.is_link_used(name)?)
}
