//! Implements `netpipe bridge port add`, which puts a host NIC into a bridge and, on request, moves
//! the NIC's addresses there.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{
    NicPortAddRequest, build_network_manager_advice, find_record, firewall_check, network_managers,
    plan_address_announcement, preconditions,
};
use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use crate::bridge::{host_paths, of_network};
use crate::lifecycle::{self, install_port_route_or_tunnel};
use crate::lifecycle_plan::{self, PlannedRecovery};
use netpipe_base::{Error, NsenterPrefix, Result, command};
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_plan::bridge_port::{NicPortSnapshot, plan_adding_nic_to_bridge};
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_sys::arp_probe::{self, NeighbourQuery};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::process;

/// How long to wait for gateways to answer a probe before a NIC's addresses are moved.
const GATEWAY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PortAddTrigger {
    /// A `bridge port add` command, or a topology.
    Command,
    /// A repair after a reboot.
    Repair,
}

/// The gateways that must answer after a NIC's addresses have moved.
pub(super) struct GatewayCheck {
    queries: Vec<NeighbourQuery>,
    timeout_seconds: u32,
}

impl GatewayCheck {
    /// Returns `None` if there is no gateway to check.
    fn new(queries: Vec<NeighbourQuery>, timeout_seconds: u32) -> Option<Self> {
        (!queries.is_empty()).then_some(Self { queries, timeout_seconds })
    }
}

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

/// Makes a NIC a port of a bridge. Succeeds without a change if it is already recorded as
/// requested.
pub fn add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let NicPortAddRequest { bridge, nic, .. } = request;
    crate::bridge::mtu::add_nics_with_mtu_check_and_resize(
        ctx,
        bridge,
        std::slice::from_ref(nic),
        || {
            super::bridge_mac::change_ports_then_announce_new_mac(ctx, bridge, || {
                lock_and_add(ctx, request)
            })
        },
    )
    .inspect(|_| crate::tunnel_firewall::update_underlay_interfaces_or_warn(ctx))
    .map_err(|error| error.with_prefix(&format!("cannot add `{nic}` to `{bridge}`")))
}

fn lock_and_add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let _lock = ctx.lock_bridge_port_and_routes(&request.bridge, &request.nic)?;
    crate::ownership::save_bridge_owner_or_return_awaited(ctx, &request.bridge)?;
    of_network::ensure_tenant_bridge_then_add_port(ctx, &request.bridge, || {
        add_to_locked_bridge(ctx, request)
    })
}

fn add_to_locked_bridge(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let mut netlink = ctx.open_host_netlink()?;
    let outcome = match recover_and_reuse_recorded_port(ctx, &mut netlink, request)? {
        Some(existing_outcome) => existing_outcome,
        None => {
            // The NIC has no record that is still in effect, but may have one from before a reboot.
            let earlier_boot_record = find_record(ctx, &request.bridge, &request.nic)?;
            enslave_nic_and_write_record(
                ctx,
                &mut netlink,
                request,
                earlier_boot_record.as_ref(),
                PortAddTrigger::Command,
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
pub(super) fn enslave_nic_and_write_record(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &NicPortAddRequest,
    previous: Option<&NicPortRecord>,
    mode: PortAddTrigger,
) -> Result<PortAddOutcome> {
    let is_repair = mode == PortAddTrigger::Repair;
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

    firewall_check::require_same_verdicts_on_bridge_and_nic(request, &record, previous)?;
    let gateway_check = probe_gateways_before_move(ctx, request, &record, &snapshot)?;
    let confirmed_gateways = match &gateway_check {
        Some(check) => check.queries.iter().map(|query| query.neighbour).collect(),
        None => Vec::new(),
    };

    let steps = host_paths::make_port_add_steps_keep_host_online(
        ctx,
        &record,
        plan_enslave_nic(&record, &snapshot, gateway_check),
    )?;
    install_port_route_or_tunnel(ctx, netlink, previous, &record, &steps)?;
    Ok(PortAddOutcome { created: true, moved: record.moved, confirmed_gateways })
}

/// Marks `record` as restoring the port that `previous` recorded in an earlier boot.
fn mark_as_restoring(record: &mut NicPortRecord, previous: &NicPortRecord, mode: PortAddTrigger) {
    record.lifecycle.restoring = true;

    // The port keeps the topology that owned it, unless the user adds it again by hand.
    // A command's new record has no topology unless that command is applying a topology file.
    let is_added_by_hand = mode == PortAddTrigger::Command && record.topology.is_none();
    if !is_added_by_hand {
        record.topology.clone_from(&previous.topology);
    }
}

/// Returns the outcome for a NIC that is already recorded as a port, or `None` if it has yet to be
/// added. Fails if the record does not match the request.
fn recover_and_reuse_recorded_port(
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
        let permanent = NicPortRecord { topology: None, ..record.clone() };
        ctx.registry()?.update_record(&record, &permanent)?;
    }

    Ok(Some(PortAddOutcome { moved: record.moved, ..PortAddOutcome::default() }))
}

fn check_existing_port_matches_request(
    record: &NicPortRecord,
    request: &NicPortAddRequest,
    snapshot: &NicPortSnapshot,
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
            "remove it from the bridge first: {}",
            command!("netpipe bridge port del", bridge, nic)
        )));
    }

    if is_installed_as_recorded(record, snapshot) {
        Ok(())
    } else {
        Err(Error::conflict("it is already a port, but differs from the record")
            .with_hint("see `netpipe check`; `netpipe check --repair` restores it"))
    }
}

/// Returns whether the kernel has the port, and its moved addresses, exactly as recorded.
pub(super) fn is_installed_as_recorded(record: &NicPortRecord, snapshot: &NicPortSnapshot) -> bool {
    let gateway_check = None;
    // The kernel matches the record if adding the port again would take no steps.
    plan_adding_nic_to_bridge(record, snapshot, gateway_check).is_empty()
}

/// Plans adding the NIC to the bridge, and announcing any moved addresses.
pub(super) fn plan_enslave_nic(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    gateway_check: Option<GatewayCheck>,
) -> Vec<Step> {
    let queries_and_timeout = gateway_check.map(|check| (check.queries, check.timeout_seconds));
    let mut steps = plan_adding_nic_to_bridge(record, snapshot, queries_and_timeout);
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
        steps.extend(plan_address_announcement(&record.bridge, record.nic_mac, addresses));
    }
    steps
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
    snapshot: &NicPortSnapshot,
) -> Result<Option<GatewayCheck>> {
    let (Some(seconds), Some(moved)) = (request.confirm_seconds, &record.moved) else {
        return Ok(None);
    };
    let mut queries = preconditions::build_gateway_probes(moved, snapshot);
    let (Some(nic), Some(mac)) = (&snapshot.nic, record.nic_mac) else {
        return Ok(None);
    };
    if queries.is_empty() {
        ctx.warn(format!("no route of `{}` has a gateway: nothing to confirm", nic.name));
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
    with_error_context(&error_prefix, || {
        let netlink = &mut ctx.open_host_netlink()?;
        let snapshot = preconditions::read_bridge_and_nic(ctx, netlink, bridge, nic)?;
        // The port's steps depend on the new bridge, so they are not known yet.
        let creation = of_network::plan_creation_if_missing(ctx, bridge)?;
        if !creation.is_empty() {
            preconditions::require_usable_nic(request, &snapshot)?;
            let mut commands = steps_to_shell_commands(&creation, NsenterPrefix::NONE);
            commands.push(request.to_shell_command());
            return Ok(commands);
        }

        let previous = find_record(ctx, bridge, nic)?;
        if let Some(record) = &previous {
            match lifecycle_plan::plan_recovery(ctx, netlink, record)? {
                // A port that is already recorded needs no commands.
                PlannedRecovery::Keep => {
                    check_existing_port_matches_request(record, request, &snapshot)?;
                    return Ok(Vec::new());
                }
                PlannedRecovery::Remove(steps) if steps.is_empty() => {}
                // The new move depends on what the NIC gets back, so its steps are not known yet.
                PlannedRecovery::Remove(steps) => {
                    let mut commands = steps_to_shell_commands(&steps, NsenterPrefix::NONE);
                    commands.push(request.to_shell_command());
                    return Ok(commands);
                }
            }
        }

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
        let steps = plan_enslave_nic(&record, &snapshot, gateway_check);
        let steps = host_paths::make_port_add_steps_keep_host_online(ctx, &record, steps)?;
        Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE))
    })
}
