//! The part of a shared store that a host needs to restore its own links.

use std::collections::{BTreeMap, BTreeSet};

use crate::cache::reservation_comment_prefix_for_host;
use crate::record::{AddressRecord, AttachmentRecord, decode};
use crate::release::attachment_address_keys;
use crate::{host_address, keys};
use netpipe_base::Result;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{KeyValue, Kv, Op, OpResponse, RangeRequest, RangeResponse, Revision, Txn};

/// The values of keys.
pub type KeyValueMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// A local copy of a host's part of a shared store.
pub trait LocalCopyReader {
    /// Its attachments, which have all changes up to the revision; `None` if it cannot be used.
    fn attachments(&self) -> Option<(Revision, Vec<KeyValue>)>;
}

/// The ranges of a host's records, of all networks and services, of the host's own entry, and of the last restore.
fn host_key_ranges(host: &str) -> Vec<RangeRequest> {
    let shared = [
        keys::networks_prefix(),
        keys::services_ports_and_drains_prefix(),
    ];
    let prefixes = keys::host_record_prefixes(host).into_iter().chain(shared);
    let ranges = prefixes.map(RangeRequest::for_prefix);
    let single =
        [keys::host_machine_id_key(host), keys::last_restore_key()].map(RangeRequest::for_key);
    ranges.chain(single).collect()
}

/// The same request for the keys that were written after a revision. It still counts all keys.
pub(super) fn with_modified_after_filter(
    request: RangeRequest,
    revision: Revision,
) -> RangeRequest {
    RangeRequest {
        min_mod_revision: revision + 1,
        ..request
    }
}

/// Makes up to [`MAX_TXN_OPS`] reads at one revision, which it returns too.
pub(super) fn read_ranges_atomically(
    kv: &dyn Kv,
    requests: impl IntoIterator<Item = RangeRequest>,
) -> Result<(Revision, Vec<RangeResponse>)> {
    let answer = kv.txn(&Txn::unconditional(requests.into_iter().map(Op::Range)))?;
    let ranges = answer.responses.into_iter().map(|response| match response {
        OpResponse::Range(range) => range,
        _ => RangeResponse::default(),
    });
    Ok((answer.revision, ranges.collect()))
}

/// Those of the keys that exist.
pub fn get_given_keys_in_batches(kv: &dyn Kv, keys: &[Vec<u8>]) -> Result<Vec<KeyValue>> {
    let mut pairs = Vec::new();
    for keys in keys.chunks(MAX_TXN_OPS) {
        let (_, found) =
            read_ranges_atomically(kv, keys.iter().cloned().map(RangeRequest::for_key))?;
        pairs.extend(found.into_iter().flat_map(|range| range.kvs));
    }
    Ok(pairs)
}

/// The records of a host with its addresses, all networks and services, and the revision that they are of. No
/// record leads to the addresses that its engines have reserved: they are looked for among `others`.
pub fn read_records_for_local_copy(
    kv: &dyn Kv,
    host: &str,
    others: &BTreeSet<Vec<u8>>,
) -> Result<(Revision, KeyValueMap)> {
    let (revision, found) = read_ranges_atomically(kv, host_key_ranges(host))?;
    let mut pairs: Vec<_> = found.into_iter().flat_map(|range| range.kvs).collect();
    // An address space has the addresses of all hosts, which may be very many.
    let held = collect_address_keys(&pairs);
    let reserved = read_address_records_held_on_host(kv, host, &(others - &held))?;
    pairs.extend(get_given_keys_in_batches(kv, &Vec::from_iter(held))?);
    let pairs = pairs.into_iter().map(|pair| (pair.key, pair.value));
    Ok((revision, pairs.chain(reserved).collect()))
}

/// Those of the keys that are addresses of a host.
pub fn read_address_records_held_on_host(
    kv: &dyn Kv,
    host: &str,
    all: &BTreeSet<Vec<u8>>,
) -> Result<KeyValueMap> {
    let addresses: Vec<_> = all
        .iter()
        .filter(|key| is_address_key(key))
        .cloned()
        .collect();
    let found = get_given_keys_in_batches(kv, &addresses)?.into_iter();
    let own = found.filter(|pair| is_address_held_on_host(host, &pair.key, &pair.value));
    Ok(own.map(|pair| (pair.key, pair.value)).collect())
}

fn range_contains_key(range: &RangeRequest, key: &[u8]) -> bool {
    key == range.key || (&*range.key..&*range.range_end).contains(&key)
}

/// Whether a record is in a host's part of the store.
pub fn belongs_in_local_copy(host: &str, key: &[u8], value: &[u8]) -> bool {
    host_key_ranges(host)
        .iter()
        .any(|it| range_contains_key(it, key))
        || is_address_key(key) && is_address_held_on_host(host, key, value)
}

fn is_address_key(key: &[u8]) -> bool {
    keys::parse_network_and_ip(key).is_some()
}

/// Whether an attachment or a link of this host has an address, or one of its engines has reserved it.
fn is_address_held_on_host(host: &str, key: &[u8], value: &[u8]) -> bool {
    let held = decode::<AddressRecord>(key, value);
    held.is_ok_and(|held| held.has_owner_on_host(host))
}

pub fn is_reserved_by_host(host: &str, held: &AddressRecord) -> bool {
    held.note
        .as_ref()
        .is_some_and(|note| note.starts_with(&reservation_comment_prefix_for_host(host)))
}

/// What [`read_records_for_local_copy`] would give differently from a copy, as far as that can be found cheaply.
pub struct LocalCopyDelta {
    pub revision: Revision,
    /// The new value of each key; `None` if it goes.
    pub pairs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The number of keys in each range of the shared store.
    counts: Vec<(RangeRequest, i64)>,
}

impl LocalCopyDelta {
    /// Reads what was written after the revision `since` of a copy. A revision shows no deletion, and
    /// a host's addresses lie among those of all others: `touched` are the keys to look at for these.
    /// `None` if only [`read_records_for_local_copy`] can bring the copy up to date.
    pub fn read(
        shared: &dyn Kv,
        copy: &dyn Kv,
        host: &str,
        since: Revision,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<Self>> {
        let in_copy = |key: &Vec<u8>| copy.get(key).ok().flatten();
        let is_new = |key: &&Vec<u8>| is_address_key(key) && in_copy(key).is_none();
        let new: BTreeSet<_> = touched.iter().filter(is_new).cloned().collect();
        let touched: Vec<_> = touched.iter().filter_map(in_copy).collect();
        let ranges = host_key_ranges(host);
        let newer = ranges
            .iter()
            .map(|range| with_modified_after_filter(range.clone(), since));
        let again = touched
            .iter()
            .map(|pair| RangeRequest::for_key(pair.key.clone()));
        let requests: Vec<_> = newer.chain(again).collect();
        if requests.len() > MAX_TXN_OPS {
            return Ok(None);
        }
        let (revision, found) = read_ranges_atomically(shared, requests)?;
        let counts = found.iter().map(|range| range.count);
        let counts = ranges.into_iter().zip(counts).collect();
        let now: Vec<_> = found.into_iter().flat_map(|range| range.kvs).collect();

        let mut before: Vec<_> = now.iter().filter_map(|pair| in_copy(&pair.key)).collect();
        before.extend(touched);
        let held_before = collect_address_keys(&before);
        let held_now = collect_address_keys(&now);
        let held: Vec<_> = (&(&held_before | &held_now) | &new).into_iter().collect();
        // Another attachment of this host may have taken an address that one has given up.
        let is_own = |pair: &KeyValue| {
            held_now.contains(&pair.key) || is_address_held_on_host(host, &pair.key, &pair.value)
        };
        let mut now: Vec<_> = now
            .into_iter()
            .chain(get_given_keys_in_batches(shared, &held)?)
            .collect();
        now.retain(|pair| !is_address_key(&pair.key) || is_own(pair));

        let old = before.into_iter().map(|pair| pair.key).chain(held);
        let mut pairs: BTreeMap<_, _> = old.map(|key| (key, None)).collect();
        pairs.extend(now.into_iter().map(|pair| (pair.key, Some(pair.value))));
        // An older revision is that of a store from a backup.
        Ok((revision >= since).then_some(Self {
            revision,
            pairs,
            counts,
        }))
    }

    /// The ranges in which a copy will still have other keys than the shared store, because somebody else has deleted
    /// some. `growth` is 1 for each key that this update will add, and -1 for each that it will delete.
    pub fn find_key_count_mismatches(
        &self,
        copy: &dyn Kv,
        growth: &[(&[u8], i64)],
    ) -> Result<Vec<RangeRequest>> {
        let mut ranges = Vec::new();
        for (range, count) in &self.counts {
            let request = RangeRequest {
                count_only: true,
                ..range.clone()
            };
            let growth = growth
                .iter()
                .filter(|(key, _)| range_contains_key(range, key));
            let growth: i64 = growth.map(|(_, by)| by).sum();
            ranges.extend((copy.range(&request)?.count + growth != *count).then(|| range.clone()));
        }
        Ok(ranges)
    }
}

/// The keys of these ranges that only the copy or only the shared store has.
pub fn find_unsynced_keys(
    shared: &dyn Kv,
    copy: &dyn Kv,
    ranges: Vec<RangeRequest>,
) -> Result<BTreeSet<Vec<u8>>> {
    let keys = |all: RangeResponse| BTreeSet::from_iter(all.kvs.into_iter().map(|it| it.key));
    let mut missed = BTreeSet::new();
    for mut range in ranges {
        range.keys_only = true;
        missed.extend(&keys(copy.range(&range)?) ^ &keys(shared.range(&range)?));
    }
    Ok(missed)
}

/// The keys of the addresses that these records hold.
fn collect_address_keys(pairs: &[KeyValue]) -> BTreeSet<Vec<u8>> {
    let attachments = pairs
        .iter()
        .filter(|pair| keys::parse_attachment_id(&pair.key).is_some());
    let records = attachments.map(|pair| decode::<AttachmentRecord>(&pair.key, &pair.value));
    let of_links = pairs
        .iter()
        .flat_map(host_address::ips_in_bridge_port_or_tunnel_record);
    let of_attachments = records
        .flatten()
        .flat_map(|record| attachment_address_keys(&record));
    let all = of_attachments.chain(of_links.map(|one| one.key()));
    all.collect()
}

/// The key of the record that a key belongs to: an attachment changes together with its addresses
/// and with its entries in the indices.
pub fn owning_attachment_or_link_key(key: &[u8], value: &[u8]) -> Vec<u8> {
    if let Ok(AddressRecord {
        holder: Some(link), ..
    }) = decode(key, value)
    {
        return link.record_key();
    }
    let owner = keys::parse_attachment_id(key).or_else(|| keys::parse_link_user(key));
    let owner = owner.or_else(|| decode::<AddressRecord>(key, value).ok()?.owner);
    owner.map_or_else(|| key.to_vec(), |owner| keys::attachment_key(&owner))
}
