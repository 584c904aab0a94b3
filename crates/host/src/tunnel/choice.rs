//! Chooses who makes a tunnel: Open vSwitch if its bridge is there, else the kernel.

use super::ovs_tunnel;
use crate::bridge::ovs_bridge;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::{TunnelKind, TunnelSpec};

/// The validated request, and whether it is for Open vSwitch.
pub fn resolve(ctx: &Context, mut spec: TunnelSpec) -> Result<(TunnelSpec, bool)> {
    spec.bridge = spec.bridge.map(|name| ctx.link_name(&name)).transpose()?;
    let switched = match &spec.bridge {
        Some(bridge) => ovs_bridge::is_meant(ctx, bridge)?,
        None => false,
    };
    // Open vSwitch's gre carries Ethernet frames.
    if switched && spec.kind == TunnelKind::Gre {
        spec.kind = TunnelKind::Gretap;
    }
    Ok((spec.validated()?, switched))
}

/// Makes the tunnel unless it exists.
pub fn add(ctx: &Context, spec: TunnelSpec) -> Result<()> {
    match resolve(ctx, spec)? {
        (spec, true) => ovs_tunnel::add(ctx, &spec).map(drop),
        (spec, false) => super::add(ctx, &spec).map(drop),
    }
}
