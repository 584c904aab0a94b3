//! The data that `netpipe kv serve` has in memory as a result of applying the Raft log.
//!
//! `AppliedStoreData` is what the state machine's lock protects. The alarms and the users are
//! needed for every command, so they are kept in decoded form as well as in their system rows.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;

use super::ApplyObserver;
use super::alarms::AlarmSet;
use super::checkpoint_db::{AppliedLogPosition, CheckpointView};
use super::lessor::Lessor;
use crate::AuthStore;
use crate::auth::AuthState;
use netpipe_store::state::{MvccReader, MvccTables};
use netpipe_store::{KvError, KvResult, LeaseId, Revision};

pub(super) const ALARMS_KEY: &[u8] = b"alarms";

/// The key of the row that exists while a downgrade of the cluster is enabled.
pub(super) const DOWNGRADE_KEY: &[u8] = b"downgrade";

/// The prefix of the rows of users and roles.
pub(super) const AUTH_KEY_PREFIX: &[u8] = b"auth/";

#[derive(Debug)]
pub(super) struct AppliedStoreData {
    pub(super) tables: MvccTables,
    pub(super) revision: Revision,
    pub(super) alarms: AlarmSet,
    pub(super) auth: Arc<AuthStore>,

    pub(super) lessor: Lessor,
    /// Notified when a lease is revoked, a snapshot is installed, or this member stops being the
    /// leader.
    pub(super) lease_ended: Arc<Notify>,

    pub(super) observer: Option<Arc<dyn ApplyObserver>>,
    pub(super) position: AppliedLogPosition,
    /// The database as of the last checkpoint; `tables` holds later changes on top of it.
    pub(super) view: CheckpointView,

    /// Whether a task is writing the database, or building its replacement.
    pub(super) checkpointing: bool,
    /// Whether there are compacted rows that the next checkpoint should delete.
    pub(super) needs_sweep: bool,
    /// Whether the running checkpoint deletes compacted rows.
    pub(super) sweep_running: bool,

    /// The revision after the last lease grant or transaction with a put; 0 if there has been none
    /// since startup.
    pub(super) last_growth_revision: Revision,
    /// The disk error that has stopped the state machine; `None` while it works.
    pub(super) failure: Option<String>,
}

#[derive(Debug)]
pub(super) struct LoadedCheckpoint {
    pub(super) tables: MvccTables,
    revision: Revision,
    pub(super) alarms: AlarmSet,
    /// Each lease's id and granted TTL in seconds.
    pub(super) leases: Vec<(LeaseId, i64)>,
    pub(super) auth: AuthState,
}

impl LoadedCheckpoint {
    pub(super) fn new(view: &CheckpointView) -> KvResult<Self> {
        let tables = MvccTables::new_without_rollback(&view.rows);
        let before_any_expiry = 0;
        let reader = MvccReader::begin(&tables, before_any_expiry)?;
        let revision = reader.revision();
        let leases = load_leases(&reader)?;
        let alarms = load_alarms(&tables)?;
        let auth = AuthState::from_rows(tables.list_system_rows(AUTH_KEY_PREFIX)?)?;

        Ok(Self { tables, revision, alarms, leases, auth })
    }
}

fn load_leases(reader: &MvccReader<'_>) -> KvResult<Vec<(LeaseId, i64)>> {
    let with_keys = false;
    let mut leases = Vec::new();
    for id in reader.list_leases()? {
        leases.push((id, reader.lease_time_to_live(id, with_keys)?.granted_ttl));
    }
    Ok(leases)
}

fn load_alarms(tables: &MvccTables) -> KvResult<AlarmSet> {
    let rows = tables.list_system_rows(ALARMS_KEY)?;
    let Some((_, row)) = rows.first() else {
        return Ok(AlarmSet::new());
    };
    postcard::from_bytes(row).map_err(|cause| {
        KvError::from_storage_error(
            netpipe_store::damaged_store_error("the alarms cannot be read").with_cause(cause),
        )
    })
}

impl AppliedStoreData {
    pub(super) fn new(
        view: CheckpointView,
        mut loaded: LoadedCheckpoint,
        auth: Arc<AuthStore>,
    ) -> Self {
        let mut lessor = Lessor::default();
        lessor.replace_leases(std::mem::take(&mut loaded.leases), Instant::now());
        Self {
            tables: loaded.tables,
            revision: loaded.revision,
            alarms: loaded.alarms,
            auth,
            lessor,
            lease_ended: Arc::default(),
            observer: None,
            position: view.position.clone(),
            view,
            checkpointing: false,
            needs_sweep: false,
            sweep_running: false,
            last_growth_revision: 0,
            failure: None,
        }
    }

    /// Replaces the state with another database's. Returns the old tables and view, which are slow
    /// to drop, so that the caller can drop them outside the lock.
    pub(super) fn replace_from_checkpoint(
        &mut self,
        view: CheckpointView,
        loaded: LoadedCheckpoint,
    ) -> impl Sized + Send + use<> {
        self.lessor.replace_leases(loaded.leases, Instant::now());
        self.lease_ended.notify_waiters();
        self.auth.replace_state(loaded.auth);
        if let Some(applied) = &view.position.applied {
            self.auth.set_applied_index(applied.index);
        }

        self.revision = loaded.revision;
        self.alarms = loaded.alarms;
        self.position = view.position.clone();
        let old_tables = std::mem::replace(&mut self.tables, loaded.tables);
        let old_view = std::mem::replace(&mut self.view, view);

        if let Some(observer) = &self.observer {
            observer.on_snapshot_installed(self.revision);
        }
        (old_tables, old_view)
    }

    /// Returns a reader of the tables. The reader's clock is fixed at 0, so it never treats a lease
    /// as expired: only the leader expires leases, by revoking them.
    pub(super) fn reader(&self) -> KvResult<MvccReader<'_>> {
        MvccReader::begin(&self.tables, 0)
    }

    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        match &self.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(()),
        }
    }
}
