//! The request of a bridge, port or tunnel for addresses.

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

/// [`super::reclaim_check_and_queue_probes`] for a link of this host. `ports` are the interfaces that are about to join
/// it.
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
    let mut host = ctx.open_host_netlink()?;
    let found = links::find(&mut host, &link.link)?;
    found
        .iter()
        .for_each(|found| ctx.records.link_names.insert_link(found));
    let networks = ctx.registry()?.readable_networks()?;
    let spaces = list_segment_address_spaces(ctx, &networks, Some(&link.segment()), None)?;
    let wanted = AddressConflictQuery {
        networks: &networks,
        ..AddressConflictQuery::new(AddressRequesterKind::Link(link, stage), ips, &spaces)
    };
    let asked_by = match stage {
        HostLinkIpAssignmentStage::Planned => Vec::new(),
        _ => find_links_to_probe_for_duplicates(ctx, &mut host, &wanted, found, ports)?,
    };
    let asked_by = &asked_by;
    reclaim_probe_and_check_free(ctx, &mut host, &AddressConflictQuery { asked_by, ..wanted })
}

/// The same for the addresses that one record lists.
pub fn free_stale_claims_and_check_link_ips(
    ctx: &Context,
    listed: &[HostAddress],
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    let Some(HostAddress { holder, .. }) = listed.first() else {
        return Ok(());
    };
    let ips: Vec<_> = listed.iter().map(|one| one.ip).collect();
    reclaim_and_check_addresses(ctx, holder, stage, &ips, &[])
}

/// The links behind which a machine may have one of the addresses. Another host's entry for one is
/// a reason to ask too: only a probe shows for sure whether the two links are connected.
fn find_links_to_probe_for_duplicates(
    ctx: &Context,
    host: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
    found: Option<Link>,
    ports: &[IfName],
) -> Result<Vec<Link>> {
    let held = links::list_addresses(host)?;
    if query
        .ips
        .iter()
        .all(|ip| held.iter().any(|held| held.ip.ip() == *ip))
    {
        return Ok(Vec::new());
    }
    let mut all = Vec::new();
    for port in ports {
        all.extend(links::find(host, port)?.filter(|port| port.master.is_none()));
    }
    if let Some(bridge) = found.filter(|link| link.is_bridge() && link.carrier) {
        let is_far = |host: &String| *host != ctx.host;
        let is_elsewhere = conflicts::find_owners_and_prune_stale(ctx, query)?
            .iter()
            .any(|taken| {
                taken.held.holder.iter().any(|link| is_far(&link.host))
                    || taken.held.owner.iter().any(|owner| is_far(&owner.host))
            });
        if is_elsewhere || neighbour_probe::has_ports_to_unrecorded_hosts(ctx, host, &bridge)? {
            all.push(bridge);
        }
    }
    Ok(all)
}
