//! Waits until other hosts have applied a change.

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

/// How often the wait checks for a signal.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RecordStore {
    /// Opens the shared store without the journal, for keys that are not records.
    ///
    /// Every change also updates a last-write key. This handle updates the agent's key instead of
    /// the host's, because the host's key must advance only for journaled changes.
    pub fn open_unjournaled_store(&self) -> Result<Box<dyn Kv>> {
        let remote = self
            .shared_store_config()
            .ok_or_else(|| Error::failed("this host has no shared store"))?;
        let kv = remote.access.open_store(
            &remote.prefix,
            keys::agent_last_write_key(&self.config.host),
        )?;
        Ok(RemovalFence::wrap_store(self.removal_fence(), kv, ""))
    }

    /// Returns the hosts in `hosts` that have not applied the networks of `revision`, after waiting
    /// briefly for the hosts that run an agent.
    pub fn wait_for_hosts_to_apply(
        &self,
        mut hosts: BTreeSet<String>,
        revision: Revision,
        interrupt: &Interrupt,
    ) -> Result<BTreeSet<String>> {
        if hosts.is_empty() {
            return Ok(hosts);
        }
        let Some(remote) = self.shared_store_config() else {
            return Ok(hosts);
        };

        let location = remote.to_store_location(keys::agent_last_write_key(&self.config.host));
        let cache = KvCache::start(
            location,
            [
                keys::all_hosts_marks_and_queries_prefix(),
                keys::running_agents_prefix(),
            ]
            .map(KeyRange::from_prefix),
        )?;

        let (changes_tx, changes_rx) = mpsc::channel();
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        cache.subscribe(move |_, _| changes_tx.send(()).unwrap_or_default());

        while Instant::now() < deadline && interrupt.fail_if_interrupted().is_ok() {
            let _ = changes_rx.recv_timeout(INTERRUPT_POLL_INTERVAL);
            if cache.has_initial_list() {
                let progress = AppliedRevisionsByHost::read(&cache)?;
                hosts.retain(|host| progress.revisions_of_host(host).networks < revision);
                if !hosts.iter().any(|host| progress.has_agent(host)) {
                    break;
                }
            }
        }
        Ok(hosts)
    }
}
