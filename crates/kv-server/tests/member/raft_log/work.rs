//! Test helpers that apply operations to a log and to a model of its expected contents.

use std::future::Future;
use std::io;
use std::sync::Arc;

use netpipe_kv_server::log::{RaftLog, RaftLogSizeConfig};
use netpipe_kv_server::{RaftCommand, StateMachineOperation, TypeConfig};
use netpipe_store::{Op, Txn};
use openraft::EntryPayload;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt;

use super::files::FaultyFileSystem;

pub type Entry = EntryOf<TypeConfig>;
pub type LogId = LogIdOf<TypeConfig>;
pub type Vote = VoteOf<TypeConfig>;

/// Settings with segments so small that a few entries fill a segment.
pub const SMALL_SEGMENT_SETTINGS: RaftLogSizeConfig = RaftLogSizeConfig {
    segment_bytes: 8 << 10,
    first_segment_bytes: 4 << 10,
    cache_bytes: 2 << 10,
    run_inline: true,
};

#[derive(Debug, Clone)]
pub enum LogOperation {
    /// Appends entries: the term, the number of entries, and the size of each value.
    Append(u64, usize, usize),
    /// Saves a vote in this term.
    Vote(u64),
    /// Deletes this many entries from the end.
    Truncate(u64),
    /// Purges all but this many entries. With 0, the purge extends one index beyond the last entry.
    Purge(u64),
    Commit,
}

/// What a log holds, either read from it or expected of it (a model).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogContents {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    /// Each entry's log id, with a hash of the entry.
    pub entries: Vec<(LogId, u64)>,
}

impl LogContents {
    fn next_index(&self) -> u64 {
        self.last_log_id().map_or(0, |id| id.index + 1)
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.entries.last().map(|(id, _)| *id).or(self.purged)
    }
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

pub fn open_log(files: &FaultyFileSystem) -> netpipe_base::Result<RaftLog> {
    RaftLog::open_with_settings(Arc::new(files.clone()), SMALL_SEGMENT_SETTINGS)
}

/// Builds a put entry with a value that is unique to its term and index. The value has `size`
/// bytes, or more if `size` is too small for that.
pub fn build_entry(term: u64, index: u64, size: usize) -> Entry {
    let text = format!("{term}/{index}/");
    let value = text.repeat(size / text.len() + 1)[..size.max(text.len())].to_owned();
    let put = Txn::unconditional([Op::put("key", value)]);
    EntryOf::<TypeConfig>::new(
        log_id::<TypeConfig>(term, 1, index),
        EntryPayload::Normal(RaftCommand::with_internal_identity(StateMachineOperation::Txn(put))),
    )
}

fn hash_entry(entry: &Entry) -> u64 {
    xxhash_rust::xxh3::xxh3_64(format!("{entry:?}").as_bytes())
}

pub async fn append_and_sync(log: &mut RaftLog, entries: Vec<Entry>) -> io::Result<()> {
    let (sender, flushed) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(sender)).await?;
    flushed.await.unwrap_or_else(|_| Err(io::Error::other("nobody told")))
}

/// Applies `step` to the log, and appends each expected state that the log passes through to
/// `models`, even if the log fails.
pub async fn apply_to_log_and_model(
    log: &mut RaftLog,
    step: &LogOperation,
    models: &mut Vec<LogContents>,
) -> io::Result<()> {
    let mut model = models.last().cloned().unwrap_or_default();
    match *step {
        LogOperation::Append(term, count, size) => {
            let first_index = model.next_index();
            let entries: Vec<Entry> = (first_index..first_index + count as u64)
                .map(|index| build_entry(term, index, size))
                .collect();
            for entry in &entries {
                model.entries.push((entry.log_id(), hash_entry(entry)));
                models.push(model.clone());
            }
            append_and_sync(log, entries).await
        }
        LogOperation::Vote(term) => {
            let vote = Vote::new(term, 1);
            model.vote = Some(vote);
            models.push(model);
            log.save_vote(&vote).await
        }
        LogOperation::Truncate(count) => {
            let keep_count = model.entries.len().saturating_sub(count as usize);
            model.entries.truncate(keep_count);
            models.push(model.clone());
            log.truncate_after(model.last_log_id()).await
        }
        LogOperation::Purge(keep_count) => {
            let until = match keep_count {
                0 => log_id::<TypeConfig>(
                    model.last_log_id().unwrap().leader_id.term,
                    1,
                    model.next_index(),
                ),
                keep_count => model.entries[model.entries.len() - 1 - keep_count as usize].0,
            };
            model.entries.retain(|(id, _)| id.index > until.index);
            model.purged = Some(until);
            models.push(model);
            log.purge(until).await
        }
        LogOperation::Commit => log.save_committed(model.last_log_id()).await,
    }
}

pub async fn read_log_contents(log: &mut RaftLog) -> io::Result<LogContents> {
    let state = log.get_log_state().await?;
    let entries = log.try_get_log_entries(..).await?;
    let model = LogContents {
        vote: log.read_vote().await?,
        purged: state.last_purged_log_id,
        entries: entries.iter().map(|entry| (entry.log_id(), hash_entry(entry))).collect(),
    };

    assert_eq!(state.last_log_id, model.last_log_id());
    assert!(log.read_committed().await? <= model.last_log_id());
    Ok(model)
}

/// Returns operations that write every kind of record, and cause segments to be started, recycled
/// and reused.
pub fn sample_operations() -> Vec<LogOperation> {
    use LogOperation::{Append, Commit, Purge, Truncate, Vote};
    vec![
        Vote(1),
        Append(1, 1, 100),
        Append(1, 5, 300),
        Commit,
        Append(1, 3, 900),
        Truncate(2),
        Vote(2),
        Append(2, 4, 1500),
        Commit,
        Append(2, 1, 10),
        Purge(3),
        Append(2, 6, 800),
        Commit,
        Append(2, 1, 5000),
        Truncate(3),
        Append(3, 2, 700),
        Purge(1),
        Vote(3),
        Append(3, 3, 2000),
        Append(3, 2, 3000),
        Purge(0),
        Append(4, 2, 400),
        Append(4, 1, 12_000),
        Append(4, 1, 40),
        Commit,
        Append(4, 2, 40),
    ]
}
