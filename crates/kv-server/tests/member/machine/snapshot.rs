//! Tests of snapshots: sending them to another member, saving and restoring them, and
//! defragmentation.

use netpipe_kv_server::TypeConfig;
use netpipe_kv_server::state_machine::{AppliedLogPosition, StateMachine, restore_from_snapshot};
use netpipe_store::bolt::{BoltReader, verify_snapshot_sha256_if_present};
use openraft::alias::SnapshotMetaOf;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};

use super::support::{RandomCommandLog, applied_index, format_full_state, open_in_dir};
use crate::dice::seeded_rng;

async fn build_snapshot_bytes(machine: &StateMachine) -> (SnapshotMetaOf<TypeConfig>, Vec<u8>) {
    let snapshot = machine.clone().build_snapshot().await.unwrap();
    let mut chunks = snapshot.snapshot.into_chunks().unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.read_chunk().await.unwrap() {
        bytes.extend(chunk);
    }
    (snapshot.meta, bytes)
}

async fn install_snapshot_bytes(
    machine: &StateMachine,
    meta: &SnapshotMetaOf<TypeConfig>,
    bytes: &[u8],
) -> std::io::Result<()> {
    let mut incoming = machine.start_receiving_snapshot()?;
    for chunk in bytes.chunks(1000) {
        incoming.write(chunk)?;
    }
    let snapshot = incoming.into_snapshot_data();
    machine.clone().install_snapshot(meta, snapshot).await
}

#[tokio::test]
async fn a_member_takes_another_ones_state_over() {
    let [source_dir, target_dir] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(source_dir.path());
    let mut log = RandomCommandLog::with_length(21, 500);
    log.apply_range(&machine, 1, 400).await;
    let target = open_in_dir(target_dir.path());
    RandomCommandLog::with_length(22, 50).apply_range(&target, 1, 50).await;

    let (meta, bytes) = build_snapshot_bytes(&machine).await;
    let expected = format_full_state(&machine);
    install_snapshot_bytes(&target, &meta, &bytes).await.unwrap();
    assert_eq!(format_full_state(&target), expected);
    assert_eq!(target.applied_log_id_and_membership(), machine.applied_log_id_and_membership());

    drop(target);
    let target = open_in_dir(target_dir.path());
    assert_eq!(format_full_state(&target), expected, "after a restart");

    for machine in [&machine, &target] {
        log.apply_range(machine, 401, 500).await;
    }
    assert_eq!(format_full_state(&target), format_full_state(&machine));
    let (_, target_bytes) = build_snapshot_bytes(&target).await;
    let (_, source_bytes) = build_snapshot_bytes(&machine).await;
    assert_eq!(target_bytes, source_bytes);

    // No temporary file is left.
    let files: Vec<_> = std::fs::read_dir(target_dir.path()).unwrap().collect();
    assert_eq!(files.len(), 1, "{files:?}");
}

#[tokio::test]
async fn a_damaged_snapshot_changes_nothing() {
    let [source_dir, target_dir] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(source_dir.path());
    RandomCommandLog::with_length(23, 200).apply_range(&machine, 1, 200).await;
    let target = open_in_dir(target_dir.path());
    RandomCommandLog::with_length(24, 50).apply_range(&target, 1, 50).await;
    let (meta, bytes) = build_snapshot_bytes(&machine).await;
    let before = format_full_state(&target);

    let mut rng = seeded_rng(25);
    let mut damaged: Vec<Vec<u8>> = vec![Vec::new(), vec![0; 100], vec![0xff; 1 << 20]];
    for _ in 0..20 {
        let offset = rng() as usize % bytes.len();
        damaged.push(bytes[..offset].to_vec());
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1 << (rng() % 8);
        damaged.push(flipped);
    }

    for bytes in damaged {
        install_snapshot_bytes(&target, &meta, &bytes).await.unwrap_err();
        assert_eq!(format_full_state(&target), before);
    }

    let wrong_meta = SnapshotMetaOf::<TypeConfig>::default();
    install_snapshot_bytes(&target, &wrong_meta, &bytes).await.unwrap_err();

    target.write_checkpoint().await.unwrap();
    install_snapshot_bytes(&target, &meta, &bytes).await.unwrap();
    assert_eq!(format_full_state(&target), format_full_state(&machine));
}

#[tokio::test]
async fn a_saved_file_has_etcds_sum_and_makes_a_new_member() {
    let [source_dir, target_dir] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(source_dir.path());
    RandomCommandLog::with_length(31, 300).apply_range(&machine, 1, 300).await;

    // The saved file ends with a SHA-256 of 32 bytes.
    let mut snapshot = machine.save_etcd_snapshot().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = snapshot.read_chunk().await.unwrap() {
        bytes.extend(chunk);
    }
    assert_eq!(bytes.len() as u64, snapshot.length + 32);
    assert_eq!(bytes.len() % 512, 32, "etcdctl looks for that");

    let file = target_dir.path().join("saved");
    std::fs::write(&file, &bytes).unwrap();
    assert!(verify_snapshot_sha256_if_present(&file).unwrap());

    // Restore the file. A second restore must not overwrite the state.
    let position = AppliedLogPosition {
        applied: Some(openraft::testing::log_id::<TypeConfig>(1, 9, 1)),
        ..AppliedLogPosition::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let restore =
        |dir: &std::path::Path| restore_from_snapshot(&BoltReader::open(&file)?, dir, &position);
    assert_eq!(restore(dir.path()).unwrap(), machine.revision());
    let error = restore(dir.path()).unwrap_err();
    assert!(error.to_string().contains("there is already a member state"), "{error}");

    let target = open_in_dir(dir.path());
    assert_eq!(format_full_state(&target), format_full_state(&machine));
    assert_eq!(applied_index(&target), 1);

    // The checksum detects damage at the start, in the middle and at the end of the file.
    for offset in [0, 20, bytes.len() / 2, bytes.len() - 1] {
        let mut damaged = bytes.clone();
        damaged[offset] ^= 1;
        std::fs::write(&file, damaged).unwrap();
        let error = verify_snapshot_sha256_if_present(&file).unwrap_err();
        assert!(error.to_string().contains("sum"), "{error}");
    }

    // If the checksum is skipped, restoring a damaged file may fail or succeed, but must not panic.
    let mut rng = seeded_rng(32);
    for _ in 0..30 {
        let mut damaged = bytes.clone();
        for _ in 0..8 {
            let offset = rng() as usize % damaged.len();
            // Aim half the damage at page headers, which matter most to the parser.
            let offset =
                if rng().is_multiple_of(2) { offset } else { offset / 4096 * 4096 + offset % 64 };
            damaged[offset] = rng() as u8;
        }
        std::fs::write(&file, damaged).unwrap();
        let _ = restore(tempfile::tempdir().unwrap().path());
    }
}

#[tokio::test]
async fn defragmentation_keeps_everything_but_the_room() {
    let dir = tempfile::tempdir().unwrap();
    let machine = open_in_dir(dir.path());
    let mut log = RandomCommandLog::with_length(41, 3000);
    log.apply_range(&machine, 1, 2000).await;
    machine.write_checkpoint().await.unwrap();

    log.changes.truncate(2000);
    let revision = machine.revision();
    log.changes.push(netpipe_kv_server::StateMachineOperation::Compact(revision));
    let in_use = machine.db_size_in_use();
    log.apply_range(&machine, 2001, 2001).await;
    machine.delete_compacted_rows().await.unwrap();
    assert!(machine.db_size_in_use() < in_use);

    let before = format_full_state(&machine);
    let size = machine.db_size();
    machine.defragment().await.unwrap();
    assert_eq!(format_full_state(&machine), before);
    assert!(machine.db_size() < size, "{} of {size}", machine.db_size());

    for _ in 0..50 {
        log.push_random_command();
    }
    log.apply_range(&machine, 2002, 2051).await;
    machine.write_checkpoint().await.unwrap();
    let before = format_full_state(&machine);
    drop(machine);
    assert_eq!(format_full_state(&open_in_dir(dir.path())), before);
}
