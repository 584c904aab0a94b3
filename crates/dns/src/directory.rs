//! The names of all tenants, each apart from the others and from those of networks without a tenant.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::index::Edit;
use crate::names::Names;
use crate::tasks::Withheld;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{ServiceId, ServiceRecord};
use netpipe_spec::{NetworkName, NetworkSpec, TenantName};

#[derive(Debug, Default)]
pub struct Directory {
    /// The names of the networks without a tenant.
    pub plain: Names,
    tenants: BTreeMap<TenantName, Names>,
    pub withheld: Withheld,
}

impl Directory {
    /// Reads all networks, services and attachments of the store.
    pub fn read(ctx: &Context) -> Result<Self> {
        let (mut all, registry) = (Self::default(), ctx.registry()?);
        all.withheld = Withheld::new(ctx);
        all.withheld.drained.extend(registry.drains()?.into_keys());
        for (name, network) in registry.networks()? {
            all.edit_network(Edit::Add, name, network);
        }
        for (id, record) in registry.services()? {
            all.edit_service(Edit::Add, &id, &record);
        }
        for record in registry.everything()?.attachments.records {
            all.edit(Edit::Add, &record, &ctx.host);
        }
        Ok(all)
    }

    /// The names of a tenant, or those without one; none if there is no such tenant.
    pub fn of(&self, tenant: Option<&TenantName>) -> Option<&Names> {
        tenant.map_or(Some(&self.plain), |tenant| self.tenants.get(tenant))
    }

    pub fn all(&self) -> impl Iterator<Item = &Names> {
        [&self.plain].into_iter().chain(self.tenants.values())
    }

    /// Whether an address of a routed network has no attachment on this host. Nobody else can send from there, so
    /// the record of such a client has yet to arrive.
    pub fn lacks(&self, tenant: Option<&TenantName>, client: IpAddr) -> bool {
        self.of(tenant).is_none_or(|names| {
            let network = names.network_at(client);
            network.is_some_and(|it| it.is_routed() && !it.layer2)
                && names.link_at(client).is_none()
        })
    }

    /// The addresses at which a tenant's router is asked.
    pub fn gateways(&self, tenant: &TenantName) -> Vec<IpAddr> {
        let names = self.tenants.get(tenant).into_iter();
        let networks = names.flat_map(|names| names.networks.values());
        networks.flat_map(|it| &it.gateways).copied().collect()
    }

    /// Adds or removes the names of an attachment; `host` is this host.
    pub fn edit(&mut self, edit: Edit, record: &AttachmentRecord, host: &str) {
        match &record.tenant {
            Some(tenant) => self.change(tenant, |names| names.edit(edit, record, host)),
            None => self.plain.edit(edit, record, host),
        }
    }

    pub fn edit_service(&mut self, edit: Edit, id: &ServiceId, record: &ServiceRecord) {
        self.change(&id.0, |names| names.services.edit(edit, id, record));
    }

    /// Adds or removes a network. Only those of tenants matter.
    pub fn edit_network(&mut self, edit: Edit, name: NetworkName, network: NetworkSpec) {
        if let Some(tenant) = network.tenant.clone() {
            self.change(&tenant, |names| {
                match edit {
                    Edit::Add => names.networks.insert(name, network),
                    Edit::Remove => names.networks.remove(&name),
                };
            });
        }
    }

    fn change(&mut self, tenant: &TenantName, change: impl FnOnce(&mut Names)) {
        let entry = self.tenants.entry(tenant.clone());
        let names = entry.or_insert_with(|| Names::of_tenant(tenant.clone()));
        change(names);
        if names.is_empty() {
            self.tenants.remove(tenant);
        }
    }
}
