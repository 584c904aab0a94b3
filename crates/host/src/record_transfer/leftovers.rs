//! Works out what was deleted on either side while a host was away from a store, so that its return
//! brings nothing back. A deletion counts unless the other side has changed the record, or uses it.

use std::collections::{BTreeMap, BTreeSet};

use super::departure::{
    Absence, Departure, FormerStoresFile, HostInStore, hash_record_without_store_specific_fields,
};
use super::import::ImportUndoLog;
use super::in_use::{self, KeySet};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::{host, keys};
use netpipe_spec::{escape_and_truncate, join_with_commas};
use netpipe_store::{KeyValue, Kv, RangeRequest, Revision};

/// The signs that the host has left a store earlier. Without either, its records there are still
/// valid, for example after it has lost its settings.
#[derive(Clone)]
pub struct EvidenceOfLeavingStoreEarlier {
    store: HostInStore,
    /// Missing if the store was down, or the move was killed.
    pub marker: Option<KeyValue>,
    /// Missing if `departures.json` is lost, or younger than the move.
    remembered: Option<Departure>,
    /// Whether the store is known to have lost nothing from before the departure. Only then does a
    /// missing record prove a deletion.
    is_store_intact: bool,
}

/// What was deleted on one side during the host's absence, and is still on the other.
#[derive(Default)]
pub struct Leftovers {
    /// The records to delete in the store. The marker is first, so that an undo writes it last.
    pub outdated: Vec<KeyValue>,
    /// The keys of the host's records that are not to be imported.
    pub deleted_in_store: BTreeSet<Vec<u8>>,
    /// Descriptions of what the host has deleted, but other hosts use or have changed.
    kept: Vec<String>,
    /// The store's revision when its addresses were read.
    revision: Revision,
}

impl Leftovers {
    pub fn delete_outdated(&self, kv: &dyn Kv, log: &mut ImportUndoLog) -> Result<()> {
        for pair in &self.outdated {
            log.delete_key_unless_changed_or_newly_used(kv, pair, self.revision)?;
        }
        Ok(())
    }

    /// Tells the user of the deletions that do not count, and of those among the host's records,
    /// `brought`, that are not imported.
    pub fn print_warnings(&self, ctx: &Context, brought: &KeyValueMap) {
        if !self.kept.is_empty() {
            ctx.warn(format!(
                "the new store keeps these, because its other hosts may need them: {}; remove \
                 unwanted ones with `netpipe network del` and `netpipe ip release`",
                join_with_commas(&self.kept)
            ));
        }

        let deleted = brought.iter().filter(|(key, _)| self.deleted_in_store.contains(*key));
        let deleted =
            Vec::from_iter(deleted.filter_map(|(key, value)| in_use::describe_record(key, value)));
        if !deleted.is_empty() {
            ctx.warn(format!(
                "these are left out, because they were deleted in the new store while this host \
                 was away: {}",
                join_with_commas(&deleted)
            ));
        }
    }
}

/// A store's addresses and services, followed by its networks.
pub(crate) struct HostIndependentRecords {
    pub pairs: Vec<KeyValue>,
    pub revision: Revision,
}

impl HostIndependentRecords {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let addresses = kv.range(&RangeRequest::for_prefix(keys::all_addresses_prefix()))?;
        let mut pairs = addresses.kvs;
        pairs.extend(kv.get_prefix(&keys::networks_prefix())?);
        Ok(Self { pairs, revision: addresses.revision })
    }

    pub fn to_map(&self) -> KeyValueMap {
        pairs_to_map(&self.pairs)
    }

    pub fn into_keys(self) -> BTreeSet<Vec<u8>> {
        self.pairs.into_iter().map(|pair| pair.key).collect()
    }
}

fn pairs_to_map<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>) -> KeyValueMap {
    let pairs = pairs.into_iter();
    pairs.map(|pair| (pair.key.clone(), pair.value.clone())).collect()
}

impl EvidenceOfLeavingStoreEarlier {
    /// Looks for a departure from `store`, whose contents are `kv`. Unless `may_have_other_urls`, an
    /// unmarked store is recognised only by a URL.
    pub fn find(
        ctx: &Context,
        store: &HostInStore,
        kv: &dyn Kv,
        may_have_other_urls: bool,
    ) -> Result<Option<Self>> {
        // A marker counts only if it holds this host's own store ID.
        let store_id = ctx.store_id()?.to_string();
        let marker = kv.get(&keys::host_moved_to_other_store_key(store.host()))?;
        let marker = marker.filter(|pair| pair.value == store_id.as_bytes());

        let departures = FormerStoresFile::read(&ctx.state_dir)?;
        let mut remembered = departures.find_departure_by_store_url(store);
        if remembered.is_none() && (marker.is_some() || may_have_other_urls) {
            let mut stored = read_host_records(kv, store.host())?;
            // Unrelated stores may have equal networks, so those alone prove no departure.
            if marker.is_some() {
                stored.extend(kv.get_prefix(&keys::networks_prefix())?);
            }
            remembered = departures.find_departure_by_matching_records(store, &stored);
        }

        if marker.is_none() && remembered.is_none() {
            return Ok(None);
        }

        // `host del` removes the note of the last write, but leaves the marker. A restored store
        // may have the marker of an earlier departure.
        let last_write = kv.get(&keys::host_last_write_key(store.host()))?;
        let traces = last_write.iter().chain(&marker);
        let stored_revision = traces.map(|pair| pair.mod_revision).max();
        let known_revision = remembered.and_then(|departure| departure.last_write);
        // A later write lifts a restored store past the known revision, but brings no marker back.
        let has_lost_marker = remembered
            .and_then(|departure| departure.marker_revision)
            .is_some_and(|known| marker.as_ref().map(|pair| pair.mod_revision) != Some(known));

        let mut remembered = remembered.cloned();
        // A store without any trace of the host's writes may be another one at the same URL.
        if let (Some(departure), Some(_), None) = (&mut remembered, known_revision, stored_revision)
        {
            departure.clear_remembered_record_hashes();
        }
        Ok(Some(Self {
            store: store.clone(),
            marker,
            remembered,
            is_store_intact: !has_lost_marker
                && known_revision.is_some()
                && stored_revision >= known_revision,
        }))
    }

    pub fn update_absences(
        &mut self,
        find_absence: impl Fn(&[u8], Option<Absence>) -> Option<Absence>,
    ) {
        if let Some(departure) = &mut self.remembered {
            departure.update_absences(find_absence);
        }
    }

    /// Saves in `departures` whether the store is intact, before the host's own writes hide a loss.
    pub fn remember_whether_store_is_intact(&self, departures: &mut FormerStoresFile) {
        let Some(departure) = &self.remembered else {
            return;
        };
        let mut departure = departure.clone();
        departure.marker_revision = None;
        if !self.is_store_intact {
            departure.last_write = None;
        }
        departures.replace(&self.store, departure);
    }

    /// Compares `kv` with the records `brought` by the returning host.
    pub fn compare_store_with_returning_host_records(
        &self,
        kv: &dyn Kv,
        brought: &KeyValueMap,
    ) -> Result<Leftovers> {
        self.compare_store_records_older_than_import(kv, brought, Revision::MAX)
    }

    /// Like `compare_store_with_returning_host_records`, but ignores the networks, addresses and services that the store has got
    /// since `import_revision`.
    fn compare_store_records_older_than_import(
        &self,
        kv: &dyn Kv,
        brought: &KeyValueMap,
        import_revision: Revision,
    ) -> Result<Leftovers> {
        let host = self.store.host();
        let HostIndependentRecords { pairs: mut common, revision } =
            HostIndependentRecords::read(kv)?;
        common.retain(|pair| {
            pair.create_revision < import_revision || !brought.contains_key(&pair.key)
        });
        let deleted_in_store = self.list_keys_other_hosts_deleted_meanwhile(&common, brought);

        // An embedded store had no other user, so all of its addresses and networks are outdated.
        let mut outdated = read_host_records(kv, host)?;
        outdated.extend(common.extract_if(.., |pair| {
            !self.store.is_shared() || in_use::belongs_only_to_host(&pair.key, &pair.value, host)
        }));
        // Whatever was written after the host left is not a leftover.
        outdated.retain(|pair| pair.mod_revision < self.revision());

        if self.store.is_shared() {
            let mut users = read_records_using_networks_or_services(kv)?;
            for pair in &outdated {
                users.remove(&pair.key);
            }
            let deleted = self.list_keys_this_host_deleted_meanwhile(
                &common,
                &users,
                brought,
                has_other_hosts(kv, host)?,
            );
            outdated.extend(common.extract_if(.., |pair| deleted.contains(&pair.key)));
        }

        Ok(Leftovers {
            outdated: self.marker.iter().cloned().chain(outdated).collect(),
            deleted_in_store,
            kept: self.describe_kept_records(&common, brought),
            revision,
        })
    }

    /// Deletes the leftovers in a store that has imported `brought` already, after `revision`. The
    /// marker stays until `forget`.
    pub fn delete_leftovers_after_import(
        &self,
        kv: &dyn Kv,
        brought: &KeyValueMap,
        revision: Revision,
    ) -> Result<Leftovers> {
        let mut leftovers = self.compare_store_records_older_than_import(kv, brought, revision)?;
        leftovers.outdated.retain(|pair| {
            let is_marker = Some(pair) == self.marker.as_ref();
            pair.mod_revision < revision && !brought.contains_key(&pair.key) && !is_marker
        });
        // Addresses sort before networks.
        for key in &leftovers.deleted_in_store {
            leftovers.outdated.extend(kv.get(key)?);
        }
        leftovers.delete_outdated(kv, &mut ImportUndoLog::default())?;
        Ok(leftovers)
    }

    /// Removes both signs, because the host uses the store again.
    pub fn forget(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        if let Some(marker) = &self.marker {
            kv.delete(&marker.key)?;
        }
        let mut departures = FormerStoresFile::read(&ctx.state_dir)?;
        self.remember_whether_store_is_intact(&mut departures);
        departures.remove(&self.store);
        departures.write()
    }

    /// Returns the store's revision at the departure, or the highest one if that is unknown.
    fn revision(&self) -> Revision {
        // Beside an unmarked departure, a marker is that of an earlier one.
        let is_marked = self.remembered.as_ref().is_none_or(|departure| departure.is_marked);
        let marker = self.marker.as_ref().filter(|_| is_marked);
        marker.map_or(Revision::MAX, |marker| marker.mod_revision)
    }

    /// Lists what the host brings unchanged and does not use, and the store's hosts have deleted.
    fn list_keys_other_hosts_deleted_meanwhile(
        &self,
        stored: &[KeyValue],
        brought: &KeyValueMap,
    ) -> KeySet {
        let Some(departure) = &self.remembered else {
            return KeySet::new();
        };
        if !self.is_store_intact || !self.store.is_shared() {
            return KeySet::new();
        }

        let stored_keys = BTreeSet::from_iter(stored.iter().map(|pair| &pair.key));
        let mut deleted = KeySet::new();
        for (key, value) in brought {
            if in_use::is_host_independent_record_key(key)
                && !stored_keys.contains(key)
                && !in_use::has_owner(key, value)
                && departure.is_record_unchanged_since_departure(key, value)
            {
                deleted.insert(key.clone());
            }
        }
        in_use::exclude_used_records_from_deletion(&mut deleted, brought, brought);
        deleted
    }

    /// Lists the `stored` records that the host has deleted or redefined, and no other host needs.
    fn list_keys_this_host_deleted_meanwhile(
        &self,
        stored: &[KeyValue],
        users: &KeyValueMap,
        brought: &KeyValueMap,
        has_other_hosts: bool,
    ) -> KeySet {
        let Some(departure) = &self.remembered else {
            return KeySet::new();
        };

        let mut deleted = KeySet::new();
        let mut relevant = KeyValueMap::new();
        for pair in stored {
            let KeyValue { key, value, .. } = pair;
            let is_idle = pair.mod_revision < self.revision() && !in_use::has_owner(key, value);
            let is_deleted = if has_other_hosts {
                host_deleted_record_unchanged_in_store(departure, pair, brought)
            } else {
                host_deleted_or_changed_taken_record(departure, pair, brought)
            };

            // The host's own reservations must not keep it from redefining their network.
            let is_own = brought.contains_key(key) || (is_idle && !has_other_hosts);
            let is_address = keys::parse_network_and_ip(key).is_some();
            if is_idle && is_deleted {
                deleted.insert(key.clone());
            } else if is_own && is_address && !in_use::has_owner(key, value) {
                continue;
            }
            relevant.insert(key.clone(), value.clone());
        }
        in_use::exclude_used_records_from_deletion(&mut deleted, &relevant, users);
        deleted
    }

    /// Describes the `staying` records that the host has deleted, with the hosts that use them.
    fn describe_kept_records(&self, staying: &[KeyValue], brought: &KeyValueMap) -> Vec<String> {
        let was_deleted = |pair: &&KeyValue| {
            let was_taken_along = match &self.remembered {
                Some(departure) => {
                    departure.has_key(&pair.key)
                        && !departure.was_record_left_in_former_store(&pair.key)
                }
                None => pair.create_revision < self.revision(),
            };
            was_taken_along && !brought.contains_key(&pair.key)
        };

        let mut owners = BTreeMap::<_, BTreeSet<String>>::new();
        for KeyValue { key, value, .. } in staying {
            if let Some(address) = in_use::decode_address(key, value)
                && let Some(host) = address.owner_host()
                && let Some(network) = in_use::find_network_of_address(key, value)
            {
                owners.entry(network).or_default().insert(escape_and_truncate(host));
            }
        }

        let describe = |pair: &KeyValue| {
            let description = in_use::describe_record(&pair.key, &pair.value)?;
            Some(match owners.get(&pair.key) {
                Some(hosts) => format!("{description} (used by {})", join_with_commas(hosts)),
                None => description,
            })
        };
        staying.iter().filter(was_deleted).filter_map(describe).collect()
    }
}

/// Returns whether the host has deleted or redefined a record that is still as the host left it.
fn host_deleted_record_unchanged_in_store(
    departure: &Departure,
    pair: &KeyValue,
    brought: &KeyValueMap,
) -> bool {
    let KeyValue { key, value, .. } = pair;
    let is_deleted = match brought.get(key) {
        Some(own_value) => {
            hash_record_without_store_specific_fields(key, own_value)
                != hash_record_without_store_specific_fields(key, value)
        }
        None => !departure.was_record_left_in_former_store(key),
    };
    is_deleted && departure.has_record(pair)
}

/// Returns whether the host took `pair` along and no longer has it so. A reservation that stayed
/// behind during an outage goes with its network.
fn host_deleted_or_changed_taken_record(
    departure: &Departure,
    pair: &KeyValue,
    brought: &KeyValueMap,
) -> bool {
    if departure.has_key(&pair.key) {
        return brought.get(&pair.key) != Some(&pair.value);
    }
    in_use::find_network_of_address(&pair.key, &pair.value)
        .is_some_and(|network| departure.has_key(&network) && !brought.contains_key(&network))
}

/// Marks the records of the host of `ctx` in `kv` as outdated. Returns the marker's revision.
pub fn put_departure_marker(ctx: &Context, kv: &dyn Kv) -> Result<Revision> {
    let key = keys::host_moved_to_other_store_key(&ctx.host);
    Ok(kv.put(&key, ctx.store_id()?.to_string().as_bytes())?)
}

pub fn read_host_records(kv: &dyn Kv, host: &str) -> Result<Vec<KeyValue>> {
    let mut pairs = Vec::new();
    for prefix in keys::host_record_prefixes(host) {
        pairs.extend(kv.get_prefix(&prefix)?);
    }
    Ok(pairs)
}

/// Reads the records by which any host may use a network or a service.
pub(super) fn read_records_using_networks_or_services(kv: &dyn Kv) -> Result<KeyValueMap> {
    let mut records = KeyValueMap::new();
    for prefix in in_use::list_key_prefixes_of_network_users() {
        records.extend(pairs_to_map(&kv.get_prefix(&prefix)?));
    }
    Ok(records)
}

/// Returns whether the store knows another host than `host` that has not moved away.
fn has_other_hosts(kv: &dyn Kv, host: &str) -> Result<bool> {
    let mut names = host::list_host_names(kv)?;
    for prefix in [
        keys::host_machine_ids_prefix(),
        keys::running_agents_prefix(),
        keys::node_enrolments_prefix(),
        keys::all_hosts_marks_and_queries_prefix(),
    ] {
        for pair in kv.get_prefix(&prefix)? {
            let parsed = keys::parse_host_name_and_its_key_prefix(&prefix, &pair.key);
            names.extend(parsed.map(|(name, _)| name));
        }
    }

    // Marks with `@` are those of managers and other clients.
    names.retain(|name| name != host && !name.starts_with('@'));
    for name in names {
        let marker_key = keys::host_moved_to_other_store_key(&name);
        if kv.get(&marker_key)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}
