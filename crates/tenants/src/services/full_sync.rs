//! Compares a router's whole table with the records of all hosts.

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

/// The changes that a router's services need. Unless `is_whole`, the records of other hosts are read only if the
/// router's links or routes contradict the table.
pub(crate) fn plan_service_changes(
    ctx: &Context,
    site: &RouterSnapshot<'_>,
    is_whole: bool,
) -> Result<Vec<PlannedChange>> {
    if !is_whole
        && site.netns.is_some()
        && vips_have_routes_and_backends_veths(site.netns, site.there, site.routed)?
    {
        return Ok(Vec::new());
    }
    plan_tenant_nft_table_and_routes(
        site,
        ctx,
        SERVICES_TABLE.open_in_netns(site.netns)?,
        &OnceCell::new(),
    )
}

/// Whether each service address has its route, and each backend of this host that is in force has its port.
pub fn vips_have_routes_and_backends_veths(
    netns: Option<&Netns>,
    router_state: &RouterNetlinkDump,
    own: &[AttachmentRecord],
) -> Result<bool> {
    let Some(mut table) = SERVICES_TABLE.open_in_netns(netns)? else {
        return Ok(table::existing_service_routes(router_state).is_empty());
    };
    let ports = netns_diff::link_names_matching(router_state, |_| true);
    let cannot = || SERVICES_TABLE.read_error_message();
    let is_cut = |it: &&AttachmentRecord| {
        it.backend.is_some() && !it.router_port.iter().any(|port| ports.contains(port))
    };
    let cut = own.iter().filter(is_cut);
    for (set, key) in cut
        .flat_map(|it| &it.addresses)
        .map(|it| hairpin_set_and_key(it.ip()))
    {
        if table
            .get_element(&set, &key)
            .or_fail_with(cannot())?
            .is_some()
        {
            return Ok(false);
        }
    }
    let (counts, _) = Frontend::Address(Ipv4Addr::UNSPECIFIED.into()).backend_count_key();
    let counts = BTreeSet::from_iter(table.read_set_elements(&counts).or_fail_with(cannot())?);
    Ok(
        BackendsByFrontend::from_set_elements(&counts).service_address_routes()
            == table::existing_service_routes(router_state),
    )
}

/// Whether a few small reads prove that the tenant has no services.
fn tenant_has_no_services(site: &RouterSnapshot<'_>, ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    Ok(!ctx.records.is_offline()
        && site.routed.iter().all(|it| it.backend.is_none())
        && table::existing_service_routes(site.there).is_empty()
        && kv
            .get_prefix(&keys::tenant_services_prefix(site.tenant))?
            .is_empty()
        && (ctx.fabric_overlay().is_none()
            || kv.get(&keys::node_enrolment_key(&ctx.host))?.is_some()))
}

fn desired_frontends(
    site: &RouterSnapshot<'_>,
    ctx: &Context,
    known: &MeshSnapshot,
    snapshot: &NftTableSnapshot,
) -> Result<BackendsByFrontend> {
    let kept = if known.is_current {
        BackendsByFrontend::default()
    } else {
        BackendsByFrontend::from_set_elements(&snapshot.elements)
    };
    let offers = &known.mesh.services;
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let mut fronts = offers.frontends_with_remote_backends(site.tenant, &unreachable, kept);
    let ports = netns_diff::link_names_matching(site.there, |_| true);
    let is_drained = offers.drained.contains(&ctx.host);
    let is_in = |record: &AttachmentRecord| {
        !is_drained
            && local_backends::router_port_if_healthy(record).is_some_and(|it| ports.contains(it))
    };
    let own = site.routed.iter();
    let own = own.filter(|it| it.tenant.as_ref() == Some(site.tenant));
    let judged = Vec::from_iter(own.map(|it| (it, is_in(it))));
    local_backends::add_to_frontends(&mut fronts, &judged);
    let published = local_backends::read_port_publishing_attachments(ctx, site.routed)?;
    let tenant = site.served.for_tenant(site.tenant);
    local_backends::add_to_shared_port_frontends(&mut fronts, tenant, &published, &judged);
    Ok(fronts)
}

/// `known` keeps the records of the other hosts for the next router.
fn plan_tenant_nft_table_and_routes(
    site: &RouterSnapshot<'_>,
    ctx: &Context,
    table: Option<OpenNftTable>,
    known: &OnceCell<MeshSnapshot>,
) -> Result<Vec<PlannedChange>> {
    if table.is_none() && tenant_has_no_services(site, ctx)? {
        return Ok(Vec::new());
    }
    tracing::debug!(tenant = %site.tenant, "comparing all services");
    let store = ctx.store_id()?;
    let mut routes = BTreeSet::new();
    let change = SERVICES_TABLE.plan_full_sync(store, site.tenant, table, |seen| {
        let known = match known.get() {
            Some(known) => known,
            None => mesh::read_with_services(ctx).map(|read| known.get_or_init(|| read))?,
        };
        let fronts = desired_frontends(site, ctx, known, seen)?;
        routes = fronts.service_address_routes();
        Ok((!fronts.0.is_empty()).then(|| {
            let mut pieces = fronts.build_chains_and_elements(seen);
            pieces
                .chains
                .extend(desired::build_dnat_and_hairpin_chains().chains);
            pieces
        }))
    })?;
    let router = names::router_netns_name(site.tenant, store);
    let before = table::existing_service_routes(site.there);
    Ok(table::plan_table_and_route_changes(
        change, router, &before, &routes,
    ))
}

/// Converges the whole table of a router, if that exists. The caller holds the lock of the services.
pub(super) fn converge_tenant_nft_table(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    known: &OnceCell<MeshSnapshot>,
) -> Result<bool> {
    let changes = router_snapshot::with_freshly_read_snapshot(ctx, tenant, |site| {
        plan_tenant_nft_table_and_routes(
            site,
            ctx,
            SERVICES_TABLE.open_in_netns(site.netns)?,
            known,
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
    let served = lookup::read_managed_networks(ctx)?;
    let known = OnceCell::new();
    // The fault of one router must not keep the backends of a dead host in the others.
    let routers = lookup::list_tenants_with_router(ctx)?;
    let all = Vec::from_iter(
        routers
            .iter()
            .map(|it| converge_tenant_nft_table(ctx, served.for_tenant(it), &known)),
    );
    all.into_iter().try_fold(false, |any, one| Ok(any | one?))
}
