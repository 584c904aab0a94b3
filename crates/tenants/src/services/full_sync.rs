//! Compares a router's whole service table with the records of all hosts, as after a host is
//! drained or becomes unreachable. The mesh is expensive to read, so cheap tests come first.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::desired::{self, BackendsByFrontend, Frontend, hairpin_set_and_key};
use super::local_backends;
use super::table::{self, SERVICES_TABLE};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::TenantNetworksView;
use crate::mesh::{self, MeshSnapshot, unreachable_hosts};
use crate::router_snapshot::{self, RouterSnapshot};
use crate::{lookup, netns_diff};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::firewall::{NftTableSnapshot, OpenNftTable};
use netpipe_sys::netns::Netns;

/// Plans the changes that a router's services need. Unless `full_comparison` is set, an existing
/// router is assumed to need none if its links and routes agree with its service table.
pub(crate) fn plan_service_changes(
    ctx: &Context,
    router: &RouterSnapshot<'_>,
    full_comparison: bool,
) -> Result<Vec<PlannedChange>> {
    let RouterSnapshot { netns, router_state, routed_attachments, .. } = *router;
    // `netns` is `None` for a router that does not exist yet, which needs the whole comparison in
    // any case.
    let may_skip_comparison = !full_comparison && netns.is_some();
    if may_skip_comparison
        && vips_have_routes_and_backends_veths(netns, router_state, routed_attachments)?
    {
        return Ok(Vec::new());
    }

    let table = SERVICES_TABLE.open_nft_table_in_netns(router.netns)?;
    let empty_mesh_cache = OnceCell::new();
    plan_tenant_nft_table_and_routes(ctx, router, table, &empty_mesh_cache)
}

/// Checks cheaply whether the service table agrees with the router's links and routes.
///
/// Returns true if exactly the table's IPv4 virtual IPs (service addresses) have service routes,
/// and each active local backend among `attachments` still has its veth port in the router.
pub fn vips_have_routes_and_backends_veths(
    netns: Option<&Netns>,
    router_state: &RouterNetlinkDump,
    attachments: &[AttachmentRecord],
) -> Result<bool> {
    // A router without a service table should have no service routes either.
    let Some(mut table) = SERVICES_TABLE.open_nft_table_in_netns(netns)? else {
        return Ok(table::existing_service_routes(router_state).is_empty());
    };

    if has_backend_missing_its_router_veth(&mut table, router_state, attachments)? {
        return Ok(false);
    }

    // Read the table's IPv4 service addresses, because only those have routes. They are the keys of
    // the map that counts each frontend's backends. The dummy address only selects the map's IP
    // family.
    let (count_map, _) = Frontend::Address(Ipv4Addr::UNSPECIFIED.into()).backend_count_key();
    let counts = table
        .read_set_elements(&count_map)
        .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?;
    let frontends = BackendsByFrontend::from_set_elements(&BTreeSet::from_iter(counts));
    Ok(frontends.build_proxy_arp_routes_for_services()
        == table::existing_service_routes(router_state))
}

/// Returns whether the table still lists a local backend whose port is missing from the router.
fn has_backend_missing_its_router_veth(
    table: &mut OpenNftTable,
    router_state: &RouterNetlinkDump,
    attachments: &[AttachmentRecord],
) -> Result<bool> {
    let router_links = netns_diff::link_names_matching(router_state, |_| true);
    for record in attachments {
        let has_port = record.router_port.as_ref().is_some_and(|port| router_links.contains(port));
        if record.backend.is_none() || has_port {
            continue;
        }

        // This backend has lost its port. The table still lists the backend if one of its addresses
        // is in the *hairpin* set, which holds the addresses of all active local backends.
        for address in &record.addresses {
            let (set, key) = hairpin_set_and_key(address.ip());
            let element = table
                .get_element(&set, &key)
                .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?;
            if element.is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns whether a few small reads prove that the tenant has no services.
fn tenant_has_no_services(ctx: &Context, router: &RouterSnapshot<'_>) -> Result<bool> {
    let kv = ctx.records.kv()?;
    // Nothing is proven while the store is unreachable, or if this host shows traces of a service:
    // a backend, or a route to a service address.
    let has_backends = router.routed_attachments.iter().any(|record| record.backend.is_some());
    let has_service_routes = !table::existing_service_routes(router.router_state).is_empty();
    if ctx.records.is_offline() || has_backends || has_service_routes {
        return Ok(false);
    }

    let services = kv.get_prefix(&keys::tenant_services_prefix(router.tenant))?;
    if !services.is_empty() {
        return Ok(false);
    }

    // In a fabric, trust the empty list of services only if the store knows this host. Otherwise
    // the store was wiped or restored, and may have lost the services.
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(true);
    }
    Ok(kv.get(&keys::node_enrolment_key(&ctx.host))?.is_some())
}

/// Returns the tenant's frontends with their remote and local backends. If the records of other
/// hosts may be stale, also keeps the frontends and remote backends that `actual_table` has.
fn desired_frontends(
    ctx: &Context,
    router: &RouterSnapshot<'_>,
    mesh_snapshot: &MeshSnapshot,
    actual_table: &NftTableSnapshot,
) -> Result<BackendsByFrontend> {
    let kept_frontends = if mesh_snapshot.is_current {
        BackendsByFrontend::default()
    } else {
        BackendsByFrontend::from_set_elements(&actual_table.elements)
    };

    let mesh_services = &mesh_snapshot.mesh.services;
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let mut frontends =
        mesh_services.frontends_with_remote_backends(router.tenant, &unreachable, kept_frontends);

    let router_links = netns_diff::link_names_matching(router.router_state, |_| true);
    let is_host_drained = mesh_services.drained.contains(&ctx.host);
    let is_eligible = |record: &AttachmentRecord| {
        !is_host_drained
            && local_backends::router_ifname_if_backend_healthy(record)
                .is_some_and(|port| router_links.contains(port))
    };
    let eligibility: Vec<_> = router
        .routed_attachments
        .iter()
        .filter(|record| record.tenant.as_ref() == Some(router.tenant))
        .map(|record| (record, is_eligible(record)))
        .collect();
    local_backends::add_to_frontends(&mut frontends, &eligibility);

    let publishers =
        local_backends::read_port_publishing_attachments(ctx, router.routed_attachments)?;
    let tenant = router.managed_networks.for_tenant(router.tenant);
    local_backends::add_to_shared_port_frontends(&mut frontends, tenant, &publishers, &eligibility);
    Ok(frontends)
}

/// Plans the changes to a router's service table and service routes. `mesh_cache` keeps the other
/// hosts' records, so that they are read only once for several routers.
fn plan_tenant_nft_table_and_routes(
    ctx: &Context,
    router: &RouterSnapshot<'_>,
    table: Option<OpenNftTable>,
    mesh_cache: &OnceCell<MeshSnapshot>,
) -> Result<Vec<PlannedChange>> {
    if table.is_none() && tenant_has_no_services(ctx, router)? {
        return Ok(Vec::new());
    }

    tracing::debug!(tenant = %router.tenant, "comparing all services");
    let store = ctx.store_id()?;
    // The desired frontends depend on the table's contents, so they are only known inside the
    // callback, which passes their routes out.
    let mut desired_routes = BTreeSet::new();
    let change = SERVICES_TABLE.plan_full_sync(store, router.tenant, table, |actual_table| {
        let mesh_snapshot = get_or_read_mesh(ctx, mesh_cache)?;
        let frontends = desired_frontends(ctx, router, mesh_snapshot, actual_table)?;
        desired_routes = frontends.build_proxy_arp_routes_for_services();
        // `None` means that the tenant needs no service table.
        if frontends.0.is_empty() {
            return Ok(None);
        }

        let mut ruleset = frontends.build_chains_and_elements(actual_table);
        let base_chains = desired::build_dnat_and_hairpin_chains().chains;
        ruleset.chains.extend(base_chains);
        Ok(Some(ruleset))
    })?;

    let netns_name = names::router_netns_name(router.tenant, store);
    let existing_routes = table::existing_service_routes(router.router_state);
    Ok(table::plan_table_and_route_changes(change, netns_name, &existing_routes, &desired_routes))
}

fn get_or_read_mesh<'c>(
    ctx: &Context,
    cache: &'c OnceCell<MeshSnapshot>,
) -> Result<&'c MeshSnapshot> {
    if let Some(snapshot) = cache.get() {
        return Ok(snapshot);
    }
    let snapshot = mesh::read_hosts_services_and_backends(ctx)?;
    Ok(cache.get_or_init(|| snapshot))
}

/// Brings the whole service table of a tenant's router up to date, if the router exists, and
/// returns whether anything had to change.
///
/// The caller must hold the services lock.
pub(super) fn converge_tenant_nft_table(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    mesh_cache: &OnceCell<MeshSnapshot>,
) -> Result<bool> {
    let changes = router_snapshot::run_with_fresh_router_snapshot(ctx, tenant, |router| {
        let table = SERVICES_TABLE.open_nft_table_in_netns(router.netns)?;
        plan_tenant_nft_table_and_routes(ctx, router, table, mesh_cache)
    })?;
    // `None` makes a planning failure an error for every network, rather than a warning.
    ConvergePlan::from(changes).apply(ctx, None)
}

/// Brings the services in all routers of this host up to date, and returns whether anything had to
/// change.
pub(crate) fn converge_all_routers(ctx: &Context) -> Result<bool> {
    // On a host without routers, skip the lock and the records. The list is read again below, under
    // the lock.
    if lookup::list_tenants_with_router(ctx)?.is_empty() {
        return Ok(false);
    }

    let _lock = ctx.lock_router_service_tables()?;
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let mesh_cache = OnceCell::new();

    // Converge every router before returning an error, so that one faulty router does not leave a
    // dead host's backends in the other routers.
    let mut results = Vec::new();
    for tenant in lookup::list_tenants_with_router(ctx)? {
        results.push(converge_tenant_nft_table(
            ctx,
            managed_networks.for_tenant(&tenant),
            &mesh_cache,
        ));
    }
    let changed: Vec<bool> = results.into_iter().collect::<Result<_>>()?;
    Ok(changed.contains(&true))
}
