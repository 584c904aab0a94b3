//! Finds this host's served networks, routers and hub. Changes nothing, and takes no lock.

use std::collections::BTreeSet;

use crate::managed_network;
use crate::managed_network::ManagedNetworks;
use crate::mesh::port_claims;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_host::firewall_check::sample_external_address;
use netpipe_lookup::router::{RouterAttachPoint, RouterNetlinkDump, open_named_netns_if_exists};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::router::names;
use netpipe_registry::record::{AttachmentRecord, is_auto_bridge_mark};
use netpipe_spec::{IPV6_MIN_MTU, IfName, NetworkName, TenantName};
use netpipe_sys::firewall::ConntrackHelper;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::route::route_get;
use netpipe_sys::{conntrack, link};

/// The served networks. Those of a newer netpipe that cannot be read are left out.
pub fn read_managed_networks(ctx: &Context) -> Result<ManagedNetworks> {
    let records = ctx.registry()?.network_record_results()?.into_iter();
    let records = records.filter_map(|(name, record)| Some((name, record.ok()?)));
    let mut served = ManagedNetworks {
        overlay: ctx.fabric_overlay(),
        ..ManagedNetworks::from_records(records)
    };
    if !served.tenants.is_empty() {
        served.table_size = conntrack::load_module_and_read_max_entries();
        served.uplinks = tenant_snat_range::read_or_default(ctx);
        served.helpers = ConntrackHelper::list_loaded();
    }
    for (name, spec) in &served.networks {
        // Trunks may join such bridges already, and a second path between them would be a loop.
        if served.overlay.is_some()
            && spec.vlan.is_some()
            && !spec.layer2
            && let Some(bridge) = &spec.bridge
            && is_user_created_bridge(ctx, bridge)?
        {
            served.segments.remove(name);
        }
    }
    Ok(served)
}

/// The tenants that have a router on this host, with or without networks.
pub fn list_tenants_with_router(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let all = named_netns::list_names()?;
    if !all.iter().any(|name| name.starts_with("netpipe-")) {
        return Ok(BTreeSet::new());
    }
    let store = ctx.store_id()?;
    let tenants = all
        .iter()
        .filter_map(|name| names::parse_tenant_from_netns(name, store));
    Ok(tenants.collect())
}

/// The tenants that have a network or a router.
pub fn tenant_names_with_network_or_router(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let mut all = list_tenants_with_router(ctx)?;
    all.extend(read_managed_networks(ctx)?.tenants.into_keys());
    Ok(all)
}

pub fn open_router_netns(ctx: &Context, tenant: &TenantName) -> Result<Option<Netns>> {
    open_named_netns_if_exists(&names::router_netns_name(tenant, ctx.store_id()?))
}

/// Whether the host should have a tenant's router now.
pub fn host_needs_tenant_router(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ctx.fabric_overlay().is_none()
        || host_needs_router_for_networks(ctx, &read_managed_networks(ctx)?, tenant)?)
}

/// Whether this host needs a tenant's router. In a fabric that is so only with the tenant's containers, with its
/// ports on every host, or with a bridge of somebody's choice that may have its machines behind it.
pub(crate) fn host_needs_router_for_networks(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<bool> {
    let (Some(_), Some(number)) = (
        &managed_networks.overlay,
        managed_networks.tenants.get(tenant),
    ) else {
        return Ok(true);
    };
    let registry = ctx.registry()?;
    let specs = managed_networks.networks_of_tenant(tenant);
    for bridge in specs.filter_map(|(_, spec)| spec.bridge.as_ref()) {
        let is_its = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
        if is_user_created_bridge(ctx, bridge)?
            || !registry
                .find_attachments_on_link(bridge, is_its)?
                .is_empty()
        {
            return Ok(true);
        }
    }
    Ok(registry.link_is_used(&names::host_uplink_ifname(*number))?
        || port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant))
}

/// Refuses to connect a router to a later tenant of its name, while containers of the removed one are on it.
pub(crate) fn reject_reuse_of_removed_tenants_router(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
    router_state: &RouterNetlinkDump,
) -> Result<()> {
    let tunnel = router_state.link_by_name(&names::routed_vxlan_ifname());
    let vni = tunnel.and_then(|link| router_state.encaps.get(&link.index)?.id);
    let former = vni.map(names::vni_to_tenant_number);
    let Some(former) = former.filter(|number| managed_networks.tenants.get(tenant) != Some(number))
    else {
        return Ok(());
    };
    let is_its = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
    let uplink = names::host_uplink_ifname(former);
    if ctx
        .registry()?
        .find_attachments_on_link(&uplink, is_its)?
        .is_empty()
    {
        return Ok(());
    }
    Err(
        Error::conflict("containers of a removed tenant of the same name are on the router")
            .with_hint("disconnect them: netpipe check --repair"),
    )
}

/// Whether this host of a fabric has a tenant's router without needing it.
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

/// Whether the host is in a fabric, or has something left of one.
pub fn is_in_fabric_or_has_leftover_hub(ctx: &Context) -> Result<bool> {
    let all = named_netns::list_names()?;
    let has_any = all.iter().any(|name| name.starts_with("netpipe."));
    Ok(ctx.fabric_overlay().is_some()
        || has_any && all.contains(&names::fabric_hub_netns_name(ctx.store_id()?)))
}

/// The router of a routed network, and the name by which its attachments are locked and found.
pub fn require_router_attach_point(
    ctx: &Context,
    network: Option<&NetworkName>,
) -> Result<(IfName, RouterAttachPoint)> {
    if let Some(name) = network
        && let Some(record) = ctx.registry()?.network_record(name)?
        && let Some(number) = record.router.filter(|_| record.spec.is_routed())
        && let Some(gateway) = managed_network::network_to_router_attach_point(
            name,
            record.spec,
            ctx.store_id()?,
            ctx.fabric_overlay(),
        )
    {
        let mtu = gateway.mtu.or_else(|| host_route_mtu_if_below_1500(ctx));
        return Ok((
            names::host_uplink_ifname(number),
            RouterAttachPoint { mtu, ..gateway },
        ));
    }
    Err(
        Error::usage("a routed link needs a routed network of a tenant")
            .with_hint("specify it as the link, `net:NAME`; see `netpipe network list`"),
    )
}

/// The MTU of the host's default route, if that is below Ethernet's. Many clouds drop larger packets without an
/// error, so a container has to announce a segment size that fits.
fn host_route_mtu_if_below_1500(ctx: &Context) -> Option<u32> {
    let mut host = ctx.open_host_netlink().ok()?;
    let mut ways = [false, true].into_iter().map(sample_external_address);
    let way = ways.find_map(|to| route_get::lookup_route_to_ip(&mut host, to, None).ok())?;
    let link = link::get_by_index(&mut host, way.link).ok()??;
    let mtu = way.mtu.map_or(link.mtu, |own| own.min(link.mtu));
    (mtu < DEFAULT_MTU).then_some(mtu.max(IPV6_MIN_MTU))
}

/// Whether a bridge is there by somebody's choice, and not only for its users. It may have a trunk.
pub(crate) fn is_user_created_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    let found = links::find(&mut ctx.open_host_netlink()?, name)?;
    Ok(found.is_some_and(|link| !link.alias.as_deref().is_some_and(is_auto_bridge_mark)))
}
