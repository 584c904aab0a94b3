//! *Discovery* serves the read-only part of Docker's API, with the containers of all hosts, inside
//! each container that requests it. See docs/design/discovery.md for the rationale.
//!
//! A container with the label `netpipe.discovery` is a *client*, and its *view* has the containers
//! in its own networks. Each host's health tracker writes a description of its containers, a
//! *listing*, into their attachment records. This module reads all listings into the index from
//! which `api` answers, and hides the containers of hosts that are drained or do not respond.
//!
//! A proxy drops the routes to any container that disappears from the list, so the list must
//! survive trouble with the store. The cases are:
//!
//! - The store works. Each changed record reaches the index through `apply_cache_event`.
//! - The store is unreachable. This host's records come from its local copy instead
//!   (`uses_local_copy`), and those of other hosts stay as they were.
//! - The store was wiped or restored from a backup. In a fabric, the index keeps the records that
//!   the store lacks (`is_ahead_of_store`).
//! - The agent has just started in a fabric. `preload_from_disk` fills the index from saved files
//!   before the store is read.

mod api;
mod index;
mod listeners;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::inbox::{WorkInbox, WorkKey};
use crate::mesh_sync::is_store_complete_for_host;
use api::DiscoveryClientHandler;
use index::ContainerDiscoveryIndex;
use listeners::DiscoveryListeners;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_context::Context;
use netpipe_dns::HostLiveness;
use netpipe_plugins::docker::DockerDriver;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::{LazyRecord, RecordCacheEvent, RecordChange};
use netpipe_spec::Target;
use netpipe_store::{CacheContents, KeyValue, Kv as _};
use netpipe_sys::netns::other_netns;
use netpipe_tenants::mesh::{self, unreachable_hosts};

pub struct DiscoveryServer {
    state: Mutex<DiscoveryState>,
    /// Wakes the requests that wait for a change.
    changed: watch::Sender<()>,
    /// The short IDs of this host's discovery clients.
    clients: Mutex<BTreeSet<String>>,
    listeners: DiscoveryListeners,
    state_dir: PathBuf,
    cache: RecordCache,
    inbox: Arc<WorkInbox>,
    /// Asks the health tracker to recheck which of this host's containers need a discovery entry.
    /// Only containers in a network with a discovery client do.
    pub request_review: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct DiscoveryState {
    index: ContainerDiscoveryIndex,
    /// The hosts that are marked as drained, whose containers are hidden from other clients.
    drained: BTreeSet<String>,
    /// The fabric hosts that do not respond to probes.
    unreachable: BTreeSet<String>,
    /// Tracks the agents' leases. Outside a fabric, they are the only way to detect dead hosts.
    liveness: HostLiveness,
    /// Whether this host's records are read from the local copy of the store. During a store
    /// outage, this host's changes are written to that copy.
    uses_local_copy: bool,
    /// Whether the index may have records that a wiped or restored store lacks.
    is_ahead_of_store: bool,
}

impl DiscoveryState {
    /// Returns whether the store may be missing records of `host` that are still valid, as after a
    /// wipe or a restore.
    fn store_may_lack_records_of_host(&self, host: &str, contents: &CacheContents) -> bool {
        let has_key = |key: &[u8]| contents.get(key).is_some();
        self.index.in_fabric
            && self.index.is_loaded
            && !is_store_complete_for_host(&self.index.host, host, has_key)
    }

    fn reload_from_store(&mut self, contents: &CacheContents) {
        // Keep the indexed records of hosts whose records the store may have lost.
        let hosts = self.index.hosts().into_iter().cloned();
        let mut kept_hosts = BTreeSet::from_iter(
            hosts.filter(|host| self.store_may_lack_records_of_host(host, contents)),
        );
        self.is_ahead_of_store = !kept_hosts.is_empty();
        // During an outage, also keep this host's records, which came from the local copy.
        if self.uses_local_copy {
            kept_hosts.insert(self.index.host.clone());
        }

        let index = &mut self.index;
        let attachments_prefix = keys::all_attachments_prefix();
        index.reload_records(
            || contents.iter_prefix(&attachments_prefix),
            |host| kept_hosts.contains(host),
        );
        index.is_loaded = true;

        let hosts_under = |prefix: Vec<u8>, parse: fn(&[u8]) -> Option<String>| {
            BTreeSet::from_iter(contents.iter_prefix(&prefix).filter_map(|(key, _)| parse(key)))
        };
        let mut drained = hosts_under(keys::drained_hosts_prefix(), keys::parse_drained_host);
        // A drained host whose records were kept stays drained, because the store may have lost its
        // drain key too.
        drained.extend(self.drained.intersection(&kept_hosts).cloned());
        self.drained = drained;
        let running_agents = hosts_under(keys::running_agents_prefix(), keys::parse_agent_key_host);
        self.liveness.set_present_agents(&running_agents, Instant::now());
        self.update_excluded_hosts();
    }

    /// Tells the index which hosts to hide: the drained, the unreachable and, outside a fabric,
    /// those whose agent counts as dead.
    fn update_excluded_hosts(&mut self) {
        let mut excluded = &self.drained | &self.unreachable;
        let now = Instant::now();
        if !self.index.in_fabric {
            let hosts = self.index.hosts().into_iter();
            excluded.extend(hosts.filter(|host| self.liveness.is_dead(host, now)).cloned());
        }
        self.index.set_excluded_hosts(excluded);
    }

    /// Records whether `host` is drained. The host stays drained if its drain key may be missing
    /// only because the store was wiped or restored.
    fn update_host_drained_state(
        &mut self,
        host: &str,
        is_drained: bool,
        contents: &CacheContents,
    ) {
        if is_drained {
            self.drained.insert(host.to_owned());
        } else if self.store_may_lack_records_of_host(host, contents) {
            self.is_ahead_of_store = true;
        } else {
            self.drained.remove(host);
        }
        self.update_excluded_hosts();
    }

    fn apply_attachment_change(
        &mut self,
        key: &[u8],
        record: &LazyRecord<'_, AttachmentRecord>,
        contents: &CacheContents,
    ) {
        // Ignore a deletion that may only mean that the store was wiped or restored.
        let may_be_lost = !record.exists()
            && keys::parse_attachment_id(key)
                .is_some_and(|id| self.store_may_lack_records_of_host(&id.host, contents));
        if may_be_lost {
            if !self.index.is_empty() {
                self.is_ahead_of_store = true;
            }
        } else {
            self.index.apply_record_change(
                key,
                record.attachment_if_listed_in_discovery(),
                record.exists(),
            );
        }

        // The change has added a new client, or a network to one. A full reload finds the listings
        // for which that client must wait.
        if self.index.needs_load {
            self.reload_from_store(contents);
        }
    }
}

impl DiscoveryServer {
    /// Creates the server, subscribes it to the record cache, and resumes serving the ports that
    /// the previous agent opened.
    pub fn start(ctx: &Context, cache: &RecordCache, inbox: &Arc<WorkInbox>) -> Result<Arc<Self>> {
        let state = DiscoveryState {
            index: ContainerDiscoveryIndex::new(
                &ctx.host,
                ctx.boot_id()?,
                ctx.local_fabric_overlay_config().is_some(),
            ),
            unreachable: unreachable_hosts::read_from_state_file(&ctx.state_dir),
            liveness: HostLiveness::new(&ctx.host),
            ..DiscoveryState::default()
        };

        let discovery = Arc::new(Self {
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            clients: Mutex::default(),
            listeners: DiscoveryListeners::default(),
            state_dir: ctx.state_dir.clone(),
            cache: cache.clone(),
            inbox: Arc::clone(inbox),
            request_review: OnceLock::new(),
        });

        discovery.preload_from_disk(ctx);

        let weak = Arc::downgrade(&discovery);
        cache.subscribe(move |event, contents| {
            if let Some(discovery) = weak.upgrade() {
                discovery.update_state_and_notify(|state| {
                    discovery.apply_cache_event(state, event, contents);
                });
            }
        });
        discovery.listeners.serve_inherited_sockets(&discovery);
        Ok(discovery)
    }

    /// Loads the index from disk, if the saved records of other hosts have listings.
    ///
    /// The store may have been wiped or restored while the agent was down, and would then lack
    /// containers that are still running.
    fn preload_from_disk(&self, ctx: &Context) {
        if ctx.local_fabric_overlay_config().is_none()
            || mesh::read_cached_attachments_if_discovery_used(&ctx.state_dir).is_empty()
        {
            return;
        }

        let local_copy = ctx.records.open_local_copy();
        let own_records = local_copy.and_then(|local_copy| {
            local_copy.get_prefix(&keys::one_host_attachments_prefix(&ctx.host)).ok()
        });
        self.load_from_local_copy(&ctx.host, &own_records.unwrap_or_default());
        // The preload does not mean that there is an outage, so let the store's records replace
        // those from the local copy.
        lock_ignoring_poison(&self.state).uses_local_copy = false;
    }

    /// Applies `change` to the state, and wakes the waiting requests. Also has the health tracker
    /// recheck this host's listings if the networks with a client have changed.
    fn update_state_and_notify(&self, change: impl FnOnce(&mut DiscoveryState)) {
        let mut state = lock_ignoring_poison(&self.state);
        change(&mut state);
        let needs_review = std::mem::take(&mut state.index.needs_review);
        if needs_review && let Some(review) = self.request_review.get() {
            review();
        }
        self.changed.send_replace(());
    }

    fn apply_cache_event(
        self: &Arc<Self>,
        state: &mut DiscoveryState,
        event: &RecordCacheEvent<'_>,
        contents: &CacheContents,
    ) {
        let (key, change) = match event {
            RecordCacheEvent::Changed(key, change) => (key, change),
            RecordCacheEvent::Listed => return state.reload_from_store(contents),
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => return,
        };

        match change {
            // During an outage, this host's records come from the local copy, so the change is not
            // applied directly. A refresh is queued, which also finds out whether the outage is
            // over.
            RecordChange::OwnAttachment(_) if state.uses_local_copy => {
                self.inbox.add(WorkKey::Discovery, Duration::ZERO);
            }
            RecordChange::OwnAttachment(record) => {
                state.apply_attachment_change(key, &record.now, contents);
                if let Some(listed) = record.now.attachment_if_listed_in_discovery() {
                    self.open_api_port_in_starting_client(listed);
                }
            }
            RecordChange::OtherAttachment(record) => {
                state.apply_attachment_change(key, &record.now, contents);
            }
            RecordChange::Drain(host, drain) => {
                state.update_host_drained_state(host, drain.now.exists(), contents);
            }
            // A host that reappears in the store may have written its records back.
            RecordChange::Agent(..) | RecordChange::Fabric if state.is_ahead_of_store => {
                state.reload_from_store(contents);
            }
            // Outside a fabric, an agent's key is the sign that its host is alive. The queued
            // refresh hides the host later, if the key stays absent.
            RecordChange::Agent(host, agent) if !state.index.in_fabric => {
                state.liveness.set_agent_present(host, agent.now.exists(), Instant::now());
                state.update_excluded_hosts();
                if !state.index.is_empty() {
                    self.inbox.add(WorkKey::Discovery, Duration::ZERO);
                }
            }
            _ => {}
        }
    }

    /// Refreshes the state that no cache event covers: the local copy of the records during a store
    /// outage, and hosts whose agent lease has stayed absent.
    ///
    /// Returns the time until the next absent host counts as dead, or `None` if there is nothing to
    /// wait for.
    pub fn refresh_outage_state(
        &self,
        open_context: impl FnOnce() -> Result<Context>,
    ) -> Result<Option<Duration>> {
        // Reload during an outage if discovery is in use. Also reload while the local copy is in
        // use, to notice the end of the outage.
        let is_store_unavailable =
            self.cache.is_store_unavailable() || !self.cache.has_finished_initial_load();
        let needs_refresh = (is_store_unavailable && self.is_used())
            || lock_ignoring_poison(&self.state).uses_local_copy;
        if needs_refresh {
            // The reload opens the store. If the store is reachable again, that also replays the
            // changes made during the outage.
            self.reload_index_from_local_copy_or_store(&open_context()?)?;
        }

        self.update_state_and_notify(DiscoveryState::update_excluded_hosts);
        let state = lock_ignoring_poison(&self.state);
        // No deadline is needed in a fabric, where probes detect dead hosts, or with no containers
        // to hide.
        if state.index.in_fabric || state.index.is_empty() {
            return Ok(None);
        }
        Ok(state.liveness.time_until_next_grace_expiry(Instant::now()))
    }

    /// Reads this host's records from the local copy while the outage lasts, and returns to the
    /// store once it is over.
    fn reload_index_from_local_copy_or_store(&self, ctx: &Context) -> Result<()> {
        let own_prefix = keys::one_host_attachments_prefix(&ctx.host);
        let own_records = ctx.records.kv()?.get_prefix(&own_prefix)?;
        if ctx.records.is_offline() || !self.cache.is_current() {
            self.load_from_local_copy(&ctx.host, &own_records);
            return Ok(());
        }

        // The outage is over. Let the cache catch up, and then reload from it.
        self.cache.wait_until_current()?;
        lock_ignoring_poison(&self.state).uses_local_copy = false;
        self.cache.with_read_locked_contents(|contents| {
            self.update_state_and_notify(|state| state.reload_from_store(contents));
        });
        Ok(())
    }

    /// Loads this host's records into the index from `own_records`. If the index was never loaded,
    /// also loads the other hosts' records from disk, if they were saved there.
    fn load_from_local_copy(&self, host: &str, own_records: &[KeyValue]) {
        let is_loaded = lock_ignoring_poison(&self.state).index.is_loaded;
        let saved_mesh = if is_loaded { None } else { mesh::read_saved_mesh(&self.state_dir) };
        let remote_records = if saved_mesh.is_some() {
            mesh::read_cached_remote_attachments(&self.state_dir)
        } else {
            Default::default()
        };
        let remote_pairs =
            remote_records.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        let own_pairs = own_records.iter().map(|entry| (&entry.key[..], &entry.value[..]));
        let records = remote_pairs.chain(own_pairs);

        self.update_state_and_notify(|state| {
            // Check again, because the store may have been loaded while the lock was released.
            let has_other_hosts_records = state.index.is_loaded;
            let keeps_host = |record_host: &str| has_other_hosts_records && record_host != host;
            state.index.reload_records(|| records.clone(), keeps_host);
            state.uses_local_copy = true;

            // The saved files stand in for a first load from the store, so requests can be answered
            // from now on.
            if !has_other_hosts_records && let Some(saved_mesh) = saved_mesh {
                state.drained = saved_mesh.services.drained;
                state.index.is_loaded = true;
            }
        });
    }

    pub fn set_unreachable_hosts(&self, hosts: &BTreeSet<String>) {
        self.update_state_and_notify(|state| {
            state.unreachable.clone_from(hosts);
            state.update_excluded_hosts();
        });
    }

    pub fn add_client(&self, id: &str) {
        let is_new = lock_ignoring_poison(&self.clients).insert(short_container_id(id).into());
        if is_new && let Some(review) = self.request_review.get() {
            review();
        }
    }

    pub fn remove_client(&self, id: &str) {
        lock_ignoring_poison(&self.clients).remove(short_container_id(id));
    }

    /// Returns whether container `id` is a discovery client, either registered through `add_client`
    /// or known from its record.
    pub fn is_client(&self, id: &str) -> bool {
        let id = short_container_id(id);
        lock_ignoring_poison(&self.clients).contains(id)
            || lock_ignoring_poison(&self.state).index.client_view_mut(id).is_some()
    }

    /// Returns whether an interface on this host belongs to a discovery client.
    ///
    /// The record may show this before the engine reports it. The record's flag cannot be outdated,
    /// because a container's labels never change.
    pub fn is_attachment_of_discovery_client(&self, record: &AttachmentRecord) -> bool {
        let is_known = |id| lock_ignoring_poison(&self.clients).contains(id);
        record.listing.as_ref().is_some_and(|listing| listing.uses_discovery)
            || record.short_container_id().is_some_and(is_known)
    }

    /// Returns whether an interface on this host should have a listing for the discovery API.
    ///
    /// It should if its container is a discovery client, or shares the network with one. Until the
    /// index is loaded, an existing listing is kept.
    pub fn needs_discovery_listing(&self, record: &AttachmentRecord) -> bool {
        let is_client = self.is_attachment_of_discovery_client(record);
        let index = &lock_ignoring_poison(&self.state).index;
        let keeps_listing = !index.is_loaded && record.listing.is_some();
        record.is_engine_container_in_network()
            && (is_client
                || keeps_listing
                || index.network_has_discovery_client(record, Instant::now()))
    }

    /// Returns the time until some containers' discovery entries may have to be removed, because
    /// their network lost its last discovery client.
    pub fn time_until_listing_expiry(&self) -> Option<Duration> {
        lock_ignoring_poison(&self.state).index.time_until_next_grace_period_ends(Instant::now())
    }

    /// Returns whether discovery is in use: this host has a discovery client, or a container on any
    /// host has a discovery entry.
    pub fn is_used(&self) -> bool {
        !lock_ignoring_poison(&self.clients).is_empty()
            || !lock_ignoring_poison(&self.state).index.is_empty()
    }

    /// Makes Docker's driver open the API port in each client that it connects, before the client's
    /// program starts.
    pub fn install_discovery_hook_in_docker_driver(self: &Arc<Self>, driver: &DockerDriver) {
        let discovery = Arc::clone(self);
        let _ = driver.serve_discovery_client.set(Box::new(move |container, path| {
            discovery.add_client(&container.id);
            // Ignore a failure: the health tracker opens the port again once the container
            // runs, and reports errors.
            let expected_cookie = None;
            let _ = discovery.listen_in_client_netns(
                &container.id,
                path,
                container.pid,
                expected_cookie,
            );
        }));
    }

    /// Opens the API port in a client that a hook or plugin has announced, but that its engine has
    /// not described yet.
    fn open_api_port_in_starting_client(self: &Arc<Self>, record: &AttachmentRecord) {
        let Some(listing) = &record.listing else {
            return;
        };
        // A listing without a container name is a placeholder, which the engine's description has
        // not replaced yet.
        let is_only_announced = listing.uses_discovery && listing.container.name.is_empty();
        if !is_only_announced {
            return;
        }

        let discovery = Arc::clone(self);
        let id = listing.container.id.clone();
        let cookie = record.netns_cookie;
        let recorded_path = record.sandbox.as_ref().and_then(Target::netns_path);
        // Ignore any failure: the health tracker opens the port again once the container runs, and
        // reports errors.
        let _ = std::thread::Builder::new().spawn(move || {
            let path = recorded_path
                .or_else(|| other_netns::find_path_by_cookie(cookie, std::time::Instant::now()));
            if let Some(path) = path {
                let process = None;
                let _ = discovery.listen_in_client_netns(&id, &path, process, Some(cookie));
            }
        });
    }

    /// Opens a client's API port in the network namespace at `path`, provided that the namespace
    /// has the kernel ID `cookie`, if one is given.
    ///
    /// The port stays open until the client's `process` exits. Without a `process`, the port closes
    /// after a timeout, unless a later call supplies the process.
    pub fn listen_in_client_netns(
        self: &Arc<Self>,
        id: &str,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
    ) -> Result<()> {
        let handler = DiscoveryClientHandler {
            server: Arc::clone(self),
            client_id: short_container_id(id).into(),
        };
        self.listeners.listen_in_netns(path, process, cookie, handler)
    }
}

pub fn short_container_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}
