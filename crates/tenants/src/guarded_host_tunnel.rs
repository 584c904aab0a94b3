//! Wraps the operations of `tunnel` to keep containers out of the host's tunnels. NAT would give a
//! container's forged VXLAN packet this host's address, so packets to each peer's port are dropped.
//!
//! The rules are written after the tunnel's record and before its link. If that fails, the
//! operation is rolled back.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::{nat, sync_nat_with_host_routing};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::nat_undo;
use netpipe_host::tunnel::{self, TunnelAddOutcome};
use netpipe_plan::tunnel_hosts::UserSpecifiedTunnelPeer;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec};

pub fn add_tunnel_with_container_drop_rules(
    ctx: &Context,
    spec: &TunnelSpec,
) -> Result<TunnelAddOutcome> {
    let outcome = tunnel::add(ctx, spec, write_container_drop_nft_rules);
    resync_drop_rules_after_tunnel_change(ctx, outcome)
}

/// Adds tunnels with [`tunnel::add_group`], and installs the rules that keep containers' packets out
/// of them.
pub fn add_group<'a>(
    ctx: &Context,
    specs: impl Iterator<Item = &'a TunnelSpec>,
) -> BTreeMap<IfName, Result<()>> {
    let results = tunnel::add_group(ctx, specs, write_container_drop_nft_rules);
    if !results.is_empty() {
        sync_nat_with_host_routing(&ctx.clone_ignoring_signals());
    }
    results
}

/// Creates or reconfigures a tunnel with [`tunnel::exact::create_or_reconfigure_tunnel`], and
/// updates the rules that keep containers' packets out of it.
pub fn create_or_reconfigure_guarded_tunnel(
    ctx: &Context,
    spec: &TunnelSpec,
) -> Result<TunnelAddOutcome> {
    let outcome =
        tunnel::exact::create_or_reconfigure_tunnel(ctx, spec, write_container_drop_nft_rules);
    resync_drop_rules_after_tunnel_change(ctx, outcome)
}

/// Returns whether the tunnel existed.
pub fn delete_and_update_nat(ctx: &Context, name: &IfName) -> Result<bool> {
    let outcome = tunnel::delete(ctx, name);
    resync_drop_rules_after_tunnel_change(ctx, outcome)
}

/// Returns whether anything changed.
pub fn add_peer(ctx: &Context, name: &IfName, peer: &UserSpecifiedTunnelPeer) -> Result<bool> {
    let outcome = tunnel::add_peer(ctx, name, peer, write_container_drop_nft_rules);
    resync_drop_rules_after_tunnel_change(ctx, outcome)
}

/// Returns whether the peer existed.
pub fn delete_peer(ctx: &Context, name: &IfName, host: IpAddr) -> Result<bool> {
    let outcome = tunnel::delete_peer(ctx, name, host, write_container_drop_nft_rules);
    resync_drop_rules_after_tunnel_change(ctx, outcome)
}

/// Completes a tunnel command whose process was killed. Then installs the rules that keep
/// containers' packets out of the tunnel, so that they are in place before a repair recreates the
/// link.
pub fn resume_tunnel_command_then_guard_it(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    tunnel::resume_interrupted_command(ctx, record, write_container_drop_nft_rules)?;
    write_container_drop_nft_rules(ctx)
}

pub fn move_tunnel_ends_to_current_host_ips(ctx: &Context, name: &IfName) -> Result<()> {
    let outcome = tunnel::hosts::follow(ctx, name, write_container_drop_nft_rules);
    outcome.and(write_container_drop_nft_rules(ctx))
}

fn write_container_drop_nft_rules(ctx: &Context) -> Result<()> {
    // Without NAT, no container can send packets from the host's address, so no drop rules are
    // needed.
    if !nat_undo::state_file_exists(ctx) {
        return Ok(());
    }

    let _lock = ctx.lock_routes()?;
    let fatal_networks = None;
    nat::compare::plan_container_to_tunnel_drop_rules(ctx)
        .and_then(|plan| plan.apply(ctx, fatal_networks))
        .map(drop)
        .map_err(|error| error.with_prefix("cannot keep containers out of the tunnel"))
}

/// Brings the drop rules up to date after a tunnel operation, and returns the operation's
/// `outcome`. This removes the drop rules of tunnels and peers that were deleted or rolled back. A
/// leftover drop rule is harmless, so a failure is only a warning.
fn resync_drop_rules_after_tunnel_change<T>(ctx: &Context, outcome: Result<T>) -> Result<T> {
    if outcome.is_ok() {
        sync_nat_with_host_routing(ctx);
    } else if nat_undo::state_file_exists(ctx) {
        // A received signal would abort this part of the rollback. Clear the signal: the error in
        // `outcome` already reports it.
        ctx.interrupt.clear_received_signal();
        if let Err(error) = write_container_drop_nft_rules(ctx) {
            ctx.warn(format!("{error}; see `netpipe check`"));
        }
    }
    outcome
}
