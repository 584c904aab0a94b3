//! Creates and removes services. A service's record and the reservations of its addresses change together.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{HostDrainRecord, ServiceRecord};
use crate::guarded_write::DiskSyncMode;
use crate::host_republish::LocalRecordSnapshot;
use crate::query::may_be_service_backend;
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
use netpipe_store::{Compare, Op, RangeRequest, Revision, Txn};

/// A service's tenant and name.
pub type ServiceId = (TenantName, ServiceName);

/// The services that one transaction removes. Each has a record and two addresses.
const MAX_SERVICES_PER_TXN: usize = MAX_TXN_OPS / 4;

/// A readable service, and the revision of its key.
struct StoredService {
    id: ServiceId,
    record: ServiceRecord,
    revision: Revision,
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
    /// The record of a service with these addresses, if one of the tenant's networks has them all.
    pub fn from_addresses(
        networks: &NamedNetworkSpecs,
        tenant: &TenantName,
        addresses: &[IpAddr],
    ) -> Option<Self> {
        let (network, _) = networks.iter().find(|(_, spec)| {
            let has = |ip: &IpAddr| spec.subnets.iter().any(|subnet| subnet.contains(*ip));
            spec.tenant.as_ref() == Some(tenant)
                && spec.router_bypass_reason().is_none()
                && addresses.iter().all(has)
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

    /// The name of the service that has this address.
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

    /// The readable services of all tenants.
    pub fn services(&self) -> Result<BTreeMap<ServiceId, ServiceRecord>> {
        let all = self.list_readable_records(
            &keys::services_ports_and_drains_prefix(),
            keys::parse_tenant_and_service_name,
        )?;
        Ok(all.into_iter().collect())
    }

    fn stored_services(&self) -> Result<Vec<StoredService>> {
        let pairs = self
            .kv
            .get_prefix(&keys::services_ports_and_drains_prefix())?
            .into_iter();
        let all = pairs.filter_map(|pair| {
            Some(StoredService {
                id: keys::parse_tenant_and_service_name(&pair.key)?,
                record: decode(&pair.key, &pair.value).ok()?,
                revision: pair.mod_revision,
            })
        });
        Ok(all.collect())
    }

    /// This host's readable backends, in one read that no local copy takes part in.
    pub fn local_backends(&self) -> Result<Vec<AttachmentRecord>> {
        let pairs = self
            .kv
            .get_prefix(&keys::one_host_attachments_prefix(self.host))?
            .into_iter();
        let all =
            pairs.filter_map(|pair| AttachmentRecord::decode_if_backend(&pair.key, &pair.value));
        Ok(all.collect())
    }

    /// The drained hosts.
    pub fn drained_hosts(&self) -> Result<BTreeMap<String, HostDrainRecord>> {
        let all =
            self.list_readable_records(&keys::drained_hosts_prefix(), keys::parse_drained_host)?;
        Ok(all.into_iter().collect())
    }

    /// Reads the attachments of all hosts. One that is being replaced still counts, because it may come back.
    pub fn backends_by_service(&self) -> Result<BackendsByService> {
        let read = self
            .kv
            .range(&RangeRequest::for_prefix(keys::all_attachments_prefix()))?;
        let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pair in read
            .kvs
            .iter()
            .filter(|pair| may_be_service_backend(&pair.value))
        {
            let Ok(record) = decode::<AttachmentRecord>(&pair.key, &pair.value) else {
                continue;
            };
            let both = [&record].into_iter().chain(record.replaces.as_deref());
            for id in both.flat_map(AttachmentRecord::service_ids) {
                by_service.entry(id).or_default().push(record.owner.clone());
            }
        }
        Ok(BackendsByService {
            revision: read.revision,
            by_service,
        })
    }

    /// Writes a new service and reserves its addresses. Returns false if the service exists, an address is taken, or
    /// the network is gone.
    pub fn add_service(&self, (tenant, name): &ServiceId, record: &ServiceRecord) -> Result<bool> {
        let key = keys::service_key(tenant, name);
        let network = Compare::key_exists(keys::network_key(&record.network));
        let mut txn = Txn::when([Compare::key_missing(key.clone()), network]);
        txn.success.push(Op::put(key, encode(record)?));
        for ip in &record.addresses {
            let key = keys::address_key(&record.network, *ip);
            match self.read_versioned_address(&key)? {
                // The reservation has outlived the record.
                Some(seen) if seen.held.service_name() == Some(name.as_str()) => {
                    txn.compares.push(seen.unchanged_guard());
                }
                Some(_) => return Ok(false),
                None => txn.compares.push(Compare::key_missing(key.clone())),
            }
            txn.success.push(Op::put(
                key,
                encode(&AddressRecord::new_service_reservation(name))?,
            ));
        }
        self.commit_txn(&txn, DiskSyncMode::Now)
    }

    /// Removes the chosen services that have no backends but `gone`, and returns them.
    ///
    /// The removal fails and is decided again if any attachment was written meanwhile. An attachment that is written
    /// after it finds its service missing, and gives it back.
    pub fn remove_unused_services(
        &self,
        is_meant: impl Fn(&ServiceId, &ServiceRecord) -> bool,
        gone: &[AttachmentId],
    ) -> Result<Vec<(ServiceId, ServiceRecord)>> {
        let mut removed = Vec::new();
        'again: for _ in 0..MAX_CAS_ATTEMPTS {
            let mut all = self.stored_services()?;
            all.retain(|one| is_meant(&one.id, &one.record));
            if all.is_empty() {
                return Ok(removed);
            }
            let backends = self.backends_by_service()?;
            all.retain(|one| {
                backends
                    .for_service(&one.id)
                    .iter()
                    .all(|it| gone.contains(it))
            });
            for part in all.chunks(MAX_SERVICES_PER_TXN) {
                let no_new =
                    prefix_unchanged_since_guard(keys::all_attachments_prefix(), backends.revision);
                if !self.delete_services(part, Txn::when([no_new]))? {
                    continue 'again;
                }
                removed.extend(part.iter().map(|one| (one.id.clone(), one.record.clone())));
            }
            return Ok(removed);
        }
        Err(concurrent_change_error())
    }

    /// Adds the removal of services to a transaction, and runs it.
    fn delete_services(&self, all: &[StoredService], mut txn: Txn) -> Result<bool> {
        for one in all {
            let (tenant, name) = &one.id;
            let key = keys::service_key(tenant, name);
            txn.compares
                .push(Compare::mod_revision_equals(key.clone(), one.revision));
            txn.success.push(Op::delete(key));
            for ip in &one.record.addresses {
                let seen =
                    self.read_versioned_address(&keys::address_key(&one.record.network, *ip))?;
                if let Some(seen) = seen.filter(|it| it.held.service_name() == Some(name.as_str()))
                {
                    txn.compares.push(seen.unchanged_guard());
                    txn.success.push(seen.into_end_reservation_op()?);
                }
            }
        }
        self.commit_txn(&txn, DiskSyncMode::Now)
    }

    /// Frees the addresses that are reserved for a service which does not have them, and returns them.
    pub fn free_orphan_service_addresses(&self) -> Result<Vec<(NetworkName, IpAddr)>> {
        let read = self.kv.range(&RangeRequest::for_prefix(
            keys::services_ports_and_drains_prefix(),
        ))?;
        let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pair in &read.kvs {
            if let Some((_, name)) = keys::parse_tenant_and_service_name(&pair.key) {
                let record = decode::<ServiceRecord>(&pair.key, &pair.value).ok();
                by_name.entry(name.to_string()).or_default().push(record);
            }
        }
        let mut freed = Vec::new();
        for (network, ip, held) in self.used_address_results(None)?.into_iter().flatten() {
            let Some(name) = held.service_name() else {
                continue;
            };
            // An unreadable record may have any address.
            let may_have = |record: &Option<ServiceRecord>| {
                let has = |it: &ServiceRecord| it.network == network && it.addresses.contains(&ip);
                record.as_ref().is_none_or(has)
            };
            if by_name.get(name).into_iter().flatten().any(may_have) {
                continue;
            }
            let seen = self.read_versioned_address(&keys::address_key(&network, ip))?;
            if let Some(seen) = seen.filter(|seen| seen.held == held) {
                let no_new = prefix_unchanged_since_guard(
                    keys::services_ports_and_drains_prefix(),
                    read.revision,
                );
                let txn = Txn::when([no_new, seen.unchanged_guard()])
                    .then([seen.into_end_reservation_op()?]);
                freed.extend(
                    self.commit_txn(&txn, DiskSyncMode::Now)?
                        .then_some((network, ip)),
                );
            }
        }
        Ok(freed)
    }

    /// Gives a store that has lost changes the services of a host's backends back, where their addresses are free.
    /// If the host knows the lost state, its other services follow: their backends may be on a host that has not
    /// returned yet, and no container may get their addresses meanwhile. Returns the number of changes.
    pub fn republish_services(&self, known: &LocalRecordSnapshot<'_>) -> Result<usize> {
        let knows_all = known.restored.map_or(known.is_whole, |it| it.is_outdated);
        let mut own = BTreeMap::new();
        let mut others = BTreeMap::new();
        for (key, value) in known.pairs {
            if let Some(id) = keys::parse_tenant_and_service_name(key).filter(|_| knows_all) {
                others.extend(decode(key, value).map(|it: ServiceRecord| (id, it.addresses)));
            } else if let Some(record) = AttachmentRecord::decode_if_backend(key, value) {
                let addresses = record.services().map(|service| service.addresses.clone());
                own.extend(record.service_ids().zip(addresses));
            }
        }
        let is_superseded = |old: &StoredService| {
            let differs = |(id, addresses): (&ServiceId, &Vec<IpAddr>)| {
                if *id == old.id {
                    *addresses != old.record.addresses
                } else {
                    id.0 == old.id.0 && addresses.iter().any(|ip| old.record.addresses.contains(ip))
                }
            };
            knows_all && old.revision <= known.position && own.iter().any(differs)
        };
        let mut count = self.remove_displaced_services(is_superseded)?;
        if knows_all {
            count += self.republish_drains(known)?;
        }
        if own.is_empty() && others.is_empty() {
            return Ok(count);
        }
        let networks = self.readable_networks()?;
        let stored = self.services()?;
        let wanted = own.into_iter().chain(others);
        for (id, addresses) in wanted.filter(|(id, _)| !stored.contains_key(id)) {
            if let Some(record) = ServiceRecord::from_addresses(&networks, &id.0, &addresses) {
                count += usize::from(self.add_service(&id, &record)?);
            }
        }
        Ok(count)
    }

    /// Gives back this host's drain or its end, and the drains of the hosts that cannot speak for themselves yet.
    fn republish_drains(&self, known: &LocalRecordSnapshot<'_>) -> Result<usize> {
        let own = keys::drained_host_key(known.host);
        let mut ops = Vec::new();
        for (key, value) in known.pairs {
            if let Some(host) = keys::parse_drained_host(key)
                && (*key == own
                    || self.kv.get(&keys::running_agent_key(&host))?.is_none()
                        && self.kv.get(&keys::node_enrolment_key(&host))?.is_some())
                && self.kv.get(key)?.is_none()
            {
                ops.push(Op::put(key.clone(), value.clone()));
            }
        }
        let ended = self
            .kv
            .get(&own)?
            .filter(|it| known.is_newer_than_stored(it) && !known.pairs.contains_key(&own));
        ops.extend(ended.map(|it| Op::delete(it.key)));
        for op in &ops {
            self.kv.txn(&Txn::unconditional([op.clone()]))?;
        }
        Ok(ops.len())
    }

    /// Removes the services of a backup whose address or network another has got since. They would take its packets.
    fn remove_displaced_services(
        &self,
        is_superseded: impl Fn(&StoredService) -> bool,
    ) -> Result<usize> {
        let all = self.stored_services()?;
        if all.is_empty() {
            return Ok(0);
        }
        let networks = self.readable_networks()?;
        let taken = self.used_address_results(None)?.into_iter().flatten();
        let taken: BTreeMap<_, _> = taken.map(|(name, ip, held)| ((name, ip), held)).collect();
        let mut count = 0;
        for one in all {
            let (tenant, name) = &one.id;
            let record = &one.record;
            let is_its = |ip: &IpAddr| {
                let held = taken.get(&(record.network.clone(), *ip));
                held.is_some_and(|it| {
                    it.service_name() == Some(name.as_str()) && it.rival.is_none()
                })
            };
            let place = ServiceRecord::from_addresses(&networks, tenant, &record.addresses);
            let is_whole = place.as_ref() == Some(record) && record.addresses.iter().all(is_its);
            if !is_whole || is_superseded(&one) {
                count += usize::from(self.delete_services(&[one], Txn::default())?);
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use netpipe_store::{Kv as _, LocalKv};

    const SERVICE_IP: [u8; 4] = [10, 1, 0, 254];

    fn open_temp_store() -> (tempfile::TempDir, LocalKv) {
        let directory = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(directory.path()).unwrap();
        let network = json!({ "version": 1, "subnets": ["10.1.0.0/24"], "tenant": "acme" });
        let key = keys::network_key(&sample_service().network);
        kv.put(&key, network.to_string().as_bytes()).unwrap();
        (directory, kv)
    }

    fn service_id(name: &str) -> ServiceId {
        ("acme".parse().unwrap(), name.parse().unwrap())
    }

    fn sample_service() -> ServiceRecord {
        ServiceRecord {
            version: RECORD_VERSION,
            network: "shop".parse().unwrap(),
            addresses: vec![SERVICE_IP.into()],
        }
    }

    fn sample_backend() -> AttachmentRecord {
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
        assert!(
            registry
                .add_service(&service_id("api"), &sample_service())
                .unwrap()
        );
        assert!(
            !registry
                .add_service(&service_id("web"), &sample_service())
                .unwrap()
        );
        let stored = registry.stored_services().unwrap();
        let revision = registry.backends_by_service().unwrap().revision;
        assert!(registry.reserve_attachments(&[&backend]).unwrap());
        let no_new = Txn::when([prefix_unchanged_since_guard(
            keys::all_attachments_prefix(),
            revision,
        )]);
        assert!(!registry.delete_services(&stored, no_new).unwrap());
        let removed = |gone: &[AttachmentId]| registry.remove_unused_services(|_, _| true, gone);
        assert_eq!(removed(&[]).unwrap(), []);
        assert_eq!(
            removed(&[backend.owner]).unwrap(),
            [(service_id("api"), sample_service())]
        );
        assert_eq!(kv.get_prefix(&keys::all_addresses_prefix()).unwrap(), []);
    }

    #[test]
    fn a_service_of_a_backup_makes_way_for_the_later_holder_of_its_address() {
        let (_directory, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        assert!(
            registry
                .add_service(&service_id("old"), &sample_service())
                .unwrap()
        );
        let key = keys::attachment_key(&sample_backend().owner);
        let known = LocalRecordSnapshot {
            host: "h",
            pairs: &[(key, encode(&sample_backend()).unwrap())].into(),
            is_whole: true,
            position: 0,
            restored: None,
        };
        assert_eq!(registry.republish_services(&known).unwrap(), 0);
        kv.delete(&keys::address_key(
            &sample_service().network,
            SERVICE_IP.into(),
        ))
        .unwrap();
        assert_eq!(registry.republish_services(&known).unwrap(), 2);
        let all = registry.services().unwrap();
        assert_eq!(all, [(service_id("api"), sample_service())].into());
    }
}
