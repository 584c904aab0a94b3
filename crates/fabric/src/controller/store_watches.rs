//! Keeps the controller's caches of the fabric's records and of the running agents. Each change in
//! them starts the next reconcile round early.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Controller;
use netpipe_base::Result;
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::keys;
use netpipe_spec::HexBytes32;
use netpipe_store::{KeyRange, KvCache};

/// Caches of the fabric's records and, on a manager, of the running agents. They are separate,
/// because a single watch would also receive all keys between the two prefixes.
pub(super) struct StoreWatchCaches {
    remote: SharedStoreConfig,
    /// The digest of the credentials that the watches connected with.
    credentials: HexBytes32,
    started: Instant,
    /// The cache of the fabric's records, including those of its hosts.
    hosts: KvCache,
    /// The cache of the running agents. `None` until a manager first needs it.
    agents: Option<KvCache>,
}

impl Controller {
    /// Starts a cache of the keys below `prefix`, which wakes the controller on each change.
    fn start_prefix_watch(
        &self,
        remote: &SharedStoreConfig,
        local_host: &str,
        prefix: Vec<u8>,
    ) -> Result<KvCache> {
        let location = remote.to_store_location(keys::host_last_non_record_write_key(local_host));
        let cache = KvCache::start(location, [KeyRange::from_prefix(prefix)])?;
        let wake = self.wake.clone();
        cache.subscribe(move |_, _| _ = wake.try_send(()));
        Ok(cache)
    }

    pub(super) fn has_store_watch_run_at_least(&self, time: Duration) -> bool {
        let caches = self.caches.as_ref();
        caches.is_some_and(|caches| caches.started.elapsed() >= time)
    }

    pub(super) fn is_watch_current(&self) -> bool {
        let caches = self.caches.as_ref();
        caches.is_some_and(|caches| caches.hosts.is_current())
    }

    /// Returns the cache of the fabric's records. Restarts the watches if the store's endpoints or
    /// the host's credentials have changed.
    pub(super) fn watch_fabric_records(
        &mut self,
        membership: &FabricMembership,
    ) -> Result<KvCache> {
        let remote = match &self.etcd {
            Some(etcd) => etcd.clone(),
            None => membership.shared_store_config(&self.state_dir, FabricFileName::Certificate)?,
        };
        let credentials = remote.hash_credentials();

        if let Some(caches) = &self.caches
            && caches.remote.access.endpoints == remote.access.endpoints
            && caches.credentials == credentials
        {
            return Ok(caches.hosts.clone());
        }

        self.caches = None;
        self.admin = None;
        let hosts = self.start_prefix_watch(&remote, &membership.name, keys::fabric_prefix())?;
        let caches =
            StoreWatchCaches { remote, credentials, started: Instant::now(), hosts, agents: None };
        Ok(self.caches.insert(caches).hosts.clone())
    }

    /// Returns the hosts whose agents are running, or `None` while that is unknown. Starts watching
    /// the agents if necessary.
    pub(super) fn hosts_with_live_agents(
        &mut self,
        local_host: &str,
    ) -> Result<Option<BTreeSet<String>>> {
        // The caches are put back only on success, so a failure restarts all watches in the next
        // round.
        let Some(mut caches) = self.caches.take() else {
            return Ok(None);
        };
        if caches.agents.is_none() {
            let prefix = keys::running_agents_prefix();
            caches.agents = Some(self.start_prefix_watch(&caches.remote, local_host, prefix)?);
        }

        let live = caches.agents.as_ref().and_then(read_live_hosts);
        self.caches = Some(caches);
        Ok(live)
    }

    pub(super) fn stop_watching_agents(&mut self) {
        if let Some(caches) = &mut self.caches {
            caches.agents = None;
        }
    }
}

/// Returns `None` if the cache is not current.
fn read_live_hosts(agents: &KvCache) -> Option<BTreeSet<String>> {
    if !agents.is_current() {
        return None;
    }

    let prefix = keys::running_agents_prefix();
    let hosts: BTreeSet<String> = agents.with_read_locked_contents(|contents| {
        contents
            .iter_prefix(&prefix)
            .filter_map(|(key, _)| keys::parse_agent_key_host(key))
            .collect()
    });
    Some(hosts)
}
