//! Adds, changes and removes a tunnel together with the rules that keep containers out of it. Every entry point
//! uses these functions.
//!
//! The rules are written after the record and before the link. If they fail, the operation fails and is undone.

use std::net::IpAddr;

use crate::{nat, sync_nat_with_host_routing};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::nat_undo;
use netpipe_host::tunnel::{self, TunnelAddOutcome};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec};

/// See [`tunnel::add`].
pub fn add_with_container_drop_rules(ctx: &Context, spec: &TunnelSpec) -> Result<TunnelAddOutcome> {
    delete_stale_tunnel_drop_rules(ctx, tunnel::add(ctx, spec, write_container_drop_nft_rules))
}

/// See [`tunnel::exact::create_or_reconfigure_tunnel`].
pub fn apply_exact_options(ctx: &Context, spec: &TunnelSpec) -> Result<TunnelAddOutcome> {
    delete_stale_tunnel_drop_rules(
        ctx,
        tunnel::exact::create_or_reconfigure_tunnel(ctx, spec, write_container_drop_nft_rules),
    )
}

/// See [`tunnel::delete`].
pub fn delete_and_update_nat(ctx: &Context, name: &IfName) -> Result<bool> {
    delete_stale_tunnel_drop_rules(ctx, tunnel::delete(ctx, name))
}

/// See [`tunnel::add_peer`].
pub fn add_peer(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    delete_stale_tunnel_drop_rules(
        ctx,
        tunnel::add_peer(ctx, name, host, write_container_drop_nft_rules),
    )
}

/// See [`tunnel::delete_peer`].
pub fn delete_peer(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    delete_stale_tunnel_drop_rules(
        ctx,
        tunnel::delete_peer(ctx, name, host, write_container_drop_nft_rules),
    )
}

/// Finishes a killed command, and guards the tunnel before a repair recreates it.
pub fn finish_killed_change_and_add_rules(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    tunnel::resume_interrupted_command(ctx, record, write_container_drop_nft_rules)?;
    write_container_drop_nft_rules(ctx)
}

fn write_container_drop_nft_rules(ctx: &Context) -> Result<()> {
    // Without NAT, no container sends from the host's address.
    if !nat_undo::state_file_exists(ctx) {
        return Ok(());
    }
    let _lock = ctx.lock_routes()?;
    let written = nat::compare::plan_container_to_tunnel_drop_rules(ctx)
        .and_then(|plan| plan.apply(ctx, None));
    written
        .map(drop)
        .map_err(|error| error.with_prefix("cannot keep containers out of the tunnel"))
}

/// Drops the rules of ends that are gone or undone. A rule too many opens nothing, so a failure only warns.
fn delete_stale_tunnel_drop_rules<T>(ctx: &Context, outcome: Result<T>) -> Result<T> {
    if outcome.is_ok() {
        sync_nat_with_host_routing(ctx);
    } else if nat_undo::state_file_exists(ctx) {
        // The error carries the signal, which would stop this part of the undo.
        ctx.interrupt.clear_received_signal();
        if let Err(error) = write_container_drop_nft_rules(ctx) {
            ctx.warn(format!("{error}; see `netpipe check`"));
        }
    }
    outcome
}
