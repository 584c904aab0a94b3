//! Reads the part of a shared store that a host keeps as its local copy: its own records, and all
//! networks and services.
//!
//! Most of the copy consists of whole key ranges (`key_ranges_of_local_copy`). Addresses are read key by
//! key, because their ranges mix those of all hosts. A query by revision does not reveal deletions,
//! so each kind of change reaches the copy in its own way:
//!
//! - A key in the ranges was written, as when another host adds a network. The query by revision
//!   finds it.
//! - An address changed with the record that uses it, as when a container is attached. The record's
//!   old and new values tell which address keys to read.
//! - The caller may have deleted a key itself, as when a container is detached. It passes that key
//!   in as *touched*, and the key is read individually.
//! - Someone else deleted a key, as when another host removes a network. The range's key count then
//!   differs from the copy's (`find_key_count_mismatches`), after which `find_keys_only_in_copy_or_only_in_store` finds
//!   the key.

use std::collections::{BTreeMap, BTreeSet};

use crate::cache::reservation_comment_prefix_for_host;
use crate::record::{AddressRecord, AttachmentRecord, decode};
use crate::release::attachment_address_keys;
use crate::{host_address, keys};
use netpipe_base::Result;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{
    KeyValue, Kv, Op, OpResponse, RangeRequest, RangeResponse, Revision, Txn, TxnResponse,
};

pub type KeyValueMap = BTreeMap<Vec<u8>, Vec<u8>>;

pub trait LocalCopyReader {
    /// Returns the copy's attachments, and the revision up to which they are complete. Returns
    /// `None` if the copy is unusable.
    fn attachments(&self) -> Option<(Revision, Vec<KeyValue>)>;
}

/// Reads everything that belongs in a host's local copy: its records and addresses, and all
/// networks and services.
///
/// Also returns the revision of the read. The addresses are read afterwards, so they may be newer.
///
/// No record refers to the addresses that the host's container engines have reserved. The caller
/// must pass their possible keys in `candidate_keys`.
pub fn read_records_for_local_copy(
    kv: &dyn Kv,
    host: &str,
    candidate_keys: &BTreeSet<Vec<u8>>,
) -> Result<(Revision, KeyValueMap)> {
    let (revision, responses) = read_ranges_atomically(kv, key_ranges_of_local_copy(host))?;
    let mut pairs: Vec<_> = responses.into_iter().flat_map(|range| range.kvs).collect();

    // Read addresses by key: an address space holds the addresses of all hosts, which may be very
    // many.
    let used_address_keys = address_keys_owned_by_records(&pairs);
    // A candidate address that none of the host's records uses may still be reserved by one of the
    // host's container engines. Read the address's own record to find out.
    let reserved_addresses =
        read_address_records_held_on_host(kv, host, &(candidate_keys - &used_address_keys))?;
    pairs.extend(get_given_keys_in_batches(kv, &Vec::from_iter(used_address_keys))?);

    let pairs = pairs.into_iter().map(|pair| (pair.key, pair.value));
    Ok((revision, pairs.chain(reserved_addresses).collect()))
}

/// Returns the address records among `candidate_keys` that have an owner on `host`.
pub fn read_address_records_held_on_host(
    kv: &dyn Kv,
    host: &str,
    candidate_keys: &BTreeSet<Vec<u8>>,
) -> Result<KeyValueMap> {
    let address_keys: Vec<_> =
        candidate_keys.iter().filter(|key| is_address_key(key)).cloned().collect();

    Ok(get_given_keys_in_batches(kv, &address_keys)?
        .into_iter()
        .filter(|pair| is_address_held_on_host(host, &pair.key, &pair.value))
        .map(|pair| (pair.key, pair.value))
        .collect())
}

/// Returns the key ranges of a host's local copy: the host's records and machine ID, all networks
/// and services, and the last restore.
pub(super) fn key_ranges_of_local_copy(host: &str) -> Vec<RangeRequest> {
    let shared = [keys::networks_prefix(), keys::services_ports_and_drains_prefix()];
    let prefixes = keys::host_record_prefixes(host).into_iter().chain(shared);
    let ranges = prefixes.map(RangeRequest::for_prefix);

    let single_keys =
        [keys::host_machine_id_key(host), keys::last_restore_key()].map(RangeRequest::for_key);
    ranges.chain(single_keys).collect()
}

/// Restricts a range request to the keys written after `revision`. The response's count still
/// includes all keys in the range.
pub(super) fn with_modified_after_filter(
    request: RangeRequest,
    revision: Revision,
) -> RangeRequest {
    RangeRequest { min_mod_revision: revision + 1, ..request }
}

/// Performs up to [`MAX_TXN_OPS`] range reads in one transaction. Returns the store's revision at
/// the time of the read, and the responses.
pub(super) fn read_ranges_atomically(
    kv: &dyn Kv,
    requests: impl IntoIterator<Item = RangeRequest>,
) -> Result<(Revision, Vec<RangeResponse>)> {
    let txn_response = kv.txn(&Txn::unconditional(requests.into_iter().map(Op::Range)))?;
    Ok((txn_response.revision, into_range_responses(txn_response)))
}

pub(super) fn into_range_responses(txn_response: TxnResponse) -> Vec<RangeResponse> {
    let ranges = txn_response.responses.into_iter().map(|response| match response {
        OpResponse::Range(range) => range,
        // Every operation was a range read, so no other kind of response is expected.
        _ => RangeResponse::default(),
    });
    ranges.collect()
}

/// Returns the pairs of the `keys` that exist, reading as many keys per transaction as the store
/// allows.
pub fn get_given_keys_in_batches(kv: &dyn Kv, keys: &[Vec<u8>]) -> Result<Vec<KeyValue>> {
    let mut pairs = Vec::new();
    for batch in keys.chunks(MAX_TXN_OPS) {
        let (_, responses) =
            read_ranges_atomically(kv, batch.iter().cloned().map(RangeRequest::for_key))?;
        pairs.extend(responses.into_iter().flat_map(|range| range.kvs));
    }
    Ok(pairs)
}

/// Returns whether `range` covers `key`. The range may be a request for a single key, in which case
/// its `range_end` is empty.
fn range_contains_key(range: &RangeRequest, key: &[u8]) -> bool {
    key == range.key || (&*range.key..&*range.range_end).contains(&key)
}

pub fn belongs_in_local_copy(host: &str, key: &[u8], value: &[u8]) -> bool {
    let is_in_copied_range =
        key_ranges_of_local_copy(host).iter().any(|range| range_contains_key(range, key));
    is_in_copied_range || (is_address_key(key) && is_address_held_on_host(host, key, value))
}

fn is_address_key(key: &[u8]) -> bool {
    keys::parse_network_and_ip(key).is_some()
}

/// Returns whether an address is used by an attachment or a link of `host`, or reserved by one of
/// its engines.
fn is_address_held_on_host(host: &str, key: &[u8], value: &[u8]) -> bool {
    decode::<AddressRecord>(key, value).is_ok_and(|record| record.has_owner_on_host(host))
}

/// Returns whether the address has a reservation note of one of the container engines of `host`.
pub fn is_reserved_by_host(host: &str, record: &AddressRecord) -> bool {
    record
        .note
        .as_ref()
        .is_some_and(|note| note.starts_with(&reservation_comment_prefix_for_host(host)))
}

/// The changes that bring a host's local copy up to date with the shared store, as far as they can
/// be found without a full read by [`read_records_for_local_copy`].
pub struct LocalCopyDelta {
    /// The shared store's revision at the time of the read.
    pub revision: Revision,
    /// The new value of each changed key. `None` if the key is to be deleted.
    pub pairs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The shared store's key count for each of `key_ranges_of_local_copy`, which
    /// `find_key_count_mismatches` compares with the copy's.
    range_counts: Vec<RangeKeyCount>,
}

struct RangeKeyCount {
    range: RangeRequest,
    count: i64,
}

impl LocalCopyDelta {
    /// Reads the changes in the shared store since the copy's revision `since`.
    ///
    /// A query by revision does not reveal deleted keys, and cannot separate this host's addresses
    /// from those of other hosts. The caller therefore passes in `touched` the keys that may have
    /// been deleted and the address keys that may have changed, and each is read individually.
    /// Returns `None` if a full read with [`read_records_for_local_copy`] is needed.
    pub fn read(
        shared: &dyn Kv,
        copy: &dyn Kv,
        host: &str,
        since: Revision,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<Self>> {
        // Split the touched keys by whether the copy has them. Those that it has may have been
        // deleted from the store, and addresses that it lacks may be new.
        let new_address_keys = find_address_keys_missing_from(copy, touched);
        let touched_in_copy = read_keys_from_local_copy(copy, touched);
        let Some(shared_changes) = SharedChanges::read(shared, host, since, &touched_in_copy)?
        else {
            return Ok(None);
        };

        let mut old_pairs =
            read_keys_from_local_copy(copy, shared_changes.pairs.iter().map(|pair| &pair.key));
        old_pairs.extend(touched_in_copy);

        // An address may have changed if a changed record owns it, before or after the change.
        let mut address_keys = new_address_keys;
        address_keys.extend(address_keys_owned_by_records(&old_pairs));
        address_keys.extend(address_keys_owned_by_records(&shared_changes.pairs));
        let address_keys = Vec::from_iter(address_keys);
        let current_pairs =
            with_own_address_records_from_store(shared, host, shared_changes.pairs, &address_keys)?;

        // A store that is older than the local copy was restored from a backup.
        if shared_changes.revision < since {
            return Ok(None);
        }

        // Mark all affected keys as deleted, and then fill in the values of those that still exist.
        let affected_keys = old_pairs.into_iter().map(|pair| pair.key).chain(address_keys);
        let mut pairs: BTreeMap<_, _> = affected_keys.map(|key| (key, None)).collect();
        pairs.extend(current_pairs.into_iter().map(|pair| (pair.key, Some(pair.value))));
        Ok(Some(Self {
            revision: shared_changes.revision,
            pairs,
            range_counts: shared_changes.range_counts,
        }))
    }

    /// Returns the ranges in which, after this update, the copy will still have a different number
    /// of keys than the shared store.
    ///
    /// The counts differ when another process has deleted keys. `growth` has 1 for each key that
    /// the update adds, and -1 for each key that it deletes.
    pub fn find_key_count_mismatches(
        &self,
        copy: &dyn Kv,
        growth: &[(&[u8], i64)],
    ) -> Result<Vec<RangeRequest>> {
        let mut ranges = Vec::new();
        for RangeKeyCount { range, count: shared_count } in &self.range_counts {
            let request = RangeRequest { count_only: true, ..range.clone() };
            let range_growth: i64 = growth
                .iter()
                .filter(|(key, _)| range_contains_key(range, key))
                .map(|(_, delta)| delta)
                .sum();
            if copy.range(&request)?.count + range_growth != *shared_count {
                ranges.push(range.clone());
            }
        }
        Ok(ranges)
    }
}

/// What one transaction on the shared store reveals about the changes since a revision.
struct SharedChanges {
    revision: Revision,
    /// The current pairs of the keys that were written, and of the individually requested keys that
    /// still exist.
    pairs: Vec<KeyValue>,
    range_counts: Vec<RangeKeyCount>,
}

impl SharedChanges {
    /// Reads the keys in the host's ranges that were written after `since`, and the keys of
    /// `touched_pairs`. Returns `None` if those reads do not fit into one transaction.
    fn read(
        shared: &dyn Kv,
        host: &str,
        since: Revision,
        touched_pairs: &[KeyValue],
    ) -> Result<Option<Self>> {
        let ranges = key_ranges_of_local_copy(host);
        let modified_requests =
            ranges.iter().map(|range| with_modified_after_filter(range.clone(), since));
        let touched_requests =
            touched_pairs.iter().map(|pair| RangeRequest::for_key(pair.key.clone()));
        let requests: Vec<_> = modified_requests.chain(touched_requests).collect();
        if requests.len() > MAX_TXN_OPS {
            return Ok(None);
        }

        let (revision, responses) = read_ranges_atomically(shared, requests)?;
        // The responses for `ranges` come first, and `zip` leaves out those for the touched keys.
        let range_counts = ranges
            .into_iter()
            .zip(&responses)
            .map(|(range, response)| RangeKeyCount { range, count: response.count })
            .collect();
        let pairs = responses.into_iter().flat_map(|range| range.kvs).collect();
        Ok(Some(Self { revision, pairs, range_counts }))
    }
}

/// Returns the pairs that the copy has under `wanted_keys`. A key that cannot be read counts as
/// missing.
fn read_keys_from_local_copy<'k>(
    copy: &dyn Kv,
    wanted_keys: impl IntoIterator<Item = &'k Vec<u8>>,
) -> Vec<KeyValue> {
    wanted_keys.into_iter().filter_map(|key| copy.get(key).ok().flatten()).collect()
}

fn find_address_keys_missing_from(copy: &dyn Kv, touched: &BTreeSet<Vec<u8>>) -> BTreeSet<Vec<u8>> {
    touched
        .iter()
        .filter(|key| is_address_key(key) && !matches!(copy.get(key), Ok(Some(_))))
        .cloned()
        .collect()
}

/// Returns the changed `pairs` plus the store's current records at `address_keys`. Addresses that
/// do not belong in the copy are left out.
fn with_own_address_records_from_store(
    shared: &dyn Kv,
    host: &str,
    mut pairs: Vec<KeyValue>,
    address_keys: &[Vec<u8>],
) -> Result<Vec<KeyValue>> {
    let owned_by_changed_records = address_keys_owned_by_records(&pairs);
    pairs.extend(get_given_keys_in_batches(shared, address_keys)?);

    // An address stays in the copy if a changed record uses it. It also stays if the store names an
    // owner on this host, because another attachment here may have taken over a released address.
    pairs.retain(|pair| {
        !is_address_key(&pair.key)
            || owned_by_changed_records.contains(&pair.key)
            || is_address_held_on_host(host, &pair.key, &pair.value)
    });
    Ok(pairs)
}

/// Returns the keys in `ranges` that exist in only one of the copy and the shared store.
pub fn find_keys_only_in_copy_or_only_in_store(
    shared: &dyn Kv,
    copy: &dyn Kv,
    ranges: Vec<RangeRequest>,
) -> Result<BTreeSet<Vec<u8>>> {
    let key_set = |response: RangeResponse| {
        BTreeSet::from_iter(response.kvs.into_iter().map(|pair| pair.key))
    };
    let mut unsynced = BTreeSet::new();
    for mut range in ranges {
        range.keys_only = true;
        let copied_keys = key_set(copy.range(&range)?);
        let shared_keys = key_set(shared.range(&range)?);
        unsynced.extend(copied_keys.symmetric_difference(&shared_keys).cloned());
    }
    Ok(unsynced)
}

/// Returns the keys of the addresses that the attachment, bridge, port and tunnel records in
/// `pairs` own.
fn address_keys_owned_by_records(pairs: &[KeyValue]) -> BTreeSet<Vec<u8>> {
    let attachment_keys = pairs
        .iter()
        .filter(|pair| keys::parse_attachment_id(&pair.key).is_some())
        .filter_map(|pair| decode::<AttachmentRecord>(&pair.key, &pair.value).ok())
        .flat_map(|record| attachment_address_keys(&record));
    let host_link_keys = pairs
        .iter()
        .flat_map(host_address::ips_in_bridge_port_or_tunnel_record)
        .map(|address| address.key());

    attachment_keys.chain(host_link_keys).collect()
}

/// Returns the key of the record that `key` belongs to.
///
/// An attachment or a host's link changes together with its addresses, and an attachment also with
/// its entry in the index of a link's users. Those keys therefore map to the owner's key. Any other
/// key maps to itself.
pub fn owning_attachment_or_link_key(key: &[u8], value: &[u8]) -> Vec<u8> {
    let address_record = decode::<AddressRecord>(key, value).ok();
    if let Some(address_record) = &address_record
        && let Some(link) = &address_record.host_link
    {
        return link.record_key();
    }

    let owner_in_key =
        keys::parse_attachment_id(key).or_else(|| keys::parse_attachment_from_link_user_key(key));
    let owner_in_value = address_record.and_then(|record| record.owner);
    match owner_in_key.or(owner_in_value) {
        Some(owner) => keys::attachment_key(&owner),
        None => key.to_vec(),
    }
}
