//! Checks that the IP addresses requested for a host link (a bridge, port or tunnel) are free.

use std::net::IpAddr;

pub use super::HostLinkIpAssignmentStage;
use super::{
    AddressConflictQuery, AddressRequesterKind, conflicts, list_segment_address_spaces,
    neighbour_probe, reclaim_probe_and_check_free,
};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::host_address::{HostAddress, HostLinkId};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Runs [`super::reclaim_check_and_queue_probes`] for a link of this host, and sends the probes.
/// `ports` are the interfaces that are about to become ports of the link.
pub fn reclaim_and_check_addresses(
    ctx: &Context,
    link: &HostLinkId,
    stage: HostLinkIpAssignmentStage,
    ips: &[IpAddr],
    ports: &[IfName],
) -> Result<()> {
    if ips.is_empty() {
        return Ok(());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let existing_link = links::find(&mut netlink, &link.link)?;
    if let Some(existing_link) = &existing_link {
        ctx.records.link_names.insert_link(existing_link);
    }

    let networks = ctx.registry()?.readable_networks()?;
    let spaces = list_segment_address_spaces(ctx, &networks, Some(&link.segment()), None)?;
    let query = AddressConflictQuery {
        networks: &networks,
        ..AddressConflictQuery::new(AddressRequesterKind::Link(link, stage), ips, &spaces)
    };

    let probe_links = match stage {
        HostLinkIpAssignmentStage::Planned => Vec::new(),
        _ => find_links_to_probe_for_duplicates(ctx, &mut netlink, &query, existing_link, ports)?,
    };
    reclaim_probe_and_check_free(
        ctx,
        &mut netlink,
        &AddressConflictQuery {
            probe_links: &probe_links,
            ..query
        },
    )
}

/// Runs `reclaim_and_check_addresses` for the host addresses of one record, which all belong to the
/// same link.
pub fn free_stale_claims_and_check_link_ips(
    ctx: &Context,
    addresses: &[HostAddress],
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    let Some(HostAddress { owner: link, .. }) = addresses.first() else {
        return Ok(());
    };
    let ips: Vec<_> = addresses.iter().map(|address| address.ip).collect();
    reclaim_and_check_addresses(ctx, link, stage, &ips, &[])
}

/// Returns the links on which to probe for a machine that has one of the addresses. A bridge is
/// also probed if another host has recorded such an address, because only a probe shows whether the
/// two hosts' links are connected.
fn find_links_to_probe_for_duplicates(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
    existing_link: Option<Link>,
    ports: &[IfName],
) -> Result<Vec<Link>> {
    let host_addresses = links::list_addresses(netlink)?;
    if query
        .ips
        .iter()
        .all(|ip| host_addresses.iter().any(|address| address.ip.ip() == *ip))
    {
        return Ok(Vec::new());
    }

    let mut probe_links = Vec::new();
    for port in ports {
        probe_links.extend(links::find(netlink, port)?.filter(|port| port.master.is_none()));
    }

    if let Some(bridge) = existing_link.filter(|link| link.is_bridge() && link.carrier) {
        let is_other_host = |host_name: &String| *host_name != ctx.host;
        let is_used_on_other_host = conflicts::find_owners_and_prune_stale(ctx, query)?
            .iter()
            .any(|conflict| {
                conflict
                    .existing
                    .host_link
                    .iter()
                    .any(|link| is_other_host(&link.host))
                    || conflict
                        .existing
                        .owner
                        .iter()
                        .any(|owner| is_other_host(&owner.host))
            });
        if is_used_on_other_host
            || neighbour_probe::has_ports_to_unrecorded_hosts(ctx, netlink, &bridge)?
        {
            probe_links.push(bridge);
        }
    }
    Ok(probe_links)
}
