//! Completes the state of releases up to 0.6.0 with what only the kernel can tell.

use ipnetwork::IpNetwork;

use crate::nat_undo::NatUndoState;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;

/// An old tunnel has no paths until its first repair, and a command for another must not cut it off.
pub(crate) fn add_missing_paths(ctx: &Context, tunnels: &mut [TunnelRecord]) -> Result<()> {
    for record in tunnels {
        if record.remotes().any(|peer| record.allowed_egress_path_to_peer(peer).is_none()) {
            let netlink = &mut ctx.open_host_netlink()?;
            record.paths = compare_recorded_paths_with_routes(netlink, record)?.paths;
        }
    }
    Ok(())
}

/// Returns whether NAT has added one of a bridge's `addresses`. An old state has no `ovs_links`, so
/// only this shows that the bridge's link has been up.
pub fn has_nat_gateway(state: &NatUndoState, bridge: &IfName, addresses: &[IpNetwork]) -> bool {
    addresses.iter().any(|ip| state.addresses.contains(&(bridge.clone(), *ip)))
}
