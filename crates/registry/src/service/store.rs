//! Creates and removes load-balanced services. A service's record and the reservations of its
//! addresses change in one transaction.
//!
//! A new backend might appear on another host while a service is being removed. So the removal is
//! conditional on no attachment having been written since the backends were counted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{HostDrainRecord, ServiceRecord};
use crate::guarded_write::DiskSyncMode;
use crate::query::raw_json_may_be_service_backend;
use crate::record::{
    AddressRecord, AttachmentId, AttachmentRecord, RECORD_VERSION, decode, encode,
};
use crate::reservation_note::ReservationNote;
use crate::segment::NamedNetworkSpecs;
use crate::{
    MAX_CAS_ATTEMPTS, Registry, concurrent_change_error, keys, prefix_unchanged_since_guard,
};
use netpipe_base::Result;
use netpipe_spec::{NetworkName, ServiceName, TenantName};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Revision, Txn};

pub type ServiceId = (TenantName, ServiceName);

/// The maximum number of services removed in one transaction. Each service has a record and up to
/// two addresses.
const MAX_SERVICES_PER_TXN: usize = MAX_TXN_OPS / 4;

/// A readable service record, with the revision at which its key was last modified.
pub(super) struct StoredService {
    pub(super) id: ServiceId,
    pub(super) record: ServiceRecord,
    pub(super) revision: Revision,
}

/// The backends of all hosts at one revision of the store.
pub struct BackendsByService {
    revision: Revision,
    by_service: BTreeMap<ServiceId, Vec<AttachmentId>>,
}

impl BackendsByService {
    pub fn for_service(&self, id: &ServiceId) -> &[AttachmentId] {
        self.by_service.get(id).map_or(&[], Vec::as_slice)
    }
}

impl ServiceRecord {
    /// Builds the record of a service with these addresses. Returns `None` if there are no
    /// addresses, or none of the tenant's routed networks contains all of them.
    pub fn from_addresses(
        networks: &NamedNetworkSpecs,
        tenant: &TenantName,
        addresses: &[IpAddr],
    ) -> Option<Self> {
        let (network, _) = networks.iter().find(|(_, spec)| {
            let contains_ip = |ip: &IpAddr| spec.subnets.iter().any(|subnet| subnet.contains(*ip));
            spec.tenant.as_ref() == Some(tenant)
                && spec.router_bypass_reason().is_none()
                && addresses.iter().all(contains_ip)
        })?;

        (!addresses.is_empty()).then(|| Self {
            version: RECORD_VERSION,
            network: network.clone(),
            addresses: addresses.to_vec(),
        })
    }
}

impl AddressRecord {
    pub fn new_service_reservation(name: &ServiceName) -> Self {
        Self::new_reservation(Some(ReservationNote::format_for_service(name)))
    }

    pub fn service_name(&self) -> Option<&str> {
        match ReservationNote::from(self.note.as_deref()?) {
            ReservationNote::Service(name) if self.owner.is_none() => Some(name),
            _ => None,
        }
    }
}

impl Registry<'_> {
    pub fn service(
        &self,
        tenant: &TenantName,
        name: &ServiceName,
    ) -> Result<Option<ServiceRecord>> {
        self.get_decoded(&keys::service_key(tenant, name))
    }

    /// Returns the readable services of all tenants.
    pub fn services(&self) -> Result<BTreeMap<ServiceId, ServiceRecord>> {
        let services = self.list_readable_records(
            &keys::services_ports_and_drains_prefix(),
            keys::parse_tenant_and_service_name,
        )?;
        Ok(services.into_iter().collect())
    }

    /// Returns the readable services like `services`, but each with its revision, so that a later
    /// deletion can require the record to be unchanged.
    pub(super) fn list_services_with_revisions(&self) -> Result<Vec<StoredService>> {
        let pairs = self.kv.get_prefix(&keys::services_ports_and_drains_prefix())?.into_iter();
        let services = pairs.filter_map(|pair| {
            Some(StoredService {
                id: keys::parse_tenant_and_service_name(&pair.key)?,
                record: decode(&pair.key, &pair.value).ok()?,
                revision: pair.mod_revision,
            })
        });
        Ok(services.collect())
    }

    /// Returns this host's readable backends, from a single read of the store that does not use the
    /// local copy.
    pub fn local_backends(&self) -> Result<Vec<AttachmentRecord>> {
        let pairs = self.kv.get_prefix(&keys::one_host_attachments_prefix(self.host))?.into_iter();
        let backends =
            pairs.filter_map(|pair| AttachmentRecord::decode_if_backend(&pair.key, &pair.value));
        Ok(backends.collect())
    }

    pub fn drained_hosts(&self) -> Result<BTreeMap<String, HostDrainRecord>> {
        let drains =
            self.list_readable_records(&keys::drained_hosts_prefix(), keys::parse_drained_host)?;
        Ok(drains.into_iter().collect())
    }

    /// Reads the attachments of all hosts, and groups the backends by service. An attachment that
    /// is being replaced still counts, because it may be restored.
    pub fn backends_by_service(&self) -> Result<BackendsByService> {
        let response = self.kv.range(&RangeRequest::for_prefix(keys::all_attachments_prefix()))?;

        let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pair in response.kvs.iter().filter(|pair| raw_json_may_be_service_backend(&pair.value))
        {
            let Ok(record) = decode::<AttachmentRecord>(&pair.key, &pair.value) else {
                continue;
            };
            let current_and_replaced = [&record].into_iter().chain(record.replaces.as_deref());
            for id in current_and_replaced.flat_map(AttachmentRecord::service_ids) {
                by_service.entry(id).or_default().push(record.owner.clone());
            }
        }

        Ok(BackendsByService { revision: response.revision, by_service })
    }

    /// Writes a new service and reserves its addresses. Returns `false` if the service already
    /// exists, an address is in use, or the network has been deleted.
    pub fn add_service(&self, (tenant, name): &ServiceId, record: &ServiceRecord) -> Result<bool> {
        let key = keys::service_key(tenant, name);
        let network_exists = Compare::key_exists(keys::network_key(&record.network));
        let mut txn = Txn::when([Compare::key_missing_txn_guard(key.clone()), network_exists]);
        txn.success.push(Op::put(key, encode(record)?));

        for ip in &record.addresses {
            let key = keys::address_key(&record.network, *ip);
            match self.read_versioned_address(&key)? {
                // The service's reservation still exists although its record was lost, so reuse it.
                Some(entry) if entry.record.service_name() == Some(name.as_str()) => {
                    txn.compares.push(entry.revision_unchanged_txn_guard());
                }
                Some(_) => return Ok(false),
                None => txn.compares.push(Compare::key_missing_txn_guard(key.clone())),
            }
            txn.success.push(Op::put(key, encode(&AddressRecord::new_service_reservation(name))?));
        }

        self.commit_txn(&txn, DiskSyncMode::Now)
    }

    /// Removes the services that match `predicate` and have no backends other than
    /// `removed_backends`. Returns the removed services.
    ///
    /// If any attachment is written meanwhile, the transaction fails and the decision is made
    /// again. An attachment that is written after the removal finds its service missing, and
    /// recreates the service.
    pub fn remove_unused_services(
        &self,
        predicate: impl Fn(&ServiceId, &ServiceRecord) -> bool,
        removed_backends: &[AttachmentId],
    ) -> Result<Vec<(ServiceId, ServiceRecord)>> {
        let mut removed = Vec::new();
        for _ in 0..MAX_CAS_ATTEMPTS {
            // Find the candidates first. If there are none, the attachments of all hosts need not
            // be read.
            let mut services = self.list_services_with_revisions()?;
            services.retain(|service| predicate(&service.id, &service.record));
            if services.is_empty() {
                return Ok(removed);
            }

            let backends = self.backends_by_service()?;
            services.retain(|service| {
                backends
                    .for_service(&service.id)
                    .iter()
                    .all(|backend| removed_backends.contains(backend))
            });

            // The batches before a failed one stay deleted, so they count as removed. The next
            // round decides on the rest.
            let deleted_count = self.delete_services_in_batches(&services, backends.revision)?;
            let is_complete = deleted_count == services.len();
            services.truncate(deleted_count);
            removed.extend(services.into_iter().map(|service| (service.id, service.record)));
            if is_complete {
                return Ok(removed);
            }
        }
        Err(concurrent_change_error())
    }

    /// Deletes `services` in order, on condition that no attachment was written after
    /// `backends_revision`. Stops at the first batch that fails, and returns how many were deleted.
    fn delete_services_in_batches(
        &self,
        services: &[StoredService],
        backends_revision: Revision,
    ) -> Result<usize> {
        let mut deleted_count = 0;
        for batch in services.chunks(MAX_SERVICES_PER_TXN) {
            let unchanged =
                prefix_unchanged_since_guard(keys::all_attachments_prefix(), backends_revision);
            if !self.delete_services(batch, Txn::when([unchanged]))? {
                break;
            }
            deleted_count += batch.len();
        }
        Ok(deleted_count)
    }

    /// Adds the deletion of `services` and their reservations to `txn`, and commits it. Returns
    /// whether it committed.
    pub(super) fn delete_services(&self, services: &[StoredService], mut txn: Txn) -> Result<bool> {
        for service in services {
            let (tenant, name) = &service.id;
            let key = keys::service_key(tenant, name);
            txn.compares.push(Compare::mod_revision_equals(key.clone(), service.revision));
            txn.success.push(Op::delete(key));

            for ip in &service.record.addresses {
                let entry =
                    self.read_versioned_address(&keys::address_key(&service.record.network, *ip))?;
                if let Some(entry) = entry
                    && entry.record.service_name() == Some(name.as_str())
                {
                    txn.compares.push(entry.revision_unchanged_txn_guard());
                    txn.success.push(entry.into_end_reservation_op()?);
                }
            }
        }

        self.commit_txn(&txn, DiskSyncMode::Now)
    }

    /// Frees the addresses that are reserved for a service whose record does not list them. Returns
    /// the freed addresses.
    pub fn free_orphan_service_addresses(&self) -> Result<Vec<(NetworkName, IpAddr)>> {
        let response =
            self.kv.range(&RangeRequest::for_prefix(keys::services_ports_and_drains_prefix()))?;
        let claims = ServiceAddressClaims::from_pairs(&response.kvs);

        let mut freed = Vec::new();
        for (network, ip, reservation) in
            self.list_used_addresses_with_decode_errors(None)?.into_iter().flatten()
        {
            let Some(name) = reservation.service_name() else {
                continue;
            };
            if claims.may_service_own_address(name, &network, ip) {
                continue;
            }

            if self.free_service_reservation(&network, ip, &reservation, response.revision)? {
                freed.push((network, ip));
            }
        }
        Ok(freed)
    }

    /// Frees an address if its record is still `reservation`, and no service was written after
    /// `services_revision`. Returns whether the address was freed.
    fn free_service_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        reservation: &AddressRecord,
        services_revision: Revision,
    ) -> Result<bool> {
        let entry = self.read_versioned_address(&keys::address_key(network, ip))?;
        let Some(entry) = entry.filter(|entry| entry.record == *reservation) else {
            return Ok(false);
        };

        let services_unchanged = prefix_unchanged_since_guard(
            keys::services_ports_and_drains_prefix(),
            services_revision,
        );
        let txn = Txn::when([services_unchanged, entry.revision_unchanged_txn_guard()])
            .then([entry.into_end_reservation_op()?]);
        self.commit_txn(&txn, DiskSyncMode::Now)
    }
}

/// The addresses that the stored services list. A reservation names its service without the tenant,
/// so services of different tenants are grouped by name.
#[derive(Default)]
struct ServiceAddressClaims {
    records_by_name: BTreeMap<String, Vec<ServiceRecord>>,
    unreadable_names: BTreeSet<String>,
}

impl ServiceAddressClaims {
    fn from_pairs(pairs: &[KeyValue]) -> Self {
        let mut claims = Self::default();
        for pair in pairs {
            let Some((_tenant, name)) = keys::parse_tenant_and_service_name(&pair.key) else {
                continue;
            };
            let name = name.to_string();
            if let Ok(record) = decode::<ServiceRecord>(&pair.key, &pair.value) {
                claims.records_by_name.entry(name).or_default().push(record);
            } else {
                claims.unreadable_names.insert(name);
            }
        }
        claims
    }

    /// Returns whether a service called `name` lists the address, or is unreadable and so may list it.
    fn may_service_own_address(&self, name: &str, network: &NetworkName, ip: IpAddr) -> bool {
        let mut records = self.records_by_name.get(name).into_iter().flatten();
        self.unreadable_names.contains(name)
            || records.any(|record| record.network == *network && record.addresses.contains(&ip))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use netpipe_store::{Kv as _, LocalKv};

    pub const SERVICE_IP: [u8; 4] = [10, 1, 0, 254];

    pub fn open_temp_store() -> (tempfile::TempDir, LocalKv) {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let network = json!({ "version": 1, "subnets": ["10.1.0.0/24"], "tenant": "acme" });
        let key = keys::network_key(&sample_service().network);
        kv.put(&key, network.to_string().as_bytes()).unwrap();
        (directory, kv)
    }

    pub fn service_id(name: &str) -> ServiceId {
        ("acme".parse().unwrap(), name.parse().unwrap())
    }

    pub fn sample_service() -> ServiceRecord {
        ServiceRecord {
            version: RECORD_VERSION,
            network: "shop".parse().unwrap(),
            addresses: vec![SERVICE_IP.into()],
        }
    }

    pub fn sample_backend() -> AttachmentRecord {
        let services = json!([{ "name": "api", "addresses": [IpAddr::from(SERVICE_IP)] }]);
        let record = json!({
            "version": 1, "host": "h", "target": "netns:web", "ifname": "eth1", "state": "active",
            "boot_id": "b", "netns_cookie": 1, "kind": "bridge", "link": "br0", "tenant": "acme",
            "mac": "02:00:00:00:00:02", "mtu": 1500,
            "backend": { "services": services, "health": "healthy" },
        });
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn a_backend_that_is_written_during_a_removal_keeps_its_service() {
        let (_directory, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        let backend = sample_backend();

        assert!(registry.add_service(&service_id("api"), &sample_service()).unwrap());
        assert!(!registry.add_service(&service_id("web"), &sample_service()).unwrap());

        let stored = registry.list_services_with_revisions().unwrap();
        let revision = registry.backends_by_service().unwrap().revision;
        assert!(registry.reserve_attachments(&[&backend]).unwrap());
        let unchanged =
            Txn::when([prefix_unchanged_since_guard(keys::all_attachments_prefix(), revision)]);
        assert!(!registry.delete_services(&stored, unchanged).unwrap());

        let remove_unused = |removed_backends: &[AttachmentId]| {
            registry.remove_unused_services(|_, _| true, removed_backends)
        };
        assert_eq!(remove_unused(&[]).unwrap(), []);
        assert_eq!(
            remove_unused(&[backend.owner]).unwrap(),
            [(service_id("api"), sample_service())]
        );
        assert_eq!(kv.get_prefix(&keys::all_addresses_prefix()).unwrap(), []);
    }
}
