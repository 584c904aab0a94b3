//! Carries out a change to an existing tunnel, all or nothing.
//!
//! The new record is stored first, with the old one in its field `replaces`; the change is then
//! *pending*. Then the links change, then the containers' MTUs, and finally `replaces` is cleared.
//! A repair that finds `replaces` set knows both ends of the change, and can finish it. If a step
//! fails, the change is undone by the same code, with the two records swapped.
//!
//! Locks are taken in this order: the lock on link changes, the tunnel's lock, the bridges' locks.
//! A container must be locked before a tunnel, so the tunnel's lock is released while the
//! containers' interfaces (*attachments*) are updated. That is why the record is read again before
//! the commit.

use std::collections::BTreeSet;

use super::{context_with_tunnel_ovs_db, key_conflict, link_changes, ovs_tunnel, reconcile};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::bridge::recorded_vlans::{self, apply_port_vlans_and_probe_for_loop};
use crate::bridge::{addresses, bridge_record, mtu, repair, vlan_filtering};
use crate::lifecycle::{self, WriteFirewallGuardsFn};
use crate::loop_detection::LoopCheck;
use crate::tunnel_firewall;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::Step;
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;

#[derive(Clone, Copy)]
struct TunnelTransition<'a> {
    ctx: &'a Context,
    before: &'a TunnelRecord,
    after: &'a TunnelRecord,
    write_guards: WriteFirewallGuardsFn,
    mode: TransitionMode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransitionMode {
    /// The first attempt, by the command that requested the change.
    First,
    /// An attempt to finish a change whose command was killed. If a signal interrupts the attempt,
    /// the change is left to the next repair instead of being undone.
    Resumed,
    /// The rollback to the old record after a failure. Skips the checks that could reject a new
    /// request.
    Undo,
}

/// Changes a tunnel to the record that `build_new_record` derives from the current one, and returns
/// the new record. Returns `None` if the tunnel does not exist or `build_new_record` returns
/// `None`. The caller must not have locked link changes, a target, a bridge or a tunnel.
pub(super) fn change_tunnel(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
    build_new_record: impl FnOnce(&TunnelRecord) -> Result<Option<TunnelRecord>>,
) -> Result<Option<TunnelRecord>> {
    let _link_changes_lock = ctx.lock_bridge_and_tunnel_changes()?;
    finish_killed_change(ctx, name, write_guards)?;

    // Get a sound record to start from: create one for an old Open vSwitch tunnel that has none,
    // and finish or undo an interrupted creation or removal.
    let tunnel_lock = ctx.lock_tunnel(name)?;
    ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
    let Some(before) = reconcile::load_and_recover(ctx, name)? else {
        return Ok(None);
    };
    let Some(after) = build_new_record(&before)? else {
        return Ok(None);
    };

    ctx.interrupt.fail_if_interrupted()?;
    let transition = TunnelTransition {
        ctx,
        before: &before,
        after: &after,
        write_guards,
        mode: TransitionMode::First,
    };
    transition.write_pending_tunnel_record(&before)?;
    transition.finish_or_undo(tunnel_lock)?;
    Ok(Some(after))
}

/// Waits for a running change of the tunnel to end. If its command was killed, finishes the change,
/// or undoes it if finishing fails. The caller must not have locked link changes, a target, a
/// bridge or a tunnel.
pub(super) fn await_or_finish_pending_change(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
) -> Result<()> {
    let record = ctx.registry()?.tunnel(name)?;
    let has_pending_change = record.is_some_and(|record| record.replaces.is_some());
    if !has_pending_change {
        return Ok(());
    }

    let _link_changes_lock = ctx.lock_bridge_and_tunnel_changes()?;
    finish_killed_change(ctx, name, write_guards)
}

/// Finishes or undoes the tunnel's pending change, if it has one. The caller holds the lock on link
/// changes, so the command that began the change is no longer running.
fn finish_killed_change(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
) -> Result<()> {
    let tunnel_lock = ctx.lock_tunnel(name)?;
    let Some(mut after) = ctx.registry()?.tunnel(name)? else {
        return Ok(());
    };
    // The user has since begun to delete the tunnel, which removes the links of both records
    // anyway.
    if after.removing {
        return Ok(());
    }
    // Split the pending record into the two ends of the change. Without `replaces`, no change is
    // pending.
    let Some(before) = after.replaces.take() else {
        return Ok(());
    };
    lifecycle::reject_record_of_other_netns(ctx, &after)?;

    let transition = TunnelTransition {
        ctx,
        before: &before,
        after: &after,
        write_guards,
        mode: TransitionMode::Resumed,
    };
    transition.finish_or_undo(tunnel_lock)
}

fn concurrent_change_error() -> Error {
    Error::conflict("another command has changed it in the meantime")
        .with_hint("repeat the command")
}

/// Returns the bridges whose MTU may change when the tunnel changes from `before` to `after`.
pub(super) fn list_bridges_with_mtu_change<'r>(
    before: &'r TunnelRecord,
    after: &'r TunnelRecord,
) -> BTreeSet<&'r IfName> {
    if before.mtu == after.mtu && before.bridge == after.bridge {
        return BTreeSet::new();
    }
    before.bridge.iter().chain(&after.bridge).collect()
}

impl TunnelTransition<'_> {
    /// Replaces `stored_record` with the pending record: `after`, with `before` embedded in it.
    fn write_pending_tunnel_record(self, stored_record: &TunnelRecord) -> Result<()> {
        let pending_record =
            TunnelRecord { replaces: Some(Box::new(self.before.clone())), ..self.after.clone() };
        self.ctx.registry()?.update_record(stored_record, &pending_record)
    }

    /// Returns the stored record, or `None` if another command has changed or removed it since this
    /// change began.
    fn read_record_if_change_still_pending(self) -> Result<Option<TunnelRecord>> {
        let record = self.ctx.registry()?.tunnel(&self.after.name)?;
        let is_pending = |record: &TunnelRecord| {
            !record.removing && record.replaces.as_deref() == Some(self.before)
        };
        // The record is still this change's if it is pending with the same old record, or has been
        // committed as `after`.
        Ok(record.filter(|record| record == self.after || is_pending(record)))
    }

    /// Carries out the change, and restores the old tunnel if that fails. Releases the tunnel's
    /// `lock` before updating the attachments' MTUs, because their targets must be locked first.
    fn finish_or_undo(self, lock: FileLock) -> Result<()> {
        let Err(error) = self.finish(lock) else {
            return Ok(());
        };

        // If a signal has interrupted a resumed change, leave the change to the next repair.
        if self.mode == TransitionMode::Resumed {
            self.ctx.interrupt.fail_if_interrupted()?;
        }

        let error = key_conflict::add_key_used_in_other_netns_hint(self.ctx, self.after, error);
        // The signal that may have caused the failure must not interrupt the undo too.
        self.ctx.interrupt.clear_received_signal();
        Err(match self.undo() {
            Ok(()) => error.with_hint("the previous tunnel has been restored"),
            Err(undo_error) => error
                .with_hint(format!("the previous tunnel could not be restored: {undo_error}"))
                .with_hint("run `netpipe check --repair`"),
        })
    }

    fn finish(self, lock: FileLock) -> Result<()> {
        fault_injection::inject_if_due("the record")?;
        self.change_links()?;
        drop(lock);

        self.update_mtus_and_commit()
    }

    /// Restores the old tunnel by running the change in reverse.
    fn undo(self) -> Result<()> {
        let lock = self.ctx.lock_tunnel(&self.after.name)?;
        let reverse =
            Self { before: self.after, after: self.before, mode: TransitionMode::Undo, ..self };
        // Make the reverse change pending first, so that a repair would finish the undo if this
        // command is killed.
        let stored_record =
            self.read_record_if_change_still_pending()?.ok_or_else(concurrent_change_error)?;
        reverse.write_pending_tunnel_record(&stored_record)?;
        reverse.change_links()?;
        drop(lock);

        reverse.update_mtus_and_commit()
    }

    fn lock_bridges(self) -> Result<Vec<FileLock>> {
        let names = self.before.bridge.iter().chain(&self.after.bridge).collect();
        let (locks, _links) = self.ctx.lock_links(&mut self.ctx.open_host_netlink()?, &names)?;
        Ok(locks)
    }

    /// Returns whether the change connects something new, and could therefore create a loop. Always
    /// false for an undo.
    fn may_close_loop(self) -> bool {
        let Self { before, after, .. } = self;
        let adds_peer = after.remotes().any(|host| !before.has_remote(host));
        // A new bridge, key or VNI, or other VLANs, connect the tunnel to a different layer 2
        // segment.
        let changes_segment = before.bridge != after.bridge
            || before.encap.id != after.encap.id
            || before.port_vlans() != after.port_vlans();
        self.mode != TransitionMode::Undo && (changes_segment || adds_peer)
    }

    /// Turns the links of `before` into those of `after`. The caller holds the tunnel's lock.
    fn change_links(self) -> Result<()> {
        let Self { ctx, after, .. } = self;

        // Recreating a missing bridge takes that bridge's lock, so it comes before the bridges are
        // locked.
        if let Some(bridge) = &after.bridge {
            repair::recreate_if_missing(ctx, bridge)?;
        }
        let _bridge_locks = self.lock_bridges()?;

        // An undo restores addresses that the tunnel already had, and the firewall rules that the
        // change wrote cover both records.
        if self.mode != TransitionMode::Undo {
            self.reclaim_and_check_changed_tunnel_ips()?;
            crate::recorded_loops::check_tunnel(ctx, Some(self.before), after)?;
            (self.write_guards)(ctx)?;
            tunnel_firewall::sync_table(ctx)?;
        }

        let steps = self.plan_link_steps()?;

        let mut netlink = ctx.open_host_netlink()?;
        let target_netns = None;
        let mut executor = Executor::new(&mut netlink, target_netns, &ctx.interrupt);
        let outcome = self.run_steps_then_restore_vlans_or_routes(&mut executor, &steps);
        // The pending record stays after a failure, because the undo or a repair needs it.
        let keep_record = || Ok(());
        keep_or_roll_back_steps(executor, outcome, keep_record)
    }

    /// Fails if the tunnel's addresses change, and one of the new ones is in use.
    fn reclaim_and_check_changed_tunnel_ips(self) -> Result<()> {
        if self.before.addresses == self.after.addresses {
            return Ok(());
        }
        host_link::free_stale_claims_and_check_link_ips(
            self.ctx,
            &self.after.host_addresses(),
            HostLinkIpAssignmentStage::Recorded,
        )
    }

    fn plan_link_steps(self) -> Result<Vec<Step>> {
        let Self { ctx, before, after, .. } = self;
        let mut steps = link_changes::plan_links_from_old_to_new_record(ctx, before, after)?;
        // A command that was killed while removing addresses may have left `promote_secondaries` on.
        if self.mode == TransitionMode::Resumed && !after.ovs {
            steps.extend(addresses::plan_promote_secondaries_reset(&after.name, &before.addresses));
        }
        Ok(steps)
    }

    /// Runs `steps`. Then sets the VLANs of a bridge port, or restores the routes of any other tunnel.
    fn run_steps_then_restore_vlans_or_routes(
        self,
        executor: &mut Executor<'_>,
        steps: &[Step],
    ) -> Result<()> {
        let Self { ctx, after, .. } = self;
        executor.run_steps(steps)?;
        if after.is_waiting_for_absent_hosts() {
            return Ok(());
        }

        if let Some(bridge) = &after.bridge {
            let loop_check = LoopCheck::select_probe_mode_if_loop_possible(self.may_close_loop());
            return apply_port_vlans_and_probe_for_loop(ctx, executor, bridge, loop_check);
        }

        // Plan and apply the new record a second time to restore routes: the kernel deletes a
        // link's routes together with its last IPv4 address.
        let mut netlink = ctx.open_host_netlink()?;
        executor.run_steps(&reconcile::plan_converge_to_record(ctx, &mut netlink, after, after)?)
    }

    /// Updates the MTUs of the bridges and their ports. Then marks the tunnel change as complete,
    /// by clearing `replaces` in the stored record.
    fn update_mtus_and_commit(self) -> Result<()> {
        let Self { ctx, before, after, .. } = self;

        // No tunnel or bridge lock is held here, because each container has to be locked first.
        for bridge in list_bridges_with_mtu_change(before, after) {
            mtu::update_bridge_and_port_mtus(
                &context_with_tunnel_ovs_db(ctx, after),
                bridge,
                before.mtu,
            )?;
        }

        // Take the locks again, and make sure that no other command has touched the record in
        // between.
        let _lock = ctx.lock_tunnel(&after.name)?;
        let _bridge_locks = self.lock_bridges()?;
        let record =
            self.read_record_if_change_still_pending()?.ok_or_else(concurrent_change_error)?;
        self.remove_old_bridge_settings()?;
        let committed_record = TunnelRecord { replaces: None, ..record.clone() };
        ctx.registry()?.update_record(&record, &committed_record)?;
        // Until now, the table has also allowed the peers of the old record.
        tunnel_firewall::sync_table(&ctx.to_uninterruptible())
    }

    /// Removes bridge settings that only the tunnel's old configuration needed, and an automatic
    /// bridge that is now unused.
    fn remove_old_bridge_settings(self) -> Result<()> {
        let Self { ctx, before, after, .. } = self;

        if let Some(bridge) = &before.bridge {
            self.clean_up_old_bridge(bridge)?;
        }

        // The tunnel's own record now has its VLANs, so drop any that the bridge's record has for
        // this port.
        if let Some(bridge) = &after.bridge {
            recorded_vlans::delete_recorded_vlans_of_port(ctx, bridge, &after.name)?;
        }
        // An MTU that a tunnel saved for these bridges earlier is obsolete now, and must not be
        // restored.
        for bridge in list_bridges_with_mtu_change(before, after) {
            mtu::clear_bridge_mtu_in_tunnel_records(ctx, bridge)?;
        }
        Ok(())
    }

    /// Turns off VLAN filtering that only the old tunnel needed, and deletes the bridge if it was
    /// created automatically and is now unused.
    fn clean_up_old_bridge(self, bridge: &IfName) -> Result<()> {
        let Self { ctx, before, after, .. } = self;
        let recorded_config = bridge_record::find(ctx, bridge)?.and_then(|record| record.config);
        let is_filtering_configured = recorded_config.is_some_and(|config| config.vlans.is_some());

        let mut steps = Vec::new();
        // VLAN filtering stays if the user has asked for it in the bridge's own options.
        if before.port_vlans().is_some() && !is_filtering_configured {
            steps.extend(vlan_filtering::plan_disable_if_unused(ctx, bridge)?);
        }
        steps.extend(link_changes::plan_unused_bridge_deletion(ctx, before, after)?);
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)?;
        bridge_record::delete_if_auto_bridge_gone(ctx, bridge)?;
        Ok(())
    }
}
