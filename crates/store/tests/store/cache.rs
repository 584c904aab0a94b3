//! Tests of `KvCache` on the embedded store.

use std::fs;
use std::path::Path;
use std::sync::mpsc;

use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::{Kv, KvCacheEvent, LocalKv, StoreLocation};

use crate::conformance::cache::{self, ObservedCache};

fn embedded_location(state_dir: &Path) -> StoreLocation {
    StoreLocation::Host { state_dir: state_dir.to_owned(), marker_key: Vec::new() }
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
    let observed = ObservedCache::start(embedded_location(&state_dir));
    observed.expect_events(&["Listed"]);
    observed.cache.wait_until_current().unwrap();
    assert_eq!(observed.cache.get(b"outside").unwrap(), None);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    LocalKv::open(&state_dir).unwrap().put(b"a/1", b"1").unwrap();
    // The event means: the key `a/1` had no value before, and now has the value `1`.
    observed.expect_events(&["a/1 - 1"]);
}

#[test]
fn a_cache_lists_again_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalKv::open(dir.path()).unwrap();
    let observed = ObservedCache::start(embedded_location(dir.path()));
    observed.expect_events(&["Listed"]);

    // Block the cache in a subscriber until the history has been compacted.
    let (release, released) = mpsc::channel::<()>();
    observed.cache.subscribe(move |change, _| {
        if let KvCacheEvent::Key { .. } = change {
            let _ = released.recv();
        }
    });

    store.put(b"a/1", b"1").unwrap();
    observed.expect_events(&["a/1 - 1"]);
    store.delete(b"a/1").unwrap();
    store.compact(store.put(b"a/2", b"2").unwrap()).unwrap();
    drop(release);
    observed.expect_events(&["Listed"]);
    observed.assert_matches_store(&store);
}

#[test]
fn a_cache_follows_a_store_from_a_backup() {
    // The restored backup's revision is either behind the cache's, or ahead of it because of other
    // changes.
    for extra_writes in [0, 5] {
        let dir = tempfile::tempdir().unwrap();
        let backup = tempfile::tempdir().unwrap();
        let file = dir.path().join(STORE_FILE_NAME);
        let saved = backup.path().join(STORE_FILE_NAME);
        let store = LocalKv::open(dir.path()).unwrap();
        store.put(b"a/1", b"saved").unwrap();
        fs::copy(&file, &saved).unwrap();
        store.put(b"a/1", b"lost").unwrap();
        let observed = ObservedCache::start(embedded_location(dir.path()));
        observed.expect_events(&["Listed"]);

        for _ in 0..extra_writes {
            let restored = LocalKv::open(backup.path()).unwrap();
            restored.put(b"outside", b"").unwrap();
        }
        fs::rename(&saved, &file).unwrap();
        observed.expect_event_after_outage("Listed");
        observed.assert_matches_store(&store);
    }
}

#[test]
fn a_cache_keeps_its_contents_while_the_file_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(STORE_FILE_NAME);
    LocalKv::open(dir.path()).unwrap().put(b"a/1", b"1").unwrap();
    let observed = ObservedCache::start(embedded_location(dir.path()));
    observed.expect_events(&["Listed"]);

    let intact = fs::read(&file).unwrap();
    let replace = |bytes: &[u8]| {
        fs::write(dir.path().join("new"), bytes).unwrap();
        fs::rename(dir.path().join("new"), &file).unwrap();
    };

    replace(b"no store");
    observed.expect_events(&["Lost"]);
    assert!(observed.cache.is_disconnected() && observed.cache.wait_until_current().is_err());
    assert_eq!(observed.cache.get(b"a/1").unwrap().unwrap().value, b"1");

    replace(&intact);
    observed.expect_events(&["Resumed"]);
    assert!(observed.cache.is_current());
}

/// Waits until the thread with this `/proc` status file sleeps, and returns the line with its count
/// of voluntary context switches.
fn wait_for_sleep_and_count_switches(status_path: &Path) -> String {
    loop {
        let status = fs::read_to_string(status_path).unwrap();
        if status.contains("(sleeping)") {
            let line = status.lines().find(|line| line.starts_with("voluntary_"));
            return line.unwrap().to_owned();
        }
    }
}

#[test]
fn readers_do_not_wake_a_cache() {
    let dir = tempfile::tempdir().unwrap();
    LocalKv::open(dir.path()).unwrap().put(b"a/1", b"1").unwrap();
    let observed = ObservedCache::start(embedded_location(dir.path()));
    observed.expect_events(&["Listed"]);

    // Find the cache's thread, on which subscribers run.
    let (sender, thread_dirs) = mpsc::channel();
    observed.cache.subscribe(move |change, _| {
        if let KvCacheEvent::Key { .. } = change {
            let _ = sender.send(fs::canonicalize("/proc/thread-self").unwrap());
        }
    });
    LocalKv::open(dir.path()).unwrap().put(b"a/1", b"2").unwrap();
    let status = thread_dirs.recv().unwrap().join("status");

    let sleep_count = || wait_for_sleep_and_count_switches(&status);

    observed.cache.wait_until_current().unwrap();
    let stays_asleep_during_reads = || {
        let before = sleep_count();
        for _ in 0..50 {
            let reader = LocalKv::open(dir.path()).unwrap();
            assert!(reader.get(b"a/1").unwrap().is_some());
        }
        sleep_count() == before
    };
    // Try twice, because the first round may overlap the end of handling the write.
    assert!(stays_asleep_during_reads() || stays_asleep_during_reads());
}
