//! Lowers the MTU of a bridge's attachments to that of its tunnel, on both ends of each veth pair.
//! A tunnel drops larger packets silently.

use crate::bridge::mtu::{MtuLimits, resize_attachment};
use netpipe_base::{Kind, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;

/// The host ends that [`fit`] adjusts.
pub fn ends(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let users = ctx.registry()?.users_of(bridge)?.into_iter();
    Ok(users.filter_map(|record| record.host_ifname).collect())
}

/// Lowers and records the MTU of the attachments that a tunnel may carry. The caller must
/// hold no bridge or tunnel lock, because target locks come first. A failure is only a warning,
/// since the tunnel works anyway.
pub fn fit(ctx: &Context, tunnel: &TunnelRecord) {
    let (Some(bridge), vlan, mtu) = (&tunnel.bridge, tunnel.vlan, tunnel.mtu) else {
        return;
    };
    let users = ctx.registry().and_then(|all| all.users_of(bridge));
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
        let Err(error) = resize_attachment(ctx, record, mtu) else {
            continue;
        };
        let (target, ifname) = (&record.owner.target, &record.owner.ifname);
        ctx.warn(format!(
            "`{ifname}` of `{target}` keeps its MTU of {}, and the tunnel drops its packets longer \
             than {mtu}: {error}",
            record.mtu
        ));
        if matches!(error.kind(), Kind::Interrupted(_)) {
            return;
        }
    }
}

/// Raises the MTU of the attachments that a leaving tunnel has limited. Locks and failures are as for [`fit`].
pub fn release_ports(ctx: &Context, tunnel: &TunnelRecord) {
    for record in tunnel.with_replaced() {
        let Some(bridge) = &record.bridge else {
            continue;
        };
        let resize =
            |limits: MtuLimits| limits.resize_ports(ctx, record.mtu, |mtu| mtu == record.mtu);
        let limits = MtuLimits::read(&super::context_of(ctx, record), bridge);
        if let Err(error) = limits.and_then(|limits| limits.map_or(Ok(()), resize)) {
            ctx.warn(format!(
                "attachments to `{bridge}` may keep the tunnel's MTU of {}: {error}",
                record.mtu
            ));
        }
    }
}
