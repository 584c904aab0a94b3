//! Warns of addresses that the hosts behind a tunnel may choose too.

use netpipe_context::Context;
use netpipe_registry::segment::Segment;
use netpipe_spec::{NetworkSpec, PortVlans};

/// For an address that was chosen from `network` without a probe. A range shows that the hosts have divided the subnet.
pub fn warn_if_tunnel_peers_may_reuse_ip(ctx: &Context, segment: &Segment, network: &NetworkSpec) {
    if ctx.records.is_shared() || !network.ranges.is_empty() {
        return;
    }
    let carries = |port: PortVlans| segment.vlan.is_none_or(|id| port.contains(id));
    let mut all = crate::tunnel::list_recorded_and_unrecorded_ovs(ctx)
        .into_iter()
        .flatten();
    if let Some(tunnel) = all
        .find(|it| it.bridge.as_ref() == Some(&segment.link) && it.port_vlans().is_none_or(carries))
    {
        ctx.warn_once(format!(
            "the hosts behind tunnel `{}` may choose the same address on {segment}: use a shared store, or give \
             each host its own range of addresses",
            tunnel.name
        ));
    }
}
