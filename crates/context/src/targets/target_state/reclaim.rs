//! Decides whether a target is so certainly gone that others may take its addresses and ports.

use super::{TargetState, host_veth_end_exists, query_for_record};
use crate::Context;
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Target};

/// Returns whether other attachments may take a record's addresses and ports.
///
/// A namespace that cannot be found by name may still exist: a process may hold it, or an engine
/// may call netpipe in another mount namespace. So a proof of its deletion may be required: the
/// link's host end has disappeared, or no path leads to a namespace with the recorded cookie. See
/// `is_target_provably_gone`.
pub fn may_reclaim_addresses_and_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
) -> Result<bool> {
    let requester = if ctx.origin.is_from_engine() {
        ReclaimRequester::Engine
    } else {
        ReclaimRequester::Other
    };
    is_target_provably_gone(ctx, record, state, requester)
}

/// Returns whether a plugin call from an engine could reuse a record's addresses now. The caller
/// itself need not be such a call.
pub fn may_plugin_reuse_gone_targets_ips(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let state = query_for_record(ctx, record)?;
    is_target_provably_gone(ctx, record, &state, ReclaimRequester::Engine)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReclaimRequester {
    /// A container engine, which may call netpipe in another mount namespace.
    Engine,
    Other,
}

/// Returns whether a target in the state `Gone` has certainly lost its namespace. See
/// `may_reclaim_addresses_and_ports`.
///
/// Within one boot, the proof depends on the target:
///
/// - A container: `is_removed_containers_netns_gone` decides.
/// - Another target that is not found by a PID, in an engine's call: its host end has disappeared.
/// - Anything else: no path leads to a namespace with the recorded cookie.
fn is_target_provably_gone(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
    requester: ReclaimRequester,
) -> Result<bool> {
    let TargetState::Gone(_) = state else {
        return Ok(false);
    };
    // No namespace survives a reboot.
    if record.boot_id != ctx.boot_id()? {
        return Ok(true);
    }

    match &record.owner.target {
        Target::Container(_) => is_removed_containers_netns_gone(ctx, record),
        target if requester == ReclaimRequester::Engine && !target.is_pid_based() => {
            // An engine's call may not see the namespace's path, so the only proof is that the host
            // end has disappeared. That proof is accepted only for a port of a bridge.
            let is_bridge_port = matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs);
            Ok(is_bridge_port && !host_veth_end_exists(ctx, record)?)
        }
        _ => Ok(ctx.find_netns_path_by_cookie(record.netns_cookie).is_none()),
    }
}

fn is_removed_containers_netns_gone(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    // A hook may not see the sandbox of another engine's container, so require that the host end
    // has disappeared.
    let is_in_hook = ctx.origin.is_engine_api_blocked_by_hook();
    if record.sandbox.is_some() && is_in_hook {
        return Ok(!host_veth_end_exists(ctx, record)?);
    }
    Ok(true)
}
