//! The names of all tenants, each apart from the others and from those of networks without a tenant.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::multimap::MapEditKind;
use crate::name_table::NameTable;
use crate::service_tasks::ExcludedBackendHosts;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{ServiceId, ServiceRecord};
use netpipe_spec::{NetworkName, NetworkSpec, TenantName};

#[derive(Debug, Default)]
pub struct NameTablesByTenant {
    /// The names of the networks without a tenant.
    pub plain: NameTable,
    tenants: BTreeMap<TenantName, NameTable>,
    pub withheld: ExcludedBackendHosts,
}

impl NameTablesByTenant {
    /// Reads all networks, services and attachments of the store.
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut all = Self::default();
        let registry = ctx.registry()?;
        all.withheld = ExcludedBackendHosts::new(ctx);
        all.withheld
            .drained
            .extend(registry.drained_hosts()?.into_keys());
        for (name, network) in registry.networks()? {
            all.add_or_remove_network(MapEditKind::Add, name, network);
        }
        for (id, record) in registry.services()? {
            all.add_or_remove_service(MapEditKind::Add, &id, &record);
        }
        for record in registry.read_all_hosts_records()?.attachments.records {
            all.add_or_remove_attachment(MapEditKind::Add, &record, &ctx.host);
        }
        Ok(all)
    }

    /// The names of a tenant, or those without one; none if there is no such tenant.
    pub fn names_for_tenant(&self, tenant: Option<&TenantName>) -> Option<&NameTable> {
        tenant.map_or(Some(&self.plain), |tenant| self.tenants.get(tenant))
    }

    pub fn all_name_tables(&self) -> impl Iterator<Item = &NameTable> {
        [&self.plain].into_iter().chain(self.tenants.values())
    }

    /// Whether an address of a routed network has no attachment on this host. Nobody else can send from there, so
    /// the record of such a client has yet to arrive.
    pub fn is_client_record_missing(&self, tenant: Option<&TenantName>, client: IpAddr) -> bool {
        self.names_for_tenant(tenant).is_none_or(|names| {
            let network = names.network_containing(client);
            network.is_some_and(|it| it.is_routed() && !it.layer2)
                && names.local_attachment_by_address(client).is_none()
        })
    }

    /// The addresses at which a tenant's router is asked.
    pub fn tenant_gateways(&self, tenant: &TenantName) -> Vec<IpAddr> {
        let names = self.tenants.get(tenant).into_iter();
        let networks = names.flat_map(|names| names.networks.values());
        networks.flat_map(|it| &it.gateways).copied().collect()
    }

    /// Adds or removes the names of an attachment; `host` is this host.
    pub fn add_or_remove_attachment(
        &mut self,
        edit: MapEditKind,
        record: &AttachmentRecord,
        host: &str,
    ) {
        match &record.tenant {
            Some(tenant) => self.update_tenant_table(tenant, |names| {
                names.add_or_remove_attachment(edit, record, host);
            }),
            None => self.plain.add_or_remove_attachment(edit, record, host),
        }
    }

    pub fn add_or_remove_service(
        &mut self,
        edit: MapEditKind,
        id: &ServiceId,
        record: &ServiceRecord,
    ) {
        self.update_tenant_table(&id.0, |names| {
            names.services.add_or_remove_service(edit, id, record);
        });
    }

    /// Adds or removes a network. Only those of tenants matter.
    pub fn add_or_remove_network(
        &mut self,
        edit: MapEditKind,
        name: NetworkName,
        network: NetworkSpec,
    ) {
        if let Some(tenant) = network.tenant.clone() {
            self.update_tenant_table(&tenant, |names| {
                match edit {
                    MapEditKind::Add => names.networks.insert(name, network),
                    MapEditKind::Remove => names.networks.remove(&name),
                };
            });
        }
    }

    fn update_tenant_table(&mut self, tenant: &TenantName, change: impl FnOnce(&mut NameTable)) {
        let entry = self.tenants.entry(tenant.clone());
        let names = entry.or_insert_with(|| NameTable::new_for_tenant(tenant.clone()));
        change(names);
        if names.is_empty() {
            self.tenants.remove(tenant);
        }
    }
}
