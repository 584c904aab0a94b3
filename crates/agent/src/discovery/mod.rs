//! Discovery: the reading part of Docker's API for all hosts, inside each container that asks for it.
//!
//! The [health](crate::container_health) follower writes this host's listings into the records. This module reads those
//! of all hosts into the [`ContainerDiscoveryIndex`], from which [`api`] answers. docs/design/discovery.md has the reasons.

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
use netpipe_registry::discovery_listing::ContainerDiscoveryRecord;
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
    /// The short ids of this host's containers that ask.
    askers: Mutex<BTreeSet<String>>,
    ports: DiscoveryListeners,
    state_dir: PathBuf,
    cache: RecordCache,
    inbox: Arc<WorkInbox>,
    /// Has this host's listings compared with the networks that have an asker.
    pub review: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct DiscoveryState {
    index: ContainerDiscoveryIndex,
    drained: BTreeSet<String>,
    /// In a fabric, the hosts that do not answer the probes.
    unreachable: BTreeSet<String>,
    /// Without a fabric, only the agents' leases tell of dead hosts.
    liveness: HostLiveness,
    /// Whether this host's records come from the local copy, which has its changes during an outage.
    is_on_copy: bool,
    /// Whether the index has records that a wiped or restored store lacks.
    is_ahead: bool,
}

impl DiscoveryState {
    /// Whether the store may lack records of a host that are still true.
    fn store_may_lack_host(&self, host: &str, all: &CacheContents) -> bool {
        let has = |key: &[u8]| all.get(key).is_some();
        self.index.in_fabric
            && self.index.is_loaded
            && !is_store_complete_for_host(&self.index.host, host, has)
    }

    fn reload_from_store(&mut self, all: &CacheContents) {
        let hosts = self.index.hosts().into_iter().cloned();
        let mut kept =
            BTreeSet::from_iter(hosts.filter(|host| self.store_may_lack_host(host, all)));
        self.is_ahead = !kept.is_empty();
        kept.extend(self.is_on_copy.then(|| self.index.host.clone()));
        let index = &mut self.index;
        let attachments = keys::all_attachments_prefix();
        index.reload_records(|| all.iter_prefix(&attachments), |host| kept.contains(host));
        index.is_loaded = true;
        let hosts = |prefix: Vec<u8>, parse: fn(&[u8]) -> Option<String>| {
            BTreeSet::from_iter(all.iter_prefix(&prefix).filter_map(|(key, _)| parse(key)))
        };
        self.drained = &(&self.drained & &kept)
            | &hosts(keys::drained_hosts_prefix(), keys::parse_drained_host);
        let agents = hosts(keys::running_agents_prefix(), keys::parse_agent_key_host);
        self.liveness.set_present_agents(&agents, Instant::now());
        self.update_excluded_hosts();
    }

    fn update_excluded_hosts(&mut self) {
        let mut out = &self.drained | &self.unreachable;
        let now = Instant::now();
        if !self.index.in_fabric {
            let hosts = self.index.hosts().into_iter();
            out.extend(hosts.filter(|it| self.liveness.is_dead(it, now)).cloned());
        }
        self.index.set_excluded_hosts(out);
    }

    fn apply_attachment_change(
        &mut self,
        key: &[u8],
        record: &LazyRecord<'_, AttachmentRecord>,
        all: &CacheContents,
    ) {
        let owner = (!record.exists()).then(|| keys::parse_attachment_id(key));
        if owner
            .flatten()
            .is_some_and(|it| self.store_may_lack_host(&it.host, all))
        {
            self.is_ahead |= !self.index.is_empty()
        } else {
            self.index
                .apply_record_change(key, record.get_if_has_listing(), record.exists());
        }
        if self.index.needs_load {
            self.reload_from_store(all);
        }
    }
}

impl DiscoveryServer {
    pub fn start(ctx: &Context, cache: &RecordCache, inbox: &Arc<WorkInbox>) -> Result<Arc<Self>> {
        let state = DiscoveryState {
            index: ContainerDiscoveryIndex::new(
                &ctx.host,
                ctx.boot_id()?,
                ctx.fabric_overlay().is_some(),
            ),
            unreachable: unreachable_hosts::read_from_state_file(&ctx.state_dir),
            liveness: HostLiveness::new(&ctx.host),
            ..DiscoveryState::default()
        };
        let discovery = Arc::new(Self {
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            askers: Mutex::default(),
            ports: DiscoveryListeners::default(),
            state_dir: ctx.state_dir.clone(),
            cache: cache.clone(),
            inbox: Arc::clone(inbox),
            review: OnceLock::new(),
        });
        // A store that was wiped or restored meanwhile lacks containers that still run.
        if ctx.fabric_overlay().is_some()
            && !mesh::read_cached_attachments_if_discovery_used(&ctx.state_dir).is_empty()
        {
            let copy = ctx.records.open_local_copy();
            let own = copy.and_then(|it| {
                it.get_prefix(&keys::one_host_attachments_prefix(&ctx.host))
                    .ok()
            });
            discovery.load_from_local_copy(&ctx.host, &own.unwrap_or_default());
            lock_ignoring_poison(&discovery.state).is_on_copy = false;
        }
        let weak = Arc::downgrade(&discovery);
        cache.subscribe(move |event, all| {
            if let Some(discovery) = weak.upgrade() {
                discovery.update_state_and_notify(|state| {
                    discovery.apply_cache_event(state, event, all);
                });
            }
        });
        discovery.ports.serve_inherited_sockets(&discovery);
        Ok(discovery)
    }

    fn update_state_and_notify(&self, change: impl FnOnce(&mut DiscoveryState)) {
        let mut state = lock_ignoring_poison(&self.state);
        change(&mut state);
        let is_due = std::mem::take(&mut state.index.needs_review);
        if let Some(review) = self.review.get().filter(|_| is_due) {
            review();
        }
        self.changed.send_replace(());
    }

    fn apply_cache_event(
        self: &Arc<Self>,
        state: &mut DiscoveryState,
        event: &RecordCacheEvent<'_>,
        all: &CacheContents,
    ) {
        let (key, change) = match event {
            RecordCacheEvent::Changed(key, change) => (key, change),
            RecordCacheEvent::Listed => return state.reload_from_store(all),
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => return,
        };
        match change {
            RecordChange::OwnAttachment(_) if state.is_on_copy => {
                self.inbox.add(WorkKey::Discovery, Duration::ZERO);
            }
            RecordChange::OwnAttachment(record) => {
                state.apply_attachment_change(key, &record.now, all);
                let _ = record
                    .now
                    .get_if_has_listing()
                    .map(|it| self.listen_for_starting_client(it));
            }
            RecordChange::OtherAttachment(record) => {
                state.apply_attachment_change(key, &record.now, all);
            }
            RecordChange::Drain(host, drain) => {
                match drain.now.exists() {
                    true => _ = state.drained.insert(host.clone()),
                    false if state.store_may_lack_host(host, all) => state.is_ahead = true,
                    false => _ = state.drained.remove(host),
                }
                state.update_excluded_hosts();
            }
            RecordChange::Agent(..) | RecordChange::Fabric if state.is_ahead => {
                state.reload_from_store(all);
            }
            RecordChange::Agent(host, agent) if !state.index.in_fabric => {
                state
                    .liveness
                    .set_agent_present(host, agent.now.exists(), Instant::now());
                state.update_excluded_hosts();
                if !state.index.is_empty() {
                    self.inbox.add(WorkKey::Discovery, Duration::ZERO);
                }
            }
            _ => {}
        }
    }

    /// Follows what no change in the cache tells: the local copy during an outage, and hosts whose lease stays away.
    /// Returns the time after which the latter may have changed again.
    pub fn refresh_outage_state(
        &self,
        open: impl FnOnce() -> Result<Context>,
    ) -> Result<Option<Duration>> {
        let is_away = self.cache.is_store_unavailable() || !self.cache.has_initial_list();
        if is_away && self.is_used() || lock_ignoring_poison(&self.state).is_on_copy {
            // Opening a store that has returned gives it the changes of the outage.
            let ctx = open()?;
            let own = ctx
                .records
                .kv()?
                .get_prefix(&keys::one_host_attachments_prefix(&ctx.host))?;
            if ctx.records.is_offline() || !self.cache.is_current() {
                self.load_from_local_copy(&ctx.host, &own);
            } else {
                self.cache.wait_until_current()?;
                lock_ignoring_poison(&self.state).is_on_copy = false;
                self.cache.read_contents(|all| {
                    self.update_state_and_notify(|state| state.reload_from_store(all));
                });
            }
        }
        self.update_state_and_notify(DiscoveryState::update_excluded_hosts);
        let state = lock_ignoring_poison(&self.state);
        let again = state.liveness.time_until_next_grace_expiry(Instant::now());
        Ok(again.filter(|_| !state.index.in_fabric && !state.index.is_empty()))
    }

    /// Takes this host's records from `own`. Before the store's first answer, those of the others come from the disk.
    fn load_from_local_copy(&self, host: &str, own: &[KeyValue]) {
        let is_loaded = lock_ignoring_poison(&self.state).index.is_loaded;
        let saved = (!is_loaded)
            .then(|| mesh::read_saved_mesh(&self.state_dir))
            .flatten();
        let others =
            (saved.as_ref()).map(|_| mesh::read_cached_remote_attachments(&self.state_dir));
        let others = others.iter().flatten();
        let others = others.map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        let all = others.chain(own.iter().map(|it| (&it.key[..], &it.value[..])));
        self.update_state_and_notify(|state| {
            let has_others = state.index.is_loaded;
            state
                .index
                .reload_records(|| all.clone(), |its| has_others && its != host);
            state.is_on_copy = true;
            if let Some(saved) = saved.filter(|_| !has_others) {
                (state.drained, state.index.is_loaded) = (saved.services.drained, true);
            }
        });
    }

    pub fn set_unreachable_hosts(&self, hosts: &BTreeSet<String>) {
        self.update_state_and_notify(|state| {
            state.unreachable.clone_from(hosts);
            state.update_excluded_hosts();
        });
    }

    /// Notes that the container with this id asks.
    pub fn add_client(&self, id: &str) {
        let is_new = lock_ignoring_poison(&self.askers).insert(short_container_id(id).into());
        if let Some(review) = self.review.get().filter(|_| is_new) {
            review();
        }
    }

    pub fn remove_client(&self, id: &str) {
        lock_ignoring_poison(&self.askers).remove(short_container_id(id));
    }

    pub fn is_client(&self, id: &str) -> bool {
        let id = short_container_id(id);
        lock_ignoring_poison(&self.askers).contains(id)
            || lock_ignoring_poison(&self.state)
                .index
                .client_view_mut(id)
                .is_some()
    }

    /// Whether an attachment of this host is an asker's. Labels never change, so its record may know that first.
    pub fn is_client_attachment(&self, record: &AttachmentRecord) -> bool {
        let is_known = |id| lock_ignoring_poison(&self.askers).contains(id);
        record.listing.as_ref().is_some_and(|it| it.asks)
            || record.short_container_id().is_some_and(is_known)
    }

    /// Whether an attachment of this host should have a listing.
    pub fn needs_listing(&self, record: &AttachmentRecord) -> bool {
        let (asks, index) = (
            self.is_client_attachment(record),
            &lock_ignoring_poison(&self.state).index,
        );
        let is_kept = !index.is_loaded && record.listing.is_some();
        record.is_discovery_candidate()
            && (asks || is_kept || index.network_has_client(record, Instant::now()))
    }

    /// The time after which listings may have to be removed.
    pub fn time_until_listing_expiry(&self) -> Option<Duration> {
        lock_ignoring_poison(&self.state)
            .index
            .time_until_network_expiry(Instant::now())
    }

    /// Whether any attachment of this host may need a listing that it lacks.
    pub fn is_used(&self) -> bool {
        !lock_ignoring_poison(&self.askers).is_empty()
            || !lock_ignoring_poison(&self.state).index.is_empty()
    }

    /// Opens the port of each asker that Docker's driver connects, before its program asks.
    pub fn register_with_docker_driver(self: &Arc<Self>, driver: &DockerDriver) {
        let discovery = Arc::clone(self);
        let _ = driver.serve_asker.set(Box::new(move |container, path| {
            discovery.add_client(&container.id);
            // The follower opens the port of the running container again, and reports a failure.
            let _ = discovery.listen_in_client_netns(&container.id, path, container.pid, None);
        }));
    }

    /// Opens the port of an asker that a hook or a plugin has announced, and whose engine has yet to describe it.
    fn listen_for_starting_client(self: &Arc<Self>, record: &AttachmentRecord) -> Option<()> {
        let is_announced = |it: &&ContainerDiscoveryRecord| it.asks && it.container.name.is_empty();
        let id = &record.listing.as_ref().filter(is_announced)?.container.id;
        let discovery = Arc::clone(self);
        let id = id.clone();
        let cookie = record.netns_cookie;
        let named = record.sandbox.as_ref().and_then(Target::netns_path);
        // A failure is reported when the follower opens the port of the running container.
        let opening = std::thread::Builder::new().spawn(move || {
            let path = named
                .or_else(|| other_netns::find_path_by_cookie(cookie, std::time::Instant::now()))?;
            discovery
                .listen_in_client_netns(&id, &path, None, Some(cookie))
                .ok()
        });
        opening.ok().map(drop)
    }

    /// Opens the port of an asker in the network namespace at `path`, if that has this `cookie`. The port stays open
    /// until the asker's `process` ends.
    pub fn listen_in_client_netns(
        self: &Arc<Self>,
        id: &str,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
    ) -> Result<()> {
        let asker = DiscoveryClientHandler(Arc::clone(self), short_container_id(id).into());
        self.ports.listen_in_netns(path, process, cookie, asker)
    }
}

pub fn short_container_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}
