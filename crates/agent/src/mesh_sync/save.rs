//! Copies the other hosts' records, the *mesh*, from the cache to the state directory, so that a
//! host that reboots while the store is unreachable still gets its tunnels.
//!
//! After the store was restored from a backup, each host republishes its own records. The hosts
//! that have yet to do so are the *awaited* hosts, and their list is saved too.

use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::changes::MeshSyncProgressFlags;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::cache::RecordCache;
use netpipe_tenants::mesh::restore_pending::HostsPendingRepublish;
use netpipe_tenants::mesh::{self, UndecodedMesh};

/// The minimum time between two saves of the other hosts' records to disk, unless another host is
/// waiting for the save.
pub(super) const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct MeshSaver {
    state_dir: PathBuf,
    host: String,
    cache: RecordCache,
    shared: Arc<MeshSyncProgressFlags>,
    /// Locked during a save, so that the agent's final save waits for a save in progress.
    last: Mutex<LastSave>,
}

#[derive(Default)]
struct LastSave {
    /// When the last save was attempted.
    at: Option<Instant>,
    /// The hosts that had yet to republish their records to a restored store, as last saved.
    awaited: Option<HostsPendingRepublish>,
}

impl MeshSaver {
    pub(super) fn new(
        ctx: &Context,
        cache: &RecordCache,
        shared: &Arc<MeshSyncProgressFlags>,
    ) -> Self {
        Self {
            state_dir: ctx.state_dir.clone(),
            host: ctx.host.clone(),
            cache: cache.clone(),
            shared: Arc::clone(shared),
            last: Mutex::default(),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        lock_ignoring_poison(&self.last).at.is_none_or(|at| at.elapsed() >= MIN_SAVE_INTERVAL)
    }

    /// Saves the other hosts' records to disk if they have changed, unless the store has no record
    /// of this host. A failure is logged as well as returned.
    pub(crate) fn save_if_changed(&self) -> Result<()> {
        let mut last = lock_ignoring_poison(&self.last);
        if !self.shared.is_unsaved.swap(false, SeqCst) {
            return Ok(());
        }

        let state_dir = &self.state_dir;
        let host = &self.host;
        let snapshot = self.copy_remote_records_from_cache();
        let attachments = snapshot.remote_attachments(host);
        let (decoded, awaited) = snapshot.decode(&self.cache, state_dir, host);
        last.at = Some(Instant::now());

        // Do not overwrite the saved copy from a store that lacks this host.
        if !decoded.mesh.hosts.0.contains_key(host) {
            return Ok(());
        }

        // Write the list of hosts that have yet to republish only if it has changed. `None` leaves
        // the saved list as it is.
        let awaited_to_write = awaited.as_ref().filter(|_| awaited != last.awaited);
        let result = mesh::write_mesh_and_attachment_caches(
            state_dir,
            &decoded,
            &attachments,
            awaited_to_write,
        );
        raise_or_clear_save_warning(result.as_ref().err());
        if let Err(error) = result {
            // Mark the records as unsaved again, so that the next call retries.
            self.shared.is_unsaved.store(true, SeqCst);
            return Err(error);
        }

        last.awaited = awaited;
        Ok(())
    }

    /// Copies the other hosts' records out of the cache. Also notes whether any host has yet to
    /// republish its records to a restored store.
    fn copy_remote_records_from_cache(&self) -> UndecodedMesh {
        self.cache.with_read_locked_contents(|contents| {
            let with_attachments = true;
            let snapshot = UndecodedMesh::copy_from_cache(
                contents,
                &self.state_dir,
                &self.host,
                with_attachments,
            );
            let awaits_hosts = snapshot.awaited.as_ref().is_some_and(|hosts| !hosts.is_empty());
            self.shared.awaits_hosts.store(awaits_hosts, SeqCst);
            snapshot
        })
    }
}

fn raise_or_clear_save_warning(error: Option<&Error>) {
    let warning = "cannot save the list of hosts for a boot without the store";
    if let Some(text) = netpipe_context::agent::raise_or_clear_failure_warning(
        warning,
        error,
        crate::status::DISK_WRITE_HINT,
    ) {
        tracing::warn!("{text}");
    }
}
