//! Creates and exports a member's database, the *state file*, while the member is not running.
//!
//! A new one is written as a *partial file*, and is renamed only after it has been loaded once. An
//! interrupted import thus leaves nothing that could be mistaken for real data.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;

use redb::WriteTransaction;

use super::checkpoint_db::{AppliedLogPosition, CheckpointDb};
use super::snapshot::PARTIAL_FILE_PREFIX;
use super::state::LoadedCheckpoint;
use super::{STATE_FILE, etcd_database};
use netpipe_base::{Error, ResultExt as _, file};
use netpipe_store::bolt::BoltReader;
use netpipe_store::state::MvccTables;
use netpipe_store::{KvError, KvResult, LocalKv, Revision};

pub fn has_state_file(dir: &Path) -> bool {
    dir.join(STATE_FILE).exists()
}

pub(super) fn delete_partial_files_after_crash(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if is_partial_file_name(&entry.file_name()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

pub fn is_state_or_partial_file_name(name: &OsStr) -> bool {
    name == STATE_FILE || is_partial_file_name(name)
}

fn is_partial_file_name(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(PARTIAL_FILE_PREFIX.as_bytes())
}

/// Creates a new member's state from an etcd-format snapshot, and returns its revision. `position`
/// must have a log index above 0, so that Raft sends this state as a snapshot to members whose log
/// is empty.
pub fn restore_from_snapshot(
    bolt: &BoltReader,
    dir: &Path,
    position: &AppliedLogPosition,
) -> netpipe_base::Result<Revision> {
    let mut last_revision = 0;
    create_state_file(dir, position, |txn| {
        let (revision, live_bytes) = etcd_database::import_state_from_bolt_file(bolt, txn)
            .map_err(KvError::from_storage_error)?;
        last_revision = revision;
        Ok(live_bytes)
    })?;
    Ok(last_revision)
}

/// Creates the state of a new cluster's first member from an embedded store. `position` has the
/// same meaning as in [`restore_from_snapshot`].
///
/// The store is not changed. The caller must move it away, because later writes to it do not reach
/// the cluster.
pub fn import_embedded_store(
    store: &LocalKv,
    dir: &Path,
    position: &AppliedLogPosition,
) -> netpipe_base::Result<()> {
    // In a cluster, the leader keeps the leases' deadlines in memory and ignores those in the
    // database. So the start time of the exported leases is arbitrary.
    let lease_start = 0;
    let mut rows = store.export_rows(lease_start)?.into_iter().map(Ok);
    create_state_file(dir, position, |txn| {
        netpipe_store::state::import_rows_into_empty_db(txn, &mut rows)
    })
}

/// Creates an embedded store in `store_dir` from the member's state in `data_dir`. The member must
/// be stopped and checkpointed, because entries that are only in its log are not exported. Every
/// lease restarts with its full TTL.
pub fn export_to_embedded_store(data_dir: &Path, store_dir: &Path) -> netpipe_base::Result<()> {
    let path = data_dir.join(STATE_FILE);
    if !path.exists() {
        return Err(Error::not_found(format!("there is no member state at {}", path.display())));
    }

    let disk_full_flags = Arc::default();
    let view = Arc::new(CheckpointDb::open_or_create(&path, &disk_full_flags)?).open_read_view()?;
    let rows = MvccTables::new_without_rollback(&view.rows)
        .export_rows(netpipe_store::local::unix_millis_now())?;
    Ok(LocalKv::create_from_rows(store_dir, rows.into_iter().map(Ok))?)
}

/// Creates the state file in `dir` atomically. `fill` writes all rows, and returns their size in
/// bytes. Fails if the file exists.
fn create_state_file(
    dir: &Path,
    position: &AppliedLogPosition,
    mut fill: impl FnMut(&WriteTransaction) -> KvResult<u64>,
) -> netpipe_base::Result<()> {
    let path = dir.join(STATE_FILE);
    if path.exists() {
        return Err(Error::conflict(format!(
            "there is already a member state at {}",
            path.display()
        ))
        .with_hint("specify another data directory, or move this one away"));
    }

    let partial = dir.join(format!("{PARTIAL_FILE_PREFIX}made"));
    file::remove_if_exists(&partial)?;
    let retry_flags = None;
    let has_more = false;
    CheckpointDb::bulk_load_new_db_at_path(&partial, retry_flags, position, |txn| {
        Ok((fill(txn)?, has_more))
    })?;

    // Check that the new file loads before it gets its final name.
    let disk_full_flags = Arc::default();
    let database = CheckpointDb::open_or_create(&partial, &disk_full_flags)?;
    LoadedCheckpoint::new(&Arc::new(database).open_read_view()?)?;
    std::fs::rename(&partial, &path).or_file_error("create", &path)?;
    file::sync_dir(dir).or_file_error("create", &path)
}
