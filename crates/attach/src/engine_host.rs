//! What the host has for an engine's network, before any container is connected: its link, its
//! registered network, and free addresses.

use crate::link::nic;
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state;
use netpipe_host::address::occupied;
use netpipe_registry::pool::Pool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Attachment, IfName, NetworkName, NetworkSpec};
use netpipe_sys::{link, route};
use netpipe_tenants::ipam::network;

/// The interface by which the host's default route leaves, that of IPv4 first.
pub fn uplink(ctx: &Context) -> Result<Option<IfName>> {
    let cannot = || "cannot read the host's default route".to_owned();
    let mut netlink = ctx.host_netlink()?;
    let routes = route::list(&mut netlink).or_failed(cannot)?.into_iter();
    let defaults = routes.filter(|route| route.is_default() && route.link != 0);
    let Some(first) = defaults.min_by_key(|one| (one.destination.is_ipv6(), one.metric)) else {
        return Ok(None);
    };
    let found = link::get_by_index(&mut netlink, first.link).or_failed(cannot)?;
    found.map(|link| link.name.parse()).transpose()
}

/// Fails if the request's link is missing and would not be made.
pub fn find_link(ctx: &Context, request: &Attachment) -> Result<()> {
    nic::attach_point_of(ctx, &mut ctx.host_netlink()?, request, None).map(drop)
}

/// The network of a request's addresses, on the request's link. One that is not registered has no
/// subnets.
pub fn network_of(ctx: &Context, request: &Attachment) -> Result<(NetworkName, NetworkSpec)> {
    let networks = ctx.registry()?.readable_networks()?;
    let name = match &request.network {
        Some(name) => name.clone(),
        None => network::of_request(&networks, request, &request.link.name)?,
    };
    let known = networks.into_iter().find(|(known, _)| *known == name);
    let mut spec = known.map(|(_, spec)| spec).unwrap_or_default();
    if !spec.is_routed() {
        spec.bridge = Some(request.link.name.clone());
        spec.vlan = request.vlan;
    }
    Ok((name, spec))
}

/// Fails with a conflict if a subnet has no free address.
pub fn find_room(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let registry = ctx.registry()?;
    let link = spec.bridge.as_ref();
    let beside = link.map(|link| registry.spaces_on(link, spec.vlan));
    let mut beside = beside.transpose()?.unwrap_or_default();
    beside.retain(|space| space != name);
    let used = occupied::of_host(ctx, &mut ctx.host_netlink()?)?;
    let pool = Pool {
        beside: &beside,
        ..Pool::new(name, spec, used)
    };
    pool.choose(&registry, 0).map(drop)
}

/// The same for a new attachment, which takes the addresses of containers that are gone.
pub fn find_room_to_attach(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let is_full = |error: &Error| error.kind() == Kind::Conflict;
    let room = find_room(ctx, name, spec);
    if !room.as_ref().is_err_and(is_full) {
        return room;
    }
    let is_gone = |record: &AttachmentRecord| {
        record.network.as_ref() == Some(name)
            && target_state::is_abandoned_to_engines(ctx, record).unwrap_or(false)
    };
    let has_gone = ctx.registry()?.attachments()?.records.iter().any(is_gone);
    match has_gone || netpipe_tenants::services::admit::has_unused(ctx, name)? {
        true => Ok(()),
        false => room,
    }
}
