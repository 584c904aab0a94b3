//! An attachment's addresses: the static ones, and those that `auto` allocates.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::compare::AttachRequestDiff;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, links};
use netpipe_host::address::{
    self, AddressConflictQuery, AddressRequesterKind, ip_and_mac_in_use, neighbour_probe,
};
use netpipe_host::ipam_warning;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::pool;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::segment::{NamedNetworkSpecs, Segment};
use netpipe_spec::{
    AddressRange, AttachRequest, IPV6_MIN_MTU, IfName, LinkKind, NetworkName, NetworkSpec,
    check_assignable_address, check_gateway_in_subnet, has_onlink_route_to,
};
use netpipe_tenants::ipam::network;

/// The checks that need the allocated addresses and the bridge's MTU: each gateway is in a subnet,
/// and the MTU suffices for IPv6. A gateway's subnet may also come from a lease.
pub fn check_gateways_and_mtu(record: &AttachmentRecord) -> Result<()> {
    for gateway in &record.gateways {
        let all = record.addresses.iter();
        let of_family = all.filter(|ip| ip.is_ipv4() == gateway.is_ipv4());
        let reasons: Vec<_> = of_family
            .map(|ip| check_gateway_in_subnet(*ip, *gateway))
            .collect();
        let mut leases = record.leasing.asks.iter();
        let is_leased = leases.any(|kind| kind.is_v4() == gateway.is_ipv4());
        if is_leased
            || has_onlink_route_to(&record.routes, *gateway)
            || reasons.iter().any(Result::is_ok)
        {
            continue;
        }
        let outside = || {
            Error::usage(format!("gateway `{gateway}` is in no subnet of this link"))
                .with_hint("specify an address of its subnet as well")
        };
        let mut reasons = reasons.into_iter().filter_map(Result::err);
        return Err(reasons.next().unwrap_or_else(outside));
    }
    if record.mtu < IPV6_MIN_MTU && record.all_addresses().any(IpNetwork::is_ipv6) {
        return Err(Error::usage(format!(
            "IPv6 needs an MTU of at least 1280 (RFC 8200 section 5), and this is {}",
            record.mtu
        ))
        .with_hint("pass --mtu, or use a host link with a larger MTU"));
    }
    Ok(())
}

/// The requested addresses that are still missing, admitted and checked against the target's. `auto`
/// ones come from the network's pool. `record` is the attachment without the new addresses.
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
    let spaces = address::list_segment_address_spaces(
        ctx,
        networks,
        Segment::from_attachment(record).as_ref(),
        network,
    )?;
    let reserved = request.requested_reserved_ips();
    let wanted = AddressConflictQuery {
        // Without a record, no network has a say.
        networks: if request.no_register { &[] } else { networks },
        ..AddressConflictQuery::new(AddressRequesterKind::Attachment(&reserved), &[], &spaces)
    };
    let mut addresses = missing.addresses.clone();
    if let Some(name) = network.filter(|_| missing.auto) {
        let is_unprobed = record.kind == LinkKind::Ovs
            || record.vlan.is_some()
                && ip_and_mac_in_use::find_host_link_on_segment(request, attach_point).is_none();
        let unprobed = Segment::from_attachment(record).filter(|_| is_unprobed);
        addresses.extend(choose_auto_ips_from_pool(
            ctx,
            open_target,
            request,
            &wanted,
            name,
            record,
            unprobed,
        )?);
    }
    let replaced = record
        .replaces
        .iter()
        .flat_map(|before| before.all_addresses());
    let had: Vec<IpAddr> = replaced.map(|ip| ip.ip()).collect();
    let ips = addresses.iter().map(|address| address.ip());
    let ips: Vec<IpAddr> = ips.filter(|ip| !had.contains(ip)).collect();
    let asked_by = if request.no_probe || ips.is_empty() {
        None
    } else {
        let vlan = request.port_vlan();
        neighbour_probe::find_probe_link(
            ctx,
            &mut open_target.host,
            request.nic_mode(),
            vlan.as_ref(),
            attach_point,
        )?
    };
    let wanted = AddressConflictQuery {
        ips: &ips,
        near: ip_and_mac_in_use::find_host_link_on_segment(request, attach_point)
            .filter(|_| !request.no_probe),
        asked_by: asked_by.map_or(&[], |(link, _)| std::slice::from_ref(link)),
        ..wanted
    };
    address::reclaim_check_and_queue_probes(ctx, &mut open_target.host, &wanted)?;
    // A new member has a stricter check of its own, whose hint fits the host.
    if record.is_host_target() && record.addresses.is_empty() {
        return Ok(addresses);
    }
    let new = || IfName::eth_numbered(u32::MAX);
    let dev = request.ifname.clone().unwrap_or_else(new);
    for address in &addresses {
        open_target
            .inside
            .check_address_free(*address, &dev, request.same_subnet)?;
    }
    Ok(addresses)
}

fn choose_auto_ips_from_pool(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    query: &AddressConflictQuery<'_>,
    name: &NetworkName,
    record: &AttachmentRecord,
    unprobed: Option<Segment>,
) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let spec = query.networks.iter().find(|(known, _)| known == name);
    let mut network = pool_spec_for_request(spec.map(|(_, spec)| spec), request)?;
    let subnets = network.subnets.clone();
    let kept = take_previous_auto_ips(request, record, &mut network);
    if network.subnets.is_empty() && !kept.is_empty() {
        return Ok(kept);
    }

    // The replaced attachment's addresses may be reused.
    let own = record.replaces.as_ref().map(|_| &record.owner);
    let mut beside = query.spaces.to_vec();
    beside.retain(|space| space != name);
    let mut used = list_unregistered_ips_in_use(ctx, open_target, request, own)?;
    used.extend(query.segment_gateways().map(|(_, ip)| ip));
    let pool = pool::AddressPool {
        from_top: ctx.records.is_awaiting_hosts_after_restore()?,
        name,
        beside: &beside,
        network: &network,
        used: &used,
        own,
    };
    let chosen = pool
        .find_free_addresses(&registry, open_target.lost)
        .map(|new| {
            let mut all = [kept, new].concat();
            all.sort_by_key(|own| subnets.iter().position(|it| it.contains(own.ip())));
            all
        });
    if let Some(segment) = unprobed.filter(|_| chosen.is_ok()) {
        ipam_warning::warn_if_tunnel_peers_may_reuse_ip(ctx, &segment, &network);
    }
    chosen.map_err(|error| match error.kind() {
        ErrorKind::Conflict => {
            open_target.full = beside;
            open_target.full.push(name.clone());
            registry.add_offline_host_hints(name, add_full_pool_hint(ctx, &open_target.full, error))
        }
        ErrorKind::Usage if network.subnets.is_empty() => {
            add_missing_subnet_hint(open_target, request, name, error)
        }
        _ => error,
    })
}

/// The addresses that `auto` takes over from the record's predecessor. Their subnets are removed from the pool.
fn take_previous_auto_ips(
    request: &AttachRequest,
    record: &AttachmentRecord,
    pool: &mut NetworkSpec,
) -> Vec<IpNetwork> {
    let before = record
        .replaces
        .as_deref()
        .filter(|before| before.network == record.network);
    let mut kept = Vec::new();
    pool.subnets.retain(|subnet| {
        let address = before
            .and_then(|before| find_previous_auto_ip(request, before, *subnet))
            .filter(|ip| !pool.gateways.contains(ip))
            .and_then(|ip| IpNetwork::new(ip, subnet.prefix()).ok())
            .filter(|address| check_assignable_address(*address).is_ok());
        kept.extend(address);
        address.is_none()
    });
    kept
}

/// The address of an attachment that stands for `auto` in a subnet.
pub(super) fn find_previous_auto_ip(
    request: &AttachRequest,
    record: &AttachmentRecord,
    subnet: IpNetwork,
) -> Option<IpAddr> {
    if !record.auto {
        return None;
    }
    let given = Vec::from_iter(
        request
            .static_ips_of_both_ends()
            .chain(request.all_gateways()),
    );
    let is_static = |ip: &IpAddr| {
        record
            .inherited
            .as_ref()
            .is_some_and(|it| it.own_addresses.contains(ip))
    };
    let own = record.addresses.iter().map(IpNetwork::ip);
    own.filter(|ip| subnet.contains(*ip) && !given.contains(ip) && !record.reserved.contains(ip))
        .min_by_key(|ip| (is_static(ip), *ip))
}

/// The network that `auto` chooses from: the registered one, with the request's subnets and ranges.
pub(super) fn pool_spec_for_request(
    registered: Option<&NetworkSpec>,
    request: &AttachRequest,
) -> Result<NetworkSpec> {
    let mut network = registered.cloned().unwrap_or_default();
    if !request.subnets.is_empty() {
        let given = NetworkSpec {
            subnets: request.subnets.clone(),
            ..NetworkSpec::default()
        };
        network.subnets = given.validated()?.subnets;
        let subnets = &network.subnets;
        let fits = |range: &AddressRange| subnets.iter().any(|net| net.contains(range.first));
        network.ranges.retain(fits);
    }
    if !request.ranges.is_empty() {
        network.ranges.clone_from(&request.ranges);
    }
    network.exclude.extend(&request.exclude);
    Ok(network)
}

/// Adds a hint to list the address spaces that fill the pool, since those of one segment share it.
fn add_full_pool_hint(ctx: &Context, spaces: &[NetworkName], error: Error) -> Error {
    let holds = |name: &&NetworkName| {
        let taken = network::list_allocated_addresses(ctx, Some(name));
        taken.is_ok_and(|taken| !taken.is_empty())
    };
    let lists = spaces.iter().filter(holds);
    let lists: Vec<_> = lists
        .map(|name| format!("`netpipe ip list {name}`"))
        .collect();
    if lists.is_empty() {
        error
    } else {
        error.replace_hints(format!("see {}, or add a subnet", lists.join(" and ")))
    }
}

/// For a network without subnets, suggests the subnet of its link.
fn add_missing_subnet_hint(
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    name: &NetworkName,
    error: Error,
) -> Error {
    let Ok(Some(link)) = links::find(&mut open_target.host, &request.link.name) else {
        return error;
    };
    let held = links::list_addresses(&mut open_target.host).unwrap_or_default();
    let mut own = held.into_iter().filter(|held| held.link == link.index);
    let subnet = own.find(|held| !held.link_scope && check_assignable_address(held.ip).is_ok());
    let Some(ip) = subnet.map(|held| held.ip) else {
        return error;
    };
    let subnet = format!("{}/{}", ip.network(), ip.prefix());
    error.replace_hints(format!(
        "pass --subnet {subnet}, or register it: netpipe network add {name} --subnet {subnet}"
    ))
}

/// A warning about addresses outside all subnets of their network.
pub fn outside_subnet_warnings(
    network: Option<(&NetworkName, &NetworkSpec)>,
    addresses: &[IpNetwork],
) -> Vec<String> {
    let Some((name, spec)) = network.filter(|(_, spec)| !spec.subnets.is_empty()) else {
        return Vec::new();
    };
    let is_in = |ip: &IpNetwork| spec.subnets.iter().any(|subnet| subnet.contains(ip.ip()));
    let subnets = netpipe_spec::join_with_commas(&spec.subnets);
    let outside = addresses.iter().filter(|ip| !is_in(ip));
    let warn = |ip| format!("{ip} is in no subnet of network `{name}`, which has {subnets}");
    outside.map(warn).collect()
}

/// The addresses that are in use although no address space records them.
fn list_unregistered_ips_in_use(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    own: Option<&AttachmentId>,
) -> Result<Vec<IpAddr>> {
    let mut used = request.all_gateways();
    used.extend(request.static_ips_of_both_ends());
    if let (None, Some(ifname)) = (own, &request.ifname) {
        // An attachment that gains addresses keeps its gateways.
        let known = ctx
            .registry()?
            .attachment(&ctx.attachment_id(&open_target.place.target, ifname))?;
        used.extend(known.into_iter().flat_map(|record| record.gateways));
    }
    let own_link = own
        .and_then(|owner| open_target.inside.link(&owner.ifname))
        .map(|link| link.index);
    let elsewhere = open_target
        .inside
        .addresses
        .iter()
        .filter(|held| Some(held.link) != own_link);
    used.extend(elsewhere.map(|held| held.ip.ip()));
    // The host is not on a routed network.
    if request.link.kind != Some(LinkKind::Routed) {
        used.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut open_target.host,
        )?);
    }
    used.extend(ctx.probes.addresses_in_use());
    Ok(used)
}
