//! Changes the peers and the VLANs of an existing tunnel. A peer is a remote host of the tunnel,
//! and a mesh is a tunnel with one link for each peer.

use super::{
    TunnelAddOutcome, key_conflict, lock_bridge_if_any, mtu, ovs_tunnel, port_mtu, reconcile,
    validate,
};
use crate::bridge::{loop_detection, repair};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::{Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, VlanEdits};

/// Returns a copy of the record with the request's additional peers and VLANs.
pub fn with_requested_peers_and_vlans(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut after = record.clone();
    for host in spec.remotes() {
        if !after.has_remote(host) {
            after.peers.push(host);
        }
    }

    // An Open vSwitch port without a VLAN list already carries every VLAN tagged, so adding only
    // tagged VLANs changes nothing.
    let already_carries_vlans = record.ovs
        && !record.vlans.no_default
        && !spec.vlans.no_default
        && spec.vlans.added.untagged.is_empty();
    if !already_carries_vlans {
        after.vlans = record.vlans.merged_with(&spec.vlans);
    }
    after
}

/// A validated change to the peers or VLANs of a tunnel.
pub struct PeerAndVlanChange {
    /// The record as it is stored now.
    before: TunnelRecord,
    /// The old state against which removals are planned: the recorded peers and VLANs, plus any
    /// unrecorded ones that the command removes.
    pub outdated: TunnelRecord,
    /// The record that the change stores.
    after: TunnelRecord,
    warnings: Vec<String>,
}

impl PeerAndVlanChange {
    /// Validates the change from `before` to `after`, and lowers the new MTU if it no longer fits
    /// the path to the peers.
    pub fn new(ctx: &Context, before: &TunnelRecord, mut after: TunnelRecord) -> Result<Self> {
        let netlink = &mut ctx.open_host_netlink()?;
        let mut warnings = validate::check_peers_and_vlans(ctx, netlink, Some(before), &after)?;
        warnings.extend(mtu::fit_record_to_path_mtu(
            ctx, netlink, before, &mut after,
        )?);

        Ok(Self {
            before: before.clone(),
            outdated: before.clone(),
            after: reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?,
            warnings,
        })
    }

    /// Plans the change. The steps that remove peers come first.
    pub fn plan_steps(&self, ctx: &Context) -> Result<Vec<Step>> {
        let other_steps = reconcile::plan_converge_to_record(
            ctx,
            &mut ctx.open_host_netlink()?,
            &self.outdated,
            &self.after,
        )?;
        Ok([self.plan_peer_removals(ctx), other_steps].concat())
    }

    /// Plans deleting each removed peer's link in a mesh, or else its VXLAN flood entry.
    fn plan_peer_removals(&self, ctx: &Context) -> Vec<Step> {
        let Self {
            outdated, after, ..
        } = self;

        if outdated.is_mesh() {
            let removed_links = outdated
                .per_link_records()
                .into_iter()
                .filter(|link| !after.has_link(link.name.as_str()));
            let delete = |link| {
                if after.ovs {
                    ovs_tunnel::plan_port_deletion(ctx, &link)
                } else {
                    plan::delete_link_step(&link)
                }
            };
            return removed_links.map(delete).collect();
        }

        outdated
            .peers
            .iter()
            .filter(|host| !after.peers.contains(host))
            .map(|&host| {
                Step::Tunnel(TunnelStep::DelPeer {
                    name: after.name.clone(),
                    host,
                })
            })
            .collect()
    }

    /// Applies the change. Deletes the removed peers, then updates the record, and then creates the
    /// new links, so that a crash leaves no link without a record. The caller holds the locks of
    /// the tunnel and its bridge.
    pub(super) fn apply(
        self,
        ctx: &Context,
        write_guards: WriteFirewallGuardsFn,
    ) -> Result<TunnelAddOutcome> {
        let before = &self.before;
        let after = &self.after;
        let registry = ctx.registry()?;

        let steps = self.plan_steps(ctx)?;
        let (removals, other_steps) = steps.split_at(self.plan_peer_removals(ctx).len());

        // Remove peers, store the new record, and then run the remaining steps.
        let mut netlink = ctx.open_host_netlink()?;
        let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
        let mut is_record_updated = false;
        let result = executor.run_steps(removals).and_then(|()| {
            if before != after {
                registry.update_record(before, after)?;
                is_record_updated = true;
                fault_injection::inject_if_due("the record")?;
            }
            write_guards(ctx)?;
            executor.run_steps(other_steps)?;
            self.reject_new_loop(ctx)
        });

        // The executor cannot roll back a deletion, so a rollback must recreate what was deleted.
        let is_deletion = |step: &Step| matches!(step, Step::Tunnel(TunnelStep::Del { .. }));
        let has_deletions = !removals.is_empty() || other_steps.iter().any(is_deletion);
        let restore = || {
            if is_record_updated {
                registry.update_record(after, before)?;
            }
            if has_deletions {
                recreate_links_and_peers(ctx, before)?;
            }
            Ok(())
        };
        keep_or_roll_back_steps(executor, result, restore)
            .map_err(|error| key_conflict::add_key_used_in_other_netns_hint(ctx, after, error))?;

        let changed = !steps.is_empty() || before.peers != after.peers;
        for warning in self.warnings {
            ctx.warn(warning);
        }
        Ok(TunnelAddOutcome {
            record: self.after,
            changed,
        })
    }

    /// Fails if an added peer or VLAN has created a loop through the tunnel's bridge.
    fn reject_new_loop(&self, ctx: &Context) -> Result<()> {
        let Self { before, after, .. } = self;
        let adds_peer = after.remotes().any(|host| !before.has_remote(host));
        let old_vlans = before.vlans.added.all_vlans();
        let adds_vlan = !after.vlans.added.all_vlans().is_subset(&old_vlans);

        if let Some(bridge) = &after.bridge
            && (adds_peer || adds_vlan)
        {
            loop_detection::send_probe_and_reject_loop(ctx, bridge)?;
        }
        Ok(())
    }
}

/// Recreates the recorded links and peers that are missing. A signal cannot interrupt this.
fn recreate_links_and_peers(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    let uninterruptible_ctx = &ctx.to_uninterruptible();
    let netlink = &mut ctx.open_host_netlink()?;
    let steps = reconcile::plan_converge_to_record(uninterruptible_ctx, netlink, record, record)?;
    run_steps_or_roll_back(uninterruptible_ctx, netlink, &steps)
}

/// A callback that writes no firewall rules, for a change that keeps the tunnel's endpoints.
pub(crate) const NO_FIREWALL_GUARD_UPDATE: WriteFirewallGuardsFn = |_| Ok(());

/// Locks a tunnel and applies the change that `plan_change` derives from the tunnel's record.
pub fn lock_and_change_peers_or_vlans(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
    plan_change: impl FnOnce(&TunnelRecord) -> Result<PeerAndVlanChange>,
) -> Result<TunnelAddOutcome> {
    let unlocked_record = ctx.registry()?.tunnel(name)?;
    if let Some(bridge) = unlocked_record.and_then(|record| record.bridge) {
        repair::recreate_if_missing(ctx, &bridge)?;
    }

    let outcome = {
        let _tunnel_lock = ctx.lock_tunnel(name)?;
        ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
        let record =
            reconcile::load_and_recover(ctx, name)?.ok_or_else(|| tunnel_not_found_error(name))?;
        if record.replaces.is_some() {
            return Err(
                Error::conflict(format!("a command that changed `{name}` did not finish"))
                    .with_hint("`netpipe check --repair` finishes it"),
            );
        }

        let _bridge_lock = lock_bridge_if_any(ctx, record.bridge.as_ref())?;
        plan_change(&record)?.apply(ctx, write_guards)?
    };

    if outcome.record.asked_mtu.is_some() {
        port_mtu::lower_attachment_mtus(ctx, &outcome.record);
    }
    Ok(outcome)
}

/// If `port` is a recorded tunnel that was added to `bridge` as an ordinary port, lowers the
/// tunnel's MTU if the tags of `vlans` need the room.
pub(crate) fn apply_lower_link_mtu_for_vlan_tag(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    vlans: VlanEdits,
) -> Result<()> {
    let Some(before) = ctx.registry()?.tunnel(port)? else {
        return Ok(());
    };

    let mut as_bridge_port = TunnelRecord {
        bridge: Some(bridge.clone()),
        vlans,
        ..before.clone()
    };
    if let Some(warning) = validate::shared_mac_learning_warning(&as_bridge_port) {
        ctx.warn(warning);
    }

    mtu::fit_record_to_path_mtu(
        ctx,
        &mut ctx.open_host_netlink()?,
        &before,
        &mut as_bridge_port,
    )?;
    if as_bridge_port.mtu != before.mtu {
        lock_and_change_peers_or_vlans(ctx, port, NO_FIREWALL_GUARD_UPDATE, |record| {
            let mut after = record.clone();
            after.mtu = as_bridge_port.mtu;
            after.asked_mtu = as_bridge_port.asked_mtu;
            PeerAndVlanChange::new(ctx, record, after)
        })?;
        port_mtu::lower_attachment_mtus(ctx, &as_bridge_port);
    }
    Ok(())
}

pub(super) fn tunnel_not_found_error(name: &IfName) -> Error {
    Error::not_found(format!("netpipe has no tunnel `{name}`"))
        .with_hint("see `netpipe tunnel list`")
}
