//! Brings the hub, the host's NAT and the tenants' routers to the state that the records ask for.
//!
//! Callers use [`plan_component_convergence`] and [`converge`]; nothing else changes a router.
//!
//! Locks are taken in the order links, routes, services. The hub's rules
//! come before any tunnel, and before NAT, which would let a container send as this host. NAT's rules come before
//! an uplink, which they keep from the host's services, and are removed after the last one.
//!
//! Nothing here has a record of its own, so each comparison also finishes what a crash has left. Only stale
//! connections need [notes](flow_cleanup_journal) for that.

use std::collections::BTreeSet;
use std::slice::from_ref;

use crate::address_reuse;
use crate::change_plan::{ConvergePlan, NetworksWithFatalErrors, PlannedChange};
use crate::managed_network::{ManagedNetworks, NamedNetworkSpec};
use crate::mesh::model::MeshChange;
use crate::nat::uplink_addressing;
use crate::ports::desired::attachment_publishes_ports;
use crate::ports::{fabric_ports, reservation_sockets};
use crate::router::compare::RouterCreateOrRemovePolicy;
use crate::router::vlan_link;
use crate::{
    access, flow_cleanup_journal, host_member, hub, lookup, nat, nft_diff, router, services,
};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_exec::overlay;
use netpipe_host::nat_undo;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, NetworkName, NetworkSpec, TenantName};
use netpipe_sys::lock::FileLock;

/// A scope that `check` reports on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConvergeComponentId {
    /// The hub of a fabric, with the host's rules for the transport.
    Hub,
    /// The host's NAT table, forwarding switches, and gateways on bridges.
    Nat,
    /// The host's table and routes as a member of tenants' networks.
    Member,
    Router(TenantName),
}

/// What to converge. A scope that concerns no router and no NAT takes no lock.
#[derive(Debug, Clone, Copy)]
pub enum ConvergeScope<'a> {
    /// All parts. The fault of one tenant or network is only a warning.
    Host,
    Part(&'a ConvergeComponentId),
    /// What a killed removal of networks may have left: the existing routers, and NAT.
    Leftovers,
    /// A router, if nothing needs it. With `force`, containers on a router without networks do not count.
    UnusedRouter {
        tenant: &'a TenantName,
        force: bool,
    },
    /// The host's NAT, if no network needs it.
    UnusedNat,
    /// The gateway that an attachment needs before it can be made.
    ForRequest(&'a AttachRequest),
    /// The gateway and the published ports of a recorded attachment.
    ForRecord(&'a AttachmentRecord),
    /// The host's own addresses, routes, tunnels or forwarding have changed.
    HostRouting,
    /// An engine's published ports, or its address for the host, may have changed.
    HostGateway,
    /// The records of networks have changed from the first list to the second. Each is of one tenant, or of none.
    Networks(&'a [NamedNetworkSpec], &'a [NamedNetworkSpec]),
    /// The records of these attachments have been written, and their links are about to be created.
    NewAttachments(&'a [&'a AttachmentRecord]),
    /// The links of these attachments have been created or repaired.
    Linked(&'a [&'a AttachmentRecord]),
    /// The records of these attachments have been changed, renamed or deleted. One that is marked as detaching has
    /// lost its link.
    Attachments(&'a [&'a AttachmentRecord]),
    /// An attachment's record has changed from the first to the second, in nothing but its owner or its names.
    Renamed(&'a AttachmentRecord, &'a AttachmentRecord),
    /// Only the services or the health of these attachments have changed. This does not wait for the lock of the routes.
    Backends(&'a [&'a AttachmentRecord]),
    /// An attachment leaves its services, because its link is about to be removed.
    Leaving(&'a AttachmentRecord),
    /// The services in all routers: a host is drained or unreachable, or a service or a port on every host has gone.
    Services,
    /// The agent has seen these changes of a tenant in the store. Routes take no lock, names that of the routes, and
    /// backends that of the services.
    Mesh(&'a TenantName, &'a [MeshChange]),
}

/// How much of a router's access lists and services a comparison reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonDepth {
    /// Only the parts that belong to no attachment, unless these differ.
    Frame,
    Whole,
}

/// Compares a part with the records. It changes nothing and takes no lock.
pub fn plan_component_convergence(
    ctx: &Context,
    part: &ConvergeComponentId,
) -> Result<ConvergePlan> {
    plan_convergence_to_depth(ctx, part, ComparisonDepth::Whole)
}

/// The same to a given depth.
pub fn plan_convergence_to_depth(
    ctx: &Context,
    part: &ConvergeComponentId,
    depth: ComparisonDepth,
) -> Result<ConvergePlan> {
    let leeway = match depth {
        ComparisonDepth::Frame => RouterCreateOrRemovePolicy::Frame,
        ComparisonDepth::Whole => RouterCreateOrRemovePolicy::None,
    };
    let served = || lookup::read_managed_networks(ctx);
    Ok(match part {
        ConvergeComponentId::Hub => hub::compare::plan_fabric_hub_netns_changes(ctx)?.into(),
        ConvergeComponentId::Nat => {
            let mut plan = nat::compare::plan_nat_changes(ctx, &served()?, true)?;
            if flow_cleanup_journal::has_entries_of_dead_processes(ctx) {
                let line = "an interrupted command has left connections with their old translation";
                plan.changes
                    .push(PlannedChange::new(line.into(), Vec::new()));
            }
            plan
        }
        ConvergeComponentId::Member => {
            host_member::compare::plan_host_filter_and_route_changes(ctx)?.into()
        }
        ConvergeComponentId::Router(name) => {
            router::compare::plan_router_changes(ctx, &served()?, name, &[], leeway)?.into()
        }
    })
}

/// Makes a scope match the records, after whatever has to be there first. Returns whether anything changed.
///
/// To undo it, put the earlier records back and converge again. The caller may hold the locks of targets, but
/// those of links only with [`ConvergeScope::NewAttachments`], [`ConvergeScope::Linked`] and
/// [`ConvergeScope::Attachments`].
pub fn converge(ctx: &Context, scope: ConvergeScope<'_>) -> Result<bool> {
    // This comes first, so that no freed address or port is used again while flows still lead there.
    let has_cleaned_up = flow_cleanup_journal::finish_abandoned_cleanups(ctx)?;
    Ok(converge_without_journal_recovery(ctx, scope)? || has_cleaned_up)
}

fn converge_without_journal_recovery(ctx: &Context, scope: ConvergeScope<'_>) -> Result<bool> {
    match scope {
        ConvergeScope::Host => converge_whole_host(ctx),
        ConvergeScope::Part(ConvergeComponentId::Hub) => ctx
            .lock_routes()
            .and_then(|_lock| hub::compare::converge_fabric_hub_netns(ctx)),
        ConvergeScope::Part(ConvergeComponentId::Nat) => converge_host_nat(ctx, None),
        ConvergeScope::Part(ConvergeComponentId::Member) => {
            host_member::compare::converge_host_member(ctx)
        }
        ConvergeScope::Part(ConvergeComponentId::Router(name)) => {
            converge_nat_and_router(ctx, Some(name), None, &[], RouterCreateOrRemovePolicy::None)
        }
        ConvergeScope::Leftovers => Ok(converge_tenant_routers_or_warn(
            ctx,
            lookup::list_tenants_with_router(ctx)?,
        )? | converge(ctx, ConvergeScope::HostRouting)?),
        ConvergeScope::UnusedRouter { tenant, force } => {
            remove_router_if_unused(ctx, tenant, force)
        }
        ConvergeScope::UnusedNat => {
            let served = lookup::read_managed_networks(ctx)?;
            let is_left = !served.nat_config().is_needed() && has_nat_drift(ctx, &served)?;
            Ok(is_left
                && converge_nat_and_router(ctx, None, None, &[], RouterCreateOrRemovePolicy::None)?)
        }
        ConvergeScope::ForRequest(request) => ensure_gateway_for_request(ctx, request),
        ConvergeScope::ForRecord(record) => converge_router_and_nat_for_attachment(ctx, record),
        ConvergeScope::HostRouting if nat_undo::state_file_exists(ctx) => {
            Ok(converge_host_nat(ctx, Some(&[]))? | access::converge_host_address_sets(ctx)?)
        }
        ConvergeScope::HostRouting => Ok(ctx.fabric_overlay().is_some()
            && converge(ctx, ConvergeScope::Part(&ConvergeComponentId::Hub))?),
        ConvergeScope::HostGateway => converge_docker_host_gateway_dnat(ctx, &[]),
        ConvergeScope::Networks(before, after) => converge_changed_networks(ctx, before, after),
        ConvergeScope::NewAttachments(all) => {
            let changed =
                create_missing_routers(ctx, all)? | converge_host_member_if_affected(ctx, all)?;
            let changed = changed
                | address_reuse::block_for_lagging_hosts(ctx, all)?
                | access::converge_attachment_access_lists(ctx, all, true)?;
            Ok(changed
                | services::sync_services_of_local_attachments(ctx, all)?
                | converge_port_forwards(ctx, all)?)
        }
        ConvergeScope::Linked(all) => Ok(converge_host_member_if_affected(ctx, all)?
            | services::sync_services_of_local_attachments(ctx, all)?),
        ConvergeScope::Attachments(all) => {
            let changed = access::converge_attachment_access_lists(ctx, all, false)?
                | services::sync_services_of_local_attachments(ctx, all)?;
            Ok(changed
                | converge_port_forwards(ctx, all)?
                | converge_host_member_if_affected(ctx, all)?)
        }
        ConvergeScope::Renamed(before, after) => {
            Ok(access::converge_renamed_attachment(ctx, before, after)?
                | address_reuse::unblock_ip_traffic_if_same_owner(ctx, after)?)
        }
        ConvergeScope::Backends(all) => services::sync_services_of_local_attachments(ctx, all),
        ConvergeScope::Leaving(record) => services::withdraw_backend(ctx, record),
        ConvergeScope::Services => services::converge_all_routers(ctx),
        ConvergeScope::Mesh(tenant, all) => {
            let changed = update_remote_container_routes(ctx, tenant, all)?
                | access::apply_remote_container_name_changes(ctx, tenant, all)?;
            Ok(changed | services::apply_mesh_changes_to_frontends(ctx, tenant, all)?)
        }
    }
}

/// Lets NAT follow a change of the host's links, addresses or routes: it has links with an address forward, and shares
/// those switches with direct routes. A failure only warns, because that change works without it.
pub fn sync_nat_with_host_routing(ctx: &Context) {
    if let Err(error) = converge(ctx, ConvergeScope::HostRouting) {
        ctx.warn(format!(
            "cannot update the NAT settings: {error}; see `netpipe check`"
        ));
    }
}

/// Sets the routes among these changes. One that fails does not hold up the others.
fn update_remote_container_routes(
    ctx: &Context,
    tenant: &TenantName,
    all: &[MeshChange],
) -> Result<bool> {
    let router = names::router_netns_name(tenant, ctx.store_id()?);
    let mut outcome = Ok(false);
    for change in all {
        if let MeshChange::Route(ip, route) = change {
            outcome = outcome.and(
                overlay::set_or_delete_remote_container_route(&router, *ip, route.as_ref())
                    .map(|()| true),
            );
        }
    }
    outcome
}

/// Returns when no command is changing this part, so that a difference that remains is drift.
pub fn wait_for_running_commands(ctx: &Context, part: &ConvergeComponentId) -> Result<()> {
    let tenant = match part {
        ConvergeComponentId::Hub | ConvergeComponentId::Member => {
            return ctx.lock_routes().map(drop);
        }
        ConvergeComponentId::Nat => None,
        ConvergeComponentId::Router(tenant) => Some(tenant),
    };
    // Between a record's change and that of its ports, an attach or a detach holds only its link's lock.
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let busy = published.iter().filter(|record| record.is_unfinished());
    let links = busy.map(|record| &record.link).collect();
    drop(ctx.lock_links(&mut ctx.open_host_netlink()?, &links)?);
    lock_and_read_networks(ctx, tenant, &[]).map(drop)
}

fn converge_whole_host(ctx: &Context) -> Result<bool> {
    let changed = converge_host_nat(ctx, Some(&[]))?
        | converge_tenant_routers_or_warn(ctx, lookup::tenant_names_with_network_or_router(ctx)?)?;
    Ok(changed
        | converge(ctx, ConvergeScope::Part(&ConvergeComponentId::Hub))?
        | host_member::compare::converge_host_member(ctx)?)
}

/// Converges the host as a member, if one of these attachments is its own.
fn converge_host_member_if_affected(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let is_meant = records.iter().any(|record| record.is_host_target());
    Ok(is_meant
        && (host_member::compare::converge_host_member(ctx)?
            | converge_docker_host_gateway_dnat(ctx, records)?))
}

fn converge_docker_host_gateway_dnat(ctx: &Context, left: &[&AttachmentRecord]) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    host_member::compare::plan_host_gateway_dnat_changes(ctx, left)?.apply(ctx, None)
}

fn converge_tenant_routers_or_warn(ctx: &Context, tenants: BTreeSet<TenantName>) -> Result<bool> {
    let mut changed = false;
    for tenant in tenants {
        match converge_nat_and_router(
            ctx,
            Some(&tenant),
            None,
            &[],
            RouterCreateOrRemovePolicy::None,
        ) {
            Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                ctx.warn(format!("router of {tenant}: {error}"));
            }
            done => changed |= done?,
        }
    }
    Ok(changed)
}

/// Removes the router of a tenant without networks, or in a fabric without containers on this host.
fn remove_router_if_unused(ctx: &Context, tenant: &TenantName, force: bool) -> Result<bool> {
    let served = lookup::read_managed_networks(ctx)?;
    if !served.tenants.contains_key(tenant) {
        let leeway = if force {
            RouterCreateOrRemovePolicy::Force
        } else {
            RouterCreateOrRemovePolicy::None
        };
        return converge_nat_and_router(ctx, Some(tenant), None, &[], leeway);
    }
    if !lookup::is_router_unused(ctx, &served, tenant)? {
        return Ok(false);
    }
    let (mut served, _locks) = lock_and_read_networks(ctx, Some(tenant), &[])?;
    if !lookup::is_router_unused(ctx, &served, tenant)? {
        return Ok(false);
    }
    let networks = served.networks_of_tenant(tenant);
    let gone = Vec::from_iter(networks.map(|(name, spec)| (name.clone(), spec.clone())));
    if let Some((router, number)) =
        lookup::open_router_netns(ctx, tenant)?.zip(served.tenants.remove(tenant))
    {
        router::connection_limit::remember_if_limit_was_hit(&router, number);
    }
    let changes = router::compare::plan_router_changes(
        ctx,
        &served,
        tenant,
        &gone,
        RouterCreateOrRemovePolicy::None,
    )?;
    // A container without a record is on the router, or one whose namespace is about to end.
    if changes.iter().any(|change| change.steps.is_err()) {
        return Ok(false);
    }
    ConvergePlan::from(changes).apply(ctx, None)?;
    vlan_link::delete_unused_bridges(ctx, &gone).map(|()| true)
}

/// If the gateway is there, a few requests to the kernel tell so, however many containers and tenants there are.
fn ensure_gateway_for_request(ctx: &Context, request: &AttachRequest) -> Result<bool> {
    let registry = ctx.registry()?;
    let named = |name: &NetworkName| Some((name.clone(), registry.network(name).ok()??));
    let candidates = match &request.network {
        Some(name) => Vec::from_iter(named(name)),
        None if nat_undo::state_file_exists(ctx) => registry.readable_networks()?,
        None => Vec::new(),
    };
    let is_meant = |spec: &NetworkSpec| {
        let is_there =
            spec.bridge.as_ref() == Some(&request.link.name) && spec.vlan == request.vlan;
        spec.is_managed() && (is_there || spec.is_routed() && request.network.is_some())
    };
    let mut changed = false;
    for (name, spec) in candidates.into_iter().filter(|(_, spec)| is_meant(spec)) {
        let served = lookup::read_managed_networks(ctx)?;
        let tenant = spec.tenant.as_ref();
        let has_router = tenant.map_or(Ok(true), |name| {
            router::compare::router_has_links_and_nft_table(ctx, &served, name)
        })?;
        if !has_router || has_nat_drift(ctx, &served)? {
            changed |= converge_nat_and_router(
                ctx,
                tenant,
                Some(&[name]),
                &[],
                RouterCreateOrRemovePolicy::Make,
            )?;
        }
    }
    Ok(changed)
}

fn converge_router_and_nat_for_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let tenant = record.tenant.as_ref();
    let network = record.network.as_ref();
    let Some(name) = network.filter(|_| tenant.is_some() || nat_undo::state_file_exists(ctx))
    else {
        return Ok(false);
    };
    let spec = ctx.registry()?.network(name)?;
    if !spec.is_some_and(|spec| spec.is_managed()) {
        return Ok(false);
    }
    // The agent, which has the cache, compares a router at its own events, and not for each of its containers.
    let followed = tenant.filter(|_| ctx.records.config().cache.is_some());
    let seems_whole = |name| {
        router::compare::router_has_links_and_nft_table(
            ctx,
            &lookup::read_managed_networks(ctx)?,
            name,
        )
    };
    let changed = !followed.map_or(Ok(false), seems_whole)?
        && converge_nat_and_router(
            ctx,
            tenant,
            Some(from_ref(name)),
            &[],
            RouterCreateOrRemovePolicy::Repair,
        )?;
    Ok(changed | converge(ctx, ConvergeScope::Attachments(&[record]))?)
}

/// A network that moves to another tenant leaves its old router first.
fn converge_changed_networks(
    ctx: &Context,
    before: &[NamedNetworkSpec],
    after: &[NamedNetworkSpec],
) -> Result<bool> {
    let is_served = |(_, spec): &&NamedNetworkSpec| spec.is_managed();
    let [mut gone, new] =
        [before, after].map(|all| Vec::from_iter(all.iter().filter(is_served).cloned()));
    let mut changed = false;
    let to = new.first().map(|(_, spec)| &spec.tenant);
    if let Some((_, old)) = gone.first().filter(|(_, old)| Some(&old.tenant) != to) {
        changed = converge_nat_and_router(
            ctx,
            old.tenant.as_ref(),
            Some(&[]),
            &gone,
            RouterCreateOrRemovePolicy::Force,
        )?;
        gone.clear();
    }
    if let Some(tenant) = to {
        let names = Vec::from_iter(new.iter().map(|(name, _)| name.clone()));
        changed |= converge_nat_and_router(
            ctx,
            tenant.as_ref(),
            Some(&names),
            &gone,
            RouterCreateOrRemovePolicy::Force,
        )?;
    }
    let is_tenants = before
        .iter()
        .chain(after)
        .any(|(_, it)| it.tenant.is_some());
    if is_tenants && !host_member::compare::list_host_attachments(ctx)?.is_empty() {
        changed |= host_member::compare::converge_host_member(ctx)?;
    }
    // The gateway of such a network is an address of the host.
    if before.iter().chain(after).any(|(_, spec)| spec.nat) {
        changed |= access::converge_host_address_sets(ctx)?;
    }
    Ok(changed)
}

/// In a fabric, a router may have been removed as idle just before an attachment's record was written.
fn create_missing_routers(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut changed = false;
    for record in records.iter().filter(|record| !record.detaching) {
        if let (Some(tenant), Some(_)) = (&record.tenant, ctx.fabric_overlay())
            && lookup::open_router_netns(ctx, tenant)?.is_none()
        {
            let _locks = [ctx.lock_routes()?, ctx.lock_services()?];
            let changes = router::compare::plan_router_changes(
                ctx,
                &lookup::read_managed_networks(ctx)?,
                tenant,
                &[],
                RouterCreateOrRemovePolicy::Make,
            )?;
            changed |= apply_tenant_router_changes(ctx, tenant, changes, Some(&[]))?;
        }
    }
    Ok(changed)
}

/// Converges the tables in which these attachments, or those that they replace, have elements. The routers come
/// first, so that the host sends nothing to a port that a router does not know yet.
fn converge_port_forwards(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let records = records
        .iter()
        .filter(|record| attachment_publishes_ports(record));
    let records = records.flat_map(|record| [Some(*record), record.replaces.as_deref()]);
    let records = Vec::from_iter(records.flatten());
    let tenants = BTreeSet::from_iter(records.iter().map(|record| &record.tenant));
    if tenants.is_empty() {
        return Ok(false);
    }
    let _lock = ctx.lock_routes()?;
    let served = lookup::read_managed_networks(ctx)?;
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let forwards = served.build_port_forwards(&published);
    let mut changes = Vec::new();
    for tenant in tenants.into_iter().flatten() {
        if records.iter().any(|record| record.has_fabric_ports()) {
            changes.extend(fabric_ports::plan_ingress_setup_or_teardown(
                ctx, &served, tenant,
            )?);
        }
        changes.extend(router::compare::plan_table_if_router_exists(
            ctx, &served, tenant, &forwards,
        )?);
    }
    reservation_sockets::sync_sockets_with_published_ports(ctx, &published)?;
    if nft_diff::read_table(host_member::desired::TABLE_NAME, false)?.is_some() {
        changes.extend(host_member::compare::plan_host_gateway_dnat_changes(ctx, &[])?.changes);
    }
    // A router's new rules may depend on those of the host.
    let changed = if changes.iter().any(PlannedChange::writes_nft_table) {
        converge_hub_then_apply_changes(ctx, changes, None)?
    } else {
        ConvergePlan::from(changes).apply(ctx, None)?
    };
    Ok(changed
        | nat::compare::plan_published_port_changes(ctx, &served, &published, forwards.host)?
            .apply(ctx, None)?)
}

/// Converges the host's NAT and a tenant's router. `gone` are networks whose links and bridges may be left.
fn converge_nat_and_router(
    ctx: &Context,
    tenant: Option<&TenantName>,
    focus: NetworksWithFatalErrors<'_>,
    gone: &[NamedNetworkSpec],
    leeway: RouterCreateOrRemovePolicy,
) -> Result<bool> {
    let (mut served, _locks) = lock_and_read_networks(ctx, tenant, gone)?;
    let has_moved = uplink_addressing::choose_and_store_range(ctx, &mut served)?;
    let new = focus.unwrap_or_default();
    for name in new.iter().filter(|name| served.is_host_local_vlan(name)) {
        ctx.warn(format!(
            "the fabric does not carry the VLAN of `{name}`, for trunks may join its bridges; if none do, add it with --layer2"
        ));
    }
    let nat = || -> Result<bool> {
        Ok((has_moved || has_nat_drift(ctx, &served)?)
            && converge_hub_and_nat(ctx, &served, Some(new))?)
    };
    let router = |name| {
        let changes = router::compare::plan_router_changes(ctx, &served, name, gone, leeway)?;
        apply_tenant_router_changes(ctx, name, changes, focus)
    };
    let changed = match tenant {
        None => nat()?,
        Some(name) if served.tenants.contains_key(name) && served.nat_config().is_needed() => {
            nat()? | router(name)?
        }
        Some(name) => router(name)? | nat()?,
    };
    uplink_addressing::release_range_if_unused(ctx, &served)?;
    vlan_link::delete_unused_bridges(ctx, gone)?;
    for bridge in gone.iter().filter_map(|(_, spec)| spec.bridge.as_ref()) {
        netpipe_host::bridge::bridge_record::delete_if_auto_bridge_gone(ctx, bridge)?;
    }
    Ok(changed)
}

/// Converges the host's NAT with all published ports.
fn converge_host_nat(ctx: &Context, focus: NetworksWithFatalErrors<'_>) -> Result<bool> {
    let (mut served, locks) = lock_and_read_networks(ctx, None, &[])?;
    let has_moved = uplink_addressing::choose_and_store_range(ctx, &mut served)?;
    let changed = converge_hub_and_nat(ctx, &served, focus)?;
    uplink_addressing::release_range_if_unused(ctx, &served)?;
    drop(locks);
    if has_moved {
        converge_tenant_routers_or_warn(ctx, lookup::list_tenants_with_router(ctx)?)?;
    }
    Ok(changed || has_moved)
}

/// Locks the host's links of the NAT networks and of a tenant, then the routes, and for a tenant the services.
/// Returns the networks as they are under the locks.
fn lock_and_read_networks(
    ctx: &Context,
    tenant: Option<&TenantName>,
    gone: &[NamedNetworkSpec],
) -> Result<(ManagedNetworks, Vec<FileLock>)> {
    let served = lookup::read_managed_networks(ctx)?;
    let specs = gone.iter().map(|(_, spec)| spec);
    let specs = specs.chain(served.networks.values());
    let specs = specs.filter(|spec| spec.nat || spec.tenant.as_ref() == tenant);
    let number = tenant.and_then(|name| served.tenants.get(name));
    let uplink = number.copied().map(names::host_uplink_ifname);
    let bridges = specs.filter_map(|spec| spec.bridge.as_ref());
    let links = bridges.chain(&uplink).collect();
    let (mut locks, _) = ctx.lock_links(&mut ctx.open_host_netlink()?, &links)?;
    locks.push(ctx.lock_routes()?);
    locks.extend(tenant.map(|_| ctx.lock_services()).transpose()?);
    Ok((lookup::read_managed_networks(ctx)?, locks))
}

/// Whether NAT differs in more than its published ports and tunnels. It reads no attachment.
fn has_nat_drift(ctx: &Context, managed_networks: &ManagedNetworks) -> Result<bool> {
    Ok(!nat::compare::plan_nat_changes(ctx, managed_networks, false)?.has_nothing_to_apply())
}

fn apply_tenant_router_changes(
    ctx: &Context,
    tenant: &TenantName,
    changes: Vec<PlannedChange>,
    focus: NetworksWithFatalErrors<'_>,
) -> Result<bool> {
    let creates_lists = changes.iter().any(PlannedChange::creates_access_table);
    let changed = converge_hub_then_apply_changes(ctx, changes, focus);
    let caught_up = creates_lists.then(|| access::reconverge_new_access_table(ctx, tenant));
    changed.and_then(|changed| caught_up.transpose().map(|_| changed))
}

fn converge_hub_then_apply_changes(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    focus: NetworksWithFatalErrors<'_>,
) -> Result<bool> {
    if ctx.fabric_overlay().is_some() && !changes.is_empty() {
        hub::compare::converge_fabric_hub_netns(ctx)?;
    }
    ConvergePlan::from(changes).apply(ctx, focus)
}

fn converge_hub_and_nat(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    focus: NetworksWithFatalErrors<'_>,
) -> Result<bool> {
    let mut changed =
        ctx.fabric_overlay().is_some() && hub::compare::converge_fabric_hub_netns(ctx)?;
    changed |= nat::compare::plan_nat_changes(ctx, managed_networks, true)?.apply(ctx, focus)?;
    // A bridge that has lost its gateway in the first round need not forward any longer.
    if has_nat_drift(ctx, managed_networks)? {
        changed |=
            nat::compare::plan_nat_changes(ctx, managed_networks, true)?.apply(ctx, focus)?;
    }
    Ok(changed)
}
