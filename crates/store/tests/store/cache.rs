//! The cache of the embedded store.

use std::fs;
use std::path::Path;
use std::sync::mpsc;

use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::{Kv, KvCacheEvent, LocalKv, StoreLocation};

use crate::conformance::cache::{self, ObservedCache};

fn embedded_location(state_dir: &Path) -> StoreLocation {
    let state_dir = state_dir.to_owned();
    let mark = Vec::new();
    StoreLocation::Host { state_dir, mark }
}

#[test]
fn the_cache_of_the_embedded_store_conforms() {
    let dir = tempfile::tempdir().unwrap();
    let count = std::cell::Cell::new(0);
    cache::run_all_cases(|| {
        let dir = dir.path().join(count.replace(count.get() + 1).to_string());
        (embedded_location(&dir), LocalKv::open(&dir).unwrap())
    });
}

#[test]
fn a_cache_makes_no_store_and_finds_the_one_that_comes() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("var/lib/netpipe");
    let followed = ObservedCache::start(embedded_location(&state_dir));
    followed.expect_events(&["Listed"]);
    followed.cache.wait_until_current().unwrap();
    assert_eq!(followed.cache.get(b"outside").unwrap(), None);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    LocalKv::open(&state_dir)
        .unwrap()
        .put(b"a/1", b"1")
        .unwrap();
    followed.expect_events(&["a/1 - 1"]);
}

#[test]
fn a_cache_lists_again_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalKv::open(dir.path()).unwrap();
    let followed = ObservedCache::start(embedded_location(dir.path()));
    followed.expect_events(&["Listed"]);
    // A subscriber holds the cache up until the history is gone.
    let (release, released) = mpsc::channel::<()>();
    followed.cache.subscribe(move |change, _| {
        if let KvCacheEvent::Key { .. } = change {
            let _ = released.recv();
        }
    });
    store.put(b"a/1", b"1").unwrap();
    followed.expect_events(&["a/1 - 1"]);
    store.delete(b"a/1").unwrap();
    store.compact(store.put(b"a/2", b"2").unwrap()).unwrap();
    drop(release);
    followed.expect_events(&["Listed"]);
    followed.assert_matches_store(&store);
}

#[test]
fn a_cache_follows_a_store_from_a_backup() {
    // The backup is behind the cache, or has passed it with other changes.
    for later in [0, 5] {
        let dir = tempfile::tempdir().unwrap();
        let backup = tempfile::tempdir().unwrap();
        let file = dir.path().join(STORE_FILE_NAME);
        let saved = backup.path().join(STORE_FILE_NAME);
        let store = LocalKv::open(dir.path()).unwrap();
        store.put(b"a/1", b"saved").unwrap();
        fs::copy(&file, &saved).unwrap();
        store.put(b"a/1", b"lost").unwrap();
        let followed = ObservedCache::start(embedded_location(dir.path()));
        followed.expect_events(&["Listed"]);
        for _ in 0..later {
            let restored = LocalKv::open(backup.path()).unwrap();
            restored.put(b"outside", b"").unwrap();
        }
        fs::rename(&saved, &file).unwrap();
        followed.expect_event_after_outage("Listed");
        followed.assert_matches_store(&store);
    }
}

#[test]
fn a_cache_keeps_its_contents_while_the_file_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(STORE_FILE_NAME);
    LocalKv::open(dir.path())
        .unwrap()
        .put(b"a/1", b"1")
        .unwrap();
    let followed = ObservedCache::start(embedded_location(dir.path()));
    followed.expect_events(&["Listed"]);
    let whole = fs::read(&file).unwrap();
    let replace = |bytes: &[u8]| {
        fs::write(dir.path().join("new"), bytes).unwrap();
        fs::rename(dir.path().join("new"), &file).unwrap();
    };
    replace(b"no store");
    followed.expect_events(&["Lost"]);
    assert!(followed.cache.is_disconnected() && followed.cache.wait_until_current().is_err());
    assert_eq!(followed.cache.get(b"a/1").unwrap().unwrap().value, b"1");
    replace(&whole);
    followed.expect_events(&["Resumed"]);
    assert!(followed.cache.is_current());
}

#[test]
fn readers_do_not_wake_a_cache() {
    let dir = tempfile::tempdir().unwrap();
    LocalKv::open(dir.path())
        .unwrap()
        .put(b"a/1", b"1")
        .unwrap();
    let followed = ObservedCache::start(embedded_location(dir.path()));
    followed.expect_events(&["Listed"]);
    let (tell, told) = mpsc::channel();
    followed.cache.subscribe(move |change, _| {
        if let KvCacheEvent::Key { .. } = change {
            let _ = tell.send(fs::canonicalize("/proc/thread-self").unwrap());
        }
    });
    LocalKv::open(dir.path())
        .unwrap()
        .put(b"a/1", b"2")
        .unwrap();
    let status = told.recv().unwrap().join("status");
    // The times that the thread has gone to sleep, once it sleeps.
    let sleeps = || loop {
        let status = fs::read_to_string(&status).unwrap();
        let mut lines = status.lines();
        if status.contains("(sleeping)") {
            break lines
                .find(|line| line.starts_with("voluntary_"))
                .unwrap()
                .to_owned();
        }
    };
    followed.cache.wait_until_current().unwrap();
    let read_often = || {
        let before = sleeps();
        for _ in 0..50 {
            let reader = LocalKv::open(dir.path()).unwrap();
            assert!(reader.get(b"a/1").unwrap().is_some());
        }
        sleeps() == before
    };
    // The first round may see the end of the write's handling.
    assert!(read_often() || read_often());
}
