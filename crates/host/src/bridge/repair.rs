//! The part of `netpipe check` and `netpipe check --repair` that looks after bridges.
//!
//! `plan_repair` turns the record back into a request, and plans it as `bridge add` would. Each
//! step stands for something that is missing. A repair does as much as it can: a port that is gone,
//! or an address that someone else has taken, is reported as an error after the rest is restored.

use std::net::IpAddr;

use super::addresses::ip_added_by_step;
use super::linux_bridge::default_mac;
use super::{
    DesiredBridgeConfig, bridge_record, change_steps, ovs_bridge, ownership, plan_linux_bridge_add,
    port, recorded_vlans,
};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::lifecycle::require_same_host_netns;
use crate::loop_detection::LoopCheck;
use crate::{address_drift, bridge};
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result, command};
use netpipe_context::messages::{describe_drift_fixed_by_step, steps_to_shell_commands};
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::{HostIpConfigStep, NetnsSide, OvsStep, Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::host_address::{HostLinkId, HostLinkKind};
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, is_auto_bridge_mark};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::ovsdb;

#[derive(Default)]
struct BridgeRepairPlan {
    steps: Vec<Step>,
    /// Descriptions of the problems that no step repairs, such as a former port that cannot be
    /// added again.
    unrepairable: Vec<String>,
    leaves_filtering_off: bool,
}

/// Finishes a killed change of a recorded bridge, and recreates the bridge or its missing parts.
pub fn repair_bridge(ctx: &Context, name: &IfName) -> Result<()> {
    let _link_changes_lock = ctx.lock_bridge_and_tunnel_changes()?;
    // A killed change, such as `bridge add --exact`, is finished first, because the record already
    // has its new options.
    let resumed_change = change_steps::resume_interrupted_change(ctx, name)?;
    // Complete the resumed change even if part of the bridge, such as an unplugged port, cannot be
    // restored. That error is reported afterwards.
    let restore_result = restore_bridge_from_record(ctx, name);
    if let Some(config) = resumed_change {
        change_steps::update_attachment_mtus(ctx, name, &config)?;
        change_steps::record_change_as_complete(ctx, name, &config)?;
    }
    restore_result
}

/// Restores the missing parts of a bridge from its record. Unlike finishing a bridge change, this
/// locks none of the attached containers.
pub(super) fn restore_bridge_from_record(ctx: &Context, name: &IfName) -> Result<()> {
    let lock = ctx.lock_bridge(name)?;
    let Some(record) = bridge_record::find(ctx, name)? else {
        return Err(Error::failed("it was removed in the meantime"));
    };

    // Note a network manager's bridge before the repair marks it.
    if record.config.is_some() {
        ownership::save_bridge_owner_or_reject_awaited(ctx, name)?;
    }

    let mut repair_plan = plan_repair(ctx, &record)?;
    repair_plan.drop_steps_adding_ips_used_by_others(ctx, name)?;

    // Stamp the record with this boot, so that later repairs no longer act as if the host had just
    // rebooted.
    let boot_id = ctx.boot_id()?.to_owned();
    let host_cookie = ctx.host_cookie;
    bridge_record::update_recorded_options(ctx, name, |config| {
        config.boot_id = boot_id;
        config.host_cookie = host_cookie;
    })?;
    bridge::run_steps_and_restore_port_vlans(ctx, name, &repair_plan.steps, LoopCheck::Skip)?;
    if repair_plan.leaves_filtering_off {
        super::host_paths::set_own_vlan_ports_down(ctx, &mut ctx.open_host_netlink()?, name)?;
    }
    drop(lock);

    crate::direct_route::enable_forwarding_on_new_link(ctx, name);

    repair_plan.reject_unrepairable()
}

/// Fails if a repair would end with a problem that is known in advance. Disregards the recorded
/// ports for which `ignores_port` returns true.
pub fn check_repairable(
    ctx: &Context,
    name: &IfName,
    ignores_port: impl Fn(&IfName) -> bool,
) -> Result<()> {
    let Some(mut record) = bridge_record::find(ctx, name)? else {
        return Ok(());
    };
    // A repair finishes a killed change first, which may solve the problems.
    if change_steps::is_change_in_progress(&record) {
        return Ok(());
    }

    if let Some(config) = &mut record.config {
        config.ports.retain(|port| !ignores_port(port));
    }
    plan_repair(ctx, &record)?.reject_unrepairable()
}

/// Recreates a recorded bridge if it is missing, before the caller uses it. Returns whether the
/// bridge was recreated and fully restored; a failure to restore it is only a warning.
pub fn recreate_if_missing(ctx: &Context, name: &IfName) -> Result<bool> {
    if find_record_to_recreate(ctx, name)?.is_none() {
        return Ok(false);
    }

    let result = restore_bridge_from_record(ctx, name);
    if let Err(error) = &result {
        warn_not_fully_restored(ctx, name, error);
    }
    Ok(result.is_ok())
}

/// The steps that recreate a missing Linux bridge, and the link that they would leave.
pub struct PlannedBridgeRecreation {
    pub steps: Vec<Step>,
    pub link: Link,
}

/// Plans what [`recreate_if_missing`] does for a Linux bridge, with the same warning. Returns `None`
/// if no such bridge would be recreated.
pub fn plan_linux_recreation_if_missing(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<PlannedBridgeRecreation>> {
    let Some(record) = find_record_to_recreate(ctx, name)? else {
        return Ok(None);
    };
    let Some(config) = record.config.as_ref().filter(|config| !config.ovs) else {
        return Ok(None);
    };

    let repair_plan = match plan_repair(ctx, &record) {
        Ok(repair_plan) => repair_plan,
        Err(error) => {
            warn_not_fully_restored(ctx, name, &error);
            return Ok(None);
        }
    };
    if let Err(error) = repair_plan.reject_unrepairable() {
        warn_not_fully_restored(ctx, name, &error);
    }

    // A bridge without a recorded MTU takes that of its smallest port.
    let mut port_mtus = Vec::new();
    for port in find_restorable_ports(ctx, name, config)?.ports {
        port_mtus.push(links::require_link(&mut ctx.open_host_netlink()?, &port)?.mtu);
    }
    let min_port_mtu = port_mtus.into_iter().min();

    let link = Link {
        name: name.to_string(),
        kind: Some("bridge".into()),
        mtu: config.mtu.or(min_port_mtu).unwrap_or(DEFAULT_MTU),
        up: true,
        alias: Some(PERMANENT_BRIDGE_OWNER_MARK.into()),
        vlan_filtering: config.vlans.is_some(),
        default_pvid: Some(VlanId::DEFAULT),
        ..Link::default()
    };
    let steps = repair_plan.steps;
    Ok(Some(PlannedBridgeRecreation { steps, link }))
}

fn find_record_to_recreate(ctx: &Context, name: &IfName) -> Result<Option<BridgeRecord>> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some()
        || ownership::find_awaited_link_if_saved_as_foreign(ctx, name)?.is_some()
    {
        return Ok(None);
    }
    // Without recorded options, there is nothing to recreate the bridge from.
    Ok(bridge_record::find(ctx, name)?.filter(|record| record.config.is_some()))
}

fn warn_not_fully_restored(ctx: &Context, name: &IfName, error: &Error) {
    ctx.warn(format!("bridge `{name}` is not fully restored: {error}"));
}

pub fn find_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    // The command that is changing the bridge may still be running. Wait for its lock, then read
    // the record again.
    if change_steps::is_change_in_progress(record)
        && let Ok(_link_changes_lock) = ctx.lock_bridge_and_tunnel_changes()
    {
        return match bridge_record::find(ctx, &record.name)? {
            Some(current_record) => describe_drift(ctx, &current_record),
            None => Ok(Vec::new()),
        };
    }
    describe_drift(ctx, record)
}

/// Takes no lock.
fn describe_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if change_steps::is_change_in_progress(record) {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }

    let vlan_steps = plan_recorded_vlans(ctx, record)?;
    let mut problems = plan_repair(ctx, record)?.describe_problems();
    problems.extend(vlan_steps.iter().map(describe_drift_fixed_by_step));
    Ok(problems)
}

fn plan_recorded_vlans(ctx: &Context, record: &BridgeRecord) -> Result<Vec<Step>> {
    recorded_vlans::plan_port_vlans(ctx, record)
}

/// Returns the shell commands that [`repair_bridge`] would run. For an unfinished change, returns
/// only the commands that finish the bridge itself. A problem that no command repairs is no error
/// here, but in [`check_repairable`].
pub fn dry_run(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    // `replaces` lists what an unfinished change has yet to remove.
    if let Some(config) = &record.config
        && config.replaces.is_some()
    {
        let steps = change_steps::plan_bridge_reconfiguration(ctx, &record.name, config)?;
        return Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE));
    }

    let vlan_steps = plan_recorded_vlans(ctx, record)?;
    let mut steps = plan_repair(ctx, record)?.steps;
    steps.extend(vlan_steps);
    Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE))
}

impl BridgeRepairPlan {
    /// Drops the steps that add addresses which someone else now uses. The rest of the bridge is
    /// still restored.
    fn drop_steps_adding_ips_used_by_others(&mut self, ctx: &Context, name: &IfName) -> Result<()> {
        let link = HostLinkId::new(&ctx.host, HostLinkKind::Bridge, name);
        let future_ports = &[];
        let check_free = |ips: &[IpAddr]| {
            host_link::reclaim_and_check_addresses(
                ctx,
                &link,
                HostLinkIpAssignmentStage::Restoring,
                ips,
                future_ports,
            )
        };

        let ips: Vec<_> = self.steps.iter().filter_map(ip_added_by_step).collect();
        // Check all addresses at once first, so that they share one wait for ARP or neighbour
        // discovery replies. Only after a failure is each checked alone, to find the ones to skip.
        if check_free(&ips).is_ok() {
            return Ok(());
        }

        for ip in ips {
            match check_free(&[ip]) {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    self.steps.retain(|step| ip_added_by_step(step) != Some(ip));
                    self.unrepairable.push(format!("cannot restore its address {ip}: {error}"));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Leaves VLAN filtering off if the host has come to rely on frames that it would drop.
    fn skip_filtering_that_cuts_host_off(
        &mut self,
        ctx: &Context,
        record: &BridgeRecord,
    ) -> Result<()> {
        let starts_filtering =
            |step: &Step| matches!(step, Step::Vlan(VlanStep::SetFiltering { on: true, .. }));
        if self.is_bridge_missing() || !self.steps.iter().any(starts_filtering) {
            return Ok(());
        }

        super::host_paths::host_vlans::insert_host_vlan_steps_before_filtering(
            ctx,
            &mut self.steps,
        )?;
        // The recorded VLANs are restored too, and may be what lets the host's frames pass.
        let steps = [plan_recorded_vlans(ctx, record)?, self.steps.clone()].concat();
        match super::host_paths::make_repair_steps_keep_host_online(ctx, steps) {
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.steps.retain(|step| !starts_filtering(step));
                self.leaves_filtering_off = true;
                self.unrepairable.push(format!(
                    "VLAN filtering stays off, and the ports in VLANs down: {error}; let that pass with `netpipe vlan add`"
                ));
                Ok(())
            }
            result => result.map(drop),
        }
    }

    fn reject_unrepairable(&self) -> Result<()> {
        match self.unrepairable.first() {
            None => Ok(()),
            Some(problem) => Err(Error::failed(problem.clone())),
        }
    }

    fn is_bridge_missing(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(step, Step::AddBridge { .. } | Step::Ovs(OvsStep::AddBridge { .. }))
        })
    }

    fn describe_problems(&self) -> Vec<String> {
        let mut problems: Vec<_> = self.steps.iter().map(describe_drift_fixed_by_step).collect();
        // If the bridge is missing, report only the first step: the others follow from it.
        if self.is_bridge_missing() {
            problems.truncate(1);
        }
        problems.extend_from_slice(&self.unrepairable);
        problems
    }
}

/// Plans restoring the bridge's recorded options, but not its ports' VLANs.
fn plan_repair(ctx: &Context, record: &BridgeRecord) -> Result<BridgeRepairPlan> {
    let name = &record.name;
    // A record without options has only an owner or the VLANs of ports, so there is nothing to
    // recreate the bridge from.
    let Some(config) = &record.config else {
        return Ok(BridgeRepairPlan::default());
    };
    // Refuse a bridge that netpipe created from another network namespace during this boot.
    require_same_host_netns(ctx, &config.boot_id, config.host_cookie)?;

    let RestorablePorts { ports, problems: mut unrepairable } =
        find_restorable_ports(ctx, name, config)?;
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
        keeps_foreign_addresses: false,
    };
    // No step repairs an IPv6 address for which duplicate address detection has failed.
    unrepairable.extend(address_drift::describe_dad_failures(
        &mut ctx.open_host_netlink()?,
        name,
        &config.addresses,
    )?);

    let mut steps =
        if config.ovs { plan_ovs_repair(ctx, desired)? } else { plan_linux_repair(ctx, desired)? };
    steps.extend(address_drift::plan_missing_subnet_routes(
        &mut ctx.open_host_netlink()?,
        name,
        &config.addresses,
    )?);

    let mut repair_plan = BridgeRepairPlan { steps, unrepairable, leaves_filtering_off: false };
    repair_plan.skip_filtering_that_cuts_host_off(ctx, record)?;
    Ok(repair_plan)
}

#[derive(Default)]
struct RestorablePorts {
    ports: Vec<IfName>,
    /// The reasons why the other ports cannot be added.
    problems: Vec<String>,
}

/// Checks the bridge's recorded ports. Skips ports that have their own record, which is repaired
/// separately.
fn find_restorable_ports(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<RestorablePorts> {
    if config.ports.is_empty() {
        return Ok(RestorablePorts::default());
    }

    let nic_records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let mut netlink = ctx.open_host_netlink()?;
    let bridge = links::find(&mut netlink, name)?;

    let mut ports = Vec::new();
    let mut problems = Vec::new();
    for port in &config.ports {
        if nic_records.iter().any(|record| record.nic == *port) {
            continue;
        }
        let has_other_master = |link: &Link| {
            let bridge_index = bridge.as_ref().map(|bridge| bridge.index);
            // Skip this check for Open vSwitch: all its ports share one kernel master, and only its
            // database knows their bridge.
            !config.ovs && link.master.is_some() && link.master != bridge_index
        };
        match links::find(&mut netlink, port)? {
            None => problems.push(format!(
                "its port `{port}` no longer exists; to do without it, run `{}`",
                command!("netpipe bridge port del", name, port)
            )),
            Some(link) if has_other_master(&link) => {
                problems.push(format!("`{port}` is a port of another device"));
            }
            Some(link) if link.master.is_none() => {
                match reject_rejoining_port_now_used_by_host(ctx, name, port, config) {
                    Ok(()) => ports.push(port.clone()),
                    Err(error) => problems.push(format!("`{port}` stays outside: {error}")),
                }
            }
            Some(_) => ports.push(port.clone()),
        }
    }
    Ok(RestorablePorts { ports, problems })
}

/// Fails if the host has come to use a link that has left its bridge.
fn reject_rejoining_port_now_used_by_host(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<()> {
    // A port of the userspace datapath has no master in the kernel.
    if config.ovs
        && ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, port.as_str())?.is_some()
    {
        return Ok(());
    }
    crate::nic_users::reject_userspace_ovs_port(ctx, port)?;
    let old_master = None;
    let step = Step::build_master_change_step(port, Some(bridge), old_master);
    super::host_paths::make_repair_steps_keep_host_online(ctx, vec![step]).map(drop)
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

fn plan_linux_repair(ctx: &Context, desired: DesiredBridgeConfig) -> Result<Vec<Step>> {
    let Some(mut existing) = bridge::find_existing_linux_bridge(ctx, &desired)? else {
        let missing_bridge = None;
        return plan_linux_bridge_add(ctx, missing_bridge, &desired);
    };

    // `bridge add` would reject an existing bridge whose settings differ, so those get their own
    // steps first.
    let mut steps = Vec::new();
    steps.extend(plan_owner_mark_for_unmarked_bridge(ctx, &desired.name, &mut existing.link)?);
    steps.extend(plan_stp_repair(&desired, &existing.link));
    steps.extend(plan_mtu_repair(ctx, &desired, &existing.link)?);
    steps.extend(plan_mac_repair(ctx, &desired, &existing.link)?);

    // Hide the ports, so that enabling VLAN filtering is not rejected for cutting off a port.
    // Recorded filtering keeps networks apart, so only the host's own frames can prevent it.
    existing.ports.clear();
    let remaining = strip_separately_repaired_settings(desired, &existing.link);
    // If the bridge is not netpipe's, `plan_linux_bridge_add` fails, so the steps planned above
    // never run on someone else's bridge.
    steps.extend(plan_linux_bridge_add(ctx, Some(&existing), &remaining)?);
    Ok(steps)
}

/// Plans setting the alias that marks a bridge as netpipe's, if the bridge has no alias and is
/// recorded as having taken over a NIC's addresses.
///
/// The host's network manager creates such a bridge if it runs before netpipe. `link` is updated to
/// match, so that later planning sees the mark.
fn plan_owner_mark_for_unmarked_bridge(
    ctx: &Context,
    name: &IfName,
    link: &mut Link,
) -> Result<Option<Step>> {
    if link.alias.is_some() || !port::bridge_has_taken_over_nic_addresses(ctx, name)? {
        return Ok(None);
    }

    link.alias = Some(PERMANENT_BRIDGE_OWNER_MARK.into());
    Ok(Some(Step::AdoptBridge { name: name.clone(), mark: PERMANENT_BRIDGE_OWNER_MARK.into() }))
}

/// Plans turning STP back on if the record has it. A repair never turns STP off.
fn plan_stp_repair(desired: &DesiredBridgeConfig, link: &Link) -> Option<Step> {
    (desired.stp && !link.stp).then(|| Step::SetStp { name: desired.name.clone(), on: true })
}

fn plan_mtu_repair(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    link: &Link,
) -> Result<Option<Step>> {
    Ok(match compute_expected_mtu(ctx, desired)? {
        Some(mtu) if mtu != link.mtu => {
            Some(Step::build_set_mtu_step(NetnsSide::Host, &desired.name, mtu, link.mtu))
        }
        _ => None,
    })
}

/// Plans restoring the MAC of a bridge that has an alias, normally netpipe's owner mark. A bridge
/// without an alias is recognised as netpipe's only by its MAC, so that MAC is left alone.
fn plan_mac_repair(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    link: &Link,
) -> Result<Option<Step>> {
    let name = &desired.name;
    let Some(owner_mark) = &link.alias else {
        return Ok(None);
    };
    let expected_mac = match desired.mac {
        Some(recorded_mac) => recorded_mac,
        // The repair of an attachment may have created an automatic bridge in place of the recorded
        // one. That bridge should get the default MAC.
        None if is_auto_bridge_mark(owner_mark) => default_mac(ctx, name),
        None => return Ok(None),
    };

    // A bridge that has taken over a NIC's addresses has that NIC's MAC on purpose.
    if let Some(current_mac) = link.mac
        && current_mac != expected_mac
        && !port::bridge_has_taken_over_nic_addresses(ctx, name)?
    {
        let name = name.clone();
        return Ok(Some(Step::Lan(HostIpConfigStep::SetMac {
            name,
            mac: expected_mac,
            before: current_mac,
        })));
    }
    Ok(None)
}

/// Removes from the request the settings that have their own repair steps. `plan_linux_bridge_add`
/// would report them as conflicts.
fn strip_separately_repaired_settings(
    desired: DesiredBridgeConfig,
    link: &Link,
) -> DesiredBridgeConfig {
    // A bridge without an owner mark is recognised as netpipe's by its MAC, so the request must
    // keep that.
    let is_recognised_by_mac = link.alias.is_none();
    DesiredBridgeConfig {
        stp: false,
        mtu: None,
        mac: if is_recognised_by_mac { desired.mac } else { None },
        ..desired
    }
}

/// Returns the MTU that a bridge should have now: the recorded MTU, or its tunnels' lower one.
/// Returns `None` if no MTU is recorded, or if the bridge took over a NIC's addresses and so
/// follows that NIC's MTU.
fn compute_expected_mtu(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Option<u32>> {
    let Some(mtu) = desired.mtu else {
        return Ok(None);
    };
    let name = &desired.name;
    if port::bridge_has_taken_over_nic_addresses(ctx, name)? {
        return Ok(None);
    }

    let tunnels = ctx.registry()?.cached_tunnel_records()?;
    Ok(tunnels
        .iter()
        .filter(|tunnel| tunnel.bridge.as_ref() == Some(name))
        .map(TunnelRecord::port_mtu)
        .chain([mtu])
        .min())
}
