//! Compares a router's whole service table with the records of all hosts.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::desired::{self, BackendsByFrontend, Frontend, hairpin_set_and_key};
use super::local_backends;
use super::table::{self, SERVICES_TABLE};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::managed_network::TenantNameAndManagedNetworks;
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
    if !full_comparison
        && router.netns.is_some()
        && vips_have_routes_and_backends_veths(
            router.netns,
            router.router_state,
            router.routed_attachments,
        )?
    {
        return Ok(Vec::new());
    }

    plan_tenant_nft_table_and_routes(
        router,
        ctx,
        SERVICES_TABLE.open_in_netns(router.netns)?,
        &OnceCell::new(),
    )
}

/// Returns whether each service address in the table has its route, and each active local backend
/// still has its port in the router.
pub fn vips_have_routes_and_backends_veths(
    netns: Option<&Netns>,
    router_state: &RouterNetlinkDump,
    attachments: &[AttachmentRecord],
) -> Result<bool> {
    let Some(mut table) = SERVICES_TABLE.open_in_netns(netns)? else {
        return Ok(table::existing_service_routes(router_state).is_empty());
    };

    let ports = netns_diff::link_names_matching(router_state, |_| true);
    let read_error = || SERVICES_TABLE.read_error_message();
    let is_backend_without_port = |record: &&AttachmentRecord| {
        record.backend.is_some() && !record.router_port.iter().any(|port| ports.contains(port))
    };
    let without_port = attachments.iter().filter(is_backend_without_port);
    for (set, key) in without_port
        .flat_map(|record| &record.addresses)
        .map(|address| hairpin_set_and_key(address.ip()))
    {
        if table
            .get_element(&set, &key)
            .or_fail_with(read_error())?
            .is_some()
        {
            return Ok(false);
        }
    }

    let (count_map, _) = Frontend::Address(Ipv4Addr::UNSPECIFIED.into()).backend_count_key();
    let counts = BTreeSet::from_iter(
        table
            .read_set_elements(&count_map)
            .or_fail_with(read_error())?,
    );
    Ok(
        BackendsByFrontend::from_set_elements(&counts).service_address_routes()
            == table::existing_service_routes(router_state),
    )
}

/// Returns whether a few small reads prove that the tenant has no services.
fn tenant_has_no_services(router: &RouterSnapshot<'_>, ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    Ok(!ctx.records.is_offline()
        && router
            .routed_attachments
            .iter()
            .all(|record| record.backend.is_none())
        && table::existing_service_routes(router.router_state).is_empty()
        && kv
            .get_prefix(&keys::tenant_services_prefix(router.tenant))?
            .is_empty()
        && (ctx.fabric_overlay().is_none()
            || kv.get(&keys::node_enrolment_key(&ctx.host))?.is_some()))
}

fn desired_frontends(
    router: &RouterSnapshot<'_>,
    ctx: &Context,
    mesh_snapshot: &MeshSnapshot,
    snapshot: &NftTableSnapshot,
) -> Result<BackendsByFrontend> {
    let kept_frontends = if mesh_snapshot.is_current {
        BackendsByFrontend::default()
    } else {
        BackendsByFrontend::from_set_elements(&snapshot.elements)
    };
    let mesh_services = &mesh_snapshot.mesh.services;
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let mut frontends =
        mesh_services.frontends_with_remote_backends(router.tenant, &unreachable, kept_frontends);

    let ports = netns_diff::link_names_matching(router.router_state, |_| true);
    let is_drained = mesh_services.drained.contains(&ctx.host);
    let is_eligible = |record: &AttachmentRecord| {
        !is_drained
            && local_backends::router_port_if_healthy(record)
                .is_some_and(|port| ports.contains(port))
    };
    let eligibility: Vec<_> = router
        .routed_attachments
        .iter()
        .filter(|record| record.tenant.as_ref() == Some(router.tenant))
        .map(|record| (record, is_eligible(record)))
        .collect();
    local_backends::add_to_frontends(&mut frontends, &eligibility);

    let published =
        local_backends::read_port_publishing_attachments(ctx, router.routed_attachments)?;
    let tenant = router.managed_networks.for_tenant(router.tenant);
    local_backends::add_to_shared_port_frontends(&mut frontends, tenant, &published, &eligibility);
    Ok(frontends)
}

/// Plans the changes to a router's service table and service routes. `mesh_cache` keeps the other
/// hosts' records, so that they are read only once for several routers.
fn plan_tenant_nft_table_and_routes(
    router: &RouterSnapshot<'_>,
    ctx: &Context,
    table: Option<OpenNftTable>,
    mesh_cache: &OnceCell<MeshSnapshot>,
) -> Result<Vec<PlannedChange>> {
    if table.is_none() && tenant_has_no_services(router, ctx)? {
        return Ok(Vec::new());
    }

    tracing::debug!(tenant = %router.tenant, "comparing all services");
    let store = ctx.store_id()?;
    let mut routes = BTreeSet::new();
    let change = SERVICES_TABLE.plan_full_sync(store, router.tenant, table, |actual| {
        let mesh_snapshot = match mesh_cache.get() {
            Some(mesh_snapshot) => mesh_snapshot,
            None => {
                mesh::read_with_services(ctx).map(|snapshot| mesh_cache.get_or_init(|| snapshot))?
            }
        };
        let frontends = desired_frontends(router, ctx, mesh_snapshot, actual)?;
        routes = frontends.service_address_routes();
        Ok((!frontends.0.is_empty()).then(|| {
            let mut ruleset = frontends.build_chains_and_elements(actual);
            ruleset
                .chains
                .extend(desired::build_dnat_and_hairpin_chains().chains);
            ruleset
        }))
    })?;

    let netns_name = names::router_netns_name(router.tenant, store);
    let before = table::existing_service_routes(router.router_state);
    Ok(table::plan_table_and_route_changes(
        change, netns_name, &before, &routes,
    ))
}

/// Converges the whole service table of a tenant's router, if the router exists. The caller must
/// hold the services lock.
pub(super) fn converge_tenant_nft_table(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    mesh_cache: &OnceCell<MeshSnapshot>,
) -> Result<bool> {
    let changes = router_snapshot::with_freshly_read_snapshot(ctx, tenant, |router| {
        plan_tenant_nft_table_and_routes(
            router,
            ctx,
            SERVICES_TABLE.open_in_netns(router.netns)?,
            mesh_cache,
        )
    })?;
    ConvergePlan::from(changes).apply(ctx, None)
}

/// Converges the services in all routers of this host.
pub(crate) fn converge_all_routers(ctx: &Context) -> Result<bool> {
    if lookup::list_tenants_with_router(ctx)?.is_empty() {
        return Ok(false);
    }

    let _lock = ctx.lock_services()?;
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let mesh_cache = OnceCell::new();

    // Converge every router before returning an error, so that one faulty router does not leave a
    // dead host's backends in the other routers.
    let routers = lookup::list_tenants_with_router(ctx)?;
    let results = Vec::from_iter(routers.iter().map(|tenant| {
        converge_tenant_nft_table(ctx, managed_networks.for_tenant(tenant), &mesh_cache)
    }));
    results
        .into_iter()
        .try_fold(false, |changed, result| Ok(changed | result?))
}
