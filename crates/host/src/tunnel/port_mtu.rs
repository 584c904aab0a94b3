//! Adjusts the MTU of the containers on a bridge when a tunnel joins or leaves it.
//! Otherwise the tunnel would drop their larger packets, so pings would work while downloads hang.

use crate::bridge::mtu::{BridgeMtuSnapshot, set_attachment_mtu};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_plan::mtu::record_with_new_mtu;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, join_with_commas};

/// Lowers and records the MTU of the attachments whose traffic may cross the tunnel. The caller
/// must hold no bridge or tunnel lock, because this takes the containers' locks, which come first
/// in the lock order. A failure is only a warning, since the tunnel works anyway.
pub fn lower_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    let Some(bridge) = &tunnel.bridge else {
        return;
    };
    let mtu = tunnel.mtu;

    let (bridge_mtus, to_lower) = match list_attachments_to_lower(ctx, tunnel, bridge) {
        Ok(Some(found)) => found,
        Ok(None) => return,
        Err(error) => {
            return ctx.warn(format!(
                "attachments to `{bridge}` may send packets longer than {mtu}, which the tunnel drops: \
                 {error}"
            ));
        }
    };

    let limits = bridge_mtus.to_limits();
    let mut shrunk = Vec::new();
    for (record, new_mtu) in &to_lower {
        let Err(error) = set_attachment_mtu(ctx, &limits, record, *new_mtu) else {
            if limits.cards.iter().any(|card| card > new_mtu) && *new_mtu < record.mtu {
                shrunk.push(format!("`{}`", record.owner.target));
            }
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
    // A veth drops what exceeds its MTU, and an open TCP connection keeps its segment size.
    if !shrunk.is_empty() {
        ctx.warn(format!(
            "the MTU of {} is now {mtu}: larger packets from the LAN of `{bridge}` are lost, so \
             reopen any connections from there",
            join_with_commas(&shrunk)
        ));
    }
    if limits.default_mtus().link == mtu
        && let Err(error) = bridge_mtus.update_router_link_mtus(ctx)
    {
        ctx.warn(format!("the gateways on `{bridge}` may keep their MTU: {error}"));
    }
}

/// Attachments, each with its new MTU.
type ResizedAttachments = Vec<(AttachmentRecord, u32)>;

/// Reads the bridge, and lists the attachments whose link or port the tunnel lowers.
fn list_attachments_to_lower(
    ctx: &Context,
    tunnel: &TunnelRecord,
    bridge: &IfName,
) -> Result<Option<(BridgeMtuSnapshot, ResizedAttachments)>> {
    let Some(bridge_mtus) =
        BridgeMtuSnapshot::read_mtus_using_given_ovsdb(ctx, bridge, tunnel.ovs_db.as_ref())?
    else {
        return Ok(None);
    };
    let limits = bridge_mtus.to_limits();

    let mut to_lower = Vec::new();
    for record in ctx.registry()?.attachments_on_link(bridge)? {
        let mtu = record.mtu.min(limits.lowest_tunnel_mtu_for_vlan(record.access_vlan()));
        let port_mtu = record_with_new_mtu(&limits, &record, mtu).port_mtu();
        if mtu < record.mtu || port_mtu < record.port_mtu() {
            to_lower.push((record, mtu));
        }
    }
    Ok(Some((bridge_mtus, to_lower)))
}

/// Raises the MTU of the attachments that were limited by a tunnel that is being removed. As for
/// [`lower_attachment_mtus`], the caller must hold no bridge or tunnel lock, and a failure is only
/// a warning.
pub fn raise_attachment_mtus(ctx: &Context, tunnel: &TunnelRecord) {
    for record in tunnel.this_and_replaced_tunnel_record() {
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
    let Some(bridge_mtus) =
        BridgeMtuSnapshot::read_mtus_using_given_ovsdb(ctx, bridge, tunnel.ovs_db.as_ref())?
    else {
        return Ok(());
    };
    bridge_mtus.update_port_mtus(ctx, tunnel.mtu, |mtu| mtu == tunnel.mtu)
}
