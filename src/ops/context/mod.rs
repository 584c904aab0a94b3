//! The context of every operation: settings, store, locks and names.

pub mod agent;
pub mod links;
pub mod locks;
pub mod messages;
mod options;
pub mod origin;
pub mod pause;
pub mod probes;
mod recorded;
mod settings;
pub mod settings_file;
pub mod typed;
pub mod undo;

pub use options::{EMBEDDED, HostOptions};
pub use settings::Settings;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::Remote;
use super::records::{dry_run::Unchanged, loss, membership::Membership, store};
use crate::error::{Context as _, Error, Kind, Result};
use crate::exec::pretend;
use crate::registry::Registry;
use crate::registry::cache::RecordCache;
use crate::registry::record::AttachmentRecord;
use crate::registry::segment::Names;
use crate::resolve::{Container, Engine, Place, Starting, Wait, ovs};
use crate::router::Overlay;
use crate::spec::{OvsdbRemote, StoreId, Target, TopologyName};
use crate::sys::netlink::NetlinkSocket;
use crate::sys::ovsdb::Client;
use crate::sys::signal::Interrupt;
use crate::sys::{boot, elsewhere, host_note, netns, store_id};
use locks::Held;
use netpipe_store::Kv;
use netpipe_store::local::{FILE_NAME, LOCK_WAIT, LocalKv, make_directory};
use origin::Called;
use probes::Probes;

/// Shows a warning.
pub type Warn<'a> = &'a dyn Fn(&str);

/// This host's identity and state directory, and the resources that one operation has opened.
pub struct Context {
    pub state_dir: PathBuf,
    pub host: String,
    /// The cookie of netpipe's own network namespace, which counts as the host's.
    pub host_cookie: u64,
    pub engine: Option<String>,
    /// In a hook, the container that is starting. The engine keeps it locked and cannot be asked
    /// about it.
    pub starting: Option<Rc<Starting>>,
    /// Set while an engine has netpipe connect a container to one of its networks.
    pub called: Option<Called>,
    pub ovs_db: Option<OvsdbRemote>,
    /// The shared store, if one is configured. It replaces the embedded one.
    pub remote: Option<Remote>,
    /// The fabric that this host is in.
    pub membership: Option<Arc<Membership>>,
    /// Whether the embedded store was asked for by name.
    pub is_embedded: bool,
    /// The process's cache of the records: see [`Settings::start_cache`].
    pub cache: Option<RecordCache>,
    /// Whether the work only restores records, and so may use the local copy while a shared store
    /// is unreachable.
    pub works_alone: bool,
    /// How long such work waits for the store; none: by what the agent knows. With zero it goes to the
    /// copy at once.
    pub patience: Option<Duration>,
    /// The signals that cancel and roll back the operation.
    pub interrupt: Interrupt,
    /// Whether the host name was not given explicitly, and is saved with the embedded store.
    pub notes_host: bool,
    /// Finds the attach command as it was typed, for a hint.
    pub typed: Cell<Option<typed::Find>>,
    pub(super) reads_only: bool,
    warnings: RefCell<Vec<String>>,
    boot_id: OnceCell<String>,
    pub(super) kv: OnceCell<Box<dyn Kv>>,
    /// The unreachable shared store's members, while the copy stands in for it.
    pub(super) silent: OnceCell<String>,
    pub(super) touched: store::Touched,
    pub(super) told: Arc<loss::Told>,
    store_id: OnceCell<StoreId>,
    topology: OnceCell<TopologyName>,
    namespaces: OnceCell<HashMap<u64, PathBuf>>,
    pub(super) held: Held,
    pub(super) probes: Probes,
    /// The engines' last answers, for use under a lock, by the engine's address and the requested
    /// name or id; none if there is no such container.
    pub(super) engine_answers: RefCell<HashMap<(String, String), Option<Container>>>,
    /// A cache of the links' alternative names.
    pub(crate) names: Names,
}

impl Context {
    /// Creates a context without opening anything.
    pub fn new(
        state_dir: PathBuf,
        host: Option<String>,
        engine: Option<String>,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let host = host.map_or_else(boot::host, Ok)?;
        let host_cookie = match interrupt.stream() {
            Some(socket) => netns::cookie_of(socket),
            None => netns::cookie_here(),
        };
        Ok(Self {
            state_dir,
            host,
            host_cookie,
            engine,
            starting: None,
            called: None,
            ovs_db: None,
            remote: None,
            membership: None,
            is_embedded: false,
            cache: None,
            works_alone: false,
            patience: None,
            interrupt,
            notes_host: false,
            typed: Cell::default(),
            reads_only: false,
            warnings: RefCell::default(),
            boot_id: OnceCell::new(),
            kv: OnceCell::new(),
            silent: OnceCell::new(),
            touched: store::Touched::default(),
            told: Default::default(),
            store_id: OnceCell::new(),
            topology: OnceCell::new(),
            namespaces: OnceCell::new(),
            held: Held::default(),
            probes: Probes::default(),
            engine_answers: RefCell::default(),
            names: Names::default(),
        })
    }

    /// Makes the context read-only, so that it creates no store. With a cache it reads from memory,
    /// so it may lag behind and works while the store is unreachable.
    #[must_use]
    pub fn reading(mut self) -> Self {
        self.reads_only = true;
        self
    }

    /// Records everything created from now on as this topology's.
    pub fn work_for(&self, topology: TopologyName) {
        let _ = self.topology.set(topology);
    }

    /// The topology being applied; none for single commands.
    pub fn topology(&self) -> Option<&TopologyName> {
        self.topology.get()
    }

    /// A copy for work that must finish, which no signal interrupts.
    pub fn uninterruptible(&self) -> Result<Self> {
        self.anew(Interrupt::default())
    }

    /// A copy with the same settings and nothing opened.
    pub fn anew(&self, interrupt: Interrupt) -> Result<Self> {
        let (host, engine) = (Some(self.host.clone()), self.engine.clone());
        let mut new = Self::new(self.state_dir.clone(), host, engine, interrupt)?;
        new.host_cookie = self.host_cookie;
        new.starting.clone_from(&self.starting);
        new.ovs_db.clone_from(&self.ovs_db);
        new.remote.clone_from(&self.remote);
        new.membership.clone_from(&self.membership);
        new.is_embedded = self.is_embedded;
        new.cache.clone_from(&self.cache);
        new.works_alone = self.works_alone;
        new.patience = self.patience;
        new.topology.clone_from(&self.topology);
        new.reads_only = self.reads_only;
        Ok(new)
    }

    /// Adds a warning for the user.
    pub fn warn(&self, text: String) {
        self.warnings.borrow_mut().push(text);
    }

    /// Adds a warning that several parts of one command may come to.
    pub fn warn_once(&self, text: String) {
        if !self.warnings.borrow().contains(&text) {
            self.warn(text);
        }
    }

    /// Takes the warnings collected since the last call.
    pub fn warnings(&self) -> Vec<String> {
        [self.told.warnings(), self.warnings.take()].concat()
    }

    /// Does the last work of the process, and passes on the warnings. Nothing is written when the store
    /// closes, so freeing its memory would only take time.
    pub fn finish<T>(self, warn: Warn<'_>, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let outcome = work(&self);
        self.keep_copy(&outcome);
        self.warnings().iter().for_each(|warning| warn(warning));
        std::mem::forget(self);
        outcome
    }

    /// Runs `work` unless a signal has arrived.
    pub fn unless_stopped<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.interrupt.check()?;
        work()
    }

    /// The files of this machine's other network namespaces, by cookie. The scan is slow, so it is
    /// cached from the first call.
    pub fn namespaces(&self) -> &HashMap<u64, PathBuf> {
        self.namespaces.get_or_init(elsewhere::by_cookie)
    }

    pub fn boot_id(&self) -> Result<&str> {
        if let Some(known) = self.boot_id.get() {
            return Ok(known);
        }
        let id = boot::id()?;
        Ok(self.boot_id.get_or_init(|| id))
    }

    /// The store, opened on first use.
    pub fn kv(&self) -> Result<&dyn Kv> {
        if self.kv.get().is_none() {
            let _ = self.kv.set(self.open()?);
        }
        match self.kv.get() {
            Some(kv) => Ok(&**kv),
            None => Err(Error::failed("the store did not open")),
        }
    }

    fn open(&self) -> Result<Box<dyn Kv>> {
        let kv = self.open_store()?;
        Ok(match pretend::is_on() {
            true => Box::new(Unchanged(kv)),
            false => kv,
        })
    }

    fn open_store(&self) -> Result<Box<dyn Kv>> {
        if let Some(cache) = self.cache.as_ref().filter(|_| self.reads_only) {
            return self.open_cached(cache);
        }
        if let Some(remote) = &self.remote {
            return self.open_shared(remote);
        }
        self.refuse_second_registry()?;
        if self.reads_only {
            return self.entered(Box::new(LocalKv::open_read_only(&self.state_dir)), false);
        }
        let kv = LocalKv::open(&self.state_dir)?;
        self.note_host();
        self.entered(Box::new(kv), true)
    }

    /// Saves the host's name in the embedded store's directory. Without it the name can be inferred
    /// only while there are records.
    fn note_host(&self) {
        if self.notes_host
            && let Err(error) = host_note::write(&self.state_dir, &self.host)
        {
            tracing::info!(%error, "the host's name cannot be saved");
        }
    }

    /// This host's end of its fabric.
    pub fn overlay(&self) -> Option<Overlay> {
        self.membership.as_deref().map(Membership::overlay)
    }

    /// Whether the store is shared.
    pub fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// The store's id, which its links' marks contain. A read-only command creates none, and uses a
    /// random one if it is missing.
    pub fn store_id(&self) -> Result<StoreId> {
        if let Some(known) = self.store_id.get() {
            return Ok(*known);
        }
        let dir = &self.state_dir;
        let found = match store_id::read(dir) {
            Ok(None) if self.reads_only => Ok(self.remembered_id()),
            Ok(None) => {
                make_directory(dir)?;
                let id = self.remembered_id().unwrap_or_else(StoreId::random);
                store_id::make(dir, id).map(Some)
            }
            found => found,
        };
        let id = match found {
            Err(_) if self.reads_only => StoreId::random(),
            found => found
                .or_failed(|| format!("cannot read `{}`", dir.join(store_id::NAME).display()))
                .map_err(|error| error.hint("remove it if it is not netpipe's symbolic link"))?
                .unwrap_or_else(StoreId::random),
        };
        Ok(*self.store_id.get_or_init(|| id))
    }

    pub fn ovs(&self) -> ovs::Access<'_> {
        ovs::Access {
            given: self.ovs_db.as_ref(),
            interrupt: &self.interrupt,
        }
    }

    /// The address of this host's Open vSwitch database, whether it exists or not.
    pub fn ovs_db(&self) -> OvsdbRemote {
        ovs::find(self.ovs_db.as_ref())
    }

    /// Whether this host shows any sign of Open vSwitch.
    pub fn has_switch(&self) -> bool {
        ovs::is_there(self.ovs_db.as_ref())
    }

    pub fn switch(&self) -> Result<Client> {
        Client::connect(&self.ovs_db(), &self.interrupt)
    }

    pub fn registry(&self) -> Result<Registry<'_>> {
        let registry = Registry::new(self.kv()?, &self.host).knowing(&self.names);
        let reads_far = self.is_remote() && self.cache.is_none() && self.silent.get().is_none();
        Ok(match reads_far {
            true => registry.with_copy(self),
            false => registry,
        })
    }

    /// The record's engine if it is listening, and otherwise this command's.
    pub(super) fn engine_of(&self, record: &AttachmentRecord) -> Result<Engine> {
        let own = self.engine();
        let is_own = |made: &&str| own.as_ref().is_ok_and(|own| own.address() == **made);
        // A hook can only read its own engine's files, which either describe the container or prove
        // nothing.
        let made = record.engine.as_deref();
        let made = made.filter(|made| self.starting.is_none() && !is_own(made));
        match made.map(|made| Engine::connect(Some(made))) {
            Some(Ok(made)) if made.listens(&self.interrupt) => Ok(made),
            _ => own,
        }
    }

    pub fn engine(&self) -> Result<Engine> {
        let url = self.engine.as_deref();
        match &self.starting {
            Some(starting) => Engine::of(starting, url),
            None => Engine::connect(url),
        }
    }

    pub fn place(&self, target: &Target, patience: Option<std::time::Duration>) -> Result<Place> {
        let wait = Wait {
            patience,
            interrupt: self.interrupt.clone(),
        };
        let called = self.called.as_ref();
        if let Some(called) = called.filter(|called| called.target == *target) {
            return match &called.sandbox {
                Some(sandbox) => Place::in_sandbox(target, sandbox, &wait),
                None => Place::outside(target),
            };
        }
        let found = Place::find(target, &|| self.engine(), &wait, &|| self.read_ahead());
        match found {
            Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Unreachable) => {
                let sandbox = self.sandbox_of(target).ok_or(error)?;
                Place::in_sandbox(target, &sandbox, &wait)
            }
            found => found,
        }
    }

    /// The recorded namespace of a container that no engine here knows.
    fn sandbox_of(&self, target: &Target) -> Option<Target> {
        let has_store = self.is_remote() || self.state_dir.join(FILE_NAME).exists();
        if !has_store || !matches!(target, Target::Container(_)) {
            return None;
        }
        let records = self.registry().and_then(|all| all.of_target(target));
        records.ok()?.into_iter().find_map(|record| record.sandbox)
    }

    /// Opens an existing store while the engine is being asked, which takes about as long. Errors
    /// are reported on use.
    fn read_ahead(&self) {
        let there = self.is_remote() || self.state_dir.join(FILE_NAME).exists();
        if self.reads_only || self.kv.get().is_some() || !there {
            return;
        }
        if !self.is_remote()
            && self.refuse_second_registry().is_ok()
            && let Ok(kv) = LocalKv::open(&self.state_dir)
        {
            // Do not wait for the store's lock here; the first real use does.
            let kv = kv.lock_wait(Duration::ZERO);
            self.note_host();
            if kv.get(b"/").is_ok()
                && let Ok(kv) = self.entered(Box::new(kv.lock_wait(LOCK_WAIT)), true)
            {
                let _ = self.kv.set(kv);
            }
        }
        let _ = (self.store_id(), self.boot_id());
    }

    pub fn host_netlink(&self) -> Result<NetlinkSocket> {
        NetlinkSocket::open().or_failed(|| "cannot open netlink".into())
    }
}
