//! The power is cut at every change of the disk, and what is not synced is kept, lost or torn. All
//! acknowledged data must exist afterwards, and no data that was never written.

use std::sync::Arc;
use std::time::Duration;

use netpipe_kv_server::log::{RaftLog, RaftLogSizeConfig};
use openraft::entry::RaftEntry as _;
use openraft::storage::RaftLogStorage as _;

use super::files::{DirectoryImage, FaultyFileSystem};
use super::work::{
    LogContents, LogOperation, SMALL_SEGMENT_SETTINGS, append_and_sync, apply_to_log_and_model,
    block_on, build_entry, open_log, read_log_contents, sample_operations,
};

/// Does steps until the disk dies; returns all that the log may be, and how many of those it was
/// for certain.
async fn apply_until_disk_fails(
    files: &FaultyFileSystem,
    steps: &[LogOperation],
    begin: &LogContents,
) -> (Vec<LogContents>, usize) {
    let mut models = vec![begin.clone()];
    let Ok(mut log) = open_log(files) else {
        return (models, 1);
    };
    let mut acknowledged = 1;
    for each in steps {
        if apply_to_log_and_model(&mut log, each, &mut models)
            .await
            .is_err()
        {
            break;
        }
        // Removed entries need not be durable before other data.
        if matches!(each, LogOperation::Append(..) | LogOperation::Vote(_)) {
            acknowledged = models.len();
        }
    }
    (models, acknowledged)
}

/// Ways a power cut treats what was not synced.
fn build_power_cut_images(files: &FaultyFileSystem, seed: u64) -> Vec<DirectoryImage> {
    let mut dice = crate::dice::seeded_rng(seed);
    let mut odds =
        |of: u64, flip: bool| files.image_after_power_cut(|| dice().is_multiple_of(of) != flip);
    let mut images = vec![
        odds(2, false),
        odds(2, false),
        odds(8, false),
        odds(8, true),
    ];
    images.push(files.image_after_power_cut(|| false));
    let mut first = true;
    images.push(files.image_after_power_cut(|| !std::mem::take(&mut first)));
    images.push(files.image_with_unsynced_writes());
    images
}

/// Checks what is found after a crash, and that it works on from there; returns it.
async fn assert_log_recovers(
    image: &DirectoryImage,
    models: &[LogContents],
    acknowledged: usize,
    what: &str,
) -> LogContents {
    let files = FaultyFileSystem::with_contents(image);
    let mut log = open_log(&files).unwrap_or_else(|error| panic!("{what}: {error}"));
    let found = read_log_contents(&mut log).await.unwrap();
    let expected = &models[acknowledged - 1..];
    assert!(
        expected.contains(&found),
        "{what}: {found:#?}, not one of {expected:#?}"
    );
    let last = found.entries.last().map(|(id, _)| *id).or(found.purged);
    let (term, index) = last.map_or((1, 0), |id| (id.leader_id.term, id.index + 1));
    append_and_sync(&mut log, vec![build_entry(term + 1, index, 600)])
        .await
        .unwrap();
    let now = read_log_contents(&mut log).await.unwrap();
    assert_eq!(now.entries.len(), found.entries.len() + 1);
    let after = FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
    let again = read_log_contents(&mut open_log(&after).unwrap())
        .await
        .unwrap();
    assert_eq!(again, now, "{what}");
    found
}

#[test]
fn a_power_cut_at_any_change_loses_and_invents_nothing() {
    block_on(async {
        let whole = FaultyFileSystem::with_contents(&DirectoryImage::new());
        let (models, acknowledged) =
            apply_until_disk_fails(&whole, &sample_operations(), &LogContents::default()).await;
        assert_eq!(models.len(), acknowledged);
        let mut torn = 0;
        for operations in 0..whole.operation_count() {
            let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
            files.fail_after_ops(operations);
            let (models, acknowledged) =
                apply_until_disk_fails(&files, &sample_operations(), &LogContents::default()).await;
            for (number, image) in build_power_cut_images(&files, operations as u64)
                .iter()
                .enumerate()
            {
                let what = format!("cut {number} after {operations} changes");
                let found = assert_log_recovers(image, &models, acknowledged, &what).await;
                torn += usize::from(models.len() > acknowledged && found == models[acknowledged]);
            }
        }
        assert!(torn > 10, "appends were torn in the middle {torn} times");
    });
}

#[test]
fn what_a_killed_process_wrote_and_the_next_one_found_outlives_the_power() {
    block_on(async {
        let whole = FaultyFileSystem::with_contents(&DirectoryImage::new());
        apply_until_disk_fails(&whole, &sample_operations(), &LogContents::default()).await;
        for operations in 0..whole.operation_count() {
            let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
            files.fail_after_ops(operations);
            apply_until_disk_fails(&files, &sample_operations(), &LogContents::default()).await;
            files.fail_after_ops(usize::MAX);
            let mut log = open_log(&files).unwrap();
            let found = read_log_contents(&mut log).await.unwrap();
            let after = FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
            let left = read_log_contents(&mut open_log(&after).unwrap())
                .await
                .unwrap();
            assert_eq!(left, found, "killed after {operations} changes");
        }
    });
}

#[test]
fn a_power_cut_after_a_power_cut() {
    let steps = sample_operations();
    block_on(async {
        for seed in 0..20 {
            let mut dice = crate::dice::seeded_rng(seed);
            let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
            files.fail_after_ops(40 + dice() as usize % 60);
            let (models, acknowledged) =
                apply_until_disk_fails(&files, &steps, &LogContents::default()).await;
            for (number, image) in build_power_cut_images(&files, seed).iter().enumerate() {
                let what = format!("seed {seed}, cut {number}");
                let begin = assert_log_recovers(image, &models, acknowledged, &what).await;
                // Old data after the end now is in the way of the next write.
                let files = FaultyFileSystem::with_contents(image);
                files.fail_after_ops(dice() as usize % 12);
                let rest = [
                    LogOperation::Append(7, 1, 300),
                    LogOperation::Vote(7),
                    LogOperation::Append(7, 2, 300),
                    LogOperation::Append(7, 2, 900),
                ];
                let (models, acknowledged) = apply_until_disk_fails(&files, &rest, &begin).await;
                for (second, image) in build_power_cut_images(&files, seed).iter().enumerate() {
                    let what = format!("{what}, then cut {second}");
                    assert_log_recovers(image, &models, acknowledged, &what).await;
                }
            }
        }
    });
}

/// The committed index is written without a sync. A segment that begins behind such a note counts
/// on it.
#[test]
fn a_note_before_a_new_segment_is_there_with_it() {
    let files = FaultyFileSystem::default();
    let settings = RaftLogSizeConfig {
        alone: false,
        ..SMALL_SEGMENT_SETTINGS
    };
    block_on(async {
        let mut log = RaftLog::open_with_settings(Arc::new(files.clone()), settings).unwrap();
        for index in 0..40 {
            let entry = build_entry(1, index, 700);
            let id = entry.log_id();
            append_and_sync(&mut log, vec![entry]).await.unwrap();
            let before = files.operation_count();
            log.save_committed(Some(id)).await.unwrap();
            while files.operation_count() == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let left = FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
            let mut left = open_log(&left).unwrap_or_else(|error| panic!("after {index}: {error}"));
            assert_eq!(
                read_log_contents(&mut left).await.unwrap().entries.len(),
                index as usize + 1
            );
        }
    });
}
