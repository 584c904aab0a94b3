//! Compares bridges with their recorded options, and repairs them. Drift is any difference between
//! the record and the kernel.

use std::net::IpAddr;

use super::addresses::ip_added_by_step;
use super::linux_bridge::default_mac;
use super::loop_detection::LoopCheck;
use super::{
    DesiredBridgeConfig, bridge_record, change_steps, ovs_bridge, plan_linux_bridge_add, port,
    recorded_vlans,
};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::lifecycle::require_same_host_netns;
use crate::{address_drift, bridge};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::messages::{describe_drift_fixed_by_step, steps_to_shell_commands};
use netpipe_context::{Context, links};
use netpipe_plan::{HostIpConfigStep, NetnsSide, OvsStep, Step};
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::host_address::{HostLinkId, HostLinkKind};
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, is_auto_bridge_mark};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// The steps that restore the missing parts of a bridge, and the problems that cannot be repaired.
#[derive(Default)]
struct BridgeRepairPlan {
    steps: Vec<Step>,
    /// Descriptions of the problems that no step repairs, such as a former port that cannot be
    /// added again.
    unrepairable: Vec<String>,
}

/// Describes how the kernel's bridge differs from its record.
pub fn find_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    // The command that is changing the bridge may still be running. Wait for its lock, then read
    // the record again.
    if change_steps::is_change_in_progress(record)
        && let Ok(_link_changes_lock) = ctx.lock_link_changes()
    {
        return match bridge_record::find(ctx, &record.name)? {
            Some(current_record) => describe_drift(ctx, &current_record),
            None => Ok(Vec::new()),
        };
    }
    describe_drift(ctx, record)
}

/// Returns one line for each difference between the record and the bridge, without taking a lock.
fn describe_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if change_steps::is_change_in_progress(record) {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }

    let vlan_steps = recorded_vlans::plan_port_vlans(ctx, record, None)?;
    let mut problems = plan_repair(ctx, record)?.describe_problems();
    problems.extend(vlan_steps.iter().map(describe_drift_fixed_by_step));
    Ok(problems)
}

/// Returns the shell commands that [`repair_bridge`] would run. For an unfinished change, returns
/// only the commands that finish the bridge itself.
pub fn dry_run(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if let Some(config) = &record.config
        && config.replaces.is_some()
    {
        let steps = change_steps::plan_bridge_reconfiguration(ctx, &record.name, config)?;
        return Ok(steps_to_shell_commands(&steps, ""));
    }

    let vlan_steps = recorded_vlans::plan_port_vlans(ctx, record, None)?;
    let mut steps = plan_repair(ctx, record)?.steps;
    steps.extend(vlan_steps);
    Ok(steps_to_shell_commands(&steps, ""))
}

/// Finishes a killed change of a recorded bridge, and recreates the bridge or its missing parts.
pub fn repair_bridge(ctx: &Context, name: &IfName) -> Result<()> {
    let _link_changes_lock = ctx.lock_link_changes()?;
    let resumed_change = change_steps::resume_interrupted_change(ctx, name)?;
    let restore_result = restore_bridge_from_record(ctx, name);
    if let Some(config) = resumed_change {
        change_steps::update_attachment_mtus(ctx, name, &config)?;
        change_steps::record_change_as_complete(ctx, name, &config)?;
    }
    restore_result
}

/// Restores the missing parts of a bridge from its record. Unlike finishing a bridge change, this
/// takes no target's lock.
pub(super) fn restore_bridge_from_record(ctx: &Context, name: &IfName) -> Result<()> {
    let lock = ctx.lock_bridge(name)?;
    let Some(record) = bridge_record::find(ctx, name)? else {
        return Err(Error::failed("it was removed in the meantime"));
    };

    let mut repair_plan = plan_repair(ctx, &record)?;
    repair_plan.skip_addresses_in_use(ctx, name)?;

    let boot_id = ctx.boot_id()?.to_owned();
    let host_cookie = ctx.host_cookie;
    bridge_record::update_recorded_options(ctx, name, |config| {
        config.boot_id = boot_id;
        config.host_cookie = host_cookie;
    })?;
    bridge::run_steps_and_restore_port_vlans(ctx, name, &repair_plan.steps, LoopCheck::Skip)?;
    drop(lock);

    crate::direct_route::enable_forwarding_on_new_link(ctx, name);
    if repair_plan.is_bridge_missing() && record.config.is_some_and(|config| config.compose) {
        bridge_record::point_compose_claims_at_new_link(ctx, name)?;
    }

    match repair_plan.unrepairable.first() {
        None => Ok(()),
        Some(problem) => Err(Error::failed(problem.clone())),
    }
}

/// Recreates a recorded bridge if it is missing, before the caller uses it. Returns whether the
/// bridge was recreated and fully restored; a failure to restore it is only a warning.
pub fn recreate_if_missing(ctx: &Context, name: &IfName) -> Result<bool> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some() {
        return Ok(false);
    }
    if bridge_record::find(ctx, name)?.is_none_or(|record| record.config.is_none()) {
        return Ok(false);
    }

    let result = restore_bridge_from_record(ctx, name);
    if let Err(error) = &result {
        ctx.warn(format!("bridge `{name}` is not fully restored: {error}"));
    }
    Ok(result.is_ok())
}

impl BridgeRepairPlan {
    /// Drops the steps that add addresses which someone else now uses. The rest of the bridge is
    /// still restored.
    fn skip_addresses_in_use(&mut self, ctx: &Context, name: &IfName) -> Result<()> {
        let link = HostLinkId::new(&ctx.host, HostLinkKind::Bridge, name);
        let check_free = |ips: &[IpAddr]| {
            host_link::reclaim_and_check_addresses(
                ctx,
                &link,
                HostLinkIpAssignmentStage::Restoring,
                ips,
                &[],
            )
        };

        let ips: Vec<_> = self.steps.iter().filter_map(ip_added_by_step).collect();
        // Check all addresses at once first, so that they share one probe.
        if check_free(&ips).is_ok() {
            return Ok(());
        }

        for ip in ips {
            match check_free(&[ip]) {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    self.steps.retain(|step| ip_added_by_step(step) != Some(ip));
                    self.unrepairable
                        .push(format!("cannot restore its address {ip}: {error}"));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns whether the bridge itself is missing.
    fn is_bridge_missing(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(
                step,
                Step::AddBridge { .. } | Step::Ovs(OvsStep::AddBridge { .. })
            )
        })
    }

    fn describe_problems(&self) -> Vec<String> {
        // If the bridge is missing, report only that: the other steps follow from it.
        let step_count = if self.is_bridge_missing() {
            1
        } else {
            usize::MAX
        };
        self.steps
            .iter()
            .take(step_count)
            .map(describe_drift_fixed_by_step)
            .chain(self.unrepairable.clone())
            .collect()
    }
}

/// Plans restoring the bridge's recorded options, but not its ports' VLANs.
fn plan_repair(ctx: &Context, record: &BridgeRecord) -> Result<BridgeRepairPlan> {
    let name = &record.name;
    let Some(config) = &record.config else {
        return Ok(BridgeRepairPlan::default());
    };
    require_same_host_netns(ctx, &config.boot_id, config.host_cookie)?;

    // Build the request that would create the bridge, without the ports that cannot be added.
    let (ports, mut unrepairable) = find_restorable_ports(ctx, name, config)?;
    let desired = DesiredBridgeConfig {
        name: name.clone(),
        addresses: config.addresses.clone(),
        mtu: config.mtu,
        mac: config.mac,
        stp: config.stp,
        vlans: config.vlans,
        ports,
        ovs: config.ovs,
        datapath: config.datapath,
        compose: config.compose,
    };
    unrepairable.extend(address_drift::describe_dad_failures(
        &mut ctx.open_host_netlink()?,
        name,
        &config.addresses,
    )?);

    // Set ports up only after a reboot, when a NIC that no network manager configures is down.
    // Within the same boot, someone may have set it down on purpose.
    let has_rebooted = config.boot_id != ctx.boot_id()?;
    let link_up_steps = if has_rebooted {
        plan_ports_up(ctx, &desired.ports)?
    } else {
        Vec::new()
    };

    let mut steps = if config.ovs {
        plan_ovs_repair(ctx, desired)?
    } else {
        plan_linux_repair(ctx, desired)?
    };
    steps.extend(address_drift::plan_missing_subnet_routes(
        &mut ctx.open_host_netlink()?,
        name,
        &config.addresses,
    )?);
    steps.extend(link_up_steps);
    Ok(BridgeRepairPlan {
        steps,
        unrepairable,
    })
}

/// Plans setting up those of `ports` that are down.
fn plan_ports_up(ctx: &Context, ports: &[IfName]) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for port in ports {
        let link = links::require_link(&mut ctx.open_host_netlink()?, port)?;
        if !link.up {
            steps.push(Step::new_link_up(NetnsSide::Host, port));
        }
    }
    Ok(steps)
}

/// Returns the recorded ports that can be added to the bridge, and the reasons why the others
/// cannot. Skips ports that have their own record, which is repaired separately.
fn find_restorable_ports(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<(Vec<IfName>, Vec<String>)> {
    let mut ports = Vec::new();
    let mut problems = Vec::new();
    if config.ports.is_empty() {
        return Ok((ports, problems));
    }

    let nic_records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let mut netlink = ctx.open_host_netlink()?;
    let bridge = links::find(&mut netlink, name)?;

    for port in &config.ports {
        if nic_records.iter().any(|record| record.nic == *port) {
            continue;
        }
        let has_other_master = |link: &Link| {
            let index = bridge.as_ref().map(|bridge| bridge.index);
            // Skip this check for Open vSwitch: all its ports share one kernel master, and only its
            // database knows their bridge.
            !config.ovs && link.master.is_some() && link.master != index
        };
        match links::find(&mut netlink, port)? {
            None => problems.push(format!("its port `{port}` no longer exists")),
            Some(link) if has_other_master(&link) => {
                problems.push(format!("`{port}` is a port of another device"));
            }
            Some(_) => ports.push(port.clone()),
        }
    }
    Ok((ports, problems))
}

fn plan_ovs_repair(ctx: &Context, mut desired: DesiredBridgeConfig) -> Result<Vec<Step>> {
    let existing = ovs_bridge::find(ctx, &desired.name)?;
    if existing.is_some() {
        // Open vSwitch persists the MAC, MTU, datapath and STP of an existing bridge itself.
        desired.mac = None;
        desired.mtu = None;
        desired.datapath = None;
        desired.stp = false;
    }
    ovs_bridge::plan_add(ctx, existing.as_ref(), &desired)
}

fn plan_linux_repair(ctx: &Context, mut desired: DesiredBridgeConfig) -> Result<Vec<Step>> {
    let Some(mut existing) = bridge::find_existing_linux_bridge(ctx, &desired)? else {
        return plan_linux_bridge_add(ctx, None, &desired);
    };

    let mut steps = Vec::new();
    // Clear the port list, so that enabling VLAN filtering is not rejected for cutting off a port.
    // Recorded filtering isolates tenants, so it must be restored regardless.
    existing.ports.clear();

    // Adopt an unmarked bridge that holds a NIC's addresses: the host's network manager creates
    // that bridge if it runs before netpipe.
    if existing.link.alias.is_none() && port::bridge_has_nic_addresses(ctx, &desired.name)? {
        existing.link.alias = Some(PERMANENT_BRIDGE_OWNER_MARK.into());
        steps.push(Step::new_set_owner_mark(
            NetnsSide::Host,
            &desired.name,
            PERMANENT_BRIDGE_OWNER_MARK.into(),
        ));
    }

    // Restore STP, the MTU and the MAC here, and clear them in `desired`. Otherwise
    // `plan_linux_bridge_add` would report them as conflicts.
    let link = &existing.link;
    if desired.stp && !link.stp {
        let name = desired.name.clone();
        steps.push(Step::SetStp { name, on: true });
    }
    if let Some(mtu) = compute_expected_mtu(ctx, &desired)?.filter(|mtu| *mtu != link.mtu) {
        steps.push(Step::new_set_mtu(
            NetnsSide::Host,
            &desired.name,
            mtu,
            link.mtu,
        ));
    }
    desired.stp = false;
    desired.mtu = None;

    // Restore the MAC only if the bridge has an owner mark. Without a mark, the MAC is what
    // identifies the bridge as netpipe's.
    if let Some(alias) = &link.alias {
        // If no MAC is recorded and the bridge is marked as automatic, expect the default MAC. The
        // repair of an attachment may have created that bridge in place of the recorded one.
        let derived_mac = is_auto_bridge_mark(alias).then(|| default_mac(ctx, &desired.name));
        let expected_mac = desired.mac.or(derived_mac);
        desired.mac = None;
        if let (Some(mac), Some(before)) = (expected_mac, link.mac)
            && mac != before
            && !port::bridge_has_nic_addresses(ctx, &desired.name)?
        {
            let name = desired.name.clone();
            steps.push(Step::Lan(HostIpConfigStep::SetMac { name, mac, before }));
        }
    }

    // `plan_linux_bridge_add` fails for a foreign bridge, so the steps above never run on one.
    steps.extend(plan_linux_bridge_add(ctx, Some(&existing), &desired)?);
    Ok(steps)
}

/// Returns the MTU that a bridge should have now: the recorded MTU, lowered to that of its tunnels.
/// Returns `None` if no MTU is recorded, or if the bridge took over a NIC's addresses and so
/// follows that NIC's MTU.
fn compute_expected_mtu(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Option<u32>> {
    let Some(mtu) = desired.mtu else {
        return Ok(None);
    };
    let name = &desired.name;
    if port::bridge_has_nic_addresses(ctx, name)? {
        return Ok(None);
    }

    let tunnels = ctx.registry()?.tunnels()?;
    Ok(tunnels
        .iter()
        .filter(|tunnel| tunnel.bridge.as_ref() == Some(name))
        .map(|tunnel| tunnel.mtu)
        .chain([mtu])
        .min())
}
