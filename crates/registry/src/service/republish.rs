//! Writes services, and the *drains* of `netpipe host drain`, back to a store that has lost changes,
//! as after a restore. They come from the *snapshot*, the host's own copy of the records.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::ServiceRecord;
use super::store::{ServiceId, StoredService};
use crate::host_republish::LocalRecordSnapshot;
use crate::record::{AttachmentRecord, decode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_store::{Op, Txn};

impl StoredService {
    /// Returns whether this stored service conflicts with the service `id` that has `addresses`.
    ///
    /// It does if it has the same ID but different addresses, or if it is another service of the
    /// same tenant and has one of the `addresses`.
    fn conflicts_with(&self, id: &ServiceId, addresses: &[IpAddr]) -> bool {
        if *id == self.id {
            return self.record.addresses != addresses;
        }

        let (tenant, _) = id;
        let (stored_tenant, _) = &self.id;
        tenant == stored_tenant && addresses.iter().any(|ip| self.record.addresses.contains(ip))
    }
}

type AddressesByService = BTreeMap<ServiceId, Vec<IpAddr>>;

#[derive(Default)]
struct SnapshotServices {
    /// The services of the host's own backends.
    of_backends: AddressesByService,
    /// The snapshot's service records. Empty unless `can_local_copy_restore_lost_changes` holds.
    recorded: AddressesByService,
}

impl SnapshotServices {
    /// Gathers the services from the snapshot's two sources: the service records themselves, and
    /// the attachments of backends, which repeat the names and addresses of their services.
    fn collect(snapshot: &LocalRecordSnapshot<'_>) -> Self {
        let mut services = Self::default();
        for (key, value) in snapshot.pairs {
            if can_local_copy_restore_lost_changes(snapshot)
                && let Some(id) = keys::parse_tenant_and_service_name(key)
            {
                if let Ok(record) = decode::<ServiceRecord>(key, value) {
                    services.recorded.insert(id, record.addresses);
                }
            } else if let Some(record) = AttachmentRecord::decode_if_backend(key, value) {
                let addresses = record.services().map(|service| service.addresses.clone());
                services.of_backends.extend(record.service_ids().zip(addresses));
            }
        }
        services
    }

    /// Returns whether `stored` has the name or an address of a service of the host's backends, but
    /// is not that service.
    fn conflicts_with_stored_service(&self, stored: &StoredService) -> bool {
        self.of_backends.iter().any(|(id, addresses)| stored.conflicts_with(id, addresses))
    }
}

/// Returns whether the snapshot, this host's saved copy of its records, can be trusted to have
/// changes that the store has lost.
///
/// After a restore from a backup, that is so if the snapshot is newer than the backup. After any
/// other loss, it is so if the snapshot is complete.
fn can_local_copy_restore_lost_changes(snapshot: &LocalRecordSnapshot<'_>) -> bool {
    match snapshot.restored {
        Some(backup) => backup.is_outdated,
        None => snapshot.is_complete,
    }
}

impl Registry<'_> {
    /// Writes the services of this host's backends back to a store that has lost changes. Returns
    /// the number of changes.
    ///
    /// A service comes back only if its addresses are free. Stored services that conflict with
    /// newer data are removed, and the records of drained hosts are written back.
    ///
    /// If the host's snapshot is newer than the store, the other services in the snapshot are
    /// republished too. Their backends may be on a host that has not returned yet, and no container
    /// may get their addresses meanwhile.
    pub fn republish_services(&self, snapshot: &LocalRecordSnapshot<'_>) -> Result<usize> {
        let services = SnapshotServices::collect(snapshot);

        // A stored service from before the data loss gives way to the services of this host's backends.
        let is_superseded = |stored: &StoredService| {
            let predates_data_loss = stored.revision <= snapshot.position;
            can_local_copy_restore_lost_changes(snapshot)
                && predates_data_loss
                && services.conflicts_with_stored_service(stored)
        };
        // Remove first, so that the names and addresses are free for the services that are added
        // below.
        let mut change_count = self.delete_invalid_or_superseded_services(is_superseded)?;
        if can_local_copy_restore_lost_changes(snapshot) {
            change_count += self.republish_host_drain_records(snapshot)?;
        }
        change_count += self.add_missing_services(services)?;
        Ok(change_count)
    }

    fn add_missing_services(&self, services: SnapshotServices) -> Result<usize> {
        let SnapshotServices { of_backends, recorded } = services;
        if of_backends.is_empty() && recorded.is_empty() {
            return Ok(0);
        }

        let networks = self.list_decodable_networks()?;
        let stored_services = self.services()?;
        let mut added_count = 0;
        // The services of this host's backends go first, so they win if the snapshot's service
        // records disagree with them.
        for (id, addresses) in of_backends.into_iter().chain(recorded) {
            let (tenant, _) = &id;
            if !stored_services.contains_key(&id)
                && let Some(record) = ServiceRecord::from_addresses(&networks, tenant, &addresses)
                && self.add_service(&id, &record)?
            {
                added_count += 1;
            }
        }
        Ok(added_count)
    }

    /// Republishes this host's drain, or the end of that drain. Also republishes the drains of
    /// enrolled hosts whose agents are not running yet, and so cannot do it themselves.
    fn republish_host_drain_records(&self, snapshot: &LocalRecordSnapshot<'_>) -> Result<usize> {
        let this_host_key = keys::drained_host_key(snapshot.host);
        let mut ops = Vec::new();
        // Put back the snapshot's drains that the store lacks. A host whose agent is running is
        // left to republish its own drain.
        for (key, value) in snapshot.pairs {
            let Some(host) = keys::parse_drained_host(key) else {
                continue;
            };
            let may_republish =
                *key == this_host_key || self.is_fabric_host_without_running_agent(&host)?;
            if may_republish && self.kv.get(key)?.is_none() {
                ops.push(Op::put(key.clone(), value.clone()));
            }
        }

        // Delete this host's stored drain if the snapshot shows that the drain has ended.
        if let Some(pair) = self.kv.get(&this_host_key)?
            && snapshot.is_newer_than_stored(&pair)
            && !snapshot.pairs.contains_key(&this_host_key)
        {
            ops.push(Op::delete(pair.key));
        }

        for op in &ops {
            self.kv.txn(&Txn::unconditional([op.clone()]))?;
        }
        Ok(ops.len())
    }

    fn is_fabric_host_without_running_agent(&self, host: &str) -> Result<bool> {
        Ok(self.kv.get(&keys::running_agent_key(host))?.is_none()
            && self.kv.get(&keys::node_enrolment_key(host))?.is_some())
    }

    /// Removes the services that have lost their place, and those for which `is_superseded` holds.
    /// Returns how many were removed.
    ///
    /// A service has lost its place if its network no longer fits it, or if its addresses are no
    /// longer reserved for it alone. That happens when a returning host brings back a container
    /// with the service's address, whose packets the service could then intercept.
    fn delete_invalid_or_superseded_services(
        &self,
        is_superseded: impl Fn(&StoredService) -> bool,
    ) -> Result<usize> {
        let services = self.list_services_with_revisions()?;
        if services.is_empty() {
            return Ok(0);
        }

        let networks = self.list_decodable_networks()?;
        let used_addresses: BTreeMap<_, _> = self
            .list_used_addresses_with_decode_errors(None)?
            .into_iter()
            .flatten()
            .map(|(network, ip, record)| ((network, ip), record))
            .collect();

        let mut removed_count = 0;
        for service in services {
            let (tenant, name) = &service.id;
            let record = &service.record;
            // A `rival` is a second owner of the address, so the reservation counts only without
            // one.
            let is_reserved_for_service = |ip: &IpAddr| {
                let reservation = used_addresses.get(&(record.network.clone(), *ip));
                reservation.is_some_and(|reservation| {
                    reservation.service_name() == Some(name.as_str()) && reservation.rival.is_none()
                })
            };

            // The network still fits if building the record afresh from today's networks gives the
            // same record.
            let expected_record =
                ServiceRecord::from_addresses(&networks, tenant, &record.addresses);
            let is_intact = expected_record.as_ref() == Some(record)
                && record.addresses.iter().all(is_reserved_for_service);
            if !is_intact || is_superseded(&service) {
                // The empty transaction adds no condition on the attachments, so the service is
                // deleted even if it has backends.
                removed_count += usize::from(self.delete_services(&[service], Txn::default())?);
            }
        }
        Ok(removed_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::encode;
    use crate::service::store::tests::{
        SERVICE_IP, open_temp_store, sample_backend, sample_service, service_id,
    };
    use netpipe_store::Kv as _;

    #[test]
    fn republishing_replaces_a_service_that_has_lost_its_reservation() {
        let (_directory, kv) = open_temp_store();
        let registry = Registry::new(&kv, "h");
        assert!(registry.add_service(&service_id("old"), &sample_service()).unwrap());

        let key = keys::attachment_key(&sample_backend().owner);
        let snapshot = LocalRecordSnapshot {
            host: "h",
            pairs: &[(key, encode(&sample_backend()).unwrap())].into(),
            is_complete: true,
            position: 0,
            restored: None,
        };

        // Nothing changes while `old` has the address reserved.
        assert_eq!(registry.republish_services(&snapshot).unwrap(), 0);

        kv.delete(&keys::address_key(&sample_service().network, SERVICE_IP.into())).unwrap();
        // The two changes are the removal of `old` and the addition of `api`.
        assert_eq!(registry.republish_services(&snapshot).unwrap(), 2);
        let services = registry.services().unwrap();
        assert_eq!(services, [(service_id("api"), sample_service())].into());
    }
}
