//! The conformance tests for `KvCache` on every store backend.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use netpipe_store::{KeyRange, Kv, KvCache, KvCacheEvent, Op, RangeRequest, StoreLocation, Txn};

/// A cache of the prefixes `a/` and `c/`, with the events that its subscriber receives.
pub struct ObservedCache {
    pub cache: KvCache,
    /// The events as text. A key's change is `KEY BEFORE AFTER`, with `-` for a missing value.
    events: Receiver<String>,
}

impl ObservedCache {
    pub fn start(location: StoreLocation) -> Self {
        let cache = KvCache::start(location, ["a/", "c/"].map(KeyRange::from_prefix)).unwrap();
        let (sender, events) = mpsc::channel();
        let text = |bytes: Option<&[u8]>| {
            let bytes = bytes.unwrap_or(b"-");
            String::from_utf8_lossy(&bytes[..bytes.len().min(20)]).into_owned()
        };

        cache.subscribe(move |change, _| {
            let _ = sender.send(match change {
                KvCacheEvent::Key { key, before, after: now } => {
                    format!("{} {} {}", text(Some(key)), text(before), text(now))
                }
                other => format!("{other:?}"),
            });
        });
        Self { cache, events }
    }

    pub fn next_event(&self) -> String {
        self.events.recv_timeout(Duration::from_secs(40)).unwrap()
    }

    #[track_caller]
    pub fn expect_events(&self, changes: &[&str]) {
        for change in changes {
            assert_eq!(self.next_event(), *change);
        }
    }

    /// Asserts the next event, skipping `Lost` and `Resumed` events from a store outage.
    #[track_caller]
    pub fn expect_event_after_outage(&self, change: &str) {
        let first = std::iter::repeat_with(|| self.next_event())
            .find(|event| !["Lost", "Resumed"].contains(&event.as_str()));
        assert_eq!(first.unwrap(), change);
    }

    /// Asserts that the cache has the same keys, values and revisions as the store.
    #[track_caller]
    pub fn assert_matches_store(&self, store: &dyn Kv) {
        for prefix in ["a/", "c/"] {
            let request = RangeRequest::for_prefix(prefix);
            let cached = self.cache.range_from_memory(&request).unwrap();
            assert!(cached.kvs == store.range(&request).unwrap().kvs, "{prefix}");
        }
    }
}

type NamedTestCase = (&'static str, fn(StoreLocation, &dyn Kv));

const CASES: &[NamedTestCase] = &[
    ("lists in pages", test_paged_listing),
    ("tells changes in order", test_event_order),
    ("sees its own writes", test_reads_own_writes),
    ("catches up", test_catch_up),
    ("answers as the store", test_ranges_match_store),
];

/// Runs every case on a new empty store. `new_store` returns the store's location and a direct
/// client for it.
pub fn run_all_cases<S: Kv>(new_store: impl Fn() -> (StoreLocation, S)) {
    let mut failed = Vec::new();
    for (name, case) in CASES {
        let (location, store) = new_store();
        if catch_unwind(AssertUnwindSafe(|| case(location, &store))).is_err() {
            failed.push(*name);
        }
    }
    assert!(failed.is_empty(), "these cases fail: {failed:#?}");
}

fn test_paged_listing(location: StoreLocation, store: &dyn Kv) {
    for batch in 0..11 {
        let puts =
            (0..100).map(|index| Op::put(format!("a/{batch}/{index}"), format!("{index:200}")));
        store.txn(&Txn::unconditional(puts)).unwrap();
    }
    store.put(b"c/1", b"last").unwrap();

    let observed = ObservedCache::start(location);
    observed.expect_events(&["Listed"]);
    observed.cache.wait_until_current().unwrap();

    assert!(observed.cache.is_current());
    observed.assert_matches_store(store);
    assert_eq!(
        observed.cache.with_read_locked_contents(|contents| contents.iter_prefix(b"a/").count()),
        1100
    );
}

fn test_event_order(location: StoreLocation, store: &dyn Kv) {
    store.put(b"a/1", b"old").unwrap();
    let observed = ObservedCache::start(location);
    observed.expect_events(&["Listed"]);

    let puts = ["c/1", "b/1", "a/1"].map(|key| Op::put(key, "new"));
    store.txn(&Txn::unconditional(puts)).unwrap();
    store.delete(b"c/1").unwrap();
    let lease = store.lease_grant(60, 0).unwrap().id;
    let leased = Op::put_op_with_lease("a/2", "leased", lease);
    store.txn(&Txn::unconditional([leased])).unwrap();
    store.lease_revoke(lease).unwrap();

    observed.expect_events(&["c/1 - new", "a/1 old new", "c/1 new -"]);
    observed.expect_events(&["a/2 - leased", "a/2 leased -"]);
    observed.assert_matches_store(store);
    assert_eq!(observed.cache.range_from_memory(&RangeRequest::for_key("b/1")), None);
    assert_eq!(observed.cache.get(b"b/1").unwrap().unwrap().value, b"new");
}

fn test_reads_own_writes(location: StoreLocation, store: &dyn Kv) {
    let observed = ObservedCache::start(location);
    observed.cache.wait_until_current().unwrap();

    for round in 0..20_u8 {
        observed.cache.put(b"a/1", &[round]).unwrap();
        let response = observed.cache.range_from_memory(&RangeRequest::for_key("a/1")).unwrap();
        assert_eq!(response.kvs[0].value, [round]);
    }

    observed.cache.delete(b"a/1").unwrap();
    observed.cache.put(b"outside", b"").unwrap();
    observed.assert_matches_store(store);
}

/// The cache must also catch up past revisions that change only keys outside its ranges.
fn test_catch_up(location: StoreLocation, store: &dyn Kv) {
    let observed = ObservedCache::start(location);
    for round in 0..20_u8 {
        store.put(&[b'a', b'/', round], b"").unwrap();
        store.delete(&[b'a', b'/', round / 2]).unwrap();
        store.put(b"outside", b"").unwrap();
        observed.cache.wait_until_current().unwrap();
        observed.assert_matches_store(store);
    }
}

fn test_ranges_match_store(location: StoreLocation, store: &dyn Kv) {
    let puts = ["a/1", "a/2", "a/3"].map(|key| Op::put(key, key));
    store.txn(&Txn::unconditional(puts)).unwrap();
    let observed = ObservedCache::start(location);
    observed.cache.wait_until_current().unwrap();

    let prefix_request = || RangeRequest::for_prefix("a/");
    let keys_only = true;
    let count_only = true;
    for request in [
        prefix_request().with_limit(2),
        prefix_request().with_limit(3),
        RangeRequest { keys_only, ..prefix_request() },
        RangeRequest { count_only, ..prefix_request() },
        RangeRequest::for_key("a/2"),
        RangeRequest::for_key("a/4"),
        RangeRequest::for_range("a/2", "a/3"),
        RangeRequest::for_range("a/3", "a/1"),
    ] {
        let cached = observed.cache.range_from_memory(&request);
        assert_eq!(cached, Some(store.range(&request).unwrap()), "{request:?}");
    }

    assert_eq!(observed.cache.range_from_memory(&prefix_request().at_revision(1)), None);
}
