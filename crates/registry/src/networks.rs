//! Networks, and the addresses taken in them.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::record::{AddressRecord, AttachmentId, NetworkRecord, decode, encode};
use crate::release::attachment_address_keys;
use crate::reservation::VersionedAddressRecord;
use crate::reservation_note::ReservationNote;
use crate::tenant_numbers::UsedOrRetiredTenantNumbers;
use crate::{
    AddressConflict, Registry, concurrent_change_error, keys, prefix_unchanged_since_guard,
};
use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Revision, Txn};

/// Records of networks as they were read last, by their key.
#[derive(Debug, Default)]
pub(super) struct NetworkDecodeCache(RefCell<HashMap<Vec<u8>, (Revision, NetworkRecord)>>);

/// The note of a Docker container needs no sync: a power cut stops the container, and its next start writes it again.
fn disk_sync_for_reservation_note(note: Option<&str>) -> DiskSyncMode {
    match note.map(ReservationNote::from) {
        Some(ReservationNote::Docker(..)) => DiskSyncMode::Later,
        _ => DiskSyncMode::Now,
    }
}

impl NetworkDecodeCache {
    fn get_or_decode(
        &self,
        pair: &KeyValue,
        read: impl FnOnce() -> Result<NetworkRecord>,
    ) -> Result<NetworkRecord> {
        let mut all = self.0.borrow_mut();
        if let Some((revision, record)) = all.get(&pair.key)
            && *revision == pair.mod_revision
        {
            return Ok(record.clone());
        }
        let record = read()?;
        all.insert(pair.key.clone(), (pair.mod_revision, record.clone()));
        Ok(record)
    }
}

/// Removes networks if no address is taken in any of them.
pub(super) fn build_network_delete_txn(names: &[&NetworkName]) -> Txn {
    let none_taken = |name: &&NetworkName| {
        let addresses = keys::network_addresses_prefix(name);
        Compare::key_missing(addresses.clone())
            .with_range_end(netpipe_store::prefix_range_end(&addresses))
    };
    let gone = names.iter().map(|name| Op::delete(keys::network_key(name)));
    Txn::when(names.iter().map(none_taken)).then(gone)
}

impl Registry<'_> {
    /// The addresses taken in one network, or in all, each with its record.
    pub fn used_addresses(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
        self.used_address_results(network)?.into_iter().collect()
    }

    /// Like [`Registry::used_addresses`], but each unreadable record is an error of its own.
    pub fn used_address_results(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<Result<(NetworkName, IpAddr, AddressRecord)>>> {
        let prefix =
            network.map_or_else(keys::all_addresses_prefix, keys::network_addresses_prefix);
        let pairs = self.kv.get_prefix(&prefix)?;
        let named = pairs
            .iter()
            .filter_map(|pair| Some((pair, keys::parse_network_and_ip(&pair.key)?)));
        Ok(named
            .map(|(pair, (network, ip))| Ok((network, ip, decode(&pair.key, &pair.value)?)))
            .collect())
    }

    pub fn is_address_used(&self, network: &NetworkName, ip: IpAddr) -> Result<bool> {
        Ok(self.kv.get(&keys::address_key(network, ip))?.is_some())
    }

    pub fn add_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: Option<&str>,
    ) -> Result<bool> {
        let held = AddressRecord::new_reservation(note.map(Into::into));
        let key = keys::address_key(network, ip);
        let mut spaces = self.sibling_address_spaces(network)?;
        spaces.retain(|space| !(held.is_manual_reservation() && space.is_for_host_addresses()));
        let mut free = self.build_absence_guards(&spaces, &[ip], MAX_TXN_OPS)?;
        free.push(Compare::key_missing(key.clone()));
        let txn = Txn::when(free).then([Op::put(key, encode(&held)?)]);
        self.commit_txn(&txn, disk_sync_for_reservation_note(note))
    }

    /// Replaces the note of an unused reservation if it is `before`, and returns whether it was.
    pub fn replace_reservation_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        before: &str,
        after: &str,
    ) -> Result<bool> {
        let is_it =
            |held: &AddressRecord| held.owner.is_none() && held.note.as_deref() == Some(before);
        let key = keys::address_key(network, ip);
        let change = |seen: VersionedAddressRecord| seen.into_set_note_op(Some(after.into()));
        let changed = self.update_address_if(
            &key,
            is_it,
            change,
            disk_sync_for_reservation_note(Some(before)),
        )?;
        Ok(changed.is_some())
    }

    /// Changes the note of a reserved address, whether it is in use or not.
    pub fn edit_reservation_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        change: impl Fn(&str) -> Option<String>,
    ) -> Result<()> {
        let changed = |held: &AddressRecord| {
            let note = held.note.as_deref()?;
            change(note).filter(|after| after != note)
        };
        let put = |seen: VersionedAddressRecord| {
            let note = changed(&seen.held);
            seen.into_set_note_op(note)
        };
        let key = keys::address_key(network, ip);
        self.update_address_if(&key, |held| changed(held).is_some(), put, DiskSyncMode::Now)
            .map(drop)
    }

    /// Frees an unused reservation if it has this note, and returns whether it did.
    pub fn free_reservation_with_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: &str,
    ) -> Result<bool> {
        let is_it =
            |held: &AddressRecord| held.owner.is_none() && held.note.as_deref() == Some(note);
        let key = keys::address_key(network, ip);
        let freed = self.update_address_if(
            &key,
            is_it,
            VersionedAddressRecord::into_end_reservation_op,
            disk_sync_for_reservation_note(Some(note)),
        )?;
        Ok(freed.is_some())
    }

    /// Frees a reserved address, and returns whether it was reserved. One that is in use is left to
    /// its attachment, and freed with it.
    ///
    /// # Errors
    /// [`AddressConflict`] as the inner error if an attachment or a service has it.
    pub fn free_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Result<bool, AddressConflict>> {
        let key = keys::address_key(network, ip);
        let may_free =
            |held: &AddressRecord| held.is_reservation() && held.service_name().is_none();
        let freed = self.update_address_if(
            &key,
            may_free,
            VersionedAddressRecord::into_end_reservation_op,
            DiskSyncMode::Now,
        )?;
        if freed.is_some() {
            return Ok(Ok(true));
        }
        Ok(match self.address_record(network, ip)? {
            None => Ok(false),
            Some(held) => Err(self.build_address_conflict(held, network, ip)),
        })
    }

    pub fn free_orphan_address(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        owner: &AttachmentId,
    ) -> Result<bool> {
        let key = keys::address_key(network, ip);
        // An attachment keeps its addresses until its replacement is complete.
        match self.attachment(owner)? {
            Some(record) if attachment_address_keys(&record).contains(&key) => Ok(false),
            _ => self.remove_address_owner(&key, owner),
        }
    }

    pub fn networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        let all = self.network_records()?.into_iter();
        Ok(all.map(|(name, record)| (name, record.spec)).collect())
    }

    /// Like [`Registry::networks`], with the whole records.
    pub fn network_records(&self) -> Result<Vec<(NetworkName, NetworkRecord)>> {
        let each = self.network_record_results()?.into_iter();
        each.map(|(name, record)| Ok((name, record?))).collect()
    }

    /// Each unreadable record is an error of its own, because another host may have a newer netpipe.
    pub fn network_record_results(&self) -> Result<Vec<(NetworkName, Result<NetworkRecord>)>> {
        Ok(self.decode_networks(&self.kv.get_prefix(&keys::networks_prefix())?))
    }

    fn decode_networks(&self, pairs: &[KeyValue]) -> Vec<(NetworkName, Result<NetworkRecord>)> {
        let named = |pair: &KeyValue| {
            Some((
                keys::parse_network_name(&pair.key)?,
                self.decode_network(pair),
            ))
        };
        pairs.iter().filter_map(named).collect()
    }

    /// The record in a pair. An operation on many attachments reads the networks for each of them,
    /// so one that has not changed is not decoded again.
    fn decode_network(&self, pair: &KeyValue) -> Result<NetworkRecord> {
        let read = || decode(&pair.key, &pair.value);
        match self.names {
            Some(names) => names.networks.get_or_decode(pair, read),
            None => read(),
        }
    }

    pub fn network(&self, name: &NetworkName) -> Result<Option<NetworkSpec>> {
        Ok(self.network_record(name)?.map(|record| record.spec))
    }

    pub fn network_record(&self, name: &NetworkName) -> Result<Option<NetworkRecord>> {
        self.get_decoded(&keys::network_key(name))
    }

    /// The readable networks, and the revision that they are of.
    pub fn networks_with_revision(&self) -> Result<(Revision, Vec<(NetworkName, NetworkRecord)>)> {
        let read = self
            .kv
            .range(&RangeRequest::for_prefix(keys::networks_prefix()))?;
        let all = self.decode_networks(&read.kvs).into_iter();
        let all = all.filter_map(|(name, record)| Some((name, record.ok()?)));
        Ok((read.revision, all.collect()))
    }

    /// Writes networks, and the spent numbers if they have changed, unless any network or those numbers were
    /// written after the revision. Returns whether it did.
    pub fn put_networks(
        &self,
        all: &[(NetworkName, NetworkRecord)],
        numbers: Option<&UsedOrRetiredTenantNumbers>,
        since: Revision,
    ) -> Result<bool> {
        let put = |(name, record): &(_, _)| Ok(Op::put(keys::network_key(name), encode(record)?));
        let mut ops = all.iter().map(put).collect::<Result<Vec<_>>>()?;
        if let Some(numbers) = numbers {
            ops.push(Op::put(keys::tenant_numbers_key(), encode(numbers)?));
        }
        let txn = Txn::when([prefix_unchanged_since_guard(keys::networks_prefix(), since)]);
        self.commit_txn(&txn.then(ops), DiskSyncMode::Now)
    }

    /// The network that was the first to have a subnet.
    pub fn oldest_network_with_subnet(&self, subnet: IpNetwork) -> Result<Option<NetworkName>> {
        let mut pairs = self.kv.get_prefix(&keys::networks_prefix())?;
        pairs.sort_by_key(|pair| pair.create_revision);
        let has = |pair: &&KeyValue| {
            let record = self.decode_network(pair);
            record.is_ok_and(|record| record.spec.subnets.contains(&subnet))
        };
        let first = pairs.iter().find(has);
        Ok(first.and_then(|pair| keys::parse_network_name(&pair.key)))
    }

    /// Refuses a network whose subnets would lack an address that is taken in it, and not about to be `released`.
    pub fn require_addresses_in_subnets(
        &self,
        name: &NetworkName,
        spec: &NetworkSpec,
        released: &[IpAddr],
    ) -> Result<()> {
        let outside = self
            .used_addresses(Some(name))?
            .into_iter()
            .find(|(_, ip, _)| {
                let mut subnets = spec.subnets.iter();
                !subnets.any(|subnet| subnet.contains(*ip)) && !released.contains(ip)
            });
        if let Some((_, ip, _)) = outside {
            return Err(Error::conflict(format!(
                "{ip} is taken, and would be in no subnet of network `{name}`"
            ))
            .with_hint(format!(
                "see `netpipe ip list {name}`; detach the container that has it"
            )));
        }
        Ok(())
    }

    /// Registers a network anew, if it is still as the caller saw it and all its addresses
    /// that are taken are in the new subnets.
    ///
    /// # Errors
    /// A conflict while addresses of other subnets are taken; failed if another process was
    /// faster, or the store fails.
    pub fn update_network(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()> {
        self.require_addresses_in_subnets(name, &after.spec, &[])?;
        let key = keys::network_key(name);
        let read = RecordGuard::new(key.clone(), before)?;
        let txn = Txn::unconditional([Op::put(key, encode(after)?)]);
        let done = self.commit_if_unchanged(&[read], txn, DiskSyncMode::Now)?;
        done.then_some(()).ok_or_else(concurrent_change_error)
    }

    /// Removes a network that is still as the caller saw it, and has no address; whether it was.
    pub fn delete_network_if_unchanged(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
    ) -> Result<bool> {
        let read = RecordGuard::new(keys::network_key(name), before)?;
        self.commit_if_unchanged(
            &[read],
            build_network_delete_txn(&[name]),
            DiskSyncMode::Now,
        )
    }

    /// Removes networks, or none if an address is taken in one.
    pub fn delete_networks(&self, names: &[&NetworkName]) -> Result<()> {
        if self.kv.txn(&build_network_delete_txn(names))?.succeeded {
            return Ok(());
        }
        self.require_no_used_addresses(names)?;
        Err(concurrent_change_error())
    }

    pub(super) fn require_no_used_addresses(&self, names: &[&NetworkName]) -> Result<()> {
        for name in names {
            let taken = self.used_addresses(Some(name))?.len();
            if taken > 0 {
                let noun = if taken == 1 { "address" } else { "addresses" };
                let error = Error::conflict(format!(
                    "network `{name}` still has {taken} registered {noun}"
                ))
                .with_hint(format!(
                    "see `netpipe ip list {name}`; detach the containers that have them, or run \
                     `netpipe gc` if they were deleted"
                ));
                return Err(self.add_offline_host_hints(name, error));
            }
        }
        Ok(())
    }
}
