//! Rewrites only the fronts of the backends that have changed. The cost does not grow with the other services.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use super::desired::{BackendOwnerHash, BackendsByFrontend, Frontend, hairpin_set_and_key};
use super::table::{self, SERVICES_TABLE};
use super::{full_sync, local_backends};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::incremental_table::group_attachments_by_tenant;
use crate::mesh::model::MeshChange;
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

/// The part of a router's table that has been read.
struct PartialTableReader {
    router: RouterNetnsHandle,
    table: OpenNftTable,
    seen: NftTableSnapshot,
}

/// The result of comparing some fronts.
enum IncrementalPlan {
    Changes(Vec<PlannedChange>),
    /// The table is missing or damaged.
    NeedsWhole,
}

impl PartialTableReader {
    /// Looks at some fronts of a tenant's router. A missing router gets its table when it is created.
    fn plan_frontend_changes(
        ctx: &Context,
        tenant: &TenantName,
        wanted: impl FnOnce(&mut Self) -> Result<BackendsByFrontend>,
    ) -> Result<IncrementalPlan> {
        let store = ctx.store_id()?;
        let name = names::router_netns_name(tenant, store);
        let Some(router) = RouterNetnsHandle::open(&name)? else {
            return Ok(IncrementalPlan::Changes(Vec::new()));
        };
        let table = SERVICES_TABLE.open_in_netns(Some(&router.netns))?;
        let Some(table) = table.filter(|it| !it.is_dormant) else {
            return Ok(IncrementalPlan::NeedsWhole);
        };
        let seen = NftTableSnapshot::default();
        let mut delta = Self {
            router,
            table,
            seen,
        };
        let fronts = wanted(&mut delta)?;
        let before = BackendsByFrontend::from_set_elements(&delta.seen.elements);
        let frame = services::desired::build_dnat_and_hairpin_chains().chains;
        let read = delta.read_related_chains_and_elements(&before, &fronts, frame.keys());
        read.or_fail_with(SERVICES_TABLE.read_error_message())?;
        let mut pieces = fronts.build_chains_and_elements(&delta.seen);
        pieces.chains.extend(frame);
        let change = SERVICES_TABLE.plan_patch(store, tenant, &delta.seen, pieces);
        let changes = table::plan_table_and_route_changes(
            change,
            name,
            &before.service_address_routes(),
            &fronts.service_address_routes(),
        );
        Ok(IncrementalPlan::Changes(changes))
    }

    /// Reads these fronts, and returns all that have been read.
    fn read_frontends(
        &mut self,
        fronts: impl IntoIterator<Item = Frontend>,
    ) -> KernelResult<BackendsByFrontend> {
        for front in BTreeSet::from_iter(fronts) {
            let (set, key) = front.backend_count_key();
            let Some(element) = self.table.get_element(&set, &key)? else {
                continue;
            };
            let [NftValue::Number(count)] = element.value[..] else {
                continue;
            };
            self.seen.elements.insert(element);
            for (set, key) in (0..count).flat_map(|position| front.backend_slot_keys(position)) {
                let Some(element) = self.table.get_element(&set, &key)? else {
                    break;
                };
                self.seen.elements.insert(element);
            }
        }
        Ok(BackendsByFrontend::from_set_elements(&self.seen.elements))
    }

    /// Reads all ports that backends of this host share.
    fn read_shared_port_maps(&mut self) -> KernelResult<()> {
        for set in services::desired::nft_maps_for_replica_host_ports() {
            self.seen
                .elements
                .extend(self.table.read_set_elements(&set)?);
        }
        Ok(())
    }

    /// Reads the chains and the other elements that go with the fronts before and after the change.
    fn read_related_chains_and_elements<'f>(
        &mut self,
        before: &BackendsByFrontend,
        after: &BackendsByFrontend,
        frame: impl Iterator<Item = &'f String>,
    ) -> KernelResult<()> {
        let fronts = before.0.iter().chain(&after.0);
        let backends = fronts
            .filter(|it| !it.0.is_published_port())
            .flat_map(|it| it.1);
        let own = backends.filter(|(_, holder)| holder.is_local());
        let own = BTreeSet::from_iter(own.map(|(target, _)| target.ip()));
        let mut keys = Vec::from_iter(own.into_iter().map(hairpin_set_and_key));
        let mut chains = Vec::from_iter(frame.cloned());
        for ((chain, _), (set, element)) in after
            .distinct_backend_counts()
            .into_iter()
            .map(services::desired::build_balancer_chain)
        {
            chains.push(chain);
            keys.push((set, element.key));
        }
        for (set, key) in keys {
            self.seen
                .elements
                .extend(self.table.get_element(&set, &key)?);
        }
        for chain in chains {
            let found = self.table.read_rule_comments(&chain)?;
            self.seen.chains.extend(found.map(|found| (chain, found)));
        }
        Ok(())
    }

    /// Tells for each of these attachments of this host whether it gets new connections.
    fn check_backend_eligibility<'r>(
        &mut self,
        all: impl Iterator<Item = &'r AttachmentRecord>,
        is_drained: bool,
    ) -> Result<Vec<(&'r AttachmentRecord, bool)>> {
        let judge = |record: &'r AttachmentRecord| {
            let port = local_backends::router_port_if_healthy(record).filter(|_| !is_drained);
            let link = port.map(|port| links::find(&mut self.router.netlink, port));
            Ok((record, link.transpose()?.flatten().is_some()))
        };
        all.map(judge).collect()
    }
}

/// Makes the changes. If they do not fit the table, somebody has changed it, and a whole comparison repairs that. The
/// caller holds the lock of the services.
fn apply_or_resync_table(
    ctx: &Context,
    tenant: &TenantName,
    found: IncrementalPlan,
) -> Result<bool> {
    if let IncrementalPlan::Changes(changes) = found {
        match ConvergePlan::from(changes).apply(ctx, None) {
            Err(error) if error_needs_full_sync(&error) => {
                tracing::debug!(%error, "a change of backends has failed");
            }
            done => return done,
        }
    }
    full_sync::converge_tenant_nft_table(
        ctx,
        lookup::read_managed_networks(ctx)?.for_tenant(tenant),
        &OnceCell::new(),
    )
}

fn error_needs_full_sync(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::Interrupted(_)) && !fault_injection::is_injected_error(error)
}

/// Whether it publishes a port on this host alone.
fn attachment_has_non_fabric_ports(record: &AttachmentRecord) -> bool {
    record.publish.iter().any(|port| !port.fabric)
}

fn is_this_host_drained(ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        let services = mesh::read_with_services(ctx)?.mesh.services;
        return Ok(services.drained.contains(&ctx.host));
    }
    Ok(kv.get(&keys::drained_host_key(&ctx.host))?.is_some())
}

/// The fronts of these attachments of this host, as their records are now. A given record that is detaching counts
/// as gone.
fn desired_attachment_frontends(
    ctx: &Context,
    delta: &mut PartialTableReader,
    tenant: &TenantName,
    given: &[&AttachmentRecord],
) -> Result<BackendsByFrontend> {
    let registry = ctx.registry()?;
    let mut now = Vec::new();
    for owner in BTreeSet::from_iter(given.iter().map(|it| &it.owner)) {
        now.extend(registry.attachment(owner)?);
    }
    let changed = Vec::from_iter(given.iter().copied().chain(&now));
    let offers = Vec::from_iter(changed.iter().filter_map(|it| MeshBackend::from_record(it)));
    let holders = BTreeSet::from_iter(
        changed
            .iter()
            .map(|it| BackendOwnerHash::for_local_attachment(it)),
    );
    // One attachment's ports may move the others to other ports of the uplink.
    let with_ports = changed.iter().any(|it| attachment_has_non_fabric_ports(it));
    if with_ports {
        delta
            .read_shared_port_maps()
            .or_fail_with(SERVICES_TABLE.read_error_message())?;
    }
    let fronts = delta.read_frontends(offers.iter().flat_map(MeshBackend::frontends));
    let mut fronts = fronts.or_fail_with(SERVICES_TABLE.read_error_message())?;
    let is_drained = is_this_host_drained(ctx)?;
    fronts.remove_backends_if(|holder| holders.contains(&holder));
    let counts = |record: &&AttachmentRecord| {
        let is_gone = given
            .iter()
            .any(|it| it.detaching && it.owner == record.owner);
        record.tenant.as_ref() == Some(tenant) && !is_gone
    };
    let judged = delta.check_backend_eligibility(now.iter().filter(counts), is_drained)?;
    local_backends::add_to_frontends(&mut fronts, &judged);
    if with_ports {
        let published = registry.attachments_publishing_ports()?;
        let judged =
            delta.check_backend_eligibility(published.iter().filter(counts), is_drained)?;
        fronts.remove_shared_port_frontends();
        let served = lookup::read_managed_networks(ctx)?;
        local_backends::add_to_shared_port_frontends(
            &mut fronts,
            served.for_tenant(tenant),
            &published,
            &judged,
        );
    }
    Ok(fronts)
}

/// Converges the services of these attachments of this host, and of those that they replace.
pub(crate) fn sync_services_of_local_attachments(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<bool> {
    let mut changed = false;
    for (tenant, given) in group_attachments_by_tenant(records) {
        let has_ports = given.iter().any(|it| attachment_has_non_fabric_ports(it));
        if given.iter().any(|it| it.backend.is_some())
            || has_ports && SERVICES_TABLE.open_for_tenant(ctx, tenant)?.is_some()
        {
            let _lock = ctx.lock_services()?;
            let found = PartialTableReader::plan_frontend_changes(ctx, tenant, |it| {
                desired_attachment_frontends(ctx, it, tenant, &given)
            })?;
            changed |= apply_or_resync_table(ctx, tenant, found)?;
        }
    }
    Ok(changed)
}

/// Takes a backend out of its services, before its link is removed.
pub(crate) fn withdraw_backend(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.backend.is_none() {
        return Ok(false);
    }
    let leaving = AttachmentRecord {
        detaching: true,
        replaces: None,
        ..record.clone()
    };
    sync_services_of_local_attachments(ctx, &[&leaving])
}

/// Whether the router treats an attachment of this host in another way than its record says. It takes no lock.
pub fn has_attachment_drift(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(tenant) = &record.tenant else {
        return Ok(false);
    };
    if record.backend.is_none() {
        return is_backend_in_table(ctx, tenant, record);
    }
    let found = PartialTableReader::plan_frontend_changes(ctx, tenant, |it| {
        desired_attachment_frontends(ctx, it, tenant, &[record])
    })?;
    Ok(!matches!(found, IncrementalPlan::Changes(changes) if changes.is_empty()))
}

/// Whether an address of an attachment of this host is in any service.
fn is_backend_in_table(
    ctx: &Context,
    tenant: &TenantName,
    record: &AttachmentRecord,
) -> Result<bool> {
    let table = SERVICES_TABLE.open_for_tenant(ctx, tenant)?;
    let Some((mut table, own)) = table.zip(record.addresses.first()) else {
        return Ok(false);
    };
    let (set, key) = hairpin_set_and_key(own.ip());
    let element = table.get_element(&set, &key);
    Ok(element
        .or_fail_with(SERVICES_TABLE.read_error_message())?
        .is_some())
}

/// Applies the changes of services and of other hosts' backends to a tenant's router, in their order.
pub(crate) fn apply_mesh_changes_to_frontends(
    ctx: &Context,
    tenant: &TenantName,
    all: &[MeshChange],
) -> Result<bool> {
    let touched = Vec::from_iter(all.iter().flat_map(|change| match change {
        MeshChange::ServiceOpened(ip) => vec![Frontend::Address(*ip)],
        MeshChange::BackendJoined(it) | MeshChange::BackendLeft(it) => it.frontends().collect(),
        _ => Vec::new(),
    }));
    if touched.is_empty() {
        return Ok(false);
    }
    // A whole comparison, or the creation of a router, that has read the store before these changes ends first.
    let _lock = ctx.lock_services()?;
    let wanted = |delta: &mut PartialTableReader| {
        let mut fronts = delta
            .read_frontends(touched)
            .or_fail_with(SERVICES_TABLE.read_error_message())?;
        let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
        // A host may have been drained while these changes waited for the lock.
        let cache = ctx.records.config().cache.as_ref();
        let is_drained = |host: &str| {
            cache.is_some_and(|it| {
                it.read_contents(|all| all.get(&keys::drained_host_key(host)).is_some())
            })
        };
        let is_out = |host: &str| unreachable.contains(host) || is_drained(host);
        for change in all {
            match change {
                MeshChange::ServiceOpened(ip) => fronts.add_frontend(Frontend::Address(*ip)),
                MeshChange::BackendJoined(backend) if !is_out(&backend.owner.host) => {
                    backend
                        .frontends()
                        .for_each(|front| fronts.add_frontend(front));
                    fronts.add_backend(
                        BackendOwnerHash::for_remote_attachment(&backend.owner),
                        backend.dnat_targets(),
                    );
                }
                MeshChange::BackendLeft(backend) => {
                    let holder = BackendOwnerHash::for_remote_attachment(&backend.owner);
                    fronts.remove_backends_if(|it| it == holder);
                }
                _ => {}
            }
        }
        Ok(fronts)
    };
    apply_or_resync_table(
        ctx,
        tenant,
        PartialTableReader::plan_frontend_changes(ctx, tenant, wanted)?,
    )
}
