//! Tests of the log as a member uses it: with threads, on a real directory, on a full disk, and
//! when large.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use netpipe_kv_server::TypeConfig;
use netpipe_kv_server::log::files::{LogDirectory, LogFileSystem};
use netpipe_kv_server::log::{RaftLog, RaftLogSizeConfig};
use netpipe_store::local::disk::StorageFile;
use nix::errno::Errno;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt;
use tempfile::TempDir;

use super::files::{DirectoryImage, FaultyFileSystem};
use super::work::{
    LogContents, LogOperation, SMALL_SEGMENT_SETTINGS, Vote, append_and_sync,
    apply_to_log_and_model, block_on, build_entry, open_log, read_log_contents,
};

pub fn open_log_in_dir(directory: &TempDir, settings: RaftLogSizeConfig) -> RaftLog {
    let files = LogDirectory::create_and_lock(&directory.path().join("raft")).unwrap();
    RaftLog::open_with_settings(Arc::new(files), settings).unwrap()
}

/// Purges all but the 600 entries up to `index`, saves a vote and the committed index, and reads the
/// entries back through `reader`.
async fn purge_vote_and_read(log: &mut RaftLog, reader: &mut RaftLog, index: u64) {
    let id_at = |index| log_id::<TypeConfig>(1, 1, index);
    log.purge(id_at(index - 600)).await.unwrap();
    log.save_vote(&Vote::new(index, 1)).await.unwrap();
    log.save_committed(Some(id_at(index))).await.unwrap();

    let entries = reader.try_get_log_entries(index - 599..=index).await.unwrap();
    assert_eq!(entries.len(), 600);
    assert_eq!(entries[0].index(), index - 599);
    let limited = reader.limited_get_log_entries(index - 9, index).await.unwrap();
    assert_eq!(limited.len(), 9);
}

/// Makes many concurrent appends, each with its own callback, while the log changes segments, is
/// purged, and is read.
#[test]
fn appends_at_once_share_syncs() {
    let directory = tempfile::tempdir().unwrap();
    let settings = RaftLogSizeConfig {
        segment_bytes: 64 << 10,
        cache_bytes: 16 << 10,
        run_inline: false,
        ..SMALL_SEGMENT_SETTINGS
    };

    let expected = block_on(async {
        let mut log = open_log_in_dir(&directory, settings);
        let mut reader = log.clone();
        let mut flush_receivers = Vec::new();

        for index in 0..5000 {
            let (sender, flushed) = TypeConfig::oneshot();
            log.append([build_entry(1, index, 200)], IOFlushed::signal(sender)).await.unwrap();
            flush_receivers.push(flushed);
            if index % 50 == 0 {
                tokio::task::yield_now().await;
            }
            if index % 1000 == 700 {
                purge_vote_and_read(&mut log, &mut reader, index).await;
            }
        }

        for flushed in flush_receivers {
            flushed.await.unwrap().unwrap();
        }
        let status = log.status();
        assert_eq!(status.syncs.entries, 5000);
        assert!(status.syncs.count < 1000, "{status:?}");
        assert_eq!(status.syncs.buckets.iter().sum::<u64>(), status.syncs.count);
        assert!(status.full.is_none() && status.failed.is_none());
        read_log_contents(&mut log).await.unwrap()
    });

    // The last purge was at index 4700, and removed the entries up to 4100.
    assert_eq!(expected.entries.len(), 5000 - 4101);
    let mut log = open_log_in_dir(&directory, settings);
    assert_eq!(block_on(read_log_contents(&mut log)).unwrap(), expected);
    assert_eq!(block_on(log.read_committed()).unwrap().map(|id| id.index), Some(4700));

    let status = log.status();
    // The log has 899 entries of about 280 bytes, in segments of 64 KiB, plus one spare segment.
    assert!(status.segments <= 6 && status.bytes <= 7 * (64 << 10), "{status:?}");
    assert!(status.syncs.count == 0 && status.entries == 899, "{status:?}");
}

#[test]
fn a_runtime_that_ends_takes_no_flush_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let settings = RaftLogSizeConfig { run_inline: false, ..SMALL_SEGMENT_SETTINGS };
    let mut log = open_log_in_dir(&directory, settings);

    block_on(log.append([build_entry(1, 0, 10)], IOFlushed::noop())).unwrap();
    assert_eq!(log.status().syncs.count, 1);

    let second_append = append_and_sync(&mut log, vec![build_entry(1, 1, 10)]);
    let timeout = Duration::from_secs(30);
    block_on(async { tokio::time::timeout(timeout, second_append).await }).unwrap().unwrap();
}

#[test]
fn what_is_committed_is_written_though_nothing_else_is() {
    let directory = tempfile::tempdir().unwrap();
    let settings = RaftLogSizeConfig { run_inline: false, ..SMALL_SEGMENT_SETTINGS };
    let file = directory.path().join("raft/0000000001.log");
    block_on(async {
        let mut log = open_log_in_dir(&directory, settings);
        append_and_sync(&mut log, vec![build_entry(1, 0, 10)]).await.unwrap();

        let bytes_before = std::fs::read(&file).unwrap();
        let committed = Some(log_id::<TypeConfig>(1, 1, 0));
        log.save_committed(committed).await.unwrap();
        let start = Instant::now();
        while std::fs::read(&file).unwrap() == bytes_before {
            assert!(start.elapsed() < Duration::from_secs(10));
            tokio::task::yield_now().await;
        }
        assert_eq!(log.status().syncs.count, 1, "a hint is not synced");

        // Copy the segment while the log is open, as if the process had been killed.
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("raft")).unwrap();
        std::fs::copy(&file, copy.path().join("raft/0000000001.log")).unwrap();
        let mut log = open_log_in_dir(&copy, settings);
        assert_eq!(log.read_committed().await.unwrap(), committed);
    });
}

#[test]
fn a_full_disk_refuses_the_append_and_the_log_is_as_it_was() {
    block_on(async {
        let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
        let mut log = open_log(&files).unwrap();
        let mut models = vec![LogContents::default()];
        apply_to_log_and_model(&mut log, &LogOperation::Append(1, 3, 100), &mut models)
            .await
            .unwrap();

        files.set_capacity(Some(files.total_bytes()));
        let expected = read_log_contents(&mut log).await.unwrap();
        let large = vec![build_entry(1, 3, 3000)];
        let error = append_and_sync(&mut log, large.clone()).await.unwrap_err();
        assert!(error.to_string().contains("`/log`: the disk is full"), "{error}");

        assert!(log.status().full.is_some_and(|reason| reason.contains("the disk is full")));
        assert!(log.status().failed.is_none());
        assert_eq!(read_log_contents(&mut log).await.unwrap(), expected);

        // The current segment still takes small entries. Once an entry no longer fits, a vote and a
        // purge still do.
        apply_to_log_and_model(&mut log, &LogOperation::Append(1, 2, 200), &mut models)
            .await
            .unwrap();
        apply_to_log_and_model(&mut log, &LogOperation::Append(1, 1, 700), &mut models)
            .await
            .unwrap();
        append_and_sync(&mut log, vec![build_entry(1, 6, 700)]).await.unwrap_err();
        apply_to_log_and_model(&mut log, &LogOperation::Vote(4), &mut models).await.unwrap();
        apply_to_log_and_model(&mut log, &LogOperation::Purge(2), &mut models).await.unwrap();

        let contents = read_log_contents(&mut log).await.unwrap();
        assert_eq!(Some(&contents), models.last());
        drop(log);
        let mut log = open_log(&files).unwrap();
        assert_eq!(read_log_contents(&mut log).await.unwrap(), contents);

        files.set_capacity(None);
        append_and_sync(&mut log, vec![build_entry(1, 6, 3000)]).await.unwrap();
        assert!(log.status().full.is_none());
    });
}

/// A directory whose next N file creations fail with `EMFILE`, where N is the shared counter.
#[derive(Debug)]
struct EmfileDirectory {
    directory: LogDirectory,
    failures_left: Arc<AtomicU32>,
}

impl LogFileSystem for EmfileDirectory {
    fn list_file_names(&self) -> io::Result<Vec<String>> {
        self.directory.list_file_names()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageFile>> {
        self.directory.open(name)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn StorageFile>> {
        let failures_left = self.failures_left.load(Ordering::Relaxed);
        if failures_left == 0 {
            return self.directory.create(name);
        }
        self.failures_left.store(failures_left - 1, Ordering::Relaxed);
        Err(Errno::EMFILE.into())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.directory.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.directory.sync()
    }

    fn path(&self, name: &str) -> String {
        self.directory.path(name)
    }
}

#[test]
fn an_append_waits_while_there_are_too_many_open_files() {
    let directory = tempfile::tempdir().unwrap();
    let failures_left = Arc::new(AtomicU32::new(0));
    let files = EmfileDirectory {
        directory: LogDirectory::create_and_lock(directory.path()).unwrap(),
        failures_left: failures_left.clone(),
    };
    let settings = RaftLogSizeConfig { run_inline: false, ..SMALL_SEGMENT_SETTINGS };

    block_on(async {
        let mut log = RaftLog::open_with_settings(Arc::new(files), settings).unwrap();
        failures_left.store(3, Ordering::Relaxed);
        append_and_sync(&mut log, vec![build_entry(1, 0, 6000)]).await.unwrap();
        assert_eq!(failures_left.load(Ordering::Relaxed), 0);
        assert!(log.status().full.is_none());
    });
}

#[test]
fn a_disk_that_fails_ends_writing_but_not_reading() {
    block_on(async {
        let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
        let mut log = open_log(&files).unwrap();
        append_and_sync(&mut log, (0..3).map(|index| build_entry(1, index, 900)).collect())
            .await
            .unwrap();
        let expected = read_log_contents(&mut log).await.unwrap();

        files.fail_next_sync();
        append_and_sync(&mut log, vec![build_entry(1, 3, 10)]).await.unwrap_err();
        assert_eq!(read_log_contents(&mut log).await.unwrap(), expected);

        // After a failed sync the kernel may have dropped the data, so the log must reject all
        // further writes.
        let error = append_and_sync(&mut log, vec![build_entry(1, 3, 10)]).await.unwrap_err();
        assert!(error.to_string().contains("cannot write the Raft log `/log`"), "{error}");
        log.save_vote(&Vote::new(9, 1)).await.unwrap_err();
        assert!(log.status().failed.is_some());
        assert_eq!(read_log_contents(&mut log).await.unwrap(), expected);

        drop(log);
        let mut log = open_log(&files).unwrap();
        assert_eq!(read_log_contents(&mut log).await.unwrap(), expected);
        append_and_sync(&mut log, vec![build_entry(1, 3, 10)]).await.unwrap();
    });
}

#[test]
fn an_entry_that_leaves_a_hole_is_refused() {
    block_on(async {
        let mut log = open_log(&FaultyFileSystem::with_contents(&DirectoryImage::new())).unwrap();
        append_and_sync(&mut log, vec![build_entry(1, 0, 10)]).await.unwrap();
        let error = append_and_sync(&mut log, vec![build_entry(1, 2, 10)]).await.unwrap_err();
        assert!(error.to_string().contains("entry 2 does not follow"), "{error}");
        append_and_sync(&mut log, vec![build_entry(1, 1, 10)]).await.unwrap();
    });
}

#[test]
fn a_large_log_is_opened_whole() {
    let directory = tempfile::tempdir().unwrap();
    let settings = RaftLogSizeConfig::default();
    block_on(async {
        let mut log = open_log_in_dir(&directory, settings);
        for first_index in (0..100_000).step_by(1000) {
            let entries =
                (first_index..first_index + 1000).map(|index| build_entry(1, index, 256)).collect();
            append_and_sync(&mut log, entries).await.unwrap();
        }
    });

    let mut log = open_log_in_dir(&directory, settings);
    assert_eq!(log.status().entries, 100_000);
    let sample = block_on(log.try_get_log_entries(49_990..50_010)).unwrap();
    assert!((49_990..).zip(&sample).all(|(index, entry)| entry.index() == index));
}
