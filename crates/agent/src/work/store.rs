//! The agent's part in a store's silence: it finds out, tells other processes, and catches up after it.

use std::time::{Duration, Instant};

use super::Work;
use crate::inbox::Key;
use crate::queue::Outcome;
use crate::status::DISK;
use netpipe_base::{Error, Result, locked};
use netpipe_context::{Context, Purpose, agent};
use netpipe_host::address::migration;
use netpipe_host::setup::devices;
use netpipe_reconcile::Kind;
use netpipe_registry::keys;
use netpipe_store::Contents;

/// The pause before a store or an engine is asked again.
pub(super) const AGAIN: Duration = Duration::from_secs(1);

/// The time in which the cache connects again to a store that has returned.
const RECONNECT: Duration = Duration::from_secs(10);

impl Work {
    /// Opens the store, which gives a shared one the changes that were made while it was unreachable.
    pub fn catch_up(&self, timeout: Duration) -> Result<Outcome> {
        let ctx = self.open(Purpose::restore_within(timeout), None)?;
        let (what, kept) = ("cannot back up the CDI file", devices::keep_copy(&ctx));
        agent::set_failure(what, kept.err(), DISK).inspect(|text| tracing::warn!("{text}"));
        let read = migration::run(&ctx).and_then(|()| Kind::Bridge.objects(&ctx));
        let is_silent = |error: &Error| error.kind() == netpipe_base::Kind::Unreachable;
        if read.as_ref().is_err_and(is_silent) {
            self.note_silence(&ctx);
        } else if read.is_ok() && ctx.records.is_shared() && !ctx.records.is_offline() {
            self.follow_networks(&ctx);
            ctx.records.compare_copy();
        }
        self.finish(&ctx, read)?;
        if let Some(silence) = ctx.records.outage() {
            *locked(&self.memory.unwatched) = None;
            return Err(silence);
        }
        *locked(&self.memory.silence) = None;
        if self.cache.set_silent(false) {
            self.inbox.add(Key::All, Duration::ZERO);
        }
        let is_missing = |all: &Contents| all.get(&keys::agent(&ctx.host)).is_none();
        if ctx.records.given_back() > 0 && self.cache.read(is_missing) {
            self.inbox.add(Key::Presence, Duration::ZERO);
        }
        self.check_watch()
    }

    /// Fails if the store answers, but the cache has not been able to follow it for a while.
    fn check_watch(&self) -> Result<Outcome> {
        let mut since = locked(&self.memory.unwatched);
        let Some(why) = self.cache.failure() else {
            *since = None;
            return Ok(Outcome::Done);
        };
        if since.get_or_insert_with(Instant::now).elapsed() < RECONNECT {
            return Ok(Outcome::Again(AGAIN));
        }
        Err(Error::failed(format!(
            "the store answers, but the agent hears of no changes, because its watch fails: {why}"
        )))
    }

    /// Updates the devices. Another host's new network is no fault, so this does not count as a repair.
    fn follow_networks(&self, ctx: &Context) {
        let is_free = matches!(self.paused(&["devices".into()]), Ok(None));
        if !is_free || devices::renew(ctx).is_err() {
            self.inbox.add(Key::Kind(Kind::Devices), Duration::ZERO);
        }
    }

    /// Remembers that a context has found the store unreachable.
    pub(super) fn note_silence(&self, ctx: &Context) {
        // Work that has not waited may only have met the election of a leader, or have outlasted the outage.
        // Each supposed outage would end with a full pass, whose work would find the next one.
        let mut is_known = self.cache.is_silent();
        if !ctx.records.purpose().skips_store() {
            let mut announced = locked(&self.memory.silence);
            *announced = announced.take().or_else(|| ctx.records.announce_outage());
            is_known = self.cache.set_silent(true);
        }
        if !is_known {
            self.inbox.add(Key::Store, Duration::ZERO);
        }
    }

    /// Renews the lease. This is all that an idle agent asks of the store, and so how it hears that
    /// the store has become unreachable or is back.
    pub(super) fn renew_presence(&self) -> Result<Outcome> {
        let (ctx, services) = (self.context(None)?, self.memory.services.all());
        let outcome = self.memory.presence.renew(&ctx, services);
        if outcome.is_some() == self.cache.is_silent() && ctx.records.is_shared() {
            self.inbox.add(Key::Store, Duration::ZERO);
        }
        Ok(outcome.unwrap_or(Outcome::Again(AGAIN)))
    }

    /// Whether work that has begun is likely to be waiting for a store that does not answer.
    pub fn is_stuck(&self) -> bool {
        self.cache.is_away() || self.memory.presence.is_waiting()
    }

    /// Tells the other hosts that the agent ends.
    pub fn leave(&self) {
        if !self.cache.is_away() {
            self.memory.presence.leave();
        }
    }
}
