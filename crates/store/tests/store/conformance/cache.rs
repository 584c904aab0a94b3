//! The requirements for the cache of every backend.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use netpipe_store::{Cache, Change, KeyRange, Kv, Location, Op, RangeRequest, Txn};

/// A cache of `a/` and `c/`, with what its subscriber is told.
pub struct Followed {
    pub cache: Cache,
    told: Receiver<String>,
}

impl Followed {
    pub fn start(location: Location) -> Self {
        let cache = Cache::start(location, ["a/", "c/"].map(KeyRange::prefix)).unwrap();
        let (tell, told) = mpsc::channel();
        let text = |bytes: Option<&[u8]>| {
            let bytes = bytes.unwrap_or(b"-");
            String::from_utf8_lossy(&bytes[..bytes.len().min(20)]).into_owned()
        };
        cache.subscribe(move |change, _| {
            let _ = tell.send(match change {
                Change::Key { key, before, now } => {
                    format!("{} {} {}", text(Some(key)), text(before), text(now))
                }
                other => format!("{other:?}"),
            });
        });
        Self { cache, told }
    }

    pub fn next(&self) -> String {
        self.told.recv_timeout(Duration::from_secs(40)).unwrap()
    }

    #[track_caller]
    pub fn hears(&self, changes: &[&str]) {
        for change in changes {
            assert_eq!(self.next(), *change);
        }
    }

    /// The same, where the store may be lost and found in between.
    #[track_caller]
    pub fn hears_after_a_break(&self, change: &str) {
        let mut told = std::iter::repeat_with(|| self.next());
        let first = told.find(|told| !["Lost", "Resumed"].contains(&told.as_str()));
        assert_eq!(first.unwrap(), change);
    }

    /// Asserts that the memory has what the store has, with all revisions.
    #[track_caller]
    pub fn equals(&self, store: &dyn Kv) {
        for prefix in ["a/", "c/"] {
            let request = RangeRequest::prefix(prefix);
            let cached = self.cache.cached(&request).unwrap();
            assert!(cached.kvs == store.range(&request).unwrap().kvs, "{prefix}");
        }
    }
}

type Case = (&'static str, fn(Location, &dyn Kv));

const CASES: &[Case] = &[
    ("lists in pages", lists_in_pages),
    ("tells changes in order", tells_changes_in_order),
    ("sees its own writes", sees_its_own_writes),
    ("catches up", catches_up),
    ("answers as the store", answers_as_the_store),
];

/// Runs every case on an empty store of its own, which `fresh` gives with another way to it.
pub fn run<S: Kv>(fresh: impl Fn() -> (Location, S)) {
    let failed = CASES.iter().filter(|(_, case)| {
        let (location, store) = fresh();
        catch_unwind(AssertUnwindSafe(|| case(location, &store))).is_err()
    });
    let failed: Vec<_> = failed.map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "these cases fail: {failed:#?}");
}

fn lists_in_pages(location: Location, store: &dyn Kv) {
    for part in 0..11 {
        let puts = (0..100).map(|one| Op::put(format!("a/{part}/{one}"), format!("{one:200}")));
        store.txn(&Txn::all(puts)).unwrap();
    }
    store.put(b"c/1", b"last").unwrap();
    let followed = Followed::start(location);
    followed.hears(&["Listed"]);
    followed.cache.sync().unwrap();
    assert!(followed.cache.is_current());
    followed.equals(store);
    assert_eq!(followed.cache.read(|all| all.prefix(b"a/").count()), 1100);
}

fn tells_changes_in_order(location: Location, store: &dyn Kv) {
    store.put(b"a/1", b"old").unwrap();
    let followed = Followed::start(location);
    followed.hears(&["Listed"]);
    let puts = ["c/1", "b/1", "a/1"].map(|key| Op::put(key, "new"));
    store.txn(&Txn::all(puts)).unwrap();
    store.delete(b"c/1").unwrap();
    let lease = store.lease_grant(60, 0).unwrap().id;
    let leased = Op::put_leased("a/2", "leased", lease);
    store.txn(&Txn::all([leased])).unwrap();
    store.lease_revoke(lease).unwrap();
    followed.hears(&["c/1 - new", "a/1 old new", "c/1 new -"]);
    followed.hears(&["a/2 - leased", "a/2 leased -"]);
    followed.equals(store);
    assert_eq!(followed.cache.cached(&RangeRequest::key("b/1")), None);
    assert_eq!(followed.cache.get(b"b/1").unwrap().unwrap().value, b"new");
}

fn sees_its_own_writes(location: Location, store: &dyn Kv) {
    let followed = Followed::start(location);
    followed.cache.sync().unwrap();
    for round in 0..20_u8 {
        followed.cache.put(b"a/1", &[round]).unwrap();
        let found = followed.cache.cached(&RangeRequest::key("a/1")).unwrap();
        assert_eq!(found.kvs[0].value, [round]);
    }
    followed.cache.delete(b"a/1").unwrap();
    followed.cache.put(b"outside", b"").unwrap();
    followed.equals(store);
}

/// Also past revisions of keys that the cache does not watch.
fn catches_up(location: Location, store: &dyn Kv) {
    let followed = Followed::start(location);
    for round in 0..20_u8 {
        store.put(&[b'a', b'/', round], b"").unwrap();
        store.delete(&[b'a', b'/', round / 2]).unwrap();
        store.put(b"outside", b"").unwrap();
        followed.cache.sync().unwrap();
        followed.equals(store);
    }
}

fn answers_as_the_store(location: Location, store: &dyn Kv) {
    let puts = ["a/1", "a/2", "a/3"].map(|key| Op::put(key, key));
    store.txn(&Txn::all(puts)).unwrap();
    let followed = Followed::start(location);
    followed.cache.sync().unwrap();
    let all = || RangeRequest::prefix("a/");
    let (keys_only, count_only) = (true, true);
    for request in [
        all().limit(2),
        all().limit(3),
        RangeRequest { keys_only, ..all() },
        RangeRequest {
            count_only,
            ..all()
        },
        RangeRequest::key("a/2"),
        RangeRequest::key("a/4"),
        RangeRequest::range("a/2", "a/3"),
        RangeRequest::range("a/3", "a/1"),
    ] {
        let cached = followed.cache.cached(&request);
        assert_eq!(cached, Some(store.range(&request).unwrap()), "{request:?}");
    }
    assert_eq!(followed.cache.cached(&all().at(1)), None);
}
