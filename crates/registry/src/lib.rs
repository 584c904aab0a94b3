//! The records in the store, with their keys and queries; they change only by compare-and-swap. It must not know how
//! records become links, routes or rules. No other crate knows their JSON.

mod access;
pub mod announced;
pub mod applied;
mod as_read;
mod attachment;
pub mod bridge;
pub mod cache;
pub mod change;
pub mod compose;
pub mod docker;
pub mod ends;
mod engine_network;
pub mod engine_records;
pub mod entry;
pub mod fabric;
pub mod found;
pub mod freed;
pub mod hooks;
pub mod host;
pub mod host_address;
pub mod inherited;
pub mod keys;
pub mod lease;
pub mod lifecycle;
pub mod listing;
mod names;
mod networks;
pub mod note;
pub mod numbers;
pub mod on_nic;
pub mod own;
#[cfg(test)]
mod pinned;
pub mod pool;
pub mod port;
pub mod query;
pub mod record;
mod release;
mod rename;
mod reservation;
pub mod restore;
pub mod restored;
pub mod retire;
pub mod rival;
pub mod segment;
pub mod service;
pub mod sharing;
pub mod single;
mod stored;
pub mod trust;
pub mod tunnel;
mod veths;

use std::net::IpAddr;

use serde::de::DeserializeOwned;

use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, NetworkName, Target};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Txn};
use note::{Holder, Note};

pub use as_read::unchanged_since;
use as_read::{AsRead, Disk};
use segment::room;

use record::{AddressRecord, AttachmentRecord, Owner, decode, encode};

/// The attempts of a change while other processes change the same records.
pub const TRIES: u32 = 64;

#[derive(Clone, Copy)]
pub struct Registry<'a> {
    kv: &'a dyn Kv,
    host: &'a str,
    names: Option<&'a segment::Names>,
    copy: Option<&'a dyn own::LocalCopy>,
    /// Whether a tenant's address leaves a [`freed::Freed`] behind.
    notes_freed: bool,
}

#[derive(Debug)]
pub struct Taken {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub held: AddressRecord,
    pub host: String,
}

impl Taken {
    /// The same as an address of a host, if it is one.
    pub fn of_host(&self) -> Option<host_address::HostAddress> {
        let (holder, ip) = (self.held.holder.clone()?, self.ip);
        Some(host_address::HostAddress { holder, ip })
    }
}

impl From<Taken> for Error {
    fn from(taken: Taken) -> Self {
        let Taken {
            network,
            ip,
            held,
            host,
        } = taken;
        let note = Note::from(held.note.as_deref().unwrap_or_default());
        let network = held.of.as_ref().unwrap_or(&network);
        let free = |of: &str, command: String| match of == host {
            true => format!("specify another address, or free it: {command}"),
            false => format!("specify another address, or free it on host `{of}`: {command}"),
        };
        let belongs = format!("belongs to {}", held.described());
        let (holder, hint) = match (&held.holder, &held.owner, note) {
            (Some(link), ..) => (belongs, free(&link.host, link.removal())),
            (.., Note::Docker(of, Holder { name, .. })) => (
                format!("is of the container `{name}` of Docker on that network"),
                free(of, "remove the container, then run `netpipe gc`".to_owned()),
            ),
            (_, Some(owner), _) => {
                let command = format!("netpipe detach {} {}", owner.target, owner.ifname);
                (belongs, free(&owner.host, command))
            }
            (_, None, Note::Compose(service)) => (
                format!("is reserved for the Compose service `{service}`"),
                "specify another address, or take the service down: docker compose down".to_owned(),
            ),
            (_, None, Note::Service(_)) => (
                belongs,
                "specify another address; `netpipe gc` frees this one once the service has no backends".to_owned(),
            ),
            (_, None, Note::Other) if held.is_engines() => (
                belongs,
                "specify another address, or remove the container".to_owned(),
            ),
            (_, None, Note::Other) => (
                "is reserved with `netpipe ip reserve`".to_owned(),
                format!("specify another address, or free it: netpipe ip release {network} {ip}"),
            ),
        };
        let error = Self::conflict(format!("address {ip} of network `{network}` {holder}"));
        let gone = held.host().filter(|other| *other != host).map(retire::hint);
        gone.into_iter().fold(error.hint(hint), Self::hint)
    }
}

/// A link that waits for its engine needs no sync: a power cut removes the link, and its record is written again
/// once the engine has moved it.
fn disk_of(records: &[&AttachmentRecord]) -> Disk {
    match records.iter().all(|record| record.awaits_engine()) {
        true => Disk::Later,
        false => Disk::Now,
    }
}

fn was_faster() -> Error {
    Error::failed("other processes keep changing the same records").hint("try again")
}

/// Lists an attachment among the users of its link.
fn user_entry(record: &AttachmentRecord) -> Op {
    Op::put(keys::user(&record.owner, record.uplink()), Vec::new())
}

fn replacement(before: &AttachmentRecord, after: &AttachmentRecord) -> Result<(AsRead, Txn)> {
    let key = keys::attachment(&after.owner);
    let read = AsRead::new(key.clone(), before)?;
    let mut ops = vec![Op::put(key, encode(after)?)];
    if before.uplink() != after.uplink() {
        ops.push(Op::delete(keys::user(&before.owner, before.uplink())));
        ops.push(user_entry(after));
    }
    if before.peer != after.peer {
        ops.extend(veths::moved(Some(before), after)?);
    }
    Ok((read, Txn::all(ops)))
}

/// The transaction of a reservation: its conditions and its writes.
#[derive(Default)]
struct Reserving {
    read: Vec<AsRead>,
    txn: Txn,
}

/// How many operations of a transaction a reservation takes, of the 128 that etcd allows.
pub fn reservation_size(record: &AttachmentRecord) -> usize {
    2 + record.all_addresses().count() + usize::from(record.peer.is_some())
}

impl<'a> Registry<'a> {
    pub fn new(kv: &'a dyn Kv, host: &'a str) -> Self {
        Self {
            kv,
            host,
            names: None,
            copy: None,
            notes_freed: false,
        }
    }

    /// Adds a local copy of this host's records, which makes searches cheap.
    #[must_use]
    pub fn with_copy(mut self, copy: &'a dyn own::LocalCopy) -> Self {
        self.copy = Some(copy);
        self
    }

    /// Adds to a transaction what reserves an attachment and its `fresh` addresses.
    fn reservation(
        &self,
        record: &AttachmentRecord,
        known: Option<&AttachmentRecord>,
        fresh: &[IpAddr],
        all: &mut Reserving,
    ) -> Result<()> {
        let key = keys::attachment(&record.owner);
        let (compares, ops) = (&mut all.txn.compares, &mut all.txn.success);
        match known {
            None => compares.push(Compare::missing(key.clone())),
            Some(known) => all.read.push(AsRead::new(key.clone(), known)?),
        }
        ops.extend([Op::put(key, encode(record)?), user_entry(record)]);
        if let Some(known) = known.filter(|known| known.uplink() != record.uplink()) {
            ops.push(Op::delete(keys::user(&known.owner, known.uplink())));
        }
        ops.extend(veths::moved(known, record)?);
        let Some(network) = &record.network else {
            return Ok(());
        };
        let owned = encode(&AddressRecord::owned_by(&record.owner))?;
        for ip in fresh {
            let key = keys::address(network, *ip);
            let (as_seen, value) = match self.lendable(record, *ip, &key)? {
                Some(seen) => (seen.unchanged(), encode(&seen.held.used_by(&record.owner))?),
                None => (Compare::missing(key.clone()), owned.clone()),
            };
            compares.push(as_seen);
            ops.push(Op::put(key, value));
        }
        Ok(())
    }

    fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        fabric::one(self.kv, key)
    }

    /// The readable records below a prefix, each with the name that `parse` finds in its key.
    fn readable<K, T: DeserializeOwned>(
        &self,
        prefix: &[u8],
        parse: fn(&[u8]) -> Option<K>,
    ) -> Result<Vec<(K, T)>> {
        let pairs = self.kv.prefix(prefix)?.into_iter();
        let all = pairs.filter_map(|it| Some((parse(&it.key)?, decode(&it.key, &it.value).ok()?)));
        Ok(all.collect())
    }

    /// The pairs in several ranges. Only a shared store without a cache gets them as one transaction, which saves
    /// round trips. A transaction would bypass a cache, and fails on a read-only embedded store.
    fn ranges(&self, requests: impl IntoIterator<Item = RangeRequest>) -> Result<Vec<KeyValue>> {
        let requests: Vec<_> = requests.into_iter().collect();
        let mut found = Vec::new();
        for part in requests.chunks(if self.copy.is_some() { MAX_TXN_OPS } else { 1 }) {
            match part {
                [one] => found.push(self.kv.range(one)?),
                many => found.extend(own::read_all(self.kv, many.to_vec())?.1),
            }
        }
        Ok(found.into_iter().flat_map(|range| range.kvs).collect())
    }

    /// Describes the holder of an address, for an error.
    pub fn taken_by(&self, mut held: AddressRecord, network: &NetworkName, ip: IpAddr) -> Taken {
        // The attachment may be in another network by now.
        if let (Some(of), Some(owner)) = (&mut held.of, &held.owner)
            && let Ok(Some(record)) = self.attachment(owner)
        {
            *of = record.network.unwrap_or_else(|| of.clone());
        }
        Taken {
            network: network.clone(),
            ip,
            held,
            host: self.host.to_owned(),
        }
    }

    /// The attachments of one target of this host, for an operation that has to know all of
    /// them; [`Registry::all_of_target`] is for the others.
    pub fn of_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let pairs = self.kv.prefix(&keys::of_target(self.host, target))?;
        let records = pairs.iter().map(|pair| decode(&pair.key, &pair.value));
        records.collect()
    }

    pub fn attachment(&self, owner: &Owner) -> Result<Option<AttachmentRecord>> {
        self.get(&keys::attachment(owner))
    }

    pub fn link_is_used(&self, link: &IfName) -> Result<bool> {
        let request = RangeRequest::prefix(keys::users(self.host, link)).limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }

    pub fn owners_using(&self, link: &IfName) -> Result<Vec<Owner>> {
        let pairs = self.kv.prefix(&keys::users(self.host, link))?;
        let owners = pairs.iter().filter_map(|pair| keys::parse_user(&pair.key));
        Ok(owners.collect())
    }

    pub fn are_only_users(&self, owners: &[&Owner], link: &IfName) -> Result<bool> {
        let more = i64::try_from(owners.len() + 1).unwrap_or(i64::MAX);
        let request = RangeRequest::prefix(keys::users(self.host, link)).limit(more);
        let own: Vec<_> = owners.iter().map(|owner| keys::user(owner, link)).collect();
        let users = self.kv.range(&request)?.kvs;
        Ok(users.iter().all(|pair| own.contains(&pair.key)))
    }

    /// The attachments of this host that use a link. Those whose record cannot be read are
    /// left out.
    pub fn users_of(&self, link: &IfName) -> Result<Vec<AttachmentRecord>> {
        let owners = self.owners_using(link)?.into_iter();
        let records = owners.filter_map(|owner| self.attachment(&owner).ok().flatten());
        Ok(records.collect())
    }

    /// Writes a pending record and reserves the addresses in `fresh`, all or none.
    /// `known` is the record's state as the caller saw it: none for a new one.
    ///
    /// # Errors
    /// [`Taken`] as the inner error if an address has another owner; failed if the
    /// record is not as the caller saw it.
    pub fn reserve(
        &self,
        record: &AttachmentRecord,
        known: Option<&AttachmentRecord>,
        fresh: &[IpAddr],
    ) -> Result<Result<(), Taken>> {
        let mut all = Reserving::default();
        self.reservation(record, known, fresh, &mut all)?;
        if all.txn.success.len() > MAX_TXN_OPS {
            // Requests are bounded; only `auto` in a network of very many subnets gets here.
            let count = fresh.len();
            let why = format!("{count} addresses are more than one attach can reserve");
            let hint = "pass --subnet to choose from fewer of the network's subnets";
            return Err(Error::usage(why).hint(hint));
        }
        let free = room(&all);
        let alone = self.alone(&[(record, fresh)], free)?.unwrap_or_default();
        all.txn.compares.extend(alone.compares);
        // More than there is room for are in the network's register alone.
        if all.txn.success.len() + alone.ops.len() < MAX_TXN_OPS {
            all.txn.success.extend(alone.ops);
        }
        if self.change(&all.read, all.txn, disk_of(&[record]))? {
            return Ok(Ok(()));
        }
        let Some(network) = &record.network else {
            return Err(was_faster());
        };
        // Check the other address spaces first: an address reserved here may be in use there.
        if let Some(taken) = self.taken_elsewhere(&[(record, fresh)])? {
            return Ok(Err(taken));
        }
        for ip in fresh {
            if let Some(held) = self.holder(network, *ip)? {
                return Ok(Err(self.taken_by(held, network, *ip)));
            }
        }
        Err(was_faster())
    }

    /// Reserves many new attachments in one transaction, all or none; whether it did. The
    /// caller bounds their number: see [`reservation_size`].
    pub fn reserve_all(&self, records: &[&AttachmentRecord]) -> Result<bool> {
        let of = |record: &AttachmentRecord| record.addresses.iter().map(|ip| ip.ip()).collect();
        let ips: Vec<Vec<IpAddr>> = records.iter().map(|record| of(record)).collect();
        let fresh = records.iter().copied().zip(ips.iter().map(Vec::as_slice));
        let fresh: Vec<_> = fresh.collect();
        let mut all = Reserving::default();
        for (record, fresh) in &fresh {
            self.reservation(record, None, fresh, &mut all)?;
        }
        let Some(alone) = self.alone(&fresh, room(&all))? else {
            return Ok(false);
        };
        all.txn.compares.extend(alone.compares);
        all.txn.success.extend(alone.ops);
        if all.txn.success.len() > MAX_TXN_OPS {
            return Ok(false);
        }
        self.change(&all.read, all.txn, disk_of(records))
    }

    pub fn activate_all(&self, records: &[&AttachmentRecord]) -> Result<Vec<AttachmentRecord>> {
        let (mut read, mut ops) = (Vec::new(), Vec::new());
        let mut done = Vec::with_capacity(records.len());
        for record in records {
            let active = record.activated();
            let key = keys::attachment(&record.owner);
            read.push(AsRead::new(key.clone(), *record)?);
            ops.push(Op::put(key, encode(&active)?));
            done.push(active);
        }
        let succeeded = self.change(&read, Txn::all(ops), Disk::Later)?;
        succeeded.then_some(done).ok_or_else(was_faster)
    }

    pub fn update(&self, before: &AttachmentRecord, after: &AttachmentRecord) -> Result<()> {
        let (read, txn) = replacement(before, after)?;
        let done = self.change(&[read], txn, Disk::Now)?;
        done.then_some(()).ok_or_else(was_faster)
    }

    /// Marks a pending record as done and gives it back; what it replaces goes. The mark need not
    /// survive a power cut, which takes the attachment itself along; the reservation is on disk
    /// already.
    pub fn activate(&self, record: &AttachmentRecord) -> Result<AttachmentRecord> {
        let active = record.activated();
        let (read, mut txn) = replacement(record, &active)?;
        let superseded = self.superseded(record)?;
        txn.compares.extend(superseded.compares);
        txn.success.extend(superseded.success);
        let done = self.change(&[read], txn, Disk::Later)?;
        done.then_some(active).ok_or_else(was_faster)
    }
}
