//! Updates a router's service table when a few containers change. Only their frontends are read and
//! patched, so the cost does not grow with the number of other services.
//!
//! A *shared port* is one that several backends of one service publish on this host only. The
//! hairpin set holds each active local backend's address, and so also shows which are active.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use super::desired::{BackendOwnerHash, BackendsByFrontend, Frontend, hairpin_set_and_key};
use super::table::{self, SERVICES_TABLE};
use super::{full_sync, local_backends};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::incremental_table::group_attachments_by_tenant;
use crate::mesh::model::IncrementalRouterUpdate;
use crate::mesh::services::MeshBackend;
use crate::mesh::{self, unreachable_hosts};
use crate::{lookup, services};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_exec::fault_injection;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{NftTableSnapshot, NftValue, OpenNftTable};
use netpipe_sys::netlink::KernelResult;

/// Brings the service tables in line with the local attachments in `records`, and with the
/// attachments that they replace. Returns whether anything had to change.
pub(crate) fn sync_services_of_local_attachments(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    let mut changed = false;
    for (tenant, tenant_records) in group_attachments_by_tenant(records) {
        let has_ports = tenant_records.iter().any(|record| attachment_has_non_fabric_ports(record));
        let has_backend = tenant_records.iter().any(|record| record.backend.is_some());
        // A container that is no backend can still matter. Each published port has a port number on
        // the router's uplink, and this container's ports may change the numbers that the backends'
        // ports get.
        let affects_table = has_backend
            || (has_ports
                && SERVICES_TABLE.open_nft_table_in_tenant_router(ctx, tenant)?.is_some());
        if affects_table {
            let _lock = ctx.lock_router_service_tables()?;
            let plan = PartialTableReader::plan_frontend_changes(ctx, tenant, |reader| {
                desired_attachment_frontends(ctx, reader, tenant, &tenant_records)
            })?;
            changed |= apply_or_resync_table(ctx, tenant, plan)?;
        }
    }
    Ok(changed)
}

/// Removes a backend from its services. Called before the backend's link is removed.
pub(crate) fn withdraw_backend(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.backend.is_none() {
        return Ok(false);
    }

    // A copy that is marked as detaching counts as removed, whatever the store still says.
    let leaving = AttachmentRecord { detaching: true, replaces: None, ..record.clone() };
    sync_services_of_local_attachments(ctx, &[&leaving])
}

/// Returns whether the router's service table disagrees with a local attachment's record. Takes no
/// lock.
pub fn service_table_differs_from_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    // If the attachment is not a backend, the only possible fault is that the table still treats it
    // as one.
    if record.backend.is_none() {
        return is_backend_in_table(ctx, tenant, record);
    }

    let plan = PartialTableReader::plan_frontend_changes(ctx, tenant, |reader| {
        desired_attachment_frontends(ctx, reader, tenant, &[record])
    })?;
    match plan {
        IncrementalPlan::Changes(changes) => Ok(!changes.is_empty()),
        IncrementalPlan::NeedsFullSync => Ok(true),
    }
}

/// Updates a tenant's router for new services, and for backends on other hosts that have joined or
/// left. The `changes` are applied in order.
pub(crate) fn apply_mesh_changes_to_frontends(
    ctx: &Context,
    tenant: &TenantName,
    changes: &[IncrementalRouterUpdate],
) -> Result<bool> {
    let affected_frontends = Vec::from_iter(changes.iter().flat_map(|change| match change {
        IncrementalRouterUpdate::ServiceOpened(ip) => vec![Frontend::Address(*ip)],
        IncrementalRouterUpdate::BackendJoined(backend)
        | IncrementalRouterUpdate::BackendLeft(backend) => backend.frontends().collect(),
        _ => Vec::new(),
    }));
    if affected_frontends.is_empty() {
        return Ok(false);
    }

    // A full comparison, or a router's creation, may have read the store before these changes. The
    // lock waits for it to finish, so that it cannot overwrite them with older state.
    let _lock = ctx.lock_router_service_tables()?;
    let plan = PartialTableReader::plan_frontend_changes(ctx, tenant, |reader| {
        let mut frontends = reader
            .read_frontends(affected_frontends)
            .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?;
        apply_remote_changes_in_memory(ctx, &mut frontends, changes);
        Ok(frontends)
    })?;
    apply_or_resync_table(ctx, tenant, plan)
}

/// Reads parts of a router's service table, and accumulates what has been read in `snapshot`.
struct PartialTableReader {
    router: RouterNetnsHandle,
    table: OpenNftTable,
    snapshot: NftTableSnapshot,
}

enum IncrementalPlan {
    Changes(Vec<PlannedChange>),
    /// The service table is missing, or switched off with `flags dormant`, so a full comparison is
    /// needed.
    NeedsFullSync,
}

impl PartialTableReader {
    /// Compares the frontends that `read_desired` returns with a tenant's service table.
    ///
    /// `read_desired` reads the frontends that it cares about through the reader, and returns an
    /// edited copy. Just the frontends that it has read or returned are compared. Plans nothing for
    /// a missing router, which gets its table when it is created.
    fn plan_frontend_changes(
        ctx: &Context,
        tenant: &TenantName,
        read_desired: impl FnOnce(&mut Self) -> Result<BackendsByFrontend>,
    ) -> Result<IncrementalPlan> {
        let store = ctx.store_id()?;
        let netns_name = names::router_netns_name(tenant, store);
        let Some(router) = RouterNetnsHandle::open(&netns_name)? else {
            return Ok(IncrementalPlan::Changes(Vec::new()));
        };
        let table = SERVICES_TABLE.open_nft_table_in_netns(Some(&router.netns))?;
        let Some(table) = table.filter(|table| !table.is_dormant) else {
            return Ok(IncrementalPlan::NeedsFullSync);
        };

        let snapshot = NftTableSnapshot::default();
        let mut reader = Self { router, table, snapshot };

        // The reader's snapshot keeps what `read_desired` has read, and so shows the frontends
        // before the edit.
        let after = read_desired(&mut reader)?;
        let before = BackendsByFrontend::from_set_elements(&reader.snapshot.elements);
        let base_chains = services::desired::build_dnat_and_hairpin_chains().chains;
        reader
            .read_related_chains_and_elements(&before, &after, base_chains.keys())
            .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?;

        let mut desired = after.build_chains_and_elements(&reader.snapshot);
        desired.chains.extend(base_chains);
        let change = SERVICES_TABLE.plan_patch(store, tenant, &reader.snapshot, desired);
        let changes = table::plan_table_and_route_changes(
            change,
            netns_name,
            &before.build_proxy_arp_routes_for_services(),
            &after.build_proxy_arp_routes_for_services(),
        );
        Ok(IncrementalPlan::Changes(changes))
    }

    /// Reads `frontends` from the table, and returns all frontends that have been read so far.
    fn read_frontends(
        &mut self,
        frontends: impl IntoIterator<Item = Frontend>,
    ) -> KernelResult<BackendsByFrontend> {
        for frontend in BTreeSet::from_iter(frontends) {
            // A frontend has one map element with its number of backends, and further elements for
            // each backend's position. Skip a frontend that the table lacks.
            let (set, key) = frontend.backend_count_key();
            let Some(count_element) = self.table.get_element(&set, &key)? else {
                continue;
            };
            let [NftValue::Number(count)] = count_element.value[..] else {
                continue;
            };

            self.snapshot.elements.insert(count_element);
            for (set, key) in
                (0..count).flat_map(|position| frontend.backend_map_keys_at_position(position))
            {
                let Some(backend_element) = self.table.get_element(&set, &key)? else {
                    break;
                };
                self.snapshot.elements.insert(backend_element);
            }
        }
        Ok(BackendsByFrontend::from_set_elements(&self.snapshot.elements))
    }

    /// Reads the maps of all host ports that this host's backends share.
    fn read_replica_host_port_nft_maps(&mut self) -> KernelResult<()> {
        for set in services::desired::nft_maps_for_replica_host_ports() {
            self.snapshot.elements.extend(self.table.read_set_elements(&set)?);
        }
        Ok(())
    }

    /// Reads the chains and the other set elements that belong to the frontends `before` and
    /// `after` the change.
    fn read_related_chains_and_elements<'f>(
        &mut self,
        before: &BackendsByFrontend,
        after: &BackendsByFrontend,
        base_chains: impl Iterator<Item = &'f String>,
    ) -> KernelResult<()> {
        let mut local_ips = local_backend_ips(before);
        local_ips.extend(local_backend_ips(after));
        let mut keys = Vec::from_iter(local_ips.into_iter().map(hairpin_set_and_key));

        // Each number of backends has a balancer chain, and a map element that jumps to it.
        let mut chains = Vec::from_iter(base_chains.cloned());
        for count in after.distinct_backend_counts() {
            let (balancer, dispatch) = services::desired::build_balancer_chain(count);
            let (chain_name, _rules) = balancer;
            let (verdict_map, jump) = dispatch;
            chains.push(chain_name);
            keys.push((verdict_map, jump.key));
        }

        // A chain is represented by its rules' comments.
        for (set, key) in keys {
            if let Some(element) = self.table.get_element(&set, &key)? {
                self.snapshot.elements.insert(element);
            }
        }
        for chain in chains {
            if let Some(comments) = self.table.read_rule_comments_if_chain_exists(&chain)? {
                self.snapshot.chains.insert(chain, comments);
            }
        }
        Ok(())
    }

    /// Pairs each of the local attachments in `records` with whether it should get new connections:
    /// it is healthy, its port exists in the router, and this host is not drained.
    fn pair_backends_with_eligibility<'r>(
        &mut self,
        records: impl Iterator<Item = &'r AttachmentRecord>,
        is_host_drained: bool,
    ) -> Result<Vec<(&'r AttachmentRecord, bool)>> {
        let mut eligibility = Vec::new();
        for record in records {
            let is_eligible = match local_backends::router_ifname_if_backend_healthy(record) {
                Some(port) if !is_host_drained => {
                    links::find(&mut self.router.netlink, port)?.is_some()
                }
                _ => false,
            };
            eligibility.push((record, is_eligible));
        }
        Ok(eligibility)
    }
}

fn local_backend_ips(BackendsByFrontend(frontends): &BackendsByFrontend) -> BTreeSet<IpAddr> {
    let mut ips = BTreeSet::new();
    for (frontend, backends) in frontends {
        if frontend.is_published_port() {
            continue;
        }
        for (target, owner) in backends {
            if owner.is_local() {
                ips.insert(target.ip());
            }
        }
    }
    ips
}

/// Applies an incremental plan to a service table. The caller must hold the services lock.
///
/// If the plan fails, perhaps because another program has changed the table, or if it asks for a
/// full comparison, converges the whole table instead.
fn apply_or_resync_table(
    ctx: &Context,
    tenant: &TenantName,
    plan: IncrementalPlan,
) -> Result<bool> {
    if let IncrementalPlan::Changes(changes) = plan {
        match ConvergePlan::from(changes).apply(ctx, None) {
            Err(error) if error_needs_full_sync(&error) => {
                tracing::debug!(%error, "a change of backends has failed");
            }
            result => return result,
        }
    }

    full_sync::converge_tenant_nft_table(
        ctx,
        lookup::read_managed_networks(ctx)?.for_tenant(tenant),
        &OnceCell::new(),
    )
}

/// Returns whether a failed patch should be followed by a full comparison. That is not the case
/// after an interrupt, or after a fault that a test has injected.
fn error_needs_full_sync(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::Interrupted(_)) && !fault_injection::is_injected_error(error)
}

fn attachment_has_non_fabric_ports(record: &AttachmentRecord) -> bool {
    record.publish.iter().any(|port| !port.fabric)
}

fn is_this_host_drained(ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    // While the store is unreachable, use the cached or saved copy of the fabric's state.
    if ctx.records.is_offline() {
        let services = mesh::read_hosts_services_and_backends(ctx)?.mesh.services;
        return Ok(services.drained.contains(&ctx.host));
    }
    Ok(kv.get(&keys::drained_host_key(&ctx.host))?.is_some())
}

/// Returns the desired frontends of the local attachments in `changed_records`, according to their
/// current records in the store.
///
/// An attachment that is marked as detaching in `changed_records` counts as removed.
fn desired_attachment_frontends(
    ctx: &Context,
    reader: &mut PartialTableReader,
    tenant: &TenantName,
    changed_records: &[&AttachmentRecord],
) -> Result<BackendsByFrontend> {
    let registry = ctx.registry()?;
    let mut stored_records = Vec::new();
    for owner in BTreeSet::from_iter(changed_records.iter().map(|record| &record.owner)) {
        if let Some(record) = registry.attachment(owner)? {
            stored_records.push(record);
        }
    }

    // Read the frontends of both versions of each attachment, the caller's and the store's: an
    // attachment may have left one service and joined another.
    let all_versions = Vec::from_iter(changed_records.iter().copied().chain(&stored_records));
    let has_host_ports = all_versions.iter().any(|record| attachment_has_non_fabric_ports(record));
    let mut frontends = read_frontends_of_attachments(reader, &all_versions, has_host_ports)
        .or_fail_with(SERVICES_TABLE.build_table_read_error_context())?;

    let is_host_drained = is_this_host_drained(ctx)?;
    let owners = BTreeSet::from_iter(
        all_versions.iter().map(|record| BackendOwnerHash::for_local_attachment(record)),
    );
    frontends.remove_backends_if(|owner| owners.contains(&owner));
    let stays_in_tenant = |record: &&AttachmentRecord| {
        record.tenant.as_ref() == Some(tenant) && !is_marked_as_detaching(record, changed_records)
    };
    let eligibility = reader.pair_backends_with_eligibility(
        stored_records.iter().filter(stays_in_tenant),
        is_host_drained,
    )?;
    local_backends::add_to_frontends(&mut frontends, &eligibility);

    // One attachment's ports may shift the others' ports to different numbers on the router's link
    // to the host, so rebuild all shared ports.
    if has_host_ports {
        let publishers = registry.attachments_publishing_ports()?;
        let eligibility = reader.pair_backends_with_eligibility(
            publishers.iter().filter(stays_in_tenant),
            is_host_drained,
        )?;
        recompute_shared_port_frontends(ctx, &mut frontends, tenant, &publishers, &eligibility)?;
    }
    Ok(frontends)
}

/// Reads the frontends of which `records` are backends. With `has_host_ports`, also reads all shared
/// ports, because one attachment's ports may shift other attachments to different uplink ports.
fn read_frontends_of_attachments(
    reader: &mut PartialTableReader,
    records: &[&AttachmentRecord],
    has_host_ports: bool,
) -> KernelResult<BackendsByFrontend> {
    if has_host_ports {
        reader.read_replica_host_port_nft_maps()?;
    }
    let backends =
        Vec::from_iter(records.iter().filter_map(|record| MeshBackend::from_record(record)));
    reader.read_frontends(backends.iter().flat_map(MeshBackend::frontends))
}

fn is_marked_as_detaching(
    record: &AttachmentRecord,
    changed_records: &[&AttachmentRecord],
) -> bool {
    changed_records.iter().any(|changed| changed.detaching && changed.owner == record.owner)
}

/// Replaces all frontends of shared ports with those of `publishers`, which are all of the host's
/// attachments with published ports.
fn recompute_shared_port_frontends(
    ctx: &Context,
    frontends: &mut BackendsByFrontend,
    tenant: &TenantName,
    publishers: &[AttachmentRecord],
    eligibility: &[(&AttachmentRecord, bool)],
) -> Result<()> {
    frontends.remove_shared_port_frontends();
    let managed_networks = lookup::read_managed_networks(ctx)?;
    local_backends::add_to_shared_port_frontends(
        frontends,
        managed_networks.for_tenant(tenant),
        publishers,
        eligibility,
    );
    Ok(())
}

/// Returns whether a local attachment's first address is a backend of any service in the router's
/// table.
fn is_backend_in_table(
    ctx: &Context,
    tenant: &TenantName,
    record: &AttachmentRecord,
) -> Result<bool> {
    let table = SERVICES_TABLE.open_nft_table_in_tenant_router(ctx, tenant)?;
    let Some((mut table, address)) = table.zip(record.addresses.first()) else {
        return Ok(false);
    };

    let (set, key) = hairpin_set_and_key(address.ip());
    let element = table.get_element(&set, &key);
    Ok(element.or_fail_with(SERVICES_TABLE.build_table_read_error_context())?.is_some())
}

/// Applies `changes` to `frontends`. Adds no backend of a host that is drained or unreachable.
fn apply_remote_changes_in_memory(
    ctx: &Context,
    frontends: &mut BackendsByFrontend,
    changes: &[IncrementalRouterUpdate],
) {
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    // Check again whether each host is drained, because that may have changed while this thread
    // waited for the lock.
    let is_excluded = |host: &str| unreachable.contains(host) || is_drained_in_cache(ctx, host);

    for change in changes {
        match change {
            IncrementalRouterUpdate::ServiceOpened(ip) => {
                frontends.add_frontend(Frontend::Address(*ip));
            }
            IncrementalRouterUpdate::BackendJoined(backend)
                if !is_excluded(&backend.owner.host) =>
            {
                for frontend in backend.frontends() {
                    frontends.add_frontend(frontend);
                }
                let owner = BackendOwnerHash::for_remote_attachment(&backend.owner);
                frontends.add_backend(owner, backend.dnat_targets());
            }
            IncrementalRouterUpdate::BackendLeft(backend) => {
                let owner = BackendOwnerHash::for_remote_attachment(&backend.owner);
                frontends.remove_backends_if(|other| other == owner);
            }
            _ => {}
        }
    }
}

/// Returns whether the cached copy of the store marks `host` as drained. Returns false if there is
/// no cache.
fn is_drained_in_cache(ctx: &Context, host: &str) -> bool {
    let Some(cache) = &ctx.records.config().cache else {
        return false;
    };
    cache
        .with_read_locked_contents(|contents| contents.get(&keys::drained_host_key(host)).is_some())
}
