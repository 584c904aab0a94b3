//! The records in the store, with their keys and queries. The store is a key-value database, either
//! local to the host or shared through etcd's API. Records that several processes may change are
//! written by compare-and-swap. This crate defines their JSON, and must not know how records become
//! links, routes or rules.
//!
//! Before `netpipe attach` changes the kernel, one transaction writes the attachment's record as pending
//! and claims its addresses, so that of two commands that want an address, one fails cleanly. Once the
//! interface works, the record is activated. A crash in between leaves a pending record that says what to
//! clean up.
//!
//! Addresses are filed under the name of a network, which makes an *address space*. One segment can have
//! several, so the transaction also requires an address to be free in the others.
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
//! | layout and encoding | `keys`, `record`, `stored_format`, `guarded_write`, `migrate` |
//! | attachments | `attachment`, `attachment_write`, `query`, `release`, `rename`, `lease`, `link_ends` |
//! | addresses | `networks`, `pool`, `reservation`, `segment`, `address_conflict`, `address_in_use` |
//! | a host's links | `bridge`, `port`, `tunnel`, `host_address`, `host_endpoints` |
//! | container engines | `docker`, `compose`, `engine_records` |
//! | hosts that share a store | `host`, `host_records`, `host_removal`, `fabric`, `trust` |
//! | load balancing | `service`, `service_announcement` |
//! | caching | `cache`, `record_change`, `snapshot_store` |

mod access;
pub mod address_conflict;
mod address_in_use;
pub mod applied_revision;
mod attachment;
pub mod attachment_list;
mod attachment_write;
pub mod backup_import;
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
pub mod host_endpoints;
pub mod host_records;
pub mod host_removal;
pub mod host_republish;
pub mod inherited_settings;
pub mod iproute_edits;
pub mod keyed_record;
pub mod keys;
pub mod lease;
pub mod lifecycle;
pub mod link_ends;
mod link_names;
pub mod migrate;
pub mod name_claim;
mod networks;
pub mod nic_link;
pub mod outdated_hosts;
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
pub mod snapshot_store;
mod stored_format;
pub mod tenant_numbers;
pub mod trust;
pub mod tunnel;
pub mod undo;
mod veth_index;
pub mod vlan_user;

use serde::de::DeserializeOwned;

use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, Target};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, Kv, RangeRequest};

pub use address_in_use::AddressConflict;
pub use attachment_write::reservation_op_count;
use attachment_write::{ReservationTxn, build_link_user_put_op};
pub use guarded_write::prefix_unchanged_since_guard;
pub use reservation_outcome::ReservationOutcome;

use record::{AttachmentId, AttachmentRecord, decode};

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
    snapshot_source: Option<snapshot_store::SnapshotSource>,
}

impl<'a> Registry<'a> {
    pub fn new(kv: &'a dyn Kv, host: &'a str) -> Self {
        Self {
            kv,
            host,
            altname_cache: None,
            local_copy: None,
            records_freed_addresses: false,
            snapshot_source: None,
        }
    }

    /// Adds a local copy of this host's records, which makes searches cheaper than reading the
    /// store.
    #[must_use]
    pub fn with_local_copy(mut self, local_copy: &'a dyn host_records::LocalCopyReader) -> Self {
        self.local_copy = Some(local_copy);
        self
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
        let batch_size = if is_shared_and_uncached { MAX_TXN_OPS } else { 1 };

        let mut responses = Vec::new();
        for batch in requests.chunks(batch_size) {
            match batch {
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

    /// Returns all attachments of one target on this host, and fails if any record is unreadable.
    /// Callers that can skip unreadable records use [`Registry::attachment_list_of_target`].
    pub fn attachments_of_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let pairs = self.kv.get_prefix(&keys::target_attachments_prefix(self.host, target))?;
        pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
    }

    pub fn attachment(&self, id: &AttachmentId) -> Result<Option<AttachmentRecord>> {
        self.get_decoded(&keys::attachment_key(id))
    }

    /// Returns whether any attachment on this host has `link` as its parent link.
    pub fn is_link_used_by_attachment(&self, link: &IfName) -> Result<bool> {
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(1);
        Ok(!self.kv.range(&request)?.kvs.is_empty())
    }

    /// Returns the IDs of the attachments on this host that use `link`. Unlike
    /// `attachments_on_link`, this reads just the index, and not the records.
    pub fn attachment_ids_on_link(&self, link: &IfName) -> Result<Vec<AttachmentId>> {
        let pairs = self.kv.get_prefix(&keys::link_users_prefix(self.host, link))?;
        let owners =
            pairs.iter().filter_map(|pair| keys::parse_attachment_from_link_user_key(&pair.key));
        Ok(owners.collect())
    }

    pub fn is_link_used_only_by_given_attachments(
        &self,
        owners: &[&AttachmentId],
        link: &IfName,
    ) -> Result<bool> {
        // One more entry than there are `owners` is enough to show whether anybody else uses the
        // link.
        let limit = i64::try_from(owners.len() + 1).unwrap_or(i64::MAX);
        let request =
            RangeRequest::for_prefix(keys::link_users_prefix(self.host, link)).with_limit(limit);
        let owner_keys: Vec<_> =
            owners.iter().map(|owner| keys::link_user_key(owner, link)).collect();
        let users = self.kv.range(&request)?.kvs;
        Ok(users.iter().all(|pair| owner_keys.contains(&pair.key)))
    }

    /// Returns the attachments on this host that use `link`, skipping records that cannot be read.
    pub fn attachments_on_link(&self, link: &IfName) -> Result<Vec<AttachmentRecord>> {
        let owners = self.attachment_ids_on_link(link)?.into_iter();
        let records = owners.filter_map(|owner| self.attachment(&owner).ok().flatten());
        Ok(records.collect())
    }
}

fn concurrent_change_error() -> Error {
    Error::failed("other processes keep changing the same records").with_hint("try again")
}
