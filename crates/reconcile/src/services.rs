//! Services: those that a backend has and the store lacks, and those without backends.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Pruned, Topic, objects};
use netpipe_attach::check::Checker;
use netpipe_attach::services::backend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::query::Having;
use netpipe_registry::record::Owner;
use netpipe_registry::service::Service;
use netpipe_spec::{TenantName, listed};
use netpipe_tenants::services;

/// A service that the store does not have as a backend of this host has recorded it.
struct Lost {
    backend: Owner,
    tenant: TenantName,
    service: Service,
}

pub(super) fn lost(ctx: &Context) -> Result<Objects> {
    let registry = ctx.registry()?;
    let mut backends = registry.select(&[Having::Services])?;
    backends.retain(|record| !record.is_unfinished());
    if backends.is_empty() {
        return Ok(Vec::new());
    }
    let (stored, mut all) = (registry.services()?, Vec::new());
    for record in &backends {
        for (id, service) in record.service_ids().zip(record.services()) {
            let stored = stored.get(&id);
            if stored.is_none_or(|stored| stored.addresses != service.addresses) {
                all.push(Ok(Lost {
                    backend: record.owner.clone(),
                    tenant: id.0,
                    service: service.clone(),
                }));
            }
        }
    }
    Ok(objects(all))
}

impl Object for Lost {
    fn label(&self) -> String {
        let Owner { target, ifname, .. } = &self.backend;
        format!("service {} of {target} {ifname}", self.service.name)
    }

    fn fields(&self) -> Value {
        let Owner { target, ifname, .. } = &self.backend;
        json!({ "service": self.service.name, "tenant": self.tenant, "target": target, "ifname": ifname })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let Service { name, addresses } = &self.service;
        let line = match checker.ctx.registry()?.service(&self.tenant, name)? {
            None => "the store does not have the service".to_owned(),
            // The repair of another backend has given it back.
            Some(stored) if stored.addresses == *addresses => return Ok(Diff::default()),
            Some(stored) => format!(
                "the service has {}, but the backend has recorded {}",
                listed(&stored.addresses),
                listed(addresses)
            ),
        };
        Ok(Diff::of(vec![line]))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        backend::reclaim(ctx, &self.backend).map(drop)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        vec![Topic::Target(self.backend.target.clone())]
    }
}

/// Removes the services without backends on any host, and frees their addresses.
pub(super) fn collect(ctx: &Context, pruned: &mut Pruned) -> Result<()> {
    let Some(registry) = ctx.records.current()? else {
        return Ok(());
    };
    // A store that was just restored may still lack the backends of other hosts.
    if ctx.records.awaits_hosts()? {
        return Ok(());
    }
    match services::admit::remove_unused(ctx, |_| true, &pruned.released) {
        Ok(removed) => pruned
            .done
            .extend(removed.iter().map(|((tenant, name), record)| {
                let freed = listed(&record.addresses);
                format!("service {name} of {tenant}: removed, it has no backends; freed {freed}")
            })),
        Err(error) => pruned.errors.push(error.while_doing("services")),
    }
    for (network, ip) in registry.free_stray_service_addresses()? {
        let line = format!("address {ip} of {network}: freed, no service has it");
        pruned.done.push(line);
    }
    Ok(())
}
