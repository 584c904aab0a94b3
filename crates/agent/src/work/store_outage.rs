//! What the agent does when the store stops responding. Each piece of work opens its own `Context`,
//! which may then fall back on the local copy, and is *offline* from then on.
//!
//! Once a context has waited for the store in vain, the agent as a whole marks the store as
//! unresponsive. It also takes a lock in the state directory, which tells the other netpipe
//! processes on the host about the outage, and queues a probe of the store (`resync_with_store`).
//!
//! The probe has one of three results:
//!
//! - The store still does not answer. The probe fails, and the queue retries it.
//! - The store answers. The changes that were made offline are replayed, the lock is released, and
//!   the agent checks all of its objects.
//! - The store answers, but the *watch* that streams its changes to the agent's cache stays broken.
//!   After a while that is reported as an error of its own.

use std::time::{Duration, Instant};

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use crate::status::DISK_WRITE_HINT;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::{Context, StoreAccessMode, agent};
use netpipe_host::setup::cdi_devices;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::keys;
use netpipe_store::CacheContents;

pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long the cache may take to reconnect to a store that is reachable again.
const WATCH_RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a backup of the CDI (Container Device Interface) file, which offers netpipe's networks to
/// container engines as devices. A failure is just a warning.
fn back_up_cdi_file_or_warn(ctx: &Context) {
    let warning = "cannot back up the CDI file";
    let backup = cdi_devices::ensure_spec_backup_in_state_dir(ctx);
    if let Some(text) =
        agent::raise_or_clear_failure_warning(warning, backup.err(), DISK_WRITE_HINT)
    {
        tracing::warn!("{text}");
    }
}

impl AgentSharedResources {
    /// Opens the store, and updates the agent's outage state. Opening a shared store also replays
    /// the changes that were made while it was unreachable.
    pub fn resync_with_store(&self, timeout: Duration) -> Result<WorkOutcome> {
        let ctx =
            self.open_context(StoreAccessMode::restore_access_mode_with_timeout(timeout), None)?;
        back_up_cdi_file_or_warn(&ctx);
        self.probe_store_and_catch_up(&ctx)?;
        // The probe was served from the local copy of the records, so the outage goes on. The
        // cache's watch on the store is bound to be broken then, so its failure timer is reset.
        if let Some(outage) = ctx.records.outage_error() {
            *lock_ignoring_poison(&self.memory.watch_failing_since) = None;
            return Err(outage);
        }

        self.mark_store_responsive();
        self.queue_heartbeat_if_lost_in_restore(&ctx);
        self.track_store_watch_failure()
    }

    /// Reads from the store, to see whether it responds. If a shared store does, also catches up
    /// with other hosts' changes, such as new networks.
    fn probe_store_and_catch_up(&self, ctx: &Context) -> Result<()> {
        // The list of bridges is not used: any read serves as the test.
        let read_result = ObjectKind::Bridge.list_objects(ctx);

        let is_unreachable = |error: &Error| error.kind() == netpipe_base::ErrorKind::Unreachable;
        if read_result.as_ref().is_err_and(is_unreachable) {
            self.mark_store_unreachable(ctx);
        // The shared store itself has answered, not the local copy. Catch up with what other hosts
        // may have changed meanwhile.
        } else if read_result.is_ok() && ctx.records.is_shared() && !ctx.records.is_offline() {
            self.update_cdi_devices(ctx);
            ctx.records.queue_stale_copied_ips_for_refresh();
        }
        self.refresh_local_copy_and_log_warnings(ctx, read_result)?;
        Ok(())
    }

    /// Records that the store responds. If that ends an outage, queues a check of everything.
    fn mark_store_responsive(&self) {
        // Dropping the lock tells the host's other netpipe processes that the outage is over.
        *lock_ignoring_poison(&self.memory.store_outage_marker) = None;
        let was_unresponsive = self.cache.set_store_unresponsive(false);
        if was_unresponsive {
            self.inbox.add(WorkKey::All, Duration::ZERO);
        }
    }

    /// Queues a rewrite of the key that announces this host's running agent, if the store has been
    /// restored from a backup and lacks that key.
    fn queue_heartbeat_if_lost_in_restore(&self, ctx: &Context) {
        let has_been_restored = ctx.records.last_handled_restore_time() > 0;
        let lacks_agent_key =
            |contents: &CacheContents| contents.get(&keys::running_agent_key(&ctx.host)).is_none();
        if has_been_restored && self.cache.with_read_locked_contents(lacks_agent_key) {
            self.inbox.add(WorkKey::Presence, Duration::ZERO);
        }
    }

    /// Checks the watch that feeds the agent's cache, after the store has responded.
    ///
    /// A disconnected watch gets `WATCH_RECONNECT_TIMEOUT` to recover, during which the outcome
    /// asks for a retry. After that, the disconnection is an error.
    fn track_store_watch_failure(&self) -> Result<WorkOutcome> {
        let mut failing_since = lock_ignoring_poison(&self.memory.watch_failing_since);
        let Some(reason) = self.cache.disconnect_reason() else {
            *failing_since = None;
            return Ok(WorkOutcome::Done);
        };

        if failing_since.get_or_insert_with(Instant::now).elapsed() < WATCH_RECONNECT_TIMEOUT {
            return Ok(WorkOutcome::Again(RETRY_DELAY));
        }
        Err(Error::failed(format!(
            "the store is reachable, but the agent receives no changes, because its watch \
             fails: {reason}"
        )))
    }

    /// Updates the CDI devices without the reconciler, so that a network added by another host is
    /// not reported as a repair. Queues the reconciler instead if the agent is paused or the update
    /// fails.
    fn update_cdi_devices(&self, ctx: &Context) {
        // The user can pause the agent for the whole host, or for `devices` alone. If the pauses
        // cannot be read, that counts as paused.
        let may_update = matches!(self.retry_outcome_if_paused(&["devices".into()]), Ok(None));
        let is_updated = may_update && cdi_devices::sync_cdi_and_podman_networks(ctx).is_ok();
        if !is_updated {
            self.inbox.add(WorkKey::Kind(ObjectKind::Devices), Duration::ZERO);
        }
    }

    pub(super) fn mark_store_unreachable(&self, ctx: &Context) {
        // Mark the store as unresponsive only if this context waited for it. A context that did not
        // wait may just have hit a leader election, or may have stayed open until after the outage.
        // A false outage would trigger a check of all objects when it ends, which could cause the
        // next false outage.
        let mut was_known_unresponsive = self.cache.is_store_unresponsive();
        let has_waited_for_store = !ctx.records.purpose().skips_shared_store();
        if has_waited_for_store {
            let mut outage_lock = lock_ignoring_poison(&self.memory.store_outage_marker);
            if outage_lock.is_none() {
                *outage_lock = ctx.records.try_take_outage_lock();
            }
            was_known_unresponsive = self.cache.set_store_unresponsive(true);
        }

        if !was_known_unresponsive {
            self.inbox.add(WorkKey::Store, Duration::ZERO);
        }
    }

    /// Renews the agent's lease. An idle agent sends no other request to the store, so this is also
    /// how it notices that the store has become unreachable or has returned.
    pub(super) fn renew_heartbeat(&self) -> Result<WorkOutcome> {
        let ctx = self.open_write_context(None)?;
        let services = self.memory.services.all_services();
        // `renew` returns `None` if the store has not responded.
        let outcome = self.memory.heartbeat.renew(&ctx, services);

        let has_responded = outcome.is_some();
        let was_responding = !self.cache.is_store_unresponsive();
        let contradicts_known_state = has_responded != was_responding;
        // The store has answered although it is marked as unresponsive, or the other way round. A
        // probe of the store settles which is right.
        if contradicts_known_state && ctx.records.is_shared() {
            self.inbox.add(WorkKey::Store, Duration::ZERO);
        }
        Ok(outcome.unwrap_or(WorkOutcome::Again(RETRY_DELAY)))
    }

    /// Returns whether running work is probably waiting for an unresponsive store.
    pub fn is_blocked_on_store(&self) -> bool {
        self.cache.is_store_unavailable() || self.memory.heartbeat.is_renewal_in_flight()
    }

    /// Revokes the agent's lease, which tells the other hosts that the agent is stopping.
    pub fn revoke_heartbeat(&self) {
        // Do not try during an outage. The lease then expires by itself.
        if !self.cache.is_store_unavailable() {
            self.memory.heartbeat.revoke_lease();
        }
    }
}
