//! Finds IP addresses that a bridge, port or tunnel (a *host link*) shares with another owner on
//! the same layer 2 segment.
//!
//! Duplicates can arise although netpipe hands out no address twice: someone may add one by hand,
//! or a tunnel may join two hosts whose bridges have the same one. The *local* owners come from
//! this host's records and its kernel, and the *recorded* ones from the store, which other hosts
//! may share. For conflicts between two containers, see `registry::address_conflict`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::conflicts;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::Registry;
use netpipe_registry::host_address::{HostAddress, HostLinkId, HostLinkKind};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::Segment;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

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
pub fn find(ctx: &Context, attachments: &[&AttachmentRecord]) -> Result<Vec<DuplicateAddress>> {
    let registry = ctx.registry()?;
    let segments = collect_local_ip_owners_by_segment(ctx, attachments)?;
    let networks = registry.cached_decodable_networks()?;

    // A segment's addresses can be filed under several names (*address spaces*), such as those of
    // its networks, so look under each.
    let spaces_of = |segment| registry.segment_address_spaces(segment, &networks);
    let segment_spaces = Vec::from_iter(segments.keys().map(spaces_of));
    let mut lookups = Vec::new();
    for (local_owners_by_ip, spaces) in segments.values().zip(&segment_spaces) {
        for ip in local_owners_by_ip.keys() {
            lookups.extend(spaces.iter().map(|space| (space, *ip)));
        }
    }
    let mut recorded: BTreeMap<_, Vec<AddressRecord>> = BTreeMap::new();
    for (space, ip, owner) in registry.read_ip_owners_with_address_space(lookups.into_iter())? {
        recorded.entry((space, ip)).or_default().push(owner);
    }

    let mut duplicates = Vec::new();
    for ((segment, local_owners_by_ip), spaces) in segments.iter().zip(&segment_spaces) {
        for (&ip, local_owners) in local_owners_by_ip {
            let entries = spaces.iter().filter_map(|space| recorded.get(&(space.clone(), ip)));
            let recorded_owners = Vec::from_iter(entries.flatten().cloned());
            for owners in list_conflicting_pairs(ctx, ip, local_owners, &recorded_owners)? {
                duplicates.push(DuplicateAddress { segment: segment.clone(), ip, owners });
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
    for local_owner in local_owners {
        // The comparison includes `local_owner` itself, which yields no conflict.
        for other_owner in local_owners.iter().chain(recorded_owners) {
            if !are_conflicting_owners(ctx, ip, local_owner, other_owner)? {
                continue;
            }
            // Two local owners meet twice, as A and B and as B and A. A set of their names makes
            // the two orders equal.
            let names =
                BTreeSet::from([local_owner.describe_owner(), other_owner.describe_owner()]);
            let is_new = listed_names.insert(names);
            if is_new {
                pairs.push([local_owner.clone(), other_owner.clone()]);
            }
        }
    }
    Ok(pairs)
}

fn collect_local_ip_owners_by_segment(
    ctx: &Context,
    attachments: &[&AttachmentRecord],
) -> Result<OwnersBySegment> {
    let registry = ctx.registry()?;
    let mut netlink = ctx.open_host_netlink()?;
    let mut host_addresses = registry.host_addresses()?;

    let host_links = find_host_links_named_in_records(&mut netlink, attachments, &host_addresses)?;
    // Cache the links' alternative names, which `canonical_segment` resolves.
    for link in &host_links {
        ctx.records.link_names.insert_link_altnames_into_cache(link);
    }

    let AttachmentAddresses { mut owners_by_segment, probed } =
        collect_attachment_addresses(&registry, attachments);

    // Someone may have added an address to a host link by hand, so that it has no record. Such an
    // address counts too, if an attachment on that segment has it and did not pass `--no-probe`.
    for address in list_kernel_addresses(ctx, &mut netlink, &host_links)? {
        let is_recorded = host_addresses
            .iter()
            .any(|recorded| recorded.ip == address.ip && recorded.owner.link == address.owner.link);
        if !is_recorded && probed.contains(&(address.owner.segment(), address.ip)) {
            host_addresses.push(address);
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

fn find_host_links_named_in_records(
    netlink: &mut NetlinkSocket,
    attachments: &[&AttachmentRecord],
    host_addresses: &[HostAddress],
) -> Result<Vec<Link>> {
    let attachment_links = attachments.iter().map(|record| &record.link);
    let address_links = host_addresses.iter().map(|address| &address.owner.link);
    let names: BTreeSet<_> = attachment_links.chain(address_links).collect();

    let mut host_links = Vec::new();
    for name in names {
        host_links.extend(links::find(netlink, name)?);
    }
    Ok(host_links)
}

#[derive(Default)]
struct AttachmentAddresses {
    owners_by_segment: OwnersBySegment,
    /// The addresses of attachments without `--no-probe`. With that option, an attachment may share
    /// one of the host's addresses on purpose.
    probed: BTreeSet<(Segment, IpAddr)>,
}

/// Collects the addresses of the finished attachments. Skips attachments with `--no-register`, which
/// may use any address.
fn collect_attachment_addresses(
    registry: &Registry<'_>,
    attachments: &[&AttachmentRecord],
) -> AttachmentAddresses {
    let mut addresses = AttachmentAddresses::default();
    for record in attachments {
        let is_registered = record.network.is_some();
        if record.is_unfinished() || !is_registered {
            continue;
        }
        // Skip a dummy, veth or routed attachment, and one with an outer VLAN tag, which have no
        // `Segment`.
        let Some(segment) = Segment::from_attachment(record) else {
            continue;
        };

        let segment = registry.canonical_segment(&segment);
        let owners_by_ip = addresses.owners_by_segment.entry(segment.clone()).or_default();
        for address in record.static_and_leased_addresses() {
            let owners = owners_by_ip.entry(address.ip()).or_default();
            owners.push(AddressRecord::new_address_record_for_owner(&record.owner));
            if !record.leasing.no_probe {
                addresses.probed.insert((segment.clone(), address.ip()));
            }
        }
    }
    addresses
}

fn list_kernel_addresses(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    host_links: &[Link],
) -> Result<Vec<HostAddress>> {
    let mut host_addresses = Vec::new();
    for address in links::list_addresses(netlink)? {
        let Some(link) = host_links.iter().find(|link| link.index == address.link) else {
            continue;
        };
        let Ok(name) = link.name.parse() else {
            continue;
        };

        let kind = if link.is_bridge() { HostLinkKind::Bridge } else { HostLinkKind::Port };
        host_addresses.push(HostAddress {
            owner: HostLinkId::new(&ctx.host, kind, &name),
            ip: address.ip.ip(),
        });
    }
    Ok(host_addresses)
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
    // A record without `host_link` is an attachment's or a reservation. `local` is never a
    // reservation.
    let can_collide = match (&local.host_link, &other.host_link) {
        // Two host links collide only across hosts, through a tunnel.
        (Some(local_link), Some(other_link)) => {
            local_link.host != other_link.host
                && registry.are_connected_by_tunnel(local_link, other_link)?
        }
        // A local attachment and a host link.
        (None, Some(_)) => true,
        // A local host link and a container. Other reservations do not use the address.
        (Some(_), None) => other.owner.is_some() || other.is_engine_reservation(),
        (None, None) => false,
    };
    if !can_collide {
        return Ok(false);
    }

    // Another host's entry may be stale, because its link no longer has the address. This is only a
    // report, so the entry is ignored and not deleted.
    if let Some(other_link) = &other.host_link
        && other_link.host != ctx.host
    {
        let entry = HostAddress { owner: other_link.clone(), ip };
        let may_delete = false;
        let is_stale = registry.find_or_free_stale_address(&entry, may_delete)?;
        if is_stale {
            return Ok(false);
        }
    }

    // A container that has been deleted leaves its record behind until it is cleaned up, but no
    // longer uses the address.
    for owner in local.owner.iter().chain(&other.owner) {
        if conflicts::is_owning_attachment_gone(ctx, owner)? {
            return Ok(false);
        }
    }
    Ok(true)
}
