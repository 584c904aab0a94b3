//! Discovery: the reading part of Docker's API for all hosts, inside each container that asks for it.
//!
//! The [health](crate::health) follower writes this host's listings into the records. This module reads those of all
//! hosts into the [`Index`], from which [`api`] answers. docs/design/discovery.md has the reasons.

mod api;
mod index;
mod ports;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::follower::is_in_store;
use crate::inbox::{Inbox, Key};
use api::Asker;
use index::Index;
use netpipe_base::{Result, locked};
use netpipe_containers::created::SHORT;
use netpipe_context::Context;
use netpipe_dns::Liveness;
use netpipe_engines::docker::Driver;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::change::{CacheEvent, RecordChange, Version};
use netpipe_registry::keys;
use netpipe_registry::listing::Listing;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_store::{Contents, KeyValue, Kv as _};
use netpipe_sys::elsewhere;
use netpipe_tenants::mesh::{self, unreachable};
use ports::Ports;

pub struct Discovery {
    state: Mutex<State>,
    /// Wakes the requests that wait for a change.
    changed: watch::Sender<()>,
    /// The short ids of this host's containers that ask.
    askers: Mutex<BTreeSet<String>>,
    ports: Ports,
    state_dir: PathBuf,
    cache: RecordCache,
    inbox: Arc<Inbox>,
    /// Has this host's listings compared with the networks that have an asker.
    pub review: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct State {
    index: Index,
    drained: BTreeSet<String>,
    /// In a fabric, the hosts that do not answer the probes.
    unreachable: BTreeSet<String>,
    /// Without a fabric, only the agents' leases tell of dead hosts.
    liveness: Liveness,
    /// Whether this host's records come from the local copy, which has its changes during an outage.
    is_on_copy: bool,
    /// Whether the index has records that a wiped or restored store lacks.
    is_ahead: bool,
}

impl State {
    /// Whether the store may lack records of a host that are still true.
    fn distrusts(&self, host: &str, all: &Contents) -> bool {
        let has = |key: &[u8]| all.get(key).is_some();
        self.index.in_fabric && self.index.is_loaded && !is_in_store(&self.index.host, host, has)
    }

    fn load(&mut self, all: &Contents) {
        let hosts = self.index.hosts().into_iter().cloned();
        let mut kept = BTreeSet::from_iter(hosts.filter(|host| self.distrusts(host, all)));
        self.is_ahead = !kept.is_empty();
        kept.extend(self.is_on_copy.then(|| self.index.host.clone()));
        let (index, attachments) = (&mut self.index, keys::all_attachments());
        index.load(|| all.prefix(&attachments), |host| kept.contains(host));
        index.is_loaded = true;
        let hosts = |prefix: Vec<u8>, parse: fn(&[u8]) -> Option<String>| {
            BTreeSet::from_iter(all.prefix(&prefix).filter_map(|(key, _)| parse(key)))
        };
        self.drained = &(&self.drained & &kept) | &hosts(keys::drains(), keys::parse_drain);
        let agents = hosts(keys::agents(), keys::parse_agent);
        self.liveness.set_all(&agents, Instant::now());
        self.follow_hosts();
    }

    fn follow_hosts(&mut self) {
        let (mut out, now) = (&self.drained | &self.unreachable, Instant::now());
        if !self.index.in_fabric {
            let hosts = self.index.hosts().into_iter();
            out.extend(hosts.filter(|it| self.liveness.is_dead(it, now)).cloned());
        }
        self.index.set_out(out);
    }

    fn set(&mut self, key: &[u8], record: &Version<'_, AttachmentRecord>, all: &Contents) {
        let owner = (!record.exists()).then(|| keys::parse_attachment(key));
        match owner
            .flatten()
            .is_some_and(|it| self.distrusts(&it.host, all))
        {
            true => self.is_ahead |= !self.index.is_empty(),
            false => self.index.set(key, record.listed(), record.exists()),
        }
        if self.index.needs_load {
            self.load(all);
        }
    }
}

impl Discovery {
    pub fn start(ctx: &Context, cache: &RecordCache, inbox: &Arc<Inbox>) -> Result<Arc<Self>> {
        let state = State {
            index: Index::new(&ctx.host, ctx.boot_id()?, ctx.overlay().is_some()),
            unreachable: unreachable::read(&ctx.state_dir),
            liveness: Liveness::new(&ctx.host),
            ..State::default()
        };
        let discovery = Arc::new(Self {
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            askers: Mutex::default(),
            ports: Ports::default(),
            state_dir: ctx.state_dir.clone(),
            cache: cache.clone(),
            inbox: Arc::clone(inbox),
            review: OnceLock::new(),
        });
        // A store that was wiped or restored meanwhile lacks containers that still run.
        if ctx.overlay().is_some() && !mesh::saved_if_listed(&ctx.state_dir).is_empty() {
            let copy = ctx.records.copy();
            let own = copy.and_then(|it| it.prefix(&keys::attachments(&ctx.host)).ok());
            discovery.load_copy(&ctx.host, &own.unwrap_or_default());
            locked(&discovery.state).is_on_copy = false;
        }
        let weak = Arc::downgrade(&discovery);
        cache.subscribe(move |event, all| {
            if let Some(discovery) = weak.upgrade() {
                discovery.change(|state| discovery.follow(state, event, all));
            }
        });
        discovery.ports.resume(&discovery);
        Ok(discovery)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = locked(&self.state);
        change(&mut state);
        let is_due = std::mem::take(&mut state.index.needs_review);
        if let Some(review) = self.review.get().filter(|_| is_due) {
            review();
        }
        self.changed.send_replace(());
    }

    fn follow(self: &Arc<Self>, state: &mut State, event: &CacheEvent<'_>, all: &Contents) {
        let (key, change) = match event {
            CacheEvent::Changed(key, change) => (key, change),
            CacheEvent::Listed => return state.load(all),
            CacheEvent::Lost | CacheEvent::Resumed => return,
        };
        match change {
            RecordChange::OwnAttachment(_) if state.is_on_copy => {
                self.inbox.add(Key::Discovery, Duration::ZERO);
            }
            RecordChange::OwnAttachment(record) => {
                state.set(key, &record.now, all);
                let _ = record.now.listed().map(|it| self.expect_start(it));
            }
            RecordChange::OtherAttachment(record) => state.set(key, &record.now, all),
            RecordChange::Drain(host, drain) => {
                match drain.now.exists() {
                    true => _ = state.drained.insert(host.clone()),
                    false if state.distrusts(host, all) => state.is_ahead = true,
                    false => _ = state.drained.remove(host),
                }
                state.follow_hosts();
            }
            RecordChange::Agent(..) | RecordChange::Fabric if state.is_ahead => state.load(all),
            RecordChange::Agent(host, agent) if !state.index.in_fabric => {
                state.liveness.set(host, agent.now.exists(), Instant::now());
                state.follow_hosts();
                if !state.index.is_empty() {
                    self.inbox.add(Key::Discovery, Duration::ZERO);
                }
            }
            _ => {}
        }
    }

    /// Follows what no change in the cache tells: the local copy during an outage, and hosts whose lease stays away.
    /// Returns the time after which the latter may have changed again.
    pub fn refresh(&self, open: impl FnOnce() -> Result<Context>) -> Result<Option<Duration>> {
        let is_away = self.cache.is_away() || !self.cache.is_listed();
        if is_away && self.is_used() || locked(&self.state).is_on_copy {
            // Opening a store that has returned gives it the changes of the outage.
            let ctx = open()?;
            let own = ctx.records.kv()?.prefix(&keys::attachments(&ctx.host))?;
            if ctx.records.is_offline() || !self.cache.is_current() {
                self.load_copy(&ctx.host, &own);
            } else {
                self.cache.sync()?;
                locked(&self.state).is_on_copy = false;
                self.cache.read(|all| self.change(|state| state.load(all)));
            }
        }
        self.change(State::follow_hosts);
        let state = locked(&self.state);
        let again = state.liveness.next_verdict(Instant::now());
        Ok(again.filter(|_| !state.index.in_fabric && !state.index.is_empty()))
    }

    /// Takes this host's records from `own`. Before the store's first answer, those of the others come from the disk.
    fn load_copy(&self, host: &str, own: &[KeyValue]) {
        let is_loaded = locked(&self.state).index.is_loaded;
        let saved = (!is_loaded).then(|| mesh::saved(&self.state_dir)).flatten();
        let others = (saved.as_ref()).map(|_| mesh::saved_attachments(&self.state_dir));
        let others = others.iter().flatten();
        let others = others.map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        let all = others.chain(own.iter().map(|it| (&it.key[..], &it.value[..])));
        self.change(|state| {
            let has_others = state.index.is_loaded;
            state
                .index
                .load(|| all.clone(), |its| has_others && its != host);
            state.is_on_copy = true;
            if let Some(saved) = saved.filter(|_| !has_others) {
                (state.drained, state.index.is_loaded) = (saved.services.drained, true);
            }
        });
    }

    pub fn set_unreachable(&self, hosts: &BTreeSet<String>) {
        self.change(|state| {
            state.unreachable.clone_from(hosts);
            state.follow_hosts();
        });
    }

    /// Notes that the container with this id asks.
    pub fn add_asker(&self, id: &str) {
        let is_new = locked(&self.askers).insert(short(id).into());
        if let Some(review) = self.review.get().filter(|_| is_new) {
            review();
        }
    }

    pub fn remove_asker(&self, id: &str) {
        locked(&self.askers).remove(short(id));
    }

    pub fn is_asker(&self, id: &str) -> bool {
        let id = short(id);
        locked(&self.askers).contains(id) || locked(&self.state).index.view(id).is_some()
    }

    /// Whether an attachment of this host is an asker's. Labels never change, so its record may know that first.
    pub fn asks(&self, record: &AttachmentRecord) -> bool {
        let is_known = |id| locked(&self.askers).contains(id);
        record.listing.as_ref().is_some_and(|it| it.asks) || record.short_id().is_some_and(is_known)
    }

    /// Whether an attachment of this host should have a listing.
    pub fn lists(&self, record: &AttachmentRecord) -> bool {
        let (asks, index) = (self.asks(record), &locked(&self.state).index);
        let is_kept = !index.is_loaded && record.listing.is_some();
        record.may_be_listed() && (asks || is_kept || index.is_asked(record, Instant::now()))
    }

    /// The time after which listings may have to be removed.
    pub fn next_removal(&self) -> Option<Duration> {
        locked(&self.state).index.next_loss(Instant::now())
    }

    /// Whether any attachment of this host may need a listing that it lacks.
    pub fn is_used(&self) -> bool {
        !locked(&self.askers).is_empty() || !locked(&self.state).index.is_empty()
    }

    /// Opens the port of each asker that Docker's driver connects, before its program asks.
    pub fn follow_driver(self: &Arc<Self>, driver: &Driver) {
        let discovery = Arc::clone(self);
        let _ = driver.serve_asker.set(Box::new(move |container, path| {
            discovery.add_asker(&container.id);
            // The follower opens the port of the running container again, and reports a failure.
            let _ = discovery.open(&container.id, path, container.pid, None);
        }));
    }

    /// Opens the port of an asker that a hook or a plugin has announced, and whose engine has yet to describe it.
    fn expect_start(self: &Arc<Self>, record: &AttachmentRecord) -> Option<()> {
        let is_announced = |it: &&Listing| it.asks && it.container.name.is_empty();
        let id = &record.listing.as_ref().filter(is_announced)?.container.id;
        let (discovery, id, cookie) = (Arc::clone(self), id.clone(), record.netns_cookie);
        let named = record.sandbox.as_ref().and_then(Target::path);
        // A failure is reported when the follower opens the port of the running container.
        let opening = std::thread::Builder::new().spawn(move || {
            let path = named.or_else(|| elsewhere::by_cookie(cookie, std::time::Instant::now()))?;
            discovery.open(&id, &path, None, Some(cookie)).ok()
        });
        opening.ok().map(drop)
    }

    /// Opens the port of an asker in the network namespace at `path`, if that has this `cookie`. The port stays open
    /// until the asker's `process` ends.
    pub fn open(
        self: &Arc<Self>,
        id: &str,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
    ) -> Result<()> {
        let asker = Asker(Arc::clone(self), short(id).into());
        self.ports.open(path, process, cookie, asker)
    }
}

pub fn short(id: &str) -> &str {
    id.get(..SHORT).unwrap_or(id)
}
