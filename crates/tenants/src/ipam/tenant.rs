//! Tenants: each is the networks that name it, and its router.

use std::collections::BTreeMap;

use super::{network_defaults, network_records};
use crate::{ConvergeComponentId, ConvergeScope, lookup};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_host::setup;
use netpipe_plan::router::names;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, TenantExitSelector, TenantName, find_similar_name,
};

#[derive(Debug)]
pub struct LocalTenantOverview {
    pub name: TenantName,
    pub networks: Vec<(NetworkName, NetworkSpec)>,
    /// The router's name in /run/netns.
    pub router: String,
    /// Whether this host has the router.
    pub is_up: bool,
    /// Whether it has to: in a fabric, only with containers.
    pub is_needed: bool,
    /// The host's link to the router, if it has outbound access.
    pub uplink: Option<IfName>,
    /// The limit on its connections from this host to the outside.
    pub max_connections: u32,
    pub exit: Option<TenantExitSelector>,
    /// Those of this host.
    pub attachments: Vec<AttachmentRecord>,
}

pub fn list_local_overviews(ctx: &Context) -> Result<Vec<LocalTenantOverview>> {
    let served = lookup::read_managed_networks(ctx)?;
    let mut attachments: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::AnyTenant])?
    {
        let tenant = record.tenant.clone();
        attachments.entry(tenant).or_default().push(record);
    }
    let tenant = |(name, number): (&TenantName, &u16)| {
        let networks = served
            .networks_of_tenant(name)
            .map(|(name, spec)| (name.clone(), spec.clone()));
        let networks: Vec<_> = networks.collect();
        let has_way_out = networks.iter().any(|(_, spec)| spec.has_outbound_nat());
        Ok(LocalTenantOverview {
            name: name.clone(),
            router: names::router_netns_name(name, ctx.store_id()?),
            is_up: lookup::open_router_netns(ctx, name)?.is_some(),
            is_needed: lookup::host_needs_tenant_router(ctx, name)?,
            uplink: has_way_out.then(|| names::host_uplink_ifname(*number)),
            max_connections: served.max_connections(name),
            exit: served.exits.get(name).cloned(),
            attachments: attachments.remove(&Some(name.clone())).unwrap_or_default(),
            networks,
        })
    };
    served.tenants.iter().map(tenant).collect()
}

pub fn require_local_overview(ctx: &Context, name: &TenantName) -> Result<LocalTenantOverview> {
    let mut all = list_local_overviews(ctx)?;
    if let Some(at) = all.iter().position(|one| one.name == *name) {
        return Ok(all.swap_remove(at));
    }
    let missing = Error::not_found(format!("there is no tenant `{name}`"));
    Err(
        match find_similar_name(name.as_str(), all.iter().map(|one| one.name.as_str())) {
            Some(near) => missing.with_hint(format!("did you mean `{near}`?")),
            None => missing.with_hint("see `netpipe tenant list`"),
        },
    )
}

/// Gives a tenant an exit, or none. The change of one network takes the others along.
pub fn set_exit(ctx: &Context, name: &TenantName, exit: Option<TenantExitSelector>) -> Result<()> {
    let (_, all) = ctx.registry()?.networks_with_revision()?;
    let own = all
        .iter()
        .filter(|(_, it)| it.spec.tenant.as_ref() == Some(name));
    // The change makes its network permanent, so one that is permanent already is the first choice.
    match own.min_by_key(|(_, record)| record.is_declared_by_docker()) {
        Some((network, record)) => network_defaults::store_network_access_lists_exit_ipv6(
            ctx,
            network,
            record,
            record.spec.default_access_lists(),
            exit,
            false,
            &|_| Ok(()),
        )
        .map(drop),
        None => require_local_overview(ctx, name).map(drop),
    }
}

/// Gives a tenant a limit on its connections, or the default.
pub fn set_connection_limit(ctx: &Context, name: &TenantName, most: Option<u32>) -> Result<()> {
    require_local_overview(ctx, name)?;
    with_error_context(&format!("cannot change tenant `{name}`"), || {
        network_records::require_net_admin()?;
        let before = write_connection_limit(ctx, name, most)?;
        let part = ConvergeComponentId::Router(name.clone());
        let Err(error) = crate::converge(ctx, ConvergeScope::Part(&part)) else {
            crate::lagging_hosts::wait_and_warn_of_lagging_hosts(ctx, name);
            return Ok(());
        };
        let ctx = ctx.to_uninterruptible();
        write_connection_limit(&ctx, name, before)?;
        // What has failed may fail again, and has then left the earlier limit in force.
        let _ = crate::converge(&ctx, ConvergeScope::Part(&part));
        Err(error.with_hint("the limit has not changed"))
    })
}

/// Writes the limit into all networks of a tenant, and returns the earlier one.
fn write_connection_limit(
    ctx: &Context,
    name: &TenantName,
    most: Option<u32>,
) -> Result<Option<u32>> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, mut all) = registry.networks_with_revision()?;
        all.retain(|(_, record)| record.spec.tenant.as_ref() == Some(name));
        let mut before = None;
        for (_, record) in &mut all {
            before = std::mem::replace(&mut record.max_connections, most).or(before);
        }
        if registry.put_networks(&all, None, revision)? {
            return Ok(before);
        }
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Removes all networks of a tenant, or none if one is in use. Returns their names.
pub fn delete_with_all_networks(ctx: &Context, name: &TenantName) -> Result<Vec<NetworkName>> {
    with_error_context(&format!("cannot remove tenant `{name}`"), || {
        let (_, mut all) = ctx.registry()?.networks_with_revision()?;
        all.retain(|(_, record)| record.spec.tenant.as_ref() == Some(name));
        if all.is_empty() {
            // A command that was killed may have left the router.
            return crate::converge(ctx, ConvergeScope::Leftovers).map(|_| Vec::new());
        }
        network_records::delete_networks(ctx, &all)?;
        setup::sync_cdi_and_podman_networks_or_warn(ctx);
        Ok(all.into_iter().map(|(name, _)| name).collect())
    })
}
