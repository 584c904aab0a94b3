//! States on their way to other members and into files.

use netpipe_kv_server::TypeConfig;
use netpipe_kv_server::state_machine::{
    AppliedLogIdAndMembership, StateMachine, restore_from_snapshot,
};
use netpipe_store::bolt::{BoltReader, verify_snapshot_sha256_if_present};
use openraft::alias::SnapshotMetaOf;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};

use super::support::{RandomCommandLog, applied_index, format_full_state, open_in_dir};
use crate::dice::seeded_rng;

async fn build_snapshot_bytes(machine: &StateMachine) -> (SnapshotMetaOf<TypeConfig>, Vec<u8>) {
    let snapshot = machine.clone().build_snapshot().await.unwrap();
    let mut pieces = snapshot.snapshot.into_chunks().unwrap();
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.read_chunk().await.unwrap() {
        bytes.extend(piece);
    }
    (snapshot.meta, bytes)
}

async fn install_snapshot_bytes(
    machine: &StateMachine,
    meta: &SnapshotMetaOf<TypeConfig>,
    bytes: &[u8],
) -> std::io::Result<()> {
    let mut incoming = machine.start_receiving_snapshot()?;
    for piece in bytes.chunks(1000) {
        incoming.write(piece)?;
    }
    let snapshot = incoming.into_snapshot_data();
    machine.clone().install_snapshot(meta, snapshot).await
}

#[tokio::test]
async fn a_member_takes_another_ones_state_over() {
    let [here, there] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(here.path());
    let mut log = RandomCommandLog::with_length(21, 500);
    log.apply_range(&machine, 1, 400).await;
    let other = open_in_dir(there.path());
    RandomCommandLog::with_length(22, 50)
        .apply_range(&other, 1, 50)
        .await;
    let (meta, bytes) = build_snapshot_bytes(&machine).await;
    // Changes after the snapshot are not in it.
    let wanted = format_full_state(&machine);
    install_snapshot_bytes(&other, &meta, &bytes).await.unwrap();
    assert_eq!(format_full_state(&other), wanted);
    assert_eq!(other.applied_position(), machine.applied_position());
    drop(other);
    let other = open_in_dir(there.path());
    assert_eq!(format_full_state(&other), wanted, "after a restart");
    for machine in [&machine, &other] {
        log.apply_range(machine, 401, 500).await;
    }
    assert_eq!(format_full_state(&other), format_full_state(&machine));
    assert_eq!(
        build_snapshot_bytes(&other).await.1,
        build_snapshot_bytes(&machine).await.1
    );
    let files: Vec<_> = std::fs::read_dir(there.path()).unwrap().collect();
    assert_eq!(files.len(), 1, "{files:?}");
}

#[tokio::test]
async fn a_damaged_snapshot_changes_nothing() {
    let [here, there] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(here.path());
    RandomCommandLog::with_length(23, 200)
        .apply_range(&machine, 1, 200)
        .await;
    let other = open_in_dir(there.path());
    RandomCommandLog::with_length(24, 50)
        .apply_range(&other, 1, 50)
        .await;
    let (meta, bytes) = build_snapshot_bytes(&machine).await;
    let before = format_full_state(&other);
    let mut dice = seeded_rng(25);
    let mut bad: Vec<Vec<u8>> = vec![Vec::new(), vec![0; 100], vec![0xff; 1 << 20]];
    for _ in 0..20 {
        let at = dice() as usize % bytes.len();
        bad.push(bytes[..at].to_vec());
        bad.push(bytes.clone());
        bad.last_mut().unwrap()[at] ^= 1 << (dice() % 8);
    }
    for bytes in bad {
        install_snapshot_bytes(&other, &meta, &bytes)
            .await
            .unwrap_err();
        assert_eq!(format_full_state(&other), before);
    }
    let elsewhere = SnapshotMetaOf::<TypeConfig>::default();
    install_snapshot_bytes(&other, &elsewhere, &bytes)
        .await
        .unwrap_err();
    other.write_checkpoint().await.unwrap();
    install_snapshot_bytes(&other, &meta, &bytes).await.unwrap();
    assert_eq!(format_full_state(&other), format_full_state(&machine));
}

#[tokio::test]
async fn a_saved_file_has_etcds_sum_and_makes_a_new_member() {
    let [here, there] = [0; 2].map(|_| tempfile::tempdir().unwrap());
    let machine = open_in_dir(here.path());
    RandomCommandLog::with_length(31, 300)
        .apply_range(&machine, 1, 300)
        .await;
    let mut saved = machine.save_etcd_snapshot().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(piece) = saved.read_chunk().await.unwrap() {
        bytes.extend(piece);
    }
    assert_eq!(bytes.len() as u64, saved.length + 32);
    assert_eq!(bytes.len() % 512, 32, "etcdctl looks for that");
    let file = there.path().join("saved");
    std::fs::write(&file, &bytes).unwrap();
    assert!(verify_snapshot_sha256_if_present(&file).unwrap());
    let position = AppliedLogIdAndMembership {
        applied: Some(openraft::testing::log_id::<TypeConfig>(1, 9, 1)),
        ..AppliedLogIdAndMembership::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let restore =
        |dir: &std::path::Path| restore_from_snapshot(&BoltReader::open(&file)?, dir, &position);
    assert_eq!(restore(dir.path()).unwrap(), machine.revision());
    let error = restore(dir.path()).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("there is already a member state"),
        "{error}"
    );
    let other = open_in_dir(dir.path());
    assert_eq!(format_full_state(&other), format_full_state(&machine));
    assert_eq!(applied_index(&other), 1);
    for at in [0, 20, bytes.len() / 2, bytes.len() - 1] {
        let mut bad = bytes.clone();
        bad[at] ^= 1;
        std::fs::write(&file, bad).unwrap();
        let error = verify_snapshot_sha256_if_present(&file).unwrap_err();
        assert!(error.to_string().contains("sum"), "{error}");
    }
    // A reader that ignores the checksum gets an error or a state, but nothing worse.
    let mut dice = seeded_rng(32);
    for _ in 0..30 {
        let mut bad = bytes.clone();
        for _ in 0..8 {
            let at = dice() as usize % bad.len();
            // The begin of a page says the most about it.
            let at = if dice().is_multiple_of(2) {
                at
            } else {
                at / 4096 * 4096 + at % 64
            };
            bad[at] = dice() as u8;
        }
        std::fs::write(&file, bad).unwrap();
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
    log.changes
        .push(netpipe_kv_server::StateMachineOperation::Compact(revision));
    let in_use = machine.db_size_in_use();
    log.apply_range(&machine, 2001, 2001).await;
    machine.delete_compacted_rows().await.unwrap();
    assert!(machine.db_size_in_use() < in_use);
    let before = format_full_state(&machine);
    let size = machine.db_size();
    machine.defragment().await.unwrap();
    assert_eq!(format_full_state(&machine), before);
    assert!(machine.db_size() < size, "{} of {size}", machine.db_size());
    (0..50).for_each(|_| log.push_random_command());
    log.apply_range(&machine, 2002, 2051).await;
    machine.write_checkpoint().await.unwrap();
    let before = format_full_state(&machine);
    drop(machine);
    assert_eq!(format_full_state(&open_in_dir(dir.path())), before);
}
