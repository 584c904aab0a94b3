//! Waits until other hosts have applied a change.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::Records;
use super::removed::Fence;
use netpipe_base::{Error, Result};
use netpipe_registry::applied::Progress;
use netpipe_registry::keys;
use netpipe_store::{Cache, KeyRange, Kv, Revision};
use netpipe_sys::signal::Interrupt;

const PATIENCE: Duration = Duration::from_secs(5);

/// How soon a signal ends the wait.
const SOON: Duration = Duration::from_millis(100);

impl Records {
    /// The shared store, for keys that are no records. The host's own mark must not move, because the journal lacks
    /// such changes.
    pub fn open_for_marks(&self) -> Result<Box<dyn Kv>> {
        let remote = self
            .remote()
            .ok_or_else(|| Error::failed("this host has no shared store"))?;
        let kv = remote
            .access
            .open(&remote.prefix, keys::presence_mark(&self.config.host))?;
        Ok(Fence::around(self.fence(), kv, ""))
    }

    /// Returns those of these hosts that lack the networks of a revision, after a short wait for those with an agent.
    pub fn await_hosts(
        &self,
        mut hosts: BTreeSet<String>,
        revision: Revision,
        interrupt: &Interrupt,
    ) -> Result<BTreeSet<String>> {
        let Some(remote) = self.remote().filter(|_| !hosts.is_empty()) else {
            return Ok(hosts);
        };
        let location = remote.location(keys::presence_mark(&self.config.host));
        let cache = Cache::start(
            location,
            [keys::marks(), keys::agents()].map(KeyRange::prefix),
        )?;
        let ((tell, changes), end) = (mpsc::channel(), Instant::now() + PATIENCE);
        cache.subscribe(move |_, _| tell.send(()).unwrap_or_default());
        while Instant::now() < end && interrupt.check().is_ok() {
            let _ = changes.recv_timeout(SOON);
            if cache.is_listed() {
                let progress = Progress::read(&cache)?;
                hosts.retain(|host| progress.of(host).networks < revision);
                if !hosts.iter().any(|host| progress.has_agent(host)) {
                    break;
                }
            }
        }
        Ok(hosts)
    }
}
