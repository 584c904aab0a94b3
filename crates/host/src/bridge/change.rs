//! Gives an existing bridge exactly the requested options, in place and all or nothing.
//!
//! The new options are first written to the record, together with a list of what has yet to be
//! removed: the field `replaces`, called `pending_removal` in the code. A repair can finish a
//! killed change from it. If a step merely fails, the bridge and the record are put back as they
//! were.
//!
//! Start at `create_or_reconfigure_bridge`. The change is planned in `change_plan`. In both files,
//! the bridge's options appear under these names:
//! - `desired` is the command's request.
//! - `requested` is the same request, in the form in which options are recorded.
//! - `before` is the bridge's whole record before the change, if it has one.
//! - `current` has the options from that record, or else the defaults.
//! - `after` has the options to record: `requested`, plus the list of pending removals.

pub use super::change_plan::{
    PlannedBridgeChange, fill_in_recorded_options_if_changing, reclaim_ips_and_plan_change,
};
pub use super::option_differences::omits_recorded_option;

use std::net::IpAddr;

use super::{
    BridgeAddOutcome, DesiredBridgeConfig, addresses, bridge_record, change_steps, mtu,
    recorded_vlans, repair,
};
use crate::address::host_link::HostLinkIpAssignmentStage;
use crate::loop_detection;
use crate::loop_detection::LoopCheck;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::Step;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::undo::record_with_own_change_reverted;
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;

/// Creates a bridge, or changes it to have exactly the requested options. The bridge keeps its
/// owner, the gateway addresses of networks, and the NICs added with `bridge port add`. The caller
/// may hold the claims lock, which comes before all others, but no lock of a target, a bridge or
/// link changes.
///
/// Then runs `further_work`. If that fails, the change to an existing bridge is undone.
pub fn create_or_reconfigure_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    further_work: impl FnOnce() -> Result<()>,
) -> Result<BridgeAddOutcome> {
    let name = &desired.name;
    // `change_lock` keeps out other changes of bridges and tunnels throughout, even while the
    // bridge's own lock is released.
    let change_lock = ctx.lock_bridge_and_tunnel_changes()?;
    let bridge_lock = ctx.lock_bridge(name)?;
    let Some(change) = reclaim_ips_and_plan_change(ctx, desired)? else {
        // There is nothing to reconfigure: the bridge is missing, is not marked as netpipe's, or
        // already has these options. A plain `bridge add` handles each of those, and takes the
        // bridge's lock itself.
        drop((bridge_lock, change_lock));
        let add_outcome = create_or_complete_bridge(ctx, desired)?;
        return further_work().map(|()| add_outcome);
    };

    change.apply(ctx, desired, bridge_lock, further_work)
}

impl PlannedBridgeChange {
    /// Carries out the change and `further_work`, and undoes the change if either fails.
    ///
    /// The work has two halves, because of the order in which locks must be taken:
    /// - `check_ips_and_run_steps_before_removals` changes the bridge itself, under `bridge_lock`.
    /// - `finish` starts without that lock. It updates the containers' MTUs, runs `further_work`,
    ///   and removes the old addresses.
    fn apply(
        self,
        ctx: &Context,
        desired: &DesiredBridgeConfig,
        bridge_lock: FileLock,
        further_work: impl FnOnce() -> Result<()>,
    ) -> Result<BridgeAddOutcome> {
        let name = &desired.name;
        let mut netlink = ctx.open_host_netlink()?;
        let target_netns = None;
        let mut executor = Executor::new(&mut netlink, target_netns, &ctx.interrupt);

        // Record the new options first, so that a repair can finish a killed change.
        let record = self.build_new_record(ctx, name);
        let new_addresses = addresses::find_new_addresses(ctx, desired, &self.steps)?;
        ctx.registry()?.upsert_record(self.before.as_ref(), &record)?;

        // The address removals come last, because they cannot be fully undone.
        let (first_steps, removals) = addresses::partition_trailing_removal_steps(&self.steps);
        if let Err(error) = self.check_ips_and_run_steps_before_removals(
            ctx,
            desired,
            &new_addresses,
            &mut executor,
            first_steps,
        ) {
            // Hold the lock through the undo, so that no other command relies on the reverted changes.
            return Err(self.undo(ctx, name, &record, &mut executor, Some(bridge_lock), error)?);
        }
        // Changing a container's MTU needs that container's lock, which must be taken before a
        // bridge's lock. So the bridge's lock is released here.
        drop(bridge_lock);

        if let Err(error) = self.finish(ctx, name, &mut executor, removals, further_work) {
            let held_lock = None;
            return Err(self.undo(ctx, name, &record, &mut executor, held_lock, error)?);
        }
        executor.commit();

        // The change has succeeded, so nothing below fails the command.
        crate::direct_route::enable_forwarding_on_new_link(ctx, name);
        let created = false;
        super::warn_of_managers_and_firewall(ctx, desired, created);
        Ok(BridgeAddOutcome { created, changes: self.commands })
    }

    /// Builds the record with the new options. If the bridge had neither options nor an owner, the
    /// current topology becomes its owner.
    fn build_new_record(&self, ctx: &Context, name: &IfName) -> BridgeRecord {
        let before = self.before.as_ref();
        let claim_for_topology =
            before.is_none_or(|record| !record.has_bridge_config_or_topology());
        let mut record =
            bridge_record::clone_or_build_bridge_record(ctx, name, claim_for_topology, before);
        record.config = Some(self.after.clone());
        record
    }

    /// Checks the new addresses and runs `first_steps`, which remove no address. The caller holds
    /// the bridge's lock.
    fn check_ips_and_run_steps_before_removals(
        &self,
        ctx: &Context,
        desired: &DesiredBridgeConfig,
        new_addresses: &[IpAddr],
        executor: &mut Executor<'_>,
        first_steps: &[Step],
    ) -> Result<()> {
        let name = &desired.name;
        fault_injection::inject_if_due("the record")?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            new_addresses,
            HostLinkIpAssignmentStage::Recorded,
        )?;

        executor.run_steps(first_steps)?;
        // Restore the ports' VLANs without probing for a loop. `probe_for_loop_if_change_may_close_one` decides below
        // whether a probe is needed.
        recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, executor, name, LoopCheck::Skip)?;
        self.probe_for_loop_if_change_may_close_one(ctx, name)
    }

    /// Updates the attachments, runs `further_work` and then the address `removals`, and records the
    /// change as complete. The caller must not hold the bridge's lock.
    fn finish(
        &self,
        ctx: &Context,
        name: &IfName,
        executor: &mut Executor<'_>,
        removals: &[Step],
        further_work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        change_steps::update_attachment_mtus(ctx, name, &self.after)?;
        further_work()?;

        let lock = ctx.lock_bridge(name)?;
        executor.run_steps(removals)?;
        drop(lock);

        change_steps::record_change_as_complete(ctx, name, &self.after)
    }

    /// Restores the bridge and its record after `error`. Returns `error`, with hints about whatever
    /// could not be restored. Fails only if the bridge cannot be locked.
    fn undo(
        &self,
        ctx: &Context,
        name: &IfName,
        written_record: &BridgeRecord,
        executor: &mut Executor<'_>,
        held_lock: Option<FileLock>,
        error: Error,
    ) -> Result<Error> {
        // The error may be a Ctrl-C. That signal must not interrupt the undo as well.
        ctx.interrupt.clear_received_signal();
        let lock = match held_lock {
            Some(lock) => lock,
            None => ctx.lock_bridge_uninterruptibly(name)?,
        };
        // Read the MTU that the failed change gives to containers before it is rolled back, so that
        // the containers that already got it can be recognised afterwards.
        let failed_mtu = mtu::find_default_attachment_mtu(ctx, name).ok().flatten();
        let failed_undo_steps = executor.roll_back();
        let record_result = self.roll_back_record(ctx, written_record);
        drop(lock);

        // The `Ok(())` leaves the record's rollback out of these hints, because it is reported
        // below.
        let error = add_failed_undo_hints(error, failed_undo_steps, Ok(()))
            .with_prefix(&format!("cannot change bridge `{name}`"));
        let undo_result = record_result
            .and_then(|()| self.restore_ovs_ports_vlans_and_mtus(ctx, name, failed_mtu));
        Ok(match undo_result {
            Ok(()) => error,
            Err(undo_error) => error.with_hint(format!(
                "the bridge is not fully restored ({undo_error}); run `netpipe check --repair`"
            )),
        })
    }

    /// Takes the change out of the record, which others may have written while the bridge was unlocked.
    fn roll_back_record(&self, ctx: &Context, written: &BridgeRecord) -> Result<()> {
        let registry = ctx.registry()?;
        let Some(stored) = bridge_record::find(ctx, &written.name)? else {
            return Ok(());
        };
        if stored == *written {
            return registry.roll_back_record(written, self.before.as_ref());
        }

        // The change itself deletes the VLANs of the ports that it releases.
        let mut written = written.clone();
        if let Some(removal) = &self.after.replaces {
            written.port_vlans.retain(|entry| !removal.ports.contains(&entry.port));
        }
        let empty = BridgeRecord::new(&ctx.host, &written.name);
        let before = self.before.as_ref().unwrap_or(&empty);
        registry
            .update_record(&stored, &record_with_own_change_reverted(&stored, &written, before)?)
    }

    /// Probes for a loop if the change adds a port, or turns STP off and so may unblock a port.
    fn probe_for_loop_if_change_may_close_one(&self, ctx: &Context, name: &IfName) -> Result<()> {
        let old_options = self.before.as_ref().and_then(|record| record.config.as_ref());
        let is_new_port = |nic| old_options.is_none_or(|recorded| !recorded.ports.contains(nic));
        if self.after.ports.iter().any(is_new_port)
            || old_options.is_some_and(|recorded| recorded.stp && !self.after.stp)
        {
            loop_detection::send_probe_and_reject_loop(ctx, name)?;
        }
        Ok(())
    }

    /// Restores what rolling back the steps does not: Open vSwitch ports, the VLANs of ports, and
    /// the attachments' MTU. `failed_mtu` is the default MTU of attachments under the failed
    /// change.
    fn restore_ovs_ports_vlans_and_mtus(
        &self,
        ctx: &Context,
        name: &IfName,
        failed_mtu: Option<u32>,
    ) -> Result<()> {
        let Some(pending_removal) = &self.after.replaces else {
            return Ok(());
        };

        // The change may have released ports. The old record is back by now, so a repair adds them
        // again.
        if !pending_removal.ports.is_empty() {
            repair::restore_bridge_from_record(ctx, name)?;
        }
        // If the change could alter the MTU, give the old one back to the containers that got
        // `failed_mtu`.
        match failed_mtu {
            Some(failed_mtu) if pending_removal.mtu.is_some() => {
                mtu::update_bridge_and_port_mtus(ctx, name, failed_mtu)
            }
            _ => Ok(()),
        }
    }
}

fn create_or_complete_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<BridgeAddOutcome> {
    // Leave out the MTU and MAC for an existing permanent bridge: a tunnel or a NIC may have
    // changed them from the recorded values.
    let without_mtu_and_mac = DesiredBridgeConfig { mtu: None, mac: None, ..desired.clone() };
    if super::is_existing_permanent_bridge(ctx, &without_mtu_and_mac).unwrap_or(false) {
        return super::add(ctx, &without_mtu_and_mac);
    }
    super::add(ctx, desired)
}
