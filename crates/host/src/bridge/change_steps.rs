//! Works out the kernel steps with which `netpipe bridge add --exact` changes an existing bridge.
//!
//! The input is the bridge's new record. Its `replaces` lists the old settings that have yet to be
//! removed: `mac` says whether a recorded MAC is being dropped, and `mtu` has the containers' old
//! MTU if the MTU may change. The steps are planned from that record and from what the kernel has
//! now, so a repair after a kill gets just the remaining steps.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::linux_bridge::{self, LinuxBridge, default_mac};
use super::mtu::{self, BridgeMtuSnapshot};
use super::{
    DesiredBridgeConfig, addresses, bridge_record, ovs_bridge, plan_linux_bridge_add, port,
    recorded_vlans, vlan_filtering,
};
use crate::lifecycle::require_same_host_netns;
use crate::loop_detection::LoopCheck;
use crate::ovs_port_owner::PORT_OWNER_MARK;
use crate::port_state;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::{HostIpConfigStep, OvsStep, Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, BridgeSettingsPendingRemoval, RecordedBridgeConfig};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::OvsBridgeSetting;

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

    let add_options = build_desired_config_from_record(netlink, name, config)?;
    let new_mac = choose_new_mac(ctx, name, config, &replaced, link.mac)?;
    let change = BridgeChange {
        add_options: &add_options,
        config,
        replaced: &replaced,
        mac_change: new_mac.zip(link.mac).map(|(new, old)| MacChange { new, old }),
    };
    let mut steps = if config.ovs {
        plan_ovs_bridge_change(ctx, &change)?
    } else {
        plan_linux_bridge_change(ctx, &change)?
    };
    // A former port may serve another bridge by now.
    let mut leaving = replaced.ports.clone();
    leaving.retain(|port| steps.iter().any(|step| step_removes_port_from_bridge(step, port)));
    steps.extend(port_state::plan_ports_down(ctx, name, &leaving)?);

    // Neighbours cache which MAC has an address, so a new MAC or a new address is announced to
    // them.
    let addresses_in_kernel = addresses::list_bridge_ips_in_kernel(ctx, name)?;
    let ips_to_announce = list_addresses_to_announce(&change, &addresses_in_kernel, new_mac);
    if let Some(mac) = new_mac.or(link.mac)
        && !ips_to_announce.is_empty()
    {
        steps.push(Step::Lan(HostIpConfigStep::Announce {
            dev: name.clone(),
            mac,
            addresses: ips_to_announce,
        }));
    }

    steps = addresses::plan_replacement(
        name,
        &addresses_in_kernel,
        &replaced.addresses,
        &config.addresses,
        steps,
    );
    // If the stored record is already in the middle of a change, an earlier command was killed.
    // That command may have left the sysctl `promote_secondaries` on, so plan turning it off.
    let stored_record = bridge_record::find(ctx, name)?;
    if stored_record.as_ref().is_some_and(is_change_in_progress) {
        steps.extend(addresses::plan_promote_secondaries_reset(name, &replaced.addresses));
    }
    Ok(steps)
}

fn step_removes_port_from_bridge(step: &Step, port: &IfName) -> bool {
    matches!(step, Step::SetMaster { name, master: None, .. } | Step::Ovs(OvsStep::DelPort { name, .. }) if name == port)
}

struct BridgeChange<'a> {
    /// The options that `bridge add` without `--exact` can apply.
    add_options: &'a DesiredBridgeConfig,
    /// The options that the bridge will have.
    config: &'a RecordedBridgeConfig,
    /// The old settings to remove.
    replaced: &'a BridgeSettingsPendingRemoval,
    mac_change: Option<MacChange>,
}

#[derive(Clone, Copy)]
struct MacChange {
    new: Mac,
    old: Mac,
}

fn build_desired_config_from_record(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    config: &RecordedBridgeConfig,
) -> Result<DesiredBridgeConfig> {
    // Skip a NIC that has been unplugged, so that it does not block the change. `check` reports it.
    let mut ports = Vec::new();
    for nic in &config.ports {
        if links::find(netlink, nic)?.is_some() {
            ports.push(nic.clone());
        }
    }

    Ok(DesiredBridgeConfig {
        addresses: config.addresses.clone(),
        vlans: config.vlans,
        datapath: config.datapath,
        ports,
        ..DesiredBridgeConfig::with_defaults(name)
    })
}

/// Returns the requested MAC, or the default if a recorded MAC is being dropped. Returns `None` if
/// the MAC stays, as it always does on a bridge that has taken over a NIC's addresses.
fn choose_new_mac(
    ctx: &Context,
    name: &IfName,
    config: &RecordedBridgeConfig,
    replaced: &BridgeSettingsPendingRemoval,
    current_mac: Option<Mac>,
) -> Result<Option<Mac>> {
    let drops_recorded_mac = replaced.mac;
    let new_mac = match config.mac {
        None if drops_recorded_mac => Some(default_mac(ctx, name)),
        requested_mac => requested_mac,
    };
    if new_mac == current_mac || port::bridge_has_taken_over_nic_addresses(ctx, name)? {
        return Ok(None);
    }
    Ok(new_mac)
}

/// Lists the addresses that neighbours would otherwise keep sending to the bridge's old MAC, or to
/// the address's previous owner.
fn list_addresses_to_announce(
    change: &BridgeChange<'_>,
    current_addresses: &[IpNetwork],
    new_mac: Option<Mac>,
) -> Vec<IpAddr> {
    let mut ips_to_announce = Vec::new();
    if new_mac.is_some() {
        let kept = current_addresses.iter().filter(|ip| !change.replaced.addresses.contains(ip));
        ips_to_announce.extend(kept.map(IpNetwork::ip));
    }

    let added = change.config.addresses.iter().filter(|ip| !current_addresses.contains(ip));
    ips_to_announce.extend(added.map(IpNetwork::ip));
    ips_to_announce
}

fn plan_linux_bridge_change(ctx: &Context, change: &BridgeChange<'_>) -> Result<Vec<Step>> {
    let name = &change.add_options.name;
    let BridgeChange { config, replaced, .. } = change;
    // `simulated_bridge` is updated as steps are planned, so that the additions at the end are
    // planned against the bridge as it will be by then.
    let mut simulated_bridge = linux_bridge::require_bridge(ctx, name)?;

    // Remove old ports before adding new ones, because both may lead into the same LAN and form a
    // loop.
    let mut steps = plan_and_simulate_port_removals(name, &replaced.ports, &mut simulated_bridge);

    if config.stp != simulated_bridge.link.stp {
        steps.push(Step::SetStp { name: name.clone(), on: config.stp });
    }
    if let Some(MacChange { new, old }) = change.mac_change {
        steps.push(Step::Lan(HostIpConfigStep::SetMac {
            name: name.clone(),
            mac: new,
            before: old,
        }));
    }

    // The bridge's MTU is set here, before that of the containers' ports. If the bridge had already
    // inherited the new value from its ports, the kernel would not treat it as explicitly set.
    if config.mtu.is_some()
        && !port::bridge_has_taken_over_nic_addresses(ctx, name)?
        && let Some(mut bridge_mtus) = BridgeMtuSnapshot::read(ctx, name)?
    {
        bridge_mtus.configured_mtu = config.mtu;
        steps.extend(mtu::plan_bridge_mtu(
            name,
            bridge_mtus.to_limits().default_mtus().bridge,
            simulated_bridge.link.mtu,
        ));
    }

    steps.extend(plan_and_simulate_vlan_protocol(change, &mut simulated_bridge));
    if replaced.vlan_filtering {
        steps.extend(vlan_filtering::plan_disable_if_unused(ctx, name)?);
    }

    steps.extend(plan_linux_bridge_add(ctx, Some(&simulated_bridge), change.add_options)?);
    Ok(steps)
}

/// Plans releasing the `nics` that are ports of the Linux bridge `name`, and removes them from
/// `simulated_bridge`.
fn plan_and_simulate_port_removals(
    name: &IfName,
    nics: &[IfName],
    simulated_bridge: &mut LinuxBridge,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for nic in nics {
        if let Some(position) =
            simulated_bridge.ports.iter().position(|port| port.name == nic.as_str())
        {
            simulated_bridge.ports.remove(position);
            let new_master = None;
            steps.push(Step::build_master_change_step(nic, new_master, Some(name)));
        }
    }
    steps
}

/// Plans setting the requested VLAN protocol, or the default one if VLAN filtering is being
/// dropped. Updates `simulated_bridge` to match.
fn plan_and_simulate_vlan_protocol(
    change: &BridgeChange<'_>,
    simulated_bridge: &mut LinuxBridge,
) -> Option<Step> {
    // A request that neither has nor drops VLAN filtering says nothing about the protocol, so the
    // protocol is left as it is.
    let manages_protocol = change.config.vlans.is_some() || change.replaced.vlan_filtering;
    let protocol = change.config.vlans.unwrap_or_default();
    if !manages_protocol || protocol == simulated_bridge.link.vlan_protocol {
        return None;
    }

    let old_protocol = std::mem::replace(&mut simulated_bridge.link.vlan_protocol, protocol);
    Some(Step::Vlan(VlanStep::SetProtocol {
        bridge: change.add_options.name.clone(),
        protocol,
        before: old_protocol,
    }))
}

/// Plans the same changes as `plan_linux_bridge_change`, for an Open vSwitch bridge. Returns no
/// steps if Open vSwitch does not have the bridge.
fn plan_ovs_bridge_change(ctx: &Context, change: &BridgeChange<'_>) -> Result<Vec<Step>> {
    let name = &change.add_options.name;
    let BridgeChange { config, replaced, .. } = change;
    let Some(ovs_state) = ovs_bridge::find(ctx, name)? else {
        return Ok(Vec::new());
    };

    let mut steps = Vec::new();
    for nic in &replaced.ports {
        if ovs_state.bridge.ports_except_local().any(|port| port.name == nic.as_str()) {
            steps.push(Step::Ovs(OvsStep::DelPort {
                db: ctx.ovsdb_address(),
                name: nic.clone(),
                mark: PORT_OWNER_MARK.into(),
            }));
        }
    }

    // Change STP, the MAC and the MTU. Each step also carries the old value, for its undo.
    let mut updates = Vec::new();
    if config.stp != ovs_state.bridge.stp {
        updates.push(OvsSettingUpdate {
            from: OvsBridgeSetting::Stp(ovs_state.bridge.stp),
            to: OvsBridgeSetting::Stp(config.stp),
        });
    }
    if let Some(MacChange { new, old }) = change.mac_change {
        updates.push(OvsSettingUpdate {
            from: OvsBridgeSetting::Mac(old),
            to: OvsBridgeSetting::Mac(new),
        });
    }
    let may_change_mtu = replaced.mtu.is_some();
    if may_change_mtu {
        updates.extend(plan_ovs_mtu_updates(ctx, change)?);
    }
    for OvsSettingUpdate { from, to } in updates {
        steps.push(Step::Ovs(OvsStep::SetBridge {
            db: ctx.ovsdb_address(),
            name: name.clone(),
            setting: to,
            before: from,
        }));
    }

    steps.extend(ovs_bridge::plan_add(ctx, Some(&ovs_state), change.add_options)?);
    Ok(steps)
}

struct OvsSettingUpdate {
    from: OvsBridgeSetting,
    to: OvsBridgeSetting,
}

/// Plans changing the bridge's `mtu_request` from the recorded value to the new one.
fn plan_ovs_mtu_updates(ctx: &Context, change: &BridgeChange<'_>) -> Result<Vec<OvsSettingUpdate>> {
    let name = &change.add_options.name;
    let old_mtu = bridge_record::find(ctx, name)?.and_then(|record| record.config?.mtu);
    let new_mtu = change.config.mtu;
    let update = |from, to| OvsSettingUpdate {
        from: OvsBridgeSetting::Mtu(from),
        to: OvsBridgeSetting::Mtu(to),
    };
    // From one explicit MTU to another, a single update is enough.
    if old_mtu.is_some() && new_mtu.is_some() {
        return Ok(vec![update(old_mtu, new_mtu)]);
    }

    // When `mtu_request` is cleared, Open vSwitch keeps the last MTU until a port changes. So request
    // the smallest port MTU as an intermediate step, both in the change and in its undo.
    let intermediate_mtu =
        Some(find_smallest_remaining_port_mtu(ctx, name, &change.replaced.ports)?);
    Ok(vec![update(old_mtu, intermediate_mtu), update(intermediate_mtu, new_mtu)])
}

/// Returns the smallest MTU among the bridge's ports other than `removed_ports`, or the default MTU
/// if there is no such port.
fn find_smallest_remaining_port_mtu(
    ctx: &Context,
    name: &IfName,
    removed_ports: &[IfName],
) -> Result<u32> {
    let Some(bridge_mtus) = BridgeMtuSnapshot::read(ctx, name)? else {
        return Ok(DEFAULT_MTU);
    };
    let remaining_ports = bridge_mtus
        .ports
        .iter()
        .filter(|port| removed_ports.iter().all(|nic| nic.as_str() != port.name));
    Ok(remaining_ports.map(|port| port.mtu).min().unwrap_or(DEFAULT_MTU))
}

/// Returns whether the record still lists old settings to remove, because a change of the bridge is
/// running or was killed.
pub(super) fn is_change_in_progress(record: &BridgeRecord) -> bool {
    record.config.as_ref().is_some_and(|config| config.replaces.is_some())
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
    // Refuse a bridge that netpipe created from another network namespace during this boot.
    require_same_host_netns(ctx, &config.boot_id, config.host_cookie)?;

    // The remaining steps may add a port, so probe for a loop if the bridge is to have any.
    super::run_steps_and_restore_port_vlans(
        ctx,
        name,
        &plan_bridge_reconfiguration(ctx, name, &config)?,
        LoopCheck::select_probe_mode_if_loop_possible(!config.ports.is_empty()),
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
    // Clearing `replaces` is what marks the change as complete, so that comes last.
    bridge_record::update_recorded_options(ctx, name, |recorded| recorded.replaces = None)
}
