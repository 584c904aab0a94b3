//! Adds host NICs to bridges, and optionally moves their addresses to the bridge.

mod firewall_check;
mod network_managers;
mod preconditions;
mod repair;

pub use preconditions::format_port_removal_command;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{bridge_record, linux_bridge};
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
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::keys;
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::IfName;
use netpipe_sys::arp_probe::{self, NeighbourQuery};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::process;

/// The longest wait for gateways to answer before the move.
const GATEWAY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub struct NicPortAddRequest {
    pub bridge: IfName,
    pub nic: IfName,
    pub take: bool,
    pub confirm: Option<u32>,
    /// Whether to refuse a move that changes what the firewall lets pass.
    pub firewall: bool,
}

#[derive(Debug, Default)]
pub struct PortAddOutcome {
    pub made: bool,
    pub moved: Option<MovedNicConfig>,
    pub confirmed: Vec<IpAddr>,
}

#[derive(Debug)]
pub struct PortLinkWithOptionalRecord {
    pub link: Link,
    pub record: Option<NicPortRecord>,
}

impl PortLinkWithOptionalRecord {
    pub fn is_attachment(&self) -> bool {
        links::has_owner_mark(&self.link)
    }
}

/// The bridge's and the NIC's names as the port's record has them, or will have them.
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

pub fn add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let NicPortAddRequest { bridge, nic, .. } = request;
    lock_and_add(ctx, request)
        .map_err(|error| error.with_prefix(&format!("cannot make `{nic}` a port of `{bridge}`")))
}

fn lock_and_add(ctx: &Context, request: &NicPortAddRequest) -> Result<PortAddOutcome> {
    let _lock = ctx.lock_bridge_port_and_routes(&request.bridge, &request.nic)?;
    let mut netlink = ctx.open_host_netlink()?;
    let added = match recover_and_reuse_existing(ctx, &mut netlink, request)? {
        Some(known) => known,
        None => {
            let earlier = find_record(ctx, &request.bridge, &request.nic)?;
            enslave_nic_and_write_record(ctx, &mut netlink, request, earlier.as_ref(), false)?
        }
    };
    // The port is made, so a failure to look must not fail the command.
    if let Ok(Some(record)) = find_record(ctx, &request.bridge, &request.nic)
        && let Ok(Some(advice)) = build_network_manager_advice(ctx, &record)
    {
        ctx.warn(advice.to_string());
    }
    Ok(added)
}

/// What the user has to change so that the host's network manager agrees with a port.
pub fn build_network_manager_advice(
    ctx: &Context,
    record: &NicPortRecord,
) -> Result<Option<NetworkManagerAdvice>> {
    let facts = preconditions::read_bridge_and_nic(
        ctx,
        &mut ctx.open_host_netlink()?,
        &record.bridge,
        &record.nic,
    )?;
    Ok(network_managers::build_manager_reconfig_advice(
        record, &facts,
    ))
}

/// The same for a port that has no record of its own.
pub fn build_unmanage_advice_by_nic_name(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
) -> Option<NetworkManagerAdvice> {
    let link = links::find(&mut ctx.open_host_netlink().ok()?, nic).ok()?;
    network_managers::build_unmanage_nic_advice(&link?, bridge, nic)
}

/// Adds an unrecorded port, or recreates one from an earlier boot.
fn enslave_nic_and_write_record(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &NicPortAddRequest,
    earlier: Option<&NicPortRecord>,
    is_repair: bool,
) -> Result<PortAddOutcome> {
    let facts = preconditions::read_bridge_and_nic(ctx, netlink, &request.bridge, &request.nic)?;
    let mut record = preconditions::build_port_record(ctx, request, &facts, is_repair)?;
    if is_repair && request.take {
        network_managers::require_manager_done_with_nic(&record, &facts)?;
    }
    record.lifecycle.restoring = earlier.is_some();
    // Restoring a port gives it no new owner.
    if let Some(earlier) = earlier.filter(|_| is_repair || record.topology.is_some()) {
        record.topology.clone_from(&earlier.topology);
    }
    if record.was_port && record.moved.is_none() {
        // Someone else made it a port, so it needs no record.
        earlier.map_or(Ok(()), |earlier| ctx.registry()?.delete_record(earlier))?;
        return Ok(PortAddOutcome::default());
    }
    firewall_check::require_same_verdicts_on_bridge_and_nic(request, &record, earlier)?;
    let confirm = probe_gateways_before_move(ctx, request, &record, &facts)?;
    let confirmed = confirm.iter().flat_map(|(questions, _)| questions);
    let confirmed = confirmed.map(|question| question.neighbour).collect();
    let steps = plan_enslave_nic(&record, &facts, confirm);
    install_port_route_or_tunnel(ctx, netlink, earlier, &record, &steps)?;
    Ok(PortAddOutcome {
        made: true,
        moved: record.moved,
        confirmed,
    })
}

/// The existing record, if it matches the request. Leftovers of a crash are recovered first.
fn recover_and_reuse_existing(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &NicPortAddRequest,
) -> Result<Option<PortAddOutcome>> {
    let Some(record) = find_record(ctx, &request.bridge, &request.nic)? else {
        return Ok(None);
    };
    let Some(record) = lifecycle::finish_or_undo_interrupted_record(ctx, netlink, &record)?
        .into_remaining_record()
    else {
        return Ok(None);
    };
    let facts = preconditions::read_bridge_and_nic(ctx, netlink, &record.bridge, &record.nic)?;
    check_existing_port_matches_request(&record, request, &facts)?;

    // A command makes a topology's port permanent.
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

/// Refuses a record that differs from the request or from the kernel.
fn check_existing_port_matches_request(
    record: &NicPortRecord,
    request: &NicPortAddRequest,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<()> {
    let bridge = &record.bridge;
    let nic = &record.nic;
    if record.moved.is_some() != request.take {
        let how = match record.moved {
            Some(_) => "with its addresses",
            None => "without its addresses",
        };
        let doing = format!("it is one already, {how}");
        return Err(Error::conflict(doing).with_hint(format!(
            "take it out first: netpipe bridge port del {bridge} {nic}"
        )));
    }
    if add_nic_to_bridge_steps(record, snapshot, None).is_empty() {
        Ok(())
    } else {
        Err(
            Error::conflict("it is one already, but it differs from the record")
                .with_hint("see `netpipe check`; `netpipe check --repair` restores it"),
        )
    }
}

fn plan_enslave_nic(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    confirm: Option<(Vec<NeighbourQuery>, u32)>,
) -> Vec<Step> {
    let mut steps = add_nic_to_bridge_steps(record, snapshot, confirm);
    if record.moved.is_some() {
        // Not all that are recorded: an address whose lease has ended may be another host's now.
        let new = steps.iter().filter_map(|step| match step {
            Step::Lan(HostIpConfigStep::AddAddress { address, .. }) => Some(address),
            _ => None,
        });
        let held = snapshot.addresses_on_link(snapshot.bridge.as_ref());
        let addresses = held.into_iter().chain(new).map(|address| address.ip.ip());
        let addresses = addresses.collect();
        steps.extend(plan_address_announcement(
            &record.bridge,
            record.nic_mac,
            addresses,
        ));
    }
    steps
}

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

/// The gateways that answer now, and so must answer after the move. Warns about the others.
fn probe_gateways_before_move(
    ctx: &Context,
    request: &NicPortAddRequest,
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
) -> Result<Option<(Vec<NeighbourQuery>, u32)>> {
    let (Some(seconds), Some(moved)) = (request.confirm, &record.moved) else {
        return Ok(None);
    };
    let mut questions = preconditions::build_gateway_probes(moved, snapshot);
    let (Some(nic), Some(mac)) = (&snapshot.nic, record.nic_mac) else {
        return Ok(None);
    };
    if questions.is_empty() {
        ctx.warn(format!(
            "no route of `{}` has a gateway: nothing to confirm",
            nic.name
        ));
        return Ok(None);
    }
    let end = Instant::now() + GATEWAY_PROBE_TIMEOUT.min(Duration::from_secs(seconds.into()));
    let by = arp_probe::ProbeSourceInterface::new(nic.index, mac);
    let answers = arp_probe::probe_neighbours_by_arp_or_ndp(by, &questions, end, &ctx.interrupt)?;
    process::close_sockets_in_background(answers.spent);
    for question in &questions {
        let gateway = question.neighbour;
        if !answers.from.contains(&gateway) {
            ctx.warn(format!(
                "gateway `{gateway}` does not answer before the move, so netpipe does not wait for \
                 it afterwards"
            ));
        }
    }
    questions.retain(|question| answers.from.contains(&question.neighbour));
    Ok((!questions.is_empty()).then_some((questions, seconds)))
}

pub fn dry_run_add(ctx: &Context, request: &NicPortAddRequest) -> Result<Vec<String>> {
    let bridge = &request.bridge;
    let nic = &request.nic;
    let doing = format!("cannot make `{nic}` a port of `{bridge}`");
    plan_to_shell_commands(&doing, || {
        let facts =
            preconditions::read_bridge_and_nic(ctx, &mut ctx.open_host_netlink()?, bridge, nic)?;
        let earlier = find_record(ctx, bridge, nic)?;
        if let Some(record) = &earlier
            && lifecycle::is_record_active_in_this_boot(ctx, record)?
        {
            return check_existing_port_matches_request(record, request, &facts)
                .map(|()| Vec::new());
        }
        let record = preconditions::build_port_record(ctx, request, &facts, false)?;
        firewall_check::require_same_verdicts_on_bridge_and_nic(
            request,
            &record,
            earlier.as_ref(),
        )?;
        if earlier.is_none() {
            host_link::free_stale_claims_and_check_link_ips(
                ctx,
                &record.host_addresses(),
                HostLinkIpAssignmentStage::Planned,
            )?;
        }
        if let Some(advice) = network_managers::build_manager_reconfig_advice(&record, &facts) {
            ctx.warn(advice.to_string());
        }
        let confirm = record.moved.as_ref().zip(request.confirm);
        let confirm = confirm
            .map(|(moved, seconds)| (preconditions::build_gateway_probes(moved, &facts), seconds));
        Ok(plan_enslave_nic(
            &record,
            &facts,
            confirm.filter(|(asked, _)| !asked.is_empty()),
        ))
    })
}

/// Takes an interface out of a bridge and restores its configuration. Returns whether it was a
/// port. Once the record is marked as leaving, signals are ignored.
///
/// # Errors
/// Not found; a conflict if the link is netpipe's own or another device's port; or a failed step,
/// after which repeating the command continues.
pub fn delete(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    with_error_context(&format!("cannot take `{nic}` out of `{bridge}`"), || {
        let _lock = ctx.lock_bridge_port_and_routes(bridge, nic)?;
        let mut netlink = ctx.open_host_netlink()?;
        let was_port = match find_record(ctx, bridge, nic)? {
            None => match plan_unrecorded_port_removal(ctx, &mut netlink, bridge, nic) {
                // The link is gone or in another bridge: only drop it from the bridge's record.
                Err(_) if remove_from_bridge_record(ctx, bridge, nic)? => return Ok(true),
                steps => {
                    let steps = steps?;
                    run_steps_or_roll_back(ctx, &mut netlink, &steps)?;
                    !steps.is_empty()
                }
            },
            Some(record) => {
                check_addresses_can_move_back(ctx, &record)?;
                ctx.interrupt.fail_if_interrupted()?;
                lifecycle::remove_port_route_or_tunnel(ctx, &mut netlink, &record)?;
                true
            }
        };
        remove_from_bridge_record(ctx, bridge, nic)?;
        Ok(was_port)
    })
}

/// Drops a port from its bridge's recorded options. Returns whether it was listed.
fn remove_from_bridge_record(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    super::recorded_vlans::delete_recorded_vlans_of_port(ctx, bridge, nic)?;
    let mut was_one = false;
    bridge_record::update_recorded_options(ctx, bridge, |made| {
        was_one = made.ports.contains(nic);
        made.ports.retain(|port| port != nic);
    })?;
    Ok(was_one)
}

pub fn dry_run_delete(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Vec<String>> {
    let doing = format!("cannot take `{nic}` out of `{bridge}`");
    plan_to_shell_commands(&doing, || {
        let mut netlink = ctx.open_host_netlink()?;
        match find_record(ctx, bridge, nic)? {
            None => plan_unrecorded_port_removal(ctx, &mut netlink, bridge, nic),
            Some(record) => {
                let facts = preconditions::read_bridge_and_nic(ctx, &mut netlink, bridge, nic)?;
                check_addresses_can_move_back(ctx, &record)?;
                Ok(plan_nic_restore(&record, &facts, true))
            }
        }
    })
}

fn check_addresses_can_move_back(ctx: &Context, record: &NicPortRecord) -> Result<()> {
    if record.moved.is_none() || record.lifecycle.leaving {
        return Ok(());
    }
    let facts = preconditions::read_bridge_and_nic(
        ctx,
        &mut ctx.open_host_netlink()?,
        &record.bridge,
        &record.nic,
    )?;
    network_managers::check_removal_keeps_host_online(record, &facts)?;
    preconditions::reject_if_direct_route_pinned_to_link(ctx, &record.bridge)
}

/// The steps that restore the NIC, and announce the addresses that the bridge keeps.
fn plan_nic_restore(
    record: &NicPortRecord,
    snapshot: &BridgeAndNicSnapshot,
    leave: bool,
) -> Vec<Step> {
    let mut steps = move_ip_config_back_to_nic_steps(record, snapshot, leave);
    let Some(moved) = &record.moved else {
        return steps;
    };
    let kept = snapshot
        .addresses_on_link(snapshot.bridge.as_ref())
        .into_iter();
    let taken = moved.addresses.iter().chain(&moved.copied);
    let kept = kept.filter(|held| !taken.clone().any(|own| own.is_same(held)));
    let kept: Vec<_> = kept.map(|address| address.ip.ip()).collect();
    if moved.bridge_up && !kept.is_empty() && !steps.is_empty() {
        steps.extend(plan_address_announcement(
            &record.bridge,
            moved.bridge_mac,
            kept,
        ));
    }
    steps
}

fn plan_unrecorded_port_removal(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    nic: &IfName,
) -> Result<Vec<Step>> {
    let facts = preconditions::read_bridge_and_nic(ctx, netlink, bridge, nic)?;
    let absent = |what: &str, name: &IfName| {
        Error::not_found(format!("there is no {what} `{name}` on this host"))
            .with_hint("see `ip link`")
    };
    let held = facts.bridge.as_ref();
    let held = held.ok_or_else(|| absent("bridge", bridge))?;
    if !held.is_bridge() {
        return Err(Error::conflict(format!("`{bridge}` is not a bridge"))
            .with_hint("the bridge comes first, then the interface"));
    }
    let found = facts.nic.as_ref().ok_or_else(|| absent("link", nic))?;
    let Some(master) = found.master else {
        return Ok(Vec::new());
    };
    if master != held.index {
        let why = format!("`{nic}` is a port of another device");
        return Err(Error::conflict(why).with_hint("see `ip link`"));
    }
    if links::has_owner_mark(found) {
        return Err(Error::conflict(format!("`{nic}` is netpipe's own link"))
            .with_hint("see `netpipe list`, and detach it: netpipe detach"));
    }
    Ok(vec![Step::new_set_master(nic, None, Some(bridge))])
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<PortLinkWithOptionalRecord>> {
    let found = linux_bridge::require_bridge(ctx, name)?;
    let mut records = list_nic_port_records_of_bridge(ctx, name)?;
    let ports = found.ports.into_iter().map(|link| {
        let own = records
            .iter()
            .position(|record| record.nic.as_str() == link.name);
        PortLinkWithOptionalRecord {
            record: own.map(|at| records.swap_remove(at)),
            link,
        }
    });
    Ok(ports.collect())
}

fn find_record(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Option<NicPortRecord>> {
    ctx.registry()?
        .get_record(&keys::bridge_port_key(&ctx.host, bridge, nic))
}

pub fn list_nic_port_records_of_bridge(
    ctx: &Context,
    bridge: &IfName,
) -> Result<Vec<NicPortRecord>> {
    let all = ctx
        .registry()?
        .list_records(&keys::bridge_ports_prefix(&ctx.host, bridge))?;
    all.into_iter().collect()
}

/// Whether a port has given the bridge its addresses, and with them its MAC and MTU.
pub(crate) fn bridge_has_nic_addresses(ctx: &Context, bridge: &IfName) -> Result<bool> {
    Ok(list_nic_port_records_of_bridge(ctx, bridge)?
        .iter()
        .any(|port| port.moved.is_some()))
}

/// Refuses to remove a bridge that holds a port's addresses, which would be lost with it.
pub fn require_no_moved_addresses(ctx: &Context, bridge: &IfName) -> Result<()> {
    let all = list_nic_port_records_of_bridge(ctx, bridge)?;
    match all.iter().find(|record| record.moved.is_some()) {
        None => Ok(()),
        Some(NicPortRecord { nic, .. }) => Err(Error::conflict(format!(
            "it has the addresses of `{nic}`"
        ))
        .with_hint(format!(
            "return them first: netpipe bridge port del {bridge} {nic}"
        ))),
    }
}

pub fn delete_nic_port_records_of_bridge(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    let all = list_nic_port_records_of_bridge(ctx, bridge)?;
    all.iter()
        .try_for_each(|record| registry.delete_record(record))
}
