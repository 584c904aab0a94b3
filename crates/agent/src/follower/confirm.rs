//! Has the mesh saved, and tells the other hosts how far this one has applied their changes.
//!
//! It has a thread of its own, because neither the disk nor the store may hold up a route.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use super::changes::Shared;
use super::save::{SAVE, Saver};
use super::{Task, context};
use netpipe_base::Result;
use netpipe_context::{Context, Purpose, Settings};
use netpipe_registry::applied::{Applied, Progress};
use netpipe_registry::cache::RecordCache;
use netpipe_registry::fabric::Hosts;
use netpipe_registry::keys;
use netpipe_registry::record::{NetworkRecord, encode};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, Revision, Txn};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::{lagging, reused};

/// The pause before the next look at routers that lack a change doubles from the first to the last.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

pub(super) struct Confirmer {
    pub settings: Settings,
    pub cache: RecordCache,
    pub shared: Arc<Shared>,
    /// The threads that change names and backends.
    pub workers: [Sender<Task>; 2],
    pub saver: Arc<Saver>,
}

impl Confirmer {
    pub(super) fn run(self, wakes: &Receiver<()>) {
        let (mut retry, mut wait) = (RETRY.0, Duration::MAX);
        while wakes.recv_timeout(wait) != Err(RecvTimeoutError::Disconnected) {
            let began = Instant::now();
            let is_done = context(&self.settings, &self.cache).and_then(|ctx| {
                let is_due = self.saver.is_due();
                let confirmed = self.confirm(&ctx);
                self.lift()?;
                if is_due {
                    self.saver.save()?;
                }
                confirmed
            });
            let is_done = is_done.unwrap_or_else(|error| {
                tracing::debug!(target: "netpipe::agent::mesh", %error, "the other hosts are not told of this one's progress");
                false
            });
            (wait, retry) = match is_done {
                true if self.shared.is_unsaved.load(SeqCst) => (SAVE, RETRY.0),
                true => (Duration::MAX, RETRY.0),
                false => (retry, RETRY.1.min(2 * retry)),
            };
            // A large fabric that changes all the time keeps this thread busy for a fifth of the time at most.
            std::thread::sleep(SAVE.min(4 * began.elapsed()));
        }
    }

    fn lift(&self) -> Result<()> {
        if self.cache.is_current() {
            reused::lift(
                &self
                    .settings
                    .context(Purpose::RESTORE, Interrupt::default())?,
            )?;
        }
        Ok(())
    }

    /// Returns whether the store has this host's progress, and no later change is waiting for it.
    fn confirm(&self, ctx: &Context) -> Result<bool> {
        let cache = RecordCache::clone(&self.cache);
        // A new list wakes this thread just before the cache counts as current.
        if !cache.is_current() || cache.get(&keys::vtep(&ctx.host))?.is_none() {
            return Ok(cache.is_current());
        }
        let revision = cache.read(netpipe_store::Contents::revision);
        let freed = cache.prefix(&keys::all_freed())?;
        let networks = cache.prefix(&keys::networks())?;
        let before = Progress::read(&*cache)?.reported_by(&ctx.host);
        let is_new = |pair: &KeyValue, applied: Revision| pair.mod_revision > applied;
        let networks = Vec::from_iter(networks.iter().filter(|it| is_new(it, before.networks)));
        let has_freed = before.members == 0 || freed.iter().any(|it| is_new(it, before.members));
        let mut now = before;
        if has_freed && self.has_members(ctx)? {
            self.saver.save()?;
            now.members = revision;
        }
        let changed = networks
            .iter()
            .filter_map(|it| NetworkRecord::at(&it.key, &it.value)?.1.spec.tenant);
        if !networks.is_empty() && lagging::has_networks(ctx, &BTreeSet::from_iter(changed))? {
            now.networks = revision;
        }
        if now != before {
            let put = Op::put(
                keys::applied(&ctx.host),
                encode(&Applied::new(now.members, now.networks))?,
            );
            ctx.records.open_for_marks()?.txn(&Txn::all([put]))?;
            cache.sync()?;
        }
        self.forget(ctx, freed)?;
        Ok((!has_freed || now.members == revision)
            && (networks.is_empty() || now.networks == revision))
    }

    /// Whether the routers have the names and backends of all changes that the cache had before this call.
    fn has_members(&self, ctx: &Context) -> Result<bool> {
        self.cache.sync()?;
        let (done, all_done) = mpsc::channel::<()>();
        for worker in &self.workers {
            let _ = worker.send(Task::Finish(done.clone()));
        }
        drop(done);
        let _ = all_done.recv();
        if !self.shared.is_in_doubt.swap(false, SeqCst) {
            return Ok(true);
        }
        let has_all = lagging::has_members(ctx);
        self.shared
            .is_in_doubt
            .fetch_or(!matches!(has_all, Ok(true)), SeqCst);
        has_all
    }

    /// Deletes the records of freed addresses that all hosts have applied. The first host that reports does that.
    fn forget(&self, ctx: &Context, mut freed: Vec<KeyValue>) -> Result<()> {
        let progress = Progress::read(&*self.cache)?;
        let hosts = Vec::from_iter(Hosts::read(&*self.cache)?.0.into_keys());
        if hosts.iter().find(|it| progress.reported_by(it).members > 0) != Some(&ctx.host) {
            return Ok(());
        }
        let least = hosts.iter().map(|host| progress.of(host).members).min();
        freed.retain(|it| Some(it.mod_revision) <= least);
        for part in freed.chunks(MAX_TXN_OPS / 2) {
            let same = part
                .iter()
                .map(|it| Compare::mod_revision(it.key.clone(), it.mod_revision));
            let txn = Txn::when(same).then(part.iter().map(|it| Op::delete(it.key.clone())));
            ctx.records.open_for_marks()?.txn(&txn)?;
        }
        Ok(())
    }
}
