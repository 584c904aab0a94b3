//! The applied state.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;

use super::ApplyObserver;
use super::alarms::AlarmSet;
use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointView};
use super::lessor::Lessor;
use crate::AuthStore;
use crate::auth::AuthState;
use netpipe_store::state::{MvccReader, MvccTables};
use netpipe_store::{KvError, KvResult, LeaseId, Revision};

pub(super) const ALARMS_KEY: &[u8] = b"alarms";

/// The row that is there while the cluster is to go back to the version before.
pub(super) const DOWNGRADE_KEY: &[u8] = b"downgrade";

/// The prefix of the rows of users and roles.
pub(super) const AUTH_KEY_PREFIX: &[u8] = b"auth/";

/// The applied state, and the part of it that is kept in memory.
#[derive(Debug)]
pub(super) struct AppliedStoreData {
    pub(super) tables: MvccTables,
    /// That of the tables.
    pub(super) revision: Revision,
    pub(super) alarms: AlarmSet,
    pub(super) auth: Arc<AuthStore>,
    pub(super) lessor: Lessor,
    /// Told when a lease was revoked, or this member leads no longer.
    pub(super) lease_ended: Arc<Notify>,
    pub(super) observer: Option<Arc<dyn ApplyObserver>>,
    pub(super) position: AppliedLogIdAndMembership,
    /// The image at the last checkpoint, on which the tables are based.
    pub(super) view: CheckpointView,
    /// Whether somebody is writing the image, or another one for its place.
    pub(super) checkpointing: bool,
    /// Whether a compaction has left rows for the next checkpoint to remove.
    pub(super) unswept: bool,
    /// Whether the checkpoint under way removes such rows.
    pub(super) sweeps: bool,
    /// The revision of the last change that took room.
    pub(super) stored: Revision,
    /// Why nothing can be done any more.
    pub(super) broken: Option<String>,
}

/// The part of an image's rows that is kept in memory.
#[derive(Debug)]
pub(super) struct LoadedCheckpoint {
    pub(super) tables: MvccTables,
    revision: Revision,
    pub(super) alarms: AlarmSet,
    pub(super) leases: Vec<(LeaseId, i64)>,
    pub(super) auth: AuthState,
}

impl LoadedCheckpoint {
    pub(super) fn new(view: &CheckpointView) -> KvResult<Self> {
        let tables = MvccTables::new_without_rollback(&view.rows);
        let reader = MvccReader::begin(&tables, 0)?;
        let revision = reader.revision();
        let ttl = |id| Ok((id, reader.lease_time_to_live(id, false)?.granted_ttl));
        let leases = reader
            .list_leases()?
            .into_iter()
            .map(ttl)
            .collect::<KvResult<_>>()?;
        let alarms = match tables.list_system_rows(ALARMS_KEY)?.first() {
            Some((_, row)) => postcard::from_bytes(row).map_err(|cause| {
                KvError::from_storage_error(
                    netpipe_store::damaged_store_error("the alarms cannot be read")
                        .with_cause(cause),
                )
            })?,
            None => AlarmSet::new(),
        };
        let auth = AuthState::from_rows(tables.list_system_rows(AUTH_KEY_PREFIX)?)?;
        Ok(Self {
            tables,
            revision,
            alarms,
            leases,
            auth,
        })
    }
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
            unswept: false,
            sweeps: false,
            stored: 0,
            broken: None,
        }
    }

    /// Takes another image's state over; returns what was there before, which takes a while to
    /// drop.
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
        (self.revision, self.alarms) = (loaded.revision, loaded.alarms);
        self.position = view.position.clone();
        let old = std::mem::replace(&mut self.tables, loaded.tables);
        let old = (old, std::mem::replace(&mut self.view, view));
        if let Some(observer) = &self.observer {
            observer.on_snapshot_installed(self.revision);
        }
        old
    }

    /// The answers to reads. No lease of the tables ends by itself: the leader has them revoked.
    pub(super) fn reader(&self) -> KvResult<MvccReader<'_>> {
        MvccReader::begin(&self.tables, 0)
    }

    /// Refuses to go on after a failure of the disk.
    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        match &self.broken {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(()),
        }
    }
}
