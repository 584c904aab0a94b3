//! Saves the mesh for a start without the store.

use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::changes::Shared;
use netpipe_base::{Result, locked};
use netpipe_context::Context;
use netpipe_registry::cache::RecordCache;
use netpipe_tenants::mesh::awaited::Awaited;
use netpipe_tenants::mesh::{self, CopiedMesh};

/// The least time between two saves of the mesh for which no other host waits.
pub(super) const SAVE: Duration = Duration::from_secs(2);

pub(crate) struct Saver {
    state_dir: PathBuf,
    host: String,
    cache: RecordCache,
    shared: Arc<Shared>,
    /// Locked during a save, so that the agent's last one waits for it.
    last: Mutex<Last>,
}

#[derive(Default)]
struct Last {
    at: Option<Instant>,
    awaited: Option<Awaited>,
}

impl Saver {
    pub(super) fn new(ctx: &Context, cache: &RecordCache, shared: &Arc<Shared>) -> Self {
        Self {
            state_dir: ctx.state_dir.clone(),
            host: ctx.host.clone(),
            cache: cache.clone(),
            shared: Arc::clone(shared),
            last: Mutex::default(),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        locked(&self.last).at.is_none_or(|at| at.elapsed() >= SAVE)
    }

    /// Saves the mesh, if it has changed. A failure is logged.
    pub(crate) fn save(&self) -> Result<()> {
        let mut last = locked(&self.last);
        if !self.shared.is_unsaved.swap(false, SeqCst) {
            return Ok(());
        }
        let (state_dir, host) = (&self.state_dir, &self.host);
        let copied = self.cache.read(|all| {
            let copied = CopiedMesh::of(all, state_dir, host, true);
            let awaits = copied.awaited.as_ref().is_some_and(|it| !it.is_empty());
            self.shared.awaits_hosts.store(awaits, SeqCst);
            copied
        });
        let attachments = copied.of_other_hosts(host);
        let (saved, awaited) = copied.finish(&self.cache, state_dir, host);
        last.at = Some(Instant::now());
        if saved.mesh.hosts.0.contains_key(host) {
            let new = awaited.as_ref().filter(|_| awaited != last.awaited);
            let done = mesh::save(state_dir, &saved, &attachments, new);
            let what = "cannot save the list of hosts for a boot without the store";
            netpipe_context::agent::set_failure(what, done.as_ref().err(), crate::status::DISK)
                .inspect(|text| tracing::warn!(target: "netpipe::agent::mesh", "{text}"));
            done.inspect_err(|_| self.shared.is_unsaved.store(true, SeqCst))?;
            last.awaited = awaited;
        }
        Ok(())
    }
}
