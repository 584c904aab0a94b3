//! Lowers the MTU of a bridge's attachments to that of its tunnel, on both ends of each veth pair.
//! A tunnel drops larger packets silently.

use crate::bridge::mtu::{BridgeAndPortMtus, set_attachment_mtu};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;

/// The host ends that [`lower_attachment_mtus`] adjusts.
pub fn list_attachment_host_ends(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let users = ctx.registry()?.attachments_on_link(bridge)?.into_iter();
    Ok(users.filter_map(|record| record.host_ifname).collect())
}

/// Lowers and records the MTU of the attachments that a tunnel may carry. The caller must
/// hold no bridge or tunnel lock, because target locks come first. A failure is only a warning,
/// since the tunnel works anyway.
pub fn lower_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    let (Some(bridge), vlan, mtu) = (&tunnel.bridge, tunnel.vlan, tunnel.mtu) else {
        return;
    };
    let users = ctx
        .registry()
        .and_then(|all| all.attachments_on_link(bridge));
    let users = users.unwrap_or_else(|error| {
        ctx.warn(format!(
            "attachments to `{bridge}` may send packets longer than {mtu}, which the tunnel drops: \
             {error}"
        ));
        Vec::new()
    });
    let leads_there = |record: &AttachmentRecord| match (record.access_vlan(), vlan) {
        (Some(own), Some(of_tunnel)) => own == of_tunnel,
        _ => true,
    };
    let wider = |record: &&AttachmentRecord| record.mtu > mtu && leads_there(record);
    for record in users.iter().filter(wider) {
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

/// Raises the MTU of the attachments that a leaving tunnel has limited. Locks and failures are as for
/// [`lower_attachment_mtus`].
pub fn raise_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    for record in tunnel.current_and_replaced() {
        let Some(bridge) = &record.bridge else {
            continue;
        };
        let resize = |limits: BridgeAndPortMtus| {
            limits.update_port_mtus(ctx, record.mtu, |mtu| mtu == record.mtu)
        };
        let limits =
            BridgeAndPortMtus::read(&super::context_with_tunnel_ovs_db(ctx, record), bridge);
        if let Err(error) = limits.and_then(|limits| limits.map_or(Ok(()), resize)) {
            ctx.warn(format!(
                "attachments to `{bridge}` may keep the tunnel's MTU of {}: {error}",
                record.mtu
            ));
        }
    }
}
