//! Implements `netpipe bridge port add` and `netpipe bridge port del`, which put a host NIC into a
//! bridge and take it out again.
//!
//! The addresses of a NIC stop working once it is a bridge port. So
//! `netpipe bridge port add br0 eth0 --take-address` moves the MAC, addresses and routes of `eth0`
//! to `br0`. The user may be logged in over that very NIC, which is why `add` is careful. It first
//! checks that the firewall treats both links alike. With `--confirm 10`, it also finds out which
//! gateways answer, and undoes the move unless they answer again within ten seconds. What has moved
//! is stored in a `NicPortRecord`, from which `delete` gives it back.
//!
//! A bridge thus has three kinds of ports, and `delete` treats each differently:
//! - A *recorded* port comes from `bridge port add`. It has a `NicPortRecord`, and gets its
//!   addresses back if they were moved.
//! - A *listed* port comes from `netpipe bridge add br0 --port eth1`. Just its name is in the
//!   bridge's record, from which it is deleted even if the link has gone.
//! - Any other port is simply released, unless it is one of netpipe's own links, such as a tunnel.
//!
//! *Unrecorded* covers the last two kinds.
//!
//! A *topology* is a file of `netpipe apply`. A port that such a file has added names it as its
//! owner.

mod firewall_check;
mod network_managers;
mod preconditions;
mod repair;

pub use preconditions::format_port_removal_command;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::ovs_port_owner::PORT_OWNER_MARK;
use super::{bridge_record, linux_bridge, ovs_bridge};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::lifecycle::{self, install_port_route_or_tunnel};
use crate::network_manager::NetworkManagerAdvice;
use netpipe_base::{Error, Result};
use netpipe_context::messages::{plan_to_shell_commands, with_error_context};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::bridge_port::{
    BridgeAndNicSnapshot, add_nic_to_bridge_steps, move_ip_config_back_to_nic_steps,
};
use netpipe_plan::{HostIpConfigStep, OvsStep, Step};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::keys;
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::IfName;
use netpipe_sys::arp_probe::{self, NeighbourQuery};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::process;

/// How long to wait for gateways to answer a probe before a NIC's addresses are moved.
const GATEWAY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A request to make a host NIC a port of a bridge.
#[derive(Debug, Clone)]
pub struct NicPortAddRequest {
    pub bridge: IfName,
    pub nic: IfName,
    /// Whether to move the NIC's addresses and routes to the bridge.
    pub take_addresses: bool,
    /// How many seconds to wait for the gateways to answer after the move. `None` skips that check.
    pub confirm_seconds: Option<u32>,
    /// Whether to reject moving the addresses if that would change what the firewall allows.
    pub check_firewall: bool,
}

/// Who is adding a NIC to its bridge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddMode {
    /// A `bridge port add` command, or a topology.
    Command,
    /// A repair after a reboot.
    Repair,
}

/// The gateways that must answer after a NIC's addresses have moved.
struct GatewayCheck {
    queries: Vec<NeighbourQuery>,
    timeout_seconds: u32,
}

impl GatewayCheck {
    /// Returns `None` if there is no gateway to check.
    fn new(queries: Vec<NeighbourQuery>, timeout_seconds: u32) -> Option<Self> {
        (!queries.is_empty()).then_some(Self {
            queries,
            timeout_seconds,
        })
    }
}

/// The result of `add`.
#[derive(Debug, Default)]
pub struct PortAddOutcome {
    /// Whether the NIC was added, or its addresses were moved. False if it already was a port, and
    /// no addresses had to move.
    pub created: bool,
    /// The IP configuration that was moved to the bridge, if any.
    pub moved: Option<MovedNicConfig>,
    /// The gateways that answered both before and after the move.
    pub confirmed_gateways: Vec<IpAddr>,
}

/// One port of a bridge, with its record if `bridge port add` added it.
#[derive(Debug)]
pub struct PortLinkWithOptionalRecord {
    pub link: Link,
    pub record: Option<NicPortRecord>,
}

impl PortLinkWithOptionalRecord {
    /// Returns whether the port has netpipe's owner mark, as the links of attachments and tunnels
    /// do.
    pub fn is_attachment(&self) -> bool {
        links::has_owner_mark(&self.link)
    }
}

/// Makes a NIC a port of a bridge. Succeeds without a change if it is already recorded as
/// requested.
pub fn add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let NicPortAddRequest { bridge, nic, .. } = request;
    lock_and_add(ctx, request)
        .map_err(|error| error.with_prefix(&format!("cannot add `{nic}` to `{bridge}`")))
}

/// Does the work of `add`, under the locks for the bridge, the port and the routes.
fn lock_and_add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let _lock = ctx.lock_bridge_port_and_routes(&request.bridge, &request.nic)?;
    let mut netlink = ctx.open_host_netlink()?;
    let outcome = match recover_and_reuse_existing(ctx, &mut netlink, request)? {
        Some(existing_outcome) => existing_outcome,
        None => {
            // The NIC has no record that is still in effect, but may have one from before a reboot.
            let earlier_boot_record = find_record(ctx, &request.bridge, &request.nic)?;
            enslave_nic_and_write_record(
                ctx,
                &mut netlink,
                request,
                earlier_boot_record.as_ref(),
                AddMode::Command,
            )?
        }
    };

    // The port has been added, so a failure to build the advice must not fail the command.
    if let Ok(Some(record)) = find_record(ctx, &request.bridge, &request.nic)
        && let Ok(Some(advice)) = build_network_manager_advice(ctx, &record)
    {
        ctx.warn(advice.to_string());
    }
    Ok(outcome)
}

/// Adds a NIC that has no record to the bridge, or restores a port from an earlier boot
/// (`previous`), and writes the port's record.
fn enslave_nic_and_write_record(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &NicPortAddRequest,
    previous: Option<&NicPortRecord>,
    mode: AddMode,
) -> Result<PortAddOutcome> {
    let is_repair = mode == AddMode::Repair;
    // Read both links from the kernel, and work out from them what has to move.
    let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, &request.bridge, &request.nic)?;
    let mut record = preconditions::build_port_record(ctx, request, &snapshot, is_repair)?;
    // After a reboot, the host's network manager may still be giving the NIC the addresses that are
    // to move.
    if is_repair && request.take_addresses {
        network_managers::require_manager_done_with_nic(&record, &snapshot)?;
    }

    if let Some(previous) = previous {
        mark_as_restoring(&mut record, previous, mode);
    }

    // If someone else made the NIC a port and no addresses move, there is nothing to record.
    if record.was_port && record.moved.is_none() {
        if let Some(previous) = previous {
            ctx.registry()?.delete_record(previous)?;
        }
        return Ok(PortAddOutcome::default());
    }

    // Before changing anything, check the firewall, and find out which gateways answer.
    firewall_check::require_same_verdicts_on_bridge_and_nic(request, &record, previous)?;
    let gateway_check = probe_gateways_before_move(ctx, request, &record, &snapshot)?;
    let confirmed_gateways = match &gateway_check {
        Some(check) => check.queries.iter().map(|query| query.neighbour).collect(),
        None => Vec::new(),
    };

    let steps = plan_enslave_nic(&record, &snapshot, gateway_check);
    // Write the record and run the steps, and roll both back on failure.
    install_port_route_or_tunnel(ctx, netlink, previous, &record, &steps)?;
    Ok(PortAddOutcome {
        created: true,
        moved: record.moved,
        confirmed_gateways,
    })
}

/// Marks `record` as restoring the port that `previous` recorded in an earlier boot.
fn mark_as_restoring(record: &mut NicPortRecord, previous: &NicPortRecord, mode: AddMode) {
    record.lifecycle.restoring = true;

    // The port keeps the topology that owned it, unless the user adds it again by hand.
    // A command's new record has no topology unless that command is applying a topology file.
    let is_added_by_hand = mode == AddMode::Command && record.topology.is_none();
    if !is_added_by_hand {
        record.topology.clone_from(&previous.topology);
    }
}

/// Returns the outcome for a NIC that is already recorded as a port, or `None` if it has yet to be
/// added. Fails if the record does not match the request.
fn recover_and_reuse_existing(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &NicPortAddRequest,
) -> Result<Option<PortAddOutcome>> {
    let Some(record) = find_record(ctx, &request.bridge, &request.nic)? else {
        return Ok(None);
    };
    // If a killed command left the record half done, finish or undo its work first. No record
    // remains if that removes the port, or if the record is from an earlier boot.
    let Some(record) = lifecycle::finish_or_undo_interrupted_record(ctx, netlink, &record)?
        .into_remaining_record()
    else {
        return Ok(None);
    };

    let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, &record.bridge, &record.nic)?;
    check_existing_port_matches_request(&record, request, &snapshot)?;

    // If the user adds a topology's port again by hand, clear the owning topology, so that the port
    // becomes permanent.
    if record.topology.is_some() && ctx.origin.topology_name().is_none() {
        let permanent = NicPortRecord {
            topology: None,
            ..record.clone()
        };
        ctx.registry()?.update_record(&record, &permanent)?;
    }

    Ok(Some(PortAddOutcome {
        moved: record.moved,
        ..PortAddOutcome::default()
    }))
}

/// Fails if a port's record differs from the request or from the kernel.
fn check_existing_port_matches_request(
    record: &NicPortRecord,
    request: &NicPortAddRequest,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<()> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    // `moved` is set if the port was added with `--take-address`.
    if record.moved.is_some() != request.take_addresses {
        let mode = match record.moved {
            Some(_) => "with its addresses",
            None => "without its addresses",
        };
        let message = format!("it is already a port, {mode}");
        return Err(Error::conflict(message).with_hint(format!(
            "remove it from the bridge first: netpipe bridge port del {bridge} {nic}"
        )));
    }

    if is_installed_as_recorded(record, snapshot) {
        Ok(())
    } else {
        Err(
            Error::conflict("it is already a port, but differs from the record")
                .with_hint("see `netpipe check`; `netpipe check --repair` restores it"),
        )
    }
}

/// Returns whether the kernel has the port, and its moved addresses, exactly as recorded.
fn is_installed_as_recorded(record: &NicPortRecord, snapshot: &BridgeAndNicSnapshot) -> bool {
    let gateway_check = None;
    // The kernel matches the record if adding the port again would take no steps.
    add_nic_to_bridge_steps(record, snapshot, gateway_check).is_empty()
}

/// Plans adding the NIC to the bridge, and announcing any moved addresses.
fn plan_enslave_nic(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    gateway_check: Option<GatewayCheck>,
) -> Vec<Step> {
    let queries_and_timeout = gateway_check.map(|check| (check.queries, check.timeout_seconds));
    let mut steps = add_nic_to_bridge_steps(record, snapshot, queries_and_timeout);
    if record.moved.is_some() {
        // Announce only the addresses that the bridge has or gets, not all recorded ones: an
        // address whose lease has expired may now belong to another host.
        let added_addresses = steps.iter().filter_map(|step| match step {
            Step::Lan(HostIpConfigStep::AddAddress { address, .. }) => Some(address),
            _ => None,
        });
        let bridge_addresses = snapshot.addresses_on_link(snapshot.bridge.as_ref());
        let addresses = bridge_addresses
            .into_iter()
            .chain(added_addresses)
            .map(|address| address.ip.ip())
            .collect();
        // The bridge takes over the NIC's MAC, so that is the MAC to announce.
        steps.extend(plan_address_announcement(
            &record.bridge,
            record.nic_mac,
            addresses,
        ));
    }
    steps
}

/// Plans telling the neighbours that `addresses` are at `mac` on `dev`. Returns `None` if the MAC
/// is unknown.
fn plan_address_announcement(
    dev: &IfName,
    mac: Option<netpipe_spec::Mac>,
    addresses: Vec<IpAddr>,
) -> Option<Step> {
    let dev = dev.clone();
    let mac = mac?;
    let step = HostIpConfigStep::Announce {
        dev,
        mac,
        addresses,
    };
    Some(Step::Lan(step))
}

/// Probes the NIC's gateways before its addresses move, and returns those that must answer again
/// afterwards. Warns about the gateways that are silent already.
///
/// Returns `None` if there is nothing to confirm: without `--confirm`, without a move, or without a
/// gateway that answers.
fn probe_gateways_before_move(
    ctx: &Context,
    request: &NicPortAddRequest,
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<Option<GatewayCheck>> {
    let (Some(seconds), Some(moved)) = (request.confirm_seconds, &record.moved) else {
        return Ok(None);
    };
    let mut queries = preconditions::build_gateway_probes(moved, snapshot);
    let (Some(nic), Some(mac)) = (&snapshot.nic, record.nic_mac) else {
        return Ok(None);
    };
    if queries.is_empty() {
        ctx.warn(format!(
            "no route of `{}` has a gateway: nothing to confirm",
            nic.name
        ));
        return Ok(None);
    }

    let deadline = Instant::now() + GATEWAY_PROBE_TIMEOUT.min(Duration::from_secs(seconds.into()));
    let source = arp_probe::ProbeSourceInterface::new(nic.index, mac);
    let answers =
        arp_probe::probe_neighbours_by_arp_or_ndp(source, &queries, deadline, &ctx.interrupt)?;
    process::close_sockets_in_background(answers.used_sockets);

    for query in &queries {
        let gateway = query.neighbour;
        if !answers.responders.contains(&gateway) {
            ctx.warn(format!(
                "gateway `{gateway}` does not respond before the move, so netpipe does not wait \
                 for it afterwards"
            ));
        }
    }
    // After the move, wait only for the gateways that answered this probe.
    queries.retain(|query| answers.responders.contains(&query.neighbour));
    Ok(GatewayCheck::new(queries, seconds))
}

/// Returns the shell commands that `add` would run. Changes nothing.
pub fn dry_run_add(ctx: &Context, request: &NicPortAddRequest) -> Result<Vec<String>> {
    let bridge = &request.bridge;
    let nic = &request.nic;
    let error_prefix = format!("cannot add `{nic}` to `{bridge}`");
    plan_to_shell_commands(&error_prefix, || {
        let snapshot =
            preconditions::read_bridge_and_nic(ctx, &mut ctx.open_host_netlink()?, bridge, nic)?;
        // A port that is already recorded needs no commands.
        let previous = find_record(ctx, bridge, nic)?;
        if let Some(record) = &previous
            && lifecycle::is_record_active_in_this_boot(ctx, record)?
        {
            return check_existing_port_matches_request(record, request, &snapshot)
                .map(|()| Vec::new());
        }

        // Run the checks of `add`.
        let is_repair = false;
        let record = preconditions::build_port_record(ctx, request, &snapshot, is_repair)?;
        firewall_check::require_same_verdicts_on_bridge_and_nic(
            request,
            &record,
            previous.as_ref(),
        )?;
        // For a port that has no record yet, check that nobody else has the addresses.
        if previous.is_none() {
            host_link::free_stale_claims_and_check_link_ips(
                ctx,
                &record.host_addresses(),
                HostLinkIpAssignmentStage::Planned,
            )?;
        }

        if let Some(advice) = network_managers::build_manager_reconfig_advice(&record, &snapshot) {
            ctx.warn(advice.to_string());
        }

        // Assume that every gateway answers: a dry run sends no probes.
        let mut gateway_check = None;
        if let Some(moved) = &record.moved
            && let Some(seconds) = request.confirm_seconds
        {
            let queries = preconditions::build_gateway_probes(moved, &snapshot);
            gateway_check = GatewayCheck::new(queries, seconds);
        }
        Ok(plan_enslave_nic(&record, &snapshot, gateway_check))
    })
}

/// Removes an interface from a bridge and restores the interface's configuration. Returns whether
/// it was a port. Signals are ignored once the record is marked as being removed.
///
/// # Errors
/// Returns the error of a failed step; repeating the command then continues the removal. For a port
/// that is not in the bridge's recorded options, may also return "not found", or a conflict if the
/// link is netpipe's own or another device's port.
pub fn delete(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    with_error_context(&format!("cannot remove `{nic}` from `{bridge}`"), || {
        let _lock = ctx.lock_bridge_port_and_routes(bridge, nic)?;
        let mut netlink = ctx.open_host_netlink()?;

        let Some(record) = find_record(ctx, bridge, nic)? else {
            return delete_unrecorded_port(ctx, &mut netlink, bridge, nic);
        };
        check_addresses_can_move_back(ctx, &record)?;
        ctx.interrupt.fail_if_interrupted()?;

        lifecycle::remove_port_route_or_tunnel(ctx, &mut netlink, &record)?;
        remove_from_bridge_record(ctx, bridge, nic)?;
        Ok(true)
    })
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
    // A listed port of an Open vSwitch bridge is removed through that switch's database. The code
    // below handles Linux bridges.
    if let Some(steps) = plan_listed_ovs_port_removal(ctx, bridge, nic, &listed_ports)? {
        run_steps_or_roll_back(ctx, netlink, &steps)?;
        remove_from_bridge_record(ctx, bridge, nic)?;
        return Ok(true);
    }

    let was_port = match plan_unrecorded_port_removal(&snapshot, bridge, nic, &listed_ports) {
        Ok(steps) => {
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

/// Returns the ports that `bridge add --port` has put in the bridge's recorded options.
fn list_ports_in_bridge_record(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let config = bridge_record::find(ctx, bridge)?.and_then(|record| record.config);
    Ok(config.map(|config| config.ports).unwrap_or_default())
}

/// Deletes a port and its VLANs from its bridge's record.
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
        let snapshot = preconditions::read_bridge_and_nic(ctx, &mut netlink, bridge, nic)?;
        if let Some(record) = find_record(ctx, bridge, nic)? {
            check_addresses_can_move_back(ctx, &record)?;
            let leave_bridge = true;
            return Ok(plan_nic_restore(&record, &snapshot, leave_bridge));
        }

        let listed_ports = list_ports_in_bridge_record(ctx, bridge)?;
        match plan_listed_ovs_port_removal(ctx, bridge, nic, &listed_ports)? {
            Some(steps) => Ok(steps),
            None => plan_unrecorded_port_removal(&snapshot, bridge, nic, &listed_ports),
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

    let snapshot = preconditions::read_bridge_and_nic(
        ctx,
        &mut ctx.open_host_netlink()?,
        &record.bridge,
        &record.nic,
    )?;
    network_managers::check_removal_keeps_host_online(record, &snapshot)?;
    preconditions::reject_if_direct_route_pinned_to_link(ctx, &record.bridge)
}

/// Plans moving the IP configuration back to the NIC, and announcing the addresses that the bridge
/// keeps. With `leave_bridge`, the NIC is also taken out of the bridge.
fn plan_nic_restore(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    leave_bridge: bool,
) -> Vec<Step> {
    let mut steps = move_ip_config_back_to_nic_steps(record, snapshot, leave_bridge);
    let Some(moved) = &record.moved else {
        return steps;
    };

    // Find the addresses that stay on the bridge: those that did not come from the NIC. The NIC's
    // link-local addresses were `copied` to the bridge, and its others were moved.
    let nic_addresses = moved.addresses.iter().chain(&moved.copied);
    let remaining_bridge_ips: Vec<_> = snapshot
        .addresses_on_link(snapshot.bridge.as_ref())
        .into_iter()
        .filter(|address| {
            !nic_addresses
                .clone()
                .any(|nic_address| nic_address.is_same(address))
        })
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
/// `None` if `nic` is not such a port.
fn plan_listed_ovs_port_removal(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
    listed_ports: &[IfName],
) -> Result<Option<Vec<Step>>> {
    if !listed_ports.contains(nic) || !ovs_bridge::exists(ctx, bridge)? {
        return Ok(None);
    }
    let Some(ovs_state) = ovs_bridge::find(ctx, bridge)? else {
        return Ok(None);
    };

    let mut ports = ovs_state.bridge.ports_except_local();
    if !ports.any(|port| port.name == nic.as_str()) {
        return Ok(None);
    }
    Ok(Some(vec![Step::Ovs(OvsStep::DelPort {
        db: ctx.ovsdb_address(),
        name: nic.clone(),
        mark: PORT_OWNER_MARK.into(),
    })]))
}

/// Plans taking a port without its own record out of a Linux bridge. The plan is empty if the link
/// is in no bridge.
fn plan_unrecorded_port_removal(
    snapshot: &BridgeAndNicSnapshot,
    bridge: &IfName,
    nic: &IfName,
    listed_ports: &[IfName],
) -> Result<Vec<Step>> {
    let not_found_error = |kind: &str, name: &IfName| {
        Error::not_found(format!("no such {kind} on this host: {name}")).with_hint("see `ip link`")
    };

    let bridge_link = snapshot
        .bridge
        .as_ref()
        .ok_or_else(|| not_found_error("bridge", bridge))?;
    if !bridge_link.is_bridge() {
        return Err(Error::conflict(format!("`{bridge}` is not a bridge"))
            .with_hint("the bridge comes first, then the interface"));
    }

    let nic_link = snapshot
        .nic
        .as_ref()
        .ok_or_else(|| not_found_error("link", nic))?;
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
            .with_hint("see `netpipe list`, and detach it: netpipe detach"));
    }

    let new_master = None;
    Ok(vec![Step::new_set_master(nic, new_master, Some(bridge))])
}

/// Returns the names of the bridge and the NIC as they are, or will be, stored in the port's
/// record.
pub fn resolve_bridge_and_nic_names(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
) -> Result<(IfName, IfName)> {
    match find_record(ctx, bridge, nic)? {
        Some(record) => Ok((record.bridge, record.nic)),
        None => Ok((
            ctx.canonical_link_name(bridge)?,
            ctx.canonical_link_name(nic)?,
        )),
    }
}

/// Returns advice on what the user must change so that the host's network manager does not
/// interfere with a recorded port.
pub fn build_network_manager_advice(
    ctx: &Context,
    record: &NicPortRecord,
) -> Result<Option<NetworkManagerAdvice>> {
    let snapshot = preconditions::read_bridge_and_nic(
        ctx,
        &mut ctx.open_host_netlink()?,
        &record.bridge,
        &record.nic,
    )?;
    Ok(network_managers::build_manager_reconfig_advice(
        record, &snapshot,
    ))
}

/// Returns advice on stopping the host's network manager from configuring a bridge port that has no
/// record.
pub fn build_unmanage_advice_by_nic_name(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
) -> Option<NetworkManagerAdvice> {
    let link = links::find(&mut ctx.open_host_netlink().ok()?, nic).ok()?;
    network_managers::build_unmanage_nic_advice(&link?, bridge, nic)
}

/// Lists all ports of a Linux bridge, each with its record if it has one.
pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<PortLinkWithOptionalRecord>> {
    let bridge = linux_bridge::require_bridge(ctx, name)?;
    let mut records = list_nic_port_records_of_bridge(ctx, name)?;
    let mut ports = Vec::new();
    for link in bridge.ports {
        let record_index = records
            .iter()
            .position(|record| record.nic.as_str() == link.name);
        let record = record_index.map(|index| records.swap_remove(index));
        ports.push(PortLinkWithOptionalRecord { link, record });
    }
    Ok(ports)
}

fn find_record(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Option<NicPortRecord>> {
    ctx.registry()?
        .get_record(&keys::bridge_port_key(&ctx.host, bridge, nic))
}

pub fn list_nic_port_records_of_bridge(
    ctx: &Context,
    bridge: &IfName,
) -> Result<Vec<NicPortRecord>> {
    let results = ctx
        .registry()?
        .list_records(&keys::bridge_ports_prefix(&ctx.host, bridge))?;
    results.into_iter().collect()
}

/// Returns whether a NIC has moved its addresses to the bridge, which then also has the NIC's MAC
/// and MTU.
pub(crate) fn bridge_has_nic_addresses(ctx: &Context, bridge: &IfName) -> Result<bool> {
    Ok(list_nic_port_records_of_bridge(ctx, bridge)?
        .iter()
        .any(|port| port.moved.is_some()))
}

/// Fails if the bridge holds a NIC's addresses, which would be lost if the bridge were removed.
pub fn require_no_moved_addresses(ctx: &Context, bridge: &IfName) -> Result<()> {
    let records = list_nic_port_records_of_bridge(ctx, bridge)?;
    match records.iter().find(|record| record.moved.is_some()) {
        None => Ok(()),
        Some(NicPortRecord { nic, .. }) => Err(Error::conflict(format!(
            "it has the addresses of `{nic}`"
        ))
        .with_hint(format!(
            "return them first: netpipe bridge port del {bridge} {nic}"
        ))),
    }
}

/// Deletes the records of all NICs in the bridge, without touching the kernel.
pub fn delete_nic_port_records_of_bridge(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    for record in list_nic_port_records_of_bridge(ctx, bridge)? {
        registry.delete_record(&record)?;
    }
    Ok(())
}
