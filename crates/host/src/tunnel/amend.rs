//! Adds or removes the peers and VLANs of an existing tunnel, or lowers its MTU, while the tunnel
//! keeps running.
//!
//! No link may exist that the tunnel's record does not mention. So removed peers go first, then the
//! record is updated, and only then are new links created. Just before that, `write_guards` writes
//! the firewall rules that must exist before a new link carries a packet. If a bridged tunnel gains
//! a peer or VLAN, a test broadcast finally checks for a loop. If anything fails, the old state is
//! restored.

use super::{
    TunnelAddOutcome, key_conflict, lock_bridge_if_any, mtu, ovs_tunnel, port_mtu, reconcile,
    validate,
};
use crate::bridge::repair;
use crate::lifecycle::WriteFirewallGuardsFn;
use crate::loop_detection;
use crate::recorded_loops;
use crate::tunnel_firewall;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_exec::{Executor, fault_injection, vlan_notrack};
use netpipe_plan::{Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, VlanEdits};

pub fn lock_and_change_peers_or_vlans(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
    plan_change: impl FnOnce(&TunnelRecord) -> Result<TunnelAmendment>,
) -> Result<TunnelAddOutcome> {
    // The bridge may be missing, as after a reboot. Recreate it before the locks are taken, because
    // that takes the bridge's lock itself.
    let unlocked_record = ctx.registry()?.tunnel(name)?;
    if let Some(bridge) = unlocked_record.and_then(|record| record.bridge) {
        repair::recreate_if_missing(ctx, &bridge)?;
    }

    let outcome = {
        let _tunnel_lock = ctx.lock_tunnel(name)?;
        // Get a sound record to start from: create one for an Open vSwitch tunnel that has none,
        // and finish or undo an interrupted creation or removal.
        ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
        let record =
            reconcile::load_and_recover(ctx, name)?.ok_or_else(|| tunnel_not_found_error(name))?;
        // `replaces` holds the tunnel's previous settings while a change of its options is
        // unfinished.
        if record.replaces.is_some() {
            return Err(Error::conflict(format!("a command that changed `{name}` did not finish"))
                .with_hint("`netpipe check --repair` finishes it"));
        }

        let _bridge_lock = lock_bridge_if_any(ctx, record.bridge.as_ref())?;
        plan_change(&record)?.apply(ctx, write_guards)?
    };

    // `asked_mtu` is set if netpipe has had to lower the tunnel's MTU, as for a VLAN tag. The MTUs
    // of the containers on the bridge then have to be lowered too.
    if outcome.record.asked_mtu.is_some() {
        port_mtu::lower_attachment_mtus(ctx, &outcome.record);
    }
    Ok(outcome)
}

pub fn with_requested_peers_and_vlans(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut after = record.clone();
    for host in spec.remotes() {
        after.add_remote(host);
    }
    after.add_hosts(&spec.hosts);
    after.prune_hosts_and_set_record_version();

    if !ovs_port_already_carries(record, &spec.vlans) {
        after.vlans = record.vlans.merged_with(&spec.vlans);
    }
    after
}

/// Returns whether the tunnel is an Open vSwitch port that already carries the `requested` VLANs.
/// A port without a VLAN list carries every VLAN tagged, so adding tagged VLANs changes nothing.
fn ovs_port_already_carries(record: &TunnelRecord, requested: &VlanEdits) -> bool {
    // `no_default` takes a port out of the bridge's default VLAN, as a `--trunk` list does.
    let has_vlan_list = record.vlans.no_default;
    let adds_only_tagged_vlans = !requested.no_default && requested.added.untagged.is_empty();
    record.ovs && !has_vlan_list && adds_only_tagged_vlans
}

/// The steps of a change, divided at the moment when the new record is stored.
struct PhasedSteps {
    /// The steps that run before the record is stored.
    peer_removals: Vec<Step>,
    /// The steps that run after the record is stored.
    remaining: Vec<Step>,
}

impl PhasedSteps {
    fn is_empty(&self) -> bool {
        self.peer_removals.is_empty() && self.remaining.is_empty()
    }

    fn has_deletions(&self) -> bool {
        let deletes_link = |step: &Step| matches!(step, Step::Tunnel(TunnelStep::Del { .. }));
        !self.peer_removals.is_empty() || self.remaining.iter().any(deletes_link)
    }
}

/// A validated change to the peers, VLANs or MTU of a tunnel.
pub struct TunnelAmendment {
    /// The record as it is stored now.
    stored: TunnelRecord,
    /// The state against which removals are planned. It starts as a copy of `stored`. To remove a
    /// peer or VLAN that only the kernel has, the caller adds it here.
    pub outdated: TunnelRecord,
    /// The record that the change stores.
    after: TunnelRecord,
    warnings: Vec<String>,
}

impl TunnelAmendment {
    /// Validates the change from `before` to `after`, and lowers the new MTU if it no longer fits
    /// the path to the peers.
    pub fn new(ctx: &Context, before: &TunnelRecord, mut after: TunnelRecord) -> Result<Self> {
        let netlink = &mut ctx.open_host_netlink()?;
        let mut warnings = validate::check_peers_and_vlans(ctx, netlink, Some(before), &after)?;
        recorded_loops::check_tunnel(ctx, Some(before), &after)?;
        warnings.extend(mtu::fit_record_to_path_mtu(ctx, netlink, before, &mut after)?);

        Ok(Self {
            stored: before.clone(),
            outdated: before.clone(),
            after: reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?,
            warnings,
        })
    }

    /// Returns the change's steps as one list, without running them. The steps that remove peers
    /// come first.
    pub fn plan_steps(&self, ctx: &Context) -> Result<Vec<Step>> {
        let steps = self.plan_peer_removals_and_remaining_steps(ctx)?;
        Ok([steps.peer_removals, steps.remaining].concat())
    }

    fn plan_peer_removals_and_remaining_steps(&self, ctx: &Context) -> Result<PhasedSteps> {
        let remaining = reconcile::plan_converge_to_record(
            ctx,
            &mut ctx.open_host_netlink()?,
            &self.outdated,
            &self.after,
        )?;
        let peer_removals = self.plan_peer_removals(ctx);
        crate::bridge::host_paths::reject_steps_that_cut_host_off(
            ctx,
            &[&peer_removals[..], &remaining].concat(),
        )?;
        Ok(PhasedSteps { peer_removals, remaining })
    }

    /// Plans deleting each removed peer's link in a mesh, or else its VXLAN flood entry.
    fn plan_peer_removals(&self, ctx: &Context) -> Vec<Step> {
        let Self { outdated, after, .. } = self;

        if outdated.has_bridge_port_per_remote_host() {
            let removed_links = outdated
                .split_into_record_per_link()
                .into_iter()
                .filter(|link| !after.has_link(link.name.as_str()));
            let plan_deletion = |link| {
                if after.ovs {
                    ovs_tunnel::plan_port_deletion(ctx, &link)
                } else {
                    plan::delete_link_step(&link)
                }
            };
            return removed_links.map(plan_deletion).collect();
        }

        outdated
            .peers
            .iter()
            .filter(|host| !after.peers.contains(host))
            .map(|&host| Step::Tunnel(TunnelStep::DelPeer { name: after.name.clone(), host }))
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
        let Self { stored, after, .. } = &self;
        let registry = ctx.registry()?;
        let steps = self.plan_peer_removals_and_remaining_steps(ctx)?;

        let mut netlink = ctx.open_host_netlink()?;
        if let Some(bridge) = &after.bridge
            && steps.is_empty()
        {
            vlan_notrack::sync_nft_table_for_bridge(&mut netlink, bridge);
        }

        let target_netns = None;
        let mut executor = Executor::new(&mut netlink, target_netns, &ctx.interrupt);

        // First phase: remove the peers and store the new record. A failure is kept in `result`, so
        // that it skips the later steps and reaches the rollback below.
        let changes_record = stored != after;
        let mut result = executor.run_steps(&steps.peer_removals);
        if result.is_ok() && changes_record {
            result = registry.update_record(stored, after);
        }
        let is_record_updated = result.is_ok() && changes_record;

        if is_record_updated {
            result = fault_injection::inject_if_due("the record");
        }
        if result.is_ok() {
            result = self.write_firewall_rules_then_run_steps(
                ctx,
                &mut executor,
                &steps.remaining,
                write_guards,
            );
        }

        // On failure, the steps are rolled back and `restore` puts the old record back.
        let restore = || {
            if is_record_updated {
                registry.update_record(after, stored)?;
                tunnel_firewall::sync_table_or_warn(ctx);
            }
            // The executor cannot roll back a deletion, so recreate what was deleted.
            if steps.has_deletions() {
                recreate_links_and_peers(ctx, stored)?;
            }
            Ok(())
        };
        keep_or_roll_back_steps(executor, result, restore)
            .map_err(|error| key_conflict::add_key_used_in_other_netns_hint(ctx, after, error))?;

        let changed = !steps.is_empty() || stored.peers != after.peers;
        for warning in self.warnings {
            ctx.warn(warning);
        }
        Ok(TunnelAddOutcome { record: self.after, changed })
    }

    /// Writes the firewall rules that must exist before a new link carries packets, runs `steps`,
    /// and checks that they have created no loop.
    fn write_firewall_rules_then_run_steps(
        &self,
        ctx: &Context,
        executor: &mut Executor<'_>,
        steps: &[Step],
        write_guards: WriteFirewallGuardsFn,
    ) -> Result<()> {
        recorded_loops::check_tunnel(ctx, Some(&self.stored), &self.after)?;
        write_guards(ctx)?;
        tunnel_firewall::sync_table(ctx)?;
        executor.run_steps(steps)?;
        self.reject_new_loop(ctx)
    }

    fn reject_new_loop(&self, ctx: &Context) -> Result<()> {
        let Self { stored, after, .. } = self;
        let adds_peer = after.remotes().any(|host| !stored.has_remote(host));
        // Removing a peer or VLAN cannot close a loop, so probe only after an addition.
        let old_vlans = stored.vlans.added.all_vlans();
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
    // With equal old and new records, the plan removes no peers, VLANs or routes.
    let old_record = record;
    let steps =
        reconcile::plan_converge_to_record(uninterruptible_ctx, netlink, old_record, record)?;
    run_steps_or_roll_back(uninterruptible_ctx, netlink, &steps)
}

/// A callback that writes no firewall rules, for a change that keeps the tunnel's endpoints.
pub(crate) const NO_FIREWALL_GUARD_UPDATE: WriteFirewallGuardsFn = |_| Ok(());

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

    // The tunnel's record names no bridge, so work out its MTU on a copy that has the bridge and
    // the VLANs.
    let mut as_bridge_port = TunnelRecord { bridge: Some(bridge.clone()), vlans, ..before.clone() };
    if let Some(warning) = validate::shared_mac_learning_warning(&as_bridge_port) {
        ctx.warn(warning);
    }

    mtu::fit_record_to_path_mtu(ctx, &mut ctx.open_host_netlink()?, &before, &mut as_bridge_port)?;
    // If the tags need room, store just the lower MTU in the real record, and lower the MTUs of the
    // bridge's containers too.
    if as_bridge_port.mtu != before.mtu {
        lock_and_change_peers_or_vlans(ctx, port, NO_FIREWALL_GUARD_UPDATE, |record| {
            let mut after = record.clone();
            after.mtu = as_bridge_port.mtu;
            after.asked_mtu = as_bridge_port.asked_mtu;
            TunnelAmendment::new(ctx, record, after)
        })?;
        port_mtu::lower_attachment_mtus(ctx, &as_bridge_port);
    }
    Ok(())
}

pub(super) fn tunnel_not_found_error(name: &IfName) -> Error {
    Error::not_found(format!("netpipe has no tunnel `{name}`"))
        .with_hint("see `netpipe tunnel list`")
}
