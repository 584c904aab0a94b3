//! Checks that the IP addresses requested for a bridge, port or tunnel are free.
//!
//! The records say nothing about other machines, so netpipe also probes with ARP or neighbour
//! discovery, but only where that can find anything, because waiting takes time. An address is
//! reclaimed by deleting the entry of an owner that no longer has it.

use std::net::IpAddr;

pub use super::HostLinkIpAssignmentStage;
use super::{
    AddressConflictQuery, AddressRequesterKind, conflicts, list_segment_address_spaces,
    probe_segment, reclaim_stale_ips_and_probe_now,
};
use netpipe_base::Result;
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::{Context, links};
use netpipe_registry::host_address::{HostAddress, HostLinkId};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Fails if one of `ips` is taken, according to the records or to a probe. `ports` are the
/// interfaces that are about to become ports of the link.
pub fn reclaim_and_check_addresses(
    ctx: &Context,
    link_id: &HostLinkId,
    stage: HostLinkIpAssignmentStage,
    ips: &[IpAddr],
    ports: &[IfName],
) -> Result<()> {
    if ips.is_empty() {
        return Ok(());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let existing_link = links::find(&mut netlink, &link_id.link)?;
    // Cache the link's alternative names, so that the records of its segment are found under any
    // name.
    if let Some(existing_link) = &existing_link {
        ctx.records.link_names.insert_link_altnames_into_cache(existing_link);
    }

    let networks = ctx.registry()?.cached_decodable_networks()?;
    let extra_network = None;
    let spaces =
        list_segment_address_spaces(ctx, &networks, Some(&link_id.segment()), extra_network)?;
    let query = AddressConflictQuery {
        networks: &networks,
        ..AddressConflictQuery::new(AddressRequesterKind::Link(link_id, stage), ips, &spaces)
    };

    // A command checks twice: before writing the link's record (`Planned`), and after. The slow ARP
    // and neighbour discovery probes are left to the later check.
    let probe_links = match stage {
        HostLinkIpAssignmentStage::Planned => Vec::new(),
        _ => find_links_to_probe_for_duplicates(ctx, &mut netlink, &query, existing_link, ports)?,
    };
    let probe_segments = Vec::from_iter(probe_links.into_iter().map(ProbeSegment::of_link));
    reclaim_stale_ips_and_probe_now(
        ctx,
        &mut netlink,
        &AddressConflictQuery { probe_segments: &probe_segments, ..query },
    )
}

/// All `addresses` belong to the same link.
pub fn free_stale_claims_and_check_link_ips(
    ctx: &Context,
    addresses: &[HostAddress],
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    let Some(HostAddress { owner: link_id, .. }) = addresses.first() else {
        return Ok(());
    };
    let ips: Vec<_> = addresses.iter().map(|address| address.ip).collect();
    let future_ports = &[];
    reclaim_and_check_addresses(ctx, link_id, stage, &ips, future_ports)
}

/// Returns the links on which to probe whether another machine has one of the requested addresses.
/// Empty if this host already has them all.
///
/// Each of the future `ports` is probed, unless it is a port already. The existing bridge is probed
/// if it has carrier and may lead to machines that netpipe has no record of. A bridge with carrier
/// is also probed if another host has recorded one of the addresses, to see whether the two are
/// connected.
fn find_links_to_probe_for_duplicates(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
    existing_link: Option<Link>,
    ports: &[IfName],
) -> Result<Vec<Link>> {
    let bridge = existing_link.filter(|link| link.is_bridge() && link.carrier);
    if ports.is_empty() && bridge.is_none() {
        return Ok(Vec::new());
    }

    let host_addresses = links::list_addresses(netlink)?;
    let is_on_host = |ip: &IpAddr| host_addresses.iter().any(|address| address.ip.ip() == *ip);
    if query.ips.iter().all(is_on_host) {
        return Ok(Vec::new());
    }

    let mut probe_links = Vec::new();
    for port in ports {
        if let Some(link) = links::find(netlink, port)?
            && link.master.is_none()
        {
            probe_links.push(link);
        }
    }

    if let Some(bridge) = bridge {
        let needs_probe = is_any_ip_used_on_other_host(ctx, query)?
            || probe_segment::has_ports_to_unrecorded_hosts(ctx, netlink, &bridge)?;
        if needs_probe {
            probe_links.push(bridge);
        }
    }
    Ok(probe_links)
}

fn is_any_ip_used_on_other_host(ctx: &Context, query: &AddressConflictQuery<'_>) -> Result<bool> {
    let conflicts = conflicts::find_owners_and_prune_stale(ctx, query)?;
    Ok(conflicts.iter().any(|conflict| {
        let link_host = conflict.existing.host_link.as_ref().map(|link| &link.host);
        let attachment_host = conflict.existing.owner.as_ref().map(|owner| &owner.host);
        [link_host, attachment_host].into_iter().flatten().any(|host| *host != ctx.host)
    }))
}
