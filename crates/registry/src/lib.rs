//! The records in the store, with their keys and queries; they change only by compare-and-swap. It must not know how
//! records become links, routes or rules. No other crate knows their JSON.

mod access;
pub mod address_conflict;
pub mod applied_revision;
mod attachment;
pub mod attachment_list;
pub mod bridge;
pub mod cache;
pub mod compose;
pub mod compose_hooks;
pub mod discovery_listing;
pub mod docker;
mod engine_network;
pub mod engine_records;
pub mod fabric;
#[cfg(test)]
mod format_tests;
pub mod freed_address;
mod guarded_write;
pub mod host;
pub mod host_address;
pub mod host_claim;
pub mod host_records;
pub mod host_removal;
pub mod host_republish;
pub mod inherited_settings;
pub mod keyed_record;
pub mod keys;
pub mod lease;
pub mod lifecycle;
pub mod link_ends;
mod link_names;
mod networks;
pub mod nic_link;
pub mod pool;
pub mod port;
pub mod query;
pub mod record;
pub mod record_change;
mod release;
mod rename;
mod reservation;
pub mod reservation_note;
pub mod restore_record;
pub mod segment;
pub mod service;
pub mod service_announcement;
pub mod sharing;
mod stored_format;
pub mod tenant_numbers;
pub mod trust;
pub mod tunnel;
mod veth_index;

use std::net::IpAddr;

use serde::de::DeserializeOwned;

use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, NetworkName, Target};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Txn};
use reservation_note::{DockerContainerReservation, ReservationNote};

pub use guarded_write::prefix_unchanged_since_guard;
use guarded_write::{DiskSyncMode, RecordGuard};
use segment::remaining_txn_compares;

use record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};

/// The attempts of a change while other processes change the same records.
pub const MAX_CAS_ATTEMPTS: u32 = 64;

#[derive(Clone, Copy)]
pub struct Registry<'a> {
    kv: &'a dyn Kv,
    host: &'a str,
    names: Option<&'a segment::LinkAltnameCache>,
    copy: Option<&'a dyn host_records::LocalCopyReader>,
    /// Whether a tenant's address leaves a [`freed_address::FreedIpPreviousOwners`] behind.
    notes_freed: bool,
}

#[derive(Debug)]
pub struct AddressConflict {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub held: AddressRecord,
    pub host: String,
}

impl AddressConflict {
    /// The same as an address of a host, if it is one.
    pub fn as_host_address(&self) -> Option<host_address::HostAddress> {
        let holder = self.held.holder.clone()?;
        let ip = self.ip;
        Some(host_address::HostAddress { holder, ip })
    }
}

impl From<AddressConflict> for Error {
    fn from(conflict: AddressConflict) -> Self {
        let AddressConflict {
            network,
            ip,
            held,
            host,
        } = conflict;
        let note = ReservationNote::from(held.note.as_deref().unwrap_or_default());
        let network = held.of.as_ref().unwrap_or(&network);
        let free = |of: &str, command: String| {
            if of == host {
                format!("specify another address, or free it: {command}")
            } else {
                format!("specify another address, or free it on host `{of}`: {command}")
            }
        };
        let belongs = format!("belongs to {}", held.describe_owner());
        let (holder, hint) = match (&held.holder, &held.owner, note) {
            (Some(link), ..) => (belongs, free(&link.host, link.delete_command_hint())),
            (.., ReservationNote::Docker(of, DockerContainerReservation { name, .. })) => (
                format!("is of the container `{name}` of Docker on that network"),
                free(of, "remove the container, then run `netpipe gc`".to_owned()),
            ),
            (_, Some(owner), _) => {
                let command = format!("netpipe detach {} {}", owner.target, owner.ifname);
                (belongs, free(&owner.host, command))
            }
            (_, None, ReservationNote::Compose(service)) => (
                format!("is reserved for the Compose service `{service}`"),
                "specify another address, or take the service down: docker compose down".to_owned(),
            ),
            (_, None, ReservationNote::Service(_)) => (
                belongs,
                "specify another address; `netpipe gc` frees this one once the service has no backends".to_owned(),
            ),
            (_, None, ReservationNote::Other) if held.is_engine_reservation() => (
                belongs,
                "specify another address, or remove the container".to_owned(),
            ),
            (_, None, ReservationNote::Other) => (
                "is reserved with `netpipe ip reserve`".to_owned(),
                format!("specify another address, or free it: netpipe ip release {network} {ip}"),
            ),
        };
        let error = Self::conflict(format!("address {ip} of network `{network}` {holder}"));
        let gone = held
            .owner_host()
            .filter(|other| *other != host)
            .map(host_removal::host_del_hint);
        gone.into_iter()
            .fold(error.with_hint(hint), Self::with_hint)
    }
}

/// A link that waits for its engine needs no sync: a power cut removes the link, and its record is written again
/// once the engine has moved it.
fn disk_sync_mode_for_attachments(records: &[&AttachmentRecord]) -> DiskSyncMode {
    if records.iter().all(|record| record.awaits_engine_move()) {
        DiskSyncMode::Later
    } else {
        DiskSyncMode::Now
    }
}

fn concurrent_change_error() -> Error {
    Error::failed("other processes keep changing the same records").with_hint("try again")
}

/// Lists an attachment among the users of its link.
fn build_link_user_put_op(record: &AttachmentRecord) -> Op {
    Op::put(
        keys::link_user_key(&record.owner, record.parent_link()),
        Vec::new(),
    )
}

fn build_attachment_update_txn(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<(RecordGuard, Txn)> {
    let key = keys::attachment_key(&after.owner);
    let read = RecordGuard::new(key.clone(), before)?;
    let mut ops = vec![Op::put(key, encode(after)?)];
    if before.parent_link() != after.parent_link() {
        ops.push(Op::delete(keys::link_user_key(
            &before.owner,
            before.parent_link(),
        )));
        ops.push(build_link_user_put_op(after));
    }
    if before.peer != after.peer {
        ops.extend(veth_index::build_update_ops(Some(before), after)?);
    }
    Ok((read, Txn::unconditional(ops)))
}

/// The transaction of a reservation: its conditions and its writes.
#[derive(Default)]
struct ReservationTxn {
    read: Vec<RecordGuard>,
    txn: Txn,
}

/// How many operations of a transaction a reservation takes, of the 128 that etcd allows.
pub fn reservation_op_count(record: &AttachmentRecord) -> usize {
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
    pub fn with_local_copy(mut self, copy: &'a dyn host_records::LocalCopyReader) -> Self {
        self.copy = Some(copy);
        self
    }

    /// Adds to a transaction what reserves an attachment and its `fresh` addresses.
    fn append_reservation_ops(
        &self,
        record: &AttachmentRecord,
        known: Option<&AttachmentRecord>,
        fresh: &[IpAddr],
        all: &mut ReservationTxn,
    ) -> Result<()> {
        let key = keys::attachment_key(&record.owner);
        let compares = &mut all.txn.compares;
        let ops = &mut all.txn.success;
        match known {
            None => compares.push(Compare::key_missing(key.clone())),
            Some(known) => all.read.push(RecordGuard::new(key.clone(), known)?),
        }
        ops.extend([
            Op::put(key, encode(record)?),
            build_link_user_put_op(record),
        ]);
        if let Some(known) = known.filter(|known| known.parent_link() != record.parent_link()) {
            ops.push(Op::delete(keys::link_user_key(
                &known.owner,
                known.parent_link(),
            )));
        }
        ops.extend(veth_index::build_update_ops(known, record)?);
        let Some(network) = &record.network else {
            return Ok(());
        };
        let owned = encode(&AddressRecord::new_owned_by(&record.owner))?;
        for ip in fresh {
            let key = keys::address_key(network, *ip);
            let (as_seen, value) = match self.find_usable_reservation(record, *ip, &key)? {
                Some(seen) => (
                    seen.unchanged_guard(),
                    encode(&seen.held.with_borrower(&record.owner))?,
                ),
                None => (Compare::key_missing(key.clone()), owned.clone()),
            };
            compares.push(as_seen);
            ops.push(Op::put(key, value));
        }
        Ok(())
    }

    fn get_decoded<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        fabric::get_and_decode_by_key(self.kv, key)
    }

    /// The readable records below a prefix, each with the name that `parse` finds in its key.
    fn list_readable_records<K, T: DeserializeOwned>(
        &self,
        prefix: &[u8],
        parse: fn(&[u8]) -> Option<K>,
    ) -> Result<Vec<(K, T)>> {
        let pairs = self.kv.get_prefix(prefix)?.into_iter();
        let all = pairs.filter_map(|it| Some((parse(&it.key)?, decode(&it.key, &it.value).ok()?)));
        Ok(all.collect())
    }

    /// The pairs in several ranges. Only a shared store without a cache gets them as one transaction, which saves
    /// round trips. A transaction would bypass a cache, and fails on a read-only embedded store.
    fn read_ranges(
        &self,
        requests: impl IntoIterator<Item = RangeRequest>,
    ) -> Result<Vec<KeyValue>> {
        let requests: Vec<_> = requests.into_iter().collect();
        let mut found = Vec::new();
        for part in requests.chunks(if self.copy.is_some() { MAX_TXN_OPS } else { 1 }) {
            match part {
                [one] => found.push(self.kv.range(one)?),
                many => {
                    found.extend(host_records::read_ranges_atomically(self.kv, many.to_vec())?.1);
                }
            }
        }
        Ok(found.into_iter().flat_map(|range| range.kvs).collect())
    }

    /// Describes the holder of an address, for an error.
    pub fn build_address_conflict(
        &self,
        mut held: AddressRecord,
        network: &NetworkName,
        ip: IpAddr,
    ) -> AddressConflict {
        // The attachment may be in another network by now.
        if let (Some(of), Some(owner)) = (&mut held.of, &held.owner)
            && let Ok(Some(record)) = self.attachment(owner)
        {
            *of = record.network.unwrap_or_else(|| of.clone());
        }
        AddressConflict {
            network: network.clone(),
            ip,
            held,
            host: self.host.to_owned(),
        }
    }

    /// The attachments of one target of this host, for an operation that has to know all of
    /// them; [`Registry::attachment_list_of_target`] is for the others.
    pub fn attachments_of_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let pairs = self
            .kv
            .get_prefix(&keys::target_attachments_prefix(self.host, target))?;
        let records = pairs.iter().map(|pair| decode(&pair.key, &pair.value));
        records.collect()
    }

    pub fn attachment(&self, owner: &AttachmentId) -> Result<Option<AttachmentRecord>> {
        self.get_decoded(&keys::attachment_key(owner))
    }

    pub fn link_is_used(&self, link: &IfName) -> Result<bool> {
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }

    pub fn attachment_ids_on_link(&self, link: &IfName) -> Result<Vec<AttachmentId>> {
        let pairs = self
            .kv
            .get_prefix(&keys::link_users_prefix(self.host, link))?;
        let owners = pairs
            .iter()
            .filter_map(|pair| keys::parse_link_user(&pair.key));
        Ok(owners.collect())
    }

    pub fn are_only_link_users(&self, owners: &[&AttachmentId], link: &IfName) -> Result<bool> {
        let more = i64::try_from(owners.len() + 1).unwrap_or(i64::MAX);
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(more);
        let own: Vec<_> = owners
            .iter()
            .map(|owner| keys::link_user_key(owner, link))
            .collect();
        let users = self.kv.range(&request)?.kvs;
        Ok(users.iter().all(|pair| own.contains(&pair.key)))
    }

    /// The attachments of this host that use a link. Those whose record cannot be read are
    /// left out.
    pub fn attachments_on_link(&self, link: &IfName) -> Result<Vec<AttachmentRecord>> {
        let owners = self.attachment_ids_on_link(link)?.into_iter();
        let records = owners.filter_map(|owner| self.attachment(&owner).ok().flatten());
        Ok(records.collect())
    }

    /// Writes a pending record and reserves the addresses in `fresh`, all or none.
    /// `known` is the record's state as the caller saw it: none for a new one.
    ///
    /// # Errors
    /// [`AddressConflict`] as the inner error if an address has another owner; failed if the
    /// record is not as the caller saw it.
    pub fn reserve_attachment(
        &self,
        record: &AttachmentRecord,
        known: Option<&AttachmentRecord>,
        fresh: &[IpAddr],
    ) -> Result<Result<(), AddressConflict>> {
        let mut all = ReservationTxn::default();
        self.append_reservation_ops(record, known, fresh, &mut all)?;
        if all.txn.success.len() > MAX_TXN_OPS {
            // Requests are bounded; only `auto` in a network of very many subnets gets here.
            let count = fresh.len();
            let why = format!("{count} addresses are more than one attach can reserve");
            let hint = "pass --subnet to choose from fewer of the network's subnets";
            return Err(Error::usage(why).with_hint(hint));
        }
        let free = remaining_txn_compares(&all);
        let alone = self
            .build_uniqueness_guards(&[(record, fresh)], free)?
            .unwrap_or_default();
        all.txn.compares.extend(alone.compares);
        // More than there is room for are in the network's register alone.
        if all.txn.success.len() + alone.ops.len() < MAX_TXN_OPS {
            all.txn.success.extend(alone.ops);
        }
        if self.commit_if_unchanged(
            &all.read,
            all.txn,
            disk_sync_mode_for_attachments(&[record]),
        )? {
            return Ok(Ok(()));
        }
        let Some(network) = &record.network else {
            return Err(concurrent_change_error());
        };
        // Check the other address spaces first: an address reserved here may be in use there.
        if let Some(taken) = self.find_sibling_space_conflict(&[(record, fresh)])? {
            return Ok(Err(taken));
        }
        for ip in fresh {
            if let Some(held) = self.address_record(network, *ip)? {
                return Ok(Err(self.build_address_conflict(held, network, *ip)));
            }
        }
        Err(concurrent_change_error())
    }

    /// Reserves many new attachments in one transaction, all or none; whether it did. The
    /// caller bounds their number: see [`reservation_op_count`].
    pub fn reserve_attachments(&self, records: &[&AttachmentRecord]) -> Result<bool> {
        let of = |record: &AttachmentRecord| record.addresses.iter().map(|ip| ip.ip()).collect();
        let ips: Vec<Vec<IpAddr>> = records.iter().map(|record| of(record)).collect();
        let fresh = records.iter().copied().zip(ips.iter().map(Vec::as_slice));
        let fresh: Vec<_> = fresh.collect();
        let mut all = ReservationTxn::default();
        for (record, fresh) in &fresh {
            self.append_reservation_ops(record, None, fresh, &mut all)?;
        }
        let Some(alone) = self.build_uniqueness_guards(&fresh, remaining_txn_compares(&all))?
        else {
            return Ok(false);
        };
        all.txn.compares.extend(alone.compares);
        all.txn.success.extend(alone.ops);
        if all.txn.success.len() > MAX_TXN_OPS {
            return Ok(false);
        }
        self.commit_if_unchanged(&all.read, all.txn, disk_sync_mode_for_attachments(records))
    }

    pub fn activate_attachments(
        &self,
        records: &[&AttachmentRecord],
    ) -> Result<Vec<AttachmentRecord>> {
        let mut read = Vec::new();
        let mut ops = Vec::new();
        let mut done = Vec::with_capacity(records.len());
        for record in records {
            let active = record.to_active();
            let key = keys::attachment_key(&record.owner);
            read.push(RecordGuard::new(key.clone(), *record)?);
            ops.push(Op::put(key, encode(&active)?));
            done.push(active);
        }
        let succeeded =
            self.commit_if_unchanged(&read, Txn::unconditional(ops), DiskSyncMode::Later)?;
        succeeded
            .then_some(done)
            .ok_or_else(concurrent_change_error)
    }

    pub fn update_attachment(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<()> {
        let (read, txn) = build_attachment_update_txn(before, after)?;
        let done = self.commit_if_unchanged(&[read], txn, DiskSyncMode::Now)?;
        done.then_some(()).ok_or_else(concurrent_change_error)
    }

    /// Marks a pending record as done and gives it back; what it replaces goes. The mark need not
    /// survive a power cut, which takes the attachment itself along; the reservation is on disk
    /// already.
    pub fn activate_attachment(&self, record: &AttachmentRecord) -> Result<AttachmentRecord> {
        let active = record.to_active();
        let (read, mut txn) = build_attachment_update_txn(record, &active)?;
        let superseded = self.build_free_replaced_txn(record)?;
        txn.compares.extend(superseded.compares);
        txn.success.extend(superseded.success);
        let done = self.commit_if_unchanged(&[read], txn, DiskSyncMode::Later)?;
        done.then_some(active).ok_or_else(concurrent_change_error)
    }
}
