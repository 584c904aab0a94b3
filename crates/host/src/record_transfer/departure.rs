//! The host's own memory of the stores in which it has left outdated records.
//!
//! A marker in the former store is not enough. A store that is down gets none, and a marker does
//! not tell which networks and reservations the host took along, and so may have deleted since.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::in_use::is_host_independent_record_key;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::SharedStoreConfig;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{NetworkRecord, encode};
use netpipe_spec::HexBytes32;
use netpipe_store::local::ensure_state_dir;
use netpipe_store::{KeyValue, Revision};

const FILE_NAME: &str = "departures.json";

/// A store, and a host's name in it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInStore {
    host: String,
    /// Empty for the embedded store.
    urls: Vec<String>,
    prefix: String,
}

impl HostInStore {
    /// Names the shared store `remote`, or else the embedded store.
    pub fn new(host: &str, remote: Option<&SharedStoreConfig>) -> Self {
        Self {
            host: host.to_owned(),
            urls: remote.map_or_default(SharedStoreConfig::urls),
            prefix: remote.map_or_default(|remote| remote.prefix.clone()),
        }
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn is_shared(&self) -> bool {
        !self.urls.is_empty()
    }

    fn matches_apart_from_urls(&self, other: &Self) -> bool {
        self.host == other.host
            && self.prefix == other.prefix
            && self.is_shared() == other.is_shared()
    }

    fn matches(&self, other: &Self) -> bool {
        let shares_url = self.urls.iter().any(|url| other.urls.contains(url));
        self.matches_apart_from_urls(other) && (shares_url || !self.is_shared())
    }
}

/// Why the host no longer has a record that it took along.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Absence {
    Deleted,
    /// It stayed in another store, or may have, because that store was down.
    LeftBehind,
}

/// A store whose copies of the host's records are outdated.
#[derive(Clone, Serialize, Deserialize)]
pub struct Departure {
    store: HostInStore,
    /// The keys that the host took along, each with the digest of its definition.
    records: BTreeMap<String, HexBytes32>,
    /// The same for what unfinished moves may have written to the store.
    #[serde(default)]
    arriving: BTreeMap<String, BTreeSet<HexBytes32>>,
    #[serde(default)]
    absent: BTreeMap<String, Absence>,
    /// The revision of the host's last write before it left. A store that lacks this write has lost
    /// records. `None` if it is unknown, or the store has lost it.
    #[serde(default)]
    pub last_write: Option<Revision>,
    /// Whether the store has got a marker for this departure.
    pub is_marked: bool,
    /// The marker's revision, until a return begins. A return deletes the marker, and its undo
    /// writes it anew.
    #[serde(default)]
    pub marker_revision: Option<Revision>,
}

/// Hashes a record without what each store decides for itself: a network's numbers and users.
pub(super) fn hash_record_without_store_specific_fields(key: &[u8], value: &[u8]) -> HexBytes32 {
    let network = NetworkRecord::from_key_value(key, value);
    let spec = network.and_then(|(_, record)| encode(&record.spec).ok());
    HexBytes32::sha256(spec.as_deref().unwrap_or(value))
}

fn key_to_text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

fn hash_records(records: &KeyValueMap) -> impl Iterator<Item = (String, HexBytes32)> {
    let records = records.iter().filter(|(key, _)| !keys::is_index_key(key));
    records.map(|(key, value)| {
        (key_to_text(key), hash_record_without_store_specific_fields(key, value))
    })
}

impl Departure {
    pub fn new(store: HostInStore, records: &KeyValueMap) -> Self {
        Self {
            store,
            records: hash_records(records).collect(),
            arriving: BTreeMap::new(),
            absent: BTreeMap::new(),
            last_write: None,
            is_marked: false,
            marker_revision: None,
        }
    }

    pub fn remember_hashes_of_records(&mut self, records: &KeyValueMap) {
        self.records.extend(hash_records(records));
    }

    pub(super) fn clear_remembered_record_hashes(&mut self) {
        self.records.clear();
        self.arriving.clear();
        self.absent.clear();
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        let key = key_to_text(key);
        self.records.contains_key(&key) || self.arriving.contains_key(&key)
    }

    /// Returns whether the host has left the record in the store as it is now.
    pub(super) fn has_record(&self, pair: &KeyValue) -> bool {
        let key = key_to_text(&pair.key);
        let digest = hash_record_without_store_specific_fields(&pair.key, &pair.value);
        let has_arrived = self.arriving.get(&key).is_some_and(|digests| digests.contains(&digest));
        has_arrived || self.records.get(&key) == Some(&digest)
    }

    /// Returns whether the store certainly had this record, and no move of the host has touched it.
    pub(super) fn is_record_unchanged_since_departure(&self, key: &[u8], value: &[u8]) -> bool {
        let text = key_to_text(key);
        self.records.get(&text) == Some(&hash_record_without_store_specific_fields(key, value))
            && !self.arriving.contains_key(&text)
    }

    pub(super) fn was_record_left_in_former_store(&self, key: &[u8]) -> bool {
        self.absent.get(&key_to_text(key)) == Some(&Absence::LeftBehind)
    }

    /// Notes why the host lacks records after a move. `find_absence` gets a key and its earlier
    /// absence.
    pub fn update_absences(
        &mut self,
        find_absence: impl Fn(&[u8], Option<Absence>) -> Option<Absence>,
    ) {
        let all_keys = self.records.keys().chain(self.arriving.keys());
        let absent = all_keys
            .filter(|key| is_host_independent_record_key(key.as_bytes()))
            .filter_map(|key| {
                let absence = find_absence(key.as_bytes(), self.absent.get(key).copied())?;
                Some((key.clone(), absence))
            });
        self.absent = absent.collect();
    }
}

/// The file with the host's departures, at most one for each store.
#[derive(Clone)]
pub struct FormerStoresFile {
    state_dir: PathBuf,
    departures: Vec<Departure>,
}

impl FormerStoresFile {
    pub fn read(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join(FILE_NAME);
        let bytes = file::none_if_not_found(std::fs::read(&path)).or_file_error("read", &path)?;
        let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes));
        let departures = parsed.transpose().or_file_error("read", &path);
        let departures = departures.map_err(|error| {
            error.with_hint("remove that file; deleted records may then return from a former store")
        })?;
        Ok(Self { state_dir: state_dir.to_owned(), departures: departures.unwrap_or_default() })
    }

    pub fn write(&self) -> Result<()> {
        let path = self.state_dir.join(FILE_NAME);
        if self.departures.is_empty() {
            return file::remove_if_exists(&path);
        }

        ensure_state_dir(&self.state_dir)?;
        let bytes = encode(&self.departures)?;
        file::write_atomically(&path, &bytes, FileMode::Private, Durability::Synced)
    }

    pub fn find_departure_by_store_url(&self, store: &HostInStore) -> Option<&Departure> {
        self.departures.iter().find(|departure| departure.store.matches(store))
    }

    /// Finds the departure from a store that has other URLs now, by one of its `stored` records.
    pub fn find_departure_by_matching_records(
        &self,
        store: &HostInStore,
        stored: &[KeyValue],
    ) -> Option<&Departure> {
        let mut latest_first = self.departures.iter().rev();
        latest_first.find(|departure| {
            departure.store.matches_apart_from_urls(store)
                && stored.iter().any(|pair| departure.has_record(pair))
        })
    }

    pub fn insert(&mut self, departure: Departure) {
        self.remove(&departure.store);
        self.departures.push(departure);
    }

    /// Replaces what was remembered of a store that is called `store` now.
    pub(super) fn replace(&mut self, store: &HostInStore, mut departure: Departure) {
        self.remove(&departure.store);
        departure.store = store.clone();
        self.insert(departure);
    }

    /// Notes that `store` is about to get `records`, which are outdated unless the move finishes.
    pub fn remember_records_of_unfinished_import(
        &mut self,
        store: &HostInStore,
        records: &KeyValueMap,
    ) {
        let earlier = self.find_departure_by_store_url(store).cloned();
        let mut departure =
            earlier.unwrap_or_else(|| Departure::new(store.clone(), &KeyValueMap::new()));
        departure.is_marked = false;
        for (key, digest) in hash_records(records) {
            departure.arriving.entry(key).or_default().insert(digest);
        }
        self.insert(departure);
    }

    pub fn departures_mut(&mut self) -> impl Iterator<Item = &mut Departure> {
        self.departures.iter_mut()
    }

    pub fn remove(&mut self, store: &HostInStore) {
        self.departures.retain(|departure| !departure.store.matches(store));
    }
}
