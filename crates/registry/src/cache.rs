//! The records in the memory of a process that runs for long, and an index of their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ipnetwork::IpNetwork;

use crate::change::{CacheEvent, RecordChange, Versions};
use crate::{Registry, keys};
use netpipe_base::{Result, locked};
use netpipe_spec::{MARK, NetworkName};
use netpipe_store::{Cache, Change, Contents, KeyRange, Location};

/// A [`Cache`] of the records of all hosts, except other hosts' indices. Clones share it.
#[derive(Clone)]
pub struct RecordCache {
    cache: Cache,
    addresses: Arc<Mutex<Addresses>>,
    is_silent: Arc<AtomicBool>,
    subscribers: Arc<Mutex<Vec<Subscriber>>>,
}

type Subscriber = Box<dyn FnMut(&CacheEvent<'_>, &Contents) + Send>;

impl RecordCache {
    pub fn start(location: Location, host: &str) -> Result<Self> {
        let cache = Cache::start(location, keys::cached(host).map(KeyRange::prefix))?;
        let (own, subscribers) = (host.to_owned(), Arc::<Mutex<Vec<Subscriber>>>::default());
        let all = Arc::clone(&subscribers);
        cache.subscribe(move |change, contents| tell(&own, change, contents, &mut locked(&all)));
        let addresses = Arc::new(Mutex::new(Addresses::new(host)));
        let cache = Self {
            cache,
            addresses: Arc::clone(&addresses),
            is_silent: Arc::default(),
            subscribers,
        };
        cache.subscribe(move |event, contents| locked(&addresses).follow(event, contents));
        Ok(cache)
    }

    /// As [`Cache::subscribe`], with typed records. All subscribers share the decoding of a change.
    pub fn subscribe(&self, subscriber: impl FnMut(&CacheEvent<'_>, &Contents) + Send + 'static) {
        let late: [Subscriber; 1] = [Box::new(subscriber)];
        // A late subscriber is told of no key, so the host does not matter.
        let replay = |late: &mut [Subscriber; 1], change: Change<'_>, all: &Contents| {
            tell("", change, all, late);
        };
        self.cache
            .catch_up(late, replay, |late| locked(&self.subscribers).extend(late));
    }

    /// Notes whether work has waited for the store in vain, which it does long before the watch ends.
    /// Returns what was noted before.
    pub fn set_silent(&self, is_silent: bool) -> bool {
        self.is_silent.swap(is_silent, Ordering::SeqCst)
    }

    pub fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::SeqCst)
    }

    /// Whether the store is unreachable or the watch is lost.
    pub fn is_away(&self) -> bool {
        self.is_silent() || self.is_lost()
    }

    /// Reads the index of addresses; `None` if it is that of another host, or not filled yet.
    pub fn addresses<T>(&self, host: &str, read: impl FnOnce(&Addresses) -> T) -> Option<T> {
        let is_listed = self.is_listed();
        let index = locked(&self.addresses);
        (is_listed && index.note_start == note_start(host)).then(|| read(&index))
    }
}

fn tell(own: &str, change: Change<'_>, contents: &Contents, subscribers: &mut [Subscriber]) {
    let record;
    let event = match change {
        Change::Key { key, before, now } => {
            record = RecordChange::new(own, key, before, now);
            CacheEvent::Changed(key, &record)
        }
        Change::Listed => CacheEvent::Listed,
        Change::Lost => CacheEvent::Lost,
        Change::Resumed => CacheEvent::Resumed,
    };
    for subscriber in subscribers {
        subscriber(&event, contents);
    }
}

impl Deref for RecordCache {
    type Target = Cache;

    fn deref(&self) -> &Cache {
        &self.cache
    }
}

impl std::fmt::Debug for RecordCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordCache").finish_non_exhaustive()
    }
}

/// The taken addresses of all address spaces, as one host needs them.
#[derive(Debug)]
pub struct Addresses {
    /// The start of the notes that this host writes for Docker's containers.
    note_start: String,
    spaces: BTreeMap<NetworkName, Space>,
}

#[derive(Debug, Default)]
struct Space {
    taken: BTreeSet<IpAddr>,
    /// The addresses without an owner that have a note of this host.
    noted: BTreeMap<IpAddr, String>,
}

pub(super) fn note_start(host: &str) -> String {
    format!("{MARK}{host}/")
}

impl Addresses {
    fn new(host: &str) -> Self {
        Self {
            note_start: note_start(host),
            spaces: BTreeMap::new(),
        }
    }

    fn follow(&mut self, event: &CacheEvent<'_>, contents: &Contents) {
        match event {
            CacheEvent::Changed(_, change) => self.apply(change),
            CacheEvent::Listed => {
                self.spaces.clear();
                for (key, value) in contents.prefix(&keys::all_addresses()) {
                    self.apply(&RecordChange::new("", key, None, Some(&value)));
                }
            }
            CacheEvent::Lost | CacheEvent::Resumed => {}
        }
    }

    fn apply(&mut self, change: &RecordChange<'_>) {
        let RecordChange::Address(name, ip, Versions { now, .. }) = change else {
            return;
        };
        let space = self.spaces.entry(name.clone()).or_default();
        space.noted.remove(ip);
        if !now.exists() {
            space.taken.remove(ip);
            if space.taken.is_empty() {
                self.spaces.remove(name);
            }
            return;
        }
        space.taken.insert(*ip);
        let note = now
            .get()
            .filter(|held| held.owner.is_none())
            .and_then(|held| held.note.clone());
        let note = note.filter(|note| note.starts_with(&self.note_start));
        space.noted.extend(note.map(|note| (*ip, note)));
    }

    pub fn taken(&self, network: &NetworkName) -> impl Iterator<Item = IpAddr> {
        let space = self.spaces.get(network).into_iter();
        space.flat_map(|space| space.taken.iter().copied())
    }

    /// The address spaces that have an address of the subnet.
    pub fn spaces_in(&self, subnet: IpNetwork) -> impl Iterator<Item = &NetworkName> {
        let has_one = move |space: &Space| {
            let mut from = space.taken.range(subnet.network()..);
            from.next().is_some_and(|ip| subnet.contains(*ip))
        };
        let spaces = self.spaces.iter();
        spaces.filter_map(move |(name, space)| has_one(space).then_some(name))
    }

    /// The keys of the addresses without an owner that this host has noted, in all address spaces.
    pub fn noted_keys(&self) -> Vec<Vec<u8>> {
        let spaces = self.spaces.iter();
        let keys =
            spaces.flat_map(|(name, space)| space.noted.keys().map(|ip| keys::address(name, *ip)));
        keys.collect()
    }

    /// The addresses without an owner that this host has noted, each with its note.
    pub fn noted(&self, network: &NetworkName) -> impl Iterator<Item = (IpAddr, &str)> {
        let space = self.spaces.get(network).into_iter();
        let noted = space.flat_map(|space| &space.noted);
        noted.map(|(ip, note)| (*ip, note.as_str()))
    }
}

impl Registry<'_> {
    /// Builds the index from all address records, for a process without a cache.
    pub fn addresses(&self) -> Result<Addresses> {
        let mut index = Addresses::new(self.host);
        for pair in self.kv.prefix(&keys::all_addresses())? {
            index.apply(&RecordChange::new("", &pair.key, None, Some(&pair.value)));
        }
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use super::RecordCache;
    use crate::Registry;
    use netpipe_spec::NetworkName;
    use netpipe_store::{LocalKv, Location};

    #[test]
    fn the_index_follows_the_addresses_and_keeps_only_its_own_notes() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let registry = Registry::new(&kv, "h");
        let lab: NetworkName = "lab".parse().unwrap();
        let [own, other] = ["10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().unwrap());
        let note = "netpipe:h/docker/web/1/2";
        assert!(registry.add_reservation(&lab, own, Some(note)).unwrap());
        let (state_dir, mark) = (dir.path().to_owned(), Vec::new());
        let cache = RecordCache::start(Location::Host { state_dir, mark }, "h").unwrap();
        let state = || {
            cache.sync().unwrap();
            let state = cache.addresses("h", |all| {
                let notes = all.noted(&lab).map(|(_, note)| note.to_owned());
                let spaces = ["10.0.0.0/24", "10.0.1.0/24"]
                    .map(|subnet| all.spaces_in(subnet.parse().unwrap()).count());
                (all.taken(&lab).collect(), notes.collect(), spaces)
            });
            state.unwrap()
        };
        assert_eq!(state(), (vec![own], vec![note.to_owned()], [1, 0]));
        let others = Some("netpipe:h2/docker/db/1/2");
        assert!(registry.add_reservation(&lab, other, others).unwrap());
        assert!(registry.free_noted(&lab, own, note).unwrap());
        assert_eq!(state(), (vec![other], Vec::new(), [1, 0]));
        assert!(cache.addresses("h2", |_| ()).is_none());
    }
}
