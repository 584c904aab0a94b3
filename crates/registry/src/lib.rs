//! The records in the store, with their keys and queries. The store is a key-value database, either
//! local to the host or shared through etcd's API. Records that several processes may change are
//! written by compare-and-swap. This crate defines their JSON, and must not know how records become
//! links, routes or rules.
//!
//! Take `netpipe attach web br0 10.0.0.5/24`. The new interface is called an *attachment*, and
//! `br0` is its *parent link*. Before the kernel is changed, one transaction writes the
//! attachment's record as pending and claims `10.0.0.5`, so that of two commands that want the
//! address, one fails cleanly. Once the interface works, the record is activated. A crash in
//! between leaves a pending record that says what to clean up.
//!
//! Addresses are filed under the name of a network, which makes an *address space*. One layer 2
//! *segment* can have several, such as the networks `lan` and `lab` on `br0`, so the transaction
//! also requires the address to be free in the others.
//!
//! The word *reserve* has two uses here:
//!
//! - To *reserve an attachment* is to write its pending record and claim its addresses, as above.
//! - A *reservation* of an address, as from `netpipe ip reserve`, keeps that address for later. An
//!   attachment may borrow it, and gives it back when it is detached.
//!
//! Start reading at `Registry::reserve_attachment`. The main groups of modules are:
//!
//! | Subject | Modules |
//! |---|---|
//! | layout and encoding | `keys`, `record`, `stored_format`, `guarded_write` |
//! | attachments | `attachment`, `query`, `release`, `rename`, `lease`, `link_ends` |
//! | addresses | `networks`, `pool`, `reservation`, `segment`, `address_conflict` |
//! | a host's links | `bridge`, `port`, `tunnel`, `host_address` |
//! | container engines | `docker`, `compose`, `engine_records` |
//! | hosts that share a store | `host`, `host_records`, `host_removal`, `fabric`, `trust` |
//! | load balancing | `service`, `service_announcement` |
//! | caching | `cache`, `record_change` |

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
mod reservation_outcome;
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
pub use reservation_outcome::ReservationOutcome;
use segment::remaining_txn_compares;

use record::{AddressRecord, AttachmentId, AttachmentRecord, decode, encode};

/// How many times a compare-and-swap is attempted while other processes keep changing the same
/// records.
pub const MAX_CAS_ATTEMPTS: u32 = 64;

/// Reads and writes the records in a store, on behalf of one host.
#[derive(Clone, Copy)]
pub struct Registry<'a> {
    kv: &'a dyn Kv,
    host: &'a str,
    /// A cache for resolving the alternative names of the host's links.
    altname_cache: Option<&'a segment::LinkAltnameCache>,
    /// A local copy of this host's records. Set only for a shared store without an in-memory cache.
    local_copy: Option<&'a dyn host_records::LocalCopyReader>,
    /// Whether freeing a tenant's address writes a [`freed_address::FreedIpPreviousOwners`] record.
    records_freed_addresses: bool,
}

impl<'a> Registry<'a> {
    pub fn new(kv: &'a dyn Kv, host: &'a str) -> Self {
        Self {
            kv,
            host,
            altname_cache: None,
            local_copy: None,
            records_freed_addresses: false,
        }
    }

    /// Adds a local copy of this host's records, which makes searches cheaper than reading the
    /// store.
    #[must_use]
    pub fn with_local_copy(mut self, local_copy: &'a dyn host_records::LocalCopyReader) -> Self {
        self.local_copy = Some(local_copy);
        self
    }

    /// Writes a pending record and reserves the addresses in `new_ips`, atomically. `previous` is
    /// the stored record as the caller last read it, or `None` for a new attachment. An address
    /// that is taken gives the outcome `AddressInUse`.
    ///
    /// # Errors
    /// The stored record no longer matches `previous`, or `new_ips` do not fit into one
    /// transaction.
    pub fn reserve_attachment(
        &self,
        record: &AttachmentRecord,
        previous: Option<&AttachmentRecord>,
        new_ips: &[IpAddr],
    ) -> Result<ReservationOutcome<()>> {
        let mut reserve_txn = ReservationTxn::default();
        reserve_txn.add_record_writes(record, previous)?;
        self.add_address_claims(record, new_ips, &mut reserve_txn)?;
        // `success` lists the writes that a transaction performs if its conditions hold, and the
        // store limits their number.
        if reserve_txn.txn.success.len() > MAX_TXN_OPS {
            return Err(too_many_addresses_error(new_ips.len()));
        }
        self.add_segment_uniqueness(record, new_ips, &mut reserve_txn)?;

        let sync_mode = disk_sync_mode_for_attachments(&[record]);
        if self.commit_if_unchanged(&reserve_txn.guards, reserve_txn.txn, sync_mode)? {
            return Ok(ReservationOutcome::Reserved(()));
        }

        // A condition failed, and nothing was written. Either an address is taken, or another
        // process has changed the records.
        self.explain_failed_reservation(record, new_ips)
    }

    /// Requires `new_ips` to be free in the other address spaces of the layer 2 segment. Also records
    /// the addresses there, if those writes fit into the transaction.
    fn add_segment_uniqueness(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
        reserve_txn: &mut ReservationTxn,
    ) -> Result<()> {
        let spare_compares = remaining_txn_compares(reserve_txn);
        // `build_uniqueness_guards` returns `None` if two records want the same address, which
        // cannot happen with the single record here.
        let uniqueness = self
            .build_uniqueness_guards(&[(record, new_ips)], spare_compares)?
            .unwrap_or_default();

        reserve_txn.txn.compares.extend(uniqueness.compares);
        let writes_fit = reserve_txn.txn.success.len() + uniqueness.ops.len() < MAX_TXN_OPS;
        if writes_fit {
            reserve_txn.txn.success.extend(uniqueness.ops);
        }
        Ok(())
    }

    /// Claims each of `new_ips` for `record`. An address must be free, or have a reservation that the
    /// attachment may borrow.
    fn add_address_claims(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
        reserve_txn: &mut ReservationTxn,
    ) -> Result<()> {
        // An attachment made with `--no-register` has no network, and claims no addresses.
        let Some(network) = &record.network else {
            return Ok(());
        };

        let owned_value = encode(&AddressRecord::new_owned_by(&record.owner))?;
        for ip in new_ips {
            let key = keys::address_key(network, *ip);
            // A reserved address is borrowed, provided that its record stays unchanged. Any other
            // address must have no record yet.
            let (condition, value) = match self.find_usable_reservation(record, *ip, &key)? {
                Some(reservation) => (
                    reservation.unchanged_guard(),
                    encode(&reservation.record.with_borrower(&record.owner))?,
                ),
                None => (Compare::key_missing(key.clone()), owned_value.clone()),
            };
            reserve_txn.txn.compares.push(condition);
            reserve_txn.txn.success.push(Op::put(key, value));
        }
        Ok(())
    }

    fn get_decoded<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        fabric::get_and_decode_by_key(self.kv, key)
    }

    /// Returns the records under `prefix`, each with the name that `parse` extracts from its key.
    /// Records that cannot be decoded are skipped.
    fn list_readable_records<K, T: DeserializeOwned>(
        &self,
        prefix: &[u8],
        parse: fn(&[u8]) -> Option<K>,
    ) -> Result<Vec<(K, T)>> {
        let pairs = self.kv.get_prefix(prefix)?;
        Ok(pairs
            .into_iter()
            .filter_map(|pair| Some((parse(&pair.key)?, decode(&pair.key, &pair.value).ok()?)))
            .collect())
    }

    /// Reads the key-value pairs of several key ranges.
    ///
    /// On a shared store without a cache (`local_copy` is set), the reads are batched into
    /// transactions to save round trips. Other stores are read range by range, because a
    /// transaction would bypass the cache, or fail on a read-only embedded store.
    fn read_ranges(
        &self,
        requests: impl IntoIterator<Item = RangeRequest>,
    ) -> Result<Vec<KeyValue>> {
        let requests: Vec<_> = requests.into_iter().collect();
        let is_shared_and_uncached = self.local_copy.is_some();
        let batch_size = if is_shared_and_uncached {
            MAX_TXN_OPS
        } else {
            1
        };

        let mut responses = Vec::new();
        for batch in requests.chunks(batch_size) {
            match batch {
                // A lone request is a plain read, without a transaction.
                [request] => responses.push(self.kv.range(request)?),
                batched_requests => {
                    let (_, ranges) =
                        host_records::read_ranges_atomically(self.kv, batched_requests.to_vec())?;
                    responses.extend(ranges);
                }
            }
        }

        Ok(responses.into_iter().flat_map(|range| range.kvs).collect())
    }

    /// Builds the conflict that describes the current owner of an address, for an error message.
    pub fn build_address_conflict(
        &self,
        mut existing: AddressRecord,
        network: &NetworkName,
        ip: IpAddr,
    ) -> AddressConflict {
        // `actual_network` is set in an extra entry that blocks the address in another address
        // space of the segment. Report the network that the owning attachment is in now, because
        // the attachment may have moved since that entry was written.
        if existing.actual_network.is_some()
            && let Some(owner) = &existing.owner
            && let Ok(Some(record)) = self.attachment(owner)
            && record.network.is_some()
        {
            existing.actual_network = record.network;
        }

        AddressConflict {
            network: network.clone(),
            ip,
            existing,
            host: self.host.to_owned(),
        }
    }

    /// Returns all attachments of one target on this host, and fails if any record is unreadable.
    /// Callers that can skip unreadable records use [`Registry::attachment_list_of_target`].
    pub fn attachments_of_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let pairs = self
            .kv
            .get_prefix(&keys::target_attachments_prefix(self.host, target))?;
        pairs
            .iter()
            .map(|pair| decode(&pair.key, &pair.value))
            .collect()
    }

    /// Returns the record of one attachment, or `None` if the store has none.
    pub fn attachment(&self, id: &AttachmentId) -> Result<Option<AttachmentRecord>> {
        self.get_decoded(&keys::attachment_key(id))
    }

    /// Returns whether any attachment on this host has `link` as its parent link.
    pub fn link_is_used(&self, link: &IfName) -> Result<bool> {
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }

    /// Returns the IDs of the attachments on this host that use `link`. Unlike
    /// `attachments_on_link`, this reads just the index, and not the records.
    pub fn attachment_ids_on_link(&self, link: &IfName) -> Result<Vec<AttachmentId>> {
        let pairs = self
            .kv
            .get_prefix(&keys::link_users_prefix(self.host, link))?;
        let owners = pairs
            .iter()
            .filter_map(|pair| keys::parse_link_user(&pair.key));
        Ok(owners.collect())
    }

    /// Returns whether no attachment other than `owners` uses `link`.
    pub fn are_only_link_users(&self, owners: &[&AttachmentId], link: &IfName) -> Result<bool> {
        // One more entry than there are `owners` is enough to show whether anybody else uses the
        // link.
        let limit = i64::try_from(owners.len() + 1).unwrap_or(i64::MAX);
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(limit);
        let owner_keys: Vec<_> = owners
            .iter()
            .map(|owner| keys::link_user_key(owner, link))
            .collect();
        let users = self.kv.range(&request)?.kvs;
        Ok(users.iter().all(|pair| owner_keys.contains(&pair.key)))
    }

    /// Returns the attachments on this host that use `link`, skipping records that cannot be read.
    pub fn attachments_on_link(&self, link: &IfName) -> Result<Vec<AttachmentRecord>> {
        let owners = self.attachment_ids_on_link(link)?.into_iter();
        let records = owners.filter_map(|owner| self.attachment(&owner).ok().flatten());
        Ok(records.collect())
    }

    /// Finds the address among `new_ips` that made a reservation fail. If all of them are free,
    /// fails with the error for a concurrent change.
    fn explain_failed_reservation(
        &self,
        record: &AttachmentRecord,
        new_ips: &[IpAddr],
    ) -> Result<ReservationOutcome<()>> {
        // Without a network no address was claimed, so it is the attachment's own record that has
        // changed.
        let Some(network) = &record.network else {
            return Err(concurrent_change_error());
        };

        // Look for a conflict in the segment's other address spaces first. The loop below checks
        // this network's own addresses, and could wrongly report a reservation that the attachment
        // is allowed to use.
        if let Some(conflict) = self.find_sibling_space_conflict(&[(record, new_ips)])? {
            return Ok(ReservationOutcome::AddressInUse(Box::new(conflict)));
        }
        for ip in new_ips {
            if let Some(existing) = self.address_record(network, *ip)? {
                let conflict = self.build_address_conflict(existing, network, *ip);
                return Ok(ReservationOutcome::AddressInUse(Box::new(conflict)));
            }
        }
        Err(concurrent_change_error())
    }

    /// Reserves several new attachments in one transaction, all or none.
    ///
    /// Returns `false` if a record already exists, an address is taken or requested twice on one
    /// layer 2 segment, or the writes do not fit. The caller must limit the number of records, with
    /// the help of `reservation_op_count`.
    pub fn reserve_attachments(&self, records: &[&AttachmentRecord]) -> Result<bool> {
        let ips_by_record: Vec<Vec<IpAddr>> = records
            .iter()
            .map(|record| record.addresses.iter().map(|ip| ip.ip()).collect())
            .collect();
        let records_with_ips: Vec<_> = records
            .iter()
            .copied()
            .zip(ips_by_record.iter().map(Vec::as_slice))
            .collect();

        let mut reserve_txn = ReservationTxn::default();
        for (record, new_ips) in &records_with_ips {
            let previous = None;
            reserve_txn.add_record_writes(record, previous)?;
            self.add_address_claims(record, new_ips, &mut reserve_txn)?;
        }

        // Require the addresses to be free in the segment's other address spaces too. `None` means
        // that two of the records want the same address.
        let Some(uniqueness) =
            self.build_uniqueness_guards(&records_with_ips, remaining_txn_compares(&reserve_txn))?
        else {
            return Ok(false);
        };
        reserve_txn.txn.compares.extend(uniqueness.compares);
        // Unlike in `reserve_attachment`, the extra writes to those address spaces are not dropped
        // to make the transaction fit.
        reserve_txn.txn.success.extend(uniqueness.ops);
        if reserve_txn.txn.success.len() > MAX_TXN_OPS {
            return Ok(false);
        }

        self.commit_if_unchanged(
            &reserve_txn.guards,
            reserve_txn.txn,
            disk_sync_mode_for_attachments(records),
        )
    }

    /// Marks several pending records as active in one transaction, without a disk sync. Unlike
    /// [`Registry::activate_attachment`], this does not free anything that the records replace.
    pub fn activate_attachments(
        &self,
        records: &[&AttachmentRecord],
    ) -> Result<Vec<AttachmentRecord>> {
        let mut guards = Vec::new();
        let mut ops = Vec::new();
        let mut active_records = Vec::with_capacity(records.len());
        for record in records {
            let active = record.to_active();
            let key = keys::attachment_key(&record.owner);
            guards.push(RecordGuard::new(key.clone(), *record)?);
            ops.push(Op::put(key, encode(&active)?));
            active_records.push(active);
        }

        // The transaction has no conditions of its own, but `guards` requires each pending record
        // to be unchanged.
        if !self.commit_if_unchanged(&guards, Txn::unconditional(ops), DiskSyncMode::Later)? {
            return Err(concurrent_change_error());
        }
        Ok(active_records)
    }

    /// Replaces the stored record `before` with `after`, and fails if the stored record has
    /// changed. No address is reserved or freed.
    pub fn update_attachment(
        &self,
        before: &AttachmentRecord,
        after: &AttachmentRecord,
    ) -> Result<()> {
        let (guard, txn) = build_attachment_update_txn(before, after)?;
        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Now)? {
            return Err(concurrent_change_error());
        }
        Ok(())
    }

    /// Marks a pending record as active, frees whatever the attachment replaces, and returns the
    /// active record.
    ///
    /// The write does not wait for the disk. A power cut destroys the attachment anyway. The
    /// reservation is already on disk, unless the link is still waiting for its engine to move it.
    pub fn activate_attachment(&self, record: &AttachmentRecord) -> Result<AttachmentRecord> {
        let active = record.to_active();
        let (guard, mut txn) = build_attachment_update_txn(record, &active)?;
        // If this attachment replaces an earlier one, the same transaction frees the old addresses
        // that are no longer needed.
        let superseded = self.build_free_replaced_txn(record)?;
        txn.compares.extend(superseded.compares);
        txn.success.extend(superseded.success);

        if !self.commit_if_unchanged(&[guard], txn, DiskSyncMode::Later)? {
            return Err(concurrent_change_error());
        }
        Ok(active)
    }
}

/// The transaction that reserves attachments.
#[derive(Default)]
struct ReservationTxn {
    /// The conditions that existing attachment records are unchanged.
    guards: Vec<RecordGuard>,
    /// The other conditions (`compares`), and the writes (`success`).
    txn: Txn,
}

impl ReservationTxn {
    /// Writes `record` and its index entries, on condition that the stored record is still
    /// `previous`, or is missing if that is `None`.
    fn add_record_writes(
        &mut self,
        record: &AttachmentRecord,
        previous: Option<&AttachmentRecord>,
    ) -> Result<()> {
        let key = keys::attachment_key(&record.owner);
        match previous {
            None => self.txn.compares.push(Compare::key_missing(key.clone())),
            Some(previous) => self.guards.push(RecordGuard::new(key.clone(), previous)?),
        }

        let writes = &mut self.txn.success;
        writes.push(Op::put(key, encode(record)?));
        writes.push(build_link_user_put_op(record));
        // If the attachment is moving to another link, as from `br0` to `br1`, remove it from the
        // index of the old link's users.
        if let Some(previous) = previous
            && previous.parent_link() != record.parent_link()
        {
            let old_key = keys::link_user_key(&previous.owner, previous.parent_link());
            writes.push(Op::delete(old_key));
        }
        writes.extend(veth_index::build_update_ops(previous, record)?);
        Ok(())
    }
}

/// Returns how many transaction operations are needed to reserve `record`; etcd allows 128. The
/// count omits the extra writes to other address spaces on the same layer 2 segment.
pub fn reservation_op_count(record: &AttachmentRecord) -> usize {
    // Two writes are always needed: the attachment's record, and its entry in the index of
    // attachments by link.
    const FIXED_OPS: usize = 2;
    let veth_index_ops = usize::from(record.peer.is_some());
    FIXED_OPS + record.all_addresses().count() + veth_index_ops
}

/// Returns whether writing these records must wait for a disk sync.
///
/// No sync is needed if every link is still waiting for its container engine to move it into the
/// container. A power cut removes such a link, and its record is written again after the move.
fn disk_sync_mode_for_attachments(records: &[&AttachmentRecord]) -> DiskSyncMode {
    if records.iter().all(|record| record.awaits_engine_move()) {
        DiskSyncMode::Later
    } else {
        DiskSyncMode::Now
    }
}

/// Builds the error for addresses that exceed the transaction limit. The number of explicit
/// addresses is limited, so only `auto` in a network with very many subnets can cause it.
fn too_many_addresses_error(count: usize) -> Error {
    let message = format!("{count} addresses are more than one attach can reserve");
    let hint = "pass --subnet to choose from fewer of the network's subnets";
    Error::usage(message).with_hint(hint)
}

fn concurrent_change_error() -> Error {
    Error::failed("other processes keep changing the same records").with_hint("try again")
}

/// Builds the write that adds an attachment to the index of its parent link's users.
fn build_link_user_put_op(record: &AttachmentRecord) -> Op {
    Op::put(
        keys::link_user_key(&record.owner, record.parent_link()),
        Vec::new(),
    )
}

/// Builds the writes that replace `before` with `after` and update the indexes, and the guard that
/// checks that `before` is still stored. Address records are not changed.
fn build_attachment_update_txn(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<(RecordGuard, Txn)> {
    let key = keys::attachment_key(&after.owner);
    let guard = RecordGuard::new(key.clone(), before)?;
    let mut ops = vec![Op::put(key, encode(after)?)];

    // Each index is updated if the field that it is keyed by has changed: the parent link, or the
    // other end of a veth pair between two targets (`peer`).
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

    Ok((guard, Txn::unconditional(ops)))
}

/// An address that could not be reserved, because it already has an owner.
#[derive(Debug)]
pub struct AddressConflict {
    pub network: NetworkName,
    pub ip: IpAddr,
    /// The stored record that names the address's current owner.
    pub existing: AddressRecord,
    /// The name of this host.
    pub host: String,
}

impl AddressConflict {
    /// Returns the conflicting address as a `HostAddress` if its owner is a link of a host, such as
    /// a bridge. Returns `None` for other owners.
    pub fn as_host_address(&self) -> Option<host_address::HostAddress> {
        Some(host_address::HostAddress {
            owner: self.existing.host_link.clone()?,
            ip: self.ip,
        })
    }
}

impl From<AddressConflict> for Error {
    fn from(conflict: AddressConflict) -> Self {
        let AddressConflict {
            network,
            ip,
            existing,
            host,
        } = conflict;

        // The record may be an extra entry that only blocks the address in another address space.
        // Name the network in which the address is really allocated.
        let network = existing.actual_network.as_ref().unwrap_or(&network);
        let Explanation { ownership, hint } = explain_ownership(&existing, network, ip, &host);

        let error = Self::conflict(format!("address {ip} of network `{network}` {ownership}"));
        let error = error.with_hint(hint);
        // The owner may be on a host that is gone for good, so also say how to remove that host's
        // records.
        match existing.owner_host() {
            Some(owner_host) if owner_host != host => {
                error.with_hint(host_removal::host_del_hint(owner_host))
            }
            _ => error,
        }
    }
}

/// The parts of the error for an address that is taken.
struct Explanation {
    /// A phrase that says who has the address.
    ownership: String,
    /// How to free the address.
    hint: String,
}

/// Explains to a user on `host` who has the address `ip`, and how to free it.
fn explain_ownership(
    existing: &AddressRecord,
    network: &NetworkName,
    ip: IpAddr,
    host: &str,
) -> Explanation {
    let belongs_to = format!("belongs to {}", existing.describe_owner());
    // The address is on one of a host's own links, such as a bridge.
    if let Some(link) = &existing.host_link {
        return Explanation {
            ownership: belongs_to,
            hint: free_address_hint(&link.delete_command_hint(), &link.host, host),
        };
    }

    // Otherwise two fields tell who has the address: `owner` is the attachment that uses it, and
    // `note` says for whom it is reserved. A Docker container's note comes first, so the hint is to
    // remove the container even if an attachment uses the address.
    let note = ReservationNote::from(existing.note.as_deref().unwrap_or_default());
    match (&existing.owner, note) {
        (_, ReservationNote::Docker(owner_host, DockerContainerReservation { name, .. })) => {
            Explanation {
                ownership: format!("belongs to the Docker container `{name}` on that network"),
                hint: free_address_hint(
                    "remove the container, then run `netpipe gc`",
                    owner_host,
                    host,
                ),
            }
        }
        (Some(owner), _) => {
            let command = format!("netpipe detach {} {}", owner.target, owner.ifname);
            Explanation {
                ownership: belongs_to,
                hint: free_address_hint(&command, &owner.host, host),
            }
        }
        (None, ReservationNote::Compose(service)) => Explanation {
            ownership: format!("is reserved for the Compose service `{service}`"),
            hint: "specify another address, or take the service down: docker compose down"
                .to_owned(),
        },
        (None, ReservationNote::Service(_)) => {
            let hint = "specify another address; `netpipe gc` frees this one once the service has no \
                backends";
            Explanation {
                ownership: belongs_to,
                hint: hint.to_owned(),
            }
        }
        // A container engine's reservation without a Docker note, such as that of a CNI container.
        (None, ReservationNote::Other) if existing.is_engine_reservation() => Explanation {
            ownership: belongs_to,
            hint: "specify another address, or remove the container".to_owned(),
        },
        (None, ReservationNote::Other) => Explanation {
            ownership: "is reserved with `netpipe ip reserve`".to_owned(),
            hint: format!("specify another address, or free it: netpipe ip release {network} {ip}"),
        },
    }
}

/// Tells a user on `this_host` to free an address by running `command` on `owner_host`.
fn free_address_hint(command: &str, owner_host: &str, this_host: &str) -> String {
    if owner_host == this_host {
        format!("specify another address, or free it: {command}")
    } else {
        format!("specify another address, or free it on host `{owner_host}`: {command}")
    }
}
