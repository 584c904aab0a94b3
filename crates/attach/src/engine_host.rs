//! Answers questions about the host that come up when a container engine, such as Docker, uses
//! netpipe for one of its networks.
//!
//! Nothing here creates a link or reserves an address.

use crate::link::nic;
use netpipe_base::{ErrorKind, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_context::targets::target_state;
use netpipe_host::address::ip_and_mac_in_use;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, NetworkName, NetworkSpec};
use netpipe_sys::{link, route};
use netpipe_tenants::ipam::network;

/// Returns the interface of the host's default route, preferring IPv4. Returns `None` if no default
/// route leads through a single interface.
pub fn find_default_route_interface(ctx: &Context) -> Result<Option<IfName>> {
    let error_message = || "cannot read the host's default route".to_owned();
    let mut netlink = ctx.open_host_netlink()?;
    let routes = route::list_main_table(&mut netlink).or_fail_with(error_message)?.into_iter();
    // The link index is 0 if the link is not known, as for a route with several next hops.
    let defaults = routes.filter(|route| route.is_default() && route.link != 0);
    let ipv4_first_then_metric = |route: &route::Route| (route.destination.is_ipv6(), route.metric);
    let Some(preferred) = defaults.min_by_key(ipv4_first_then_metric) else {
        return Ok(None);
    };

    let link = link::get_by_index(&mut netlink, preferred.link).or_fail_with(error_message)?;
    link.map(|link| link.name.parse()).transpose()
}

pub fn check_link_exists_or_is_creatable(ctx: &Context, request: &AttachRequest) -> Result<()> {
    nic::resolve_request_attach_point(ctx, &mut ctx.open_host_netlink()?, request, None).map(drop)
}

/// Returns the network that a request's addresses belong to. Unless the network is routed, its
/// bridge and VLAN are set to the request's. An unregistered network has no subnets.
pub fn load_ipam_network_for_request(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<(NetworkName, NetworkSpec)> {
    let networks = ctx.registry()?.list_decodable_networks()?;
    let name = match &request.network {
        Some(name) => name.clone(),
        None => {
            network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?
        }
    };

    let mut spec = networks
        .into_iter()
        .find(|(candidate, _)| *candidate == name)
        .map_or_default(|(_, spec)| spec);
    if !spec.is_routed() {
        spec.bridge = Some(request.link.name.clone());
        spec.vlan = request.vlan;
    }
    Ok((name, spec))
}

pub fn require_pool_not_full(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let registry = ctx.registry()?;
    // An address space is a network name under which the store records addresses. All spaces on one
    // bridge and VLAN share their addresses.
    let mut other_spaces = match &spec.bridge {
        Some(link) => registry.link_address_spaces(link, spec.vlan)?,
        None => Default::default(),
    };
    other_spaces.retain(|space| space != name);

    let used = ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut ctx.open_host_netlink()?)?;
    let pool = AddressPool { sibling_spaces: &other_spaces, ..AddressPool::new(name, spec, used) };
    let earlier_attempts = 0;
    pool.choose_one_free_ip_per_subnet(&registry, earlier_attempts).map(drop)
}

/// Fails with a conflict if a subnet has no free address, unless a new attachment could reclaim an
/// address from a deleted container or an unused service.
pub fn require_free_or_reclaimable_ip(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    let pool_full_error = match require_pool_not_full(ctx, name, spec) {
        Err(error) if error.kind() == ErrorKind::Conflict => error,
        result => return result,
    };

    // The pool is full. An address may still be recorded for a container that no longer exists,
    // though, and a new attachment would take that one over.
    let is_reclaimable = |record: &AttachmentRecord| {
        record.network.as_ref() == Some(name)
            && target_state::may_plugin_reuse_gone_targets_ips(ctx, record).unwrap_or(false)
    };
    let has_reclaimable = ctx.registry()?.attachments()?.records.iter().any(is_reclaimable);
    if has_reclaimable || netpipe_tenants::services::allocate::has_unused_services(ctx, name)? {
        Ok(())
    } else {
        Err(pool_full_error)
    }
}
