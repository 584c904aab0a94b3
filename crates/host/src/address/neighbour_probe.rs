//! Asks the network whether an IP address is in use, before netpipe gives it to a container.
//!
//! A *probe* is an ARP or neighbour discovery request, and is worthwhile where unrecorded machines
//! can exist: behind a NIC, or behind a bridge port that is not netpipe's. A free address shows
//! itself by silence, and planning holds locks that should not be held for that wait. A probe
//! therefore passes through three fields of `ctx.probes`:
//!
//! 1. Planning adds it to `requested` (`reject_used_or_queue_probes`).
//! 2. `schedule_requested_probes_and_fail_if_any` moves it to `scheduled` and fails, which releases the locks.
//! 3. `send_queued_address_probes` sends it and stores the result in `answers`. netpipe then plans
//!    again, and this time finds the answer.

pub mod ahead;
mod send;

pub use send::send_queued_address_probes;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::probe_segment::{find_segment_to_probe, has_ports_to_unrecorded_hosts};
use super::{AddressConflictQuery, AddressRequesterKind, conflicts};
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_plan::NetnsSide;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, LinkKind, Mac, NicSubinterfaceMode, PortVlanMode};
use netpipe_sys::arp_probe::{self, ProbeSourceInterface};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::process;

/// Fails if a neighbour has answered for one of the addresses, and queues probes for the addresses
/// not yet probed. For an attachment, an address with a recorded owner does not fail here.
pub(super) fn reject_used_or_queue_probes(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    for segment in query.probe_segments.iter().filter(|segment| can_send_probes(segment)) {
        for ip in query.ips {
            // No MAC means that the address is free, or that its probe has only now been queued.
            let Some(owner_mac) = ctx.probes.owner_mac_or_queue_probe(*ip, segment) else {
                continue;
            };
            let error = address_in_use_error(*ip, owner_mac, segment);
            // For an attachment, `reserved` has the addresses that the user has allowed with
            // `--reserved`. Any other requester fails at once.
            let AddressRequesterKind::Attachment(reserved) = query.requester else {
                return Err(error.with_hint("specify another address"));
            };

            // If the address has a recorded owner, do not fail here: the reservation fails later,
            // with a message that names the owner instead of a MAC.
            if !has_recorded_owner(ctx, query, *ip, reserved)? {
                return Err(error
                    .with_hint("specify another address, or `auto`")
                    .with_hint("to use it anyway, pass --no-probe"));
            }
        }
    }
    Ok(())
}

/// Returns whether the store has an entry that keeps an attachment from getting `ip`. A mere
/// reservation does not, if the attachment lists `ip` in `reserved` (`--reserved`).
fn has_recorded_owner(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
    ip: IpAddr,
    reserved: &[IpAddr],
) -> Result<bool> {
    for conflict in conflicts::find_owners_and_prune_stale(ctx, query)? {
        // A record that names neither a container's interface (`owner`) nor a link of a host is a
        // reservation.
        let is_reservation =
            conflict.existing.owner.is_none() && conflict.existing.host_link.is_none();
        let may_take = is_reservation && reserved.contains(&ip);
        if conflict.ip == ip && !may_take {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if another machine has taken one of a container's addresses while the container's link was
/// gone. Also fails if a probe has yet to be sent, so that the caller sends it and retries.
pub fn reject_ips_taken_before_restore(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    ips: impl Iterator<Item = IpAddr>,
) -> Result<()> {
    let mut ips = ips.peekable();
    if record.leasing.no_probe || ips.peek().is_none() {
        return Ok(());
    }

    let Some(segment) =
        find_probe_segment(ctx, netlink, record.nic_mode(), record.vlan.as_ref(), attach_point)?
    else {
        return Ok(());
    };

    for ip in ips {
        // Ignore the attachment's own MAC: its old link may still answer from a dying namespace.
        let responder = ctx.probes.owner_mac_or_queue_probe(ip, &segment);
        if let Some(owner_mac) = responder.filter(|owner_mac| *owner_mac != record.mac) {
            let AttachmentId { target, ifname, .. } = &record.owner;
            return Err(address_in_use_error(ip, owner_mac, &segment)
                .with_hint("remove it from that machine, and repair again")
                .with_hint(format!(
                    "or free it, and attach with another: {}",
                    command!("netpipe detach", target, ifname)
                )));
        }
    }
    ctx.probes.schedule_requested_probes_and_fail_if_any()
}

fn address_in_use_error(ip: IpAddr, owner_mac: Mac, segment: &ProbeSegment) -> Error {
    let name = &segment.link.name;
    let in_vlan = segment.vlan.map(|(id, _)| format!(" in VLAN {id}"));
    Error::conflict(format!(
        "{ip} is in use: {owner_mac} replies for it on `{name}`{}",
        in_vlan.unwrap_or_default()
    ))
}

/// Waits until a host link is running, because frames are lost before that.
fn wait_until_host_link_runs(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<()> {
    let target_netns = None;
    Executor::new(netlink, target_netns, &ctx.interrupt)
        .wait_for_link_running(NetnsSide::Host, name)?;
    Ok(())
}

fn must_probe_vlan_through_bridge_ports(segment: &ProbeSegment) -> bool {
    segment.vlan.is_some() && segment.link.is_bridge()
}

fn can_send_probes(segment: &ProbeSegment) -> bool {
    must_probe_vlan_through_bridge_ports(segment) || mac_if_running(&segment.link).is_some()
}

fn mac_if_running(link: &Link) -> Option<Mac> {
    if link.up && link.carrier { link.mac } else { None }
}

/// Probes a link at once, without queueing, and returns whether any machine answers for the
/// address.
///
/// Returns false without probing if the link is not running, or cannot lead to machines without a
/// record.
pub fn is_address_in_use(ctx: &Context, ip: IpAddr, link: &IfName) -> Result<bool> {
    let mut netlink = ctx.open_host_netlink()?;
    let Some(probe_link) = links::find(&mut netlink, link)? else {
        return Ok(false);
    };
    let Some(mac) = mac_if_running(&probe_link) else {
        return Ok(false);
    };
    if !may_reach_unrecorded_hosts(ctx, &mut netlink, &probe_link)? {
        return Ok(false);
    }

    wait_until_host_link_runs(ctx, &mut netlink, link)?;
    let source = ProbeSourceInterface::new(probe_link.index, mac);
    let replies = arp_probe::probe_addresses_in_use(source, &[ip], &ctx.interrupt)?;
    process::close_sockets_in_background(replies.used_sockets);
    Ok(!replies.responders.is_empty())
}

pub fn may_reach_unrecorded_hosts(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    link: &Link,
) -> Result<bool> {
    Ok(!link.is_bridge() || has_ports_to_unrecorded_hosts(ctx, netlink, link)?)
}

pub fn find_link_in_subnets(
    netlink: &mut NetlinkSocket,
    subnets: &[IpNetwork],
) -> Result<Option<Link>> {
    let addresses = links::list_addresses(netlink)?;
    let overlaps = |network: IpNetwork| {
        subnets
            .iter()
            .any(|subnet| subnet.contains(network.ip()) || network.contains(subnet.network()))
    };
    let Some(address) =
        addresses.iter().find(|address| overlaps(address.ip) && !address.link_scope)
    else {
        return Ok(None);
    };

    link::get_by_index(netlink, address.link)
        .or_fail_with(|| "cannot look up the host's links".into())
}

/// Returns the segment of an attachment's addresses. Returns `None` if no unrecorded machine can be
/// there, or if the segment cannot be probed.
pub fn find_probe_segment(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    mode: Option<NicSubinterfaceMode>,
    vlan: Option<&PortVlanMode>,
    attach_point: &AttachPoint,
) -> Result<Option<ProbeSegment>> {
    let mut find_on_bridge = |bridge: &Link| match vlan {
        None => find_segment_to_probe(ctx, netlink, bridge, None),
        Some(PortVlanMode::Access(id)) => find_segment_to_probe(ctx, netlink, bridge, Some(*id)),
        // The addresses of a trunk are in its native VLAN.
        Some(PortVlanMode::Trunk(trunk)) => match trunk.native() {
            Some(id) => find_segment_to_probe(ctx, netlink, bridge, Some(id)),
            None => Ok(None),
        },
    };

    let segment = match attach_point {
        // A sub-interface of a NIC, such as an ipvlan, in a mode that routes instead of bridging.
        AttachPoint::OnNic(nic) if mode.is_some_and(NicSubinterfaceMode::is_routed) => {
            tracing::debug!(
                link = nic.link.name,
                "the link has no broadcasts, so addresses are not probed"
            );
            None
        }
        AttachPoint::OnNic(nic) => {
            let link = nic.existing_inner_vlan_link_or_nic().clone();
            let mut missing_vlans = nic.vlans.iter().filter(|vlan| vlan.existing_link.is_none());
            let vlan = missing_vlans.next().map(|vlan| (vlan.id, vlan.protocol));
            // A probe has at most one tag of its own.
            missing_vlans.next().is_none().then_some(ProbeSegment { link, vlan })
        }
        // A NIC that is about to move into the container is probed while the host still has it.
        AttachPoint::Nic(LinkKind::Phys, link) => Some(ProbeSegment::of_link(link.clone())),
        AttachPoint::Bridge(RequestedBridge::Existing(link)) => find_on_bridge(link)?,
        AttachPoint::Ovs(bridge) => match &bridge.link {
            Some(link) => find_on_bridge(link)?,
            None => None,
        },
        _ => None,
    };
    Ok(segment.filter(can_send_probes))
}

/// Returns whether frames that the host sends on the bridge reach a port with the VLAN mode `vlan`.
/// Always false for a trunk.
pub fn is_host_in_vlan(vlan: Option<&PortVlanMode>, bridge: &Link) -> bool {
    match vlan {
        None => true,
        Some(PortVlanMode::Access(id)) => bridge.vlan_filtering && bridge.default_pvid == Some(*id),
        Some(PortVlanMode::Trunk(_)) => false,
    }
}
