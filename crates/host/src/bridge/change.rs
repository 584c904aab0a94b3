//! Gives an existing bridge exactly the requested options, in place and all or nothing.
//!
//! A plain `netpipe bridge add` only adds to a bridge. With `--exact`, or with
//! `netpipe apply --prune`, whatever the request omits is removed too. Suppose `br0` has
//! `10.0.0.1/24` and the port `eth1`, and the request names only `10.0.1.1/24`. Recreating the
//! bridge would cut off its containers, so netpipe releases `eth1`, adds the new address and then
//! deletes the old one.
//!
//! The command could be killed halfway. So it first writes the new options to the bridge's *record*
//! in netpipe's database, together with a list of what has yet to be removed: here `eth1` and
//! `10.0.0.1/24`. That list is the field `replaces`, called `pending_removal` in this file. A
//! repair can finish the change from it. If a step merely fails, the bridge and the record are put
//! back as they were.
//!
//! Start at `create_or_reconfigure_bridge`. The bridge's options appear under these names:
//! - `desired` is the command's request.
//! - `requested` is the same request, in the form in which options are recorded.
//! - `before` is the bridge's whole record before the change, if it has one.
//! - `current` has the options from that record, or else the defaults.
//! - `after` has the options to record: `requested`, plus the list of pending removals.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::loop_detection::LoopCheck;
use super::mtu::{self, BridgeAndPortMtus};
use super::{
    BridgeAddOutcome, DesiredBridgeConfig, addresses, bridge_record, change_steps, loop_detection,
    ovs_bridge, port, recorded_vlans, repair,
};
use crate::address::host_link::HostLinkIpAssignmentStage;
use crate::lifecycle::require_same_host_netns;
use netpipe_base::{Error, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::Step;
use netpipe_registry::bridge::{BridgeRecord, BridgeSettingsPendingRemoval, RecordedBridgeConfig};
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;

/// A validated change that gives an existing bridge exactly the requested options.
#[derive(Debug)]
pub struct PlannedBridgeChange {
    /// The stored record, or `None` if the bridge has none.
    before: Option<BridgeRecord>,
    /// The options to record, including the old settings to remove.
    after: RecordedBridgeConfig,
    steps: Vec<Step>,
    /// One sentence for each difference between the bridge and the request.
    pub reasons: Vec<String>,
    /// The change as shell commands.
    pub commands: Vec<String>,
}

/// Creates a bridge, or changes it to have exactly the requested options. The bridge keeps its
/// owner, the gateway addresses of networks, and the NICs added with `bridge port add`. The caller
/// may hold the claims lock, which comes before all others, but no lock of a target, a bridge or
/// link changes.
pub fn create_or_reconfigure_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<BridgeAddOutcome> {
    create_or_reconfigure_bridge_then(ctx, desired, || Ok(()))
}

/// Works like `create_or_reconfigure_bridge`, and then runs `further_work`. If that fails, the
/// change to an existing bridge is undone.
pub fn create_or_reconfigure_bridge_then(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    further_work: impl FnOnce() -> Result<()>,
) -> Result<BridgeAddOutcome> {
    let name = &desired.name;
    // `change_lock` keeps out other changes of bridges and tunnels throughout, even while the
    // bridge's own lock is released.
    let change_lock = ctx.lock_link_changes()?;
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
    /// - `run_first_steps` changes the bridge itself, under `bridge_lock`.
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
        ctx.registry()?
            .upsert_record(self.before.as_ref(), &record)?;

        // The address removals come last, because they cannot be fully undone.
        let (first_steps, removals) = addresses::partition_trailing_removal_steps(&self.steps);
        if let Err(error) =
            self.run_first_steps(ctx, desired, &new_addresses, &mut executor, first_steps)
        {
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
        super::warn_of_network_managers(ctx, desired, created);
        crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            let container_subnets = &[];
            collector.check_bridge(name.as_str(), container_subnets)
        });
        Ok(BridgeAddOutcome {
            created,
            changes: self.commands,
        })
    }

    /// Builds the record with the new options. If the bridge had neither options nor an owner, the
    /// current topology becomes its owner.
    fn build_new_record(&self, ctx: &Context, name: &IfName) -> BridgeRecord {
        let before = self.before.as_ref();
        let claim_for_topology = before.is_none_or(|record| !record.records_bridge_itself());
        let mut record =
            bridge_record::clone_or_build_bridge_record(ctx, name, claim_for_topology, before);
        record.config = Some(self.after.clone());
        record
    }

    /// Checks the new addresses and runs `first_steps`, which remove no address. The caller holds
    /// the bridge's lock.
    fn run_first_steps(
        &self,
        ctx: &Context,
        desired: &DesiredBridgeConfig,
        new_addresses: &[IpAddr],
        executor: &mut Executor<'_>,
        first_steps: &[Step],
    ) -> Result<()> {
        let name = &desired.name;
        // Tests can make the command fail here, just after the record has been written.
        fault_injection::inject_if_due("the record")?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            new_addresses,
            HostLinkIpAssignmentStage::Recorded,
        )?;

        executor.run_steps(first_steps)?;
        // Restore the ports' VLANs without probing for a loop. `check_no_bridge_loop` decides below
        // whether a probe is needed.
        recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, executor, name, LoopCheck::Skip)?;
        self.check_no_bridge_loop(ctx, name)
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
    /// could not be restored. Fails only if the bridge cannot be locked, or the store cannot be
    /// opened.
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
        // Undo the kernel's changes first, and then put the old record back.
        let failed_undo_steps = executor.roll_back();
        let record_result = ctx
            .registry()?
            .roll_back_record(written_record, self.before.as_ref());
        drop(lock);

        // The `Ok(())` leaves the record's rollback out of these hints, because it is reported
        // below.
        let error = add_failed_undo_hints(error, failed_undo_steps, Ok(()))
            .with_prefix(&format!("cannot change bridge `{name}`"));
        let undo_result = record_result.and_then(|()| self.roll_back_ports(ctx, name, failed_mtu));
        Ok(match undo_result {
            Ok(()) => error,
            Err(undo_error) => error.with_hint(format!(
                "the bridge is not fully restored ({undo_error}); run `netpipe check --repair`"
            )),
        })
    }

    /// Probes for a loop if the change adds a port, or turns STP off and so may unblock a port.
    fn check_no_bridge_loop(&self, ctx: &Context, name: &IfName) -> Result<()> {
        let old_options = self
            .before
            .as_ref()
            .and_then(|record| record.config.as_ref());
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
    fn roll_back_ports(&self, ctx: &Context, name: &IfName, failed_mtu: Option<u32>) -> Result<()> {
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

/// Creates the bridge, or adds the settings that it lacks, as `bridge add` does.
fn create_or_complete_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<BridgeAddOutcome> {
    // Leave out the MTU and MAC for an existing permanent bridge: a tunnel or a NIC may have
    // changed them from the recorded values.
    let without_mtu_and_mac = DesiredBridgeConfig {
        mtu: None,
        mac: None,
        ..desired.clone()
    };
    if super::is_existing_permanent_bridge(ctx, &without_mtu_and_mac).unwrap_or(false) {
        return super::add(ctx, &without_mtu_and_mac);
    }
    super::add(ctx, desired)
}

/// Plans [`create_or_reconfigure_bridge`]. Returns `None` if the bridge is missing, lacks netpipe's
/// owner mark, or already has exactly the requested options. That comparison mostly uses the
/// bridge's record, not its live state.
pub fn reclaim_ips_and_plan_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<PlannedBridgeChange>> {
    let name = &desired.name;
    with_error_context(&format!("cannot change bridge `{name}`"), || {
        plan_change(ctx, desired)
    })
}

/// Compares the bridge with the request, and plans and validates the change.
fn plan_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<PlannedBridgeChange>> {
    let name = &desired.name;
    let before = bridge_record::find(ctx, name)?;
    // Leave a bridge without netpipe's owner mark to `bridge::add`, which rejects a foreign bridge
    // and finishes a half-created one.
    let Some(bridge) = find_own_bridge(ctx, desired)? else {
        return Ok(None);
    };
    let current = build_current_options(ctx, desired, before.as_ref(), &bridge)?;
    // Refuse a bridge that netpipe created from another network namespace during this boot.
    require_same_host_netns(ctx, &current.boot_id, current.host_cookie)?;

    let requested = bridge_record::desired_to_recorded_config(ctx, desired)?;
    let pending_removal = find_settings_lost_by_change(ctx, name, &current, &requested)?;
    let reasons = describe_differences_from_request(&current, &requested, &pending_removal);
    if reasons.is_empty() {
        return Ok(None);
    }

    // Record the request, together with what has to be removed. A bridge that a Compose service
    // created stays that service's.
    let after = RecordedBridgeConfig {
        compose: current.compose,
        replaces: Some(pending_removal),
        ..requested
    };
    // Plan the steps, and check the new settings and addresses before anything is changed.
    let steps = change_steps::plan_bridge_reconfiguration(ctx, name, &after)?;
    validate_new_settings(ctx, name, &current, &after)?;
    let new_addresses = addresses::find_new_addresses(ctx, desired, &steps)?;
    addresses::reclaim_and_check_addresses(
        ctx,
        desired,
        &new_addresses,
        HostLinkIpAssignmentStage::Planned,
    )?;

    let commands = list_shell_commands(ctx, name, &after, &steps)?;
    Ok(Some(PlannedBridgeChange {
        before,
        after,
        steps,
        reasons,
        commands,
    }))
}

/// Returns the shell commands for `steps`, followed by those for the attachments' MTUs. Fails if an
/// attachment cannot have the new MTU.
fn list_shell_commands(
    ctx: &Context,
    name: &IfName,
    after: &RecordedBridgeConfig,
    steps: &[Step],
) -> Result<Vec<String>> {
    let mut commands = steps_to_shell_commands(steps, super::NO_NETNS_PREFIX);
    // `pending_removal.mtu` is the MTU that containers have now. It is set if the change may alter
    // that.
    if let Some(pending_removal) = &after.replaces
        && let Some(old_mtu) = pending_removal.mtu
    {
        let mut mtu_commands = dry_run_attachment_mtu_changes(ctx, name, after, old_mtu)?;
        mtu_commands.retain(|command| !commands.contains(command));
        commands.extend(mtu_commands);
    }
    Ok(commands)
}

/// The live state of a bridge that has netpipe's owner mark.
struct OwnBridge {
    runs_stp: bool,
}

/// Looks up the requested bridge. Returns `None` if it is missing or lacks netpipe's owner mark.
fn find_own_bridge(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Option<OwnBridge>> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, &desired.name)? else {
        return Ok(None);
    };
    if !desired.ovs {
        let is_own = link.is_bridge() && super::linux_bridge::is_created_by_netpipe(&link);
        return Ok(is_own.then_some(OwnBridge { runs_stp: link.stp }));
    }

    // An Open vSwitch bridge has its owner mark and its STP setting in Open vSwitch's database.
    let Some(ovs_state) = ovs_bridge::find(ctx, &desired.name)? else {
        return Ok(None);
    };
    let is_own = super::ovs_port_owner::is_netpipe_bridge(&ovs_state.bridge);
    Ok(is_own.then_some(OwnBridge {
        runs_stp: ovs_state.bridge.stp,
    }))
}

/// Returns the bridge's recorded options, or the defaults if it has none. Sets `stp` in them if the
/// bridge runs STP although the request omits it.
fn build_current_options(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
    bridge: &OwnBridge,
) -> Result<RecordedBridgeConfig> {
    let name = &desired.name;
    let mut current = match record.and_then(|record| record.config.clone()) {
        Some(recorded) => recorded,
        None => RecordedBridgeConfig {
            compose: desired.compose,
            ..bridge_record::desired_to_recorded_config(
                ctx,
                &DesiredBridgeConfig::with_defaults(name),
            )?
        },
    };
    // Someone may have switched STP on by hand. Counting it as a current option makes the change
    // switch it off.
    if bridge.runs_stp && !desired.stp {
        current.stp = true;
    }
    Ok(current)
}

/// Returns the settings that the change removes from the bridge, including any that a killed change
/// had yet to remove.
fn find_settings_lost_by_change(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
) -> Result<BridgeSettingsPendingRemoval> {
    // An earlier change may have been killed before it removed everything, so its list is carried
    // over.
    let left_over = current.replaces.clone().unwrap_or_default();
    let removes_mac = requested.mac.is_none() && (left_over.mac || current.mac.is_some());
    let removes_vlan_filtering =
        requested.vlans.is_none() && (left_over.vlan_filtering || current.vlans.is_some());

    // Remove the ports that the request omits, except NICs that `bridge port add` added.
    let nic_records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let is_added_nic = |port: &IfName| nic_records.iter().any(|record| record.nic == *port);
    let mut ports = left_over.ports;
    ports.extend_from_slice(&current.ports);
    ports.retain(|port| !requested.ports.contains(port) && !is_added_nic(port));

    // An address that someone has added by hand is removed too, with two exceptions. A bridge that
    // has taken over a NIC's addresses must keep those until the NIC leaves, and a Compose service
    // removes only recorded addresses.
    let has_nic_addresses = nic_records.iter().any(|record| record.moved.is_some());
    let mut old_addresses = left_over.addresses;
    old_addresses.extend(&current.addresses);
    if !requested.compose && !has_nic_addresses {
        old_addresses.extend(addresses::list_static(ctx, name)?);
    }
    let lost_addresses = select_addresses_to_remove(ctx, name, current, requested, old_addresses)?;

    // If the MTU may change, note the MTU that containers get now. A value left by a killed change
    // is kept, since some containers may still have it.
    let mut old_attachment_mtu = left_over.mtu;
    if old_attachment_mtu.is_none() && may_change_mtu(current, requested, &ports) {
        old_attachment_mtu = mtu::find_default_attachment_mtu(ctx, name)?;
    }

    Ok(BridgeSettingsPendingRemoval {
        addresses: lost_addresses,
        ports,
        mtu: old_attachment_mtu,
        mac: removes_mac,
        vlan_filtering: removes_vlan_filtering,
    })
}

/// Returns the `candidates` that are neither requested nor a protected gateway, sorted and without
/// duplicates.
fn select_addresses_to_remove(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    mut candidates: Vec<IpNetwork>,
) -> Result<Vec<IpNetwork>> {
    candidates.retain(|ip| !requested.addresses.contains(ip));
    candidates.sort();
    candidates.dedup();
    if !candidates.is_empty() {
        exclude_gateway_addresses(ctx, name, current, &mut candidates)?;
    }
    Ok(candidates)
}

/// Returns whether the change may affect the bridge's MTU. A bridge without a requested MTU takes its
/// MTU from its ports.
fn may_change_mtu(
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    removed_ports: &[IfName],
) -> bool {
    let adds_port = requested
        .ports
        .iter()
        .any(|port| !current.ports.contains(port));
    let changes_ports = adds_port || !removed_ports.is_empty();
    current.mtu != requested.mtu || (requested.mtu.is_none() && changes_ports)
}

/// Protects the gateway addresses of the bridge's networks, by taking them out of `to_remove`.
///
/// The containers of those networks would otherwise lose their router. There is one exception: if
/// the network has no NAT and the user gave the address to `bridge add`, then it is the user's to
/// remove.
fn exclude_gateway_addresses(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    to_remove: &mut Vec<IpNetwork>,
) -> Result<()> {
    for (_, network) in ctx.registry()?.readable_networks()? {
        if network.bridge.as_ref() != Some(name) {
            continue;
        }
        let is_kept_gateway = |ip: &IpNetwork| {
            network.gateways.contains(&ip.ip()) && (network.nat || !current.addresses.contains(ip))
        };
        to_remove.retain(|ip| !is_kept_gateway(ip));
    }
    Ok(())
}

/// Returns one sentence for each difference between the bridge and the request. An empty list means
/// that nothing has to change.
fn describe_differences_from_request(
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    pending_removal: &BridgeSettingsPendingRemoval,
) -> Vec<String> {
    fn describe_option<T: PartialEq + std::fmt::Display>(
        setting: &str,
        current: Option<T>,
        requested: Option<T>,
    ) -> Option<String> {
        match (current, requested) {
            (Some(current), Some(requested)) if current != requested => {
                Some(format!("its {setting} is {current}, not {requested}"))
            }
            (Some(current), None) => Some(format!("it has the {setting} {current}")),
            (None, Some(requested)) => {
                Some(format!("its {setting} is the default, not {requested}"))
            }
            _ => None,
        }
    }

    let mut reasons = Vec::new();
    for ip in &pending_removal.addresses {
        reasons.push(format!("it has the address {ip}"));
    }
    // A recorded address that is neither requested nor to be removed is a protected gateway.
    for ip in difference(&current.addresses, &requested.addresses) {
        if !pending_removal.addresses.contains(ip) {
            reasons.push(format!(
                "it keeps the address {ip} only as a network's gateway"
            ));
        }
    }
    for ip in difference(&requested.addresses, &current.addresses) {
        reasons.push(format!("it lacks the address {ip}"));
    }

    for nic in &pending_removal.ports {
        reasons.push(format!("it has the port `{nic}`"));
    }
    for nic in difference(&requested.ports, &current.ports) {
        reasons.push(format!("it lacks the port `{nic}`"));
    }

    reasons.extend(describe_option("MTU", current.mtu, requested.mtu));
    reasons.extend(describe_option("MAC", current.mac, requested.mac));
    reasons.extend(describe_option(
        "VLAN filtering",
        current.vlans,
        requested.vlans,
    ));
    if current.stp != requested.stp {
        reasons.push(format!(
            "its STP is {}",
            if current.stp { "on" } else { "off" }
        ));
    }
    // The datapath is an option of Open vSwitch bridges.
    if current.datapath.is_some() && requested.datapath.is_none() {
        reasons.push("its datapath is recorded".into());
    }
    if current.replaces.is_some() {
        reasons.push("a command that changed it did not finish".into());
    }
    reasons
}

/// Fails if a new port does not exist, or if the bridge cannot have the new STP setting or MTU.
fn validate_new_settings(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    after: &RecordedBridgeConfig,
) -> Result<()> {
    for nic in difference(&after.ports, &current.ports) {
        links::require_link(&mut ctx.open_host_netlink()?, nic)?;
    }

    if current.stp && !after.stp {
        loop_detection::check_can_disable_stp(ctx, name)?;
    }

    // A mesh is a tunnel that connects each host directly to all others. STP would mistake that for
    // a loop, and block a path that two hosts need.
    let mut tunnels = ctx.registry()?.tunnels()?.into_iter();
    if after.stp
        && let Some(mesh) =
            tunnels.find(|tunnel| tunnel.is_mesh() && tunnel.bridge.as_ref() == Some(name))
    {
        return Err(Error::conflict(format!(
            "the spanning tree protocol (STP) would separate two hosts of the mesh `{}`",
            mesh.name
        ))
        .with_hint("a mesh has no loop: omit --stp"));
    }

    if let Some(mtu) = after.mtu {
        // The kernel deletes IPv6 addresses if the MTU falls too low, so check the MTU against the
        // addresses that the bridge will have after the change.
        let mut final_addresses = addresses::list_current(ctx, name)?;
        if let Some(pending_removal) = &after.replaces {
            final_addresses.retain(|ip| !pending_removal.addresses.contains(ip));
        }
        final_addresses.extend(&after.addresses);
        mtu::check_mtu_allows_ipv6(name, &final_addresses, mtu)?;
    }
    Ok(())
}

/// Returns the shell commands that adjust the attachments to the bridge's new MTU. Fails if an
/// attachment cannot have that MTU.
fn dry_run_attachment_mtu_changes(
    ctx: &Context,
    name: &IfName,
    after: &RecordedBridgeConfig,
    old_mtu: u32,
) -> Result<Vec<String>> {
    let Some(mut bridge_mtus) = BridgeAndPortMtus::read(ctx, name)? else {
        return Ok(Vec::new());
    };

    // Give `bridge_mtus` the MTU and the ports that the bridge will have after the change.
    if port::bridge_has_nic_addresses(ctx, name)? {
        ctx.warn_once(format!(
            "`{name}` has the MTU of the NIC whose addresses it has taken"
        ));
    } else {
        bridge_mtus.configured_mtu = after.mtu;
    }
    // Take out the ports that the change releases, and then add the requested ones.
    for nic in after
        .replaces
        .iter()
        .flat_map(|pending_removal| &pending_removal.ports)
    {
        bridge_mtus.ports.retain(|port| port.name != nic.as_str());
    }
    for nic in &after.ports {
        bridge_mtus
            .ports
            .extend(links::find(&mut ctx.open_host_netlink()?, nic)?);
    }

    // Check that each container whose MTU would change can have the new one.
    for (record, mtu) in bridge_mtus.list_attachments_to_resize(ctx, old_mtu)? {
        let error_prefix = format!("`{}` cannot get the MTU {mtu}", record.owner.target);
        mtu::check_attachment_accepts_mtu(&record, mtu).map_err(|error| {
            error
                .with_prefix(&error_prefix)
                .with_hint("pass a larger --mtu")
        })?;
    }
    bridge_mtus.dry_run_commands(ctx, old_mtu)
}

/// Warns about the options that a bridge keeps although `bridge add` omitted them. Only `--exact`
/// removes omitted options.
pub fn warn_of_kept_options(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<()> {
    let Some(recorded) = bridge_record::find(ctx, &desired.name)?.and_then(|record| record.config)
    else {
        return Ok(());
    };
    super::warn_that_omitted_settings_stay(
        ctx,
        &format!("bridge `{}`", desired.name),
        &describe_options_not_in_request(&recorded, desired),
    );
    Ok(())
}

/// Describes each recorded option that the request omits.
pub fn describe_options_not_in_request(
    recorded: &RecordedBridgeConfig,
    desired: &DesiredBridgeConfig,
) -> Vec<String> {
    let mut kept = Vec::new();
    for ip in difference(&recorded.addresses, &desired.addresses) {
        kept.push(format!("the address {ip}"));
    }
    for nic in difference(&recorded.ports, &desired.ports) {
        kept.push(format!("the port `{nic}`"));
    }
    if let Some(mtu) = recorded.mtu
        && desired.mtu.is_none()
    {
        kept.push(format!("the MTU {mtu}"));
    }
    if let Some(mac) = recorded.mac
        && desired.mac.is_none()
    {
        kept.push(format!("the MAC {mac}"));
    }
    if recorded.stp && !desired.stp {
        kept.push("STP".into());
    }
    if recorded.vlans.is_some() && desired.vlans.is_none() {
        kept.push("VLAN filtering".into());
    }
    kept
}

/// Iterates over the `items` that are not in `excluded`.
fn difference<'a, T: PartialEq>(items: &'a [T], excluded: &'a [T]) -> impl Iterator<Item = &'a T> {
    items.iter().filter(move |item| !excluded.contains(item))
}

#[cfg(test)]
mod tests {
    use super::{
        BridgeSettingsPendingRemoval, DesiredBridgeConfig, RecordedBridgeConfig,
        describe_differences_from_request, describe_options_not_in_request,
    };

    fn parse_settings(fields: &str) -> RecordedBridgeConfig {
        serde_json::from_str(&format!(r#"{{"boot_id":"b",{fields}}}"#)).unwrap()
    }

    #[test]
    fn only_omitted_options_are_described_as_kept() {
        let recorded = parse_settings(r#""mtu":1400,"stp":true,"ports":["eth0"]"#);
        let desired = DesiredBridgeConfig {
            stp: true,
            ..DesiredBridgeConfig::with_defaults(&"br0".parse().unwrap())
        };
        assert_eq!(
            describe_options_not_in_request(&recorded, &desired),
            ["the port `eth0`", "the MTU 1400"]
        );
    }

    #[test]
    fn only_a_difference_or_a_killed_command_needs_a_change() {
        let requested = parse_settings(r#""mtu":1400"#);
        let describe = |fields| {
            describe_differences_from_request(
                &parse_settings(fields),
                &requested,
                &BridgeSettingsPendingRemoval::default(),
            )
        };
        assert!(describe(r#""mtu":1400"#).is_empty());
        assert_eq!(describe(r#""mtu":9000"#), ["its MTU is 9000, not 1400"]);
        assert_eq!(describe(r#""mtu":1400,"replaces":{}"#).len(), 1);
    }
}
