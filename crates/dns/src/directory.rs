//! Keeps a separate table of DNS names for each tenant, and one for the networks without a tenant.
//!
//! Two tenants may each have a `db`, even at the same address, and neither may learn of the
//! other's. So a query is answered from the table of its client's tenant.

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
    pub without_tenant: NameTable,
    tenants: BTreeMap<TenantName, NameTable>,
    pub excluded_hosts: ExcludedBackendHosts,
}

impl NameTablesByTenant {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut tables = Self::default();
        let registry = ctx.registry()?;
        tables.excluded_hosts = ExcludedBackendHosts::new(ctx);
        tables.excluded_hosts.drained.extend(registry.drained_hosts()?.into_keys());

        for (name, network) in registry.networks()? {
            tables.add_or_remove_network(MapEditKind::Add, name, network);
        }
        for (id, record) in registry.services()? {
            tables.add_or_remove_service(MapEditKind::Add, &id, &record);
        }
        for record in registry.read_all_hosts_records()?.attachments.records {
            tables.add_or_remove_attachment(MapEditKind::Add, &record, &ctx.host);
        }
        Ok(tables)
    }

    /// Returns the names of `tenant`, or those of the networks without a tenant if it is `None`.
    /// Returns `None` for an unknown tenant.
    pub fn names_for_tenant(&self, tenant: Option<&TenantName>) -> Option<&NameTable> {
        match tenant {
            Some(tenant) => self.tenants.get(tenant),
            None => Some(&self.without_tenant),
        }
    }

    pub fn all_name_tables(&self) -> impl Iterator<Item = &NameTable> {
        [&self.without_tenant].into_iter().chain(self.tenants.values())
    }

    /// Returns whether the DNS server has yet to receive the records that describe `client`, as for
    /// a container that has just started.
    ///
    /// That is the case if the tenant is unknown, or if `client` is in a routed network but matches
    /// no local attachment: only a local container can send from such an address.
    pub fn is_client_record_missing(&self, tenant: Option<&TenantName>, client: IpAddr) -> bool {
        self.names_for_tenant(tenant).is_none_or(|names| {
            let network = names.network_containing(client);
            network.is_some_and(|network| network.is_routed() && !network.layer2)
                && names.local_attachment_by_address(client).is_none()
        })
    }

    pub fn tenant_gateways(&self, tenant: &TenantName) -> Vec<IpAddr> {
        self.tenants
            .get(tenant)
            .into_iter()
            .flat_map(|names| names.networks.values())
            .flat_map(|network| &network.gateways)
            .copied()
            .collect()
    }

    /// Adds or removes the names of an attachment. `host` is the name of this host.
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
            None => self.without_tenant.add_or_remove_attachment(edit, record, host),
        }
    }

    pub fn add_or_remove_service(
        &mut self,
        edit: MapEditKind,
        id: &ServiceId,
        record: &ServiceRecord,
    ) {
        let (tenant, _) = id;
        self.update_tenant_table(tenant, |names| {
            names.services.add_or_remove_service(edit, id, record);
        });
    }

    /// Adds or removes a network. Networks without a tenant are ignored.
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

    /// Applies `change` to a tenant's table, creating the table first and dropping it if it ends up
    /// empty.
    fn update_tenant_table(&mut self, tenant: &TenantName, change: impl FnOnce(&mut NameTable)) {
        let entry = self.tenants.entry(tenant.clone());
        let names = entry.or_insert_with(|| NameTable::new_for_tenant(tenant.clone()));
        change(names);
        if names.is_empty() {
            self.tenants.remove(tenant);
        }
    }
}
