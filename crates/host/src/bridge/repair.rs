//! Compares bridges with their recorded options, and repairs them.

use std::net::IpAddr;

use super::addresses::ip_added_by_step;
use super::linux_bridge::default_mac;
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

/// The missing parts of a bridge.
#[derive(Default)]
struct BridgeRepairPlan {
    steps: Vec<Step>,
    /// What no step repairs, such as why former ports cannot be added again.
    lost: Vec<String>,
}

/// Describes how the kernel's bridge differs from its record.
pub fn find_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    // The command may still be running.
    if change_steps::is_change_in_progress(record)
        && let Ok(_change) = ctx.lock_link_changes()
    {
        let now = bridge_record::find(ctx, &record.name)?;
        return now.map_or(Ok(Vec::new()), |now| describe_drift(ctx, &now));
    }
    describe_drift(ctx, record)
}

fn describe_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if change_steps::is_change_in_progress(record) {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }
    let vlans = recorded_vlans::plan_port_vlans(ctx, record, None)?;
    Ok([
        plan_repair(ctx, record)?.describe_problems(),
        vlans.iter().map(describe_drift_fixed_by_step).collect(),
    ]
    .concat())
}

/// The steps of [`repair_bridge`], as commands.
pub fn dry_run(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if let Some(made) = record.made.as_ref().filter(|made| made.replaces.is_some()) {
        return Ok(steps_to_shell_commands(
            &change_steps::plan_bridge_reconfiguration(ctx, &record.name, made)?,
            "",
        ));
    }
    let vlans = recorded_vlans::plan_port_vlans(ctx, record, None)?;
    Ok(steps_to_shell_commands(
        &[plan_repair(ctx, record)?.steps, vlans].concat(),
        "",
    ))
}

/// Recreates a recorded bridge, or its missing parts.
pub fn repair_bridge(ctx: &Context, name: &IfName) -> Result<()> {
    let _change = ctx.lock_link_changes()?;
    let unfinished = change_steps::resume_interrupted_change(ctx, name)?;
    let restored = restore_bridge_from_record(ctx, name);
    if let Some(made) = unfinished {
        change_steps::update_attachment_mtus(ctx, name, &made)?;
        change_steps::record_change_as_complete(ctx, name, &made)?;
    }
    restored
}

/// Takes no target's lock, unlike the end of a change.
pub(super) fn restore_bridge_from_record(ctx: &Context, name: &IfName) -> Result<()> {
    let lock = ctx.lock_bridge(name)?;
    let Some(before) = bridge_record::find(ctx, name)? else {
        return Err(Error::failed("it was removed meanwhile"));
    };
    let mut lack = plan_repair(ctx, &before)?;
    lack.skip_addresses_in_use(ctx, name)?;
    let boot_id = ctx.boot_id()?.to_owned();
    let host_cookie = ctx.host_cookie;
    bridge_record::update_recorded_options(ctx, name, |made| {
        (made.boot_id, made.host_cookie) = (boot_id, host_cookie);
    })?;
    bridge::run_steps_and_restore_port_vlans(ctx, name, &lack.steps, false)?;
    drop(lock);
    crate::direct_route::enable_forwarding_on_new_link(ctx, name);
    if lack.is_bridge_missing() && before.made.is_some_and(|made| made.compose) {
        bridge_record::point_compose_claims_at_new_link(ctx, name)?;
    }
    match lack.lost.first() {
        None => Ok(()),
        Some(lost) => Err(Error::failed(lost.clone())),
    }
}

/// Recreates a recorded bridge that is missing, before a caller uses it. Returns whether it did.
pub fn recreate_if_missing(ctx: &Context, name: &IfName) -> Result<bool> {
    if links::find(&mut ctx.open_host_netlink()?, name)?.is_some() {
        return Ok(false);
    }
    if bridge_record::find(ctx, name)?.is_none_or(|record| record.made.is_none()) {
        return Ok(false);
    }
    let repaired = restore_bridge_from_record(ctx, name);
    if let Err(error) = &repaired {
        ctx.warn(format!("bridge `{name}` is not fully restored: {error}"));
    }
    Ok(repaired.is_ok())
}

impl BridgeRepairPlan {
    /// Leaves out the addresses that somebody else uses by now; the rest is still restored.
    fn skip_addresses_in_use(&mut self, ctx: &Context, name: &IfName) -> Result<()> {
        let link = HostLinkId::new(&ctx.host, HostLinkKind::Bridge, name);
        let admit = |ips: &[IpAddr]| {
            host_link::reclaim_and_check_addresses(
                ctx,
                &link,
                HostLinkIpAssignmentStage::Restoring,
                ips,
                &[],
            )
        };
        let ips: Vec<_> = self.steps.iter().filter_map(ip_added_by_step).collect();
        // All at once, so that they share one probe.
        if admit(&ips).is_ok() {
            return Ok(());
        }
        for ip in ips {
            match admit(&[ip]) {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    self.steps.retain(|step| ip_added_by_step(step) != Some(ip));
                    self.lost
                        .push(format!("it does not get {ip} back: {error}"));
                }
                admitted => admitted?,
            }
        }
        Ok(())
    }

    /// Whether the bridge itself is missing.
    fn is_bridge_missing(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(
                step,
                Step::AddBridge { .. } | Step::Ovs(OvsStep::AddBridge { .. })
            )
        })
    }

    fn describe_problems(&self) -> Vec<String> {
        let steps = self.steps.iter();
        // If the bridge is missing, the other steps follow from that.
        let steps = steps.take(if self.is_bridge_missing() {
            1
        } else {
            usize::MAX
        });
        steps
            .map(describe_drift_fixed_by_step)
            .chain(self.lost.clone())
            .collect()
    }
}

fn plan_repair(ctx: &Context, record: &BridgeRecord) -> Result<BridgeRepairPlan> {
    let name = &record.name;
    let Some(made) = &record.made else {
        return Ok(BridgeRepairPlan::default());
    };
    require_same_host_netns(ctx, &made.boot_id, made.host_cookie)?;
    let (ports, mut lost) = find_restorable_ports(ctx, name, made)?;
    let wanted = DesiredBridgeConfig {
        name: name.clone(),
        addresses: made.addresses.clone(),
        mtu: made.mtu,
        mac: made.mac,
        stp: made.stp,
        vlans: made.vlans,
        ports,
        ovs: made.ovs,
        datapath: made.datapath,
        compose: made.compose,
    };
    lost.extend(address_drift::describe_dad_failures(
        &mut ctx.open_host_netlink()?,
        name,
        &made.addresses,
    )?);
    // A NIC that no network manager configures is down after a boot. Later, somebody may have meant that.
    let mut starts = Vec::new();
    if made.boot_id != ctx.boot_id()? {
        for port in &wanted.ports {
            let is_down = !links::require_link(&mut ctx.open_host_netlink()?, port)?.up;
            starts.extend(is_down.then(|| Step::new_link_up(NetnsSide::Host, port)));
        }
    }
    let mut steps = if made.ovs {
        plan_ovs_repair(ctx, wanted)?
    } else {
        plan_linux_repair(ctx, wanted)?
    };
    steps.extend(address_drift::plan_missing_subnet_routes(
        &mut ctx.open_host_netlink()?,
        name,
        &made.addresses,
    )?);
    steps.extend(starts);
    Ok(BridgeRepairPlan { steps, lost })
}

/// The ports that can be added, and the reasons why the others cannot. Ports with their own record
/// are repaired through that.
fn find_restorable_ports(
    ctx: &Context,
    name: &IfName,
    made: &RecordedBridgeConfig,
) -> Result<(Vec<IfName>, Vec<String>)> {
    let mut ports = Vec::new();
    let mut lost = Vec::new();
    if made.ports.is_empty() {
        return Ok((ports, lost));
    }
    let recorded = port::list_nic_port_records_of_bridge(ctx, name)?;
    let mut netlink = ctx.open_host_netlink()?;
    let bridge = links::find(&mut netlink, name)?;
    for port in &made.ports {
        if recorded.iter().any(|record| record.nic == *port) {
            continue;
        }
        let is_elsewhere = |link: &Link| {
            let index = bridge.as_ref().map(|bridge| bridge.index);
            // All Open vSwitch ports share one master, so only its database knows their bridge.
            !made.ovs && link.master.is_some() && link.master != index
        };
        match links::find(&mut netlink, port)? {
            None => lost.push(format!("its port `{port}` no longer exists")),
            Some(link) if is_elsewhere(&link) => {
                lost.push(format!("`{port}` is a port of another device"));
            }
            Some(_) => ports.push(port.clone()),
        }
    }
    Ok((ports, lost))
}

fn plan_ovs_repair(ctx: &Context, mut desired: DesiredBridgeConfig) -> Result<Vec<Step>> {
    let found = ovs_bridge::find(ctx, &desired.name)?;
    if found.is_some() {
        // Open vSwitch persists these settings itself.
        (desired.mac, desired.mtu, desired.datapath) = (None, None, None);
        desired.stp = false;
    }
    ovs_bridge::plan_add(ctx, found.as_ref(), &desired)
}

fn plan_linux_repair(ctx: &Context, mut desired: DesiredBridgeConfig) -> Result<Vec<Step>> {
    let Some(mut found) = bridge::find_existing_linux_bridge(ctx, &desired)? else {
        return plan_linux_bridge_add(ctx, None, &desired);
    };
    let mut steps = Vec::new();
    // Recorded VLAN filtering keeps tenants apart, so it returns whichever port that cuts off.
    found.ports.clear();
    // The host's network manager makes the bridge with the host's addresses, if it comes first.
    if found.link.alias.is_none() && port::bridge_has_nic_addresses(ctx, &desired.name)? {
        found.link.alias = Some(PERMANENT_BRIDGE_OWNER_MARK.into());
        steps.push(Step::new_set_owner_mark(
            NetnsSide::Host,
            &desired.name,
            PERMANENT_BRIDGE_OWNER_MARK.into(),
        ));
    }
    let link = &found.link;
    if std::mem::take(&mut desired.stp) && !link.stp {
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
    desired.mtu = None;
    // Only an unmarked bridge is identified by its MAC.
    if let Some(alias) = &link.alias {
        // An attachment that was being repaired may have made a plain bridge in its place.
        let own = is_auto_bridge_mark(alias).then(|| default_mac(ctx, &desired.name));
        if let Some((mac, before)) = desired.mac.take().or(own).zip(link.mac)
            && mac != before
            && !port::bridge_has_nic_addresses(ctx, &desired.name)?
        {
            let name = desired.name.clone();
            steps.push(Step::Lan(HostIpConfigStep::SetMac { name, mac, before }));
        }
    }
    let more = plan_linux_bridge_add(ctx, Some(&found), &desired)?;
    // `plan_add` has refused a foreign bridge.
    steps.extend(more);
    Ok(steps)
}

/// The MTU that a bridge should have now. A tunnel lowers it; none if the bridge took over a port's
/// addresses, since that port then determines it.
fn compute_expected_mtu(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Option<u32>> {
    let Some(mtu) = desired.mtu else {
        return Ok(None);
    };
    let name = &desired.name;
    if port::bridge_has_nic_addresses(ctx, name)? {
        return Ok(None);
    }
    let tunnels = ctx.registry()?.tunnels()?.into_iter();
    let tunnels = tunnels.filter(|tunnel| tunnel.bridge.as_ref() == Some(name));
    Ok(tunnels.map(|tunnel| tunnel.mtu).chain([mtu]).min())
}
