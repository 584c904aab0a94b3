//! Implements `--dry-run` for `netpipe tunnel add` and `netpipe tunnel del`.
//!
//! Before the real `tunnel add` plans anything, it recreates a missing bridge, and finishes or undoes
//! the work of a killed command. A dry run may do neither. It lists those steps, and plans the
//! tunnel as if they had run.

use super::amend::{self, TunnelAmendment};
use super::{
    ExistingTunnelPolicy, ValidatedRequest, cannot_add_tunnel_error_prefix,
    cannot_remove_tunnel_error_prefix, draft, find, mtu, normalise_and_validate, reconcile,
    reject_foreign_tunnel,
};
use crate::bridge::repair;
use crate::lifecycle_plan::{self, PlannedRecovery};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::messages::plan_to_shell_commands;
use netpipe_lookup::underlay;
use netpipe_plan::{OvsStep, Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec};
use netpipe_sys::link::Link;

/// Returns the shell commands that [`add`](super::add) would run.
pub fn dry_run_add(
    ctx: &Context,
    spec: &TunnelSpec,
    mut existing_policy: ExistingTunnelPolicy,
) -> Result<Vec<String>> {
    let ValidatedRequest { spec, is_ovs } = &normalise_and_validate(ctx, spec)?;

    let mut steps = Vec::new();
    let mut planned_bridge = None;
    if let Some(name) = &spec.bridge
        && !is_ovs
        && let Some(recreation) = repair::plan_linux_recreation_if_missing(ctx, name)?
    {
        steps = recreation.steps;
        planned_bridge = Some(recreation.link);
    }

    plan_to_shell_commands(&cannot_add_tunnel_error_prefix(spec), || {
        let netlink = &mut ctx.open_host_netlink()?;
        // Follow the same two paths as `lock_and_add`. `find` also sees an unrecorded Open vSwitch
        // tunnel, without giving it a record.
        let existing_record =
            if *is_ovs { find(ctx, &spec.name)? } else { ctx.registry()?.tunnel(&spec.name)? };
        if let Some(record) = existing_record
            && existing_policy == ExistingTunnelPolicy::Respect
        {
            let recovery = lifecycle_plan::plan_recovery(ctx, netlink, &record)?;
            let PlannedRecovery::Remove(mut removal_steps) = recovery else {
                steps.extend(plan_missing_links_peers_and_vlans(
                    ctx,
                    &record,
                    spec,
                    planned_bridge.as_ref(),
                )?);
                return Ok(steps);
            };

            // The new tunnel is planned against its bridge as that is now.
            if record.bridge == spec.bridge {
                removal_steps.retain(|step| !step_deletes_bridge_or_sets_its_mtu(step));
            }
            steps.extend(removal_steps);
            // The removal frees the name, unless someone else's link has taken it.
            let kernel_state = underlay::read_first_tunnel_link_state(netlink, &record);
            let has_own_link = kernel_state.is_ok_and(|state| state.tunnel.is_some());
            existing_policy = ExistingTunnelPolicy::ignore_existing_tunnel_if_replaced(
                record.ovs || has_own_link,
            );
        }

        let tunnel_draft = draft::reclaim_ips_and_plan_tunnel(
            ctx,
            netlink,
            spec,
            *is_ovs,
            existing_policy,
            planned_bridge,
        )?;
        for warning in tunnel_draft.warnings {
            ctx.warn(warning);
        }
        steps.extend(tunnel_draft.steps);
        Ok(steps)
    })
}

fn step_deletes_bridge_or_sets_its_mtu(step: &Step) -> bool {
    matches!(
        step,
        Step::DelUnusedBridge { .. }
            | Step::Ovs(OvsStep::DelBridge { .. })
            | Step::Tunnel(TunnelStep::BridgeMtu { .. })
    )
}

/// Plans giving a recorded tunnel the links, peers and VLANs that it lacks. `planned_bridge` is its
/// bridge, if that has yet to be recreated.
fn plan_missing_links_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
    planned_bridge: Option<&Link>,
) -> Result<Vec<Step>> {
    draft::check_matches_request(record, spec)?;
    let mut after = amend::with_requested_peers_and_vlans(record, spec);
    let change = TunnelAmendment::new(ctx, record, after.clone())?;
    if planned_bridge.is_none() {
        return change.plan_steps(ctx);
    }

    // `change` would find no bridge in the kernel, and plan a default one.
    let netlink = &mut ctx.open_host_netlink()?;
    mtu::fit_record_to_path_mtu(ctx, netlink, record, &mut after)?;
    let after = reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?;
    let mut link_states = underlay::read_kernel_state_per_tunnel_link(netlink, &after)?;
    for link_state in &mut link_states {
        link_state.bridge = planned_bridge.cloned();
    }
    Ok(plan::plan_converging_all_tunnel_links(record, &after, &link_states))
}

/// Returns the shell commands that would remove the tunnel's links. Empty if there is no such
/// tunnel.
pub fn dry_run_delete(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    plan_to_shell_commands(&cannot_remove_tunnel_error_prefix(name), || {
        let Some(record) = find(ctx, name)? else {
            reject_foreign_tunnel(ctx, name)?;
            return Ok(Vec::new());
        };
        let steps = lifecycle_plan::plan_removal(ctx, &mut ctx.open_host_netlink()?, &record)?;
        super::check_removal_keeps_host_online(ctx, &record)?;
        Ok(steps)
    })
}
