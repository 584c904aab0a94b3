//! The agent's part in a store's silence: it finds out, tells other processes, and catches up after it.

use std::time::{Duration, Instant};

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use crate::status::DISK_WRITE_HINT;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::{Context, StoreAccessMode, agent};
use netpipe_host::address::migration;
use netpipe_host::setup::cdi_devices;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::keys;
use netpipe_store::CacheContents;

/// The pause before a store or an engine is asked again.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time in which the cache connects again to a store that has returned.
const WATCH_RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

impl AgentSharedResources {
    /// Opens the store, which gives a shared one the changes that were made while it was unreachable.
    pub fn resync_with_store(&self, timeout: Duration) -> Result<WorkOutcome> {
        let ctx = self.open_context(StoreAccessMode::restore_with_timeout(timeout), None)?;
        let what = "cannot back up the CDI file";
        let kept = cdi_devices::ensure_spec_backup_in_state_dir(&ctx);
        agent::raise_or_clear_failure_warning(what, kept.err(), DISK_WRITE_HINT)
            .inspect(|text| tracing::warn!("{text}"));
        let read = migration::backfill_host_addresses(&ctx)
            .and_then(|()| ObjectKind::Bridge.list_objects(&ctx));
        let is_silent = |error: &Error| error.kind() == netpipe_base::ErrorKind::Unreachable;
        if read.as_ref().is_err_and(is_silent) {
            self.mark_store_unreachable(&ctx);
        } else if read.is_ok() && ctx.records.is_shared() && !ctx.records.is_offline() {
            self.update_cdi_devices(&ctx);
            ctx.records.queue_stale_copy_addresses();
        }
        self.flush_context(&ctx, read)?;
        if let Some(silence) = ctx.records.outage_error() {
            *lock_ignoring_poison(&self.memory.unwatched) = None;
            return Err(silence);
        }
        *lock_ignoring_poison(&self.memory.silence) = None;
        if self.cache.set_store_unresponsive(false) {
            self.inbox.add(WorkKey::All, Duration::ZERO);
        }
        let is_missing =
            |all: &CacheContents| all.get(&keys::running_agent_key(&ctx.host)).is_none();
        if ctx.records.last_handled_restore_time() > 0 && self.cache.read_contents(is_missing) {
            self.inbox.add(WorkKey::Presence, Duration::ZERO);
        }
        self.track_store_watch_failure()
    }

    /// Fails if the store answers, but the cache has not been able to follow it for a while.
    fn track_store_watch_failure(&self) -> Result<WorkOutcome> {
        let mut since = lock_ignoring_poison(&self.memory.unwatched);
        let Some(why) = self.cache.disconnect_reason() else {
            *since = None;
            return Ok(WorkOutcome::Done);
        };
        if since.get_or_insert_with(Instant::now).elapsed() < WATCH_RECONNECT_TIMEOUT {
            return Ok(WorkOutcome::Again(RETRY_DELAY));
        }
        Err(Error::failed(format!(
            "the store answers, but the agent hears of no changes, because its watch fails: {why}"
        )))
    }

    /// Updates the devices. Another host's new network is no fault, so this does not count as a repair.
    fn update_cdi_devices(&self, ctx: &Context) {
        let is_free = matches!(self.retry_outcome_if_paused(&["devices".into()]), Ok(None));
        if !is_free || cdi_devices::sync_cdi_and_podman_networks(ctx).is_err() {
            self.inbox
                .add(WorkKey::Kind(ObjectKind::Devices), Duration::ZERO);
        }
    }

    /// Remembers that a context has found the store unreachable.
    pub(super) fn mark_store_unreachable(&self, ctx: &Context) {
        // Work that has not waited may only have met the election of a leader, or have outlasted the outage.
        // Each supposed outage would end with a full pass, whose work would find the next one.
        let mut is_known = self.cache.is_store_unresponsive();
        if !ctx.records.purpose().skips_shared_store() {
            let mut announced = lock_ignoring_poison(&self.memory.silence);
            *announced = announced
                .take()
                .or_else(|| ctx.records.try_take_outage_lock());
            is_known = self.cache.set_store_unresponsive(true);
        }
        if !is_known {
            self.inbox.add(WorkKey::Store, Duration::ZERO);
        }
    }

    /// Renews the lease. This is all that an idle agent asks of the store, and so how it hears that
    /// the store has become unreachable or is back.
    pub(super) fn renew_heartbeat(&self) -> Result<WorkOutcome> {
        let ctx = self.open_write_context(None)?;
        let services = self.memory.services.all_services();
        let outcome = self.memory.presence.renew(&ctx, services);
        if outcome.is_some() == self.cache.is_store_unresponsive() && ctx.records.is_shared() {
            self.inbox.add(WorkKey::Store, Duration::ZERO);
        }
        Ok(outcome.unwrap_or(WorkOutcome::Again(RETRY_DELAY)))
    }

    /// Whether work that has begun is likely to be waiting for a store that does not answer.
    pub fn is_blocked_on_store(&self) -> bool {
        self.cache.is_store_unavailable() || self.memory.presence.is_renewal_in_flight()
    }

    /// Tells the other hosts that the agent ends.
    pub fn revoke_heartbeat(&self) {
        if !self.cache.is_store_unavailable() {
            self.memory.presence.revoke_lease();
        }
    }
}
