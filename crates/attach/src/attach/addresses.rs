//! Decides which IP addresses a new interface gets, and makes sure that nobody else has them.
//!
//! An address must be unique on the attach point's whole segment, and no single source can tell. So
//! the checks cover the store, where several *address spaces* (network names) can share a segment;
//! the host and the gateways; unknown machines, which a probe finds with ARP or neighbour
//! discovery; and the target's other links, whose subnets must not overlap the new one.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::compare::AttachRequestDiff;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, links};
use netpipe_host::address::probe_segment::require_probe_for_auto_address;
use netpipe_host::address::{
    self, AddressConflictQuery, AddressRequesterKind, ip_and_mac_in_use, neighbour_probe,
};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::pool;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::segment::{NamedNetworkSpecs, Segment};
use netpipe_spec::{
    AddressRange, AttachRequest, IPV6_MIN_MTU, IfName, LinkKind, NetworkName, NetworkSpec,
    check_assignable_address, check_gateway_in_subnet, has_onlink_route_to,
};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::ipam::network;

/// Returns the requested addresses that the attachment still lacks, after checking them for
/// conflicts on the segment and in the target.
///
/// `record` is the attachment without the new addresses, and `missing` says which of the requested
/// ones it lacks. `auto` keeps the addresses of `record.replaces` where it can.
pub fn choose_and_validate_ips(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    missing: &AttachRequestDiff,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    networks: &NamedNetworkSpecs,
) -> Result<Vec<IpNetwork>> {
    let network = record.network.as_ref();
    let address_spaces = address::list_segment_address_spaces(
        ctx,
        networks,
        Segment::from_attachment(record).as_ref(),
        network,
    )?;
    let reserved_ips = request.ips_allowed_even_if_reserved();
    // With `--no-register` nothing is recorded, so the rules of registered networks do not apply.
    let networks: &NamedNetworkSpecs = if request.no_register { &[] } else { networks };
    let ips_not_chosen_yet = &[];
    let requester = AddressRequesterKind::Attachment(&reserved_ips);
    let probe_segment = if missing.needs_auto_address || !missing.addresses.is_empty() {
        find_segment_for_address_probes(ctx, &mut open_target.host_netlink, request, attach_point)?
    } else {
        None
    };
    let query = AddressConflictQuery {
        networks,
        probe_segments: probe_segment.as_slice(),
        ..AddressConflictQuery::new(requester, ips_not_chosen_yet, &address_spaces)
    };

    let mut addresses = missing.addresses.clone();
    if missing.needs_auto_address
        && let Some(name) = network
    {
        let auto_addresses = choose_auto_ips(ctx, open_target, request, &query, name, record)?;
        addresses.extend(auto_addresses);
    }

    // An address that is kept from the replaced attachment would conflict with itself, so it is not
    // checked.
    let new_ips = list_ips_new_to_attachment(record, &addresses);
    check_ips_unused_and_queue_probes(ctx, open_target, request, attach_point, &query, &new_ips)?;

    // Skip the overlap check when the host itself first joins a network:
    // `host_target::check_subnets_against_host_routes` is stricter, and its hint suits the host.
    let is_host_joining = record.is_host_target() && record.addresses.is_empty();
    if !is_host_joining {
        check_no_overlap_with_other_links(open_target, request, &addresses)?;
    }
    Ok(addresses)
}

pub(super) fn find_segment_for_address_probes(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<Option<ProbeSegment>> {
    if request.no_probe {
        return Ok(None);
    }
    let vlan = request.port_vlan();
    neighbour_probe::find_probe_segment(
        ctx,
        netlink,
        request.nic_mode(),
        vlan.as_ref(),
        attach_point,
    )
}

/// Checks that nothing else on the segment uses `ips`, and queues probes for them.
fn check_ips_unused_and_queue_probes(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    attach_point: &AttachPoint,
    base_query: &AddressConflictQuery<'_>,
    ips: &[IpAddr],
) -> Result<()> {
    let netlink = &mut open_target.host_netlink;
    let mut query = AddressConflictQuery { ips, segment_link: None, ..*base_query };

    if !request.no_probe {
        query.segment_link = ip_and_mac_in_use::find_host_link_on_segment(request, attach_point);
    }

    address::reclaim_stale_ips_and_queue_probes(ctx, netlink, &query)?;
    Ok(())
}

fn check_no_overlap_with_other_links(
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    addresses: &[IpNetwork],
) -> Result<()> {
    // Without a requested name, all of the target's links count as other links.
    let name_of_no_link = || IfName::eth_numbered(u32::MAX);
    let ifname = request.ifname.clone().unwrap_or_else(name_of_no_link);
    for address in addresses {
        open_target.netns_state.reject_address_or_subnet_in_use(
            *address,
            &ifname,
            request.same_subnet,
        )?;
    }
    Ok(())
}

fn list_ips_new_to_attachment(record: &AttachmentRecord, addresses: &[IpNetwork]) -> Vec<IpAddr> {
    let previous_ips: Vec<IpAddr> = record
        .replaces
        .iter()
        .flat_map(|previous| previous.addresses_of_both_link_ends())
        .map(|address| address.ip())
        .collect();
    addresses.iter().map(|address| address.ip()).filter(|ip| !previous_ips.contains(ip)).collect()
}

/// Chooses the addresses for `auto` from the network `name`, in the order of its subnets.
fn choose_auto_ips(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    query: &AddressConflictQuery<'_>,
    name: &NetworkName,
    record: &AttachmentRecord,
) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let registered_network =
        query.networks.iter().find(|(network_name, _)| network_name == name).map(|(_, spec)| spec);
    let whole_network = pool_spec_for_request(registered_network, request)?;

    let KeptAddresses { kept, remaining_subnets } =
        select_reusable_previous_auto_ips(request, record, &whole_network);
    // If every subnet has kept its address, there is nothing to allocate. A network without any
    // subnets goes on to the allocation below, which reports the error.
    if remaining_subnets.is_empty() && !kept.is_empty() {
        return Ok(kept);
    }
    let remaining_network = NetworkSpec { subnets: remaining_subnets, ..whole_network };

    // The replaced attachment's addresses may be reused.
    let replaced_owner = record.replaces.as_ref().map(|_| &record.owner);
    // Also avoid the addresses recorded under the segment's other network names, and those in use
    // without a record.
    let mut other_spaces = query.address_spaces.to_vec();
    other_spaces.retain(|space| space != name);
    let mut used_ips = list_unregistered_ips_in_use(ctx, open_target, request, replaced_owner)?;
    used_ips.extend(query.segment_gateways().map(|(_, ip)| ip));
    let probe_segment = query.probe_segments.first();
    match probe_segment {
        Some(segment) => {
            let answers = ctx.probes.probed_ip_owners_on_segment(segment.id());
            used_ips.extend(answers.into_iter().filter_map(|(ip, owner)| owner.and(Some(ip))));
        }
        None => used_ips.extend(ctx.probes.addresses_in_use()),
    }

    let pool = pool::AddressPool {
        // A restored store may still lack the addresses of other hosts, which are usually low ones.
        from_top: ctx.records.is_awaiting_hosts_after_restore()?,
        name,
        sibling_spaces: &other_spaces,
        network: &remaining_network,
        used: &used_ips,
        reusing_owner: replaced_owner,
    };
    let lost_races = open_target.auto_address_retries;
    let choice = match probe_segment {
        Some(segment) => neighbour_probe::ahead::choose_and_lock_free_ip_per_subnet(
            ctx, segment, &pool, lost_races,
        ),
        None => pool.choose_one_free_ip_per_subnet(&registry, lost_races),
    };
    let allocated = match choice {
        Ok(allocated) => allocated,
        Err(error) if error.kind() == ErrorKind::Conflict => {
            // The pool is full. Record its networks, so that the caller can reclaim addresses
            // there.
            open_target.exhausted_networks = other_spaces;
            open_target.exhausted_networks.push(name.clone());
            let error = add_full_pool_hint(ctx, &open_target.exhausted_networks, error);
            return Err(registry.add_offline_host_del_hints_to_error(name, error));
        }
        Err(error) if error.kind() == ErrorKind::Usage && remaining_network.subnets.is_empty() => {
            return Err(add_missing_subnet_hint(open_target, request, name, error));
        }
        Err(error) => return Err(error),
    };

    if record.kind == LinkKind::Ovs
        && !request.no_probe
        && let Some(segment) = Segment::from_attachment(record)
    {
        let netlink = &mut open_target.host_netlink;
        require_probe_for_auto_address(ctx, netlink, &segment, &remaining_network)?;
    }

    let mut addresses = [kept, allocated].concat();
    addresses.sort_by_key(|address| find_subnet_index(&whole_network.subnets, address.ip()));
    Ok(addresses)
}

fn find_subnet_index(subnets: &[IpNetwork], ip: IpAddr) -> Option<usize> {
    subnets.iter().position(|subnet| subnet.contains(ip))
}

#[derive(Default)]
struct KeptAddresses {
    kept: Vec<IpNetwork>,
    remaining_subnets: Vec<IpNetwork>,
}

fn select_reusable_previous_auto_ips(
    request: &AttachRequest,
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> KeptAddresses {
    let mut result = KeptAddresses::default();
    for &subnet in &network.subnets {
        // The old address is kept if the attachment stays in its network and the address is still
        // usable there. The network may have changed since, so that the address is now its gateway,
        // or cannot be assigned under the subnet's prefix length.
        if let Some(previous) = &record.replaces
            && previous.network == record.network
            && let Some(ip) = find_previous_auto_ip(request, previous, subnet)
            && !network.gateways.contains(&ip)
            && let Ok(address) = IpNetwork::new(ip, subnet.prefix())
            && check_assignable_address(address).is_ok()
        {
            result.kept.push(address);
        } else {
            result.remaining_subnets.push(subnet);
        }
    }
    result
}

/// Returns the address in `subnet` that satisfies `auto` for an existing attachment, if it has one.
///
/// Skips reserved addresses and those that the request names, and prefers an allocated address to a
/// static one.
pub(super) fn find_previous_auto_ip(
    request: &AttachRequest,
    record: &AttachmentRecord,
    subnet: IpNetwork,
) -> Option<IpAddr> {
    if !record.auto {
        return None;
    }

    let requested_ips =
        Vec::from_iter(request.static_ips_of_both_ends().chain(request.all_gateways()));
    // `own_addresses` are the static addresses that were requested in addition to `auto`.
    let is_static = |ip: &IpAddr| {
        record.inherited.as_ref().is_some_and(|inherited| inherited.own_addresses.contains(ip))
    };

    let record_ips = record.addresses.iter().map(IpNetwork::ip);
    record_ips
        .filter(|ip| {
            subnet.contains(*ip) && !requested_ips.contains(ip) && !record.reserved.contains(ip)
        })
        // `false` sorts first, so an allocated address wins over a static one, and then the lowest.
        .min_by_key(|ip| (is_static(ip), *ip))
}

/// Returns the network that `auto` allocates from: the registered network, overridden by the
/// request's subnets and ranges, plus the request's exclusions.
pub(super) fn pool_spec_for_request(
    registered: Option<&NetworkSpec>,
    request: &AttachRequest,
) -> Result<NetworkSpec> {
    let mut network = registered.cloned().unwrap_or_default();
    if !request.subnets.is_empty() {
        let requested = NetworkSpec { subnets: request.subnets.clone(), ..NetworkSpec::default() };
        network.subnets = requested.validated()?.subnets;
        // The network's ranges were meant for its own subnets, so those outside the requested
        // subnets are dropped.
        let subnets = &network.subnets;
        let fits = |range: &AddressRange| subnets.iter().any(|subnet| subnet.contains(range.first));
        network.ranges.retain(fits);
    }

    if !request.ranges.is_empty() {
        network.ranges.clone_from(&request.ranges);
    }
    network.exclude.extend(&request.exclude);
    Ok(network)
}

/// All address spaces of a segment share the pool, so the hint lists each.
fn add_full_pool_hint(ctx: &Context, spaces: &[NetworkName], error: Error) -> Error {
    let has_addresses = |name: &&NetworkName| {
        let allocated = network::list_allocated_addresses(ctx, Some(name));
        allocated.is_ok_and(|allocated| !allocated.is_empty())
    };
    let commands: Vec<_> = spaces
        .iter()
        .filter(has_addresses)
        .map(|name| format!("`{}`", command!("netpipe ip list", name)))
        .collect();

    if commands.is_empty() {
        error
    } else {
        error.replace_hints(format!("see {}, or add a subnet", commands.join(" and ")))
    }
}

fn add_missing_subnet_hint(
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    name: &NetworkName,
    error: Error,
) -> Error {
    let Ok(Some(link)) = links::find(&mut open_target.host_netlink, &request.link.name) else {
        return error;
    };

    let host_addresses = links::list_addresses(&mut open_target.host_netlink).unwrap_or_default();
    let link_address = host_addresses
        .into_iter()
        .filter(|address| address.link == link.index)
        .find(|address| !address.link_scope && check_assignable_address(address.ip).is_ok());
    let Some(ip) = link_address.map(|address| address.ip) else {
        return error;
    };

    let subnet = format!("{}/{}", ip.network(), ip.prefix());
    error.replace_hints(format!(
        "pass --subnet {subnet}, or register it: {}",
        command!("netpipe network add", name, "--subnet", subnet)
    ))
}

/// Checks that each gateway is in a subnet of the link, and that the MTU is large enough for IPv6.
///
/// These checks need the allocated addresses and the bridge's MTU, so they cannot run when the
/// arguments are parsed. A gateway's subnet may also come from a DHCP lease.
pub fn check_gateways_and_mtu(record: &AttachmentRecord) -> Result<()> {
    for gateway in &record.gateways {
        check_gateway_is_reachable(record, *gateway)?;
    }

    if record.mtu < IPV6_MIN_MTU && record.addresses_of_both_link_ends().any(IpNetwork::is_ipv6) {
        return Err(Error::usage(format!(
            "IPv6 needs an MTU of at least 1280 (RFC 8200 section 5), and this is {}",
            record.mtu
        ))
        .with_hint("pass --mtu, or use a host link with a larger MTU"));
    }
    Ok(())
}

fn check_gateway_is_reachable(record: &AttachmentRecord, gateway: IpAddr) -> Result<()> {
    // With DHCP for the gateway's address family, the subnet is not known until the lease arrives.
    let lease_kinds = &record.leasing.requested_kinds;
    let is_leased = lease_kinds.iter().any(|kind| kind.is_v4() == gateway.is_ipv4());
    if is_leased || has_onlink_route_to(&record.routes, gateway) {
        return Ok(());
    }

    // One address whose subnet has the gateway is enough. Otherwise report why the first address of
    // that family does not fit.
    let mut first_error = None;
    for address in &record.addresses {
        if address.is_ipv4() != gateway.is_ipv4() {
            continue;
        }
        let Err(error) = check_gateway_in_subnet(*address, gateway) else {
            return Ok(());
        };
        first_error.get_or_insert(error);
    }

    Err(first_error.unwrap_or_else(|| {
        Error::usage(format!("gateway `{gateway}` is outside the subnets of this link"))
            .with_hint("specify an address of its subnet as well")
    }))
}

pub fn outside_subnet_warnings(
    network: Option<(&NetworkName, &NetworkSpec)>,
    addresses: &[IpNetwork],
) -> Vec<String> {
    let Some((name, spec)) = network.filter(|(_, spec)| !spec.subnets.is_empty()) else {
        return Vec::new();
    };

    let subnets = netpipe_spec::join_with_commas(&spec.subnets);
    addresses
        .iter()
        .filter(|ip| !spec.subnets.iter().any(|subnet| subnet.contains(ip.ip())))
        .map(|ip| format!("{ip} is outside the subnets of network `{name}`, which has {subnets}"))
        .collect()
}

/// Returns the addresses that `auto` must not allocate, even if the store lists them as free.
///
/// These are the addresses of the request, the target and the host, and the gateways.
fn list_unregistered_ips_in_use(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    replaced_owner: Option<&AttachmentId>,
) -> Result<Vec<IpAddr>> {
    let mut used = request.all_gateways();
    used.extend(request.static_ips_of_both_ends());
    if let (None, Some(ifname)) = (replaced_owner, &request.ifname) {
        // When adding addresses to an existing attachment, avoid its gateways too.
        let existing = ctx
            .registry()?
            .attachment(&ctx.attachment_id(&open_target.resolved_target.target, ifname))?;
        used.extend(existing.into_iter().flat_map(|record| record.gateways));
    }

    // The link that is being replaced is about to give up its addresses, so they do not count as
    // used.
    let replaced_link = replaced_owner
        .and_then(|owner| open_target.netns_state.link(&owner.ifname))
        .map(|link| link.index);
    let addresses_on_other_links = open_target
        .netns_state
        .addresses
        .iter()
        .filter(|address| Some(address.link) != replaced_link);
    used.extend(addresses_on_other_links.map(|address| address.ip.ip()));

    // A routed network is separate from the host's other networks, so the host's addresses in those
    // cannot conflict there.
    if request.link.kind != Some(LinkKind::Routed) {
        used.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut open_target.host_netlink,
        )?);
    }
    Ok(used)
}
