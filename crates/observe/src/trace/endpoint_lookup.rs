//! Works out what the two arguments of `netpipe trace FROM TO` refer to.
//!
//! The source must be on this host. Tenants can each have a container `db` and can use the same
//! addresses, so the destination is looked up from the point of view of the source, `from`. A name
//! can lead to several destinations, such as the replicas of a Compose service.

use std::net::IpAddr;

use super::TraceEndpointArg;
use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::isolation::attachment_has_address;
use super::name_lookup::{self, ResolvedAttachmentAddress};
use crate::tunnels::compare::attachments_likely_share_network;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, find_similar_name, join_with_commas};
use netpipe_sys::firewall::IpFamily;

/// One address to trace to. With neither `netns` nor `remote_attachment`, just the address is
/// known, as for a server on the internet.
pub(super) struct TraceDestination {
    pub name: String,
    pub address: IpAddr,
    /// The destination's namespace, if it is on this host.
    pub netns: Option<TraceEndpointNetns>,
    /// The destination's attachment, if it is on another host.
    pub remote_attachment: Option<AttachmentRecord>,
}

/// Opens the namespace in which the trace starts. An address is accepted if it belongs to exactly
/// one container on this host, or else to the host itself.
pub(super) fn resolve_and_open_source_netns(
    topology: &HostTopology<'_>,
    endpoint: &TraceEndpointArg,
) -> Result<TraceEndpointNetns> {
    let ctx = topology.ctx;
    let ip = match endpoint {
        TraceEndpointArg::Host => return TraceEndpointNetns::open_host_netns_as_endpoint(ctx),
        TraceEndpointArg::Target(target) => return open_source_netns_by_name(ctx, target),
        TraceEndpointArg::Address(ip) => *ip,
    };

    let mut targets: Vec<Target> = find_attachments_with_address(ctx, ip)?
        .into_iter()
        .map(|record| record.owner)
        .filter(|owner| owner.host == ctx.host)
        .map(|owner| owner.target)
        .collect();
    // A container may have the address on several of its attachments.
    targets.dedup();
    match &targets[..] {
        [target] => TraceEndpointNetns::open_target(ctx, target),
        [] if topology.host.link_by_address(ip).is_some() => {
            TraceEndpointNetns::open_host_netns_as_endpoint(ctx)
        }
        [] => Err(Error::usage(format!("{ip} is not an address of this host or its containers"))
            .with_hint("trace from a container, or from `host`")),
        several => Err(Error::usage(format!(
            "{ip} is the address of several targets: {}",
            join_with_commas(several)
        ))
        .with_hint("specify one by name")),
    }
}

fn open_source_netns_by_name(ctx: &Context, target: &Target) -> Result<TraceEndpointNetns> {
    let error = match TraceEndpointNetns::open_target(ctx, target) {
        Ok(source) => return Ok(source),
        Err(error) => error,
    };

    // The replicas of a service have the same access lists, so any local replica will do.
    let replica = ctx.resolve_any_local_replica(target)?;
    // If no local container has the name, it may be this host's own name.
    let is_this_hosts_name = replica.to_stored_text() == ctx.host;
    if is_this_hosts_name && is_not_found_or_engine_unreachable(ctx, &error) {
        TraceEndpointNetns::open_host_netns_as_endpoint(ctx)
    } else {
        TraceEndpointNetns::open_target(ctx, &replica)
    }
}

/// Returns whether to keep searching for a name after its lookup on this host failed with `error`:
/// either no local target has the name, or there is no container engine to ask.
fn is_not_found_or_engine_unreachable(ctx: &Context, error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || ctx.connect_engine().is_err()
}

pub(super) fn resolve_destinations(
    topology: &HostTopology<'_>,
    to: &TraceEndpointArg,
    from: &TraceEndpointNetns,
) -> Result<Vec<TraceDestination>> {
    match to {
        TraceEndpointArg::Address(ip) => Ok(vec![destination_for_address(topology, *ip, from)?]),
        TraceEndpointArg::Host => Ok(vec![pick_nearest_endpoint_address(
            topology,
            TraceEndpointNetns::open_host_netns_as_endpoint(topology.ctx)?,
            from,
        )?]),
        TraceEndpointArg::Target(target) => resolve_name_to_destinations(topology, target, from),
    }
}

/// Finds the owner of `ip` that the source would reach: a container on any host, or this host.
/// Without an owner, the destination has only the address.
pub(super) fn destination_for_address(
    topology: &HostTopology<'_>,
    ip: IpAddr,
    from: &TraceEndpointNetns,
) -> Result<TraceDestination> {
    let ctx = topology.ctx;
    let mut candidates = find_attachments_with_address(ctx, ip)?;
    // Ignore containers that have the same address in another tenant.
    candidates.retain(|record| topology.is_in_same_address_space(from, record, ip));
    let owner_record = pick_attachment_nearest_source(topology, from, candidates);
    let source_tenant = topology.tenant_on_route_to(from, ip);
    let is_tenant_address = source_tenant.is_some_and(|source_tenant| {
        topology.managed_networks.find_by_address(source_tenant, ip).is_some()
    });
    let is_remote = |record: &AttachmentRecord| record.owner.host != ctx.host;

    let local_endpoint = if let Some(record) = &owner_record
        && !is_remote(record)
    {
        TraceEndpointNetns::open_target(ctx, &record.target_for_netns_lookup()).ok()
    } else if is_tenant_address {
        // Within the source's tenant, the address cannot be this host's.
        None
    } else {
        let host = TraceEndpointNetns::open_host_netns_as_endpoint(ctx)?;
        host.link_by_address(ip).is_some().then_some(host)
    };

    Ok(TraceDestination {
        name: local_endpoint
            .as_ref()
            .map_or_else(|| ip.to_string(), |local_endpoint| local_endpoint.name.clone()),
        address: ip,
        remote_attachment: owner_record
            .filter(|record| is_remote(record) && local_endpoint.is_none()),
        netns: local_endpoint,
    })
}

/// Resolves a name to destinations. The first of these that knows the name decides:
///
/// - The DNS of the source's tenant. It comes first, because a local container of that name may
///   belong to another tenant.
/// - A target on this host.
/// - A target on another host, a DNS name outside tenants, an alias, or external DNS
///   (`resolve_as_remote_target_or_dns_name`).
/// - A stopped container, which is reported as an error.
/// - This host's own name.
fn resolve_name_to_destinations(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Vec<TraceDestination>> {
    let ctx = topology.ctx;
    if let Some(destinations) = resolve_in_tenant_dns(topology, target, from)? {
        return Ok(destinations);
    }

    // A failed local lookup is kept, as the error to report if nothing else has the name.
    let not_found_error = match TraceEndpointNetns::open_target(ctx, target) {
        Ok(endpoint) => {
            return Ok(vec![pick_nearest_endpoint_address(topology, endpoint, from)?]);
        }
        Err(error) if is_not_found_or_engine_unreachable(ctx, &error) => error,
        Err(error) => return Err(error),
    };
    if let Some(destinations) = resolve_as_remote_target_or_dns_name(topology, target, from)? {
        return Ok(destinations);
    }

    if let Some(stopped_error) =
        name_lookup::error_if_name_is_stopped_container(topology, target, from)
    {
        return Err(stopped_error);
    }
    if target.to_string() == ctx.host {
        return resolve_destinations(topology, &TraceEndpointArg::Host, from);
    }
    if let Some(error) = misspelled_service_error(topology, target, from) {
        return Err(error);
    }
    if ctx.records.is_shared() {
        return Err(not_found_error
            .with_hint("no other host has it running either: see `netpipe ls --all-hosts`"));
    }
    Err(not_found_error)
}

/// Returns the error for an unknown name that resembles that of a service in the source's tenants.
fn misspelled_service_error(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Option<Error> {
    let Target::Container(name) = target else {
        return None;
    };
    let services = topology.services.all.iter().filter(|service| {
        let mut attachments = topology.attachments_of(from);
        attachments.any(|record| record.tenant.as_ref() == Some(&service.tenant))
    });
    let similar = find_similar_name(name, services.map(|service| service.name.as_str()))?;

    let error = Error::not_found(format!("no such container or service: {target}"));
    (similar != name).then(|| error.with_hint(format!("did you mean the service `{similar}`?")))
}

/// Resolves a container's name in the DNS of the source's tenants. Returns `None` if they do not know
/// the name, and fails if it is that of a stopped container.
fn resolve_in_tenant_dns(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<Vec<TraceDestination>>> {
    if !matches!(target, Target::Container(_)) {
        return Ok(None);
    }
    let answers = name_lookup::resolve_in_tenants_of_source(topology, &target.to_string(), from)?;
    if !answers.is_empty() {
        return addresses_to_destinations(topology.ctx, answers).map(Some);
    }

    let is_in_tenant = topology.attachments_of(from).any(|record| record.tenant.is_some());
    // The source's own `db` may be stopped. Saying so is better than going on to find a running
    // `db` of another tenant.
    if is_in_tenant
        && let Some(stopped_error) =
            name_lookup::error_if_name_is_stopped_container(topology, target, from)
    {
        return Err(stopped_error);
    }
    Ok(None)
}

/// Resolves a name that no local target has: as a target of another host, a DNS name in a network
/// without a tenant, an alias, or an external DNS name. Returns `None` if it is none of these.
fn resolve_as_remote_target_or_dns_name(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<Vec<TraceDestination>>> {
    if let Some(destination) = find_remote_destination(topology, target, from)? {
        return Ok(Some(vec![destination]));
    }

    let name = target.to_string();
    let mut answers = name_lookup::resolve_in_tenantless_networks(topology, &name, from)?;
    if answers.is_empty() {
        answers = resolve_alias(topology, target, from)?;
    }
    if !answers.is_empty() {
        return addresses_to_destinations(topology.ctx, answers).map(Some);
    }

    let mut destinations = Vec::new();
    for ip in name_lookup::resolve_external_name(topology, &name, from) {
        destinations.push(destination_for_address(topology, ip, from)?);
    }
    Ok((!destinations.is_empty()).then_some(destinations))
}

/// Returns the first address of each attachment that has the alias, and that the source can address.
fn resolve_alias(
    topology: &HostTopology<'_>,
    alias: &Target,
    from: &TraceEndpointNetns,
) -> Result<Vec<ResolvedAttachmentAddress>> {
    let mut answers = Vec::new();
    for record in topology.ctx.find_attachments_by_alias(alias)? {
        let first_ip = record.static_and_leased_addresses().first().map(|address| address.ip());
        if let Some(ip) = first_ip
            && topology.is_in_same_address_space(from, &record, ip)
        {
            answers.push((ip, record));
        }
    }
    Ok(answers)
}

/// Converts resolved addresses to destinations. A stopped local replica that still has its DNS name
/// becomes a destination whose trace fails. If all replicas are local and have stopped, returns the
/// error of the first replica.
fn addresses_to_destinations(
    ctx: &Context,
    answers: Vec<ResolvedAttachmentAddress>,
) -> Result<Vec<TraceDestination>> {
    let mut destinations = Vec::new();
    let mut errors = Vec::new();
    for (address, record) in answers {
        let is_local = record.owner.host == ctx.host;
        let mut netns = None;
        if is_local {
            match TraceEndpointNetns::open_target(ctx, &record.target_for_netns_lookup()) {
                Ok(opened) => netns = Some(opened),
                Err(error) => errors.push(error),
            }
        }
        destinations.push(TraceDestination {
            name: record.target_for_netns_lookup().to_string(),
            address,
            netns,
            remote_attachment: (!is_local).then_some(record),
        });
    }

    // Each local replica that could not be opened has added one error.
    let all_stopped = errors.len() == destinations.len();
    match errors.into_iter().next() {
        Some(error) if all_stopped => Err(error),
        _ => Ok(destinations),
    }
}

fn find_attachments_with_address(ctx: &Context, ip: IpAddr) -> Result<Vec<AttachmentRecord>> {
    let records = ctx.registry()?.read_all_hosts_records()?.attachments.records;
    let mut attachments = Vec::new();
    for record in records {
        // The other end of a veth pair has no record of its own.
        attachments.extend(record.attachment_seen_from_veth_peer());
        attachments.push(record);
    }
    attachments.retain(|record| attachment_has_address(record, ip));
    Ok(attachments)
}

/// Picks the attachment with the smallest `AttachmentDistance`.
fn pick_attachment_nearest_source(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    candidates: Vec<AttachmentRecord>,
) -> Option<AttachmentRecord> {
    candidates
        .into_iter()
        .min_by_key(|record| rank_attachment_closeness_to_source(topology, from, record))
}

/// Ranks attachments as destinations of a trace. The smallest value is the best: each `true` counts
/// against the attachment, and earlier fields count more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AttachmentDistance {
    /// The source is not in the attachment's network, nor is it the host with a route to its link.
    is_in_other_network: bool,
    /// The attachment probably shares no link with the source.
    is_on_other_link: bool,
    is_on_other_host: bool,
}

fn rank_attachment_closeness_to_source(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    record: &AttachmentRecord,
) -> AttachmentDistance {
    let shares_network = topology.attachments_of(from).any(|source_record| {
        source_record.network.is_some() && source_record.network == record.network
    });
    // The host has no attachment to most networks, so its routes show which link it would use.
    let is_routed_via_link = |ip: IpAddr| {
        let egress = from.look_up_route(ip, None, topology);
        egress.is_ok_and(|egress| egress.link.name == record.link.as_str())
    };
    let is_routed_from_host = from.is_host
        && record
            .static_and_leased_addresses()
            .iter()
            .any(|address| is_routed_via_link(address.ip()));
    let likely_shares_link = topology
        .attachments_of(from)
        .any(|source_record| attachments_likely_share_network(source_record, record));

    AttachmentDistance {
        is_in_other_network: !shares_network && !is_routed_from_host,
        is_on_other_link: !likely_shares_link,
        is_on_other_host: record.owner.host != topology.ctx.host,
    }
}

/// Picks the address of `endpoint` that `from` reaches most directly. Among equally direct addresses,
/// those that netpipe assigned are preferred, because an address in an engine's own network is
/// rarely the one with the fault.
fn pick_nearest_endpoint_address(
    topology: &HostTopology<'_>,
    endpoint: TraceEndpointNetns,
    from: &TraceEndpointNetns,
) -> Result<TraceDestination> {
    let mut candidates: Vec<IpAddr> = Vec::new();
    if !endpoint.is_host {
        // Take the addresses from the records too, because the kernel may have lost an address.
        let records = topology.ctx.registry()?.attachments_of_target(&endpoint.name.parse()?)?;
        let recorded = records.iter().flat_map(AttachmentRecord::static_and_leased_addresses);
        candidates.extend(recorded.map(|address| address.ip()));
    }
    candidates.extend(endpoint.global_addresses().map(|address| address.ip.ip()));

    // `min_by_key` returns the first of equal candidates, and the recorded addresses come first.
    let distance = |ip: &IpAddr| rank_address_closeness_to_source(topology, from, &endpoint, *ip);
    let address = candidates.into_iter().min_by_key(distance).ok_or_else(|| {
        let hint = topology.format_attach_command_hint(&endpoint.name, Some(from));
        Error::failed(format!("`{}` has no address", endpoint.name)).with_hint(hint)
    })?;
    Ok(TraceDestination {
        name: endpoint.name.clone(),
        address,
        netns: Some(endpoint),
        remote_attachment: None,
    })
}

/// Ranks an endpoint's addresses as destinations of a trace. The smallest value is the best: each
/// `true` counts against the address, and earlier fields count more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AddressDistance {
    /// The address belongs to a tenant that the source's packets do not enter.
    is_isolated: bool,
    /// The address is the host's, on a link to a tenant's router.
    is_uplink: bool,
    /// The address is the host's, and belongs to no attachment.
    is_outside: bool,
    /// The address is in none of the source's subnets.
    is_off_link: bool,
    /// The address is in the source's subnet, but on another bridge or VLAN.
    is_other_segment: bool,
}

fn rank_address_closeness_to_source(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    endpoint: &TraceEndpointNetns,
    ip: IpAddr,
) -> AddressDistance {
    // If `ip` is in one of the source's subnets, the source sends to it directly. That works only
    // if both links are on the same segment, that is, the same bridge and VLAN.
    let source_address_in_subnet = from.global_addresses().find(|address| address.ip.contains(ip));
    let source_link =
        source_address_in_subnet.and_then(|address| from.link_by_address(address.ip.ip()));
    let source_segment = source_link.and_then(|link| topology.find_segment(link));
    let destination_segment =
        endpoint.link_by_address(ip).and_then(|link| topology.find_segment(link));
    let is_other_segment = match (source_segment, destination_segment) {
        (Some(source), Some(destination)) => !source.can_reach(&destination),
        _ => false,
    };

    let attachment =
        topology.attachments_of(endpoint).find(|record| attachment_has_address(record, ip));
    AddressDistance {
        is_isolated: attachment
            .is_some_and(|record| !topology.is_in_same_address_space(from, record, ip)),
        is_uplink: endpoint.is_host && names::uplink_supernet(IpFamily::from_ip(ip)).contains(ip),
        is_outside: endpoint.is_host && attachment.is_none(),
        is_off_link: source_address_in_subnet.is_none(),
        is_other_segment,
    }
}

fn find_remote_destination(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<TraceDestination>> {
    let mut records = topology.ctx.registry()?.read_all_hosts_records()?.attachments.records;
    records
        .retain(|record| record.owner.target == *target && record.owner.host != topology.ctx.host);
    records.retain(|record| !record.static_and_leased_addresses().is_empty());

    let Some(record) = pick_attachment_nearest_source(topology, from, records) else {
        return Ok(None);
    };
    let address = record.static_and_leased_addresses().first().map(|address| address.ip());
    Ok(address.map(|address| TraceDestination {
        name: target.to_string(),
        address,
        netns: None,
        remote_attachment: Some(record),
    }))
}
