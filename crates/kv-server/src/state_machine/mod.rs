//! The data of `netpipe kv serve`: the Raft state machine, which applies the log's commands.
//!
//! The log has already made a command durable, so applying it changes the tables just in memory,
//! and from time to time a *checkpoint* writes all such changes to the database file. After a
//! crash, the log is applied again from the last checkpoint.
//!
//! A read sees the changes in memory on top of a *view*, which is the database as of one
//! checkpoint. Besides the clients' keys, the database has *system rows*, such as the alarms or a
//! user.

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
pub use checkpoint_db::AppliedLogPosition;
pub use import_export::{
    export_to_embedded_store, has_state_file, import_embedded_store, is_state_or_partial_file_name,
    restore_from_snapshot,
};
pub use observer::ApplyObserver;
pub use snapshot::{EtcdSnapshotReader, IncomingSnapshot, RaftSnapshotHandle, SnapshotChunks};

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

/// The default limit on the database's size, in bytes (etcd: `--quota-backend-bytes`).
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

#[derive(Debug, Clone)]
pub struct StateMachineConfig {
    /// The limit on the database's used size, in bytes.
    pub quota: u64,
    pub auth: MemberAuthConfig,
}

impl Default for StateMachineConfig {
    fn default() -> Self {
        Self { quota: DEFAULT_QUOTA_BYTES, auth: MemberAuthConfig::default() }
    }
}

/// A handle to the state machine. Clones share one state, which openraft applies commands to and
/// the services read.
#[derive(Debug, Clone)]
pub struct StateMachine {
    inner: Arc<StateMachineInner>,
}

#[derive(Debug)]
struct StateMachineInner {
    state: Mutex<AppliedStoreData>,
    auth: Arc<AuthStore>,
    /// Signals that a checkpoint, or another exclusive use of the database, has finished. The
    /// number itself is only incremented.
    checkpoints: watch::Sender<u64>,
    /// The directory of the database and its temporary replacements; `None` if the database is not
    /// on a file system.
    dir: Option<PathBuf>,
    disk_full_flags: Arc<DiskFullRetryFlags>,
    quota: u64,
}

impl StateMachineInner {
    fn stop_waiting_for_space(&self) {
        self.disk_full_flags.shutting_down.store(true, Ordering::Relaxed);
    }

    fn lock_state(&self) -> MutexGuard<'_, AppliedStoreData> {
        lock_ignoring_poison(&self.state)
    }
}

impl Drop for StateMachineInner {
    fn drop(&mut self) {
        // A checkpoint may still be running, and must not wait for disk space forever.
        self.stop_waiting_for_space();
    }
}

impl StateMachine {
    /// Opens the state in the existing directory `dir`, and creates an empty state if there is
    /// none. The state is as of [`StateMachine::applied_log_id_and_membership`]; later entries must be applied
    /// from the log.
    pub fn open(dir: &Path, config: &StateMachineConfig) -> netpipe_base::Result<Self> {
        let path = dir.join(STATE_FILE);
        let disk_full_flags = Arc::default();
        let db = CheckpointDb::open_or_create(&path, &disk_full_flags)?;

        // Delete leftover partial files. This process now holds the database's lock, so they can
        // only be from a crash.
        import_export::delete_partial_files_after_crash(dir)
            .or_fail_with(|| format!("cannot use the directory {}", dir.display()))?;

        Self::from_checkpoint_db(db, disk_full_flags, Some(dir.to_owned()), config).map_err(
            |error| {
                Error::from(error)
                    .with_prefix(&path.display().to_string())
                    .with_hint("if other members have the data: remove this one, and add it again")
            },
        )
    }

    /// Opens the state on a caller-supplied file. Without a directory, the database cannot be
    /// replaced by a snapshot.
    pub fn open_on_disk(disk: Arc<dyn StorageFile>, config: &StateMachineConfig) -> KvResult<Self> {
        let disk_full_flags = Arc::default();
        let db = CheckpointDb::open_or_create_db_in_open_file(disk, &disk_full_flags)?;
        let no_dir = None;
        Self::from_checkpoint_db(db, disk_full_flags, no_dir, config)
    }

    fn from_checkpoint_db(
        db: CheckpointDb,
        disk_full_flags: Arc<DiskFullRetryFlags>,
        dir: Option<PathBuf>,
        config: &StateMachineConfig,
    ) -> KvResult<Self> {
        let view = Arc::new(db).open_read_view()?;
        let mut loaded = LoadedCheckpoint::new(&view)?;
        let auth_state = std::mem::take(&mut loaded.auth);
        let auth = Arc::new(AuthStore::new(&config.auth, auth_state));
        if let Some(applied) = &view.position.applied {
            auth.set_applied_index(applied.index);
        }

        let state = AppliedStoreData::new(view, loaded, auth.clone());
        Ok(Self {
            inner: Arc::new(StateMachineInner {
                state: Mutex::new(state),
                auth,
                checkpoints: watch::Sender::new(0),
                dir,
                disk_full_flags,
                quota: config.quota,
            }),
        })
    }

    pub fn auth(&self) -> &Arc<AuthStore> {
        &self.inner.auth
    }

    fn lock_state(&self) -> MutexGuard<'_, AppliedStoreData> {
        self.inner.lock_state()
    }

    /// Runs `read` on a consistent view of the applied state. This holds the state's lock, so use
    /// [`StateMachine::read_range`] or [`StateMachine::run_read_only_txn`] for long reads.
    pub fn with_reader<T>(&self, read: impl FnOnce(&MvccReader<'_>) -> KvResult<T>) -> KvResult<T> {
        let state = self.lock_state();
        state.check_not_failed()?;
        read(&state.reader()?)
    }

    pub fn revision(&self) -> Revision {
        self.lock_state().revision
    }

    /// Returns the index of the last applied entry, or 0 if none has been applied.
    pub fn applied_index(&self) -> u64 {
        self.lock_state().position.applied.map_or(0, |id| id.index)
    }

    pub fn applied_log_id_and_membership(&self) -> AppliedLogPosition {
        self.lock_state().position.clone()
    }

    /// Returns a batch of past events. Fails with [`netpipe_store::KvError::Compacted`] if the
    /// request's revision is older than [`MvccReader::compacted_revision`].
    pub fn read_events(&self, request: &EventHistoryRequest) -> KvResult<EventHistoryResponse> {
        self.with_reader(|reader| reader.read_events(request))
    }

    /// Sets the observer, replacing any previous one. From now on, it is notified of changes to
    /// keys while its `needs_events` is true.
    pub fn set_observer(&self, observer: Arc<dyn ApplyObserver>) {
        self.lock_state().observer = Some(observer);
    }

    pub fn alarms(&self) -> Vec<MemberAlarm> {
        self.lock_state().alarms.iter().copied().collect()
    }

    pub fn is_downgrading(&self) -> netpipe_store::KvResult<bool> {
        let downgrade_rows = self.lock_state().tables.list_system_rows(state::DOWNGRADE_KEY)?;
        Ok(!downgrade_rows.is_empty())
    }

    /// Marks the member as shutting down, so that database writes stop waiting for disk space.
    pub fn stop_waiting_for_space(&self) {
        self.inner.stop_waiting_for_space();
    }

    pub fn is_disk_full(&self) -> bool {
        self.inner.disk_full_flags.waiting_for_space.load(Ordering::Relaxed)
    }
}
