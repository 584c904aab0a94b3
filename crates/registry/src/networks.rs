//! Networks, and the addresses taken in them.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::as_read::{AsRead, Disk};
use crate::note::Note;
use crate::numbers::Numbers;
use crate::record::{AddressRecord, NetworkRecord, Owner, decode, encode};
use crate::release::held;
use crate::reservation::Seen;
use crate::{Registry, Taken, keys, unchanged_since, was_faster};
use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Revision, Txn};

/// Records of networks as they were read last, by their key.
#[derive(Debug, Default)]
pub(super) struct Decoded(RefCell<HashMap<Vec<u8>, (Revision, NetworkRecord)>>);

/// The note of a Docker container needs no sync: a power cut stops the container, and its next start writes it again.
fn disk_of(note: Option<&str>) -> Disk {
    match note.map(Note::from) {
        Some(Note::Docker(..)) => Disk::Later,
        _ => Disk::Now,
    }
}

impl Decoded {
    fn get(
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
pub(super) fn removal(names: &[&NetworkName]) -> Txn {
    let none_taken = |name: &&NetworkName| {
        let addresses = keys::addresses(name);
        Compare::missing(addresses.clone()).over(netpipe_store::prefix_end(&addresses))
    };
    let gone = names.iter().map(|name| Op::delete(keys::network(name)));
    Txn::when(names.iter().map(none_taken)).then(gone)
}

impl Registry<'_> {
    /// The addresses taken in one network, or in all, each with its record.
    pub fn taken(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
        self.each_taken(network)?.into_iter().collect()
    }

    /// Like [`Registry::taken`], but each unreadable record is an error of its own.
    pub fn each_taken(
        &self,
        network: Option<&NetworkName>,
    ) -> Result<Vec<Result<(NetworkName, IpAddr, AddressRecord)>>> {
        let prefix = network.map_or_else(keys::all_addresses, keys::addresses);
        let pairs = self.kv.prefix(&prefix)?;
        let named = pairs
            .iter()
            .filter_map(|pair| Some((pair, keys::parse_address(&pair.key)?)));
        Ok(named
            .map(|(pair, (network, ip))| Ok((network, ip, decode(&pair.key, &pair.value)?)))
            .collect())
    }

    pub fn is_taken(&self, network: &NetworkName, ip: IpAddr) -> Result<bool> {
        Ok(self.kv.get(&keys::address(network, ip))?.is_some())
    }

    pub fn add_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        note: Option<&str>,
    ) -> Result<bool> {
        let held = AddressRecord::reservation(note.map(Into::into));
        let key = keys::address(network, ip);
        let mut spaces = self.spaces_beside(network)?;
        spaces.retain(|space| !(held.is_users() && space.is_of_hosts()));
        let mut free = self.absent_from(&spaces, &[ip], MAX_TXN_OPS)?;
        free.push(Compare::missing(key.clone()));
        let txn = Txn::when(free).then([Op::put(key, encode(&held)?)]);
        self.run(&txn, disk_of(note))
    }

    /// Replaces the note of an unused reservation if it is `before`, and returns whether it was.
    pub fn change_note(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        before: &str,
        after: &str,
    ) -> Result<bool> {
        let is_it =
            |held: &AddressRecord| held.owner.is_none() && held.note.as_deref() == Some(before);
        let key = keys::address(network, ip);
        let change = |seen: Seen| seen.with_note(Some(after.into()));
        let changed = self.change_if(&key, is_it, change, disk_of(Some(before)))?;
        Ok(changed.is_some())
    }

    /// Changes the note of a reserved address, whether it is in use or not.
    pub fn change_notes(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        change: impl Fn(&str) -> Option<String>,
    ) -> Result<()> {
        let changed = |held: &AddressRecord| {
            let note = held.note.as_deref()?;
            change(note).filter(|after| after != note)
        };
        let put = |seen: Seen| {
            let note = changed(&seen.held);
            seen.with_note(note)
        };
        let key = keys::address(network, ip);
        self.change_if(&key, |held| changed(held).is_some(), put, Disk::Now)
            .map(drop)
    }

    /// Frees an unused reservation if it has this note, and returns whether it did.
    pub fn free_noted(&self, network: &NetworkName, ip: IpAddr, note: &str) -> Result<bool> {
        let is_it =
            |held: &AddressRecord| held.owner.is_none() && held.note.as_deref() == Some(note);
        let key = keys::address(network, ip);
        let freed = self.change_if(&key, is_it, Seen::given_up, disk_of(Some(note)))?;
        Ok(freed.is_some())
    }

    /// Frees a reserved address, and returns whether it was reserved. One that is in use is left to
    /// its attachment, and freed with it.
    ///
    /// # Errors
    /// [`Taken`] as the inner error if an attachment or a service has it.
    pub fn free_reservation(
        &self,
        network: &NetworkName,
        ip: IpAddr,
    ) -> Result<Result<bool, Taken>> {
        let key = keys::address(network, ip);
        let may_free = |held: &AddressRecord| held.is_reservation() && held.service().is_none();
        let freed = self.change_if(&key, may_free, Seen::given_up, Disk::Now)?;
        if freed.is_some() {
            return Ok(Ok(true));
        }
        Ok(match self.holder(network, ip)? {
            None => Ok(false),
            Some(held) => Err(self.taken_by(held, network, ip)),
        })
    }

    pub fn free_orphan(&self, network: &NetworkName, ip: IpAddr, owner: &Owner) -> Result<bool> {
        let key = keys::address(network, ip);
        // An attachment keeps its addresses until its replacement is complete.
        match self.attachment(owner)? {
            Some(record) if held(&record).contains(&key) => Ok(false),
            _ => self.free_of(&key, owner),
        }
    }

    pub fn networks(&self) -> Result<Vec<(NetworkName, NetworkSpec)>> {
        let all = self.network_records()?.into_iter();
        Ok(all.map(|(name, record)| (name, record.spec)).collect())
    }

    /// Like [`Registry::networks`], with the whole records.
    pub fn network_records(&self) -> Result<Vec<(NetworkName, NetworkRecord)>> {
        let each = self.each_network()?.into_iter();
        each.map(|(name, record)| Ok((name, record?))).collect()
    }

    /// Each unreadable record is an error of its own, because another host may have a newer netpipe.
    pub fn each_network(&self) -> Result<Vec<(NetworkName, Result<NetworkRecord>)>> {
        Ok(self.named(&self.kv.prefix(&keys::networks())?))
    }

    fn named(&self, pairs: &[KeyValue]) -> Vec<(NetworkName, Result<NetworkRecord>)> {
        let named =
            |pair: &KeyValue| Some((keys::parse_network(&pair.key)?, self.network_in(pair)));
        pairs.iter().filter_map(named).collect()
    }

    /// The record in a pair. An operation on many attachments reads the networks for each of them,
    /// so one that has not changed is not decoded again.
    fn network_in(&self, pair: &KeyValue) -> Result<NetworkRecord> {
        let read = || decode(&pair.key, &pair.value);
        match self.names {
            Some(names) => names.networks.get(pair, read),
            None => read(),
        }
    }

    pub fn network(&self, name: &NetworkName) -> Result<Option<NetworkSpec>> {
        Ok(self.network_record(name)?.map(|record| record.spec))
    }

    pub fn network_record(&self, name: &NetworkName) -> Result<Option<NetworkRecord>> {
        self.get(&keys::network(name))
    }

    /// The readable networks, and the revision that they are of.
    pub fn networks_now(&self) -> Result<(Revision, Vec<(NetworkName, NetworkRecord)>)> {
        let read = self.kv.range(&RangeRequest::prefix(keys::networks()))?;
        let all = self.named(&read.kvs).into_iter();
        let all = all.filter_map(|(name, record)| Some((name, record.ok()?)));
        Ok((read.revision, all.collect()))
    }

    /// Writes networks, and the spent numbers if they have changed, unless any network or those numbers were
    /// written after the revision. Returns whether it did.
    pub fn put_networks(
        &self,
        all: &[(NetworkName, NetworkRecord)],
        numbers: Option<&Numbers>,
        since: Revision,
    ) -> Result<bool> {
        let put = |(name, record): &(_, _)| Ok(Op::put(keys::network(name), encode(record)?));
        let mut ops = all.iter().map(put).collect::<Result<Vec<_>>>()?;
        if let Some(numbers) = numbers {
            ops.push(Op::put(keys::numbers(), encode(numbers)?));
        }
        let txn = Txn::when([unchanged_since(keys::networks(), since)]);
        self.run(&txn.then(ops), Disk::Now)
    }

    /// The network that was the first to have a subnet.
    pub fn first_with(&self, subnet: IpNetwork) -> Result<Option<NetworkName>> {
        let mut pairs = self.kv.prefix(&keys::networks())?;
        pairs.sort_by_key(|pair| pair.create_revision);
        let has = |pair: &&KeyValue| {
            let record = self.network_in(pair);
            record.is_ok_and(|record| record.spec.subnets.contains(&subnet))
        };
        let first = pairs.iter().find(has);
        Ok(first.and_then(|pair| keys::parse_network(&pair.key)))
    }

    /// Refuses a network whose subnets would lack an address that is taken in it, and not about to be `released`.
    pub fn refuse_outside(
        &self,
        name: &NetworkName,
        spec: &NetworkSpec,
        released: &[IpAddr],
    ) -> Result<()> {
        let outside = self.taken(Some(name))?.into_iter().find(|(_, ip, _)| {
            let mut subnets = spec.subnets.iter();
            !subnets.any(|subnet| subnet.contains(*ip)) && !released.contains(ip)
        });
        if let Some((_, ip, _)) = outside {
            return Err(Error::conflict(format!(
                "{ip} is taken, and would be in no subnet of network `{name}`"
            ))
            .hint(format!(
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
    pub fn change_network(
        &self,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()> {
        self.refuse_outside(name, &after.spec, &[])?;
        let key = keys::network(name);
        let read = AsRead::new(key.clone(), before)?;
        let txn = Txn::all([Op::put(key, encode(after)?)]);
        let done = self.change(&[read], txn, Disk::Now)?;
        done.then_some(()).ok_or_else(was_faster)
    }

    /// Removes a network that is still as the caller saw it, and has no address; whether it was.
    pub fn drop_network(&self, name: &NetworkName, before: &NetworkRecord) -> Result<bool> {
        let read = AsRead::new(keys::network(name), before)?;
        self.change(&[read], removal(&[name]), Disk::Now)
    }

    /// Removes networks, or none if an address is taken in one.
    pub fn del_networks(&self, names: &[&NetworkName]) -> Result<()> {
        if self.kv.txn(&removal(names))?.succeeded {
            return Ok(());
        }
        self.refuse_taken(names)?;
        Err(was_faster())
    }

    pub(super) fn refuse_taken(&self, names: &[&NetworkName]) -> Result<()> {
        for name in names {
            let taken = self.taken(Some(name))?.len();
            if taken > 0 {
                let noun = if taken == 1 { "address" } else { "addresses" };
                let error = Error::conflict(format!(
                    "network `{name}` still has {taken} registered {noun}"
                ))
                .hint(format!(
                    "see `netpipe ip list {name}`; detach the containers that have them, or run \
                     `netpipe gc` if they were deleted"
                ));
                return Err(self.hint_at_absent(name, error));
            }
        }
        Ok(())
    }
}
