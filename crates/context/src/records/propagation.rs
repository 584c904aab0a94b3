//! Waits until other hosts have applied a change to the networks. Each host's agent publishes the
//! store revision up to which it has applied them. A host without an agent is not waited for.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::RecordStore;
use super::removed_hosts::RemovalFence;
use netpipe_base::{Error, Result};
use netpipe_registry::applied_revision::AppliedRevisionsByHost;
use netpipe_registry::keys;
use netpipe_store::{KeyRange, Kv, KvCache, Revision};
use netpipe_sys::signal::Interrupt;

const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RecordStore {
    /// Opens the shared store without the journal, for keys that are not records. Writes fail once
    /// this host has been removed from its fabric.
    ///
    /// Every change also updates a last-write key, by which a host notices that a store has lost
    /// changes. This handle updates the agent's key instead of the host's, because the host's key
    /// must advance only for journaled changes.
    pub fn open_unjournaled_store(&self) -> Result<Box<dyn Kv>> {
        let remote = self
            .shared_store_config()
            .ok_or_else(|| Error::failed("this host has no shared store"))?;
        let kv = remote
            .access
            .open_store(&remote.prefix, keys::host_last_non_record_write_key(&self.config.host))?;
        // `kv` already adds netpipe's prefix to each key.
        let key_prefix = "";
        Ok(RemovalFence::wrap_store_to_block_removed_host(
            self.build_removed_host_write_guard(),
            kv,
            key_prefix,
        ))
    }

    /// Returns those of `hosts` that have not yet applied the network definitions as of `revision`.
    /// Waits briefly for the hosts that run an agent.
    pub fn wait_for_hosts_to_apply_networks(
        &self,
        hosts: BTreeSet<String>,
        revision: Revision,
        interrupt: &Interrupt,
    ) -> Result<BTreeSet<String>> {
        if hosts.is_empty() {
            return Ok(hosts);
        }
        let Some(remote) = self.shared_store_config() else {
            return Ok(hosts);
        };

        let location =
            remote.to_store_location(keys::host_last_non_record_write_key(&self.config.host));
        let cache = KvCache::start(
            location,
            [keys::all_hosts_marks_and_queries_prefix(), keys::running_agents_prefix()]
                .map(KeyRange::from_prefix),
        )?;

        wait_for_agents_to_apply_revision(&cache, hosts, revision, interrupt)
    }
}

fn wait_for_agents_to_apply_revision(
    cache: &KvCache,
    mut pending_hosts: BTreeSet<String>,
    revision: Revision,
    interrupt: &Interrupt,
) -> Result<BTreeSet<String>> {
    let (changes_tx, changes_rx) = mpsc::channel();
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    cache.subscribe(move |_, _| {
        let _ = changes_tx.send(());
    });

    let is_interrupted = || interrupt.fail_if_interrupted().is_err();
    while Instant::now() < deadline && !is_interrupted() {
        let _ = changes_rx.recv_timeout(INTERRUPT_POLL_INTERVAL);
        if !cache.has_finished_initial_load() {
            continue;
        }

        let progress = AppliedRevisionsByHost::read(cache)?;
        pending_hosts.retain(|host| progress.revisions_reported_by(host).networks < revision);
        if !pending_hosts.iter().any(|host| progress.has_agent(host)) {
            break;
        }
    }
    Ok(pending_hosts)
}
