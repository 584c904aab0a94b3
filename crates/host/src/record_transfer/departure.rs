//! The host's own memory of the stores in which it has left outdated records.
//!
//! A marker in the former store is not enough. A store that is down gets none, and a marker does
//! not tell which networks and reservations the host took along, and so may have deleted since.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::SharedStoreConfig;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::encode;
use netpipe_spec::HexBytes32;
use netpipe_store::KeyValue;
use netpipe_store::local::ensure_state_dir;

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
            urls: remote.map(SharedStoreConfig::urls).unwrap_or_default(),
            prefix: remote
                .map(|remote| remote.prefix.clone())
                .unwrap_or_default(),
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

/// A store whose copies of the host's records are outdated.
#[derive(Clone, Serialize, Deserialize)]
pub struct Departure {
    store: HostInStore,
    /// The keys that the host took along, each with the digest of its value.
    records: BTreeMap<String, HexBytes32>,
    /// Whether the store has got a marker for this departure.
    pub is_marked: bool,
}

impl Departure {
    pub fn new(store: HostInStore, records: &KeyValueMap) -> Self {
        let mut departure = Self {
            store,
            records: BTreeMap::new(),
            is_marked: false,
        };
        departure.add_records(records);
        departure
    }

    pub fn add_records(&mut self, records: &KeyValueMap) {
        for (key, value) in records.iter().filter(|(key, _)| !keys::is_index_key(key)) {
            let key = String::from_utf8_lossy(key).into_owned();
            self.records.insert(key, HexBytes32::sha256(value));
        }
    }

    pub fn has_key(&self, key: &[u8]) -> bool {
        self.records.contains_key(&*String::from_utf8_lossy(key))
    }

    fn has_record(&self, pair: &KeyValue) -> bool {
        let digest = self.records.get(&*String::from_utf8_lossy(&pair.key));
        digest == Some(&HexBytes32::sha256(&pair.value))
    }
}

/// The file with the host's departures, at most one for each store.
#[derive(Clone)]
pub struct DeparturesFile {
    state_dir: PathBuf,
    departures: Vec<Departure>,
}

impl DeparturesFile {
    pub fn read(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join(FILE_NAME);
        let bytes = file::none_if_not_found(std::fs::read(&path)).or_file_error("read", &path)?;
        let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes));
        let departures = parsed.transpose().or_file_error("read", &path);
        let departures = departures.map_err(|error| {
            error.with_hint("remove that file; deleted records may then return from a former store")
        })?;
        Ok(Self {
            state_dir: state_dir.to_owned(),
            departures: departures.unwrap_or_default(),
        })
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

    pub fn find_by_url(&self, store: &HostInStore) -> Option<&Departure> {
        self.departures
            .iter()
            .find(|departure| departure.store.matches(store))
    }

    /// Finds the departure from a store that has other URLs now, by one of its `stored` records.
    pub fn find_by_records(&self, store: &HostInStore, stored: &[KeyValue]) -> Option<&Departure> {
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

    /// Notes that `store` is about to get `records`, which are outdated unless the move finishes.
    pub fn add_unfinished_arrival(&mut self, store: &HostInStore, records: &KeyValueMap) {
        let mut departure = Departure::new(store.clone(), &KeyValueMap::new());
        if let Some(earlier) = self.find_by_url(store) {
            departure.records.clone_from(&earlier.records);
        }
        departure.add_records(records);
        self.insert(departure);
    }

    pub fn remove(&mut self, store: &HostInStore) {
        self.departures
            .retain(|departure| !departure.store.matches(store));
    }
}
