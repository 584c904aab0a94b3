//! Power cuts and kills at every write and sync: every acknowledged commit must be there
//! afterwards, and no half of one.

use netpipe_store::local::engine::StorageEngine;
use netpipe_store::state::MvccWriter;
use netpipe_store::{Compare, KvResult, Op, RangeRequest, Txn};

use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

/// One commit of the workload: a counter and two keys that must always agree with it.
fn commit_synced(engine: &mut StorageEngine<FaultDisk>, number: u64) -> KvResult<()> {
    engine.write(0, |writer| apply_workload_txn(writer, number))
}

/// As [`commit_synced`], with a commit that a power cut may undo.
fn commit_unsynced(engine: &mut StorageEngine<FaultDisk>, number: u64) -> KvResult<()> {
    engine.write_unsynced(0, |writer| apply_workload_txn(writer, number))
}

fn apply_workload_txn(writer: &mut MvccWriter<'_>, number: u64) -> KvResult<()> {
    let done = writer.txn(&build_workload_txn(number))?;
    if number.is_multiple_of(4) {
        writer.compact(done.revision)?;
    }
    assert!(done.succeeded, "the commit before {number} is lost");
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
    let before = Compare::value_equals("counter", (number - 1).to_string());
    if number == 1 {
        Txn::unconditional(ops)
    } else {
        Txn::when([before]).then(ops)
    }
}

/// The last commit that a disk holds, checked for wholeness; 0 if it holds none.
fn verify_last_commit(engine: &StorageEngine<FaultDisk>) -> u64 {
    engine
        .with_reader(0, |reader| {
            let all = reader.range(&RangeRequest::for_prefix(""))?.kvs;
            let value = |key: &[u8]| {
                let kv = all.iter().find(|kv| kv.key == key)?;
                Some(String::from_utf8(kv.value.clone()).unwrap())
            };
            let counter = value(b"counter");
            assert_eq!(counter, value(b"mirror"), "half a commit");
            let number = counter.map_or(0, |text| text.parse().unwrap());
            let kept = all.iter().filter(|kv| kv.key.starts_with(b"key/")).count() as u64;
            assert_eq!(kept, number.min(3), "half a commit");
            assert_eq!(reader.revision() as u64, number + 1);
            for kv in all.iter().filter(|kv| kv.key.starts_with(b"key/")) {
                assert!(
                    kv.value
                        .iter()
                        .all(|byte| u64::from(*byte) == kv.mod_revision as u64 - 1)
                );
            }
            Ok(number)
        })
        .unwrap()
}

/// Works until the disk dies; returns the last acknowledged commit.
fn commit_until_failure(disk: &FaultDisk, from: u64, to: u64) -> u64 {
    let Ok(mut engine) = StorageEngine::open_or_create(disk.clone()) else {
        return from;
    };
    (from + 1..=to)
        .find(|number| commit_synced(&mut engine, *number).is_err())
        .map_or(to, |n| n - 1)
}

/// Ways a power cut treats what was not synced.
fn disks_after_power_cut(disk: &FaultDisk, seed: u64) -> Vec<Vec<u8>> {
    let mut dice = seeded_rng(seed);
    let mut odds = |of: u64| disk.contents_after_power_cut(|_| dice().is_multiple_of(of));
    let mut all = vec![odds(2), odds(2), odds(8)];
    all.push(disk.contents_after_power_cut(|_| false));
    all.push(disk.contents_after_power_cut(|sector| sector == usize::MAX));
    // Sector 8 is the journal's first, 264 is redb's.
    for first in [8, 264] {
        all.push(disk.contents_after_power_cut(|sector| sector != first));
        all.push(disk.contents_after_power_cut(|sector| (first..first + 2).contains(&sector)));
        all.push(disk.contents_after_power_cut(|sector| sector > first));
    }
    all.push(disk.page_cache_contents());
    all
}

/// Checks a disk after a crash, and that it works on from there.
fn assert_recovers(image: Vec<u8>, acknowledged: u64, begun: u64, what: &str) {
    let disk = FaultDisk::with_contents(image);
    let mut engine =
        StorageEngine::open_or_create(disk.clone()).unwrap_or_else(|e| panic!("{what}: {e}"));
    let found = verify_last_commit(&engine);
    assert!(
        (acknowledged..=begun).contains(&found),
        "{what}: {found}, not {acknowledged}.."
    );
    commit_synced(&mut engine, found + 1).unwrap_or_else(|e| panic!("{what}: {e}"));
    drop(engine);
    let after = FaultDisk::with_contents(disk.contents_after_power_cut(|_| false));
    assert_eq!(
        verify_last_commit(&StorageEngine::open_or_create(after).unwrap()),
        found + 1,
        "{what}"
    );
}

/// Cuts the power at each operation of commits `from + 1..=to` on a disk.
fn cut_power_at_each_op(start: &FaultDisk, from: u64, to: u64, stride: usize) {
    let image = start.page_cache_contents();
    let whole = FaultDisk::with_contents(image.clone());
    assert_eq!(commit_until_failure(&whole, from, to), to);
    for operations in (0..whole.op_count()).step_by(stride) {
        let disk = FaultDisk::with_contents(image.clone());
        disk.fail_after_ops(operations);
        let acknowledged = commit_until_failure(&disk, from, to);
        for (number, image) in disks_after_power_cut(&disk, operations as u64)
            .into_iter()
            .enumerate()
        {
            let what = format!("cut {number} after {operations} operations");
            assert_recovers(image, acknowledged, (acknowledged + 1).min(to), &what);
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

/// A disk with commits on it, the last of them the one before which a checkpoint happens next.
fn disk_before_checkpoint() -> (FaultDisk, u64) {
    let disk = FaultDisk::default();
    let mut number = 0;
    loop {
        let before = FaultDisk::with_contents(disk.page_cache_contents());
        let syncs = disk.sync_count();
        number += 1;
        commit_until_failure(&disk, number - 1, number);
        if number > 1 && disk.sync_count() > syncs + 1 {
            return (before, number - 1);
        }
    }
}

#[test]
fn power_cuts_while_the_journal_is_checkpointed() {
    // The first checkpoint makes redb's part, the second changes it.
    let (first, number) = disk_before_checkpoint();
    cut_power_at_each_op(&first, number, number + 2, 1);
    let disk = FaultDisk::with_contents(first.page_cache_contents());
    let mut number = number + 1;
    commit_until_failure(&disk, number - 1, number);
    loop {
        let before = FaultDisk::with_contents(disk.page_cache_contents());
        let syncs = disk.sync_count();
        number += 1;
        commit_until_failure(&disk, number - 1, number);
        if disk.sync_count() > syncs + 1 {
            cut_power_at_each_op(&before, number - 1, number + 1, 1);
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

/// Kills a writer at each operation of commit `from + 1`, and cuts the power at some point of
/// what the next one does.
fn kill_then_cut_power(start: &FaultDisk, from: u64) {
    let whole = FaultDisk::with_contents(start.page_cache_contents());
    commit_until_failure(&whole, from, from + 1);
    for operations in 0..whole.op_count() {
        // The first writer is killed, and leaves its writes in the page cache, unsynced.
        let disk = FaultDisk::with_contents(start.page_cache_contents());
        disk.fail_after_ops(operations);
        let before = commit_until_failure(&disk, from, from + 1);
        // The second goes on, and the power goes at some point.
        disk.fail_after_ops(usize::MAX);
        let found = verify_last_commit(&StorageEngine::open_or_create(disk.clone()).unwrap());
        assert!(found >= before);
        for second in [operations % 17, 1, 2, 3] {
            let disk = disk.deep_copy();
            disk.fail_after_ops(second);
            let acknowledged = match commit_until_failure(&disk, found, found + 1) {
                // The rediscovered data was not acknowledged either.
                nothing if nothing == found => before,
                number => number,
            };
            for (number, image) in disks_after_power_cut(&disk, operations as u64)
                .into_iter()
                .enumerate()
            {
                let what = format!("kill after {operations}, cut {number} after {second} more");
                assert_recovers(image, acknowledged, found + 1, &what);
            }
        }
    }
}

/// Commits that may follow, by turns with ones that may not, until the disk dies. Returns the last
/// one that must be there, the last one that was acknowledged, and the last one begun.
fn commit_mixed_until_failure(
    disk: &FaultDisk,
    from: u64,
    to: u64,
    reopen: bool,
) -> (u64, u64, u64) {
    let mut acknowledged = from;
    let mut engine = None;
    for number in from + 1..=to {
        if reopen {
            engine = None;
        }
        if engine.is_none() {
            engine = StorageEngine::open_or_create(disk.clone()).ok();
        }
        let Some(engine) = engine.as_mut() else {
            return (acknowledged, number - 1, number - 1);
        };
        let later = !number.is_multiple_of(3);
        let done = if later {
            commit_unsynced(engine, number)
        } else {
            commit_synced(engine, number)
        };
        match done {
            Err(_) => return (acknowledged, number - 1, number),
            Ok(()) if later => {}
            Ok(()) => acknowledged = number,
        }
    }
    (acknowledged, to, to)
}

#[test]
fn power_cuts_around_commits_that_may_follow() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 6);
    // In the journal, and where it is checkpointed.
    for (start, from) in [(disk, 6), disk_before_checkpoint()] {
        for reopen in [false, true] {
            cut_power_around_unsynced(&start, from, reopen);
        }
    }
}

fn cut_power_around_unsynced(start: &FaultDisk, from: u64, reopen: bool) {
    let to = from.next_multiple_of(3) + 6;
    let image = start.page_cache_contents();
    let whole = FaultDisk::with_contents(image.clone());
    assert_eq!(
        commit_mixed_until_failure(&whole, from, to, reopen),
        (to, to, to)
    );
    for operations in 0..whole.op_count() {
        let disk = FaultDisk::with_contents(image.clone());
        disk.fail_after_ops(operations);
        let (acknowledged, told, begun) = commit_mixed_until_failure(&disk, from, to, reopen);
        for (number, image) in disks_after_power_cut(&disk, operations as u64)
            .into_iter()
            .enumerate()
        {
            let what = format!("cut {number} after {operations} operations");
            assert_recovers(image, acknowledged, begun, &what);
        }
        let what = format!("kill after {operations} operations");
        assert_recovers(disk.page_cache_contents(), told, begun, &what);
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
    let seen = |image| {
        verify_last_commit(&StorageEngine::open_or_create(FaultDisk::with_contents(image)).unwrap())
    };
    assert_eq!(
        (disk.sync_count(), seen(disk.page_cache_contents())),
        (syncs, 6)
    );
    let shared = StorageEngine::open_read_only(disk.clone())
        .unwrap()
        .unwrap();
    assert_eq!((verify_last_commit(&shared), disk.sync_count()), (6, syncs));
    // The power may take it, alone.
    assert_eq!(seen(disk.contents_after_power_cut(|_| false)), 5);
    commit_until_failure(&disk, 6, 7);
    assert_eq!(disk.sync_count(), syncs + 1);
    assert_eq!(seen(disk.contents_after_power_cut(|_| false)), 7);
}

#[test]
fn an_engine_kept_sees_what_others_add() {
    let disk = FaultDisk::default();
    commit_synced(&mut StorageEngine::open_or_create(disk.clone()).unwrap(), 1).unwrap();
    let mut kept = StorageEngine::open_or_create(disk.clone()).unwrap();
    let mut stale = 0;
    for number in (2..60).step_by(2) {
        assert_eq!(commit_until_failure(&disk, number - 1, number), number);
        if !kept.catch_up_with_disk().unwrap() {
            // Somebody has checkpointed the journal.
            stale += 1;
            kept = StorageEngine::open_or_create(disk.clone()).unwrap();
        }
        assert_eq!(verify_last_commit(&kept), number);
        commit_synced(&mut kept, number + 1).unwrap();
    }
    assert!((1..=5).contains(&stale), "{stale}");
}

#[test]
fn a_commit_is_one_sync_open_and_close_included() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 20);
    let checkpoints = (20..60).filter(|number| {
        let before = disk.sync_count();
        assert_eq!(commit_until_failure(&disk, *number, number + 1), number + 1);
        disk.sync_count() - before > 1
    });
    let checkpoints = checkpoints.count();
    assert!((1..=5).contains(&checkpoints), "{checkpoints}");
    let before = disk.sync_count();
    let shared = StorageEngine::open_read_only(disk.clone())
        .unwrap()
        .unwrap();
    assert_eq!(verify_last_commit(&shared), 60);
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    engine
        .write(0, |writer| {
            writer.txn(&Txn::unconditional([Op::get("counter")]))
        })
        .unwrap();
    drop(engine);
    assert_eq!(
        disk.sync_count(),
        before,
        "reads and empty transactions sync nothing"
    );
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
    assert!(
        error
            .hints()
            .iter()
            .any(|hint| hint.contains("free some space")),
        "{error:?}"
    );
    drop(engine);
    assert_eq!(
        commit_until_failure(&disk, 3, 4),
        4,
        "a small commit still fits"
    );
    disk.set_capacity(None);
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    assert_eq!(verify_last_commit(&engine), 4);
    let other = Txn::unconditional([Op::put("big", vec![1; 1 << 20])]);
    engine.write(0, |writer| writer.txn(&other)).unwrap();
    // Nor is it when redb's part is there already; and it can be read all the while.
    disk.set_capacity(Some(disk.page_cache_contents().len()));
    let bigger = Txn::unconditional([Op::put("bigger", vec![1; 1 << 20])]);
    engine.write(0, |writer| writer.txn(&bigger)).unwrap_err();
    drop(engine);
    let engine = StorageEngine::open_or_create(disk.clone()).unwrap();
    let count = |reader: &netpipe_store::state::MvccReader<'_>| {
        Ok(reader.range(&RangeRequest::for_prefix("big"))?.count)
    };
    assert_eq!(engine.with_reader(0, count).unwrap(), 1);
    disk.set_capacity(None);
    let mut engine = StorageEngine::open_or_create(disk).unwrap();
    engine.write(0, |writer| writer.txn(&bigger)).unwrap();
}

#[test]
fn a_disk_that_is_full_in_a_checkpoint_is_called_full() {
    let (first, number) = disk_before_checkpoint();
    let second = FaultDisk::with_contents(first.page_cache_contents());
    commit_until_failure(&second, number, number + 1);
    for (start, from) in [(first, number), (second, number + 1)] {
        let whole = FaultDisk::with_contents(start.page_cache_contents());
        let to = from + 80;
        commit_until_failure(&whole, from, to);
        let least = start.page_cache_contents().len();
        let most = whole.page_cache_contents().len();
        for room in (least..most).step_by(32 << 10) {
            let disk = FaultDisk::with_contents(start.page_cache_contents());
            disk.set_capacity(Some(room));
            let mut acknowledged = from;
            let refused = loop {
                let opened = StorageEngine::open_or_create(disk.clone());
                match opened.and_then(|mut engine| commit_synced(&mut engine, acknowledged + 1)) {
                    Ok(()) if acknowledged + 1 == to => break None,
                    Ok(()) => acknowledged += 1,
                    Err(error) => break Some(error.to_string()),
                }
            };
            let full = refused
                .as_ref()
                .is_none_or(|why| why.contains("the disk is full"));
            assert!(full, "with {room} bytes: {refused:?}");
            disk.set_capacity(None);
            let found = verify_last_commit(&StorageEngine::open_or_create(disk).unwrap());
            assert!(found >= acknowledged, "with {room} bytes: {found}");
        }
    }
}

#[test]
fn a_failed_sync_is_not_seen_by_the_next_reader() {
    let disk = FaultDisk::default();
    commit_until_failure(&disk, 0, 3);
    let whole = FaultDisk::with_contents(disk.page_cache_contents());
    commit_until_failure(&whole, 3, 4);
    // The last operation of a commit is its sync.
    disk.fail_after_ops(whole.op_count() - 1);
    assert_eq!(commit_until_failure(&disk, 3, 4), 3);
    disk.fail_after_ops(usize::MAX);
    let found = verify_last_commit(&StorageEngine::open_or_create(disk).unwrap());
    assert!((3..=4).contains(&found));
}
