//! Has the mesh saved, and tells the other hosts how far this one has applied their changes.
//!
//! It has a thread of its own, because neither the disk nor the store may hold up a route.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use super::changes::PendingSaveAndResyncFlags;
use super::save::{MIN_SAVE_INTERVAL, MeshSaver};
use super::{RouterWorkerMessage, open_context_without_store_wait};
use netpipe_base::Result;
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_registry::applied_revision::{AppliedRevisions, AppliedRevisionsByHost};
use netpipe_registry::cache::RecordCache;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::keys;
use netpipe_registry::record::{NetworkRecord, encode};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, Op, Revision, Txn};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::{address_reuse, lagging_hosts};

/// The pause before the next look at routers that lack a change doubles from the first to the last.
const RETRY_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(5));

pub(super) struct AppliedRevisionPublisher {
    pub settings: ResolvedHostOptions,
    pub cache: RecordCache,
    pub shared: Arc<PendingSaveAndResyncFlags>,
    /// The threads that change names and backends.
    pub workers: [Sender<RouterWorkerMessage>; 2],
    pub saver: Arc<MeshSaver>,
}

impl AppliedRevisionPublisher {
    pub(super) fn run(self, wakes: &Receiver<()>) {
        let mut retry = RETRY_BACKOFF_RANGE.0;
        let mut wait = Duration::MAX;
        while wakes.recv_timeout(wait) != Err(RecvTimeoutError::Disconnected) {
            let began = Instant::now();
            let is_done =
                open_context_without_store_wait(&self.settings, &self.cache).and_then(|ctx| {
                    let is_due = self.saver.is_due();
                    let confirmed = self.publish_applied_revision(&ctx);
                    self.unblock_reused_addresses()?;
                    if is_due {
                        self.saver.save_if_changed()?;
                    }
                    confirmed
                });
            let is_done = is_done.unwrap_or_else(|error| {
                tracing::debug!(target: "netpipe::agent::mesh", %error, "the other hosts are not told of this one's progress");
                false
            });
            (wait, retry) = match is_done {
                true if self.shared.is_unsaved.load(SeqCst) => {
                    (MIN_SAVE_INTERVAL, RETRY_BACKOFF_RANGE.0)
                }
                true => (Duration::MAX, RETRY_BACKOFF_RANGE.0),
                false => (retry, RETRY_BACKOFF_RANGE.1.min(2 * retry)),
            };
            // A large fabric that changes all the time keeps this thread busy for a fifth of the time at most.
            std::thread::sleep(MIN_SAVE_INTERVAL.min(4 * began.elapsed()));
        }
    }

    fn unblock_reused_addresses(&self) -> Result<()> {
        if self.cache.is_current() {
            address_reuse::unblock_caught_up_hosts(
                &self
                    .settings
                    .build_context(StoreAccessMode::RESTORE, Interrupt::default())?,
            )?;
        }
        Ok(())
    }

    /// Returns whether the store has this host's progress, and no later change is waiting for it.
    fn publish_applied_revision(&self, ctx: &Context) -> Result<bool> {
        let cache = RecordCache::clone(&self.cache);
        // A new list wakes this thread just before the cache counts as current.
        if !cache.is_current() || cache.get(&keys::vtep_key(&ctx.host))?.is_none() {
            return Ok(cache.is_current());
        }
        let revision = cache.read_contents(netpipe_store::CacheContents::revision);
        let freed = cache.get_prefix(&keys::freed_addresses_prefix())?;
        let networks = cache.get_prefix(&keys::networks_prefix())?;
        let before = AppliedRevisionsByHost::read(&*cache)?.revisions_reported_by(&ctx.host);
        let is_new = |pair: &KeyValue, applied: Revision| pair.mod_revision > applied;
        let networks = Vec::from_iter(networks.iter().filter(|it| is_new(it, before.networks)));
        let has_freed = before.members == 0 || freed.iter().any(|it| is_new(it, before.members));
        let mut now = before;
        if has_freed && self.flush_and_verify_routers(ctx)? {
            self.saver.save_if_changed()?;
            now.members = revision;
        }
        let changed = networks.iter().filter_map(|it| {
            NetworkRecord::from_key_value(&it.key, &it.value)?
                .1
                .spec
                .tenant
        });
        if !networks.is_empty()
            && lagging_hosts::has_this_host_applied_networks(ctx, &BTreeSet::from_iter(changed))?
        {
            now.networks = revision;
        }
        if now != before {
            let put = Op::put(
                keys::applied_revisions_key(&ctx.host),
                encode(&AppliedRevisions::new(now.members, now.networks))?,
            );
            ctx.records
                .open_unjournaled_store()?
                .txn(&Txn::unconditional([put]))?;
            cache.wait_until_current()?;
        }
        self.delete_freed_address_records(ctx, freed)?;
        Ok((!has_freed || now.members == revision)
            && (networks.is_empty() || now.networks == revision))
    }

    /// Whether the routers have the names and backends of all changes that the cache had before this call.
    fn flush_and_verify_routers(&self, ctx: &Context) -> Result<bool> {
        self.cache.wait_until_current()?;
        let (done, all_done) = mpsc::channel::<()>();
        for worker in &self.workers {
            let _ = worker.send(RouterWorkerMessage::Finish(done.clone()));
        }
        drop(done);
        let _ = all_done.recv();
        if !self.shared.is_in_doubt.swap(false, SeqCst) {
            return Ok(true);
        }
        let has_all = lagging_hosts::routers_have_names_and_backends(ctx);
        self.shared
            .is_in_doubt
            .fetch_or(!matches!(has_all, Ok(true)), SeqCst);
        has_all
    }

    /// Deletes the records of freed addresses that all hosts have applied. The first host that reports does that.
    fn delete_freed_address_records(&self, ctx: &Context, mut freed: Vec<KeyValue>) -> Result<()> {
        let progress = AppliedRevisionsByHost::read(&*self.cache)?;
        let hosts = Vec::from_iter(FabricHosts::read(&*self.cache)?.0.into_keys());
        if hosts
            .iter()
            .find(|it| progress.revisions_reported_by(it).members > 0)
            != Some(&ctx.host)
        {
            return Ok(());
        }
        let least = hosts
            .iter()
            .map(|host| progress.revisions_of_host(host).members)
            .min();
        freed.retain(|it| Some(it.mod_revision) <= least);
        for part in freed.chunks(MAX_TXN_OPS / 2) {
            let same = part
                .iter()
                .map(|it| Compare::mod_revision_equals(it.key.clone(), it.mod_revision));
            let txn = Txn::when(same).then(part.iter().map(|it| Op::delete(it.key.clone())));
            ctx.records.open_unjournaled_store()?.txn(&txn)?;
        }
        Ok(())
    }
}
