//! What the host has for an engine's network, before any container is connected: its link, its
//! registered network, and free addresses.

use crate::link::nic;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_context::targets::target_state;
use netpipe_host::address::ip_and_mac_in_use;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, NetworkName, NetworkSpec};
use netpipe_sys::{link, route};
use netpipe_tenants::ipam::network;

/// The interface by which the host's default route leaves, that of IPv4 first.
pub fn find_default_route_interface(ctx: &Context) -> Result<Option<IfName>> {
    let cannot = || "cannot read the host's default route".to_owned();
    let mut netlink = ctx.open_host_netlink()?;
    let routes = route::list_main_table(&mut netlink)
        .or_fail_with(cannot)?
        .into_iter();
    let defaults = routes.filter(|route| route.is_default() && route.link != 0);
    let Some(first) = defaults.min_by_key(|one| (one.destination.is_ipv6(), one.metric)) else {
        return Ok(None);
    };
    let found = link::get_by_index(&mut netlink, first.link).or_fail_with(cannot)?;
    found.map(|link| link.name.parse()).transpose()
}

/// Fails if the request's link is missing and would not be made.
pub fn check_link_exists_or_is_creatable(ctx: &Context, request: &AttachRequest) -> Result<()> {
    nic::resolve_request_attach_point(ctx, &mut ctx.open_host_netlink()?, request, None).map(drop)
}

/// The network of a request's addresses, on the request's link. One that is not registered has no
/// subnets.
pub fn load_ipam_network_for_request(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<(NetworkName, NetworkSpec)> {
    let networks = ctx.registry()?.readable_networks()?;
    let name = match &request.network {
        Some(name) => name.clone(),
        None => {
            network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?
        }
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
pub fn require_pool_not_full(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let registry = ctx.registry()?;
    let link = spec.bridge.as_ref();
    let beside = link.map(|link| registry.link_address_spaces(link, spec.vlan));
    let mut beside = beside.transpose()?.unwrap_or_default();
    beside.retain(|space| space != name);
    let used = ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut ctx.open_host_netlink()?)?;
    let pool = AddressPool {
        beside: &beside,
        ..AddressPool::new(name, spec, used)
    };
    pool.find_free_addresses(&registry, 0).map(drop)
}

/// The same for a new attachment, which takes the addresses of containers that are gone.
pub fn require_free_or_reclaimable_ip(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let is_full = |error: &Error| error.kind() == ErrorKind::Conflict;
    let room = require_pool_not_full(ctx, name, spec);
    if !room.as_ref().is_err_and(is_full) {
        return room;
    }
    let is_gone = |record: &AttachmentRecord| {
        record.network.as_ref() == Some(name)
            && target_state::may_plugin_reuse_gone_targets_ips(ctx, record).unwrap_or(false)
    };
    let has_gone = ctx.registry()?.attachments()?.records.iter().any(is_gone);
    if has_gone || netpipe_tenants::services::allocate::has_unused_services(ctx, name)? {
        Ok(())
    } else {
        room
    }
}
