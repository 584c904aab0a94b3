//! Answers which networks this host's tenants have, and which routers exist or are needed. Changes
//! no network configuration, and takes no lock.

use std::collections::BTreeSet;

use crate::managed_network;
use crate::managed_network::ManagedNetworks;
use crate::mesh::port_claims;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, tenant_snat_range};
use netpipe_host::bridge::of_network;
use netpipe_host::firewall_check::sample_external_address;
use netpipe_lookup::router::{RouterAttachPoint, RouterNetlinkDump, open_named_netns_if_exists};
use netpipe_plan::mtu::routed::choose_standalone_network_mtu;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};
use netpipe_sys::firewall::{ConntrackHelper, IpFamily};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::route::route_get;
use netpipe_sys::{conntrack, link};

// A namespace whose name lacks these prefixes is no router or hub, which can be told without
// reading the store's ID.
const ROUTER_NETNS_PREFIX: &str = "netpipe-";
const HUB_NETNS_PREFIX: &str = "netpipe.";

/// Reads the managed networks from the store. Skips unreadable records, such as those written by a
/// newer netpipe.
pub fn read_managed_networks(ctx: &Context) -> Result<ManagedNetworks> {
    let mut records = Vec::new();
    for (name, record) in ctx.registry()?.list_networks_with_decode_errors()? {
        let Ok(record) = record else { continue };
        records.push((
            name,
            of_network::build_record_with_awaited_bridge_report(ctx, &record)?.unwrap_or(record),
        ));
    }
    let mut managed_networks = ManagedNetworks {
        overlay: ctx.local_fabric_overlay_config(),
        ..ManagedNetworks::from_records(records)
    };

    if !managed_networks.tenants.is_empty() {
        managed_networks.conntrack_size = conntrack::load_module_and_read_max_entries();
        managed_networks.snat_range = tenant_snat_range::read_or_default(ctx);
        managed_networks.helpers = ConntrackHelper::list_helpers_with_loaded_module();
    }

    if managed_networks.overlay.is_some() {
        crate::loop_guard::exclude_looping_vlans_from_fabric(ctx, &mut managed_networks)?;
    }
    Ok(managed_networks)
}

/// Returns the tenants that have a router on this host, whether or not they have networks.
pub fn list_tenants_with_router(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let netns_names = named_netns::list_names()?;
    if !netns_names.iter().any(|name| name.starts_with(ROUTER_NETNS_PREFIX)) {
        return Ok(BTreeSet::new());
    }

    let store = ctx.store_id()?;
    let tenants = netns_names.iter().filter_map(|name| names::parse_tenant_from_netns(name, store));
    Ok(tenants.collect())
}

pub fn tenant_names_with_network_or_router(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let mut tenants = list_tenants_with_router(ctx)?;
    tenants.extend(read_managed_networks(ctx)?.tenants.into_keys());
    Ok(tenants)
}

pub fn open_router_netns(ctx: &Context, tenant: &TenantName) -> Result<Option<Netns>> {
    open_named_netns_if_exists(&names::router_netns_name(tenant, ctx.store_id()?))
}

pub fn host_needs_tenant_router(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ctx.local_fabric_overlay_config().is_none()
        || host_needs_router_for_networks(ctx, &read_managed_networks(ctx)?, tenant)?)
}

/// Returns whether this host needs the tenant's router.
///
/// The result is `true` outside a fabric, and for a tenant without networks. Otherwise, a host
/// needs the router only if it runs the tenant's containers, if the tenant publishes a port on all
/// hosts, or if machines of the tenant may be behind one of its bridges.
pub(crate) fn host_needs_router_for_networks(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    if managed_networks.overlay.is_none() {
        return Ok(true);
    }
    let Some(number) = managed_networks.tenants.get(tenant) else {
        return Ok(true);
    };

    let registry = ctx.registry()?;
    for (_, spec) in managed_networks.networks_of_tenant(tenant) {
        let Some(bridge) = &spec.bridge else { continue };
        let belongs_to_tenant = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
        if may_have_machines_behind_bridge(ctx, spec, bridge)? {
            return Ok(true);
        }
        let attachments = registry.find_attachments_on_link(bridge, belongs_to_tenant)?;
        if !attachments.is_empty() {
            return Ok(true);
        }
    }

    // Containers in routed networks are on no bridge. They are recorded under the name of the
    // router's uplink.
    Ok(registry.is_link_used_by_attachment(&names::host_uplink_ifname(*number))?
        || port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant))
}

/// Fails if the router still has containers of a removed tenant, and a new tenant of the same name
/// is about to use the router.
///
/// A router's namespace is named after its tenant, so the old containers would otherwise end up
/// among the new tenant's.
pub(crate) fn reject_reuse_of_removed_tenants_router(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    router_state: &RouterNetlinkDump,
) -> Result<()> {
    // The VNI of the router's tunnel reveals the tenant number for which the router was created.
    let tunnel = router_state.link_by_name(&names::routed_vxlan_ifname());
    let Some(vni) = tunnel.and_then(|link| router_state.encaps.get(&link.index)?.id) else {
        return Ok(());
    };
    let former_number = names::vni_to_tenant_number(vni);
    if managed_networks.tenants.get(tenant) == Some(&former_number) {
        return Ok(());
    }

    let belongs_to_tenant = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
    let uplink = names::host_uplink_ifname(former_number);
    let attachments = ctx.registry()?.find_attachments_on_link(&uplink, belongs_to_tenant)?;
    if attachments.is_empty() {
        return Ok(());
    }

    Err(Error::conflict("containers of a removed tenant of the same name are on the router")
        .with_hint("disconnect them: netpipe check --repair"))
}

/// Returns whether this host is in a fabric and has a router for the tenant that it does not need.
pub(crate) fn is_router_unused(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    Ok(managed_networks.overlay.is_some()
        && open_router_netns(ctx, tenant)?.is_some()
        && !host_needs_router_for_networks(ctx, managed_networks, tenant)?)
}

pub fn open_fabric_hub_netns(ctx: &Context) -> Result<Option<Netns>> {
    open_named_netns_if_exists(&names::fabric_hub_netns_name(ctx.store_id()?))
}

/// Returns whether the host is in a fabric, or still has the hub namespace of a fabric that it has
/// left.
pub fn is_in_fabric_or_has_leftover_hub(ctx: &Context) -> Result<bool> {
    let netns_names = named_netns::list_names()?;
    let may_have_hub = netns_names.iter().any(|name| name.starts_with(HUB_NETNS_PREFIX));
    Ok(ctx.local_fabric_overlay_config().is_some()
        || may_have_hub && netns_names.contains(&names::fabric_hub_netns_name(ctx.store_id()?)))
}

/// Returns the name of the uplink of a routed network's router, by which the network's attachments
/// are locked and looked up, and the router as an attach point.
pub fn require_router_attach_point(
    ctx: &Context,
    network: Option<&NetworkName>,
) -> Result<(IfName, RouterAttachPoint)> {
    let not_routed = || {
        Error::usage("a routed link needs a routed network of a tenant")
            .with_hint("specify it as the link, `net:NAME`; see `netpipe network list`")
    };
    let name = network.ok_or_else(not_routed)?;
    let record = ctx.registry()?.network_record(name)?.ok_or_else(not_routed)?;
    if !record.spec.is_routed() {
        return Err(not_routed());
    }
    // The record's field `router` holds the tenant's number.
    let tenant_number = record.router.ok_or_else(not_routed)?;

    let attach_point = managed_network::network_to_router_attach_point(
        name,
        record.spec,
        ctx.store_id()?,
        ctx.local_fabric_overlay_config(),
    )
    .ok_or_else(not_routed)?;
    let mtu =
        attach_point.mtu.or_else(|| find_default_route_mtu(ctx).map(choose_standalone_network_mtu));
    let uplink = names::host_uplink_ifname(tenant_number);
    Ok((uplink, RouterAttachPoint { mtu, ..attach_point }))
}

fn find_default_route_mtu(ctx: &Context) -> Option<u32> {
    let mut host = ctx.open_host_netlink().ok()?;
    let mut route_to_internet = |family: IpFamily| {
        let destination = sample_external_address(family == IpFamily::V6);
        route_get::lookup_route_to_ip(&mut host, destination, None)
    };
    let route =
        route_to_internet(IpFamily::V4).or_else(|_| route_to_internet(IpFamily::V6)).ok()?;

    let link = link::get_by_index(&mut host, route.link).ok()??;
    Some(route.path_mtu(link.mtu))
}

/// The ports of a user's bridge are not recorded. A trunk's tunnel leads to hosts with routers of
/// their own.
fn may_have_machines_behind_bridge(
    ctx: &Context,
    spec: &NetworkSpec,
    bridge: &IfName,
) -> Result<bool> {
    let Some(vlan) = spec.vlan else {
        return Ok(false);
    };
    Ok((ctx.has_host_link(bridge)? && of_network::is_bridge_created_explicitly(ctx, bridge)?)
        || of_network::has_port_in_vlan(ctx, bridge, vlan)?
        || (spec.is_carried_by_fabric() && of_network::has_tunnel_in_vlan(ctx, bridge, vlan)?))
}
