//! Keeps the records of services consistent with their backends, for `netpipe check` and
//! `netpipe gc`.
//!
//! Each backend's record repeats its service's addresses, so a repair can restore a service that
//! the store has lost. `gc` removes a service that has no backend left, and frees its addresses.

use serde_json::{Value, json};

use crate::object::{
    ObjectDiff, PruneReport, ReconciledObject, ReconciledObjects, WatchKey,
    box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_attach::services::backend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentId;
use netpipe_registry::service::ServiceMembership;
use netpipe_spec::{TenantName, join_with_commas};
use netpipe_tenants::services;

/// A service of a local backend that is missing from the store, or has other addresses there.
struct MissingService {
    backend: AttachmentId,
    tenant: TenantName,
    service: ServiceMembership,
}

/// Lists a problem for each service of this host's backends that the store lacks, or has with other
/// addresses.
pub(super) fn list_backend_services_not_in_store(ctx: &Context) -> Result<ReconciledObjects> {
    let registry = ctx.registry()?;
    let mut backends = registry.find_attachments(&[AttachmentFilter::Services])?;
    backends.retain(|record| !record.is_unfinished());
    if backends.is_empty() {
        return Ok(Vec::new());
    }

    let stored = registry.services()?;
    let mut missing = Vec::new();
    for record in &backends {
        for (id, service) in record.service_ids().zip(record.services()) {
            let stored = stored.get(&id);
            if stored.is_none_or(|stored| stored.addresses != service.addresses) {
                let (tenant, _) = id;
                missing.push(Ok(MissingService {
                    backend: record.owner.clone(),
                    tenant,
                    service: service.clone(),
                }));
            }
        }
    }
    Ok(box_as_reconciled_objects(missing))
}

impl ReconciledObject for MissingService {
    fn label(&self) -> String {
        let AttachmentId { target, ifname, .. } = &self.backend;
        format!("service {} of {target} {ifname}", self.service.name)
    }

    fn json_id_fields(&self) -> Value {
        let AttachmentId { target, ifname, .. } = &self.backend;
        json!({ "service": self.service.name, "tenant": self.tenant, "target": target, "ifname": ifname })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let ServiceMembership { name, addresses } = &self.service;
        let line = match checker.ctx.registry()?.service(&self.tenant, name)? {
            None => "the store does not have the service".to_owned(),
            // Repairing another backend has already restored the service.
            Some(stored) if stored.addresses == *addresses => return Ok(ObjectDiff::default()),
            Some(stored) => format!(
                "the service has {}, but the backend has recorded {}",
                join_with_commas(&stored.addresses),
                join_with_commas(addresses)
            ),
        };
        Ok(ObjectDiff::from_lines(vec![line]))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        backend::restore_lost_service_records(ctx, &self.backend).map(drop)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        vec![WatchKey::Target(self.backend.target.clone())]
    }
}

pub(super) fn remove_services_without_backends(
    ctx: &Context,
    report: &mut PruneReport,
) -> Result<()> {
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };
    // Remove nothing yet if the store was just restored: it may still lack the backends of other
    // hosts.
    if ctx.records.is_awaiting_hosts_after_restore()? {
        return Ok(());
    }

    match services::allocate::remove_unused_services(ctx, |_| true, &report.released) {
        Ok(removed) => {
            for ((tenant, name), record) in removed {
                let freed = join_with_commas(&record.addresses);
                report.actions.push(format!(
                    "service {name} of {tenant}: removed, it has no backends; freed {freed}"
                ));
            }
        }
        Err(error) => report.errors.push(error.with_prefix("services")),
    }

    for (network, ip) in registry.free_orphan_service_addresses()? {
        let line = format!("address {ip} of {network}: freed, no service has it");
        report.actions.push(line);
    }
    Ok(())
}
