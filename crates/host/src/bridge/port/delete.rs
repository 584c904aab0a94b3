//! Implements `netpipe bridge port del`, which takes a link out of a bridge and gives it back any
//! addresses that have moved.

use super::{find_record, network_managers, plan_address_announcement, preconditions};
use crate::bridge::{bridge_record, host_paths, ovs_bridge};
use crate::ovs_port_owner::PORT_OWNER_MARK;
use crate::{lifecycle, lifecycle_plan, port_state};
use netpipe_base::{Error, Result, command};
use netpipe_context::messages::{plan_to_shell_commands, with_error_context};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::bridge_port::{NicPortSnapshot, plan_returning_bridge_ip_config_to_nic};
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::netlink::NetlinkSocket;

/// Removes an interface from a bridge and restores the interface's configuration. Returns whether
/// it was a port. Signals are ignored once the record is marked as being removed.
///
/// # Errors
/// Returns the error of a failed step; repeating the command then continues the removal. For a port
/// that is not in the bridge's recorded options, may also return "not found", or a conflict if the
/// link is netpipe's own or another device's port.
pub fn delete(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    let release = || {
        let _lock = ctx.lock_bridge_port_and_routes(bridge, nic)?;
        let mut netlink = ctx.open_host_netlink()?;

        let Some(record) = find_record(ctx, bridge, nic)? else {
            return delete_unrecorded_port(ctx, &mut netlink, bridge, nic);
        };
        check_addresses_can_move_back(ctx, &record)?;
        plan_recorded_port_removal(ctx, &mut netlink, &record)?;
        ctx.interrupt.fail_if_interrupted()?;

        lifecycle::remove_port_route_or_tunnel(ctx, &mut netlink, &record)?;
        remove_from_bridge_record(ctx, bridge, nic)?;
        Ok(true)
    };
    with_error_context(&format!("cannot remove `{nic}` from `{bridge}`"), || {
        crate::bridge::mtu::run_change_then_update_port_mtus(ctx, bridge, || {
            super::bridge_mac::change_ports_then_announce_new_mac(ctx, bridge, release)
        })
    })
    .inspect(|_| {
        crate::tunnel_firewall::update_underlay_interfaces_or_warn(ctx);
        if let Ok(_lock) = ctx.lock_bridge(bridge) {
            crate::bridge::of_network::delete_if_unused_or_warn(ctx, bridge);
        }
    })
}

/// Fails if the removal would cut the host off, unless it has begun and has to be finished.
fn plan_recorded_port_removal(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &NicPortRecord,
) -> Result<Vec<Step>> {
    let steps = lifecycle_plan::plan_removal(ctx, netlink, record)?;
    if !record.lifecycle.leaving {
        host_paths::check_port_removal_keeps_host_online(ctx, record, &steps)?;
    }
    Ok(steps)
}

/// Removes a port that has no record of its own. Returns whether it was a port.
fn delete_unrecorded_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    nic: &IfName,
) -> Result<bool> {
    let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, bridge, nic)?;
    let listed_ports = list_ports_in_bridge_record(ctx, bridge)?;
    if let Some(steps) = plan_listed_ovs_port_removal(ctx, bridge, nic, &listed_ports)? {
        run_steps_or_roll_back(ctx, netlink, &steps)?;
        remove_from_bridge_record(ctx, bridge, nic)?;
        return Ok(true);
    }

    let was_port = match plan_unrecorded_port_removal(&snapshot, bridge, nic, &listed_ports) {
        Ok(steps) => {
            let steps = plan_safe_port_release_and_link_down(ctx, bridge, nic, steps)?;
            run_steps_or_roll_back(ctx, netlink, &steps)?;
            !steps.is_empty()
        }
        // Planning fails if the link no longer exists or is in another bridge, for example. A listed
        // port is then only deleted from the bridge's record.
        Err(_) if listed_ports.contains(nic) => true,
        Err(error) => return Err(error),
    };
    remove_from_bridge_record(ctx, bridge, nic)?;
    Ok(was_port)
}

/// Guards the steps that release a port, and adds the one that sets it down if it was found so.
fn plan_safe_port_release_and_link_down(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
    steps: Vec<Step>,
) -> Result<Vec<Step>> {
    let mut steps = host_paths::guard_steps(ctx, steps)?;
    if !steps.is_empty() {
        steps.extend(port_state::plan_ports_down(ctx, bridge, std::slice::from_ref(nic))?);
    }
    Ok(steps)
}

/// Returns the ports that `bridge add --port` has put in the bridge's recorded options.
fn list_ports_in_bridge_record(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let config = bridge_record::find(ctx, bridge)?.and_then(|record| record.config);
    Ok(config.map_or_default(|config| config.ports))
}

fn remove_from_bridge_record(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<()> {
    super::recorded_vlans::delete_recorded_vlans_of_port(ctx, bridge, nic)?;
    bridge_record::update_recorded_options(ctx, bridge, |config| {
        config.ports.retain(|port| port != nic);
    })
}

/// Returns the shell commands that `delete` would run. Changes nothing.
pub fn dry_run_delete(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Vec<String>> {
    let error_prefix = format!("cannot remove `{nic}` from `{bridge}`");
    plan_to_shell_commands(&error_prefix, || {
        let mut netlink = ctx.open_host_netlink()?;
        if let Some(record) = find_record(ctx, bridge, nic)? {
            check_addresses_can_move_back(ctx, &record)?;
            return plan_recorded_port_removal(ctx, &mut netlink, &record);
        }

        let snapshot = preconditions::read_bridge_and_nic(ctx, &mut netlink, bridge, nic)?;
        let listed_ports = list_ports_in_bridge_record(ctx, bridge)?;
        if let Some(steps) = plan_listed_ovs_port_removal(ctx, bridge, nic, &listed_ports)? {
            return Ok(steps);
        }

        match plan_unrecorded_port_removal(&snapshot, bridge, nic, &listed_ports) {
            // `delete` changes only the bridge's record in this case, which needs no command.
            Err(_) if listed_ports.contains(nic) => Ok(Vec::new()),
            result => plan_safe_port_release_and_link_down(ctx, bridge, nic, result?),
        }
    })
}

/// Fails if moving the addresses back to the NIC would take the host off the LAN, or break a direct
/// route that is pinned to the bridge.
fn check_addresses_can_move_back(ctx: &Context, record: &NicPortRecord) -> Result<()> {
    // Either no addresses have moved, or an earlier removal has already begun and has to be
    // finished.
    if record.moved.is_none() || record.lifecycle.leaving {
        return Ok(());
    }

    let snapshot = preconditions::read_links_of_record(ctx, record)?;
    network_managers::check_removal_keeps_host_online(record, &snapshot)?;
    preconditions::reject_if_direct_route_pinned_to_link(ctx, &record.bridge)
}

/// Plans moving the IP configuration back to the NIC, and announcing the addresses that the bridge
/// keeps. With `leave_bridge`, the NIC is also taken out of the bridge.
pub(super) fn plan_moving_ip_config_back_to_nic(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    leave_bridge: bool,
) -> Vec<Step> {
    let mut steps = plan_returning_bridge_ip_config_to_nic(record, snapshot, leave_bridge);
    let Some(moved) = &record.moved else {
        return steps;
    };

    // Find the addresses that stay on the bridge: those that did not come from the NIC. The NIC's
    // link-local addresses were `copied` to the bridge, and its others were moved.
    let nic_addresses = moved.addresses.iter().chain(&moved.copied);
    let remaining_bridge_ips: Vec<_> = snapshot
        .addresses_on_link(snapshot.bridge.as_ref())
        .into_iter()
        .filter(|address| !nic_addresses.clone().any(|nic_address| nic_address.is_same(address)))
        .map(|address| address.ip.ip())
        .collect();
    // The bridge gets its original MAC back, so neighbours must learn that MAC for the addresses
    // that stay on it. That is pointless if the bridge goes back down or nothing changes.
    if moved.bridge_up && !remaining_bridge_ips.is_empty() && !steps.is_empty() {
        steps.extend(plan_address_announcement(
            &record.bridge,
            moved.bridge_mac,
            remaining_bridge_ips,
        ));
    }
    steps
}

/// Plans removing a port that `bridge add --port` has put into an Open vSwitch bridge. Returns
/// `None` if there is no such port to remove, and fails for any other port of Open vSwitch.
fn plan_listed_ovs_port_removal(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
    listed_ports: &[IfName],
) -> Result<Option<Vec<Step>>> {
    if !listed_ports.contains(nic) {
        let remedy = format!(
            "netpipe has not added this port; to remove it: {}",
            command!("ovs-vsctl del-port", bridge, nic)
        );
        return ovs_bridge::reject_ovs_bridge(ctx, bridge, &remedy).map(|()| None);
    }
    if !ovs_bridge::exists(ctx, bridge)? {
        return Ok(None);
    }
    let Some(ovs_state) = ovs_bridge::find(ctx, bridge)? else {
        return Ok(None);
    };

    let mut ports = ovs_state.bridge.ports_except_local();
    if !ports.any(|port| port.name == nic.as_str()) {
        return Ok(None);
    }
    let step = Step::Ovs(OvsStep::DelPort {
        db: ctx.ovsdb_address(),
        name: nic.clone(),
        mark: PORT_OWNER_MARK.into(),
    });
    plan_safe_port_release_and_link_down(ctx, bridge, nic, vec![step]).map(Some)
}

/// Plans taking a port without its own record out of a Linux bridge. The plan is empty if the link
/// is in no bridge.
fn plan_unrecorded_port_removal(
    snapshot: &NicPortSnapshot,
    bridge: &IfName,
    nic: &IfName,
    listed_ports: &[IfName],
) -> Result<Vec<Step>> {
    let not_found_error = |kind: &str, name: &IfName| {
        Error::not_found(format!("no such {kind} on this host: {name}")).with_hint("see `ip link`")
    };

    let bridge_link = snapshot.bridge.as_ref().ok_or_else(|| not_found_error("bridge", bridge))?;
    if !bridge_link.is_bridge() {
        return Err(Error::conflict(format!("`{bridge}` is not a bridge"))
            .with_hint("the bridge comes first, then the interface"));
    }

    let nic_link = snapshot.nic.as_ref().ok_or_else(|| not_found_error("link", nic))?;
    let Some(master) = nic_link.master else {
        return Ok(Vec::new());
    };
    if master != bridge_link.index {
        let message = format!("`{nic}` is a port of another device");
        return Err(Error::conflict(message).with_hint("see `ip link`"));
    }
    // Refuse to remove one of netpipe's own links, such as a tunnel, unless `bridge add --port`
    // added it.
    if links::has_owner_mark(nic_link) && !listed_ports.contains(nic) {
        return Err(Error::conflict(format!("`{nic}` is netpipe's own link"))
            .with_hint("see `netpipe list`, and detach it: netpipe detach TARGET IFNAME"));
    }

    let new_master = None;
    Ok(vec![Step::build_master_change_step(nic, new_master, Some(bridge))])
}
