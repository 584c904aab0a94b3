//! States made and moved while no member is at work on them: `snapshot restore`, and the way from
//! an embedded store to a cluster and back.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;

use redb::WriteTransaction;

use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointDb};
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

/// Removes what a crash left half made.
pub(super) fn delete_partial_files_after_crash(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if is_partial_file_name(&entry.file_name()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Whether a file of this name holds a state, or was to.
pub fn is_state_or_partial_file_name(name: &OsStr) -> bool {
    name == STATE_FILE || is_partial_file_name(name)
}

fn is_partial_file_name(name: &OsStr) -> bool {
    name.as_encoded_bytes()
        .starts_with(PARTIAL_FILE_PREFIX.as_bytes())
}

/// Makes the state of a new member of a snapshot of etcd's or netpipe's, at a place in the log of a
/// new cluster: which must not be the log's begin, or others would not be sent the state. Returns
/// the revision of the last change.
pub fn restore_from_snapshot(
    from: &BoltReader,
    dir: &Path,
    position: &AppliedLogIdAndMembership,
) -> netpipe_base::Result<Revision> {
    let mut last = 0;
    create_state_file(dir, position, |txn| {
        let (revision, live) = etcd_database::import_state_from_bolt_file(from, txn)
            .map_err(KvError::from_storage_error)?;
        last = revision;
        Ok(live)
    })?;
    Ok(last)
}

/// Makes the state of a new cluster's first member of an embedded store, at a place in its log as
/// [`restore_from_snapshot`] takes it. The store is left as it is: it is the caller's to move away, for nothing
/// that is written to it from now on is in the cluster.
pub fn import_embedded_store(
    store: &LocalKv,
    dir: &Path,
    position: &AppliedLogIdAndMembership,
) -> netpipe_base::Result<()> {
    let rows = store.export_rows(0)?;
    let mut rows = rows.into_iter().map(Ok);
    create_state_file(dir, position, |txn| {
        netpipe_store::state::import_rows_into_empty_db(txn, &mut rows)
    })
}

/// Makes an embedded store in `state_dir` of the state in `dir`, whose member must have stopped
/// and been told to checkpoint first, for what is in its log alone is not exported. Every lease
/// begins anew.
pub fn export_to_embedded_store(dir: &Path, state_dir: &Path) -> netpipe_base::Result<()> {
    let path = dir.join(STATE_FILE);
    if !path.exists() {
        return Err(Error::not_found(format!(
            "there is no member state at {}",
            path.display()
        )));
    }
    let view = Arc::new(CheckpointDb::open_or_create(&path, &Arc::default())?).open_read_view()?;
    let rows = MvccTables::new_without_rollback(&view.rows)
        .export_rows(netpipe_store::local::unix_millis_now())?;
    Ok(LocalKv::create_from_rows(
        state_dir,
        rows.into_iter().map(Ok),
    )?)
}

fn create_state_file(
    dir: &Path,
    position: &AppliedLogIdAndMembership,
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
    CheckpointDb::bulk_load_file(&partial, None, position, |txn| Ok((fill(txn)?, false)))?;
    let image = CheckpointDb::open_or_create(&partial, &Arc::default())?;
    LoadedCheckpoint::new(&Arc::new(image).open_read_view()?)?;
    std::fs::rename(&partial, &path).or_file_error("create", &path)?;
    file::sync_dir(dir).or_file_error("create", &path)
}
