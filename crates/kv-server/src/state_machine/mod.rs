//! The state machine: what the log's commands make of the tables, the same on every member.
//!
//! - `apply`: what a command does; `state`: what came of all so far.
//! - `lessor`, `leases`: when leases end, which the leader alone decides.
//! - `alarms`: what is refused while something is wrong.
//! - `observer`: who is told of what was applied.
//! - `chunked_read`: reads that may take long.
//! - `checkpoint_db`, `checksummed_file`: the state on disk; `checkpoint`: how it gets there.
//! - `snapshot_codec`, `snapshot`: a state on its way to another member.
//! - `etcd_database`, `import_export`: a state as etcd's database, in a file, and back.
//! - `maintenance`: sizes, hashes, defragmentation.
//! - `raft`: the same as openraft sees it.

mod alarms;
mod apply;
mod background_sync;
mod checkpoint;
mod checkpoint_db;
mod checksummed_file;
mod chunked_read;
mod etcd_database;
mod import_export;
mod leases;
mod lessor;
mod maintenance;
mod observer;
mod raft;
mod snapshot;
mod snapshot_codec;
mod state;

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::watch;

pub use alarms::{AlarmKind, AlarmRequest, MemberAlarm, needs_storage_space};
pub use checkpoint_db::AppliedLogIdAndMembership;
pub use import_export::{
    export_to_embedded_store, has_state_file, import_embedded_store, is_state_or_partial_file_name,
    restore_from_snapshot,
};
pub use observer::ApplyObserver;
pub use snapshot::{EtcdSnapshotReader, IncomingSnapshot, LocalOrReceivedSnapshot, SnapshotChunks};

use checkpoint_db::CheckpointDb;
use checksummed_file::DiskFullRetryFlags;
use state::{AppliedStoreData, LoadedCheckpoint};

use super::AuthStore;
use super::auth::MemberAuthConfig;
use netpipe_base::{Error, ResultExt as _, lock_ignoring_poison};
use netpipe_store::local::disk::StorageFile;
use netpipe_store::state::{EventHistoryRequest, EventHistoryResponse, MvccReader};
use netpipe_store::{KvResult, Revision};

pub const STATE_FILE: &str = "state";

/// How large the state may grow unless told otherwise (etcd: `--quota-backend-bytes`), in bytes.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

#[derive(Debug, Clone)]
pub struct QuotaAndAuthConfig {
    pub quota: u64,
    pub auth: MemberAuthConfig,
}

impl Default for QuotaAndAuthConfig {
    fn default() -> Self {
        Self {
            quota: DEFAULT_QUOTA_BYTES,
            auth: MemberAuthConfig::default(),
        }
    }
}

/// The state machine. Clones are of one state: openraft applies to it, the services read it.
#[derive(Debug, Clone)]
pub struct StateMachine {
    shared: Arc<StateMachineInner>,
}

#[derive(Debug)]
struct StateMachineInner {
    state: Mutex<AppliedStoreData>,
    auth: Arc<AuthStore>,
    /// Counts how often somebody was done with writing the image.
    checkpoints: watch::Sender<u64>,
    /// Where the image and what is made for its place are; `None` if it is on no file system.
    dir: Option<PathBuf>,
    waiting: Arc<DiskFullRetryFlags>,
    quota: u64,
}

impl StateMachineInner {
    fn lock_state(&self) -> MutexGuard<'_, AppliedStoreData> {
        lock_ignoring_poison(&self.state)
    }
}

impl Drop for StateMachineInner {
    fn drop(&mut self) {
        self.waiting.ended.store(true, Ordering::Relaxed);
    }
}

impl StateMachine {
    /// Opens the state in a directory, which must be there; an empty one if there is none. It is as
    /// of [`StateMachine::applied_position`]: the log has the rest.
    ///
    /// # Errors
    /// The state is damaged, of another format, or open elsewhere; or the disk fails.
    pub fn open(dir: &Path, options: &QuotaAndAuthConfig) -> netpipe_base::Result<Self> {
        let path = dir.join(STATE_FILE);
        let waiting = Arc::default();
        let image = CheckpointDb::open_or_create(&path, &waiting)?;
        // No other process has it open, so incomplete files are leftovers.
        import_export::delete_partial_files_after_crash(dir)
            .or_fail_with(|| format!("cannot use the directory {}", dir.display()))?;
        Self::from_checkpoint_db(image, waiting, Some(dir.to_owned()), options).map_err(|error| {
            Error::from(error)
                .with_prefix(&path.display().to_string())
                .with_hint("if other members have the data: remove this one, and add it again")
        })
    }

    /// Opens the state on a disk of the caller's: no other state can be put in its place.
    pub fn open_on_disk(
        disk: Arc<dyn StorageFile>,
        options: &QuotaAndAuthConfig,
    ) -> KvResult<Self> {
        let waiting = Arc::default();
        Self::from_checkpoint_db(
            CheckpointDb::open_or_create_on_disk(disk, &waiting)?,
            waiting,
            None,
            options,
        )
    }

    fn from_checkpoint_db(
        image: CheckpointDb,
        waiting: Arc<DiskFullRetryFlags>,
        dir: Option<PathBuf>,
        options: &QuotaAndAuthConfig,
    ) -> KvResult<Self> {
        let view = Arc::new(image).open_read_view()?;
        let mut loaded = LoadedCheckpoint::new(&view)?;
        let users = std::mem::take(&mut loaded.auth);
        let auth = Arc::new(AuthStore::new(&options.auth, users));
        if let Some(applied) = &view.position.applied {
            auth.set_applied_index(applied.index);
        }
        let state = AppliedStoreData::new(view, loaded, auth.clone());
        Ok(Self {
            shared: Arc::new(StateMachineInner {
                state: Mutex::new(state),
                auth,
                checkpoints: watch::Sender::new(0),
                dir,
                waiting,
                quota: options.quota,
            }),
        })
    }

    pub fn auth(&self) -> &Arc<AuthStore> {
        &self.shared.auth
    }

    fn lock_state(&self) -> MutexGuard<'_, AppliedStoreData> {
        self.shared.lock_state()
    }

    /// Reads what was applied so far, as of one moment. Nothing else goes on meanwhile: what may
    /// take long is for [`StateMachine::read_range`] and [`StateMachine::run_read_only_txn`].
    pub fn with_reader<T>(&self, work: impl FnOnce(&MvccReader<'_>) -> KvResult<T>) -> KvResult<T> {
        let state = self.lock_state();
        state.check_not_failed()?;
        work(&state.reader()?)
    }

    pub fn revision(&self) -> Revision {
        self.lock_state().revision
    }

    /// Returns the index of the last entry that was applied; 0 if there is none.
    pub fn applied_index(&self) -> u64 {
        self.lock_state().position.applied.map_or(0, |id| id.index)
    }

    /// Returns how far the log was applied, and the members as of then.
    pub fn applied_position(&self) -> AppliedLogIdAndMembership {
        self.lock_state().position.clone()
    }

    /// Returns what happened from a revision on, a piece at a time.
    ///
    /// # Errors
    /// [`netpipe_store::KvError::Compacted`]: the first revision that there is is
    /// [`MvccReader::compacted_revision`]; or a storage failure.
    pub fn read_events(&self, request: &EventHistoryRequest) -> KvResult<EventHistoryResponse> {
        self.with_reader(|reader| reader.read_events(request))
    }

    /// Has `observer` told of every change from now on, in place of whoever was told before.
    pub fn set_observer(&self, observer: Arc<dyn ApplyObserver>) {
        self.lock_state().observer = Some(observer);
    }

    pub fn alarms(&self) -> Vec<MemberAlarm> {
        self.lock_state().alarms.iter().copied().collect()
    }

    pub fn is_downgrading(&self) -> netpipe_store::KvResult<bool> {
        Ok(!self
            .lock_state()
            .tables
            .list_system_rows(state::DOWNGRADE_KEY)?
            .is_empty())
    }

    /// Says that this member ends: nobody waits for a full disk any more.
    pub fn stop_waiting_for_space(&self) {
        self.shared.waiting.ended.store(true, Ordering::Relaxed);
    }

    /// Whether the disk is full, and the state cannot be written until it is not.
    pub fn is_disk_full(&self) -> bool {
        self.shared.waiting.full.load(Ordering::Relaxed)
    }
}
