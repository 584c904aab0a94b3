//! Reads and writes the records of networks, and of the addresses that are reserved in them.
//!
//! A reservation keeps an address from being allocated, and its note says whom it is for. It is
//! *unused* until an attachment borrows it. A new one has to be free in all address spaces of its
//! segment.
//!
//! A network with addresses in use cannot be deleted, nor lose the subnets that they are in.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use ipnetwork::IpNetwork;

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::record::{AddressRecord, AttachmentId, AttachmentRecord, NetworkRecord, decode, encode};
use crate::release::attachment_address_keys;
use crate::reservation::VersionedAddressRecord;
use crate::reservation_note::ReservationNote;
use crate::tenant_numbers::TakenTenantNumbers;
use crate::{
    AddressConflict, Registry, concurrent_change_error, keys, prefix_unchanged_since_guard,
};
use netpipe_base::{Error, Result, command};
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Revision, Txn};

/// The most recently decoded record of each network, with its revision, by key.
#[derive(Debug, Default)]
pub(super) struct NetworkDecodeCache(RefCell<HashMap<Vec<u8>, (Revision, NetworkRecord)>>);

impl NetworkDecodeCache {
    fn get_or_decode(
        &self,
        pair: &KeyValue,
        decode_record: impl FnOnce() -> Result<NetworkRecord>,
    ) -> Result<NetworkRecord> {
        let mut cache = self.0.borrow_mut();
        if let Some((revision, record)) = cache.get(&pair.key)
            && *revision == pair.mod_revision
        {
            return Ok(record.clone());
        }

        let record = decode_record()?;
        cache.insert(pair.key.clone(), (pair.mod_revision, record.clone()));
        Ok(record)
    }
}

/// Returns the sync mode for writing a reservation with this note. A Docker container's reservation
/// needs no sync: a power cut stops the container, and its next start writes the reservation again.
fn disk_sync_for_reservation_note(note: Option<&str>) -> DiskSyncMode {
    match note.map(ReservationNote::from) {
        Some(ReservationNote::Docker(..)) => DiskSyncMode::Later,
        _ => DiskSyncMode::Now,
    }
}

pub(super) fn build_network_delete_txn(names: &[&NetworkName]) -> Txn {
    let has_no_addresses = |name: &&NetworkName| {
        let address_prefix = keys::network_addresses_key_prefix(name);
        // A comparison with a range end applies to every key in the range, so this one holds if no
        // key has the prefix.
        Compare::key_missing_txn_guard(address_prefix.clone())
            .with_range_end(netpipe_store::prefix_range_end(&address_prefix))
    };
    let deletes = names.iter().map(|name| Op::delete(keys::network_key(name)));
    Txn::when(names.iter().map(has_no_addresses)).then(deletes)
}

// Addresses and their reservations.
impl Registry<'_> {
    /// Returns the addresses in use in one network, or in all networks if `None`, each with its
    /// record. Fails if any record is unreadable.
    pub fn used_addresses(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
        self.list_used_addresses_with_decode_errors(network)?.into_iter().collect()
    }

    /// Returns the addresses in use like [`Registry::used_addresses`], but with a separate error
    /// for each unreadable record.
    pub fn list_used_addresses_with_decode_errors(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<Result<(NetworkName, IpAddr, AddressRecord)>>> {
        let prefix =
            network.map_or_else(keys::all_addresses_prefix, keys::network_addresses_key_prefix);
        let mut addresses = Vec::new();
        for pair in self.kv.get_prefix(&prefix)? {
            // Skip the keys that are not addresses. Services, for example, are stored under the
            // same prefix.
            if let Some((space, ip)) = keys::parse_network_and_ip(&pair.key) {
                let record = decode(&pair.key, &pair.value);
                addresses.push(record.map(|record| (space, ip, record)));
            }
        }
        Ok(addresses)
    }

    /// Returns whether `ip` has a record under `network`. Records under other names for the same
    /// layer 2 segment are not checked.
    pub fn is_address_used(&self, network: &NetworkName, ip: IpAddr) -> Result<bool> {
        Ok(self.kv.get(&keys::address_key(network, ip))?.is_some())
    }

    /// Returns whether the store has `ip` for this attachment alone, even if its record lacks `ip`.
    pub fn is_attachment_sole_owner_of_ip(
        &self,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> Result<bool> {
        let Some(network) = &record.network else {
            return Ok(false);
        };
        Ok(self.address_record(network, ip)?
            == Some(AddressRecord::new_address_record_for_owner(&record.owner)))
    }

    /// Makes the network's members, on all hosts, the owners of those of their former addresses in
    /// `subnets` that are free. `gc` frees an address whose owner never takes it back.
    pub fn reassign_free_ips_to_former_owners(
        &self,
        name: &NetworkName,
        subnets: &[IpNetwork],
    ) -> Result<()> {
        for member in self.list_attachments_with_ip_in_network(name)? {
            let value = encode(&AddressRecord::new_address_record_for_owner(&member.owner))?;
            for ip in member.inherited.iter().flat_map(|inherited| &inherited.former_ips) {
                if subnets.iter().any(|subnet| subnet.contains(*ip)) {
                    let key = keys::address_key(name, *ip);
                    let txn = Txn::when([Compare::key_missing_txn_guard(key.clone())]);
                    self.commit_txn(&txn.then([Op::put(key, value.clone())]), DiskSyncMode::Later)?;
                }
            }
        }
        Ok(())
    }

    /// Reserves an address with an optional note. Returns `false` if the address is already in use
    /// on the network's layer 2 segment.
    ///
    /// As an exception, `netpipe ip reserve` may reserve an address that a host has on one of its
    /// links, since such a reservation merely keeps containers away.
    pub fn reserve_address_if_free(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: Option<&str>,
    ) -> Result<bool> {
        let record = AddressRecord::new_reservation(note.map(Into::into));
        let key = keys::address_key(network, ip);

        let mut spaces = self.other_address_spaces_on_same_segment(network)?;
        // A reservation from `netpipe ip reserve` may overlap with an address of a host's link, so
        // the spaces of those addresses are not checked.
        if record.is_unused_manual_reservation() {
            spaces.retain(|space| !space.is_address_space_of_host_ips());
        }
        let mut guards = self.build_ips_unused_txn_guards(&spaces, &[ip], MAX_TXN_OPS)?;
        guards.push(Compare::key_missing_txn_guard(key.clone()));

        let txn = Txn::when(guards).then([Op::put(key, encode(&record)?)]);
        self.commit_txn(&txn, disk_sync_for_reservation_note(note))
    }

    /// Replaces a reservation's note with `new_note`, if the note is `old_note` and no attachment
    /// is using the address. Returns whether the note was replaced.
    pub fn replace_reservation_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        old_note: &str,
        new_note: &str,
    ) -> Result<bool> {
        let has_old_note =
            |record: &AddressRecord| is_unused_reservation_with_note(record, old_note);
        let key = keys::address_key(network, ip);
        let set_note =
            |stored: VersionedAddressRecord| stored.into_set_note_op(Some(new_note.into()));

        let changed = self.update_address_if(
            &key,
            has_old_note,
            set_note,
            disk_sync_for_reservation_note(Some(old_note)),
        )?;
        Ok(changed.is_some())
    }

    /// Applies `change` to the note of a reserved address, whether or not the address is in use. If
    /// `change` returns `None`, the note stays as it is.
    pub fn edit_reservation_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        change: impl Fn(&str) -> Option<String>,
    ) -> Result<()> {
        let would_change_note =
            |record: &AddressRecord| edited_note_if_different(record, &change).is_some();
        let set_note = |stored: VersionedAddressRecord| {
            let note = edited_note_if_different(&stored.record, &change);
            stored.into_set_note_op(note)
        };

        let key = keys::address_key(network, ip);
        self.update_address_if(&key, would_change_note, set_note, DiskSyncMode::Now)?;
        Ok(())
    }

    /// Frees a reserved address if its note equals `note` and no attachment is using it. Returns
    /// whether the address was freed.
    pub fn free_unused_reservation_if_note_matches(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: &str,
    ) -> Result<bool> {
        let has_note = |record: &AddressRecord| is_unused_reservation_with_note(record, note);
        let key = keys::address_key(network, ip);

        let freed = self.update_address_if(
            &key,
            has_note,
            VersionedAddressRecord::into_end_reservation_op,
            disk_sync_for_reservation_note(Some(note)),
        )?;
        Ok(freed.is_some())
    }

    /// Ends the reservation of an address. Returns `true` if it was reserved, and `false` if the
    /// address was free anyway.
    ///
    /// A reserved address that is in use stays with its attachment, and is freed when that
    /// attachment is detached.
    ///
    /// # Errors
    /// [`AddressConflict`] as the inner error if the address belongs to an attachment or a service
    /// instead.
    pub fn free_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Result<bool, AddressConflict>> {
        let key = keys::address_key(network, ip);
        let may_free =
            |record: &AddressRecord| record.is_reservation() && record.service_name().is_none();
        let freed = self.update_address_if(
            &key,
            may_free,
            VersionedAddressRecord::into_end_reservation_op,
            DiskSyncMode::Now,
        )?;

        if freed.is_some() {
            return Ok(Ok(true));
        }

        // Nothing was freed. Read the record to tell a free address from one that has another kind
        // of owner.
        Ok(match self.address_record(network, ip)? {
            None => Ok(false),
            Some(record) => Err(self.build_address_conflict(record, network, ip)),
        })
    }

    /// Removes the attachment `owner` from the owners of `ip`, unless the attachment's record still
    /// lists the address. Returns whether the owner was removed.
    pub fn free_orphan_address(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        owner: &AttachmentId,
    ) -> Result<bool> {
        let key = keys::address_key(network, ip);
        // Keep the address if the owner's record still lists it. While one attachment replaces
        // another, the record also lists the replaced attachment's addresses.
        match self.attachment(owner)? {
            Some(record) if attachment_address_keys(&record).contains(&key) => Ok(false),
            _ => self.remove_address_owner(&key, owner),
        }
    }
}

fn is_unused_reservation_with_note(record: &AddressRecord, note: &str) -> bool {
    record.owner.is_none() && record.note.as_deref() == Some(note)
}

fn edited_note_if_different(
    record: &AddressRecord,
    change: &impl Fn(&str) -> Option<String>,
) -> Option<String> {
    let note = record.note.as_deref()?;
    change(note).filter(|new_note| new_note != note)
}

// Network records.
impl Registry<'_> {
    /// Returns the settings of all networks. Fails if any record is unreadable.
    pub fn networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        let networks = self.decode_once("networks", || {
            let records = self.network_records()?.into_iter();
            Ok(Vec::from_iter(records.map(|(name, record)| (name, record.spec))))
        });
        networks.map(Rc::unwrap_or_clone)
    }

    pub fn network_records(&self) -> Result<Vec<(NetworkName, NetworkRecord)>> {
        self.list_networks_with_decode_errors()?
            .into_iter()
            .map(|(name, record)| Ok((name, record?)))
            .collect()
    }

    /// Returns all networks, with a separate error for each unreadable record, because another host
    /// may run a newer netpipe.
    pub fn list_networks_with_decode_errors(
        &self,
    ) -> Result<Vec<(NetworkName, Result<NetworkRecord>)>> {
        Ok(self.decode_networks(&self.kv.get_prefix(&keys::networks_prefix())?))
    }

    /// Decodes the networks among `pairs`, with a separate result for each. Keys that name no
    /// network, such as that of the tenant numbers, are skipped.
    fn decode_networks(&self, pairs: &[KeyValue]) -> Vec<(NetworkName, Result<NetworkRecord>)> {
        let decode_with_name = |pair: &KeyValue| {
            Some((keys::parse_network_name(&pair.key)?, self.decode_network(pair)))
        };
        pairs.iter().filter_map(decode_with_name).collect()
    }

    /// Decodes a network's record, using the cache if there is one. An operation on many
    /// attachments reads the networks once per attachment, so unchanged records are not decoded
    /// again.
    fn decode_network(&self, pair: &KeyValue) -> Result<NetworkRecord> {
        let decode_record = || decode(&pair.key, &pair.value);
        // Despite its name, `altname_cache` also holds the cache of decoded networks.
        match self.altname_cache {
            Some(cache) => cache.networks.get_or_decode(pair, decode_record),
            None => decode_record(),
        }
    }

    pub fn network(&self, name: &NetworkName) -> Result<Option<NetworkSpec>> {
        Ok(self.network_record(name)?.map(|record| record.spec))
    }

    pub fn network_record(&self, name: &NetworkName) -> Result<Option<NetworkRecord>> {
        self.get_decoded(&keys::network_key(name))
    }

    /// Returns the readable networks, and the store revision at which they were read.
    pub fn list_networks_with_store_revision(
        &self,
    ) -> Result<(Revision, Vec<(NetworkName, NetworkRecord)>)> {
        let response = self.kv.range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
        let networks = self
            .decode_networks(&response.kvs)
            .into_iter()
            .filter_map(|(name, record)| Some((name, record.ok()?)))
            .collect();
        Ok((response.revision, networks))
    }

    /// Writes networks and, if given, the used tenant numbers. Does nothing if any network or the
    /// numbers were written after the revision `since`. Returns whether the write happened.
    pub fn put_networks_if_unchanged_since(
        &self,
        networks: &[(NetworkName, NetworkRecord)],
        numbers: Option<&TakenTenantNumbers>,
        since: Revision,
    ) -> Result<bool> {
        let mut ops = Vec::new();
        for (name, record) in networks {
            ops.push(Op::put(keys::network_key(name), encode(record)?));
        }
        if let Some(numbers) = numbers {
            ops.push(Op::put(keys::tenant_numbers_key(), encode(numbers)?));
        }

        let txn = Txn::when([prefix_unchanged_since_guard(keys::networks_prefix(), since)]);
        self.commit_txn(&txn.then(ops), DiskSyncMode::Now)
    }

    pub fn oldest_network_with_subnet(&self, subnet: IpNetwork) -> Result<Option<NetworkName>> {
        let mut pairs = self.kv.get_prefix(&keys::networks_prefix())?;
        pairs.sort_by_key(|pair| pair.create_revision);
        let has_subnet = |pair: &&KeyValue| {
            let record = self.decode_network(pair);
            record.is_ok_and(|record| record.spec.subnets.contains(&subnet))
        };
        let oldest = pairs.iter().find(has_subnet);
        Ok(oldest.and_then(|pair| keys::parse_network_name(&pair.key)))
    }

    /// Checks that every address in use in the network lies in one of the subnets of `spec`, except
    /// for addresses that are about to be `released`.
    pub fn require_used_addresses_in_subnets(
        &self,
        name: &NetworkName,
        spec: &NetworkSpec,
        released: &[IpAddr],
    ) -> Result<()> {
        let is_in_subnets = |ip: &IpAddr| spec.subnets.iter().any(|subnet| subnet.contains(*ip));
        let outside = self
            .used_addresses(Some(name))?
            .into_iter()
            .map(|(_, ip, _)| ip)
            .find(|ip| !is_in_subnets(ip) && !released.contains(ip));

        if let Some(ip) = outside {
            return Err(Error::conflict(format!(
                "{ip} is in use, and would be outside the subnets of network `{name}`"
            ))
            .with_hint(format!(
                "see `{}`; detach the container that has it",
                command!("netpipe ip list", name)
            )));
        }
        Ok(())
    }

    /// Replaces a network's record, if the stored record still matches `before` and all addresses
    /// in use lie in the new subnets.
    ///
    /// # Errors
    /// A conflict if an address outside the new subnets is in use. Also fails if another process
    /// changed the record first, or if the store fails.
    pub fn update_network(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()> {
        let released_ips = [];
        self.require_used_addresses_in_subnets(name, &after.spec, &released_ips)?;

        let key = keys::network_key(name);
        let guard = RecordUnchangedCondition::new(key.clone(), before)?;
        let txn = Txn::unconditional([Op::put(key, encode(after)?)]);
        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Now)? {
            return Err(concurrent_change_error());
        }
        Ok(())
    }

    /// Deletes a network if its record still matches `before` and it has no address in use. Returns
    /// whether the network was deleted.
    pub fn delete_network_if_unchanged(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
    ) -> Result<bool> {
        let guard = RecordUnchangedCondition::new(keys::network_key(name), before)?;
        self.commit_if_unchanged(&[guard], build_network_delete_txn(&[name]), DiskSyncMode::Now)
    }

    /// Deletes all of the networks, or none of them if any has an address in use.
    pub fn delete_networks(&self, names: &[&NetworkName]) -> Result<()> {
        if self.kv.txn(&build_network_delete_txn(names))?.succeeded {
            return Ok(());
        }
        // The transaction was refused. Report the network that has addresses. If none has any by
        // now, another process has just freed them.
        self.require_no_used_addresses(names)?;
        Err(concurrent_change_error())
    }

    pub(super) fn require_no_used_addresses(&self, names: &[&NetworkName]) -> Result<()> {
        for name in names {
            let used_count = self.used_addresses(Some(name))?.len();
            if used_count > 0 {
                let noun = if used_count == 1 { "address" } else { "addresses" };
                let error = Error::conflict(format!(
                    "network `{name}` still has {used_count} registered {noun}"
                ))
                .with_hint(format!(
                    "see `{}`; detach the containers that have them, or run `netpipe gc` if they \
                     were deleted",
                    command!("netpipe ip list", name)
                ));
                return Err(self.add_offline_host_del_hints_to_error(name, error));
            }
        }
        Ok(())
    }
}
