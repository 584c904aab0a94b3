//! The operations behind `netpipe tenant`. A tenant has no record of its own, and exists as long as
//! a network names it. So each of its settings is written into all of its networks.

use std::collections::BTreeMap;

use super::{guard_setters, network_records, network_update};
use crate::{ConvergeComponentId, ConvergeScope, lookup};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_host::setup;
use netpipe_plan::router::names;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{
    BytesPerSecond, IfName, NetworkName, NetworkSpec, TenantExitSelector, TenantName,
    find_similar_name,
};

#[derive(Debug)]
pub struct LocalTenantOverview {
    pub name: TenantName,
    pub networks: Vec<(NetworkName, NetworkSpec)>,
    /// The name of the router's network namespace in /run/netns.
    pub router: String,
    pub is_up: bool,
    /// Whether this host needs the router. In a fabric, a host usually needs it only while it runs
    /// the tenant's containers.
    pub is_needed: bool,
    /// The host's link to the router. `None` if the tenant has no outbound access.
    pub uplink: Option<IfName>,
    /// The maximum number of the tenant's outbound connections from this host.
    pub max_connections: u32,
    /// The limit on the tenant's traffic between this host and the outside, in each direction.
    pub rate: Option<BytesPerSecond>,
    /// The source address or link that the tenant's outbound traffic must use, if any.
    pub exit: Option<TenantExitSelector>,
    /// The tenant's attachments on this host.
    pub attachments: Vec<AttachmentRecord>,
}

pub fn list_local_tenant_overviews(ctx: &Context) -> Result<Vec<LocalTenantOverview>> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let mut attachments: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in ctx.registry()?.find_attachments(&[AttachmentFilter::AnyTenant])? {
        let tenant = record.tenant.clone();
        attachments.entry(tenant).or_default().push(record);
    }

    let build_overview = |(name, number): (&TenantName, &u16)| {
        let networks: Vec<_> = managed_networks
            .networks_of_tenant(name)
            .map(|(name, spec)| (name.clone(), spec.clone()))
            .collect();
        let has_outbound_access = networks.iter().any(|(_, spec)| spec.has_outbound_nat());
        Ok(LocalTenantOverview {
            name: name.clone(),
            router: names::router_netns_name(name, ctx.store_id()?),
            is_up: lookup::open_router_netns(ctx, name)?.is_some(),
            is_needed: lookup::host_needs_tenant_router(ctx, name)?,
            uplink: has_outbound_access.then(|| names::host_uplink_ifname(*number)),
            max_connections: managed_networks.max_connections(name),
            rate: managed_networks.rates.get(name).copied(),
            exit: managed_networks.exits.get(name).cloned(),
            attachments: attachments.remove(&Some(name.clone())).unwrap_or_default(),
            networks,
        })
    };
    managed_networks.tenants.iter().map(build_overview).collect()
}

pub fn require_local_overview(ctx: &Context, name: &TenantName) -> Result<LocalTenantOverview> {
    let mut overviews = list_local_tenant_overviews(ctx)?;
    if let Some(index) = overviews.iter().position(|overview| overview.name == *name) {
        return Ok(overviews.swap_remove(index));
    }

    let missing = Error::not_found(format!("no such tenant: {name}"));
    Err(
        match find_similar_name(
            name.as_str(),
            overviews.iter().map(|overview| overview.name.as_str()),
        ) {
            Some(similar) => missing.with_hint(format!("did you mean `{similar}`?")),
            None => missing.with_hint("see `netpipe tenant list`"),
        },
    )
}

/// Writes the exit to one of the tenant's networks, which also updates the others.
pub fn set_exit(ctx: &Context, name: &TenantName, exit: Option<TenantExitSelector>) -> Result<()> {
    let (_, networks) = ctx.registry()?.list_networks_with_store_revision()?;
    let tenant_networks =
        networks.iter().filter(|(_, record)| record.spec.tenant.as_ref() == Some(name));
    // Prefer to change a network that Docker has not declared. Changing a Docker-declared network
    // makes it permanent, so it would no longer be removed with its last Docker network.
    let chosen = tenant_networks.min_by_key(|(_, record)| record.is_declared_by_docker());
    let Some((network, before)) = chosen else {
        // A tenant without networks does not exist, so the lookup produces the error for that.
        return require_local_overview(ctx, name).map(drop);
    };

    let mut after = before.clone();
    after.spec.exit = exit;
    with_error_context(&format!("cannot change network `{network}`"), || {
        // Write the network even if it is unchanged, to complete an earlier change that was killed.
        let no_moving_members = [];
        network_update::replace_network_and_update_members(
            ctx,
            network,
            before,
            &after,
            &no_moving_members,
            &|_| Ok(()),
        )?;
        let named = NetworkSpec { exit: after.spec.exit.clone(), ..NetworkSpec::default() };
        guard_setters::save_requester_of_unchanged_guards(ctx, network, before, &named)?;
        network_records::mark_network_permanent(ctx, network)?;
        setup::sync_cdi_and_podman_networks_or_warn(ctx);
        Ok(())
    })
}

/// Sets a tenant's connection limit, or restores the default if `limit` is `None`.
pub fn set_connection_limit(ctx: &Context, name: &TenantName, limit: Option<u32>) -> Result<()> {
    require_local_overview(ctx, name)?;
    set_limit(ctx, name, |record| &mut record.max_connections, limit)
}

/// Sets or removes the limit on a tenant's traffic with the outside.
pub fn set_tenant_bandwidth_limit(
    ctx: &Context,
    name: &TenantName,
    rate: Option<BytesPerSecond>,
) -> Result<()> {
    require_local_overview(ctx, name)?;
    if rate.is_some() {
        ctx.records.reject_outdated_agents()?;
        // A host without the tenant's router would notice only at its first container.
        netpipe_exec::shaping::require_tbf_support()?;
    }
    set_limit(ctx, name, |record| &mut record.rate, rate)
}

/// Selects one of the tenant's limits in the record of a network.
type LimitField<T> = fn(&mut NetworkRecord) -> &mut Option<T>;

fn set_limit<T: Copy + PartialEq>(
    ctx: &Context,
    name: &TenantName,
    field: LimitField<T>,
    limit: Option<T>,
) -> Result<()> {
    with_error_context(&format!("cannot change tenant `{name}`"), || {
        network_records::require_net_admin()?;
        let previous_limit = write_tenant_limit_to_records(ctx, name, field, |_| limit)?;
        let component = ConvergeComponentId::Router(name.clone());
        let Err(error) = crate::converge(ctx, ConvergeScope::Component(&component)) else {
            crate::lagging_hosts::wait_and_warn_of_lagging_hosts(ctx, name);
            return Ok(());
        };

        let ctx = ctx.to_uninterruptible();
        // A limit that another command has set meanwhile stays.
        let revert = |stored| {
            if stored == limit { previous_limit } else { stored }
        };
        write_tenant_limit_to_records(&ctx, name, field, revert)?;
        // Ignore a second failure: the records have the earlier limit again, so the next
        // convergence of the router applies it.
        let _ = crate::converge(&ctx, ConvergeScope::Component(&component));
        Err(error.with_hint("the limit has not changed"))
    })
}

/// Returns the previous limit.
fn write_tenant_limit_to_records<T: Copy>(
    ctx: &Context,
    name: &TenantName,
    field: LimitField<T>,
    change: impl Fn(Option<T>) -> Option<T>,
) -> Result<Option<T>> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, mut networks) = registry.list_networks_with_store_revision()?;
        networks.retain(|(_, record)| record.spec.tenant.as_ref() == Some(name));
        let mut before = None;
        for (_, record) in &mut networks {
            let limit = field(record);
            before = limit.or(before);
            *limit = change(*limit);
        }
        if registry.put_networks_if_unchanged_since(&networks, None, revision)? {
            return Ok(before);
        }
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Removes all networks of a tenant, or none if any is in use. Returns the names of the removed
/// networks.
pub fn delete_with_all_networks(ctx: &Context, name: &TenantName) -> Result<Vec<NetworkName>> {
    with_error_context(&format!("cannot remove tenant `{name}`"), || {
        let (_, mut networks) = ctx.registry()?.list_networks_with_store_revision()?;
        networks.retain(|(_, record)| record.spec.tenant.as_ref() == Some(name));
        if networks.is_empty() {
            // The tenant has no networks, but a killed command may have left its router behind.
            return crate::converge(ctx, ConvergeScope::Leftovers).map(|_| Vec::new());
        }

        network_records::delete_networks(ctx, &networks)?;
        setup::sync_cdi_and_podman_networks_or_warn(ctx);
        Ok(networks.into_iter().map(|(name, _)| name).collect())
    })
}
