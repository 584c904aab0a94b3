//! Simulates power cuts and killed processes at the writes and syncs of the embedded store. Every
//! acknowledged commit must survive, and no commit may survive partially.

use netpipe_store::local::engine::StorageEngine;
use netpipe_store::state::MvccWriter;
use netpipe_store::{Compare, KvResult, Op, RangeRequest, Txn};

use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

/// Writes and syncs commit `number` of the workload: a counter, and other keys that must always
/// agree with the counter.
fn commit_synced(engine: &mut StorageEngine<FaultDisk>, number: u64) -> KvResult<()> {
    engine.write(0, |writer| apply_workload_txn(writer, number))
}

/// Writes commit `number` of the workload without syncing, so a power cut may undo the commit.
fn commit_unsynced(engine: &mut StorageEngine<FaultDisk>, number: u64) -> KvResult<()> {
    engine.write_unsynced(0, |writer| apply_workload_txn(writer, number))
}

fn apply_workload_txn(writer: &mut MvccWriter<'_>, number: u64) -> KvResult<()> {
    let response = writer.txn(&build_workload_txn(number))?;
    if number.is_multiple_of(4) {
        writer.compact(response.revision)?;
    }
    assert!(response.succeeded, "the commit before {number} is lost");
    Ok(())
}

fn build_workload_txn(number: u64) -> Txn {
    let text = number.to_string();
    let filler = vec![number as u8; (number as usize % 5) * 3000];
    let ops = [
        Op::put("counter", text.clone()),
        Op::put(format!("key/{number}"), filler),
        Op::put("mirror", text),
        Op::delete(format!("key/{}", number.saturating_sub(3))),
    ];

    let follows_previous_commit = Compare::value_equals("counter", (number - 1).to_string());
    if number == 1 {
        Txn::unconditional(ops)
    } else {
        Txn::when([follows_previous_commit]).then(ops)
    }
}

/// Returns the number of the last commit in the store, or 0 if the store is empty. Panics if a
/// commit was only partially applied.
fn verify_last_commit(engine: &StorageEngine<FaultDisk>) -> u64 {
    engine
        .with_reader(0, |reader| {
            let entries = reader.range(&RangeRequest::for_prefix(""))?.kvs;
            let value_of = |key: &[u8]| {
                let kv = entries.iter().find(|kv| kv.key == key)?;
                Some(String::from_utf8(kv.value.clone()).unwrap())
            };

            let counter = value_of(b"counter");
            assert_eq!(counter, value_of(b"mirror"), "half a commit");
            let number = counter.map_or(0, |text| text.parse().unwrap());

            let key_count = entries.iter().filter(|kv| kv.key.starts_with(b"key/")).count() as u64;
            assert_eq!(key_count, number.min(3), "half a commit");
            assert_eq!(reader.revision() as u64, number + 1);
            for kv in entries.iter().filter(|kv| kv.key.starts_with(b"key/")) {
                assert!(kv.value.iter().all(|byte| u64::from(*byte) == kv.mod_revision as u64 - 1));
            }

            Ok(number)
        })
        .unwrap()
}

/// Writes commits `from + 1..=to` until the disk fails. Returns the number of the last acknowledged
/// commit.
fn commit_until_failure(disk: &FaultDisk, from: u64, to: u64) -> u64 {
    let Ok(mut engine) = StorageEngine::open_or_create(disk.clone()) else {
        return from;
    };
    for number in from + 1..=to {
        if commit_synced(&mut engine, number).is_err() {
            return number - 1;
        }
    }
    to
}

/// Returns disk images that a power cut could leave, with various subsets of the unsynced writes
/// surviving.
fn disks_after_power_cut(disk: &FaultDisk, seed: u64) -> Vec<Vec<u8>> {
    let mut next_random = seeded_rng(seed);
    let mut keep_one_in =
        |divisor: u64| disk.contents_after_power_cut(|_| next_random().is_multiple_of(divisor));
    let mut images = vec![keep_one_in(2), keep_one_in(2), keep_one_in(8)];
    images.push(disk.contents_after_power_cut(|_| false));
    images.push(disk.contents_after_power_cut(|sector| sector == usize::MAX));

    // Sector 8 is the first sector of the journal, and sector 264 is the first of the redb
    // database.
    for first in [8, 264] {
        images.push(disk.contents_after_power_cut(|sector| sector != first));
        images.push(disk.contents_after_power_cut(|sector| (first..first + 2).contains(&sector)));
        images.push(disk.contents_after_power_cut(|sector| sector > first));
    }

    images.push(disk.page_cache_contents());
    images
}

/// Asserts that the last commit in a crashed disk image is within `acknowledged..=begun`, and that
/// the store accepts and persists a further commit.
fn assert_recovers(image: Vec<u8>, acknowledged: u64, begun: u64, scenario: &str) {
    let disk = FaultDisk::with_contents(image);
    let mut engine = StorageEngine::open_or_create(disk.clone())
        .unwrap_or_else(|error| panic!("{scenario}: {error}"));
    let last_commit = verify_last_commit(&engine);
    assert!(
        (acknowledged..=begun).contains(&last_commit),
        "{scenario}: {last_commit}, not {acknowledged}.."
    );

    commit_synced(&mut engine, last_commit + 1)
        .unwrap_or_else(|error| panic!("{scenario}: {error}"));
    drop(engine);

    let disk_after_cut = FaultDisk::with_contents(disk.contents_after_power_cut(|_| false));
    assert_eq!(
        verify_last_commit(&StorageEngine::open_or_create(disk_after_cut).unwrap()),
        last_commit + 1,
        "{scenario}"
    );
}

/// Cuts the power at every `stride`-th disk operation of commits `from + 1..=to`, and checks each
/// time that the store recovers.
fn cut_power_at_each_op(start: &FaultDisk, from: u64, to: u64, stride: usize) {
    let image = start.page_cache_contents();
    let reference_disk = FaultDisk::with_contents(image.clone());
    assert_eq!(commit_until_failure(&reference_disk, from, to), to);

    for operations in (0..reference_disk.op_count()).step_by(stride) {
        let disk = FaultDisk::with_contents(image.clone());
        disk.fail_after_ops(operations);
        let acknowledged = commit_until_failure(&disk, from, to);

        for (number, image) in
            disks_after_power_cut(&disk, operations as u64).into_iter().enumerate()
        {
            let scenario = format!("cut {number} after {operations} operations");
            assert_recovers(image, acknowledged, (acknowledged + 1).min(to), &scenario);
        }
    }
}

#[test]
fn power_cuts_while_the_store_is_made() {
    cut_power_at_each_op(&FaultDisk::default(), 0, 1, 1);
}

#[test]
fn power_cuts_within_commits() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 6);
    cut_power_at_each_op(&disk, 6, 9, 3);
}

/// Returns a disk whose next commit triggers the first checkpoint, and the number of the last
/// commit on that disk.
fn disk_before_checkpoint() -> (FaultDisk, u64) {
    let disk = FaultDisk::default();
    let mut number = 0;
    loop {
        let disk_before_commit = FaultDisk::with_contents(disk.page_cache_contents());
        let syncs = disk.sync_count();
        number += 1;
        commit_until_failure(&disk, number - 1, number);
        // A commit that takes more than one sync has made a checkpoint.
        if number > 1 && disk.sync_count() > syncs + 1 {
            return (disk_before_commit, number - 1);
        }
    }
}

#[test]
fn power_cuts_while_the_journal_is_checkpointed() {
    // The first checkpoint creates the redb database. The second checkpoint, below, modifies the
    // database.
    let (first_disk, number) = disk_before_checkpoint();
    cut_power_at_each_op(&first_disk, number, number + 2, 1);

    let disk = FaultDisk::with_contents(first_disk.page_cache_contents());
    let mut number = number + 1;
    commit_until_failure(&disk, number - 1, number);
    loop {
        let disk_before_commit = FaultDisk::with_contents(disk.page_cache_contents());
        let syncs = disk.sync_count();
        number += 1;
        commit_until_failure(&disk, number - 1, number);
        if disk.sync_count() > syncs + 1 {
            cut_power_at_each_op(&disk_before_commit, number - 1, number + 1, 1);
            return;
        }
    }
}

#[test]
fn a_power_cut_after_a_killed_writer_has_a_successor() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 5);
    kill_then_cut_power(&disk, 5);
}

#[test]
fn a_power_cut_after_a_writer_was_killed_in_a_checkpoint() {
    let (disk, number) = disk_before_checkpoint();
    kill_then_cut_power(&disk, number);
}

/// Kills a writer at each disk operation of commit `from + 1`, then cuts the power at several
/// points of the next writer's commit.
fn kill_then_cut_power(start: &FaultDisk, from: u64) {
    let reference_disk = FaultDisk::with_contents(start.page_cache_contents());
    commit_until_failure(&reference_disk, from, from + 1);

    for operations in 0..reference_disk.op_count() {
        // The first writer is killed, and leaves its writes in the page cache, unsynced.
        let disk = FaultDisk::with_contents(start.page_cache_contents());
        disk.fail_after_ops(operations);
        let acknowledged_before_kill = commit_until_failure(&disk, from, from + 1);

        // A second writer takes over, and the power is cut during its commit.
        disk.fail_after_ops(usize::MAX);
        let last_commit = verify_last_commit(&StorageEngine::open_or_create(disk.clone()).unwrap());
        assert!(last_commit >= acknowledged_before_kill);

        for further_operations in [operations % 17, 1, 2, 3] {
            let disk = disk.deep_copy();
            disk.fail_after_ops(further_operations);
            let acknowledged = match commit_until_failure(&disk, last_commit, last_commit + 1) {
                // The second writer's commit failed, so nothing new is acknowledged, not even a
                // commit that the killed writer left in the page cache.
                unchanged if unchanged == last_commit => acknowledged_before_kill,
                number => number,
            };

            for (number, image) in
                disks_after_power_cut(&disk, operations as u64).into_iter().enumerate()
            {
                let scenario = format!(
                    "kill after {operations}, cut {number} after {further_operations} more"
                );
                assert_recovers(image, acknowledged, last_commit + 1, &scenario);
            }
        }
    }
}

/// The numbers of the last commits that reached each stage.
#[derive(Debug, PartialEq, Eq)]
struct LastCommits {
    synced: u64,
    /// The last commit that returned success, synced or not.
    succeeded: u64,
    begun: u64,
}

impl LastCommits {
    fn all_at(number: u64) -> Self {
        Self { synced: number, succeeded: number, begun: number }
    }
}

/// Writes commits until the disk fails, syncing only every third commit. With `reopen`, each commit
/// uses a new engine.
fn commit_mixed_until_failure(disk: &FaultDisk, from: u64, to: u64, reopen: bool) -> LastCommits {
    let mut last = LastCommits::all_at(from);
    let mut engine = None;
    for number in from + 1..=to {
        if reopen {
            engine = None;
        }
        if engine.is_none() {
            engine = StorageEngine::open_or_create(disk.clone()).ok();
        }
        let Some(engine) = engine.as_mut() else {
            break;
        };

        last.begun = number;
        let is_synced = number.is_multiple_of(3);
        let result =
            if is_synced { commit_synced(engine, number) } else { commit_unsynced(engine, number) };
        if result.is_err() {
            break;
        }

        last.succeeded = number;
        if is_synced {
            last.synced = number;
        }
    }
    last
}

#[test]
fn power_cuts_around_commits_that_may_follow() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 6);
    // Test both a plain journal append and a commit that triggers a checkpoint.
    for (start, from) in [(disk, 6), disk_before_checkpoint()] {
        for reopen in [false, true] {
            cut_power_around_unsynced(&start, from, reopen);
        }
    }
}

fn cut_power_around_unsynced(start: &FaultDisk, from: u64, reopen: bool) {
    let to = from.next_multiple_of(3) + 6;
    let image = start.page_cache_contents();
    let reference_disk = FaultDisk::with_contents(image.clone());
    assert_eq!(
        commit_mixed_until_failure(&reference_disk, from, to, reopen),
        LastCommits::all_at(to)
    );

    for operations in 0..reference_disk.op_count() {
        let disk = FaultDisk::with_contents(image.clone());
        disk.fail_after_ops(operations);
        let last = commit_mixed_until_failure(&disk, from, to, reopen);

        for (number, image) in
            disks_after_power_cut(&disk, operations as u64).into_iter().enumerate()
        {
            let scenario = format!("cut {number} after {operations} operations");
            assert_recovers(image, last.synced, last.begun, &scenario);
        }

        let scenario = format!("kill after {operations} operations");
        assert_recovers(disk.page_cache_contents(), last.succeeded, last.begun, &scenario);
    }
}

#[test]
fn a_commit_that_may_follow_is_one_write_and_synced_by_the_next() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 5);
    let syncs = disk.sync_count();
    disk.fail_after_ops(1);
    commit_unsynced(&mut StorageEngine::open_or_create(disk.clone()).unwrap(), 6).unwrap();
    disk.fail_after_ops(usize::MAX);

    let last_commit_in = |image| {
        verify_last_commit(&StorageEngine::open_or_create(FaultDisk::with_contents(image)).unwrap())
    };
    assert_eq!((disk.sync_count(), last_commit_in(disk.page_cache_contents())), (syncs, 6));

    let read_only_engine = StorageEngine::open_read_only(disk.clone()).unwrap().unwrap();
    assert_eq!((verify_last_commit(&read_only_engine), disk.sync_count()), (6, syncs));

    // A power cut may lose the unsynced commit, but no earlier commit.
    assert_eq!(last_commit_in(disk.contents_after_power_cut(|_| false)), 5);

    commit_until_failure(&disk, 6, 7);
    assert_eq!(disk.sync_count(), syncs + 1);
    assert_eq!(last_commit_in(disk.contents_after_power_cut(|_| false)), 7);
}

#[test]
fn an_engine_kept_sees_what_others_add() {
    let disk = FaultDisk::default();
    commit_synced(&mut StorageEngine::open_or_create(disk.clone()).unwrap(), 1).unwrap();
    let mut long_lived_engine = StorageEngine::open_or_create(disk.clone()).unwrap();

    let mut reopen_count = 0;
    for number in (2..60).step_by(2) {
        assert_eq!(commit_until_failure(&disk, number - 1, number), number);
        if !long_lived_engine.catch_up_with_disk().unwrap() {
            // Another engine has checkpointed the journal, so this engine must be reopened.
            reopen_count += 1;
            long_lived_engine = StorageEngine::open_or_create(disk.clone()).unwrap();
        }
        assert_eq!(verify_last_commit(&long_lived_engine), number);
        commit_synced(&mut long_lived_engine, number + 1).unwrap();
    }

    assert!((1..=5).contains(&reopen_count), "{reopen_count}");
}

#[test]
fn a_commit_is_one_sync_open_and_close_included() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 20);

    // Only a commit with a checkpoint takes more than one sync.
    let mut checkpoints = 0;
    for number in 20..60 {
        let syncs_before = disk.sync_count();
        assert_eq!(commit_until_failure(&disk, number, number + 1), number + 1);
        if disk.sync_count() - syncs_before > 1 {
            checkpoints += 1;
        }
    }
    assert!((1..=5).contains(&checkpoints), "{checkpoints}");

    let syncs_before = disk.sync_count();
    let read_only_engine = StorageEngine::open_read_only(disk.clone()).unwrap().unwrap();
    assert_eq!(verify_last_commit(&read_only_engine), 60);
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    engine.write(0, |writer| writer.txn(&Txn::unconditional([Op::get("counter")]))).unwrap();
    drop(engine);

    assert_eq!(disk.sync_count(), syncs_before, "reads and empty transactions sync nothing");
}

#[test]
fn a_full_disk_refuses_the_commit_and_nothing_is_half_done() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 3);
    disk.set_capacity(Some(disk.page_cache_contents().len()));
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();

    let put = Txn::unconditional([Op::put("big", vec![1; 1 << 20]), Op::put("counter", "9")]);
    let error = engine.write(0, |writer| writer.txn(&put)).unwrap_err();
    let error = netpipe_base::Error::from(error);
    assert!(error.to_string().contains("disk is full"), "{error}");
    assert!(error.hints().iter().any(|hint| hint.contains("free some space")), "{error:?}");

    drop(engine);
    assert_eq!(commit_until_failure(&disk, 3, 4), 4, "a small commit still fits");

    disk.set_capacity(None);
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    assert_eq!(verify_last_commit(&engine), 4);
    let big_put = Txn::unconditional([Op::put("big", vec![1; 1 << 20])]);
    engine.write(0, |writer| writer.txn(&big_put)).unwrap();

    // A full disk also refuses the commit once the redb database exists, and the store stays
    // readable.
    disk.set_capacity(Some(disk.page_cache_contents().len()));
    let bigger_put = Txn::unconditional([Op::put("bigger", vec![1; 1 << 20])]);
    engine.write(0, |writer| writer.txn(&bigger_put)).unwrap_err();
    drop(engine);
    let engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    let count = |reader: &netpipe_store::state::MvccReader<'_>| {
        Ok(reader.range(&RangeRequest::for_prefix("big"))?.count)
    };
    assert_eq!(engine.with_reader(0, count).unwrap(), 1);

    disk.set_capacity(None);
    let mut engine = StorageEngine::open_or_create(disk).unwrap();
    engine.write(0, |writer| writer.txn(&bigger_put)).unwrap();
}

#[test]
fn a_disk_that_is_full_in_a_checkpoint_is_called_full() {
    let (first_disk, number) = disk_before_checkpoint();
    let second_disk = FaultDisk::with_contents(first_disk.page_cache_contents());
    commit_until_failure(&second_disk, number, number + 1);

    for (start, from) in [(first_disk, number), (second_disk, number + 1)] {
        let reference_disk = FaultDisk::with_contents(start.page_cache_contents());
        let to = from + 80;
        commit_until_failure(&reference_disk, from, to);
        let initial_size = start.page_cache_contents().len();
        let final_size = reference_disk.page_cache_contents().len();

        for capacity in (initial_size..final_size).step_by(32 << 10) {
            let disk = FaultDisk::with_contents(start.page_cache_contents());
            disk.set_capacity(Some(capacity));
            let mut acknowledged = from;
            let failure = loop {
                let opened = StorageEngine::open_or_create(disk.clone());
                match opened.and_then(|mut engine| commit_synced(&mut engine, acknowledged + 1)) {
                    Ok(()) if acknowledged + 1 == to => break None,
                    Ok(()) => acknowledged += 1,
                    Err(error) => break Some(error.to_string()),
                }
            };

            let is_reported_as_full =
                failure.as_ref().is_none_or(|message| message.contains("the disk is full"));
            assert!(is_reported_as_full, "with {capacity} bytes: {failure:?}");

            disk.set_capacity(None);
            let last_commit = verify_last_commit(&StorageEngine::open_or_create(disk).unwrap());
            assert!(last_commit >= acknowledged, "with {capacity} bytes: {last_commit}");
        }
    }
}

#[test]
fn a_failed_sync_is_not_seen_by_the_next_reader() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 3);
    let reference_disk = FaultDisk::with_contents(disk.page_cache_contents());
    commit_until_failure(&reference_disk, 3, 4);

    // The last operation of a commit is its sync.
    disk.fail_after_ops(reference_disk.op_count() - 1);
    assert_eq!(commit_until_failure(&disk, 3, 4), 3);

    disk.fail_after_ops(usize::MAX);
    let last_commit = verify_last_commit(&StorageEngine::open_or_create(disk).unwrap());
    assert!((3..=4).contains(&last_commit));
}
