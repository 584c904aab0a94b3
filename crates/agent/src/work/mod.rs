//! The work behind each key. It runs on a thread of its own, with a context of its own.

mod boot;
mod discovery;
mod docker;
mod hooks;
mod leases;
mod object;
mod ports;
mod presence;
mod reboot;
mod services;
mod settings;
mod store;

pub use settings::Origin;
use store::AGAIN;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::discovery::Discovery;
use crate::inbox::{GRACE, Inbox, Key};
use crate::queue::{Notice, Outcome};
use crate::run::Runner;
use crate::sources::kernel::Watches;
use crate::sources::switch::Switches;
use crate::status::{Reporter, Subject};
use netpipe_base::{Result, locked, now};
use netpipe_containers::awake;
use netpipe_context::records::{ELECTION_TIMEOUT, question};
use netpipe_context::{Context, Purpose, Settings, pause};
use netpipe_engines::docker::Driver;
use netpipe_host::setup::devices;
use netpipe_observe::{access, health};
use netpipe_reconcile::{Id, Kind, Topic};
use netpipe_registry::cache::RecordCache;
use netpipe_store::own_member;
use netpipe_sys::lock::OwnLock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::{connections, flow_notes};

/// The interval of full passes. They find the changes for which the kernel sends no event.
const FULL_PASS: Duration = Duration::from_mins(5);

pub struct Work {
    pub settings: Settings,
    pub origin: Origin,
    pub started: Instant,
    pub cache: RecordCache,
    pub interrupt: Interrupt,
    /// The sockets of the engines that are followed.
    pub engines: Vec<PathBuf>,
    pub inbox: Arc<Inbox>,
    pub reporter: Arc<Reporter>,
    pub watches: Arc<Watches>,
    pub docker: Arc<Driver>,
    pub discovery: Arc<Discovery>,
    pub switches: Switches,
    pub memory: Memory,
}

/// What one run leaves for later ones. None of it is needed after a restart.
#[derive(Default)]
pub struct Memory {
    /// Tells other processes that the shared store is unreachable.
    silence: Mutex<Option<OwnLock>>,
    /// Since when the store answers while the cache's watch fails.
    unwatched: Mutex<Option<Instant>>,
    /// The engines that listen and do not answer, by their real paths.
    silent_engines: Mutex<BTreeSet<PathBuf>>,
    /// Since when the containers of these attachments are gone.
    gone: Mutex<BTreeMap<Id, Instant>>,
    boot: boot::Memory,
    docker: docker::State,
    leases: leases::Memory,
    pub services: services::Memory,
    presence: presence::Presence,
}

impl Runner<Key> for Arc<Work> {
    type Subject = Subject;

    async fn run(&self, key: Key) -> (Subject, Outcome) {
        let (done, result) = oneshot::channel();
        let (work, unknown) = (Self::clone(self), subject(&key));
        let thread = std::thread::Builder::new().spawn(move || drop(done.send(work.on(&key))));
        let why = thread.map_or_else(|error| error.to_string(), |_| "it has crashed".into());
        result.await.unwrap_or((unknown, Outcome::Failed(why)))
    }

    fn notice(&self, key: Key, subject: Subject, notice: Notice) {
        self.reporter.notice(key, &subject, notice);
    }
}

fn subject(key: &Key) -> Subject {
    match key {
        Key::All | Key::Kind(_) | Key::Store | Key::Presence => Subject::new("store", "store"),
        Key::Answer(_) => Subject::new("store", "answer to another host"),
        Key::Reboot => Subject::new("store", "backends of the last boot"),
        Key::Discovery => Subject::new("store", "discovery"),
        Key::Connections => Subject::new("router", "open connections"),
        Key::StaleFlows => Subject::new("router", "stale connections"),
        Key::Settings => Subject::new("settings", "settings"),
        Key::Object(id) | Key::Leases(id) => {
            Subject::new(id.kind.word(), String::from_utf8_lossy(&id.key))
        }
        Key::Engine(socket)
        | Key::Connected(socket)
        | Key::Services(socket)
        | Key::Askers(socket)
        | Key::Labels(socket, _) => Subject::new("engine", format!("engine {}", socket.display())),
        Key::RouterPort(tenant, ..) => Subject::new("router", format!("router of {tenant}")),
        Key::Idle(tenant) => Subject::new("router", format!("idle router of {tenant}")),
        Key::Cleanup(cleanup) => Subject::new("engine", cleanup.to_string()),
        Key::HookedProjects => Subject::new("compose", "the hooks of Compose projects"),
        Key::Hooks(project) => Subject::new("compose", format!("the hooks of project {project}")),
        Key::DeclaredNetworks => Subject::new("engine", "Docker's networks with a tenant"),
        Key::Lists(owner) => Subject::new("router", format!("access lists of {}", owner.target)),
        Key::UnusedNetworks => Subject::new("store", "unused networks"),
        Key::Ports | Key::UnusedPorts => Subject::new("store", "ports on every host"),
        Key::KeptNetworks => Subject::new("engine", "Docker's networks"),
        Key::KeptNetwork(name) => Subject::new("engine", format!("network {name}")),
        Key::Endpoints(_, id) | Key::Removed(_, id) => {
            Subject::new("engine", format!("container {id:.12}"))
        }
    }
}

fn real(socket: &Path) -> PathBuf {
    socket.canonicalize().unwrap_or_else(|_| socket.into())
}

impl Work {
    pub fn on(&self, key: &Key) -> (Subject, Outcome) {
        let mut subject = subject(key);
        let outcome = match key {
            Key::All => Ok(self.full_pass()),
            Key::Kind(kind) => self.list(*kind),
            Key::Object(id) => object::reconcile(self, id, &mut subject),
            Key::Lists(owner) => Ok(object::compare_lists(self, owner)),
            Key::RouterPort(of, netns, link) => Ok(object::compare_port(self, of, *netns, *link)),
            Key::Settings => settings::follow(self),
            Key::Leases(id) => leases::assign(self, id, &mut subject),
            Key::Store => self.catch_up(ELECTION_TIMEOUT),
            Key::Engine(socket) => docker::engine(self, socket),
            Key::Connected(socket) => docker::connected(self, socket),
            Key::Endpoints(socket, id) => docker::endpoints(self, socket, id),
            Key::Labels(socket, id) => Ok(docker::labels(self, socket, id.as_deref())),
            Key::Removed(socket, id) => docker::removed(self, socket, id),
            Key::Cleanup(cleanup) => docker::clean_up(self, cleanup),
            Key::HookedProjects => hooks::queue_projects(self),
            Key::Hooks(project) => hooks::sync_project(self, project),
            Key::Idle(tenant) => object::remove_idle(self, tenant),
            Key::DeclaredNetworks => docker::declared_networks(self),
            Key::UnusedNetworks => docker::unused_networks(self),
            Key::Ports => ports::follow(self),
            Key::UnusedPorts => ports::remove_unused(self),
            Key::KeptNetworks => docker::kept_networks(self),
            Key::KeptNetwork(name) => docker::kept_network(self, name),
            Key::Services(socket) => services::list(self, socket),
            Key::Askers(socket) => discovery::find_askers(self, socket),
            Key::Discovery => discovery::refresh(self),
            Key::Reboot => reboot::correct(self),
            Key::Connections => object::judge_again(self),
            Key::StaleFlows => self.delete_stale_flows(),
            Key::Presence => self.renew_presence(),
            Key::Answer(about) => Ok(self.answer(*about)),
        };
        let outcome = outcome.inspect_err(|error| subject.hint = error.hints().join("; "));
        let outcome = outcome.unwrap_or_else(|error| match error.kind() {
            netpipe_base::Kind::Interrupted(_) => Outcome::Done,
            netpipe_base::Kind::Unreachable if self.is_starting(key) => Outcome::Again(AGAIN),
            _ => Outcome::Failed(error.to_string()),
        });
        (subject, outcome)
    }

    /// Docker answers only after it has started its containers, and a fabric's store starts with its managers' agents.
    fn is_starting(&self, key: &Key) -> bool {
        let is_early = self.started.elapsed() < Duration::from_secs(15);
        *key == Key::Store && is_early && self.settings.membership.is_some()
            || matches!(key, Key::Engine(_)) && docker::delay(self).is_some()
    }

    fn full_pass(&self) -> Outcome {
        let state_dir = &self.settings.state_dir;
        // The cache may follow a member that takes the store over without a gap, and so without a word.
        let member = own_member::socket(state_dir);
        let members = member.with_extension("members");
        let files = [pause::file(state_dir), member, members];
        self.subscribe(Key::All, files.map(Topic::File).into());
        let note = Topic::File(devices::note_file(state_dir));
        self.subscribe(Key::Kind(Kind::Devices), vec![note]);
        self.subscribe(Key::Kind(Kind::Rules), vec![Topic::Firewall]);
        locked(&self.memory.services.candidates).clear();
        let kinds = Kind::ALL.map(Key::Kind);
        let engines = self.engines.iter();
        let of_engine = [
            |it: PathBuf| Key::Engine(real(&it)),
            Key::Services,
            Key::Askers,
        ];
        let engines = engines.flat_map(|one| of_engine.map(|key| key(one.clone())));
        let keys = [Key::Settings, Key::Store, Key::Presence, Key::KeptNetworks]
            .into_iter()
            .chain([Key::DeclaredNetworks, Key::UnusedNetworks, Key::Reboot])
            .chain([Key::Discovery, Key::HookedProjects, Key::StaleFlows])
            .chain(kinds);
        for key in keys.chain(engines) {
            self.inbox.add(key, Duration::ZERO);
        }
        for socket in self.engines.iter().filter(|it| !awake::is_asleep(it)) {
            crate::name_claims::claim_stopped_services(state_dir, socket);
        }
        self.inbox.add(Key::Ports, Duration::ZERO);
        self.inbox.add(Key::UnusedPorts, GRACE);
        Outcome::Again(FULL_PASS)
    }

    /// The kernel closes the note of a killed command, which is an event in its directory.
    fn delete_stale_flows(&self) -> Result<Outcome> {
        let directory = flow_notes::create_directory(&self.settings.state_dir)?;
        self.subscribe(Key::StaleFlows, vec![Topic::Directory(directory)]);
        flow_notes::finish_abandoned(&self.open(Purpose::Report, None)?)?;
        Ok(Outcome::Done)
    }

    /// A failure is not retried: the host that asked has stopped waiting by then, and says so.
    fn answer(&self, about: question::Subject) -> Outcome {
        let answer = |ctx: &Context| match about {
            question::Subject::Denied => access::answer(ctx),
            question::Subject::Health => health::answer(ctx),
            question::Subject::Services | question::Subject::Close => {
                connections::answer(ctx, about)
            }
        };
        let ctx = self.open(Purpose::Report, None);
        if let Err(error) = ctx.and_then(|ctx| answer(&ctx)) {
            tracing::warn!("cannot answer another host: {error}");
        }
        Outcome::Done
    }

    /// Adds the objects of a kind, and those whose records have gone: they have problems to clear.
    fn list(&self, kind: Kind) -> Result<Outcome> {
        let objects = match self.reader(None).and_then(|ctx| kind.objects(&ctx)) {
            Ok(objects) => objects.into_iter(),
            // The store is one problem, and its return starts a full pass.
            Err(error) if error.kind() == netpipe_base::Kind::Unreachable => {
                self.cache.set_silent(true);
                self.inbox.add(Key::Store, Duration::ZERO);
                return Ok(Outcome::Done);
            }
            Err(error) => return Err(error),
        };
        let keys = objects.map(|object| object.key());
        let keys = keys.map(|key| Key::Object(Id { kind, key }));
        for key in keys.chain(self.inbox.known(kind)) {
            match kind {
                Kind::Attachment | Kind::Records => self.inbox.add_in_background(key),
                _ => self.inbox.add(key, Duration::ZERO),
            }
        }
        Ok(Outcome::Done)
    }

    fn subscribe(&self, key: Key, topics: Vec<Topic>) -> bool {
        let watched = topics.into_iter().filter_map(|topic| match topic {
            Topic::File(path) => self.watches.add_file(&path),
            Topic::Directory(path) => self.watches.add_directory(&path),
            Topic::Switch(database) => {
                self.switches.add(database.clone(), &self.inbox);
                Some(Topic::Switch(database))
            }
            topic => Some(topic),
        });
        self.inbox.subscribe(key, watched.collect())
    }

    /// A context that may write. While a shared store is unreachable, it works on the local copy.
    pub(super) fn context(&self, engine: Option<&Path>) -> Result<Context> {
        let ctx = self.open(Purpose::RESTORE, engine)?;
        if self.cache.is_away() && !ctx.records.expects_store() {
            return self.open(Purpose::restore_within(Duration::ZERO), engine);
        }
        Ok(ctx)
    }

    /// A context for a first look: it reads from memory, and may lag behind the store.
    pub(super) fn reader(&self, engine: Option<&Path>) -> Result<Context> {
        if self.cache.is_current() && !self.cache.is_away() {
            return self.open(Purpose::Report, engine);
        }
        self.context(engine)
    }

    fn open(&self, purpose: Purpose, engine: Option<&Path>) -> Result<Context> {
        let mut settings = self.settings.clone();
        if let Some(socket) = engine {
            settings.engine = Some(format!("unix://{}", socket.display()));
        }
        settings.context(purpose, self.interrupt.clone())
    }

    /// Ends the work of a context that may have changed records, and passes its result on.
    pub(super) fn finish<T>(&self, ctx: &Context, result: Result<T>) -> Result<T> {
        ctx.records.refresh_copy(&result);
        ctx.warnings().iter().for_each(|it| self.reporter.warn(it));
        if ctx.records.is_offline() {
            self.note_silence(ctx);
        }
        result
    }

    /// Whether an engine may be asked. Work for one that may not waits for the full pass that follows
    /// its return.
    fn answers(&self, socket: &Path) -> bool {
        let is_silent = locked(&self.memory.silent_engines).contains(&real(socket));
        if is_silent {
            // Its event stream outlasts a hang, so only a question tells that it is back.
            self.inbox.add(Key::Engine(real(socket)), Duration::ZERO);
        }
        !is_silent && awake::answers(socket)
    }

    /// The rest of the longest pause of the host, or of a thing with one of these names.
    fn paused(&self, names: &[String]) -> Result<Option<Outcome>> {
        let all = pause::list(&self.settings.state_dir)?.into_iter();
        let own = all.filter(|one| one.name.as_ref().is_none_or(|name| names.contains(name)));
        let left = own.map(|one| one.until.saturating_sub(now())).max();
        Ok(left.map(|seconds| Outcome::Again(Duration::from_secs(seconds))))
    }
}
