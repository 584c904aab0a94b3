//! Finds this host's served networks, routers and hub. Changes nothing, and takes no lock.

use std::collections::BTreeSet;

use crate::mesh::port_claims;
use crate::served;
use crate::served::Networks;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links, uplink_range};
use netpipe_host::firewall::anybody;
use netpipe_plan::kind::USUAL_MTU;
use netpipe_plan::router::names;
use netpipe_registry::record::{AttachmentRecord, is_auto_bridge};
use netpipe_resolve::router::{Contents, Gateway, find};
use netpipe_spec::{IfName, LEAST_MTU_OF_IPV6, NetworkName, TenantName};
use netpipe_sys::firewall::Helper;
use netpipe_sys::netns::Netns;
use netpipe_sys::{conntrack, link, netns_file, way};

/// The served networks. Those of a newer netpipe that cannot be read are left out.
pub fn networks(ctx: &Context) -> Result<Networks> {
    let records = ctx.registry()?.each_network()?.into_iter();
    let records = records.filter_map(|(name, record)| Some((name, record.ok()?)));
    let mut served = Networks {
        overlay: ctx.overlay(),
        ..Networks::from_records(records)
    };
    if !served.tenants.is_empty() {
        served.table_size = conntrack::size();
        served.uplinks = uplink_range::current(ctx);
        served.helpers = Helper::loaded();
    }
    for (name, spec) in &served.networks {
        // Trunks may join such bridges already, and a second path between them would be a loop.
        if served.overlay.is_some()
            && spec.vlan.is_some()
            && !spec.layer2
            && let Some(bridge) = &spec.bridge
            && is_chosen(ctx, bridge)?
        {
            served.segments.remove(name);
        }
    }
    Ok(served)
}

/// The tenants that have a router on this host, with or without networks.
pub fn routers(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let all = netns_file::names()?;
    if !all.iter().any(|name| name.starts_with("netpipe-")) {
        return Ok(BTreeSet::new());
    }
    let store = ctx.store_id()?;
    let tenants = all.iter().filter_map(|name| names::tenant_of(name, store));
    Ok(tenants.collect())
}

/// The tenants that have a network or a router.
pub fn tenants(ctx: &Context) -> Result<BTreeSet<TenantName>> {
    let mut all = routers(ctx)?;
    all.extend(networks(ctx)?.tenants.into_keys());
    Ok(all)
}

pub fn open_router(ctx: &Context, tenant: &TenantName) -> Result<Option<Netns>> {
    find(&names::netns(tenant, ctx.store_id()?))
}

/// Whether the host should have a tenant's router now.
pub fn needs_router(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ctx.overlay().is_none() || is_needed(ctx, &networks(ctx)?, tenant)?)
}

/// Whether this host needs a tenant's router. In a fabric that is so only with the tenant's containers, with its
/// ports on every host, or with a bridge of somebody's choice that may have its machines behind it.
pub(crate) fn is_needed(ctx: &Context, served: &Networks, tenant: &TenantName) -> Result<bool> {
    let (Some(_), Some(number)) = (&served.overlay, served.tenants.get(tenant)) else {
        return Ok(true);
    };
    let registry = ctx.registry()?;
    let specs = served.networks_of(tenant);
    for bridge in specs.filter_map(|(_, spec)| spec.bridge.as_ref()) {
        let is_its = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
        if is_chosen(ctx, bridge)? || !registry.users_where(bridge, is_its)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(registry.link_is_used(&names::uplink(*number))?
        || port_claims::read(ctx)?.has_tenant(tenant))
}

/// Refuses to connect a router to a later tenant of its name, while containers of the removed one are on it.
pub(crate) fn refuse_former(
    ctx: &Context,
    served: &Networks,
    tenant: &TenantName,
    there: &Contents,
) -> Result<()> {
    let tunnel = there.named(&names::overlay());
    let vni = tunnel.and_then(|link| there.encaps.get(&link.index)?.id);
    let former = vni.map(names::number_in);
    let Some(former) = former.filter(|number| served.tenants.get(tenant) != Some(number)) else {
        return Ok(());
    };
    let is_its = |record: &AttachmentRecord| record.tenant.as_ref() == Some(tenant);
    let uplink = names::uplink(former);
    if ctx.registry()?.users_where(&uplink, is_its)?.is_empty() {
        return Ok(());
    }
    Err(
        Error::conflict("containers of a removed tenant of the same name are on the router")
            .hint("disconnect them: netpipe check --repair"),
    )
}

/// Whether this host of a fabric has a tenant's router without needing it.
pub(crate) fn is_idle(ctx: &Context, served: &Networks, tenant: &TenantName) -> Result<bool> {
    Ok(served.overlay.is_some()
        && open_router(ctx, tenant)?.is_some()
        && !is_needed(ctx, served, tenant)?)
}

pub fn open_hub(ctx: &Context) -> Result<Option<Netns>> {
    find(&names::hub(ctx.store_id()?))
}

/// Whether the host is in a fabric, or has something left of one.
pub fn has_hub(ctx: &Context) -> Result<bool> {
    let all = netns_file::names()?;
    let has_any = all.iter().any(|name| name.starts_with("netpipe."));
    Ok(ctx.overlay().is_some() || has_any && all.contains(&names::hub(ctx.store_id()?)))
}

/// The router of a routed network, and the name by which its attachments are locked and found.
pub fn gateway(ctx: &Context, network: Option<&NetworkName>) -> Result<(IfName, Gateway)> {
    if let Some(name) = network
        && let Some(record) = ctx.registry()?.network_record(name)?
        && let Some(number) = record.router.filter(|_| record.spec.is_routed())
        && let Some(gateway) = served::gateway(name, record.spec, ctx.store_id()?, ctx.overlay())
    {
        let mtu = gateway.mtu.or_else(|| narrow_outbound_mtu(ctx));
        return Ok((names::uplink(number), Gateway { mtu, ..gateway }));
    }
    Err(
        Error::usage("a routed link needs a routed network of a tenant")
            .hint("specify it as the link, `net:NAME`; see `netpipe network list`"),
    )
}

/// The MTU of the host's default route, if that is below Ethernet's. Many clouds drop larger packets without an
/// error, so a container has to announce a segment size that fits.
fn narrow_outbound_mtu(ctx: &Context) -> Option<u32> {
    let mut host = ctx.host_netlink().ok()?;
    let mut ways = [false, true].into_iter().map(anybody);
    let way = ways.find_map(|to| way::get(&mut host, to, None).ok())?;
    let link = link::get_by_index(&mut host, way.link).ok()??;
    let mtu = way.mtu.map_or(link.mtu, |own| own.min(link.mtu));
    (mtu < USUAL_MTU).then_some(mtu.max(LEAST_MTU_OF_IPV6))
}

/// Whether a bridge is there by somebody's choice, and not only for its users. It may have a trunk.
pub(crate) fn is_chosen(ctx: &Context, name: &IfName) -> Result<bool> {
    let found = links::find(&mut ctx.host_netlink()?, name)?;
    Ok(found.is_some_and(|link| !link.alias.as_deref().is_some_and(is_auto_bridge)))
}
