//! The kernel state and the records of one tenant's router, read together for a comparison.

use crate::managed_network::{ManagedNetworks, TenantNetworksView};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::router::{RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::TenantName;
use netpipe_sys::netns::Netns;

pub(crate) struct RouterSnapshot<'s> {
    pub managed_networks: &'s ManagedNetworks,
    pub tenant: &'s TenantName,
    /// The router's network namespace. `None` if the router does not exist yet.
    pub netns: Option<&'s Netns>,
    pub router_state: &'s RouterNetlinkDump,
    /// The tenant's attachments on this host that have their own veth pair to the router.
    pub routed_attachments: &'s [AttachmentRecord],
}

/// Reads a tenant's router and passes it to `compare`. Returns the default value if the router does
/// not exist, or if the tenant has no networks, which may mean that the wrong store is in use.
pub(crate) fn run_with_fresh_router_snapshot<T: Default>(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    compare: impl FnOnce(&RouterSnapshot<'_>) -> Result<T>,
) -> Result<T> {
    let router = RouterNetnsHandle::open(&names::router_netns_name(tenant.name, ctx.store_id()?))?;
    let Some(mut router) = router else {
        return Ok(T::default());
    };
    if !tenant.managed_networks.tenants.contains_key(tenant.name) {
        return Ok(T::default());
    }

    // Read the kernel before the records, so that every link that a command has created already has
    // its record.
    let router_state = router.read_snapshot()?;
    compare(&RouterSnapshot {
        managed_networks: tenant.managed_networks,
        tenant: tenant.name,
        netns: Some(&router.netns),
        router_state: &router_state,
        routed_attachments: &list_routed_attachments(ctx, tenant, true)?,
    })
}

/// Returns the tenant's routed attachments on this host, which are recorded under the name of the
/// router's uplink. Skips the search if `has_router` is false and no attachment uses the uplink.
pub(crate) fn list_routed_attachments(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    has_router: bool,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let number = tenant.managed_networks.tenants.get(tenant.name);
    match number.copied().map(names::host_uplink_ifname) {
        Some(uplink) if has_router || registry.is_link_used_by_attachment(&uplink)? => {
            registry.find_attachments_on_link(&uplink, |_| true)
        }
        _ => Ok(Vec::new()),
    }
}
