//! Tests of power cuts and full disks during checkpoints, and of flipped bits in the database.

use std::collections::BTreeMap;

use netpipe_kv_server::state_machine::{StateMachine, StateMachineConfig};
use netpipe_store::RangeRequest;

use super::support::{
    RandomCommandLog, applied_index, format_full_state, hash_state, open_on_disk, try_apply_change,
};
use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

const ENTRIES_PER_CHECKPOINT: u64 = 12;

/// Applies `log` up to `last_index` with regular checkpoints, until the disk fails. Returns the
/// index of the last checkpoint known to have succeeded.
async fn apply_until_disk_fails(
    disk: &FaultDisk,
    log: &mut RandomCommandLog,
    last_index: u64,
) -> u64 {
    let options = StateMachineConfig::default();
    let Ok(machine) = StateMachine::open_on_disk(std::sync::Arc::new(disk.clone()), &options)
    else {
        return 0;
    };

    let mut checkpointed = applied_index(&machine);
    while checkpointed < last_index {
        for index in checkpointed + 1..=checkpointed + ENTRIES_PER_CHECKPOINT {
            let change = log.changes[index as usize - 1].clone();
            // A compaction starts its own checkpoint, so applying a command can fail too.
            if try_apply_change(&machine, index, change).await.is_err() {
                return checkpointed;
            }
        }
        if machine.write_checkpoint().await.is_err() {
            assert!(machine.with_reader(|reader| Ok(reader.revision())).is_err(), "it must stop");
            return checkpointed;
        }
        checkpointed += ENTRIES_PER_CHECKPOINT;
    }
    checkpointed
}

/// Returns what the disk may hold after a power cut: all unsynced sectors, none of them, a random
/// half, and all but number 16.
fn build_disk_images(disk: &FaultDisk, seed: u64) -> [Vec<u8>; 4] {
    let mut rng = seeded_rng(seed);
    [
        disk.page_cache_contents(),
        disk.contents_after_power_cut(|_| false),
        disk.contents_after_power_cut(|_| rng().is_multiple_of(2)),
        disk.contents_after_power_cut(|sector| sector != 16),
    ]
}

#[tokio::test]
async fn a_power_cut_anywhere_in_a_checkpoint_costs_nothing_that_is_in_the_log() {
    let last_index = 4 * ENTRIES_PER_CHECKPOINT;
    let mut log = RandomCommandLog::with_length(3, last_index as usize);

    // Record the state's hash at every index, because a checkpoint may be at any of them.
    let mut hashes = BTreeMap::new();
    let healthy_disk = FaultDisk::default();
    let reference = open_on_disk(&FaultDisk::default());
    hashes.insert(0, hash_state(&reference));
    for index in 1..=last_index {
        log.apply_range(&reference, index, index).await;
        hashes.insert(index, hash_state(&reference));
    }
    let expected = format_full_state(&reference);

    assert_eq!(apply_until_disk_fails(&healthy_disk, &mut log, last_index).await, last_index);
    let operations = healthy_disk.op_count();

    // Cut the power at every fifth operation, and recover from each possible disk image.
    let mut recovered_indexes = std::collections::BTreeSet::new();
    for cut in (0..operations).step_by(5) {
        let disk = FaultDisk::default();
        disk.fail_after_ops(cut);
        let acknowledged = apply_until_disk_fails(&disk, &mut log, last_index).await;

        for contents in build_disk_images(&disk, cut as u64) {
            let machine = open_on_disk(&FaultDisk::with_contents(contents));
            let recovered_index = applied_index(&machine);
            assert!(
                recovered_index >= acknowledged,
                "cut {cut}: {recovered_index}, not {acknowledged}"
            );
            assert_eq!(
                Some(&hash_state(&machine)),
                hashes.get(&recovered_index),
                "cut {cut}: at {recovered_index}"
            );
            recovered_indexes.insert(recovered_index);

            log.apply_range(&machine, recovered_index + 1, last_index).await;
            assert_eq!(format_full_state(&machine), expected, "cut {cut}");
        }
    }

    // Compactions may add further checkpoints, so this is a lower bound.
    let checkpoints = last_index / ENTRIES_PER_CHECKPOINT;
    assert!(
        recovered_indexes.len() as u64 > checkpoints,
        "checkpoints were cut before and after: {recovered_indexes:?}"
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

    // The checkpoint waits for space, while commands and reads go on.
    disk.set_capacity(Some(4096));
    let machine_clone = machine.clone();
    let checkpoint = tokio::spawn(async move { machine_clone.write_checkpoint().await });
    tokio::task::yield_now().await;
    log.apply_range(&machine, 41, 60).await;

    let response =
        machine.with_reader(|reader| reader.range(&RangeRequest::for_prefix("k"))).unwrap();
    assert!(!response.kvs.is_empty());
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

    let contents = disk.page_cache_contents();
    let used = contents.iter().rposition(|byte| *byte != 0).unwrap();
    let mut rng = seeded_rng(11);
    let mut detected = 0;
    let mut reported_as_damage = 0;
    for round in 0..300 {
        // Flip a bit in each of the first 16 bytes, and then at random offsets.
        let offset = if round < 16 { round } else { rng() as usize % used };

        let mut damaged = contents.clone();
        damaged[offset] ^= 1 << (rng() % 8);
        let opened = StateMachine::open_on_disk(
            std::sync::Arc::new(FaultDisk::with_contents(damaged)),
            &StateMachineConfig::default(),
        );
        let result =
            opened.and_then(|machine| machine.with_reader(|reader| reader.hash_replicated_state()));

        match result {
            Ok(hash) => assert!(hashes.contains(&hash), "byte {offset}: something else is served"),
            Err(error) => {
                detected += 1;
                let error = netpipe_base::Error::from(error);
                if error.to_string().contains("damaged") {
                    reported_as_damage += 1;
                }
            }
        }
    }

    assert!(
        detected > 50 && reported_as_damage > detected / 2,
        "{detected} were found, {reported_as_damage} as damage"
    );
}
