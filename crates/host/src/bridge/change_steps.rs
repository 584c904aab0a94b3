//! Takes an existing bridge to its changed record. Each part compares with the kernel, so a repair can run it again.

use ipnetwork::IpNetwork;

use super::linux_bridge::{self, default_mac};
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
    record.made.iter().any(|made| made.replaces.is_some())
}

/// The steps for the bridge itself and its NICs; none if it is missing.
///
/// # Errors
/// A conflict if the bridge is not netpipe's.
pub(super) fn plan_bridge_reconfiguration(
    ctx: &Context,
    name: &IfName,
    made: &RecordedBridgeConfig,
) -> Result<Vec<Step>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, name)? else {
        return Ok(Vec::new());
    };
    let replaced = made.replaces.clone().unwrap_or_default();

    let mut parts = DesiredBridgeConfig {
        addresses: made.addresses.clone(),
        vlans: made.vlans,
        datapath: made.datapath,
        ..DesiredBridgeConfig::with_defaults(name)
    };
    // A NIC that has been unplugged does not block a change; `check` reports it.
    for nic in &made.ports {
        parts
            .ports
            .extend(links::find(netlink, nic)?.map(|_| nic.clone()));
    }
    let mut mac = made
        .mac
        .or_else(|| replaced.mac.then(|| default_mac(ctx, name)));
    if mac == link.mac || port::bridge_has_nic_addresses(ctx, name)? {
        mac = None;
    }

    let target = DesiredBridge {
        parts: &parts,
        made,
        replaced: &replaced,
        macs: mac.zip(link.mac),
    };
    let mut steps = if made.ovs {
        plan_ovs_bridge_change(ctx, &target)?
    } else {
        plan_linux_bridge_change(ctx, &target)?
    };

    // Neighbours would go on sending to the old MAC, or to an address's earlier owner.
    let held = addresses::list_current(ctx, name)?;
    let moved = held
        .iter()
        .filter(|ip| mac.is_some() && !replaced.addresses.contains(ip));
    let new = made.addresses.iter().filter(|ip| !held.contains(ip));
    let announced = Vec::from_iter(moved.chain(new).map(IpNetwork::ip));
    if let Some(mac) = mac.or(link.mac).filter(|_| !announced.is_empty()) {
        steps.push(Step::Lan(HostIpConfigStep::Announce {
            dev: name.clone(),
            mac,
            addresses: announced,
        }));
    }

    steps = addresses::plan_replacement(name, &held, &replaced.addresses, &made.addresses, steps);
    if bridge_record::find(ctx, name)?
        .as_ref()
        .is_some_and(is_change_in_progress)
    {
        steps.extend(addresses::plan_promote_secondaries_reset(
            name,
            &replaced.addresses,
        ));
    }
    Ok(steps)
}

/// What a bridge of either kind is to become.
struct DesiredBridge<'a> {
    /// The options that a plain `bridge add` can give it.
    parts: &'a DesiredBridgeConfig,
    made: &'a RecordedBridgeConfig,
    replaced: &'a BridgeSettingsPendingRemoval,
    /// The new MAC and the present one, if they differ.
    macs: Option<(Mac, Mac)>,
}

fn plan_linux_bridge_change(ctx: &Context, target: &DesiredBridge<'_>) -> Result<Vec<Step>> {
    let name = &target.parts.name;
    let DesiredBridge { made, replaced, .. } = target;
    let mut found = linux_bridge::require_bridge(ctx, name)?;
    let mut steps = Vec::new();

    // Old ports leave before new ones join, which may lead into the same LAN.
    for nic in &replaced.ports {
        if let Some(at) = found
            .ports
            .iter()
            .position(|port| port.name == nic.as_str())
        {
            found.ports.remove(at);
            steps.push(Step::new_set_master(nic, None, Some(name)));
        }
    }

    if made.stp != found.link.stp {
        steps.push(Step::SetStp {
            name: name.clone(),
            on: made.stp,
        });
    }
    if let Some((mac, before)) = target.macs {
        steps.push(Step::Lan(HostIpConfigStep::SetMac {
            name: name.clone(),
            mac,
            before,
        }));
    }
    // Before the attachments follow: the kernel does not fix an MTU that the bridge already has from its ports.
    if made.mtu.is_some()
        && !port::bridge_has_nic_addresses(ctx, name)?
        && let Some(mut limits) = BridgeAndPortMtus::read(ctx, name)?
    {
        limits.chosen = made.mtu;
        steps.extend(mtu::plan_bridge_mtu(
            name,
            limits.default_attachment_mtu(),
            found.link.mtu,
        ));
    }

    let protocol = made.vlans.unwrap_or_default();
    if (made.vlans.is_some() || replaced.vlan_filtering) && protocol != found.link.vlan_protocol {
        let before = std::mem::replace(&mut found.link.vlan_protocol, protocol);
        steps.push(Step::Vlan(VlanStep::SetProtocol {
            bridge: name.clone(),
            protocol,
            before,
        }));
    }
    if replaced.vlan_filtering {
        steps.extend(vlan_filtering::plan_disable_if_unused(ctx, name)?);
    }

    steps.extend(plan_linux_bridge_add(ctx, Some(&found), target.parts)?);
    Ok(steps)
}

fn plan_ovs_bridge_change(ctx: &Context, target: &DesiredBridge<'_>) -> Result<Vec<Step>> {
    use OvsBridgeSetting::{Mac, Mtu, Stp};
    let name = &target.parts.name;
    let DesiredBridge { made, replaced, .. } = target;
    let Some(found) = ovs_bridge::find(ctx, name)? else {
        return Ok(Vec::new());
    };

    let mut steps = Vec::new();
    for nic in &replaced.ports {
        if found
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

    let mut set = |setting, before| {
        steps.push(Step::Ovs(OvsStep::SetBridge {
            db: ctx.ovsdb_address(),
            name: name.clone(),
            setting,
            before,
        }));
    };
    if made.stp != found.bridge.stp {
        set(Stp(made.stp), Stp(found.bridge.stp));
    }
    if let Some((mac, before)) = target.macs {
        set(Mac(mac), Mac(before));
    }
    if replaced.mtu.is_some() {
        let recorded = bridge_record::find(ctx, name)?.and_then(|record| record.made?.mtu);
        // Without a request, the switch keeps the last MTU until a port changes. So the change, and its undo, pass
        // through the MTU of the ports.
        let mut before = recorded;
        if made.mtu.is_none() || recorded.is_none() {
            let ports = BridgeAndPortMtus::read(ctx, name)?
                .into_iter()
                .flat_map(|limits| limits.ports);
            let ports =
                ports.filter(|port| replaced.ports.iter().all(|nic| nic.as_str() != port.name));
            before = Some(ports.map(|port| port.mtu).min().unwrap_or(DEFAULT_MTU));
            set(Mtu(before), Mtu(recorded));
        }
        set(Mtu(made.mtu), Mtu(before));
    }

    steps.extend(ovs_bridge::plan_add(ctx, Some(&found), target.parts)?);
    Ok(steps)
}

/// Runs the steps that a killed change has left, and returns its settings.
pub(super) fn resume_interrupted_change(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<RecordedBridgeConfig>> {
    let _lock = ctx.lock_bridge(name)?;
    let Some(made) = bridge_record::find(ctx, name)?
        .filter(is_change_in_progress)
        .and_then(|record| record.made)
    else {
        return Ok(None);
    };
    require_same_host_netns(ctx, &made.boot_id, made.host_cookie)?;

    super::run_steps_and_restore_port_vlans(
        ctx,
        name,
        &plan_bridge_reconfiguration(ctx, name, &made)?,
        !made.ports.is_empty(),
    )?;
    Ok(Some(made))
}

pub(super) fn update_attachment_mtus(
    ctx: &Context,
    name: &IfName,
    made: &RecordedBridgeConfig,
) -> Result<()> {
    let earlier = made.replaces.as_ref().and_then(|replaced| replaced.mtu);
    earlier.map_or(Ok(()), |earlier| {
        mtu::update_bridge_and_port_mtus(ctx, name, earlier)
    })
}

/// Records that the change is complete.
pub(super) fn record_change_as_complete(
    ctx: &Context,
    name: &IfName,
    made: &RecordedBridgeConfig,
) -> Result<()> {
    let Some(replaced) = &made.replaces else {
        return Ok(());
    };
    let _lock = ctx.lock_bridge(name)?;

    for nic in &replaced.ports {
        recorded_vlans::delete_recorded_vlans_of_port(ctx, name, nic)?;
    }
    if replaced.mtu.is_some() {
        mtu::clear_bridge_mtu_in_tunnel_records(ctx, name)?;
    }
    bridge_record::update_recorded_options(ctx, name, |now| now.replaces = None)
}
