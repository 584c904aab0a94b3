//! Plans and finishes the steps that make an existing bridge match its changed record. The steps
//! are planned from the record and the kernel's state, so a repair can plan the change again.
//!
//! The record's `replaces` field lists the old settings that the change has yet to remove.

use ipnetwork::IpNetwork;

use super::linux_bridge::{self, default_mac};
use super::loop_detection::LoopCheck;
use super::mtu::{self, BridgeAndPortMtus};
use super::ovs_port_owner::PORT_OWNER_MARK;
use super::{
    DesiredBridgeConfig, addresses, bridge_record, ovs_bridge, plan_linux_bridge_add, port,
    recorded_vlans, vlan_filtering,
};
use crate::lifecycle::require_same_host_netns;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::{HostIpConfigStep, OvsStep, Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, BridgeSettingsPendingRemoval, RecordedBridgeConfig};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::ovsdb::OvsBridgeSetting;

pub(super) fn is_change_in_progress(record: &BridgeRecord) -> bool {
    record
        .config
        .as_ref()
        .is_some_and(|config| config.replaces.is_some())
}

/// Plans the changes to the bridge itself and its NICs. Returns no steps if the bridge is missing.
///
/// # Errors
/// Returns a conflict if the bridge is not netpipe's.
pub(super) fn plan_bridge_reconfiguration(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<Vec<Step>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, name)? else {
        return Ok(Vec::new());
    };
    let replaced = config.replaces.clone().unwrap_or_default();

    // Collect the options that only add to the bridge.
    let mut add_options = DesiredBridgeConfig {
        addresses: config.addresses.clone(),
        vlans: config.vlans,
        datapath: config.datapath,
        ..DesiredBridgeConfig::with_defaults(name)
    };
    // Skip a NIC that has been unplugged, so that it does not block the change. `check` reports it.
    for nic in &config.ports {
        if links::find(netlink, nic)?.is_some() {
            add_options.ports.push(nic.clone());
        }
    }

    // Choose the new MAC: the requested one, or the default if a recorded MAC is being removed. A
    // bridge that has taken over a NIC's addresses keeps its current MAC.
    let mut new_mac = config
        .mac
        .or_else(|| replaced.mac.then(|| default_mac(ctx, name)));
    if new_mac == link.mac || port::bridge_has_nic_addresses(ctx, name)? {
        new_mac = None;
    }

    let target = DesiredBridge {
        add_options: &add_options,
        config,
        replaced: &replaced,
        new_and_old_mac: new_mac.zip(link.mac),
    };
    let mut steps = if config.ovs {
        plan_ovs_bridge_change(ctx, &target)?
    } else {
        plan_linux_bridge_change(ctx, &target)?
    };

    // Announce the addresses, because neighbours would otherwise keep sending to the old MAC, or to
    // an address's previous owner.
    let current_addresses = addresses::list_current(ctx, name)?;
    let mut announced = Vec::new();
    if new_mac.is_some() {
        let kept = current_addresses
            .iter()
            .filter(|ip| !replaced.addresses.contains(ip));
        announced.extend(kept.map(IpNetwork::ip));
    }
    let added = config
        .addresses
        .iter()
        .filter(|ip| !current_addresses.contains(ip));
    announced.extend(added.map(IpNetwork::ip));
    if let Some(mac) = new_mac.or(link.mac)
        && !announced.is_empty()
    {
        steps.push(Step::Lan(HostIpConfigStep::Announce {
            dev: name.clone(),
            mac,
            addresses: announced,
        }));
    }

    // Remove the old addresses, after all other steps.
    steps = addresses::plan_replacement(
        name,
        &current_addresses,
        &replaced.addresses,
        &config.addresses,
        steps,
    );
    let stored_record = bridge_record::find(ctx, name)?;
    if stored_record.as_ref().is_some_and(is_change_in_progress) {
        steps.extend(addresses::plan_promote_secondaries_reset(
            name,
            &replaced.addresses,
        ));
    }
    Ok(steps)
}

/// The target state of a Linux or Open vSwitch bridge that is being changed.
struct DesiredBridge<'a> {
    /// The options that `bridge add` without `--exact` can apply.
    add_options: &'a DesiredBridgeConfig,
    /// The options that the bridge will have.
    config: &'a RecordedBridgeConfig,
    /// The old settings to remove.
    replaced: &'a BridgeSettingsPendingRemoval,
    /// The new MAC and the current MAC. `None` if the MAC does not change.
    new_and_old_mac: Option<(Mac, Mac)>,
}

fn plan_linux_bridge_change(ctx: &Context, target: &DesiredBridge<'_>) -> Result<Vec<Step>> {
    let name = &target.add_options.name;
    let DesiredBridge {
        config, replaced, ..
    } = target;
    let mut bridge = linux_bridge::require_bridge(ctx, name)?;
    let mut steps = Vec::new();

    // Remove old ports before adding new ones, because both may lead into the same LAN and form a
    // loop.
    for nic in &replaced.ports {
        let position = bridge
            .ports
            .iter()
            .position(|port| port.name == nic.as_str());
        if let Some(position) = position {
            bridge.ports.remove(position);
            steps.push(Step::new_set_master(nic, None, Some(name)));
        }
    }

    if config.stp != bridge.link.stp {
        steps.push(Step::SetStp {
            name: name.clone(),
            on: config.stp,
        });
    }
    if let Some((mac, before)) = target.new_and_old_mac {
        steps.push(Step::Lan(HostIpConfigStep::SetMac {
            name: name.clone(),
            mac,
            before,
        }));
    }

    // Set the bridge's MTU before the attachments' MTU. If the bridge had already inherited the new
    // value from its ports, the kernel would not treat it as explicitly set.
    if config.mtu.is_some()
        && !port::bridge_has_nic_addresses(ctx, name)?
        && let Some(mut bridge_mtus) = BridgeAndPortMtus::read(ctx, name)?
    {
        bridge_mtus.configured_mtu = config.mtu;
        steps.extend(mtu::plan_bridge_mtu(
            name,
            bridge_mtus.default_attachment_mtu(),
            bridge.link.mtu,
        ));
    }

    // Change the VLAN protocol, and turn filtering off if it is no longer requested or used.
    let protocol = config.vlans.unwrap_or_default();
    if (config.vlans.is_some() || replaced.vlan_filtering) && protocol != bridge.link.vlan_protocol
    {
        let before = std::mem::replace(&mut bridge.link.vlan_protocol, protocol);
        steps.push(Step::Vlan(VlanStep::SetProtocol {
            bridge: name.clone(),
            protocol,
            before,
        }));
    }
    if replaced.vlan_filtering {
        steps.extend(vlan_filtering::plan_disable_if_unused(ctx, name)?);
    }

    // Finally, add the missing addresses, ports and VLAN filtering.
    steps.extend(plan_linux_bridge_add(
        ctx,
        Some(&bridge),
        target.add_options,
    )?);
    Ok(steps)
}

fn plan_ovs_bridge_change(ctx: &Context, target: &DesiredBridge<'_>) -> Result<Vec<Step>> {
    use OvsBridgeSetting::{Mac, Mtu, Stp};
    let name = &target.add_options.name;
    let DesiredBridge {
        config, replaced, ..
    } = target;
    let Some(ovs_state) = ovs_bridge::find(ctx, name)? else {
        return Ok(Vec::new());
    };

    // Remove the old ports, and then change STP, the MAC and the MTU.
    let mut steps = Vec::new();
    for nic in &replaced.ports {
        if ovs_state
            .bridge
            .ports_except_local()
            .any(|port| port.name == nic.as_str())
        {
            steps.push(Step::Ovs(OvsStep::DelPort {
                db: ctx.ovsdb_address(),
                name: nic.clone(),
                mark: PORT_OWNER_MARK.into(),
            }));
        }
    }

    let mut push_setting = |setting, before| {
        steps.push(Step::Ovs(OvsStep::SetBridge {
            db: ctx.ovsdb_address(),
            name: name.clone(),
            setting,
            before,
        }));
    };
    if config.stp != ovs_state.bridge.stp {
        push_setting(Stp(config.stp), Stp(ovs_state.bridge.stp));
    }
    if let Some((mac, before)) = target.new_and_old_mac {
        push_setting(Mac(mac), Mac(before));
    }

    if replaced.mtu.is_some() {
        let recorded_mtu = bridge_record::find(ctx, name)?.and_then(|record| record.config?.mtu);
        // When `mtu_request` is cleared, Open vSwitch keeps the last MTU until a port changes. So
        // request the smallest port MTU as an intermediate step, both in the change and in its
        // undo.
        let mut before = recorded_mtu;
        if config.mtu.is_none() || recorded_mtu.is_none() {
            before = Some(find_smallest_remaining_port_mtu(
                ctx,
                name,
                &replaced.ports,
            )?);
            push_setting(Mtu(before), Mtu(recorded_mtu));
        }
        push_setting(Mtu(config.mtu), Mtu(before));
    }

    steps.extend(ovs_bridge::plan_add(
        ctx,
        Some(&ovs_state),
        target.add_options,
    )?);
    Ok(steps)
}

/// Returns the smallest MTU among the bridge's ports other than `removed_ports`, or the default MTU
/// if there is no such port.
fn find_smallest_remaining_port_mtu(
    ctx: &Context,
    name: &IfName,
    removed_ports: &[IfName],
) -> Result<u32> {
    let Some(bridge_mtus) = BridgeAndPortMtus::read(ctx, name)? else {
        return Ok(DEFAULT_MTU);
    };
    let remaining_ports = bridge_mtus
        .ports
        .iter()
        .filter(|port| removed_ports.iter().all(|nic| nic.as_str() != port.name));
    Ok(remaining_ports
        .map(|port| port.mtu)
        .min()
        .unwrap_or(DEFAULT_MTU))
}

/// Runs the remaining steps of a killed bridge change, and returns the bridge's new settings.
/// Returns `None` if no change was in progress.
pub(super) fn resume_interrupted_change(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<RecordedBridgeConfig>> {
    let _lock = ctx.lock_bridge(name)?;
    let Some(config) = bridge_record::find(ctx, name)?
        .filter(is_change_in_progress)
        .and_then(|record| record.config)
    else {
        return Ok(None);
    };
    require_same_host_netns(ctx, &config.boot_id, config.host_cookie)?;

    super::run_steps_and_restore_port_vlans(
        ctx,
        name,
        &plan_bridge_reconfiguration(ctx, name, &config)?,
        LoopCheck::probe_if(!config.ports.is_empty()),
    )?;
    Ok(Some(config))
}

/// Updates the MTUs of the bridge and its attachments, if the pending bridge change may affect the
/// attachments' default MTU.
pub(super) fn update_attachment_mtus(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<()> {
    match config.replaces.as_ref().and_then(|replaced| replaced.mtu) {
        Some(old_mtu) => mtu::update_bridge_and_port_mtus(ctx, name, old_mtu),
        None => Ok(()),
    }
}

/// Records that the bridge change is complete, and deletes recorded data about the replaced
/// settings.
pub(super) fn record_change_as_complete(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<()> {
    let Some(replaced) = &config.replaces else {
        return Ok(());
    };
    let _lock = ctx.lock_bridge(name)?;

    for nic in &replaced.ports {
        recorded_vlans::delete_recorded_vlans_of_port(ctx, name, nic)?;
    }
    if replaced.mtu.is_some() {
        mtu::clear_bridge_mtu_in_tunnel_records(ctx, name)?;
    }
    bridge_record::update_recorded_options(ctx, name, |recorded| recorded.replaces = None)
}
