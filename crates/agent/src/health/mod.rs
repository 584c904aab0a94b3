//! Keeps the health of this host's backends, and the listings for discovery, as the engines report them.
//!
//! A stopping container still gets new connections until its record changes. So the writes have a queue of their own,
//! and never wait for an engine, which may have locked the container. Questions to engines have a second queue.

mod links;
mod sidecars;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::discovery::short;
use crate::inbox::Key;
use crate::queue::{GATHER, Notice, Outcome, Priority, Ranked};
use crate::run::{self, Message, Runner};
use crate::status::REPAIR;
use crate::work::Work;
use netpipe_attach::amend;
use netpipe_base::{Kind, Result, locked, now};
use netpipe_containers::created::SHORT;
use netpipe_containers::events::{Event, Sign};
use netpipe_containers::{awake, endpoint};
use netpipe_context::Context;
use netpipe_context::agent::{self, Problem};
use netpipe_registry::change::{CacheEvent, RecordChange};
use netpipe_registry::listing::{Description, Listing};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Health, shown};
use netpipe_tenants::{Scope, converge};
use state::State;

/// The interval at which all followed containers are compared, because Docker drops the events of a slow reader.
const REVIEW: Duration = Duration::from_mins(1);

/// The pause before an engine that has not answered is asked again.
const AGAIN: Duration = Duration::from_secs(2);

/// The interval at which Podman is asked which containers it stops.
const POLL: Duration = Duration::from_millis(500);

/// A container is named by its short id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Write(String),
    /// Has the routers follow all records that have been written.
    Route,
    Ask(String),
    /// Has all followed containers asked about.
    Review,
    /// Finds the containers that the Podman at this socket stops.
    Poll(PathBuf),
    /// Finds the sidecars among an engine's containers whose ids begin with this.
    Sidecars(PathBuf, String),
}

impl Ranked for Job {
    /// When hundreds of containers stop, these all wait for the same store or engine.
    const MOST: usize = 16;

    fn rank(&self) -> Option<u8> {
        None
    }
}

pub struct Follower {
    work: Arc<Work>,
    containers: Mutex<BTreeMap<String, State>>,
    links: links::LinksById,
    /// The main container of each sidecar.
    mains: Mutex<BTreeMap<String, String>>,
    /// The engines whose events arrive.
    connected: Mutex<BTreeSet<PathBuf>>,
    /// The followed containers that each Podman has.
    polled: Mutex<BTreeMap<PathBuf, BTreeSet<String>>>,
    /// The written records that the routers have yet to follow. One batch for each would make the last of many
    /// stopping replicas wait for all others.
    unrouted: Mutex<Vec<AttachmentRecord>>,
    writes: UnboundedSender<Message<Job>>,
    questions: UnboundedSender<Message<Job>>,
}

pub fn start(work: Arc<Work>) -> Result<Arc<Follower>> {
    let ((writes, to_write), (questions, to_ask)) = (unbounded_channel(), unbounded_channel());
    let follower = Arc::new(Follower {
        work,
        containers: Mutex::default(),
        links: Default::default(),
        mains: Mutex::default(),
        connected: Mutex::default(),
        polled: Mutex::default(),
        unrouted: Mutex::default(),
        writes,
        questions,
    });
    let runtime = netpipe_sys::watch::runtime()?;
    let runner = Arc::clone(&follower);
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = run::run(to_write, &runner) => {}
                _ = run::run(to_ask, &runner) => {}
            }
        });
    });
    let questions = follower.questions.clone();
    let review =
        move || drop(questions.send(Message::Add(Job::Review, Duration::ZERO, Priority::Engine)));
    let _ = follower.work.discovery.review.set(Box::new(review));
    let host = follower.work.reader(None)?.host;
    let weak = Arc::downgrade(&follower);
    follower.work.cache.subscribe(move |event, contents| {
        let Some(follower) = weak.upgrade() else {
            return;
        };
        follower.links.follow_cache(event, contents, &host);
        match event {
            CacheEvent::Changed(_, RecordChange::OwnAttachment(record)) => {
                let discovery = &follower.work.discovery;
                let may_be_listed = || record.now.get().filter(|it| discovery.lists(it));
                let other = || discovery.is_used().then(may_be_listed).flatten();
                if let Some(followed) = record.now.backend().or_else(other) {
                    follower.doubt(followed);
                }
            }
            CacheEvent::Listed | CacheEvent::Resumed => follower.add(Job::Review, Duration::ZERO),
            _ => {}
        }
    });
    Ok(follower)
}

impl Runner<Job> for Arc<Follower> {
    type Subject = ();

    async fn run(&self, job: Job) -> ((), Outcome) {
        let (done, result) = oneshot::channel();
        let follower = Self::clone(self);
        let thread = std::thread::Builder::new().spawn(move || drop(done.send(follower.on(&job))));
        let why = thread.map_or_else(|error| error.to_string(), |_| "it has crashed".into());
        ((), result.await.unwrap_or(Outcome::Failed(why)))
    }

    fn notice(&self, job: Job, (): (), notice: Notice) {
        let found = match (&job, notice) {
            (Job::Write(id) | Job::Ask(id), Notice::Failed(why) | Notice::Still(why)) => {
                let name = self.links.name(id).unwrap_or_else(|| id.clone());
                let detail = format!("cannot update the health of container `{name}`: {why}");
                Some(Problem::new("agent", name, detail, REPAIR))
            }
            (Job::Route, Notice::Failed(why) | Notice::Still(why)) => {
                let detail = format!("cannot change the backends of a service: {why}");
                Some(Problem::new("agent", "services", detail, REPAIR))
            }
            _ => None,
        };
        agent::set_warnings(&format!("{job:?}"), found).inspect(|it| self.work.reporter.warn(it));
    }
}

impl Follower {
    /// Takes in an event of the engine at a socket. It does not wait.
    pub fn hear(&self, socket: &Path, event: &Event) {
        match event {
            Event::Removed { id, .. } => {
                self.work.discovery.remove_asker(id);
                self.remove_sidecar(short(id));
            }
            Event::Started { id, .. } => {
                self.work.memory.services.add_candidate(socket, id);
                self.seek_sidecars(socket, id);
            }
            _ => {}
        }
        match event {
            Event::Connected => {
                locked(&self.containers)
                    .values_mut()
                    .for_each(State::forget);
                locked(&self.connected).insert(socket.into());
                self.add(Job::Review, Duration::ZERO);
            }
            // Its containers may run on, so their health stays.
            Event::Gone => _ = locked(&self.connected).remove(socket),
            Event::Started { id, was_paused, .. } => self.change(id, |state| {
                if !was_paused {
                    state.start();
                }
                true
            }),
            Event::Stopped { id, .. } | Event::Removed { id, .. } => self.change(id, |state| {
                state.end();
                // Podman may log the end of a run after the next start.
                locked(&self.polled).contains_key(socket)
            }),
            Event::Health { id, sign } => self.change(id, |state| state.note(*sign)),
            Event::Changed { id } => self.change(id, |state| state.note(Sign::Unclear)),
            _ => {}
        }
    }

    /// `change` returns whether the engine has to be asked.
    fn change(&self, id: &str, change: impl FnOnce(&mut State) -> bool) {
        let Some(id) = id.get(..SHORT) else { return };
        let asks = change(locked(&self.containers).entry(id.into()).or_default());
        self.add(Job::Write(id.into()), Duration::ZERO);
        if asks {
            self.add(Job::Ask(id.into()), Duration::ZERO);
        }
    }

    /// Has the engine asked if another process has written a health that differs from the known one. That process may
    /// know of a start whose event is yet to come.
    fn doubt(&self, record: &AttachmentRecord) {
        if let Some(id) = record.short_id()
            && self.as_reported(record, &record.boot_id).as_ref() != Some(record)
        {
            self.add(Job::Ask(id.into()), Duration::ZERO);
        }
    }

    /// The record with its container's health, and with the listing that it should have; none if too little is known.
    fn as_reported(&self, record: &AttachmentRecord, boot_id: &str) -> Option<AttachmentRecord> {
        let (discovery, mut after) = (&self.work.discovery, record.clone());
        let (is_listed, asks) = (discovery.lists(record), discovery.asks(record));
        if !is_listed && record.backend.is_none() {
            after.listing = None;
            return Some(after);
        }
        // Docker has put its link into the container by the time that it answers.
        let is_in = |cookie| {
            record.boot_id == boot_id && (record.awaits_engine() || record.netns_cookie == cookie)
        };
        let containers = locked(&self.containers);
        let state = containers.get(record.short_id()?)?;
        let health = state.health(record.followed_health().unwrap_or(Health::Starting), is_in)?;
        let recorded = record.listing.as_ref().map(|it| &it.container);
        let described = state.description.as_ref().or(recorded);
        let described = described.filter(|_| is_listed);
        let ids = self.sidecars_of(record.short_id()?);
        after.listing = described.cloned().map(|container| Listing {
            container,
            health,
            asks,
            sidecars: sidecars::listed(&ids, &containers, record.listing.as_ref(), is_in),
        });
        after.set_health(health);
        Some(after)
    }

    fn add(&self, job: Job, delay: Duration) {
        let queue = match job {
            Job::Write(_) | Job::Route => &self.writes,
            _ => &self.questions,
        };
        // A send fails only when the loop has ended.
        let _ = queue.send(Message::Add(job, delay, Priority::Engine));
    }

    fn on(&self, job: &Job) -> Outcome {
        let outcome = match job {
            Job::Write(id) => self.write(id),
            Job::Route => self.route(),
            Job::Ask(id) => self.ask(id),
            Job::Review => self.review(),
            Job::Sidecars(socket, id) => self.find_sidecars(socket, id),
            Job::Poll(socket) => Ok(self.poll(socket)),
        };
        outcome.unwrap_or_else(|error| match error.kind() {
            Kind::Interrupted(_) => Outcome::Done,
            // The agent reports an unreachable engine or store as a problem of its own.
            Kind::Unreachable => Outcome::Again(AGAIN),
            _ => Outcome::Failed(error.to_string()),
        })
    }

    fn seek_sidecars(&self, socket: &Path, id: &str) {
        if self.work.discovery.is_used() {
            self.add(Job::Sidecars(socket.into(), id.into()), Duration::ZERO);
        }
    }

    fn find_sidecars(&self, socket: &Path, id: &str) -> Result<Outcome> {
        let ctx = self.work.reader(Some(socket))?;
        let has_links = !id.is_empty() && !self.links.find_records(&ctx, short(id))?.is_empty();
        if has_links || !awake::answers(socket) {
            return Ok(Outcome::Done);
        }
        for (id, main) in ctx.engine()?.sidecars(id, &ctx.interrupt)? {
            self.add_sidecar(short(&id), short(&main));
        }
        Ok(Outcome::Done)
    }

    fn add_sidecar(&self, id: &str, main: &str) {
        locked(&self.mains).insert(id.into(), main.into());
        self.add(Job::Ask(id.into()), Duration::ZERO);
    }

    fn remove_sidecar(&self, id: &str) {
        if let Some(main) = locked(&self.mains).remove(id) {
            self.add(Job::Write(main), Duration::ZERO);
        }
    }

    fn sidecars_of(&self, main: &str) -> BTreeSet<String> {
        let all = locked(&self.mains);
        BTreeSet::from_iter(all.iter().filter(|it| it.1 == main).map(|it| it.0.clone()))
    }

    fn follows(&self, record: &AttachmentRecord) -> bool {
        record.followed_health().is_some() || self.work.discovery.lists(record)
    }

    /// The followed attachments of a container, or of a sidecar's main one. One that has none is forgotten.
    fn followed(&self, ctx: &Context, id: &str) -> Result<Vec<AttachmentRecord>> {
        let main = locked(&self.mains).get(id).cloned();
        let mut all = self
            .links
            .find_records(ctx, main.as_deref().unwrap_or(id))?;
        all.retain(|record| self.follows(record));
        if all.is_empty() {
            locked(&self.containers).remove(id);
            for ids in locked(&self.polled).values_mut() {
                ids.remove(id);
            }
        }
        Ok(all)
    }

    fn write(&self, id: &str) -> Result<Outcome> {
        let reader = self.work.reader(None)?;
        let mut outcome = Outcome::Done;
        for record in self.followed(&reader, id)? {
            let after = self.as_reported(&record, reader.boot_id()?);
            // The cache may still lack an earlier write. It then shows that write later, which causes a question.
            if after.is_none_or(|it| it == record) {
                continue;
            }
            let (ctx, boot_id) = (self.work.context(None)?, reader.boot_id()?);
            let written = amend::record_only(&ctx, &record.owner, |now| {
                if let Some(after) = self.as_reported(now, boot_id) {
                    warn_of_size(&ctx, now, &after);
                    *now = after;
                }
            });
            if let Ok(Some(now)) = &written
                && now.backend.is_some()
            {
                locked(&self.unrouted).push(now.clone());
                self.add(Job::Route, Duration::ZERO);
            }
            if self.work.finish(&ctx, written)?.is_none() {
                // The record has just been renamed or removed.
                outcome = Outcome::Again(GATHER);
            }
        }
        // The cache has no change during an outage.
        if reader.records.is_offline() && self.work.discovery.is_used() {
            self.work.inbox.add(Key::Discovery, Duration::ZERO);
        }
        Ok(outcome)
    }

    /// A failure is not repeated here, because the agent compares each changed backend a second later.
    fn route(&self) -> Result<Outcome> {
        let ctx = self.work.context(None)?;
        let records = std::mem::take(&mut *locked(&self.unrouted));
        let followed = converge(&ctx, Scope::Backends(&Vec::from_iter(&records)));
        self.work.finish(&ctx, followed).map(|_| Outcome::Done)
    }

    fn ask(&self, id: &str) -> Result<Outcome> {
        let followed = self.followed(&self.work.reader(None)?, id)?;
        let Some(record) = followed.first() else {
            return Ok(Outcome::Done);
        };
        let (is_main, mut is_gone) = (record.short_id() == Some(id), false);
        // A restarted agent keeps the recorded sidecars until their engine has answered.
        let listings = followed.iter().flat_map(|it| &it.listing);
        let recorded = listings.flat_map(|it| &it.sidecars).filter(|_| is_main);
        recorded.for_each(|(about, _)| self.add_sidecar(short(&about.id), id));
        for sidecar in self.sidecars_of(id) {
            self.add(Job::Ask(sidecar), Duration::ZERO);
        }
        let mut engines = locked(&self.connected).clone();
        if let Some(own) = &record.engine {
            engines.retain(|socket| endpoint::is_same(socket, own));
        }
        for socket in engines.into_iter().filter(|it| awake::answers(it)) {
            let ctx = self.work.reader(Some(&socket))?;
            let events = locked(&self.containers)
                .entry(id.into())
                .or_default()
                .events;
            let vitals = match ctx.engine()?.vitals(id, &ctx.interrupt) {
                Err(error) if error.kind() == Kind::NotFound => {
                    is_gone = true;
                    continue;
                }
                vitals => vitals?,
            };
            if vitals.is_podmans {
                self.watch(socket, id, vitals.health != Health::Stopped);
            }
            let asker = vitals
                .process
                .filter(|_| is_main && self.work.discovery.asks(record));
            let cookie = vitals.cookie;
            let mut containers = locked(&self.containers);
            let state = containers.get_mut(id);
            if !state.is_some_and(|state| state.learn(vitals, events)) {
                self.add(Job::Ask(id.into()), Duration::ZERO);
            }
            drop(containers);
            self.add(Job::Write(id.into()), Duration::ZERO);
            if let Some(pid) = asker {
                let path = format!("/proc/{pid}/ns/net");
                self.work.discovery.open(id, path.as_ref(), asker, cookie)?;
            }
            return Ok(Outcome::Done);
        }
        if is_gone {
            self.remove_sidecar(id);
        }
        Ok(Outcome::Done)
    }

    fn review(&self) -> Result<Outcome> {
        let reader = self.work.reader(None)?;
        let again = self.work.discovery.next_removal().unwrap_or(REVIEW);
        let all = match self.work.discovery.is_used() {
            true => reader.registry()?.attachments()?.records,
            false => reader.registry()?.own_followed()?,
        };
        let engines = locked(&self.connected).clone();
        for socket in &engines {
            self.seek_sidecars(socket, "");
        }
        let followed = all.iter().filter(|it| self.follows(it));
        for (id, record) in followed.filter_map(|it| it.short_id().zip(Some(it))) {
            let (ask, discovery) = (Job::Ask(id.into()), &self.work.discovery);
            let priority = match (discovery.lists(record), record.listing.is_some()) {
                // An asker waits for the missing listings, and for its port.
                (true, has_one) if !has_one || discovery.asks(record) => Priority::Event,
                (true, _) if record.backend.is_none() && !self.is_due(id, record) => continue,
                // A listing is removed also while its engine is away.
                (false, true) => {
                    self.add(Job::Write(id.into()), Duration::ZERO);
                    Priority::Background
                }
                _ => Priority::Background,
            };
            let _ = (self.questions).send(Message::Add(ask, Duration::ZERO, priority));
        }
        Ok(Outcome::Again(again))
    }

    /// A host may have a thousand listed containers. So each review takes a sixteenth of those whose record is as the
    /// events have told, by the first digit of their ids.
    fn is_due(&self, id: &str, record: &AttachmentRecord) -> bool {
        let turn = format!("{:x}", now() / REVIEW.as_secs() % 16);
        id.starts_with(&turn) || self.as_reported(record, &record.boot_id).as_ref() != Some(record)
    }

    /// Podman is polled only while it runs a followed container.
    fn watch(&self, socket: PathBuf, id: &str, runs: bool) {
        let mut polled = locked(&self.polled);
        let ids = polled.entry(socket.clone()).or_default();
        if runs {
            ids.insert(id.into());
            self.add(Job::Poll(socket), POLL);
        } else {
            ids.remove(id);
        }
    }

    fn poll(&self, socket: &Path) -> Outcome {
        let ids = locked(&self.polled).get(socket).cloned();
        let ids = ids.unwrap_or_default();
        if ids.is_empty() || !locked(&self.connected).contains(socket) {
            return Outcome::Done;
        }
        let ctx = self.work.reader(Some(socket));
        let ids = Vec::from_iter(ids.iter().map(String::as_str));
        let stopping = ctx.and_then(|ctx| ctx.engine()?.stopping(&ids, &ctx.interrupt));
        for id in stopping.unwrap_or_default() {
            self.change(&id, |state| state.note(Sign::Unclear));
        }
        self.add(Job::Poll(socket.into()), POLL);
        Outcome::Done
    }
}

fn warn_of_size(ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord) {
    let new = after
        .listing
        .as_ref()
        .filter(|_| before.listing != after.listing);
    for (large, _) in new
        .into_iter()
        .flat_map(Listing::all)
        .filter(|it| it.0.is_too_large)
    {
        ctx.warn(format!(
            "discovery does not list container `{}`, because its labels and exposed ports are larger than {} KiB",
            shown(&large.name),
            Description::LARGEST >> 10
        ));
    }
}
