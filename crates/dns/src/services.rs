//! The DNS names of one tenant's services, and their healthy backends for `tasks.NAME`. A service's
//! name takes precedence over any container or alias of that name.

use std::net::IpAddr;

use crate::multimap::{MapEditKind, MultiMap};
use crate::name_record::{NameRecord, NameRecordInterface};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{ServiceId, ServiceRecord};

#[derive(Debug, Default)]
pub(super) struct ServiceNameTable {
    by_name: MultiMap<String, NameRecord>,
    by_address: MultiMap<IpAddr, NameRecord>,
    /// The network of each backend, by the name of its service. Unhealthy backends are included,
    /// because the service keeps its address regardless of health.
    backend_networks: MultiMap<String, String>,
    /// The addresses of the healthy backends, by the name of their service.
    healthy_backend_records: MultiMap<String, NameRecord>,
}

impl ServiceNameTable {
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.0.is_empty() && self.backend_networks.0.is_empty()
    }

    pub(super) fn add_or_remove_service(
        &mut self,
        edit: MapEditKind,
        id: &ServiceId,
        record: &ServiceRecord,
    ) {
        let (_, name) = id;
        for address in &record.addresses {
            let name_record = NameRecord::for_service(id, &record.network, *address);
            self.by_address.add_or_remove(edit, address, name_record.clone());
            self.by_name.add_or_remove(edit, &name.to_string(), name_record);
        }
    }

    pub(super) fn add_or_remove_backend(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        let Some(network) = &record.network else {
            return;
        };

        for service in record.services() {
            let network = network.as_str().to_ascii_lowercase();
            let name = service.name.to_string();
            if record.is_healthy_backend() {
                for address in &record.addresses {
                    let name_record = tasks_name_record(record, &name, &network, address.ip());
                    self.healthy_backend_records.add_or_remove(edit, &name, name_record);
                }
            }
            self.backend_networks.add_or_remove(edit, &name, network);
        }
    }

    pub(super) fn healthy_backends(
        &self,
        name: &str,
    ) -> impl Iterator<Item = &NameRecord> + use<'_> {
        self.healthy_backend_records.0.get(name).into_iter().flatten()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.0.keys().map(String::as_str)
    }

    pub(super) fn reverse_lookup(&self, address: IpAddr) -> Option<&NameRecord> {
        self.by_address.0.get(&address)?.first()
    }

    /// Returns the records of a service. A service without backends is ignored if a container has
    /// the same name, because it may be left over from a label that the container no longer has.
    pub(super) fn find(&self, name: &str, is_container_name: bool) -> Option<&[NameRecord]> {
        let records = self.by_name.0.get(name)?;
        if is_container_name && !self.backend_networks.0.contains_key(name) {
            return None;
        }
        Some(records.as_slice())
    }

    pub(super) fn is_service_in_network(
        &self,
        name: &str,
        network_matches: &dyn Fn(&String) -> bool,
    ) -> bool {
        let records = self.by_name.0.get(name).into_iter().flatten();
        let backend_networks = self.backend_networks.0.get(name).into_iter().flatten();
        records.flat_map(|record| &record.network).chain(backend_networks).any(network_matches)
    }
}

fn tasks_name_record(
    backend: &AttachmentRecord,
    name: &str,
    network: &str,
    address: IpAddr,
) -> NameRecord {
    NameRecord {
        name: format!("tasks.{name}"),
        network: Some(network.to_owned()),
        address,
        host: backend.owner.host.clone(),
        tenant: backend.tenant.clone(),
        alias_of: Some(backend.owner.target.to_string()),
        is_service: false,
        is_behind_router: true,
        interface: NameRecordInterface::default(),
        segment: None,
        original_case: None,
    }
}
