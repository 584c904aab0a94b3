//! Updates a managed network's *gateway*, the host's NAT and a tenant's router, under their locks
//! and in the order that `converge` describes.

use std::collections::BTreeSet;

use crate::change_plan::{ConvergePlan, FatalErrorScope, PlannedChange};
use crate::loop_guard;
use crate::managed_network::{ManagedNetworks, NamedNetworkSpec};
use crate::nat::uplink_addressing;
use crate::router::compare::RouterSyncPolicy;
use crate::router::vlan_link;
use crate::{access, hub, lookup, nat, router};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::lock::FileLock;

pub(crate) const ALL_NETWORKS_FATAL: FatalErrorScope<'static> = None;
pub(crate) const NO_NETWORK_FATAL: FatalErrorScope<'static> = Some(&[]);

#[derive(Clone, Copy)]
pub(crate) struct GatewayUpdate<'a> {
    pub tenant: Option<&'a TenantName>,
    /// The networks that the caller is setting up, whose planning failures are errors. With
    /// `ALL_NETWORKS_FATAL`, no network is being set up. The router's planning failures are then
    /// errors, but NAT's failure to plan a network's bridge is only a warning.
    pub fatal_networks: FatalErrorScope<'a>,
    /// The networks whose links and bridges may still have to be deleted.
    pub removed_networks: &'a [NamedNetworkSpec],
    pub policy: RouterSyncPolicy,
}

impl<'a> GatewayUpdate<'a> {
    pub(crate) const NAT_ONLY: Self = Self {
        tenant: None,
        fatal_networks: ALL_NETWORKS_FATAL,
        removed_networks: &[],
        policy: RouterSyncPolicy::None,
    };

    pub(crate) fn new_update_of_nat_and_router(tenant: &'a TenantName) -> Self {
        Self { tenant: Some(tenant), ..Self::NAT_ONLY }
    }
}

/// Converges the host's NAT and, if `update` has a tenant, that tenant's router. NAT is skipped if
/// only its published ports or tunnels differ.
pub(crate) fn converge_host_nat_and_tenant_router(
    ctx: &Context,
    update: GatewayUpdate<'_>,
) -> Result<bool> {
    let GatewayUpdate { tenant, fatal_networks, removed_networks, policy } = update;
    let (mut managed_networks, locks) = lock_and_read_networks(ctx, tenant, removed_networks)?;
    // `range_changed` says that the tenants have got a new range of source addresses, under which
    // the host sees them. NAT's rules contain that range.
    let range_changed =
        uplink_addressing::choose_and_save_tenant_snat_range(ctx, &mut managed_networks)?;

    // If the caller names networks whose failures are fatal, those are the ones being set up.
    let new_networks = fatal_networks.unwrap_or_default();

    let converge_nat = || -> Result<bool> {
        if !range_changed && !has_nat_drift(ctx, &managed_networks)? {
            return Ok(false);
        }
        converge_hub_and_nat(ctx, &managed_networks, Some(new_networks))
    };
    let mut left_bridges = BTreeSet::new();
    let mut converge_router = |name| {
        let changes = router::compare::plan_router_changes(
            ctx,
            &managed_networks,
            name,
            removed_networks,
            policy,
        )?;
        left_bridges = vlan_link::list_bridges_losing_port(ctx, &changes)?;
        let joined = loop_guard::list_vlans_about_to_join_fabric(&managed_networks, name, &changes);
        let changed = apply_tenant_router_changes(ctx, name, changes, fatal_networks);
        // A loop fails no attachment: its other path still carries the VLAN.
        let fatal_loops = match policy {
            RouterSyncPolicy::Create | RouterSyncPolicy::Repair => NO_NETWORK_FATAL,
            _ => fatal_networks,
        };
        loop_guard::probe_and_disconnect_looping_vlans(ctx, name, &joined, fatal_loops)?;
        changed
    };

    // `|` runs both sides, from left to right.
    let changed = match tenant {
        None => converge_nat()?,
        Some(name) if must_converge_nat_before_router(&managed_networks, name) => {
            converge_nat()? | converge_router(name)?
        }
        Some(name) => converge_router(name)? | converge_nat()?,
    };

    uplink_addressing::delete_saved_snat_range_if_unused(ctx, &managed_networks)?;
    let removed_bridges = vlan_link::list_bridges_of_networks(removed_networks);
    delete_unused_bridges_and_records(ctx, &removed_bridges)?;
    drop(locks);

    let left_bridges = &BTreeSet::from_iter(&left_bridges) - &removed_bridges;
    if !left_bridges.is_empty() {
        let _locks = ctx.lock_links(&mut ctx.open_host_netlink()?, &left_bridges)?;
        delete_unused_bridges_and_records(ctx, &left_bridges)?;
    }
    Ok(changed)
}

/// Returns whether NAT is converged before the tenant's router. NAT's rules protect the host from
/// the uplinks, so they are installed before a router is created, and removed after it is deleted.
fn must_converge_nat_before_router(
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> bool {
    managed_networks.tenants.contains_key(tenant) && managed_networks.nat_config().is_needed()
}

fn delete_unused_bridges_and_records(ctx: &Context, bridges: &BTreeSet<&IfName>) -> Result<()> {
    vlan_link::delete_unused_bridges(ctx, bridges)?;
    for bridge in bridges {
        netpipe_host::bridge::bridge_record::delete_if_auto_bridge_gone(ctx, bridge)?;
    }
    Ok(())
}

/// Converges the host's NAT, including the forwards of all published ports.
pub(crate) fn converge_host_nat(
    ctx: &Context,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<bool> {
    let (mut managed_networks, locks) = lock_and_read_networks(ctx, None, &[])?;
    let range_changed =
        uplink_addressing::choose_and_save_tenant_snat_range(ctx, &mut managed_networks)?;
    let changed = converge_hub_and_nat(ctx, &managed_networks, fatal_networks)?;
    uplink_addressing::delete_saved_snat_range_if_unused(ctx, &managed_networks)?;
    drop(locks);

    // If the tenants have got a new range of source addresses, each router has to adopt that range.
    if range_changed {
        converge_tenant_routers_or_warn(ctx, lookup::list_tenants_with_router(ctx)?)?;
    }
    Ok(changed || range_changed)
}

/// Converges the router of each of `tenants`. A failure is only a warning, so that one broken
/// router does not hold up the others, but an interruption ends the loop.
pub(crate) fn converge_tenant_routers_or_warn(
    ctx: &Context,
    tenants: BTreeSet<TenantName>,
) -> Result<bool> {
    let mut changed = false;
    for tenant in tenants {
        match converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate::new_update_of_nat_and_router(&tenant),
        ) {
            Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                ctx.warn(format!("router of {tenant}: {error}"));
            }
            result => changed |= result?,
        }
    }
    Ok(changed)
}

/// Locks the host links of the NAT networks and of `tenant`, then the routes, and then, if there is
/// a tenant, the services. Returns the networks as read while holding the locks, and the locks.
pub(crate) fn lock_and_read_networks(
    ctx: &Context,
    tenant: Option<&TenantName>,
    removed_networks: &[NamedNetworkSpec],
) -> Result<(ManagedNetworks, Vec<FileLock>)> {
    // The networks are read twice: here to learn which links to lock, and again at the end, because
    // they may have changed during the wait for the locks.
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let number = tenant.and_then(|name| managed_networks.tenants.get(name));
    let uplink = number.copied().map(names::host_uplink_ifname);
    let links = removed_networks
        .iter()
        .map(|(_, spec)| spec)
        .chain(managed_networks.networks.values())
        .filter(|spec| spec.nat || spec.tenant.as_ref() == tenant)
        .filter_map(|spec| spec.bridge.as_ref())
        .chain(&uplink)
        .collect();

    let (mut locks, _) = ctx.lock_links(&mut ctx.open_host_netlink()?, &links)?;
    locks.push(ctx.lock_routes()?);
    if tenant.is_some() {
        locks.push(ctx.lock_router_service_tables()?);
    }

    Ok((lookup::read_managed_networks(ctx)?, locks))
}

/// Returns whether NAT differs from the desired state, ignoring published ports and tunnels. Reads
/// no attachment records.
pub(crate) fn has_nat_drift(ctx: &Context, managed_networks: &ManagedNetworks) -> Result<bool> {
    let full_comparison = false;
    let plan = nat::compare::plan_nat_changes(ctx, managed_networks, full_comparison)?;
    Ok(!plan.has_nothing_to_apply())
}

pub(crate) fn plan_full_nat_changes(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<ConvergePlan> {
    let full_comparison = true;
    nat::compare::plan_nat_changes(ctx, managed_networks, full_comparison)
}

/// Applies the planned changes of a tenant's router, and compares a newly created access list table
/// once more.
pub(crate) fn apply_tenant_router_changes(
    ctx: &Context,
    tenant: &TenantName,
    changes: Vec<PlannedChange>,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<bool> {
    let creates_access_table = changes.iter().any(PlannedChange::creates_access_table);
    let apply_result = converge_hub_then_apply_changes(ctx, changes, fatal_networks);

    // A container that starts while the access list table is missing takes no lock, so its names
    // may have been recorded after the table was planned. A second comparison finds them. It runs
    // even if one of the changes has failed.
    let reconverge_result = if creates_access_table {
        access::reconverge_new_access_table(ctx, tenant)
    } else {
        Ok(false)
    };

    let changed = apply_result?;
    reconverge_result?;
    Ok(changed)
}

pub(crate) fn converge_hub_then_apply_changes(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<bool> {
    if ctx.local_fabric_overlay_config().is_some() && !changes.is_empty() {
        hub::compare::converge_fabric_hub_netns(ctx)?;
    }
    ConvergePlan::from(changes).apply(ctx, fatal_networks)
}

/// Converges the hub of a fabric, and then NAT. The caller holds the locks.
fn converge_hub_and_nat(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<bool> {
    let mut changed = ctx.local_fabric_overlay_config().is_some()
        && hub::compare::converge_fabric_hub_netns(ctx)?;
    changed |= plan_full_nat_changes(ctx, managed_networks)?.apply(ctx, fatal_networks)?;

    // Run a second round: a bridge whose gateway was removed in the first round no longer needs
    // forwarding.
    if has_nat_drift(ctx, managed_networks)? {
        changed |= plan_full_nat_changes(ctx, managed_networks)?.apply(ctx, fatal_networks)?;
    }
    Ok(changed)
}
