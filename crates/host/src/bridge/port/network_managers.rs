//! A port beside the host's network managers: when to wait for one, and what to tell the user.

use crate::network_manager::{
    self, LinkManagementState, NetworkManagerAdvice, ProposedManagerBridgeConfig,
};
use netpipe_base::{Error, Result};
use netpipe_plan::bridge_port::{BridgeAndNicSnapshot, has_lost_ipv4_lease};
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

pub(super) fn detect_link_manager(link: Option<&Link>) -> LinkManagementState {
    link.map(network_manager::detect_link_manager)
        .unwrap_or_default()
}

/// Fails while a manager is still to give the NIC the addresses that the bridge will take. Most DHCP
/// clients hear no answer on a port, because the bridge gets the frames.
pub(super) fn require_manager_done_with_nic(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<()> {
    let claim = detect_link_manager(snapshot.nic.as_ref());
    let has_none = snapshot.nic_addresses_to_move().is_empty();
    let name = match &claim {
        LinkManagementState::Addressed(manager) if has_none || manager.is_still_configuring() => {
            manager.name()
        }
        LinkManagementState::Undecided if has_none && !snapshot.is_bridge_managed => {
            "the network manager"
        }
        _ => return Ok(()),
    };
    if snapshot.is_nic_in_bridge() && has_none {
        Ok(())
    } else {
        Err(waiting_for_manager_error(record, name))
    }
}

pub(super) fn waiting_for_manager_error(record: &NicPortRecord, manager: &str) -> Error {
    Error::failed(format!(
        "it waits for {manager} to configure `{}`",
        record.nic
    ))
    .with_hint("the agent adds it then; `netpipe doctor` shows how to configure the bridge instead")
}

/// Whether the host has lost its lease because the DHCP client runs on the port. The NIC has to
/// leave the bridge until the client has a new one.
pub(super) fn has_lost_dhcp_lease(record: &NicPortRecord, snapshot: &BridgeAndNicSnapshot) -> bool {
    record.lifecycle.is_active()
        && !snapshot.is_bridge_managed
        && has_lost_ipv4_lease(record, snapshot)
        && matches!(
            detect_link_manager(snapshot.nic.as_ref()),
            LinkManagementState::Addressed(_) | LinkManagementState::Undecided
        )
}

/// Refuses to take the port from a bridge whose addresses are a manager's, and so cannot go with it.
pub(super) fn check_removal_keeps_host_online(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<()> {
    let returns_none = record
        .moved
        .as_ref()
        .is_some_and(|it| it.addresses.is_empty());
    let claim = detect_link_manager(snapshot.bridge.as_ref());
    let Some(manager) = claim
        .manager()
        .filter(|_| returns_none && snapshot.is_nic_in_bridge())
    else {
        return Ok(());
    };
    let NicPortRecord { bridge, nic, .. } = record;
    let name = manager.name();
    Err(Error::conflict(format!(
        "{name} keeps the host's addresses on `{bridge}`, so the host would be off the LAN"
    ))
    .with_hint(format!(
        "let {name} configure `{nic}` instead of `{bridge}` first"
    )))
}

/// What the user has to change so that the host's network manager and this port agree.
pub(super) fn build_manager_reconfig_advice(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Option<NetworkManagerAdvice> {
    let NicPortRecord { bridge, nic, .. } = record;
    let Some(moved) = &record.moved else {
        return build_unmanage_nic_advice(snapshot.nic.as_ref()?, bridge, nic);
    };
    let claim = detect_link_manager(snapshot.nic.as_ref());
    let mut addresses = moved.addresses.iter();
    let ends = addresses.any(|it| it.ip.is_ipv4() && it.lifetime.is_some());
    let Some(manager) = claim.manager() else {
        return (ends && !snapshot.is_bridge_managed).then(|| NetworkManagerAdvice {
            problem: format!(
                "the address of `{nic}` is leased, and ends unless the host's DHCP client runs on \
                 `{bridge}` from now on"
            ),
            commands: Vec::new(),
        });
    };
    let is_leased = ends || moved.routes.iter().any(|route| route.is_proto_dhcp());
    let wanted = ProposedManagerBridgeConfig {
        bridge,
        nic,
        mac: record.nic_mac?,
        is_leased,
    };
    let commands = manager.format_bridge_commands(snapshot.nic.as_ref()?, &wanted);
    let when = if is_leased {
        "when its lease ends or the manager restarts"
    } else {
        "when the manager restarts"
    };
    let problem = format!(
        "{} still configures `{nic}` and not `{bridge}`: {when}, the host may be off the LAN until \
         netpipe's agent has repaired the port",
        manager.name()
    );
    let by_hand = format!(
        "set the addresses and routes on `{bridge}`, and keep the other settings on `{nic}` as its port"
    );
    Some(NetworkManagerAdvice::new(problem, commands, &by_hand))
}

/// The same for a port whose addresses the bridge does not take.
pub(super) fn build_unmanage_nic_advice(
    link: &Link,
    bridge: &IfName,
    nic: &IfName,
) -> Option<NetworkManagerAdvice> {
    let claim = network_manager::detect_link_manager(link);
    let manager = claim.manager()?;
    let problem = format!(
        "{} gives `{nic}` addresses, which do not work on a port of `{bridge}`",
        manager.name()
    );
    let by_hand = format!("remove the addresses and routes from its settings of `{nic}`");
    Some(NetworkManagerAdvice::new(
        problem,
        manager.format_unmanage_commands(link, nic),
        &by_hand,
    ))
}
