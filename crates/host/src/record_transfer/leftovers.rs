//! Finds the outdated records of a host that returns to a store, so that nothing comes back that the
//! host has deleted while it was away.

use std::collections::BTreeSet;

use super::departure::{Departure, DeparturesFile, HostInStore};
use super::import::ImportUndoLog;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::record::{AddressRecord, decode};
use netpipe_registry::{host, keys};
use netpipe_store::{KeyValue, Kv, Revision};

/// The signs that the host has left a store earlier. Without either, its records there are still
/// valid, for example after it has lost its settings.
pub struct EarlierDeparture {
    store: HostInStore,
    /// Missing if the store was down, or the move was killed.
    pub marker: Option<KeyValue>,
    /// Missing if an earlier release has moved the host.
    remembered: Option<Departure>,
}

/// What a store still has from before the host left it.
#[derive(Default)]
pub struct Leftovers {
    /// The records to delete, with the marker last.
    pub outdated: Vec<KeyValue>,
    /// The networks and reservations that the host does not bring, and other hosts may rely on.
    pub kept: Vec<KeyValue>,
}

impl EarlierDeparture {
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

        let departures = DeparturesFile::read(&ctx.state_dir)?;
        let mut remembered = departures.find_by_url(store);
        if remembered.is_none() && (marker.is_some() || may_have_other_urls) {
            let mut stored = read_host_records(kv, store.host())?;
            // Unrelated stores may have equal networks, so those alone prove no departure.
            if marker.is_some() {
                stored.extend(kv.get_prefix(&keys::networks_prefix())?);
            }
            remembered = departures.find_by_records(store, &stored);
        }

        let has_left = marker.is_some() || remembered.is_some();
        Ok(has_left.then(|| Self {
            store: store.clone(),
            marker,
            remembered: remembered.cloned(),
        }))
    }

    /// Sorts the records in `kv` for a host that returns with the records `brought`.
    pub fn read_leftovers(&self, kv: &dyn Kv, brought: &KeyValueMap) -> Result<Leftovers> {
        let host = self.store.host();
        let mut outdated = read_host_records(kv, host)?;
        let mut common = kv.get_prefix(&keys::all_addresses_prefix())?;
        common.extend(kv.get_prefix(&keys::networks_prefix())?);

        // An embedded store had no other user, so all of its addresses and networks are outdated.
        if !self.store.is_shared() {
            outdated.append(&mut common);
        }
        outdated.extend(common.extract_if(.., |pair| belongs_only_to_host(pair, host)));

        if self.remembered.is_some() && !has_other_hosts(kv, host)? {
            let used_networks = self.list_networks_used_by_others(&common, brought);
            outdated.extend(common.extract_if(.., |pair| {
                let is_used =
                    find_network_key(pair).is_some_and(|key| used_networks.contains(&key));
                !is_used && self.is_deleted_or_changed(pair, brought)
            }));
        }

        // Whatever was written after the host left is not a leftover.
        outdated.retain(|pair| pair.mod_revision < self.revision());
        outdated.extend(self.marker.clone());
        common.retain(|pair| {
            let is_older = self.marker.is_some() && pair.create_revision < self.revision();
            (is_older || self.was_taken_along(&pair.key)) && !brought.contains_key(&pair.key)
        });
        Ok(Leftovers {
            outdated,
            kept: common,
        })
    }

    /// Deletes the leftovers in a store that has imported `brought` already, after `revision`. The
    /// marker stays until `forget`.
    pub fn delete_leftovers_after_import(
        &self,
        kv: &dyn Kv,
        brought: &KeyValueMap,
        revision: Revision,
    ) -> Result<()> {
        for pair in self.read_leftovers(kv, brought)?.outdated {
            let is_marker = Some(&pair) == self.marker.as_ref();
            if pair.mod_revision < revision && !brought.contains_key(&pair.key) && !is_marker {
                ImportUndoLog::default().delete_key(kv, &pair)?;
            }
        }
        Ok(())
    }

    /// Removes both signs, because the host uses the store again.
    pub fn forget(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        if let Some(marker) = &self.marker {
            kv.delete(&marker.key)?;
        }
        let mut departures = DeparturesFile::read(&ctx.state_dir)?;
        departures.remove(&self.store);
        departures.write()
    }

    /// Returns the store's revision at the departure, or the highest one if that is unknown.
    fn revision(&self) -> Revision {
        // Beside an unmarked departure, a marker is that of an earlier one.
        let is_marked = self
            .remembered
            .as_ref()
            .is_none_or(|departure| departure.is_marked);
        let marker = self.marker.as_ref().filter(|_| is_marked);
        marker.map_or(Revision::MAX, |marker| marker.mod_revision)
    }

    fn was_taken_along(&self, key: &[u8]) -> bool {
        self.remembered
            .as_ref()
            .is_some_and(|departure| departure.has_key(key))
    }

    /// Returns whether the host took `pair` along and no longer has it so. A reservation that stayed
    /// behind during an outage goes with its network.
    fn is_deleted_or_changed(&self, pair: &KeyValue, brought: &KeyValueMap) -> bool {
        if self.was_taken_along(&pair.key) {
            return brought.get(&pair.key) != Some(&pair.value);
        }
        find_network_key(pair).is_some_and(|network| {
            self.was_taken_along(&network) && !brought.contains_key(&network)
        })
    }

    /// Lists the keys of the networks that have an address of a former host, or a later change.
    fn list_networks_used_by_others(
        &self,
        common: &[KeyValue],
        brought: &KeyValueMap,
    ) -> BTreeSet<Vec<u8>> {
        let is_others = |pair: &&KeyValue| {
            let has_owner =
                decode_address(pair).is_some_and(|address| address.owner_host().is_some());
            has_owner || (pair.mod_revision >= self.revision() && !brought.contains_key(&pair.key))
        };
        common
            .iter()
            .filter(is_others)
            .filter_map(find_network_key)
            .collect()
    }
}

/// Marks the records of the host of `ctx` in `kv` as outdated.
pub fn put_departure_marker(ctx: &Context, kv: &dyn Kv) -> Result<()> {
    let key = keys::host_moved_to_other_store_key(&ctx.host);
    kv.put(&key, ctx.store_id()?.to_string().as_bytes())?;
    Ok(())
}

/// Reads the records below the prefixes of `host`.
pub fn read_host_records(kv: &dyn Kv, host: &str) -> Result<Vec<KeyValue>> {
    let mut pairs = Vec::new();
    for prefix in keys::host_record_prefixes(host) {
        pairs.extend(kv.get_prefix(&prefix)?);
    }
    Ok(pairs)
}

fn decode_address(pair: &KeyValue) -> Option<AddressRecord> {
    let is_address = pair.key.starts_with(&keys::all_addresses_prefix());
    is_address.then(|| decode(&pair.key, &pair.value).ok())?
}

/// Returns whether `pair` is the host's drain, or one of its addresses without a second owner.
fn belongs_only_to_host(pair: &KeyValue, host: &str) -> bool {
    pair.key == keys::drained_host_key(host)
        || decode_address(pair)
            .is_some_and(|address| address.owner_host() == Some(host) && address.rival.is_none())
}

/// Returns the key of the network that `pair` is, or is an address in.
fn find_network_key(pair: &KeyValue) -> Option<Vec<u8>> {
    let of_address = || keys::parse_network_and_ip(&pair.key).map(|(network, _)| network);
    let name = keys::parse_network_name(&pair.key).or_else(of_address)?;
    Some(keys::network_key(&name))
}

/// Returns whether the store knows another host than `host` that has not moved away.
fn has_other_hosts(kv: &dyn Kv, host: &str) -> Result<bool> {
    let mut names = host::list_host_names(kv)?;
    for prefix in [
        keys::host_machine_ids_prefix(),
        keys::running_agents_prefix(),
        keys::node_enrolments_prefix(),
    ] {
        for pair in kv.get_prefix(&prefix)? {
            let parsed = keys::parse_host_name_and_prefix(&prefix, &pair.key);
            names.extend(parsed.map(|(name, _)| name));
        }
    }

    names.remove(host);
    for name in names {
        let marker_key = keys::host_moved_to_other_store_key(&name);
        if kv.get(&marker_key)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}
