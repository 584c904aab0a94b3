//! Finds the addresses that a link of a host and somebody else have on one segment. For two containers,
//! see `registry::address_conflict`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{conflicts, list_segment_address_spaces};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::host_address::{HostAddress, HostLinkId, HostLinkKind};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_registry::segment::Segment;
use netpipe_sys::link::Link;

/// An address with two holders, of which the first is on this host.
#[derive(Debug)]
pub struct DuplicateAddress {
    pub segment: Segment,
    pub ip: IpAddr,
    pub holders: [AddressRecord; 2],
}

/// The holders that this host has, by segment and address.
type OwnersBySegment = BTreeMap<Segment, BTreeMap<IpAddr, Vec<AddressRecord>>>;

/// The conflicts of these attachments, and of the host's own links.
pub fn find(ctx: &Context, records: &[&AttachmentRecord]) -> Result<Vec<DuplicateAddress>> {
    let registry = ctx.registry()?;
    let segments = collect_local_ip_owners_by_segment(ctx, records)?;
    let networks = registry.readable_networks()?;
    let mut all = Vec::new();
    let mut seen = BTreeSet::new();
    for (segment, here) in segments {
        let spaces = list_segment_address_spaces(ctx, &networks, Some(&segment), None)?;
        let ips = here.keys();
        let places = ips.flat_map(|ip| spaces.iter().map(move |space| (space, *ip)));
        let mut recorded: BTreeMap<IpAddr, Vec<AddressRecord>> = BTreeMap::new();
        for taken in registry.find_address_owners(places)? {
            recorded.entry(taken.ip).or_default().push(taken.held);
        }
        for (ip, holders) in &here {
            let others = holders.iter().chain(recorded.get(ip).into_iter().flatten());
            let pairs = holders
                .iter()
                .flat_map(|one| others.clone().map(move |it| (one, it)));
            for (one, other) in pairs {
                let names = || BTreeSet::from([one.describe_owner(), other.describe_owner()]);
                if are_conflicting_owners(ctx, *ip, one, other)?
                    && seen.insert((segment.clone(), *ip, names()))
                {
                    all.push(DuplicateAddress {
                        segment: segment.clone(),
                        ip: *ip,
                        holders: [one.clone(), other.clone()],
                    });
                }
            }
        }
    }
    Ok(all)
}

/// The addresses of this host by its records, and those that its links have in the kernel alone.
fn collect_local_ip_owners_by_segment(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<OwnersBySegment> {
    let registry = ctx.registry()?;
    let mut netlink = ctx.open_host_netlink()?;
    let mut listed = registry.host_addresses()?;
    let names = records.iter().map(|record| &record.link);
    let names: BTreeSet<_> = names
        .chain(listed.iter().map(|one| &one.holder.link))
        .collect();
    let mut found: Vec<Link> = Vec::new();
    for name in names {
        found.extend(links::find(&mut netlink, name)?);
    }
    found
        .iter()
        .for_each(|link| ctx.records.link_names.insert_link(link));
    let mut all = OwnersBySegment::new();
    // `--no-probe` takes an address of the host on purpose, and `--no-register` any.
    let mut probed = BTreeSet::new();
    for record in records.iter().filter(|record| !record.is_unfinished()) {
        let Some(segment) = Segment::from_attachment(record).filter(|_| record.network.is_some())
        else {
            continue;
        };
        let segment = registry.canonical_segment(&segment);
        let here = all.entry(segment.clone()).or_default();
        for own in record.static_and_leased_addresses() {
            let holders = here.entry(own.ip()).or_default();
            holders.push(AddressRecord::new_owned_by(&record.owner));
            probed.extend((!record.leasing.unprobed).then(|| (segment.clone(), own.ip())));
        }
    }
    for held in links::list_addresses(&mut netlink)? {
        let link = found.iter().find(|link| link.index == held.link);
        let Some((link, Ok(name))) = link.map(|link| (link, link.name.parse())) else {
            continue;
        };
        let kind = if link.is_bridge() {
            HostLinkKind::Bridge
        } else {
            HostLinkKind::Port
        };
        let holder = HostLinkId::new(&ctx.host, kind, &name);
        let ip = held.ip.ip();
        let is_listed = listed
            .iter()
            .any(|one| one.ip == ip && one.holder.link == name);
        if !is_listed && probed.contains(&(holder.segment(), ip)) {
            listed.push(HostAddress { holder, ip });
        }
    }
    for one in listed {
        let here = all.entry(registry.canonical_segment(&one.holder.segment()));
        let holders = here.or_default().entry(one.ip).or_default();
        holders.push(one.to_address_record());
    }
    Ok(all)
}

/// Whether two entries stand for two users of an address. The first is this host's.
fn are_conflicting_owners(
    ctx: &Context,
    ip: IpAddr,
    one: &AddressRecord,
    other: &AddressRecord,
) -> Result<bool> {
    let registry = ctx.registry()?;
    let are_two = match (&one.holder, &other.holder) {
        (Some(near), Some(far)) => {
            near.host != far.host && registry.are_connected_by_tunnel(near, far)?
        }
        (None, Some(_)) => true,
        (Some(_), None) => other.owner.is_some() || other.is_engine_reservation(),
        (None, None) => false,
    };
    if !are_two {
        return Ok(false);
    }
    if let Some(holder) = other.holder.clone().filter(|link| link.host != ctx.host)
        && registry.find_or_free_stale_address(&HostAddress { holder, ip }, false)?
    {
        return Ok(false);
    }
    for owner in one.owner.iter().chain(&other.owner) {
        if conflicts::is_owner_gone(ctx, owner)? {
            return Ok(false);
        }
    }
    Ok(true)
}
