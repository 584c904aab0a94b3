//! Finds IP addresses that a host link (a bridge, port or tunnel) shares with another owner on the
//! same layer 2 segment. For conflicts between two containers, see `registry::address_conflict`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{conflicts, list_segment_address_spaces};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::host_address::{HostAddress, HostLinkId, HostLinkKind};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::Segment;
use netpipe_sys::link::Link;

/// An IP address with two owners, the first of which is on this host.
#[derive(Debug)]
pub struct DuplicateAddress {
    pub segment: Segment,
    pub ip: IpAddr,
    pub owners: [AddressRecord; 2],
}

/// The address owners on this host, by segment and IP address.
type OwnersBySegment = BTreeMap<Segment, BTreeMap<IpAddr, Vec<AddressRecord>>>;

/// Finds the duplicate addresses of the given attachments and of the host's own links.
pub fn find(ctx: &Context, records: &[&AttachmentRecord]) -> Result<Vec<DuplicateAddress>> {
    let registry = ctx.registry()?;
    let segments = collect_local_ip_owners_by_segment(ctx, records)?;
    let networks = registry.readable_networks()?;

    let mut duplicates = Vec::new();
    for (segment, local_owners_by_ip) in segments {
        let spaces = list_segment_address_spaces(ctx, &networks, Some(&segment), None)?;
        let address_keys = local_owners_by_ip
            .keys()
            .flat_map(|ip| spaces.iter().map(move |space| (space, *ip)));
        let mut recorded_owners_by_ip: BTreeMap<IpAddr, Vec<AddressRecord>> = BTreeMap::new();
        for conflict in registry.find_address_owners(address_keys)? {
            recorded_owners_by_ip
                .entry(conflict.ip)
                .or_default()
                .push(conflict.existing);
        }

        for (&ip, local_owners) in &local_owners_by_ip {
            let recorded_owners = recorded_owners_by_ip.remove(&ip).unwrap_or_default();
            for owners in list_conflicting_pairs(ctx, ip, local_owners, &recorded_owners)? {
                duplicates.push(DuplicateAddress {
                    segment: segment.clone(),
                    ip,
                    owners,
                });
            }
        }
    }
    Ok(duplicates)
}

/// Lists the pairs of conflicting owners of `ip`, each pair once, with a local owner first.
fn list_conflicting_pairs(
    ctx: &Context,
    ip: IpAddr,
    local_owners: &[AddressRecord],
    recorded_owners: &[AddressRecord],
) -> Result<Vec<[AddressRecord; 2]>> {
    let mut pairs = Vec::new();
    let mut listed_names = BTreeSet::new();
    for local in local_owners {
        for other in local_owners.iter().chain(recorded_owners) {
            if !are_conflicting_owners(ctx, ip, local, other)? {
                continue;
            }
            let names = BTreeSet::from([local.describe_owner(), other.describe_owner()]);
            let is_new = listed_names.insert(names);
            if is_new {
                pairs.push([local.clone(), other.clone()]);
            }
        }
    }
    Ok(pairs)
}

/// Collects the address owners among `records` and this host's links. A host link's unrecorded
/// address is included if an attachment on the same segment has that address too, and did not pass
/// `--no-probe`.
fn collect_local_ip_owners_by_segment(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<OwnersBySegment> {
    let registry = ctx.registry()?;
    let mut netlink = ctx.open_host_netlink()?;
    let mut host_addresses = registry.host_addresses()?;

    // Look up the links that the attachments and the host's recorded addresses refer to.
    let attachment_links = records.iter().map(|record| &record.link);
    let address_links = host_addresses.iter().map(|address| &address.owner.link);
    let names: BTreeSet<_> = attachment_links.chain(address_links).collect();
    let mut host_links: Vec<Link> = Vec::new();
    for name in names {
        if let Some(link) = links::find(&mut netlink, name)? {
            host_links.push(link);
        }
    }
    for link in &host_links {
        ctx.records.link_names.insert_link(link);
    }

    let mut owners_by_segment = OwnersBySegment::new();
    // Add the attachments' addresses, and note which were probed: with `--no-probe`, an attachment
    // may share one of the host's addresses on purpose. Skip attachments with `--no-register`,
    // which may use any address.
    let mut probed_addresses = BTreeSet::new();
    for record in records.iter().filter(|record| !record.is_unfinished()) {
        if record.network.is_none() {
            continue;
        }
        let Some(segment) = Segment::from_attachment(record) else {
            continue;
        };
        let segment = registry.canonical_segment(&segment);
        let owners_by_ip = owners_by_segment.entry(segment.clone()).or_default();
        for address in record.static_and_leased_addresses() {
            let owners = owners_by_ip.entry(address.ip()).or_default();
            owners.push(AddressRecord::new_owned_by(&record.owner));
            if !record.leasing.no_probe {
                probed_addresses.insert((segment.clone(), address.ip()));
            }
        }
    }

    // Add the host's unrecorded addresses that an attachment has too.
    for address in links::list_addresses(&mut netlink)? {
        let Some(link) = host_links.iter().find(|link| link.index == address.link) else {
            continue;
        };
        let Ok(name) = link.name.parse() else {
            continue;
        };
        let kind = if link.is_bridge() {
            HostLinkKind::Bridge
        } else {
            HostLinkKind::Port
        };
        let link_id = HostLinkId::new(&ctx.host, kind, &name);

        let ip = address.ip.ip();
        let is_recorded = host_addresses
            .iter()
            .any(|host_address| host_address.ip == ip && host_address.owner.link == name);
        if !is_recorded && probed_addresses.contains(&(link_id.segment(), ip)) {
            host_addresses.push(HostAddress { owner: link_id, ip });
        }
    }

    for host_address in host_addresses {
        let segment = registry.canonical_segment(&host_address.owner.segment());
        let owners_by_ip = owners_by_segment.entry(segment).or_default();
        let owners = owners_by_ip.entry(host_address.ip).or_default();
        owners.push(host_address.to_address_record());
    }
    Ok(owners_by_segment)
}

/// Returns whether two address records belong to two different, existing users of the address, at
/// least one of which is a host link. `local` must be this host's record.
fn are_conflicting_owners(
    ctx: &Context,
    ip: IpAddr,
    local: &AddressRecord,
    other: &AddressRecord,
) -> Result<bool> {
    let registry = ctx.registry()?;
    let are_distinct = match (&local.host_link, &other.host_link) {
        (Some(local_link), Some(other_link)) => {
            local_link.host != other_link.host
                && registry.are_connected_by_tunnel(local_link, other_link)?
        }
        (None, Some(_)) => true,
        (Some(_), None) => other.owner.is_some() || other.is_engine_reservation(),
        (None, None) => false,
    };
    if !are_distinct {
        return Ok(false);
    }

    if let Some(other_link) = &other.host_link
        && other_link.host != ctx.host
    {
        let entry = HostAddress {
            owner: other_link.clone(),
            ip,
        };
        let may_delete = false;
        let is_stale = registry.find_or_free_stale_address(&entry, may_delete)?;
        if is_stale {
            return Ok(false);
        }
    }

    for owner in local.owner.iter().chain(&other.owner) {
        if conflicts::is_owner_gone(ctx, owner)? {
            return Ok(false);
        }
    }
    Ok(true)
}
