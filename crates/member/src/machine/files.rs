//! States made and moved while no member is at work on them: `snapshot restore`, and the way from
//! an embedded store to a cluster and back.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;

use redb::WriteTransaction;

use super::image::{Image, Position};
use super::snapshot::PARTIAL;
use super::state::Loaded;
use super::{FILE_NAME, database};
use netpipe_base::{Context as _, Error, file};
use netpipe_store::bolt::Bolt;
use netpipe_store::state::Tables;
use netpipe_store::{KvError, LocalKv, Result, Revision};

pub fn has_state(dir: &Path) -> bool {
    dir.join(FILE_NAME).exists()
}

/// Removes what a crash left half made.
pub(super) fn tidy(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if is_partial(&entry.file_name()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Whether a file of this name holds a state, or was to.
pub fn is_state(name: &OsStr) -> bool {
    name == FILE_NAME || is_partial(name)
}

fn is_partial(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(PARTIAL.as_bytes())
}

/// Makes the state of a new member of a snapshot of etcd's or netpipe's, at a place in the log of a
/// new cluster: which must not be the log's begin, or others would not be sent the state. Returns
/// the revision of the last change.
pub fn restore(from: &Bolt, dir: &Path, position: &Position) -> netpipe_base::Result<Revision> {
    let mut last = 0;
    make(dir, position, |txn| {
        let (revision, live) = database::read(from, txn).map_err(KvError::storage)?;
        last = revision;
        Ok(live)
    })?;
    Ok(last)
}

/// Makes the state of a new cluster's first member of an embedded store, at a place in its log as
/// [`restore`] takes it. The store is left as it is: it is the caller's to move away, for nothing
/// that is written to it from now on is in the cluster.
pub fn import_local(store: &LocalKv, dir: &Path, position: &Position) -> netpipe_base::Result<()> {
    let rows = store.rows(0)?;
    let mut rows = rows.into_iter().map(Ok);
    make(dir, position, |txn| {
        netpipe_store::state::paste(txn, &mut rows)
    })
}

/// Makes an embedded store in `state_dir` of the state in `dir`, whose member must have stopped
/// and been told to checkpoint first, for what is in its log alone is not exported. Every lease
/// begins anew.
pub fn export_local(dir: &Path, state_dir: &Path) -> netpipe_base::Result<()> {
    let path = dir.join(FILE_NAME);
    if !path.exists() {
        return Err(Error::not_found(format!(
            "there is no member state at {}",
            path.display()
        )));
    }
    let view = Arc::new(Image::open(&path, &Arc::default())?).view()?;
    let rows = Tables::replicated(&view.rows).rows(netpipe_store::local::now())?;
    Ok(LocalKv::fill(state_dir, rows.into_iter().map(Ok))?)
}

fn make(
    dir: &Path,
    position: &Position,
    mut fill: impl FnMut(&WriteTransaction) -> Result<u64>,
) -> netpipe_base::Result<()> {
    let path = dir.join(FILE_NAME);
    if path.exists() {
        return Err(Error::conflict(format!(
            "there is already a member state at {}",
            path.display()
        ))
        .hint("specify another data directory, or move this one away"));
    }
    let partial = dir.join(format!("{PARTIAL}made"));
    file::remove(&partial)?;
    Image::fill(&partial, None, position, |txn| Ok((fill(txn)?, false)))?;
    let image = Image::open(&partial, &Arc::default())?;
    Loaded::new(&Arc::new(image).view()?)?;
    std::fs::rename(&partial, &path).or_cannot("create", &path)?;
    file::sync_dir(dir).or_cannot("create", &path)
}
