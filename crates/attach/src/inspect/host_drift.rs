//! Compares an attachment's record with its host side: the bridge or parent NIC, the host end, and
//! the firewall rules.

use super::drift::Drift;
use super::{BridgeSideState, HostSideState};
use crate::link::nic_side::NicSideState;
use crate::link::ovs_side;
use netpipe_plan::step::nic_subinterface_step::SubinterfaceModeSettings;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, PortVlans};
use netpipe_sys::link::Link;

/// Compares a record with its host side. `link` is the attachment's link in the target, if it
/// exists.
pub(super) fn find_host_side_drift(
    record: &AttachmentRecord,
    host_side: &HostSideState,
    link: Option<&Link>,
) -> Vec<Drift> {
    match host_side {
        HostSideState::Bridge(side) => find_bridge_port_and_rule_drift(record, side),
        HostSideState::OnNic(side) => find_macvlan_or_ipvlan_drift(record, side, link),
        HostSideState::Nic(parent) => find_parent_link_drift(record, parent.as_ref(), link),
        HostSideState::Ovs(side) => {
            let ovs_drift = ovs_side::find_bridge_and_port_drift(record, side);
            let mut drifts = Vec::from_iter(side.unsecured_port.clone().map(Drift::Unsecured));
            drifts.extend(ovs_drift.into_iter().map(Drift::Ovs));
            drifts.extend(find_host_end_drift(record, side.link.as_ref()));
            drifts
        }
        HostSideState::Router(drift) => Vec::from_iter(drift.clone()),
        HostSideState::Nothing => Vec::new(),
        HostSideState::Peer(drifts) => {
            drifts.iter().map(|drift| Drift::Peer(Box::new(drift.clone()))).collect()
        }
    }
}

/// Returns drift if the parent NIC is missing, or if the attachment's `link` is stacked on a
/// different one.
fn find_parent_link_drift(
    record: &AttachmentRecord,
    parent: Option<&Link>,
    link: Option<&Link>,
) -> Vec<Drift> {
    match (parent, link) {
        (None, _) => vec![Drift::NoParent(record.parent_link().clone())],
        // For a stacked link, `peer` is the index of its parent.
        (Some(parent), Some(link)) if link.peer != Some(parent.index) => {
            vec![Drift::WrongParent(record.parent_link().clone())]
        }
        _ => Vec::new(),
    }
}

fn find_macvlan_or_ipvlan_drift(
    record: &AttachmentRecord,
    side: &NicSideState,
    link: Option<&Link>,
) -> Vec<Drift> {
    let Some(parent) = &side.parent else {
        return vec![Drift::NoParent(record.parent_link().clone())];
    };

    let mut drifts = find_parent_link_drift(record, Some(parent), link);
    // Report the attachment's VLAN links that are down, but not the NIC itself, which the
    // administrator manages. Report the outer VLAN first, because it must come up before the inner
    // VLAN.
    if let Some(outer) = &side.outer
        && !outer.up
        && let Ok(name) = outer.name.parse()
    {
        drifts.push(Drift::Down(name));
    }
    if record.parent_link() != &record.link && !parent.up {
        drifts.push(Drift::Down(record.parent_link().clone()));
    }

    if let (Some(subinterface), Some(link)) = (&record.nic, link) {
        let expected = SubinterfaceModeSettings {
            mode: subinterface.mode,
            sources: subinterface.sources.clone(),
        };
        let actual = link
            .nic_mode
            .map(|mode| SubinterfaceModeSettings { mode, sources: link.sources.clone() });
        if let Some(actual) = actual.filter(|actual| *actual != expected) {
            drifts.push(Drift::SubinterfaceMode(record.owner.ifname.clone(), actual, expected));
        }
    }

    if let Some(shim_state) = &side.shim {
        let is_up = shim_state.existing_link.as_ref().is_some_and(|link| link.up);
        if !is_up || !shim_state.is_fully_configured() {
            drifts.push(Drift::NoShim(shim_state.shim.name.clone()));
        }
        drifts
            .extend(side.addresses_without_shim_route(record).into_iter().map(Drift::NoHostRoute));
    }
    drifts
}

fn find_bridge_port_and_rule_drift(
    record: &AttachmentRecord,
    bridge_side: &BridgeSideState,
) -> Vec<Drift> {
    let bridge_name = &record.link;
    let host_end = bridge_side.link.as_ref();

    let mut drifts = Vec::from_iter(bridge_side.unsecured_port.clone().map(Drift::Unsecured));
    match &bridge_side.bridge {
        None => drifts.push(Drift::NoBridge(bridge_name.clone())),
        Some(bridge) => {
            if !bridge.up {
                drifts.push(Drift::Down(bridge_name.clone()));
            }
            if host_end.is_some_and(|host_end| host_end.master != Some(bridge.index)) {
                drifts.push(Drift::NotInBridge(bridge_name.clone()));
            }
        }
    }
    drifts.extend(find_vlan_drift(record, bridge_side));
    drifts.extend(find_host_end_drift(record, host_end));

    // Flags and firewall rules are reported only while the host end exists.
    if let Some(port_name) = &record.host_ifname
        && host_end.is_some()
    {
        drifts.extend(find_bridge_and_port_flag_drift(record, bridge_side, port_name));
        let missing_rules = bridge_side.missing_rules.iter().cloned();
        drifts.extend(missing_rules.map(|rule| Drift::NoRule(Box::new(rule))));
    }
    drifts
}

fn find_bridge_and_port_flag_drift(
    record: &AttachmentRecord,
    bridge_side: &BridgeSideState,
    port_name: &IfName,
) -> Vec<Drift> {
    let mut drifts = Vec::new();
    for flag in &record.bridge_flags {
        let (name, link) = if flag.is_port_flag() {
            (port_name, &bridge_side.link)
        } else {
            (&record.link, &bridge_side.bridge)
        };
        if !link.as_ref().is_some_and(|link| link.flags.contains(flag)) {
            drifts.push(Drift::NoFlag(name.clone(), *flag));
        }
    }
    drifts
}

/// Returns how the port's VLANs differ from the requested VLANs. If no VLANs were requested, they
/// are left to the bridge and its administrator.
fn find_vlan_drift(record: &AttachmentRecord, bridge_side: &BridgeSideState) -> Vec<Drift> {
    let mut drifts = Vec::new();
    let (Some(port), Some(expected)) =
        (&record.host_ifname, record.vlan.as_ref().map(PortVlans::from))
    else {
        return drifts;
    };

    let bridge = bridge_side.bridge.as_ref();
    if bridge.is_some_and(|link| !link.vlan_filtering) {
        drifts.push(Drift::NoFiltering(record.link.clone()));
    }
    if let Some(actual) = bridge_side.vlans.clone().filter(|actual| *actual != expected) {
        drifts.push(Drift::Vlans(port.clone(), actual.into(), expected.into()));
    }
    drifts
}

fn find_host_end_drift(record: &AttachmentRecord, host_end: Option<&Link>) -> Vec<Drift> {
    let Some(name) = &record.host_ifname else {
        return Vec::new();
    };
    let Some(host_end) = host_end else {
        return vec![Drift::NoHostLink(name.clone())];
    };

    let mut drifts = Vec::new();
    if !host_end.up {
        drifts.push(Drift::Down(name.clone()));
    }
    if host_end.mtu != record.port_mtu() {
        drifts.push(Drift::Mtu(name.clone(), host_end.mtu, record.port_mtu()));
    }
    drifts
}
