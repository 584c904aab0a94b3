//! Makes the hub, the host's NAT and the tenants' routers match the records. Comparing everything
//! at each container's start would be slow, so a `ConvergeScope` says what has happened. Functions
//! that converge return whether anything changed. No progress is recorded, so each comparison also
//! finishes the work of a crashed command.
//!
//! The order matters. The hub's rules are installed before any tunnel, and before NAT, which would
//! otherwise let a container send with this host's address. NAT's rules keep the uplinks away from
//! the host's services, so they are installed before the first uplink and removed after the last.
//! Locks are taken in the order links, routes, services.

use std::collections::BTreeSet;
use std::slice::from_ref;

use crate::address_reuse;
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::gateway_update::{
    ALL_NETWORKS_FATAL, GatewayUpdate, NO_NETWORK_FATAL, apply_tenant_router_changes,
    converge_host_nat, converge_host_nat_and_tenant_router, converge_tenant_routers_or_warn,
    has_nat_drift, lock_and_read_networks, plan_full_nat_changes,
};
use crate::managed_network::NamedNetworkSpec;
use crate::mesh::model::IncrementalRouterUpdate;
use crate::port_forward_update::converge_port_forwards;
use crate::router::compare::RouterSyncPolicy;
use crate::router_removal::remove_router_if_unused;
use crate::{access, flow_cleanup_journal, host_member, hub, lookup, loop_guard, router, services};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::overlay;
use netpipe_host::nat_undo;
use netpipe_plan::loops::fabric_vlan_of;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, NetworkSpec, TenantName, VlanSet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConvergeComponentId {
    /// The fabric's hub namespace, and the host's nftables rules for the fabric's transport.
    Hub,
    /// The host's NAT table, its forwarding sysctls, and the gateway addresses on its bridges.
    Nat,
    /// The nftables table and the routes that the host needs as a member of tenants' networks.
    Member,
    Router(TenantName),
}

/// Selects what `converge` updates. The variants up to `ForRecord` name a part of the host. The
/// later variants name a change, and select whatever that change affects.
#[derive(Debug, Clone, Copy)]
pub enum ConvergeScope<'a> {
    /// Every component on the host. A failure in a tenant's router, or in planning a network's
    /// bridge, is only a warning.
    Host,
    /// One component.
    Component(&'a ConvergeComponentId),
    /// The existing routers and NAT, where a killed command that was removing networks may have
    /// left objects behind.
    Leftovers,
    /// A tenant's router, which is removed if nothing needs it. With `force`, a router without
    /// networks is removed even if containers are still attached.
    UnusedRouter { tenant: &'a TenantName, force: bool },
    /// The host's NAT, which is removed if no network needs it.
    UnusedNat,
    /// The gateway that must exist before the requested attachment can be created.
    ForRequest(&'a AttachRequest),
    /// The request's link is locked, and is missing: its tenant's router may have gone as idle, and
    /// have taken the bridge along.
    ForMissingBridge(&'a AttachRequest),
    /// The gateway, access lists, services and published ports of a recorded attachment.
    ForRecord(&'a AttachmentRecord),
    /// The host's own addresses, routes, tunnels or forwarding have changed.
    HostRouting,
    /// A container engine's published ports, or the address by which its containers reach the host,
    /// may have changed.
    HostGateway,
    /// Network records have changed: the fields hold the records before and after the change.
    /// Within each list, all networks have the same tenant, or no tenant.
    Networks(&'a [NamedNetworkSpec], &'a [NamedNetworkSpec]),
    /// The records of these attachments have been written, and their links are about to be created.
    NewAttachments(&'a [&'a AttachmentRecord]),
    /// The links of these attachments have been created or repaired.
    Linked(&'a [&'a AttachmentRecord]),
    /// The records of these attachments have been changed, renamed or deleted. An attachment that
    /// is marked as detaching no longer has a link.
    Attachments(&'a [&'a AttachmentRecord]),
    /// An attachment's owner or names may have changed. This scope does not look for other changes
    /// to the record. The fields hold the attachment's record before and after the change.
    Renamed(&'a AttachmentRecord, &'a AttachmentRecord),
    /// Only the services or the health of these attachments have changed. This scope does not wait
    /// for the routes lock.
    Backends(&'a [&'a AttachmentRecord]),
    /// An attachment leaves its services, because its link is about to be removed.
    Leaving(&'a AttachmentRecord),
    /// The services in all routers, after a host was drained or became unreachable, or after a
    /// service or a fabric-wide port was removed.
    Services,
    /// The agent has seen these changes in the store to the mesh. Updating routes takes no lock,
    /// updating names takes the routes lock, and updating backends takes the services lock.
    Mesh(&'a TenantName, &'a [IncrementalRouterUpdate]),
}

/// How much of a router's access lists and services a comparison reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonDepth {
    /// Compares only the nftables chains and sets that all attachments share. The attachments' own
    /// entries are compared only if the shared part differs.
    Skeleton,
    /// Compares the attachments' own entries too.
    Full,
}

/// Compares a component's kernel state with the records, and returns the differences. Changes
/// nothing and takes no lock.
pub fn plan_component_convergence(
    ctx: &Context,
    component: &ConvergeComponentId,
) -> Result<ConvergePlan> {
    plan_full_or_skeleton_convergence(ctx, component, ComparisonDepth::Full)
}

pub fn plan_full_or_skeleton_convergence(
    ctx: &Context,
    component: &ConvergeComponentId,
    depth: ComparisonDepth,
) -> Result<ConvergePlan> {
    // `RouterSyncPolicy::None` is the default policy, which compares the whole router.
    let policy = match depth {
        ComparisonDepth::Skeleton => RouterSyncPolicy::SkeletonOnly,
        ComparisonDepth::Full => RouterSyncPolicy::None,
    };
    let read_networks = || lookup::read_managed_networks(ctx);

    Ok(match component {
        ConvergeComponentId::Hub => hub::compare::plan_fabric_hub_netns_changes(ctx)?.into(),
        ConvergeComponentId::Nat => {
            let mut plan = plan_full_nat_changes(ctx, &read_networks()?)?;
            // A comparison of tables does not show the stale connections that a killed command has
            // left, so report them as a change of their own. That change needs no steps, because
            // `converge` deletes the connections before anything else.
            if flow_cleanup_journal::has_entries_of_dead_processes(ctx) {
                let description =
                    "an interrupted command has left connections with their old translation";
                plan.changes.push(PlannedChange::new(description.into(), Vec::new()));
            }
            plan
        }
        ConvergeComponentId::Member => {
            host_member::compare::plan_host_filter_and_route_changes(ctx)?.into()
        }
        ConvergeComponentId::Router(name) => {
            // The empty list says that no network has just been removed.
            router::compare::plan_router_changes(ctx, &read_networks()?, name, &[], policy)?.into()
        }
    })
}

/// Makes the kernel match the records within `scope`, first creating whatever the scope depends on.
/// Returns whether anything in the scope changed.
///
/// To undo a call, restore the earlier records and converge again. The caller may hold the locks of
/// targets, but may hold link locks only with [`ConvergeScope::ForMissingBridge`],
/// [`ConvergeScope::NewAttachments`], [`ConvergeScope::Linked`] and [`ConvergeScope::Attachments`].
pub fn converge(ctx: &Context, scope: ConvergeScope<'_>) -> Result<bool> {
    // Finish abandoned conntrack cleanups first, so that no freed address or port is reused while
    // old flows still lead to it.
    flow_cleanup_journal::finish_abandoned_cleanups(ctx)?;

    match scope {
        ConvergeScope::Host => converge_whole_host(ctx),
        ConvergeScope::Component(ConvergeComponentId::Hub) => {
            let _lock = ctx.lock_routes()?;
            hub::compare::converge_fabric_hub_netns(ctx)
        }
        ConvergeScope::Component(ConvergeComponentId::Nat) => {
            converge_host_nat(ctx, ALL_NETWORKS_FATAL)
        }
        ConvergeScope::Component(ConvergeComponentId::Member) => {
            host_member::compare::converge_host_filter_and_tenant_routes(ctx)
        }
        ConvergeScope::Component(ConvergeComponentId::Router(name)) => {
            converge_host_nat_and_tenant_router(
                ctx,
                GatewayUpdate::new_update_of_nat_and_router(name),
            )
        }
        ConvergeScope::Leftovers => reconverge_routers_and_host_routing(ctx),
        ConvergeScope::UnusedRouter { tenant, force } => {
            remove_router_if_unused(ctx, tenant, force)
        }
        ConvergeScope::UnusedNat => remove_nat_if_unused(ctx),
        ConvergeScope::ForRequest(request) => ensure_gateway_for_request(ctx, request),
        ConvergeScope::ForMissingBridge(request) => recreate_router_for_request(ctx, request),
        ConvergeScope::ForRecord(record) => converge_router_and_nat_for_attachment(ctx, record),
        ConvergeScope::HostRouting => converge_after_host_routing_change(ctx),
        ConvergeScope::HostGateway => converge_docker_host_gateway_dnat(ctx, &[]),
        ConvergeScope::Networks(before, after) => converge_changed_networks(ctx, before, after),
        ConvergeScope::NewAttachments(records) => converge_new_attachments(ctx, records),
        ConvergeScope::Linked(records) => converge_after_attachment_links_exist(ctx, records),
        ConvergeScope::Attachments(records) => converge_changed_attachments(ctx, records),
        ConvergeScope::Renamed(before, after) => converge_after_rename(ctx, before, after),
        ConvergeScope::Backends(records) => {
            services::sync_services_of_local_attachments(ctx, records)
        }
        ConvergeScope::Leaving(record) => services::withdraw_backend(ctx, record),
        ConvergeScope::Services => services::converge_all_routers(ctx),
        ConvergeScope::Mesh(tenant, mesh_changes) => {
            apply_remote_host_changes_to_router(ctx, tenant, mesh_changes)
        }
    }
}

fn reconverge_routers_and_host_routing(ctx: &Context) -> Result<bool> {
    let routers_changed =
        converge_tenant_routers_or_warn(ctx, lookup::list_tenants_with_router(ctx)?)?;
    let routing_changed = converge(ctx, ConvergeScope::HostRouting)?;
    Ok(routers_changed || routing_changed)
}

/// Handles a change of an attachment's owner or names. Access lists refer to containers by name,
/// and the names may show that a blocked address is back with its previous owner.
fn converge_after_rename(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<bool> {
    let access_changed = access::converge_renamed_attachment(ctx, before, after)?;
    let blocklist_changed = address_reuse::unblock_ip_traffic_if_same_owner(ctx, after)?;
    Ok(access_changed || blocklist_changed)
}

fn remove_nat_if_unused(ctx: &Context) -> Result<bool> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    if managed_networks.nat_config().is_needed() || !has_nat_drift(ctx, &managed_networks)? {
        return Ok(false);
    }
    converge_host_nat_and_tenant_router(ctx, GatewayUpdate::NAT_ONLY)
}

fn converge_after_host_routing_change(ctx: &Context) -> Result<bool> {
    // NAT's undo state file shows that NAT is set up on this host. In a fabric, converging NAT
    // covers the hub too.
    if nat_undo::state_file_exists(ctx) {
        let nat_changed = converge_host_nat(ctx, NO_NETWORK_FATAL)?;
        let sets_changed = access::converge_acls_after_host_ip_change(ctx)?;
        Ok(nat_changed || sets_changed)
    } else if ctx.local_fabric_overlay_config().is_some() {
        converge(ctx, ConvergeScope::Component(&ConvergeComponentId::Hub))
    } else {
        Ok(false)
    }
}

fn converge_new_attachments(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let are_new = true;
    // An array is used instead of `||`, so that no step is skipped.
    let changed = [
        create_missing_routers(ctx, records)?,
        converge_host_attachment_if_affected(ctx, records)?,
        address_reuse::block_reused_ips_from_lagging_hosts(ctx, records)?,
        access::converge_attachment_access_lists(ctx, records, are_new)?,
        services::sync_services_of_local_attachments(ctx, records)?,
        converge_port_forwards(ctx, records)?,
    ];
    Ok(changed.contains(&true))
}

fn converge_after_attachment_links_exist(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    let host_changed = converge_host_attachment_if_affected(ctx, records)?;
    let services_changed = services::sync_services_of_local_attachments(ctx, records)?;
    Ok(host_changed || services_changed)
}

fn converge_changed_attachments(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let are_new = false;
    let changed = [
        access::converge_attachment_access_lists(ctx, records, are_new)?,
        services::sync_services_of_local_attachments(ctx, records)?,
        converge_port_forwards(ctx, records)?,
        converge_host_attachment_if_affected(ctx, records)?,
    ];
    Ok(changed.contains(&true))
}

fn apply_remote_host_changes_to_router(
    ctx: &Context,
    tenant: &TenantName,
    changes: &[IncrementalRouterUpdate],
) -> Result<bool> {
    let routes_changed = update_remote_container_routes(ctx, tenant, changes)?;
    let names_changed = access::apply_remote_container_name_changes(ctx, tenant, changes)?;
    let frontends_changed = services::apply_mesh_changes_to_frontends(ctx, tenant, changes)?;
    Ok(routes_changed || names_changed || frontends_changed)
}

/// Updates NAT after a change to the host's links, addresses or routes. NAT enables forwarding on
/// links that have an address, and netpipe's direct routes between hosts use the same sysctls. A
/// failure is only a warning, because the caller's change works without NAT.
pub fn sync_nat_with_host_routing(ctx: &Context) {
    if let Err(error) = converge(ctx, ConvergeScope::HostRouting) {
        ctx.warn(format!("cannot update the NAT settings: {error}; see `netpipe check`"));
    }
}

/// Applies the route changes among `changes` to the tenant's router. If one route fails, the rest
/// are still applied.
fn update_remote_container_routes(
    ctx: &Context,
    tenant: &TenantName,
    changes: &[IncrementalRouterUpdate],
) -> Result<bool> {
    let router = names::router_netns_name(tenant, ctx.store_id()?);
    let mut outcome = Ok(false);
    for change in changes {
        if let IncrementalRouterUpdate::Route(ip, route) = change {
            let result =
                overlay::set_or_delete_remote_container_route(&router, *ip, route.as_ref());
            outcome = outcome.and(result.map(|()| true));
        }
    }
    outcome
}

/// Waits until no command is changing `component` (such as the host's NAT or a tenant's router).
/// After that, a difference between the kernel and the records is not just a change in progress.
pub fn wait_for_running_commands(ctx: &Context, component: &ConvergeComponentId) -> Result<()> {
    let tenant = match component {
        ConvergeComponentId::Hub | ConvergeComponentId::Member => {
            return ctx.lock_routes().map(drop);
        }
        ConvergeComponentId::Nat => None,
        ConvergeComponentId::Router(tenant) => Some(tenant),
    };

    // Also wait for the link locks of unfinished attachments that publish ports. An attach or
    // detach holds only that lock between changing its record and updating its published ports.
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let links = published
        .iter()
        .filter(|record| record.is_unfinished())
        .map(|record| &record.link)
        .collect();
    drop(ctx.lock_links(&mut ctx.open_host_netlink()?, &links)?);

    // Taking the locks and releasing them at once waits for whoever holds them.
    lock_and_read_networks(ctx, tenant, &[]).map(drop)
}

fn converge_whole_host(ctx: &Context) -> Result<bool> {
    let changed = [
        converge_host_nat(ctx, NO_NETWORK_FATAL)?,
        converge_tenant_routers_or_warn(ctx, lookup::tenant_names_with_network_or_router(ctx)?)?,
        converge(ctx, ConvergeScope::Component(&ConvergeComponentId::Hub))?,
        host_member::compare::converge_host_filter_and_tenant_routes(ctx)?,
    ];
    Ok(changed.contains(&true))
}

fn converge_host_attachment_if_affected(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    if !records.iter().any(|record| record.is_host_target()) {
        return Ok(false);
    }

    let member_changed = host_member::compare::converge_host_filter_and_tenant_routes(ctx)?;
    let dnat_changed = converge_docker_host_gateway_dnat(ctx, records)?;
    Ok(member_changed || dnat_changed)
}

/// Updates the routers' translations that let containers reach the host's own ports, for example at
/// Docker's `host-gateway` address.
fn converge_docker_host_gateway_dnat(
    ctx: &Context,
    changed_records: &[&AttachmentRecord],
) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    host_member::compare::plan_host_gateway_dnat_changes(ctx, changed_records)?
        .apply(ctx, ALL_NETWORKS_FATAL)
}

/// Creates the gateway of the network that `request` attaches to, if the gateway is missing.
/// Confirming an existing gateway takes only a few kernel requests, however many containers and
/// tenants there are.
fn ensure_gateway_for_request(ctx: &Context, request: &AttachRequest) -> Result<bool> {
    let mut changed = false;
    for (name, spec) in read_networks_request_may_target(ctx, request)? {
        if !request_targets_managed_network(request, &spec) {
            continue;
        }
        let tenant = spec.tenant.as_ref();
        if are_router_and_nat_set_up(ctx, tenant)? {
            continue;
        }
        changed |= converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate {
                tenant,
                fatal_networks: Some(&[name]),
                removed_networks: &[],
                policy: RouterSyncPolicy::Create,
            },
        )?;
    }
    Ok(changed)
}

/// Returns the networks that `request` may be for. Omits a network whose record is unreadable.
fn read_networks_request_may_target(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<Vec<NamedNetworkSpec>> {
    let registry = ctx.registry()?;
    match &request.network {
        Some(name) => match registry.network(name) {
            Ok(Some(spec)) => Ok(vec![(name.clone(), spec)]),
            Ok(None) | Err(_) => Ok(Vec::new()),
        },
        // Without a network name, the request may still be for the bridge of a managed network.
        None if nat_undo::state_file_exists(ctx) => registry.list_decodable_networks(),
        None => Ok(Vec::new()),
    }
}

fn request_targets_managed_network(request: &AttachRequest, spec: &NetworkSpec) -> bool {
    // A request reaches a network through the network's bridge and VLAN. A routed network has no
    // bridge, so the request has to name it.
    let is_on_link = spec.bridge.as_ref() == Some(&request.link.name) && spec.vlan == request.vlan;
    let is_named_routed_network = spec.is_routed() && request.network.is_some();
    spec.is_managed() && (is_on_link || is_named_routed_network)
}

fn are_router_and_nat_set_up(ctx: &Context, tenant: Option<&TenantName>) -> Result<bool> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    if let Some(tenant) = tenant
        && !router::compare::router_has_links_and_nft_table(ctx, &managed_networks, tenant)?
    {
        return Ok(false);
    }
    Ok(!has_nat_drift(ctx, &managed_networks)?)
}

/// Repairs the gateway of an attachment's managed network, and then the attachment's own rules.
fn converge_router_and_nat_for_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let tenant = record.tenant.as_ref();
    let Some(name) = record.network.as_ref() else {
        return Ok(false);
    };
    // Without a tenant, the gateway can only be the host's NAT. If NAT's undo state file is
    // missing, NAT is not set up, so there is nothing to repair.
    if tenant.is_none() && !nat_undo::state_file_exists(ctx) {
        return Ok(false);
    }

    let spec = ctx.registry()?.network(name)?;
    if !spec.is_some_and(|spec| spec.is_managed()) {
        return Ok(false);
    }

    let gateway_changed = if can_skip_router_repair(ctx, tenant)? {
        false
    } else {
        converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate {
                tenant,
                fatal_networks: Some(from_ref(name)),
                removed_networks: &[],
                policy: RouterSyncPolicy::Repair,
            },
        )?
    };
    let attachment_changed = converge(ctx, ConvergeScope::Attachments(&[record]))?;
    Ok(gateway_changed || attachment_changed)
}

/// The agent can skip the full comparison of a router that has its links and its table, because
/// other events make it check routers in full.
fn can_skip_router_repair(ctx: &Context, tenant: Option<&TenantName>) -> Result<bool> {
    // The agent is recognised by its record cache.
    let is_agent = ctx.records.config().cache.is_some();
    match tenant {
        Some(tenant) if is_agent => {
            let managed_networks = lookup::read_managed_networks(ctx)?;
            router::compare::router_has_links_and_nft_table(ctx, &managed_networks, tenant)
        }
        _ => Ok(false),
    }
}

/// Converges NAT and the routers after network records have changed. If networks have moved to
/// another tenant, the old gateway is updated before the new one.
fn converge_changed_networks(
    ctx: &Context,
    before: &[NamedNetworkSpec],
    after: &[NamedNetworkSpec],
) -> Result<bool> {
    let is_managed = |(_, spec): &&NamedNetworkSpec| spec.is_managed();
    let [mut old_networks, new_networks] =
        [before, after].map(|networks| Vec::from_iter(networks.iter().filter(is_managed).cloned()));

    let mut changed = false;
    // `new_tenant` is `None` if no managed network remains, and `Some(None)` for networks without a
    // tenant.
    let new_tenant = new_networks.first().map(|(_, spec)| &spec.tenant);
    if let Some((_, old)) = old_networks.first()
        && Some(&old.tenant) != new_tenant
    {
        changed = converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate {
                tenant: old.tenant.as_ref(),
                fatal_networks: NO_NETWORK_FATAL,
                removed_networks: &old_networks,
                policy: RouterSyncPolicy::Force,
            },
        )?;
        // The old gateway has dealt with these networks, so the new one need not.
        old_networks.clear();
    }

    if let Some(tenant) = new_tenant {
        let names = Vec::from_iter(new_networks.iter().map(|(name, _)| name.clone()));
        changed |= converge_host_nat_and_tenant_router(
            ctx,
            GatewayUpdate {
                tenant: tenant.as_ref(),
                fatal_networks: Some(&names),
                removed_networks: &old_networks,
                policy: RouterSyncPolicy::Force,
            },
        )?;
    }

    // If the host is itself connected to a tenant, its routes and filter rules follow the tenant's
    // networks.
    let affects_tenant = before.iter().chain(after).any(|(_, spec)| spec.tenant.is_some());
    if affects_tenant && !host_member::compare::list_attachments_of_host_itself(ctx)?.is_empty() {
        changed |= host_member::compare::converge_host_filter_and_tenant_routes(ctx)?;
    }

    // The gateway of a NAT network is an address of the host, so the routers' sets of host
    // addresses change with it.
    if before.iter().chain(after).any(|(_, spec)| spec.nat) {
        changed |= access::converge_acls_after_host_ip_change(ctx)?;
    }
    Ok(changed)
}

fn create_missing_routers(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut changed = false;
    for record in records.iter().filter(|record| !record.detaching) {
        if let Some(tenant) = &record.tenant {
            changed |= recreate_router_if_removed_as_idle(ctx, tenant)?;
        }
    }
    Ok(changed)
}

/// In a fabric, a router may have been removed as idle just before an attachment locked its link.
fn recreate_router_if_removed_as_idle(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    if ctx.local_fabric_overlay_config().is_none()
        || lookup::open_router_netns(ctx, tenant)?.is_some()
    {
        return Ok(false);
    }

    let _locks = [ctx.lock_routes()?, ctx.lock_router_service_tables()?];
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let changes = router::compare::plan_router_changes(
        ctx,
        &managed_networks,
        tenant,
        &[],
        RouterSyncPolicy::Create,
    )?;
    let joined = loop_guard::list_vlans_about_to_join_fabric(&managed_networks, tenant, &changes);
    let changed = apply_tenant_router_changes(ctx, tenant, changes, NO_NETWORK_FATAL);
    loop_guard::probe_and_disconnect_looping_vlans(ctx, tenant, &joined, NO_NETWORK_FATAL)?;
    changed
}

fn recreate_router_for_request(ctx: &Context, request: &AttachRequest) -> Result<bool> {
    let mut changed = false;
    for (_, spec) in read_networks_request_may_target(ctx, request)? {
        if let Some(tenant) = &spec.tenant
            && request_targets_managed_network(request, &spec)
        {
            changed |= recreate_router_if_removed_as_idle(ctx, tenant)?;
        }
    }
    Ok(changed)
}

/// Runs `add_vlans`, which puts a port of `bridge` into `vlans`. The routers that join those VLANs to
/// the fabric are created first, or its probe would miss a loop on a host without containers.
pub fn create_vlan_routers_then_add_vlans<T>(
    ctx: &Context,
    bridge: &IfName,
    vlans: &VlanSet,
    add_vlans: impl FnOnce() -> Result<T>,
) -> Result<T> {
    if ctx.local_fabric_overlay_config().is_none() || !ctx.has_host_link(bridge)? {
        return add_vlans();
    }
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let is_joined = |spec: &&NetworkSpec| {
        fabric_vlan_of(spec).is_some_and(|(name, vlan)| name == *bridge && vlans.contains(vlan))
    };
    let joined = managed_networks.networks.values().filter(is_joined);
    let tenants = BTreeSet::from_iter(joined.filter_map(|spec| spec.tenant.as_ref()));

    // The agent removes an idle router that is left.
    let remove = |tenant| {
        let force = false;
        let _ = remove_router_if_unused(&ctx.to_uninterruptible(), tenant, force);
    };
    let mut created = Vec::new();
    for tenant in tenants {
        if !matches!(lookup::open_router_netns(ctx, tenant), Ok(None)) {
            continue;
        }
        let update = GatewayUpdate {
            policy: RouterSyncPolicy::Create,
            ..GatewayUpdate::new_update_of_nat_and_router(tenant)
        };
        match converge_host_nat_and_tenant_router(ctx, update) {
            Ok(_) => created.push(tenant),
            // The port's VLANs may be what the router lacks. The sync afterwards tries again.
            Err(_) => remove(tenant),
        }
    }
    add_vlans().inspect_err(|_| created.into_iter().for_each(remove))
}

/// Gives a fabric's host the routers that the machines behind the ports of `bridge` need, and removes
/// those that nothing needs any more. A failure is only a warning, because the agent tries again.
pub fn sync_routers_needed_by_bridge_vlans(ctx: &Context, bridge: &IfName) {
    let sync = || -> Result<()> {
        let managed_networks = lookup::read_managed_networks(ctx)?;
        let specs = managed_networks.networks.values();
        let on_bridge = specs.filter(|spec| spec.bridge.as_ref() == Some(bridge));
        for tenant in BTreeSet::from_iter(on_bridge.filter_map(|spec| spec.tenant.as_ref())) {
            let is_needed = lookup::host_needs_router_for_networks(ctx, &managed_networks, tenant)?;
            let exists = lookup::open_router_netns(ctx, tenant)?.is_some();
            if is_needed && !exists {
                converge_host_nat_and_tenant_router(
                    ctx,
                    GatewayUpdate::new_update_of_nat_and_router(tenant),
                )?;
            } else if exists && !is_needed {
                let force = false;
                remove_router_if_unused(ctx, tenant, force)?;
            }
        }
        Ok(())
    };
    if ctx.local_fabric_overlay_config().is_some()
        && let Err(error) = sync()
    {
        ctx.warn(format!(
            "cannot update the tenants' routers on `{bridge}`: {error}; see `netpipe check`"
        ));
    }
}
