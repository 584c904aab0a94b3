//! Tells the other hosts how far this host has applied their changes, and saves its copy of their
//! records (the mesh) to disk.
//!
//! Until this host's routers have caught up, they may list a freed address under its old DNS name
//! or as a backend, and the address's next owner would get the old one's traffic. So each agent
//! publishes two store revisions, where 0 means that nothing has been published yet:
//!
//! - `members` says up to where the routers have the other hosts' names and backends. A freed
//!   address may be reused once all hosts are past the record of its release.
//! - `networks` says up to where the routers have the changes of networks.
//!
//! All of this runs on its own thread, so that neither the disk nor the store can delay a route
//! update.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use super::changes::MeshSyncProgressFlags;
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

/// The first delay before rechecking routers that still lack a change. The delay doubles each time.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct AppliedRevisionPublisher {
    pub settings: ResolvedHostOptions,
    pub cache: RecordCache,
    pub shared: Arc<MeshSyncProgressFlags>,
    /// The channels to the threads that update names and backends.
    pub workers: [Sender<RouterWorkerMessage>; 2],
    pub saver: Arc<MeshSaver>,
}

impl AppliedRevisionPublisher {
    /// Publishes and saves after each wake-up, until the senders of `wake_rx` are gone. Work that
    /// is unfinished or has failed is retried with a growing delay.
    pub(super) fn run(self, wake_rx: &Receiver<()>) {
        let mut retry_delay = MIN_RETRY_DELAY;
        let mut wake_timeout = Duration::MAX;
        while wake_rx.recv_timeout(wake_timeout) != Err(RecvTimeoutError::Disconnected) {
            let started = Instant::now();
            let is_done = self.publish_revisions_and_save_mesh().unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot report this host's progress to the other hosts");
                false
            });

            if is_done {
                // Nothing is left to publish, so the thread sleeps until it is woken, unless the
                // mesh still has changes that have to be saved to disk.
                let is_unsaved = self.shared.is_unsaved.load(SeqCst);
                wake_timeout = if is_unsaved { MIN_SAVE_INTERVAL } else { Duration::MAX };
                retry_delay = MIN_RETRY_DELAY;
            } else {
                wake_timeout = retry_delay;
                retry_delay = MAX_RETRY_DELAY.min(2 * retry_delay);
            }

            // Throttle, so that a large, constantly changing fabric does not keep this thread busy:
            // pause for four times the duration of the work, up to `MIN_SAVE_INTERVAL`.
            std::thread::sleep(MIN_SAVE_INTERVAL.min(4 * started.elapsed()));
        }
    }

    /// Publishes the store revisions that this host has applied, and saves the other hosts' records
    /// to disk if that is due. Returns whether this host has applied all changes.
    fn publish_revisions_and_save_mesh(&self) -> Result<bool> {
        let ctx = open_context_without_store_wait(&self.settings, &self.cache)?;
        let is_save_due = self.saver.is_due();
        // These two failures are returned only at the end, so that neither prevents the save.
        let publish_result = self.publish_applied_revision(&ctx);
        let unblock_result = self.unblock_reused_addresses();
        if is_save_due {
            self.saver.save_if_changed()?;
        }
        unblock_result.and(publish_result)
    }

    /// Lets hosts that have caught up with the store reach reused addresses again. A reused address
    /// is blocked for each host that lags behind.
    fn unblock_reused_addresses(&self) -> Result<()> {
        if self.cache.is_current() {
            address_reuse::unblock_caught_up_hosts(
                &self.settings.build_context(StoreAccessMode::RESTORE, Interrupt::default())?,
            )?;
        }
        Ok(())
    }

    /// Publishes this host's applied revisions to the store. Returns whether no later change is
    /// still waiting to be applied.
    fn publish_applied_revision(&self, ctx: &Context) -> Result<bool> {
        let cache = RecordCache::clone(&self.cache);
        // Publish nothing if the cache is not current, or lacks the record of this host's tunnel
        // endpoint (VTEP). In the first case return `false`, so that the caller retries: a cache
        // reload wakes this thread just before the cache becomes current.
        if !cache.is_current() || cache.get(&keys::vtep_key(&ctx.host))?.is_none() {
            return Ok(cache.is_current());
        }

        let cache_revision =
            cache.with_read_locked_contents(netpipe_store::CacheContents::revision);
        let freed_addresses = cache.get_prefix(&keys::freed_addresses_prefix())?;
        let mut changed_networks = cache.get_prefix(&keys::networks_prefix())?;
        let published = AppliedRevisionsByHost::read(&*cache)?.revisions_reported_by(&ctx.host);
        changed_networks.retain(|pair| pair.mod_revision > published.networks);
        // After the first report, `members` advances only if an address has been freed since the
        // last report.
        let is_first_report = published.members == 0;
        let members_are_due = is_first_report
            || freed_addresses.iter().any(|pair| pair.mod_revision > published.members);
        let networks_are_due = !changed_networks.is_empty();

        let mut applied = published;
        if members_are_due && self.wait_for_workers_and_verify_routers(ctx)? {
            // Save the mesh before confirming, so that the copy on disk is as new as the revision
            // that the other hosts are told.
            self.saver.save_if_changed()?;
            applied.members = cache_revision;
        }
        if networks_are_due && have_local_routers_applied_networks(ctx, &changed_networks)? {
            applied.networks = cache_revision;
        }
        if applied != published {
            self.write_applied_revisions(ctx, applied.members, applied.networks)?;
        }

        self.delete_freed_address_records(ctx, freed_addresses)?;
        let has_applied_members = !members_are_due || applied.members == cache_revision;
        let has_applied_networks = !networks_are_due || applied.networks == cache_revision;
        Ok(has_applied_members && has_applied_networks)
    }

    /// Writes this host's revisions to the store, and waits until the cache has them.
    fn write_applied_revisions(
        &self,
        ctx: &Context,
        members: Revision,
        networks: Revision,
    ) -> Result<()> {
        let put = Op::put(
            keys::applied_revisions_key(&ctx.host),
            encode(&AppliedRevisions::new(members, networks))?,
        );
        // Progress is not one of this host's records, so it bypasses the journal of changes.
        ctx.records.open_unjournaled_store()?.txn(&Txn::unconditional([put]))?;
        self.cache.wait_until_current()?;
        Ok(())
    }

    /// Waits for the router threads to finish their queued tasks. Returns whether the routers then
    /// have the names and backends of all changes cached before this call.
    fn wait_for_workers_and_verify_routers(&self, ctx: &Context) -> Result<bool> {
        self.cache.wait_until_current()?;
        let (done_tx, done_rx) = mpsc::channel::<()>();
        for worker in &self.workers {
            let _ = worker.send(RouterWorkerMessage::Finish(done_tx.clone()));
        }
        drop(done_tx);
        // Nothing is ever sent. `recv` returns once each worker has dropped its copy of the sender.
        let _ = done_rx.recv();

        // Compare the routers with the records only if `needs_verification` asks for it. The flag
        // is set again below unless the comparison succeeds.
        if !self.shared.needs_verification.swap(false, SeqCst) {
            return Ok(true);
        }
        let is_complete = lagging_hosts::routers_have_names_and_backends(ctx);
        if !matches!(is_complete, Ok(true)) {
            self.shared.needs_verification.store(true, SeqCst);
        }
        is_complete
    }

    /// Deletes the records of freed addresses that all hosts have applied. To avoid duplicate work,
    /// only the first host by name that reports its progress does this.
    fn delete_freed_address_records(&self, ctx: &Context, mut freed: Vec<KeyValue>) -> Result<()> {
        let progress = AppliedRevisionsByHost::read(&*self.cache)?;
        let hosts = Vec::from_iter(FabricHosts::read(&*self.cache)?.0.into_keys());
        let first_reporter =
            hosts.iter().find(|host| progress.revisions_reported_by(host).members > 0);
        if first_reporter != Some(&ctx.host) {
            return Ok(());
        }

        // The slowest host sets the limit: a record may go once even that host is past the revision
        // that wrote it.
        let applied_by_all =
            hosts.iter().map(|host| progress.revisions_reported_by(host).members).min();
        freed.retain(|pair| applied_by_all.is_some_and(|applied| pair.mod_revision <= applied));
        // Delete a record only if it has not been rewritten meanwhile. Each deletion thus takes a
        // comparison and an operation, so half as many fit in a transaction.
        for chunk in freed.chunks(MAX_TXN_OPS / 2) {
            let unchanged = chunk
                .iter()
                .map(|pair| Compare::mod_revision_equals(pair.key.clone(), pair.mod_revision));
            let txn =
                Txn::when(unchanged).then(chunk.iter().map(|pair| Op::delete(pair.key.clone())));
            ctx.records.open_unjournaled_store()?.txn(&txn)?;
        }
        Ok(())
    }
}

fn have_local_routers_applied_networks(ctx: &Context, networks: &[KeyValue]) -> Result<bool> {
    let tenants = networks.iter().filter_map(|pair| {
        let (_, record) = NetworkRecord::from_key_value(&pair.key, &pair.value)?;
        record.spec.tenant
    });
    lagging_hosts::local_routers_match_network_records(ctx, &BTreeSet::from_iter(tenants))
}
