//! One tenant's router, as a comparison sees it.

use crate::managed_network::{ManagedNetworks, TenantNameAndManagedNetworks};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::router::{RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::TenantName;
use netpipe_sys::netns::Netns;

pub(crate) struct RouterSnapshot<'s> {
    pub served: &'s ManagedNetworks,
    pub tenant: &'s TenantName,
    /// None for a router that is yet to be created.
    pub netns: Option<&'s Netns>,
    /// The links, addresses and routes in the kernel.
    pub there: &'s RouterNetlinkDump,
    /// The tenant's routed attachments on this host.
    pub routed: &'s [AttachmentRecord],
}

/// Reads a tenant's router for `compare`. A missing router has no differences. Nor has one without networks, because
/// the store may be the wrong one.
pub(crate) fn with_freshly_read_snapshot<T: Default>(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    compare: impl FnOnce(&RouterSnapshot<'_>) -> Result<T>,
) -> Result<T> {
    let router = RouterNetnsHandle::open(&names::router_netns_name(tenant.name, ctx.store_id()?))?;
    let Some(mut router) = router.filter(|_| tenant.served.tenants.contains_key(tenant.name))
    else {
        return Ok(T::default());
    };
    // The kernel is read before the records, so each link that a command has created has its record.
    let there = router.read_snapshot()?;
    compare(&RouterSnapshot {
        served: tenant.served,
        tenant: tenant.name,
        netns: Some(&router.netns),
        there: &there,
        routed: &list_routed_attachments(ctx, tenant, true)?,
    })
}

/// The tenant's routed attachments on this host. A new tenant has none, and does not pay for a search.
pub(crate) fn list_routed_attachments(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    has_router: bool,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let number = tenant.served.tenants.get(tenant.name);
    match number.copied().map(names::host_uplink_ifname) {
        Some(uplink) if has_router || registry.link_is_used(&uplink)? => {
            registry.find_attachments_on_link(&uplink, |_| true)
        }
        _ => Ok(Vec::new()),
    }
}
