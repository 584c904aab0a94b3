//! Keeps a NIC in a bridge on good terms with the host's network manager, such as systemd-networkd
//! or NetworkManager.
//!
//! After `--take-address`, the manager still believes that it configures the NIC. Its DHCP client
//! keeps running there and gets no replies, because the bridge receives a port's frames. So after a
//! reboot netpipe waits for the manager before it moves the addresses again, and when the lease
//! expires, the NIC leaves the bridge until it has a new one. The agent does both as repairs. The
//! lasting solution, which the advice describes, is to let the manager configure the bridge.

use netpipe_base::{Error, Result};
use netpipe_lookup::network_manager::{
    self, LinkManagementState, LinkManagerConfig, NetworkManagerAdvice, ProposedManagerBridgeConfig,
};
use netpipe_plan::bridge_port::{NicPortSnapshot, has_lost_ipv4_lease};
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

pub(super) fn detect_link_manager(link: Option<&Link>) -> LinkManagementState {
    link.map_or_default(network_manager::detect_link_manager)
}

/// Fails while a network manager has yet to give the NIC the addresses that the bridge will take
/// over. Most DHCP clients receive no reply on a bridge port, because the bridge gets the frames.
pub(super) fn require_manager_done_with_nic(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Result<()> {
    match find_manager_to_wait_for(snapshot) {
        Some(manager_name) => Err(waiting_for_manager_error(record, manager_name)),
        None => Ok(()),
    }
}

fn find_manager_to_wait_for(snapshot: &NicPortSnapshot) -> Option<&'static str> {
    let management = detect_link_manager(snapshot.nic.as_ref());
    let has_addresses = !snapshot.nic_addresses_to_move().is_empty();

    let manager_name = match management {
        LinkManagementState::WithAddresses(manager) => {
            let is_done = has_addresses && !manager.is_networkd_still_configuring_link();
            (!is_done).then(|| manager.name())
        }
        // A manager is running, and may still take on the NIC.
        LinkManagementState::Undecided => {
            let is_done = has_addresses || snapshot.is_bridge_managed;
            (!is_done).then_some("the network manager")
        }
        LinkManagementState::Unmanaged | LinkManagementState::WithoutAddresses => None,
    };

    // Do not wait for a NIC that is already in the bridge and has no addresses left to move.
    let is_settled_port = snapshot.is_nic_in_bridge() && !has_addresses;
    if is_settled_port { None } else { manager_name }
}

pub(super) fn waiting_for_manager_error(record: &NicPortRecord, manager: &str) -> Error {
    Error::failed(format!("it waits for {manager} to configure `{}`", record.nic)).with_hint(
        "the agent adds it then; `netpipe doctor` shows how to configure the bridge instead",
    )
}

/// Returns whether the bridge's IPv4 lease has expired because the DHCP client runs on the bridge
/// port, where it gets no replies. The NIC must then leave the bridge until the client has a new
/// lease.
pub(super) fn has_lost_dhcp_lease(record: &NicPortRecord, snapshot: &NicPortSnapshot) -> bool {
    record.lifecycle.is_active()
        && !snapshot.is_bridge_managed
        && has_lost_ipv4_lease(record, snapshot)
        && matches!(
            detect_link_manager(snapshot.nic.as_ref()),
            LinkManagementState::WithAddresses(_) | LinkManagementState::Undecided
        )
}

/// Fails if removing the port would take the host off the LAN, because a network manager configures
/// the bridge and the record has no addresses to move back to the NIC.
pub(super) fn check_removal_keeps_host_online(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Result<()> {
    // Removing a port that was added without `--take-address` costs the host no address. The danger
    // is a port that was added with that option, but whose record has no addresses to give back.
    let can_return_addresses =
        record.moved.as_ref().is_none_or(|moved| !moved.addresses.is_empty());
    let management = detect_link_manager(snapshot.bridge.as_ref());
    let Some(manager) = management.manager() else {
        return Ok(());
    };
    if can_return_addresses || !snapshot.is_nic_in_bridge() {
        return Ok(());
    }

    let NicPortRecord { bridge, nic, .. } = record;
    let name = manager.name();
    Err(Error::conflict(format!(
        "{name} keeps the host's addresses on `{bridge}`, so the host would be off the LAN"
    ))
    .with_hint(format!("let {name} configure `{nic}` instead of `{bridge}` first")))
}

/// Returns advice on reconfiguring the host's network manager so that it does not interfere with
/// this port.
pub(super) fn build_manager_reconfig_advice(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Option<NetworkManagerAdvice> {
    let NicPortRecord { bridge, nic, .. } = record;
    let Some(moved) = &record.moved else {
        return build_unmanage_nic_advice(snapshot.nic.as_ref()?, bridge, nic);
    };

    let management = detect_link_manager(snapshot.nic.as_ref());
    let has_expiring_address =
        moved.addresses.iter().any(|address| address.ip.is_ipv4() && address.lifetime.is_some());
    if let Some(manager) = management.manager() {
        let is_leased =
            has_expiring_address || moved.routes.iter().any(|route| route.is_proto_dhcp());
        return build_manage_bridge_advice(record, snapshot, manager, is_leased);
    }

    // If no known manager configures the NIC, only an expiring DHCP lease needs advice.
    let loses_lease = has_expiring_address && !snapshot.is_bridge_managed;
    loses_lease.then(|| build_expiring_lease_advice(bridge, nic))
}

fn build_expiring_lease_advice(bridge: &IfName, nic: &IfName) -> NetworkManagerAdvice {
    NetworkManagerAdvice {
        problem: format!(
            "the address of `{nic}` is leased, and expires unless the host's DHCP client \
                 runs on `{bridge}` from now on"
        ),
        commands: Vec::new(),
    }
}

/// Suggests commands that make `manager` configure the bridge instead of the NIC. Returns `None` if
/// the NIC is missing or has no MAC.
fn build_manage_bridge_advice(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    manager: &LinkManagerConfig,
    is_leased: bool,
) -> Option<NetworkManagerAdvice> {
    let NicPortRecord { bridge, nic, .. } = record;
    let bridge_config =
        ProposedManagerBridgeConfig { bridge, nic, mac: record.nic_mac?, is_leased };
    let commands = manager.format_bridge_commands(snapshot.nic.as_ref()?, &bridge_config);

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
    let manual_instructions = format!(
        "set the addresses and routes on `{bridge}`, and keep the other settings on `{nic}` as \
         its port"
    );
    Some(NetworkManagerAdvice::new(problem, commands, &manual_instructions))
}

/// Returns advice on stopping the network manager from configuring a port whose addresses the
/// bridge does not take over.
pub(super) fn build_unmanage_nic_advice(
    link: &Link,
    bridge: &IfName,
    nic: &IfName,
) -> Option<NetworkManagerAdvice> {
    let management = network_manager::detect_link_manager(link);
    let manager = management.manager()?;

    let problem = format!(
        "{} gives `{nic}` addresses, which do not work on a port of `{bridge}`",
        manager.name()
    );
    let manual_instructions =
        format!("remove the addresses and routes from its settings of `{nic}`");
    Some(NetworkManagerAdvice::new(
        problem,
        manager.format_unmanage_commands(link, nic),
        &manual_instructions,
    ))
}
