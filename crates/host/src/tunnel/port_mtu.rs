//! Adjusts the MTU of the containers on a bridge when a tunnel joins or leaves it.
//!
//! Suppose `web` is on `br0` with an MTU of 1500, and the user adds a VXLAN tunnel that carries
//! only 1450. The tunnel would silently drop the larger packets, so pings would work while
//! downloads hang. netpipe therefore lowers the MTU of each interface that it has given to a
//! container on the bridge (an *attachment*), at both ends of its veth pair. When the tunnel is
//! removed, the MTU is raised again.

use crate::bridge::mtu::{BridgeAndPortMtus, set_attachment_mtu};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;

/// Lists the host-side veth ends of the bridge's attachments, which [`lower_attachment_mtus`]
/// adjusts.
pub fn list_attachment_host_ends(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let attachments = ctx.registry()?.attachments_on_link(bridge)?;
    Ok(attachments
        .into_iter()
        .filter_map(|record| record.host_ifname)
        .collect())
}

/// Lowers and records the MTU of the attachments whose traffic may cross the tunnel. The caller
/// must hold no bridge or tunnel lock, because this takes the containers' locks, which come first
/// in the lock order. A failure is only a warning, since the tunnel works anyway.
pub fn lower_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    let Some(bridge) = &tunnel.bridge else {
        return;
    };
    let mtu = tunnel.mtu;

    let attachments = ctx
        .registry()
        .and_then(|registry| registry.attachments_on_link(bridge));
    let attachments = attachments.unwrap_or_else(|error| {
        ctx.warn(format!(
            "attachments to `{bridge}` may send packets longer than {mtu}, which the tunnel drops: \
             {error}"
        ));
        Vec::new()
    });

    // A container in one VLAN sends nothing through a tunnel that belongs to another VLAN.
    let may_use_tunnel = |record: &AttachmentRecord| match (record.access_vlan(), tunnel.vlan) {
        (Some(attachment_vlan), Some(tunnel_vlan)) => attachment_vlan == tunnel_vlan,
        _ => true,
    };
    let needs_lower_mtu = |record: &&AttachmentRecord| record.mtu > mtu && may_use_tunnel(record);
    for record in attachments.iter().filter(needs_lower_mtu) {
        let Err(error) = set_attachment_mtu(ctx, record, mtu) else {
            continue;
        };

        let target = &record.owner.target;
        let ifname = &record.owner.ifname;
        ctx.warn(format!(
            "`{ifname}` of `{target}` keeps its MTU of {}, and the tunnel drops its packets longer \
             than {mtu}: {error}",
            record.mtu
        ));
        if matches!(error.kind(), ErrorKind::Interrupted(_)) {
            return;
        }
    }
}

/// Raises the MTU of the attachments that were limited by a tunnel that is being removed. As for
/// [`lower_attachment_mtus`], the caller must hold no bridge or tunnel lock, and a failure is only
/// a warning.
pub fn raise_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    for record in tunnel.current_and_replaced() {
        let Some(bridge) = &record.bridge else {
            continue;
        };

        if let Err(error) = raise_mtus_on_bridge(ctx, record, bridge) {
            ctx.warn(format!(
                "attachments to `{bridge}` may keep the tunnel's MTU of {}: {error}",
                record.mtu
            ));
        }
    }
}

/// Recomputes the MTU of the ports of `bridge` that have the MTU of `tunnel`.
fn raise_mtus_on_bridge(ctx: &Context, tunnel: &TunnelRecord, bridge: &IfName) -> Result<()> {
    let tunnel_ctx = super::context_with_tunnel_ovs_db(ctx, tunnel);
    let Some(bridge_mtus) = BridgeAndPortMtus::read(&tunnel_ctx, bridge)? else {
        return Ok(());
    };
    bridge_mtus.update_port_mtus(ctx, tunnel.mtu, |mtu| mtu == tunnel.mtu)
}
