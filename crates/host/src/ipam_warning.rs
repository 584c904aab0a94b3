//! Warns when a host behind a tunnel may allocate the same IP address as this host. A segment is a
//! layer 2 network: a bridge or other link, or one of its VLANs.

use netpipe_context::Context;
use netpipe_registry::segment::Segment;
use netpipe_spec::{NetworkSpec, PortVlans};

/// Warns that hosts behind a tunnel may allocate the same IP address as this host. Call this after
/// allocating from `network` without a probe. Does not warn if the store is shared, or if the
/// network has ranges, which show that the hosts have divided the subnet.
pub fn warn_if_tunnel_peers_may_reuse_ip(ctx: &Context, segment: &Segment, network: &NetworkSpec) {
    if ctx.records.is_shared() || !network.ranges.is_empty() {
        return;
    }

    let carries_segment_vlan =
        |port_vlans: PortVlans| segment.vlan.is_none_or(|id| port_vlans.contains(id));
    let mut tunnels = crate::tunnel::list_recorded_and_unrecorded_ovs(ctx)
        .into_iter()
        .flatten();
    if let Some(tunnel) = tunnels.find(|record| {
        record.bridge.as_ref() == Some(&segment.link)
            && record.port_vlans().is_none_or(carries_segment_vlan)
    }) {
        ctx.warn_once(format!(
            "the hosts behind tunnel `{}` may choose the same address on {segment}: use a \
             shared store, or give each host its own range of addresses",
            tunnel.name
        ));
    }
}
