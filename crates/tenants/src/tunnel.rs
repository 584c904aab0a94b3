//! Adds, changes and removes a tunnel together with the rules that keep containers out of it. Every entry point
//! uses these functions.
//!
//! The rules are written after the record and before the link. If they fail, the operation fails and is undone.

use std::net::IpAddr;

use crate::{follow_host_routing, nat};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::lent;
use netpipe_host::tunnel::{self, Added};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec};

/// See [`tunnel::add`].
pub fn add(ctx: &Context, spec: &TunnelSpec) -> Result<Added> {
    update_nat_after(ctx, tunnel::add(ctx, spec, write_guards))
}

/// See [`tunnel::exact::set_exactly`].
pub fn set_exactly(ctx: &Context, spec: &TunnelSpec) -> Result<Added> {
    update_nat_after(ctx, tunnel::exact::set_exactly(ctx, spec, write_guards))
}

/// See [`tunnel::del`].
pub fn del(ctx: &Context, name: &IfName) -> Result<bool> {
    update_nat_after(ctx, tunnel::del(ctx, name))
}

/// See [`tunnel::add_peer`].
pub fn add_peer(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    update_nat_after(ctx, tunnel::add_peer(ctx, name, host, write_guards))
}

/// See [`tunnel::del_peer`].
pub fn del_peer(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    update_nat_after(ctx, tunnel::del_peer(ctx, name, host, write_guards))
}

/// Finishes a killed command, and guards the tunnel before a repair recreates it.
pub fn prepare_repair(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    tunnel::resume_command(ctx, record, write_guards)?;
    write_guards(ctx)
}

fn write_guards(ctx: &Context) -> Result<()> {
    // Without NAT, no container sends from the host's address.
    if !lent::exists(ctx) {
        return Ok(());
    }
    let _lock = ctx.lock_routes()?;
    let written = nat::compare::plan_tunnel_guards(ctx).and_then(|plan| plan.run(ctx, None));
    written
        .map(drop)
        .map_err(|error| error.while_doing("cannot keep containers out of the tunnel"))
}

/// Drops the rules of ends that are gone or undone. A rule too many opens nothing, so a failure only warns.
fn update_nat_after<T>(ctx: &Context, outcome: Result<T>) -> Result<T> {
    if outcome.is_ok() {
        follow_host_routing(ctx);
    } else if lent::exists(ctx) {
        // The error carries the signal, which would stop this part of the undo.
        ctx.interrupt.clear();
        if let Err(error) = write_guards(ctx) {
            ctx.warn(format!("{error}; see `netpipe check`"));
        }
    }
    outcome
}
