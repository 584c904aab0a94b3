//! Resolves the ends of a trace. Tenants may have the same addresses, so the source's networks decide
//! whose address is meant.

use std::net::IpAddr;

use super::TraceEndpointArg;
use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::isolation::attachment_has_address;
use super::name_lookup::{self, AddressWithAttachment};
use crate::tunnels::compare::attachments_likely_share_network;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, join_with_commas};

pub(super) struct TraceDestination {
    pub name: String,
    pub address: IpAddr,
    /// The namespace, if it is on this host.
    pub end: Option<TraceEndpointNetns>,
    /// The attachment, if it is on another host.
    pub far: Option<AttachmentRecord>,
}

pub(super) fn resolve_and_open_source_netns(
    topology: &HostTopology<'_>,
    spot: &TraceEndpointArg,
) -> Result<TraceEndpointNetns> {
    let ctx = topology.ctx;
    let ip = match spot {
        TraceEndpointArg::Host => return TraceEndpointNetns::open_host(ctx),
        TraceEndpointArg::Target(target) => {
            // The replicas of one service have the same lists, so the first stands for all.
            return TraceEndpointNetns::open_target(ctx, target).or_else(|error| {
                match ctx.resolve_any_local_replica(target)? {
                    own if own.to_stored_text() == ctx.host
                        && may_be_on_other_host(ctx, &error) =>
                    {
                        TraceEndpointNetns::open_host(ctx)
                    }
                    replica => TraceEndpointNetns::open_target(ctx, &replica),
                }
            });
        }
        TraceEndpointArg::Address(ip) => *ip,
    };
    let here = find_attachments_with_address(ctx, ip)?
        .into_iter()
        .map(|record| record.owner);
    let here = here.filter(|owner| owner.host == ctx.host);
    let mut targets: Vec<Target> = here.map(|owner| owner.target).collect();
    targets.dedup();
    match &targets[..] {
        [target] => TraceEndpointNetns::open_target(ctx, target),
        [] if topology.host.link_by_address(ip).is_some() => TraceEndpointNetns::open_host(ctx),
        [] => Err(Error::usage(format!(
            "{ip} is not an address of this host or its containers"
        ))
        .with_hint("trace from a container, or from `host`")),
        several => Err(Error::usage(format!(
            "{ip} is the address of several targets: {}",
            join_with_commas(several)
        ))
        .with_hint("give the name of one")),
    }
}

/// Whether an error leaves open that a target is somewhere else.
fn may_be_on_other_host(ctx: &Context, error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || ctx.connect_engine().is_err()
}

/// Everything that `to` stands for, which is at least one destination.
pub(super) fn resolve_destinations(
    topology: &HostTopology<'_>,
    to: &TraceEndpointArg,
    from: &TraceEndpointNetns,
) -> Result<Vec<TraceDestination>> {
    match to {
        TraceEndpointArg::Address(ip) => Ok(vec![destination_for_address(topology, *ip, from)?]),
        TraceEndpointArg::Host => Ok(vec![pick_nearest_endpoint_address(
            topology,
            TraceEndpointNetns::open_host(topology.ctx)?,
            from,
        )?]),
        TraceEndpointArg::Target(target) => resolve_name_to_destinations(topology, target, from),
    }
}

pub(super) fn destination_for_address(
    topology: &HostTopology<'_>,
    ip: IpAddr,
    from: &TraceEndpointNetns,
) -> Result<TraceDestination> {
    let ctx = topology.ctx;
    let mut all = find_attachments_with_address(ctx, ip)?;
    all.retain(|record| topology.is_in_same_address_space(from, record, ip));
    let holder = pick_attachment_nearest_source(topology, from, all);
    let tenant = topology.tenant_on_route_to(from, ip);
    let is_tenants = tenant.is_some_and(|it| topology.served.find_by_address(it, ip).is_some());
    let is_far = |record: &AttachmentRecord| record.owner.host != ctx.host;
    let end = match holder.as_ref().filter(|record| !is_far(record)) {
        Some(record) => TraceEndpointNetns::open_target(ctx, &record.current_target()).ok(),
        None if is_tenants => None,
        None => Some(TraceEndpointNetns::open_host(ctx)?)
            .filter(|host| host.link_by_address(ip).is_some()),
    };
    Ok(TraceDestination {
        name: end
            .as_ref()
            .map_or_else(|| ip.to_string(), |end| end.name.clone()),
        address: ip,
        far: holder.filter(|record| is_far(record) && end.is_none()),
        end,
    })
}

/// For a tenant's container, the tenant's names come first: a container of that name on this host may be another
/// customer's. Then come the targets of this host and of others, the names without a tenant, and the outside.
fn resolve_name_to_destinations(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Vec<TraceDestination>> {
    let ctx = topology.ctx;
    let name = target.to_string();
    if matches!(target, Target::Container(_)) {
        let answers = name_lookup::resolve_in_tenants_of_source(topology, &name, from)?;
        if !answers.is_empty() {
            return addresses_to_destinations(ctx, answers);
        }
        let is_in_tenant = topology
            .attachments_of(from)
            .any(|own| own.tenant.is_some());
        if is_in_tenant
            && let Some(stopped) = name_lookup::stopped_container_error(topology, target, from)
        {
            return Err(stopped);
        }
    }
    let error = match TraceEndpointNetns::open_target(ctx, target) {
        Ok(end) => return Ok(vec![pick_nearest_endpoint_address(topology, end, from)?]),
        Err(error) if may_be_on_other_host(ctx, &error) => error,
        Err(error) => return Err(error),
    };
    if let Some(found) = find_remote_destination(topology, target, from)? {
        return Ok(vec![found]);
    }
    let answers = name_lookup::resolve_in_tenantless_networks(topology, &name, from)?;
    if !answers.is_empty() {
        return addresses_to_destinations(ctx, answers);
    }
    let called = ctx.find_attachments_by_alias(target)?.into_iter();
    let answers =
        called.filter_map(|it| Some((it.static_and_leased_addresses().first()?.ip(), it)));
    let answers =
        Vec::from_iter(answers.filter(|(ip, it)| topology.is_in_same_address_space(from, it, *ip)));
    if !answers.is_empty() {
        return addresses_to_destinations(ctx, answers);
    }
    match &name_lookup::resolve_external_name(topology, &name, from)[..] {
        [] if let Some(stopped) = name_lookup::stopped_container_error(topology, target, from) => {
            Err(stopped)
        }
        [] if name == ctx.host => resolve_destinations(topology, &TraceEndpointArg::Host, from),
        [] if ctx.records.is_shared() => {
            Err(error
                .with_hint("no other host has it running either: see `netpipe ls --all-hosts`"))
        }
        [] => Err(error),
        all => all
            .iter()
            .map(|ip| destination_for_address(topology, *ip, from))
            .collect(),
    }
}

/// A replica that has stopped and still has its name is a destination that fails. If all have stopped, the first
/// one's error says so.
fn addresses_to_destinations(
    ctx: &Context,
    answers: Vec<AddressWithAttachment>,
) -> Result<Vec<TraceDestination>> {
    let mut all = Vec::new();
    let mut errors = Vec::new();
    for (address, record) in answers {
        let is_here = record.owner.host == ctx.host;
        let end = is_here.then(|| TraceEndpointNetns::open_target(ctx, &record.current_target()));
        all.push(TraceDestination {
            name: record.current_target().to_string(),
            address,
            end: end.and_then(|end| end.map_err(|error| errors.push(error)).ok()),
            far: (!is_here).then_some(record),
        });
    }
    let all_stopped = errors.len() == all.len();
    let error = errors.into_iter().next().filter(|_| all_stopped);
    error.map_or(Ok(all), Err)
}

/// The attachments that have an address, on any host.
fn find_attachments_with_address(ctx: &Context, ip: IpAddr) -> Result<Vec<AttachmentRecord>> {
    let all = ctx
        .registry()?
        .read_all_hosts_records()?
        .attachments
        .records;
    let both = all.into_iter().flat_map(|it| [it.peer_view(), Some(it)]);
    Ok(both
        .flatten()
        .filter(|one| attachment_has_address(one, ip))
        .collect())
}

/// The attachment in one of the source's networks, or else one of this host.
fn pick_attachment_nearest_source(
    topology: &HostTopology<'_>,
    from: &TraceEndpointNetns,
    all: Vec<AttachmentRecord>,
) -> Option<AttachmentRecord> {
    all.into_iter().min_by_key(|record| {
        let mut own = topology.attachments_of(from);
        let is_shared = own.any(|own| own.network.is_some() && own.network == record.network);
        let is_on = |ip: IpAddr| {
            let leaving = from.look_up_route(ip, None, topology);
            leaving.is_ok_and(|leaving| leaving.link.name == record.link.as_str())
        };
        let is_routed = from.is_host
            && record
                .static_and_leased_addresses()
                .iter()
                .any(|held| is_on(held.ip()));
        (
            !is_shared && !is_routed,
            !topology
                .attachments_of(from)
                .any(|own| attachments_likely_share_network(own, record)),
            record.owner.host != topology.ctx.host,
        )
    })
}

/// Picks the address of `end` that `from` reaches most directly. Addresses from netpipe come first:
/// a container may also be on an engine's network, which rarely is the broken one.
fn pick_nearest_endpoint_address(
    topology: &HostTopology<'_>,
    end: TraceEndpointNetns,
    from: &TraceEndpointNetns,
) -> Result<TraceDestination> {
    let mut all: Vec<IpAddr> = Vec::new();
    if !end.is_host {
        // Use the record, since the kernel may have lost the address.
        let records = topology
            .ctx
            .registry()?
            .attachments_of_target(&end.name.parse()?)?;
        let meant = records
            .iter()
            .flat_map(AttachmentRecord::static_and_leased_addresses);
        all.extend(meant.map(|held| held.ip()));
    }
    all.extend(end.global_addresses().map(|held| held.ip.ip()));
    let distance = |ip: &IpAddr| {
        let near = from.global_addresses().find(|held| held.ip.contains(*ip));
        let ours = near.and_then(|held| from.link_by_address(held.ip.ip()));
        let [ours, theirs] =
            [ours, end.link_by_address(*ip)].map(|link| topology.find_segment(link?));
        let is_apart = ours
            .zip(theirs)
            .is_some_and(|(ours, theirs)| !ours.can_reach(&theirs));
        let holder = topology
            .attachments_of(&end)
            .find(|record| attachment_has_address(record, *ip));
        let is_walled =
            holder.is_some_and(|record| !topology.is_in_same_address_space(from, record, *ip));
        let is_uplink = end.is_host && names::uplink_supernet(ip.is_ipv6()).contains(*ip);
        let is_outside = end.is_host && holder.is_none();
        (is_walled, is_uplink, is_outside, near.is_none(), is_apart)
    };
    let address = all.into_iter().min_by_key(distance).ok_or_else(|| {
        let hint = topology.attach_command_hint(&end.name, Some(from));
        Error::failed(format!("`{}` has no address", end.name)).with_hint(hint)
    })?;
    Ok(TraceDestination {
        name: end.name.clone(),
        address,
        end: Some(end),
        far: None,
    })
}

/// A target of that name on another host that shares the store.
fn find_remote_destination(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<TraceDestination>> {
    let mut all = topology
        .ctx
        .registry()?
        .read_all_hosts_records()?
        .attachments
        .records;
    all.retain(|record| record.owner.target == *target && record.owner.host != topology.ctx.host);
    all.retain(|record| !record.static_and_leased_addresses().is_empty());
    Ok(
        pick_attachment_nearest_source(topology, from, all).and_then(|record| {
            Some(TraceDestination {
                name: target.to_string(),
                address: record.static_and_leased_addresses().first()?.ip(),
                end: None,
                far: Some(record),
            })
        }),
    )
}
