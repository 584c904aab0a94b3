//! Cuts the power at every disk operation, with unsynced writes kept, lost or torn. All
//! acknowledged data must survive, and no unwritten data may appear.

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

/// Applies `steps` until the disk fails. Returns `initial` and the log's expected contents after
/// each change, and how many of those states were acknowledged.
async fn apply_until_disk_fails(
    files: &FaultyFileSystem,
    steps: &[LogOperation],
    initial: &LogContents,
) -> (Vec<LogContents>, usize) {
    let mut models = vec![initial.clone()];
    let Ok(mut log) = open_log(files) else {
        return (models, 1);
    };

    let mut acknowledged = 1;
    for operation in steps {
        if apply_to_log_and_model(&mut log, operation, &mut models).await.is_err() {
            break;
        }
        // Truncations and purges are not synced by themselves, so only appends and votes count as
        // acknowledged.
        if matches!(operation, LogOperation::Append(..) | LogOperation::Vote(_)) {
            acknowledged = models.len();
        }
    }
    (models, acknowledged)
}

/// Runs the sample operations on a new log, whose disk fails after `operations` disk operations.
/// Returns the files, and the results of `apply_until_disk_fails`.
async fn run_samples_until_cut(operations: usize) -> (FaultyFileSystem, Vec<LogContents>, usize) {
    let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
    files.fail_after_ops(operations);
    let (models, acknowledged) =
        apply_until_disk_fails(&files, &sample_operations(), &LogContents::default()).await;
    (files, models, acknowledged)
}

/// Returns what the log in `files` holds after a power cut that loses all unsynced writes.
async fn read_synced_contents(files: &FaultyFileSystem) -> LogContents {
    let files_after_cut = FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
    let mut log = open_log(&files_after_cut).unwrap();
    read_log_contents(&mut log).await.unwrap()
}

/// Returns several possible directory states after a power cut, from losing all unsynced writes to
/// keeping them all.
fn build_power_cut_images(files: &FaultyFileSystem, seed: u64) -> Vec<DirectoryImage> {
    let mut rng = crate::dice::seeded_rng(seed);
    let mut random_cut = |one_in: u64, invert: bool| {
        files.image_after_power_cut(|| rng().is_multiple_of(one_in) != invert)
    };
    // Keep a random half of the writes (twice), one in eight, and seven in eight.
    let mut images =
        vec![random_cut(2, false), random_cut(2, false), random_cut(8, false), random_cut(8, true)];

    // Lose all writes, only the first, and none.
    images.push(files.image_after_power_cut(|| false));
    let mut is_first = true;
    images.push(files.image_after_power_cut(|| !std::mem::take(&mut is_first)));
    images.push(files.image_with_unsynced_writes());
    images
}

/// Asserts that the log recovers to the last acknowledged state of `models` or a later one, and
/// accepts further appends. Returns the recovered contents.
async fn assert_log_recovers(
    image: &DirectoryImage,
    models: &[LogContents],
    acknowledged: usize,
    case: &str,
) -> LogContents {
    let files = FaultyFileSystem::with_contents(image);
    let mut log = open_log(&files).unwrap_or_else(|error| panic!("{case}: {error}"));
    let recovered = read_log_contents(&mut log).await.unwrap();
    let expected = &models[acknowledged - 1..];
    assert!(expected.contains(&recovered), "{case}: {recovered:#?}, not one of {expected:#?}");

    // The recovered log must accept an entry and make it durable.
    let last = recovered.entries.last().map(|(id, _)| *id).or(recovered.purged);
    let (term, index) = last.map_or((1, 0), |id| (id.leader_id.term, id.index + 1));
    append_and_sync(&mut log, vec![build_entry(term + 1, index, 600)]).await.unwrap();
    let after_append = read_log_contents(&mut log).await.unwrap();
    assert_eq!(after_append.entries.len(), recovered.entries.len() + 1);

    assert_eq!(read_synced_contents(&files).await, after_append, "{case}");
    recovered
}

#[test]
fn a_power_cut_at_any_change_loses_and_invents_nothing() {
    block_on(async {
        let healthy_files = FaultyFileSystem::with_contents(&DirectoryImage::new());
        let (models, acknowledged) =
            apply_until_disk_fails(&healthy_files, &sample_operations(), &LogContents::default())
                .await;
        assert_eq!(models.len(), acknowledged);

        let mut torn = 0;
        for operations in 0..healthy_files.operation_count() {
            let (files, models, acknowledged) = run_samples_until_cut(operations).await;
            for (number, image) in
                build_power_cut_images(&files, operations as u64).iter().enumerate()
            {
                let case = format!("cut {number} after {operations} changes");
                let recovered = assert_log_recovers(image, &models, acknowledged, &case).await;
                if models.get(acknowledged) == Some(&recovered) {
                    torn += 1;
                }
            }
        }

        assert!(torn > 10, "appends were torn in the middle {torn} times");
    });
}

#[test]
fn what_a_killed_process_wrote_and_the_next_one_found_outlives_the_power() {
    block_on(async {
        let healthy_files = FaultyFileSystem::with_contents(&DirectoryImage::new());
        apply_until_disk_fails(&healthy_files, &sample_operations(), &LogContents::default()).await;
        for operations in 0..healthy_files.operation_count() {
            let (files, ..) = run_samples_until_cut(operations).await;

            // Reopen the log without a power cut. What it finds must then be durable.
            files.fail_after_ops(usize::MAX);
            let mut log = open_log(&files).unwrap();
            let recovered = read_log_contents(&mut log).await.unwrap();

            let after_cut = read_synced_contents(&files).await;
            assert_eq!(after_cut, recovered, "killed after {operations} changes");
        }
    });
}

#[test]
fn a_power_cut_after_a_power_cut() {
    block_on(async {
        for seed in 0..20 {
            let mut rng = crate::dice::seeded_rng(seed);
            let (files, models, acknowledged) =
                run_samples_until_cut(40 + rng() as usize % 60).await;
            for (number, image) in build_power_cut_images(&files, seed).iter().enumerate() {
                let case = format!("seed {seed}, cut {number}");
                let initial = assert_log_recovers(image, &models, acknowledged, &case).await;

                // Write again over the stale records that the first cut left beyond the log's end.
                let files = FaultyFileSystem::with_contents(image);
                files.fail_after_ops(rng() as usize % 12);
                let later_steps = [
                    LogOperation::Append(7, 1, 300),
                    LogOperation::Vote(7),
                    LogOperation::Append(7, 2, 300),
                    LogOperation::Append(7, 2, 900),
                ];
                let (models, acknowledged) =
                    apply_until_disk_fails(&files, &later_steps, &initial).await;
                for (second_number, image) in
                    build_power_cut_images(&files, seed).iter().enumerate()
                {
                    let case = format!("{case}, then cut {second_number}");
                    assert_log_recovers(image, &models, acknowledged, &case).await;
                }
            }
        }
    });
}

/// The commit hint (a record with the committed index) is written without a sync, but the next
/// segment's checksum chain continues from it. So the hint must be durable before that segment is.
#[test]
fn a_note_before_a_new_segment_is_there_with_it() {
    let files = FaultyFileSystem::default();
    let settings = RaftLogSizeConfig { run_inline: false, ..SMALL_SEGMENT_SETTINGS };
    block_on(async {
        let mut log = RaftLog::open_with_settings(Arc::new(files.clone()), settings).unwrap();
        for index in 0..40 {
            let entry = build_entry(1, index, 700);
            let id = entry.log_id();
            append_and_sync(&mut log, vec![entry]).await.unwrap();

            let operations_before = files.operation_count();
            log.save_committed(Some(id)).await.unwrap();
            while files.operation_count() == operations_before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }

            let files_after_cut =
                FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
            let mut reopened =
                open_log(&files_after_cut).unwrap_or_else(|error| panic!("after {index}: {error}"));
            let contents = read_log_contents(&mut reopened).await.unwrap();
            assert_eq!(contents.entries.len(), index as usize + 1);
        }
    });
}
