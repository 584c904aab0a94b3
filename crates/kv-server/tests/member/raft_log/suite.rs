//! Runs openraft's conformance suite against the log, with a stub state machine.

use std::io;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt};
use netpipe_kv_server::log::{RaftLog, RaftLogSizeConfig};
use netpipe_kv_server::{ApplyOutcome, TypeConfig};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, StorageError};
use tempfile::TempDir;

use super::whole::open_log_in_dir;
use super::work::{SMALL_SEGMENT_SETTINGS, block_on};

struct TempStoreBuilder;

impl StoreBuilder<TypeConfig, RaftLog, StubStateMachine, TempDir> for TempStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, RaftLog, StubStateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().unwrap();
        let settings = RaftLogSizeConfig { run_inline: false, ..SMALL_SEGMENT_SETTINGS };
        let log = open_log_in_dir(&directory, settings);
        Ok((directory, log, StubStateMachine::default()))
    }
}

#[test]
fn openrafts_own_suite_passes() {
    block_on(Suite::test_all(TempStoreBuilder)).unwrap();
}

#[derive(Debug, Clone, Default)]
struct StubMachineState {
    meta: SnapshotMetaOf<TypeConfig>,
    snapshot: Option<SnapshotOf<TypeConfig, ()>>,
}

impl StubMachineState {
    fn save_snapshot(&mut self) -> SnapshotOf<TypeConfig, ()> {
        let snapshot = SnapshotOf::<TypeConfig, ()> { meta: self.meta.clone(), snapshot: () };
        self.snapshot.insert(snapshot).clone()
    }
}

/// A state machine that only tracks the applied position. Clones share their state, because the
/// suite reads back the snapshot that a clone built.
#[derive(Debug, Clone, Default)]
struct StubStateMachine(Arc<Mutex<StubMachineState>>);

impl RaftStateMachine<TypeConfig> for StubStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>)> {
        let meta = self.0.lock().unwrap().meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut state = self.0.lock().unwrap();
            state.meta.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                state.meta.last_membership =
                    StoredMembershipOf::<TypeConfig>::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(ApplyOutcome::empty());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        _snapshot: (),
    ) -> io::Result<()> {
        let mut state = self.0.lock().unwrap();
        state.meta = meta.clone();
        state.save_snapshot();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, ()>>> {
        Ok(self.0.lock().unwrap().snapshot.clone())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StubStateMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, ()>> {
        Ok(self.0.lock().unwrap().save_snapshot())
    }
}
