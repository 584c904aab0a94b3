//! Power cuts and full disks while the state is checkpointed into its image, and bits that flip in
//! it.

use std::collections::BTreeMap;

use netpipe_kv_server::state_machine::{QuotaAndAuthConfig, StateMachine};
use netpipe_store::RangeRequest;

use super::support::{
    RandomCommandLog, applied_index, format_full_state, hash_state, open_on_disk, try_apply_change,
};
use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

const ENTRIES_PER_CHECKPOINT: u64 = 12;

/// Applies a log, with a checkpoint after each few entries, until the disk dies; returns up to
/// where there must be checkpoints.
async fn apply_until_disk_fails(disk: &FaultDisk, log: &mut RandomCommandLog, to: u64) -> u64 {
    let options = QuotaAndAuthConfig::default();
    let Ok(machine) = StateMachine::open_on_disk(std::sync::Arc::new(disk.clone()), &options)
    else {
        return 0;
    };
    let mut checkpointed = applied_index(&machine);
    while checkpointed < to {
        for index in checkpointed + 1..=checkpointed + ENTRIES_PER_CHECKPOINT {
            let change = log.changes[index as usize - 1].clone();
            // A compaction begins a checkpoint of its own, which may be the one that fails.
            if try_apply_change(&machine, index, change).await.is_err() {
                return checkpointed;
            }
        }
        if machine.write_checkpoint().await.is_err() {
            assert!(
                machine.with_reader(|reader| Ok(reader.revision())).is_err(),
                "it must stop"
            );
            return checkpointed;
        }
        checkpointed += ENTRIES_PER_CHECKPOINT;
    }
    checkpointed
}

#[tokio::test]
async fn a_power_cut_anywhere_in_a_checkpoint_costs_nothing_that_is_in_the_log() {
    let to = 4 * ENTRIES_PER_CHECKPOINT;
    let mut log = RandomCommandLog::with_length(3, to as usize);
    // The hash at each place where a checkpoint may be.
    let mut hashes = BTreeMap::new();
    let whole = FaultDisk::default();
    let reference = open_on_disk(&FaultDisk::default());
    hashes.insert(0, hash_state(&reference));
    for index in 1..=to {
        log.apply_range(&reference, index, index).await;
        hashes.insert(index, hash_state(&reference));
    }
    let wanted = format_full_state(&reference);
    assert_eq!(apply_until_disk_fails(&whole, &mut log, to).await, to);
    let operations = whole.op_count();
    let mut seen = std::collections::BTreeSet::new();
    for cut in (0..operations).step_by(5) {
        let disk = FaultDisk::default();
        disk.fail_after_ops(cut);
        let acknowledged = apply_until_disk_fails(&disk, &mut log, to).await;
        let mut dice = seeded_rng(cut as u64);
        let mut images = vec![
            disk.page_cache_contents(),
            disk.contents_after_power_cut(|_| false),
        ];
        images.push(disk.contents_after_power_cut(|_| dice().is_multiple_of(2)));
        images.push(disk.contents_after_power_cut(|sector| sector != 16));
        for image in images {
            let machine = open_on_disk(&FaultDisk::with_contents(image));
            let at = applied_index(&machine);
            assert!(at >= acknowledged, "cut {cut}: {at}, not {acknowledged}");
            assert_eq!(
                Some(&hash_state(&machine)),
                hashes.get(&at),
                "cut {cut}: at {at}"
            );
            seen.insert(at);
            log.apply_range(&machine, at + 1, to).await;
            assert_eq!(format_full_state(&machine), wanted, "cut {cut}");
        }
    }
    // Compactions may have had others made.
    let checkpoints = to / ENTRIES_PER_CHECKPOINT;
    assert!(
        seen.len() as u64 > checkpoints,
        "checkpoints were cut before and after: {seen:?}"
    );
}

#[tokio::test]
async fn a_full_disk_holds_the_checkpoint_up_and_nothing_else() {
    let disk = FaultDisk::default();
    let machine = open_on_disk(&disk);
    let mut log = RandomCommandLog::with_length(9, 60);
    log.apply_range(&machine, 1, 20).await;
    machine.write_checkpoint().await.unwrap();
    log.apply_range(&machine, 21, 40).await;
    disk.set_capacity(Some(4096));
    let checkpointing = machine.clone();
    let checkpoint = tokio::spawn(async move { checkpointing.write_checkpoint().await });
    tokio::task::yield_now().await;
    log.apply_range(&machine, 41, 60).await;
    let found = machine
        .with_reader(|reader| reader.range(&RangeRequest::for_prefix("k")))
        .unwrap();
    assert!(!found.kvs.is_empty());
    assert!(!checkpoint.is_finished());
    disk.set_capacity(None);
    checkpoint.await.unwrap().unwrap();
    let reference = open_on_disk(&FaultDisk::default());
    log.apply_range(&reference, 1, 60).await;
    assert_eq!(format_full_state(&machine), format_full_state(&reference));
}

#[tokio::test]
async fn a_flipped_bit_is_found_and_never_served() {
    let disk = FaultDisk::default();
    let machine = open_on_disk(&disk);
    let mut log = RandomCommandLog::with_length(5, 400);
    let mut hashes = vec![hash_state(&machine)];
    for from in [1, 201] {
        log.apply_range(&machine, from, from + 199).await;
        machine.write_checkpoint().await.unwrap();
        hashes.push(hash_state(&machine));
    }
    drop(machine);
    let image = disk.page_cache_contents();
    let used = image.iter().rposition(|byte| *byte != 0).unwrap();
    let mut dice = seeded_rng(11);
    let mut found = 0;
    let mut words = 0;
    for number in 0..300 {
        // Every byte of the head, then anywhere.
        let at = if number < 16 {
            number
        } else {
            dice() as usize % used
        };
        let mut damaged = image.clone();
        damaged[at] ^= 1 << (dice() % 8);
        let opened = StateMachine::open_on_disk(
            std::sync::Arc::new(FaultDisk::with_contents(damaged)),
            &QuotaAndAuthConfig::default(),
        );
        let read =
            opened.and_then(|machine| machine.with_reader(|reader| reader.hash_replicated_state()));
        match read {
            Ok(hash) => assert!(
                hashes.contains(&hash),
                "byte {at}: something else is served"
            ),
            Err(error) => {
                found += 1;
                let error = netpipe_base::Error::from(error);
                words += usize::from(error.to_string().contains("damaged"));
            }
        }
    }
    assert!(
        found > 50 && words > found / 2,
        "{found} were found, {words} as damage"
    );
}
