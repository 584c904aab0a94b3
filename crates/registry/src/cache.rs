//! The records in the memory of a process that runs for long, and an index of their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ipnetwork::IpNetwork;

use crate::record_change::{RecordBeforeAndAfter, RecordCacheEvent, RecordChange};
use crate::{Registry, keys};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_spec::{NetworkName, OWNER_MARK_PREFIX};
use netpipe_store::{CacheContents, KeyRange, KvCache, KvCacheEvent, StoreLocation};

/// A [`KvCache`] of the records of all hosts, except other hosts' indices. Clones share it.
#[derive(Clone)]
pub struct RecordCache {
    cache: KvCache,
    addresses: Arc<Mutex<UsedIpsByNetwork>>,
    is_silent: Arc<AtomicBool>,
    subscribers: Arc<Mutex<Vec<Subscriber>>>,
}

type Subscriber = Box<dyn FnMut(&RecordCacheEvent<'_>, &CacheContents) + Send>;

impl RecordCache {
    pub fn start(location: StoreLocation, host: &str) -> Result<Self> {
        let cache = KvCache::start(
            location,
            keys::agent_memory_cache_prefixes(host).map(KeyRange::from_prefix),
        )?;
        let own = host.to_owned();
        let subscribers = Arc::<Mutex<Vec<Subscriber>>>::default();
        let all = Arc::clone(&subscribers);
        cache.subscribe(move |change, contents| {
            notify_subscribers(&own, change, contents, &mut lock_ignoring_poison(&all));
        });
        let addresses = Arc::new(Mutex::new(UsedIpsByNetwork::new(host)));
        let cache = Self {
            cache,
            addresses: Arc::clone(&addresses),
            is_silent: Arc::default(),
            subscribers,
        };
        cache.subscribe(move |event, contents| {
            lock_ignoring_poison(&addresses).apply_cache_event(event, contents);
        });
        Ok(cache)
    }

    /// As [`KvCache::subscribe`], with typed records. All subscribers share the decoding of a change.
    pub fn subscribe(
        &self,
        subscriber: impl FnMut(&RecordCacheEvent<'_>, &CacheContents) + Send + 'static,
    ) {
        let late: [Subscriber; 1] = [Box::new(subscriber)];
        // A late subscriber is told of no key, so the host does not matter.
        let replay = |late: &mut [Subscriber; 1], change: KvCacheEvent<'_>, all: &CacheContents| {
            notify_subscribers("", change, all, late);
        };
        self.cache.add_late_subscriber(late, replay, |late| {
            lock_ignoring_poison(&self.subscribers).extend(late);
        });
    }

    /// Notes whether work has waited for the store in vain, which it does long before the watch ends.
    /// Returns what was noted before.
    pub fn set_store_unresponsive(&self, is_silent: bool) -> bool {
        self.is_silent.swap(is_silent, Ordering::SeqCst)
    }

    pub fn is_store_unresponsive(&self) -> bool {
        self.is_silent.load(Ordering::SeqCst)
    }

    /// Whether the store is unreachable or the watch is lost.
    pub fn is_store_unavailable(&self) -> bool {
        self.is_store_unresponsive() || self.is_disconnected()
    }

    /// Reads the index of addresses; `None` if it is that of another host, or not filled yet.
    pub fn with_address_index<T>(
        &self,
        host: &str,
        read: impl FnOnce(&UsedIpsByNetwork) -> T,
    ) -> Option<T> {
        let is_listed = self.has_initial_list();
        let index = lock_ignoring_poison(&self.addresses);
        (is_listed && index.note_start == reservation_comment_prefix_for_host(host))
            .then(|| read(&index))
    }
}

fn notify_subscribers(
    own: &str,
    change: KvCacheEvent<'_>,
    contents: &CacheContents,
    subscribers: &mut [Subscriber],
) {
    let record;
    let event = match change {
        KvCacheEvent::Key { key, before, now } => {
            record = RecordChange::new(own, key, before, now);
            RecordCacheEvent::Changed(key, &record)
        }
        KvCacheEvent::Listed => RecordCacheEvent::Listed,
        KvCacheEvent::Lost => RecordCacheEvent::Lost,
        KvCacheEvent::Resumed => RecordCacheEvent::Resumed,
    };
    for subscriber in subscribers {
        subscriber(&event, contents);
    }
}

impl Deref for RecordCache {
    type Target = KvCache;

    fn deref(&self) -> &KvCache {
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
pub struct UsedIpsByNetwork {
    /// The start of the notes that this host writes for Docker's containers.
    note_start: String,
    spaces: BTreeMap<NetworkName, AddressSpaceIndex>,
}

#[derive(Debug, Default)]
struct AddressSpaceIndex {
    taken: BTreeSet<IpAddr>,
    /// The addresses without an owner that have a note of this host.
    noted: BTreeMap<IpAddr, String>,
}

pub(super) fn reservation_comment_prefix_for_host(host: &str) -> String {
    format!("{OWNER_MARK_PREFIX}{host}/")
}

impl UsedIpsByNetwork {
    fn new(host: &str) -> Self {
        Self {
            note_start: reservation_comment_prefix_for_host(host),
            spaces: BTreeMap::new(),
        }
    }

    fn apply_cache_event(&mut self, event: &RecordCacheEvent<'_>, contents: &CacheContents) {
        match event {
            RecordCacheEvent::Changed(_, change) => self.apply_change(change),
            RecordCacheEvent::Listed => {
                self.spaces.clear();
                for (key, value) in contents.iter_prefix(&keys::all_addresses_prefix()) {
                    self.apply_change(&RecordChange::new("", key, None, Some(&value)));
                }
            }
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => {}
        }
    }

    fn apply_change(&mut self, change: &RecordChange<'_>) {
        let RecordChange::Address(name, ip, RecordBeforeAndAfter { now, .. }) = change else {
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

    pub fn used_addresses(&self, network: &NetworkName) -> impl Iterator<Item = IpAddr> {
        let space = self.spaces.get(network).into_iter();
        space.flat_map(|space| space.taken.iter().copied())
    }

    /// The address spaces that have an address of the subnet.
    pub fn networks_using_subnet(&self, subnet: IpNetwork) -> impl Iterator<Item = &NetworkName> {
        let has_one = move |space: &AddressSpaceIndex| {
            let mut from = space.taken.range(subnet.network()..);
            from.next().is_some_and(|ip| subnet.contains(*ip))
        };
        let spaces = self.spaces.iter();
        spaces.filter_map(move |(name, space)| has_one(space).then_some(name))
    }

    /// The keys of the addresses without an owner that this host has noted, in all address spaces.
    pub fn own_reservation_keys(&self) -> Vec<Vec<u8>> {
        let spaces = self.spaces.iter();
        let keys = spaces
            .flat_map(|(name, space)| space.noted.keys().map(|ip| keys::address_key(name, *ip)));
        keys.collect()
    }

    /// The addresses without an owner that this host has noted, each with its note.
    pub fn own_reservations(&self, network: &NetworkName) -> impl Iterator<Item = (IpAddr, &str)> {
        let space = self.spaces.get(network).into_iter();
        let noted = space.flat_map(|space| &space.noted);
        noted.map(|(ip, note)| (*ip, note.as_str()))
    }
}

impl Registry<'_> {
    /// Builds the index from all address records, for a process without a cache.
    pub fn build_address_index(&self) -> Result<UsedIpsByNetwork> {
        let mut index = UsedIpsByNetwork::new(self.host);
        for pair in self.kv.get_prefix(&keys::all_addresses_prefix())? {
            index.apply_change(&RecordChange::new("", &pair.key, None, Some(&pair.value)));
        }
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use super::RecordCache;
    use crate::Registry;
    use netpipe_spec::NetworkName;
    use netpipe_store::{LocalKv, StoreLocation};

    #[test]
    fn the_index_follows_the_addresses_and_keeps_only_its_own_notes() {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let registry = Registry::new(&kv, "h");
        let lab: NetworkName = "lab".parse().unwrap();
        let [own, other] = ["10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().unwrap());
        let note = "netpipe:h/docker/web/1/2";
        assert!(registry.add_reservation(&lab, own, Some(note)).unwrap());
        let state_dir = dir.path().to_owned();
        let mark = Vec::new();
        let cache = RecordCache::start(StoreLocation::Host { state_dir, mark }, "h").unwrap();
        let state = || {
            cache.wait_until_current().unwrap();
            let state = cache.with_address_index("h", |all| {
                let notes = all.own_reservations(&lab).map(|(_, note)| note.to_owned());
                let spaces = ["10.0.0.0/24", "10.0.1.0/24"]
                    .map(|subnet| all.networks_using_subnet(subnet.parse().unwrap()).count());
                (all.used_addresses(&lab).collect(), notes.collect(), spaces)
            });
            state.unwrap()
        };
        assert_eq!(state(), (vec![own], vec![note.to_owned()], [1, 0]));
        let others = Some("netpipe:h2/docker/db/1/2");
        assert!(registry.add_reservation(&lab, other, others).unwrap());
        assert!(
            registry
                .free_reservation_with_note(&lab, own, note)
                .unwrap()
        );
        assert_eq!(state(), (vec![other], Vec::new(), [1, 0]));
        assert!(cache.with_address_index("h2", |_| ()).is_none());
    }
}
