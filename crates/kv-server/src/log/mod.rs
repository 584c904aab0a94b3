//! The Raft log on the disk: what a member has promised to the others, before it answers.
//!
//! The log is a chain of records (`record`) in segments (`segment`) of a directory (`files`):
//! entries, votes, and what was cut off or purged, in the order in which openraft asked for them,
//! so a vote and entries never change places. `appender` says what goes where, `flush` when it is
//! written and synced, `recover` reads it again, `entry_index` knows where each entry is and keeps the
//! newest in memory, `read` gets the others, `preallocation` makes segments and lets go of them, and
//! `storage` is all that for openraft.
//!
//! **A torn tail or a flipped bit?** Reading ends at the first record that is not whole. Each
//! record says up to where the log was durable when it was written. If any record behind the end
//! proves that more than is left was durable, the disk has lost something that was acknowledged:
//! the log is refused, and the place named. If none does, what is there was never synced, nobody
//! has been told of it, and it is cut off. A hint of what is committed is written 20 ms after the
//! last entries, and is such a proof for them.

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

/// The log. Clones are of one log; it is closed when the last of them is dropped.
#[derive(Debug, Clone)]
pub struct RaftLog(Arc<RaftLogInner>);

#[derive(Debug)]
struct RaftLogInner {
    state: Mutex<RaftLogState>,
    files: Arc<dyn LogFileSystem>,
    settings: RaftLogSizeConfig,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterAndMemberId {
    pub cluster: u64,
    pub member: MemberId,
}

/// How the log goes about its work. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct RaftLogSizeConfig {
    /// The size of a segment. The disk takes up to two more than the entries need.
    pub segment: u64,
    /// The size of the first segment, for which a new member has to wait.
    pub first: u64,
    /// How many bytes of entries are kept in memory, the newest, for members that lag.
    pub cache: u64,
    /// Does all work where it comes up, and none on other threads or later: without a runtime.
    pub alone: bool,
}

impl Default for RaftLogSizeConfig {
    fn default() -> Self {
        Self {
            segment: 16 << 20,
            first: 4 << 20,
            cache: 8 << 20,
            alone: false,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct RaftLogDiskUsageAndErrors {
    pub entries: usize,
    pub segments: usize,
    /// Their size on the disk in bytes, including spare ones.
    pub bytes: u64,
    /// The syncs since it was opened.
    pub syncs: FsyncStats,
    /// Why there is no room to grow. The log takes what fits into the last segment yet, so no
    /// more should be asked of it than what makes room.
    pub full: Option<String>,
    /// Why nothing is taken any more until it is opened again. It can be read all the same.
    pub failed: Option<String>,
}

/// How many syncs there were and how long they took, as etcd counts them
/// (`etcd_disk_wal_fsync_duration_seconds`, server/storage/wal/metrics.go).
#[derive(Debug, Clone, Copy, Default)]
pub struct FsyncStats {
    pub count: u64,
    pub entries: u64,
    /// How long all of them took, the writes before them included.
    pub time: Duration,
    /// How many took at most 1 ms, 2 ms, 4 ms and so on.
    pub buckets: [u64; 14],
}

/// All that a log says, but its entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct LogMetadata {
    /// A random number. It makes the sums of what follows others than those of whatever was once
    /// written behind the same records, and lost.
    salt: u64,
    owner: Option<ClusterAndMemberId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
}

impl LogMetadata {
    /// The same with another salt.
    fn with_new_salt(&self) -> Self {
        Self {
            salt: segment::random_salt(),
            ..self.clone()
        }
    }
}

impl RaftLog {
    /// Opens the log in a directory, which is made if it is not there.
    pub fn open(dir: &Path) -> netpipe_base::Result<Self> {
        Self::open_with_settings(
            Arc::new(LogDirectory::create_and_lock(dir)?),
            RaftLogSizeConfig::default(),
        )
    }

    /// Opens the log in a directory of one's own.
    pub fn open_with_settings(
        files: Arc<dyn LogFileSystem>,
        settings: RaftLogSizeConfig,
    ) -> netpipe_base::Result<Self> {
        let state = recover::replay_or_create_log(&*files, &settings)?;
        let shared = RaftLogInner {
            state: Mutex::new(state),
            files,
            settings,
        };
        Ok(Self(Arc::new(shared)))
    }

    pub fn owner(&self) -> Option<ClusterAndMemberId> {
        self.0.lock_state().known.owner
    }

    /// Makes it a member's, durably; does nothing if it is that member's already.
    pub async fn persist_owner(&self, owner: ClusterAndMemberId) -> netpipe_base::Result<()> {
        match self.owner() {
            Some(found) if found == owner => return Ok(()),
            Some(found) => return Err(self.wrong_owner_error(found, owner)),
            None => {}
        }
        let claimed = self.update_and_sync(|state| {
            state.known.owner = Some(owner);
            let known = state.known.with_new_salt();
            state.queue_record(LogRecordKind::Known, &known)
        });
        claimed
            .await
            .or_fail_with(|| format!("cannot write the Raft log `{}`", self.path()))
    }

    fn wrong_owner_error(&self, found: ClusterAndMemberId, wanted: ClusterAndMemberId) -> Error {
        Error::conflict(format!(
            "the Raft log `{}` belongs to member {:x} of cluster {:x}, and this is member {:x} of \
             cluster {:x}",
            self.path(),
            found.member,
            found.cluster,
            wanted.member,
            wanted.cluster
        ))
        .with_hint("specify the data directory of this member, or an empty one")
    }

    /// Whether nothing was ever written to it: the member is new, or its directory was wiped.
    pub fn is_new(&self) -> bool {
        let state = self.0.lock_state();
        let known = &state.known;
        state.entries.len() == 0 && known.purged.is_none() && known.vote.is_none()
    }

    pub fn status(&self) -> RaftLogDiskUsageAndErrors {
        let state = self.0.lock_state();
        let (segments, bytes) = state.appender.segment_count_and_bytes();
        RaftLogDiskUsageAndErrors {
            entries: state.entries.len(),
            segments,
            bytes,
            syncs: state.syncs,
            full: state.full.clone(),
            failed: state.failed.as_ref().map(ToString::to_string),
        }
    }

    /// How many bytes there are for records yet, if the disk is full.
    pub fn bytes_left_if_disk_full(&self) -> Option<u64> {
        let state = self.0.lock_state();
        state.full.is_some().then(|| state.appender.free_bytes())
    }

    /// Looks whether a full disk has room again.
    pub fn retry_preallocation(&self) {
        self.0.schedule_segment_maintenance();
    }

    /// Says that this member ends: nothing waits for room any more.
    pub fn stop_waiting_for_space(&self) {
        self.0.lock_state().stopped = true;
    }

    fn path(&self) -> String {
        self.0.files.path("").trim_end_matches('/').to_owned()
    }
}

impl RaftLogInner {
    fn lock_state(&self) -> MutexGuard<'_, RaftLogState> {
        lock_ignoring_poison(&self.state)
    }
}

/// An error like another one, for the next who has to be told.
fn clone_io_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
