//! The on-disk Raft log: the entries and votes that a member must make durable before it
//! acknowledges them.
//!
//! Everything that openraft asks for is appended as a *record*, in the order of the requests, so a
//! vote is never reordered with entries. The records fill files called *segments*. The next file is
//! allocated ahead of time, as a *spare*. A *position* is a segment's number and an offset in a
//! `u64`. The *commit hint* is a record with the committed index.

pub mod files;

mod appender;
mod entry_index;
mod flush;
mod preallocation;
mod read;
mod record;
mod recover;
mod segment;
mod state;
mod storage;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use serde::{Deserialize, Serialize};

use self::files::{LogDirectory, LogFileSystem};
use self::record::LogRecordKind;
use self::state::RaftLogState;
use super::{MemberId, TypeConfig};
use netpipe_base::{Error, ResultExt as _, lock_ignoring_poison};

type Entry = EntryOf<TypeConfig>;
type LogId = LogIdOf<TypeConfig>;
type Vote = VoteOf<TypeConfig>;

/// A handle to the Raft log. Clones share the log, which is closed when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct RaftLog(Arc<RaftLogInner>);

#[derive(Debug)]
struct RaftLogInner {
    state: Mutex<RaftLogState>,
    files: Arc<dyn LogFileSystem>,
    settings: RaftLogSizeConfig,
}

impl RaftLog {
    pub fn open(dir: &Path) -> netpipe_base::Result<Self> {
        Self::open_with_settings(
            Arc::new(LogDirectory::create_and_lock(dir)?),
            RaftLogSizeConfig::default(),
        )
    }

    pub fn open_with_settings(
        files: Arc<dyn LogFileSystem>,
        settings: RaftLogSizeConfig,
    ) -> netpipe_base::Result<Self> {
        let state = recover::replay_or_create_log(&*files, &settings)?;
        let inner = RaftLogInner { state: Mutex::new(state), files, settings };
        Ok(Self(Arc::new(inner)))
    }

    /// Returns the member and cluster that own the log, or `None` until `persist_owning_member_and_cluster` has been
    /// called.
    pub fn owner(&self) -> Option<RaftMemberIdentity> {
        self.0.lock_state().metadata.owner
    }

    /// Durably records the member and cluster that own the log. Does nothing if `owner` is already
    /// recorded, and fails if a different owner is.
    pub async fn persist_owning_member_and_cluster(
        &self,
        owner: RaftMemberIdentity,
    ) -> netpipe_base::Result<()> {
        match self.owner() {
            Some(recorded) if recorded == owner => return Ok(()),
            Some(recorded) => return Err(self.wrong_owner_error(recorded, owner)),
            None => {}
        }

        let write_and_sync = self.change_state_and_wait_for_fsync(|state| {
            state.metadata.owner = Some(owner);
            let metadata = state.metadata.clone_with_new_checksum_salt();
            state.queue_record(LogRecordKind::Metadata, &metadata)
        });
        write_and_sync.await.or_fail_with(|| format!("cannot write the Raft log `{}`", self.path()))
    }

    fn wrong_owner_error(
        &self,
        recorded: RaftMemberIdentity,
        expected: RaftMemberIdentity,
    ) -> Error {
        Error::conflict(format!(
            "the Raft log `{}` belongs to member {:x} of cluster {:x}, and this is member {:x} of \
             cluster {:x}",
            self.path(),
            recorded.member,
            recorded.cluster,
            expected.member,
            expected.cluster
        ))
        .with_hint("specify the data directory of this member, or an empty one")
    }

    /// Returns whether the log has never had an entry or a vote: the member is new, or its
    /// directory was wiped.
    pub fn is_new(&self) -> bool {
        let state = self.0.lock_state();
        let metadata = &state.metadata;
        // An empty log is not enough: a member whose entries were all purged, or that has voted,
        // has a history.
        state.entries.len() == 0 && metadata.purged.is_none() && metadata.vote.is_none()
    }

    pub fn status(&self) -> RaftLogStatus {
        let state = self.0.lock_state();
        let (segments, bytes) = state.appender.segment_count_and_bytes();
        RaftLogStatus {
            entries: state.entries.len(),
            segments,
            bytes,
            syncs: state.syncs,
            full: state.allocation_error.clone(),
            failed: state.failed.as_ref().map(ToString::to_string),
        }
    }

    /// Returns the bytes left for records if the last segment allocation failed, usually on a full
    /// disk. Otherwise returns `None`.
    pub fn bytes_left_if_disk_full(&self) -> Option<u64> {
        let state = self.0.lock_state();
        state.allocation_error.is_some().then(|| state.appender.free_bytes())
    }

    /// Retries allocating a segment, to find out whether a full disk has space again.
    pub fn retry_preallocation(&self) {
        self.0.schedule_segment_maintenance();
    }

    /// Marks the member as shutting down, so that writes stop waiting for disk space.
    pub fn stop_waiting_for_space(&self) {
        self.0.lock_state().stopped = true;
    }

    fn path(&self) -> String {
        // The path of a file with an empty name is the directory's, with a trailing slash.
        let with_slash = self.0.files.path("");
        with_slash.trim_end_matches('/').to_owned()
    }
}

impl RaftLogInner {
    fn lock_state(&self) -> MutexGuard<'_, RaftLogState> {
        lock_ignoring_poison(&self.state)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMemberIdentity {
    pub cluster: u64,
    pub member: MemberId,
}

/// The log's tuning parameters. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct RaftLogSizeConfig {
    /// The standard size of a segment file. A record that is too large for this size gets a larger
    /// segment.
    pub segment_bytes: u64,
    /// The size of the first segment file. It is smaller than the others, because a new member must
    /// wait until it is allocated.
    pub first_segment_bytes: u64,
    /// How many bytes of the newest entries are cached in memory, for replication to lagging
    /// members.
    pub cache_bytes: u64,
    /// Whether all work is done inline, without other threads or timers, so that no runtime is
    /// needed.
    pub run_inline: bool,
}

impl Default for RaftLogSizeConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            first_segment_bytes: 4 << 20,
            cache_bytes: 8 << 20,
            run_inline: false,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct RaftLogStatus {
    pub entries: usize,
    pub segments: usize,
    /// The size of all segments on disk in bytes, including spare segments.
    pub bytes: u64,
    pub syncs: FsyncStats,
    /// Why the last allocation of a segment file failed, usually because the disk is full; `None`
    /// again once a spare segment file is added. While this is set, the current segment still
    /// accepts records, but callers should make only writes that free space.
    pub full: Option<String>,
    /// The write error after which the log rejects writes until it is reopened. Reads still work.
    pub failed: Option<String>,
}

/// The number and duration of log syncs, in etcd's buckets (`etcd_disk_wal_fsync_duration_seconds`,
/// server/storage/wal/metrics.go).
#[derive(Debug, Clone, Copy, Default)]
pub struct FsyncStats {
    pub count: u64,
    /// The number of Raft entries that the syncs covered.
    pub entries: u64,
    /// The total duration of all syncs, including the writes before them.
    pub time: Duration,
    /// The number of syncs by duration: up to 1 ms, over 1 and up to 2 ms, over 2 and up to 4 ms,
    /// and so on. The counts are not cumulative.
    pub buckets: [u64; 14],
}

/// The log's persistent state other than its entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct LogMetadata {
    /// A random number that makes each metadata record differ from any earlier one. Each checksum
    /// depends on the previous record's, so records left over from a lost write cannot pass as
    /// successors of the new metadata record.
    salt: u64,
    /// The member and cluster that the log belongs to; `None` until `persist_owning_member_and_cluster` is called.
    owner: Option<RaftMemberIdentity>,
    /// This member's latest vote; `None` if it has not voted.
    vote: Option<Vote>,
    /// The id of the last entry known to be committed. After a restart, this id may lag behind,
    /// because it is written with a delay.
    committed: Option<LogId>,
    /// The id of the last entry that was purged from the start of the log.
    purged: Option<LogId>,
}

impl LogMetadata {
    fn clone_with_new_checksum_salt(&self) -> Self {
        Self { salt: segment::random_salt(), ..self.clone() }
    }
}

/// Copies an error's kind and message, because `io::Error` is not `Clone`.
fn clone_io_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
