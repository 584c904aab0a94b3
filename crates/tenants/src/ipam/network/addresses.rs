//! The operations behind `netpipe ip`: checking that a network's addresses are free, and reserving,
//! releasing and listing them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::find;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_host::address::{self, AddressConflictQuery, AddressRequesterKind};
use netpipe_registry::record::AddressRecord;
use netpipe_registry::segment::Segment;
use netpipe_registry::{AddressConflict, Registry};
use netpipe_spec::{NetworkName, NetworkSpec};

/// Checks that `ips` are free in a network according to the records, after freeing those whose
/// recorded owner no longer exists. Does not probe the link.
pub fn reclaim_and_require_ips_free(
    ctx: &Context,
    name: &NetworkName,
    spec: Option<&NetworkSpec>,
    requester: AddressRequesterKind<'_>,
    ips: &[IpAddr],
) -> Result<()> {
    cache_link_altnames(ctx, name, spec)?;
    let segment = Segment::layer2_segment_of_network(name, spec);
    // A network without a layer 2 segment is routed, and shares its addresses with no other
    // network.
    let networks = match segment {
        Some(_) => ctx.registry()?.list_decodable_networks()?,
        None => Vec::new(),
    };

    let spaces =
        address::list_segment_address_spaces(ctx, &networks, segment.as_ref(), Some(name))?;
    let query = AddressConflictQuery::new(requester, ips, &spaces);
    address::reclaim_stale_ips_and_queue_probes(ctx, &mut ctx.open_host_netlink()?, &query)
}

/// Loads the alternative names of a network's link into the context's cache, because the network's
/// addresses may be recorded under any of those names.
pub fn cache_link_altnames(
    ctx: &Context,
    name: &NetworkName,
    spec: Option<&NetworkSpec>,
) -> Result<()> {
    // A network without a recorded bridge may be named after its link.
    let link = match spec.and_then(|spec| spec.host_link().cloned()) {
        Some(bridge) => Some(bridge),
        None => name.as_str().parse().ok(),
    };
    if let Some(link) = link {
        // Looking up the canonical name fills the cache.
        ctx.canonical_link_name(&link)?;
    }
    Ok(())
}

pub fn ip_with_prefix_len_of_its_subnet(
    spec: &NetworkSpec,
    name: &NetworkName,
    ip: IpAddr,
) -> Result<IpNetwork> {
    spec.subnets
        .iter()
        .find(|subnet| subnet.contains(ip))
        .and_then(|subnet| IpNetwork::new(ip, subnet.prefix()).ok())
        .ok_or_else(|| {
            Error::usage(format!("{ip} is outside the subnets of network `{name}`"))
                .with_hint(format!("see `{}`", command!("netpipe network show", name)))
        })
}

/// Reserves an address, so that no attachment gets it automatically.
pub fn reserve_address(
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
    note: Option<&str>,
) -> Result<()> {
    let spec = find(ctx, name)?;
    // For a registered network, this call just checks that `ip` is in one of its subnets.
    if let Some(spec) = &spec {
        ip_with_prefix_len_of_its_subnet(spec, name, ip)?;
    }

    reclaim_and_require_ips_free(
        ctx,
        name,
        spec.as_ref(),
        AddressRequesterKind::Reservation,
        &[ip],
    )?;
    write_address_reservation(ctx, name, ip, note)
}

/// Writes the reservation of an address that has passed validation. Fails with a conflict if
/// another process has taken the address since.
pub(in crate::ipam) fn write_address_reservation(
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
    note: Option<&str>,
) -> Result<()> {
    let registry = ctx.registry()?;
    if registry.reserve_address_if_free(name, ip, note)? {
        return Ok(());
    }

    // If the address is free again by now, its former owner is unknown, so report it as a
    // reservation.
    let assume_reservation = || (name.clone(), AddressRecord::new_reservation(None));
    let (network, existing) =
        registry.find_ip_owner_on_segment(name, ip)?.unwrap_or_else(assume_reservation);
    Err(AddressConflict { network, ip, existing, host: ctx.host.clone() }.into())
}

/// Ends an address's reservation, and returns whether it was reserved.
///
/// A reserved address that an attachment uses is only freed with that attachment. Fails if the
/// address is not a reservation, but belongs to an attachment, a service or a link of the host.
pub fn release_reserved_address(ctx: &Context, name: &NetworkName, ip: IpAddr) -> Result<bool> {
    let registry = ctx.registry()?;
    // The inner error says that the address belongs to an attachment or a service.
    let outcome = registry.free_reservation(name, ip)?;
    let was_reserved = outcome.map_err(Error::from)?;
    if was_reserved {
        return Ok(true);
    }
    // No reservation was ended. That is an error if a link of the host has the address.
    match registry.find_ip_owner_on_segment(name, ip)? {
        Some((space, address_record)) if address_record.host_link.is_some() => {
            Err(registry.build_address_conflict(address_record, &space, ip).into())
        }
        _ => Ok(false),
    }
}

/// Lists the allocated addresses of one network, or of all networks.
///
/// The host's own address on a link is listed under the network on that link whose subnet contains
/// the address. If there is no such network, it is listed under the link's name.
pub fn list_allocated_addresses(
    ctx: &Context,
    name: Option<&NetworkName>,
) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
    let registry = ctx.registry()?;
    let networks = registry.list_decodable_networks()?;
    let mut used = registry.used_addresses(name)?;
    // The host's own addresses are recorded in a separate address space, so read that too.
    if let Some(name) = name
        && let Some(space) = find_registry_name_for_host_link_ips(&registry, &networks, name)
    {
        used.extend(registry.used_addresses(Some(&space))?);
    }

    let mut allocated = Vec::with_capacity(used.len());
    for (space, ip, address_record) in used {
        for owner_record in address_record.into_owners() {
            if let Some(host_link) = &owner_record.host_link {
                let network =
                    choose_network_for_host_ip(&registry, &networks, &host_link.segment(), ip);
                if name.is_none_or(|name| *name == network) {
                    allocated.push((network, ip, owner_record));
                }
            } else if owner_record.actual_network.is_none() {
                // Skip a record with an `actual_network`. It is only an extra copy of the address's
                // record in that network.
                allocated.push((space.clone(), ip, owner_record));
            }
        }
    }

    allocated.sort_by(|(a_name, a_ip, _), (b_name, b_ip, _)| (a_name, a_ip).cmp(&(b_name, b_ip)));
    Ok(allocated)
}

/// Returns the name under which the registry records the host's own addresses on the link of
/// network `name`. Returns `None` if the network has no link, or is in a VLAN.
fn find_registry_name_for_host_link_ips(
    registry: &Registry<'_>,
    networks: &[(NetworkName, NetworkSpec)],
    name: &NetworkName,
) -> Option<NetworkName> {
    let registered = networks.iter().find(|(other, _)| other == name);
    let segment = Segment::layer2_segment_of_network(name, registered.map(|(_, spec)| spec))?;
    let Segment { link, vlan } = registry.canonical_segment(&segment);
    vlan.is_none().then(|| NetworkName::address_space_name_for_host_ips(&link))
}

fn choose_network_for_host_ip(
    registry: &Registry<'_>,
    networks: &[(NetworkName, NetworkSpec)],
    segment: &Segment,
    ip: IpAddr,
) -> NetworkName {
    let spaces = registry.segment_address_spaces(segment, networks);
    for (name, spec) in networks {
        if spaces.contains(name) && spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
            return name.clone();
        }
    }
    segment.default_address_space()
}
