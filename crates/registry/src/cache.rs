//! Keeps the records in memory, for long-running processes such as the agent.
//!
//! `RecordCache` wraps the raw `KvCache`, and decodes each change once for all subscribers. A
//! built-in subscriber maintains `UsedIpsByNetwork`, which tells which addresses are taken, and
//! which of them this host has reserved, without asking the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ipnetwork::IpNetwork;

use crate::record_change::{RecordCacheEvent, RecordChange, RecordTransition};
use crate::{Registry, keys};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_spec::{NetworkName, OWNER_MARK_PREFIX};
use netpipe_store::{CacheContents, KeyRange, KvCache, KvCacheEvent, StoreLocation};

/// Stands in for this host's name where decoding does not use the name: for address keys, and for
/// events that carry no key.
const UNUSED_HOST_NAME: &str = "";

/// A [`KvCache`] of the records of all hosts, without other hosts' index keys. Clones share the
/// same cache.
#[derive(Clone)]
pub struct RecordCache {
    cache: KvCache,
    addresses: Arc<Mutex<UsedIpsByNetwork>>,
    /// Whether a request has found the store unreachable. See `set_store_unresponsive`.
    is_unresponsive: Arc<AtomicBool>,
    subscribers: Arc<Mutex<Vec<Subscriber>>>,
}

type Subscriber = Box<dyn FnMut(&RecordCacheEvent<'_>, &CacheContents) + Send>;

impl RecordCache {
    pub fn start(location: StoreLocation, host: &str) -> Result<Self> {
        let ranges = keys::agent_memory_cache_prefixes(host).map(KeyRange::from_prefix);
        let record_cache = Self {
            cache: KvCache::start(location, ranges)?,
            addresses: Arc::new(Mutex::new(UsedIpsByNetwork::new(host))),
            is_unresponsive: Arc::default(),
            subscribers: Arc::default(),
        };

        record_cache.forward_raw_events(host);
        record_cache.keep_address_index_current();
        Ok(record_cache)
    }

    /// Adds a single subscription to the raw cache, which decodes each change and passes it to all
    /// subscribers.
    fn forward_raw_events(&self, host: &str) {
        let own_host = host.to_owned();
        let subscribers = Arc::clone(&self.subscribers);
        self.cache.subscribe(move |change, contents| {
            notify_subscribers(
                &own_host,
                change,
                contents,
                &mut lock_ignoring_poison(&subscribers),
            );
        });
    }

    fn keep_address_index_current(&self) {
        let addresses = Arc::clone(&self.addresses);
        self.subscribe(move |event, contents| {
            lock_ignoring_poison(&addresses).apply_cache_event(event, contents);
        });
    }

    /// Subscribes to changes like [`KvCache::subscribe`], but with decoded records. Each change is
    /// decoded once for all subscribers.
    pub fn subscribe(
        &self,
        subscriber: impl FnMut(&RecordCacheEvent<'_>, &CacheContents) + Send + 'static,
    ) {
        // The raw cache first replays its current state to the new subscriber alone, without per-key
        // events. Then it lets the subscriber join the others.
        let replay_state = |subscriber: &mut Subscriber,
                            event: KvCacheEvent<'_>,
                            contents: &CacheContents| {
            notify_subscribers(UNUSED_HOST_NAME, event, contents, std::slice::from_mut(subscriber));
        };
        let join_others = |subscriber: Subscriber| {
            lock_ignoring_poison(&self.subscribers).push(subscriber);
        };

        let subscriber: Subscriber = Box::new(subscriber);
        self.cache.add_listener_after_replaying_state(subscriber, replay_state, join_others);
    }

    /// Records whether a request has found the store unreachable, which can reveal an outage long
    /// before the watch notices it. Returns the flag's previous value.
    pub fn set_store_unresponsive(&self, is_unresponsive: bool) -> bool {
        self.is_unresponsive.swap(is_unresponsive, Ordering::SeqCst)
    }

    pub fn is_store_unresponsive(&self) -> bool {
        self.is_unresponsive.load(Ordering::SeqCst)
    }

    pub fn is_store_unavailable(&self) -> bool {
        self.is_store_unresponsive() || self.cache.is_disconnected()
    }

    /// Returns whether this host has a claim to a DNS name, or the cache cannot tell yet.
    pub fn may_have_dns_name_claims(&self) -> bool {
        let prefix = keys::all_dns_name_claims_key_prefix();
        let has_claim = |contents: &CacheContents| {
            let mut pairs = contents.iter_prefix(&prefix);
            pairs.any(|(key, _)| keys::parse_network_from_dns_claim_key(key).is_some())
        };
        !self.cache.has_finished_initial_load() || self.with_read_locked_contents(has_claim)
    }

    /// Calls `read` with the address index. Returns `None` if the index was built for another host,
    /// or has not been filled yet.
    pub fn with_address_index<T>(
        &self,
        host: &str,
        read: impl FnOnce(&UsedIpsByNetwork) -> T,
    ) -> Option<T> {
        let is_listed = self.cache.has_finished_initial_load();
        let index = lock_ignoring_poison(&self.addresses);
        // The index holds the reservations of only one host. `note_prefix` shows which host that
        // is.
        let is_for_host = index.note_prefix == reservation_comment_prefix_for_host(host);
        if !is_listed || !is_for_host {
            return None;
        }
        Some(read(&index))
    }
}

fn notify_subscribers(
    own_host: &str,
    raw_event: KvCacheEvent<'_>,
    contents: &CacheContents,
    subscribers: &mut [Subscriber],
) {
    let decoded_change;
    let event = match raw_event {
        KvCacheEvent::Key { key, before, after } => {
            decoded_change = RecordChange::new(own_host, key, before, after);
            RecordCacheEvent::Changed(key, &decoded_change)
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

/// An index of the addresses in use in every network, and of those that this host's container
/// engines have reserved.
#[derive(Debug)]
pub struct UsedIpsByNetwork {
    /// The prefix of the reservation notes that this host writes for Docker's containers.
    note_prefix: String,
    spaces: BTreeMap<NetworkName, AddressSpaceIndex>,
}

#[derive(Debug, Default)]
struct AddressSpaceIndex {
    used: BTreeSet<IpAddr>,
    /// The addresses that no attachment uses and whose reservation note names this host, each with
    /// its note.
    own_reservations: BTreeMap<IpAddr, String>,
}

/// Returns the start of the reservation notes that the container engines of `host` write.
pub(super) fn reservation_comment_prefix_for_host(host: &str) -> String {
    format!("{OWNER_MARK_PREFIX}{host}/")
}

impl UsedIpsByNetwork {
    fn new(host: &str) -> Self {
        Self { note_prefix: reservation_comment_prefix_for_host(host), spaces: BTreeMap::new() }
    }

    fn apply_cache_event(&mut self, event: &RecordCacheEvent<'_>, contents: &CacheContents) {
        match event {
            RecordCacheEvent::Changed(_, change) => self.apply_change(change),
            RecordCacheEvent::Listed => {
                self.spaces.clear();
                for (key, value) in contents.iter_prefix(&keys::all_addresses_prefix()) {
                    self.index_stored_address_record(key, &value);
                }
            }
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => {}
        }
    }

    /// Indexes a stored address record, as if it had just been created.
    fn index_stored_address_record(&mut self, key: &[u8], value: &[u8]) {
        let before = None;
        self.apply_change(&RecordChange::new(UNUSED_HOST_NAME, key, before, Some(value)));
    }

    fn apply_change(&mut self, change: &RecordChange<'_>) {
        let RecordChange::Address(name, ip, RecordTransition { now, .. }) = change else {
            return;
        };

        let space = self.spaces.entry(name.clone()).or_default();
        // Forget any earlier reservation. It is added again below if it still applies.
        space.own_reservations.remove(ip);
        if !now.exists() {
            space.used.remove(ip);
            if space.used.is_empty() {
                self.spaces.remove(name);
            }
            return;
        }

        // A record that exists takes its address, even if it cannot be decoded.
        space.used.insert(*ip);
        if let Some(record) = now.get()
            && record.owner.is_none()
            && let Some(note) = &record.note
            && note.starts_with(&self.note_prefix)
        {
            space.own_reservations.insert(*ip, note.clone());
        }
    }

    pub fn used_addresses(&self, network: &NetworkName) -> impl Iterator<Item = IpAddr> {
        self.spaces.get(network).into_iter().flat_map(|space| space.used.iter().copied())
    }

    pub fn networks_using_subnet(&self, subnet: IpNetwork) -> impl Iterator<Item = &NetworkName> {
        // The addresses are sorted, so it is enough to check the first one at or after the subnet's
        // start.
        let uses_subnet = move |space: &AddressSpaceIndex| {
            let mut from_subnet_start = space.used.range(subnet.network()..);
            from_subnet_start.next().is_some_and(|ip| subnet.contains(*ip))
        };
        self.spaces.iter().filter_map(move |(name, space)| uses_subnet(space).then_some(name))
    }

    /// Returns the keys of the addresses that no attachment uses and that this host's engines have
    /// reserved, in all address spaces.
    pub fn own_reservation_keys(&self) -> Vec<Vec<u8>> {
        self.spaces
            .iter()
            .flat_map(|(name, space)| {
                space.own_reservations.keys().map(|ip| keys::address_key(name, *ip))
            })
            .collect()
    }

    /// Returns the addresses in `network` that this host has reserved and no attachment uses, each
    /// with its reservation note.
    pub fn own_reservations(&self, network: &NetworkName) -> impl Iterator<Item = (IpAddr, &str)> {
        self.spaces
            .get(network)
            .into_iter()
            .flat_map(|space| &space.own_reservations)
            .map(|(ip, note)| (*ip, note.as_str()))
    }
}

impl Registry<'_> {
    /// Builds the address index by reading all address records, for a process without a cache.
    pub fn build_address_index(&self) -> Result<UsedIpsByNetwork> {
        let mut index = UsedIpsByNetwork::new(self.host);
        for pair in self.kv.get_prefix(&keys::all_addresses_prefix())? {
            index.index_stored_address_record(&pair.key, &pair.value);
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
        let [own_ip, other_ip] = ["10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().unwrap());
        let note = "netpipe:h/docker/web/1/2";
        assert!(registry.reserve_address_if_free(&lab, own_ip, Some(note)).unwrap());

        let state_dir = dir.path().to_owned();
        let marker_key = Vec::new();
        let cache = RecordCache::start(StoreLocation::Host { state_dir, marker_key }, "h").unwrap();

        // Returns the used addresses, this host's notes, and the number of address spaces that use
        // each of two subnets.
        let state = || {
            cache.wait_until_current().unwrap();
            let state = cache.with_address_index("h", |index| {
                let notes = index.own_reservations(&lab).map(|(_, note)| note.to_owned());
                let spaces = ["10.0.0.0/24", "10.0.1.0/24"]
                    .map(|subnet| index.networks_using_subnet(subnet.parse().unwrap()).count());
                (index.used_addresses(&lab).collect(), notes.collect(), spaces)
            });
            state.unwrap()
        };

        assert_eq!(state(), (vec![own_ip], vec![note.to_owned()], [1, 0]));

        let other_note = Some("netpipe:h2/docker/db/1/2");
        assert!(registry.reserve_address_if_free(&lab, other_ip, other_note).unwrap());
        assert!(registry.free_unused_reservation_if_note_matches(&lab, own_ip, note).unwrap());
        assert_eq!(state(), (vec![other_ip], Vec::new(), [1, 0]));
        assert!(cache.with_address_index("h2", |_| ()).is_none());
    }
}
