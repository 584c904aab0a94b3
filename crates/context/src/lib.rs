//! The context of a request: the host's settings, its records, targets, locks, signals and warnings. It must not know
//! any operation.

pub mod address_probes;
pub mod agent;
pub mod command_line;
pub mod hints;
pub mod links;
pub mod locks;
pub mod messages;
mod options;
pub mod origin;
pub mod pause;
pub mod records;
mod settings;
pub mod settings_file;
pub mod targets;
pub mod tenant_snat_range;
pub mod undo;

pub use command_line::OriginalAttachArgv;
pub use options::{EMBEDDED_STORE_KEYWORD, HostGlobalOptions};
pub use origin::{NetworkDriverCall, RequestOrigin};
pub use records::StoreAccessMode;
pub use records::shared_config::{KV_PASSWORD_ENV_VAR, SharedStoreConfig};
pub use settings::ResolvedHostOptions;

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use address_probes::ProbeResultsAndQueue;
use locks::HeldTargetLocks;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_containers::Container;
use netpipe_lookup::ovs;
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::Registry;
use netpipe_spec::{OvsdbRemote, StoreId};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;
use netpipe_sys::ovsdb::OvsdbClient;
use netpipe_sys::signal::Interrupt;
use records::membership::FabricMembership;
use records::{RecordStore, STORE_RESTART_TIMEOUT};

/// Shows a warning.
pub type WarningPrinter<'a> = &'a dyn Fn(&str);

/// The engines' last answers, for use under a lock, by the engine's address and the requested name or
/// id; none if there is no such container.
type ContainerLookupCache = HashMap<(String, String), Option<Container>>;

/// One request's view of this host. [`ResolvedHostOptions::build_context`] creates it, and nothing changes it later.
/// A clone shares the open records, locks and warnings.
#[derive(Clone)]
pub struct Context {
    pub state_dir: PathBuf,
    pub host: String,
    /// The cookie of netpipe's own network namespace, which counts as the host's.
    pub host_cookie: u64,
    pub engine: Option<String>,
    pub ovs_db: Option<OvsdbRemote>,
    /// The fabric that this host is in.
    pub membership: Option<Arc<FabricMembership>>,
    /// The settings that it was made from, by which another thread can make its own.
    pub settings: Arc<ResolvedHostOptions>,
    pub origin: RequestOrigin,
    pub records: Rc<RecordStore>,
    /// The signals that cancel and roll back the operation.
    pub interrupt: Interrupt,
    warnings: Rc<RefCell<Vec<String>>>,
    held: Rc<HeldTargetLocks>,
    services: Rc<targets::compose_services::ContainerNamesByService>,
    first_scan: Rc<OnceCell<Instant>>,
    pub probes: Rc<ProbeResultsAndQueue>,
    pub engine_answers: Rc<RefCell<ContainerLookupCache>>,
}

impl Context {
    fn new(settings: &ResolvedHostOptions, records: RecordStore, interrupt: Interrupt) -> Self {
        Self {
            state_dir: settings.state_dir.clone(),
            host: records.config().host.clone(),
            host_cookie: records.config().host_cookie,
            engine: settings.engine.clone(),
            ovs_db: settings.ovs_db.clone(),
            membership: settings.membership.clone(),
            settings: Arc::new(settings.clone()),
            origin: RequestOrigin::default(),
            records: Rc::new(records),
            interrupt,
            warnings: Rc::default(),
            held: Rc::default(),
            services: Rc::default(),
            first_scan: Rc::default(),
            probes: Rc::default(),
            engine_answers: Rc::default(),
        }
    }

    /// The context for a request from `origin`. It shares this one's records, locks and warnings.
    #[must_use]
    pub fn for_origin(&self, origin: RequestOrigin) -> Self {
        Self {
            origin,
            ..self.clone()
        }
    }

    /// A context with the same settings that shares nothing with this one, not even its locks. It keeps
    /// the origin, which the rollback of a driver's call needs to find its link.
    #[must_use]
    pub fn with_record_store(&self, records: RecordStore, interrupt: Interrupt) -> Self {
        let settings = ResolvedHostOptions {
            state_dir: self.state_dir.clone(),
            engine: self.engine.clone(),
            ovs_db: self.ovs_db.clone(),
            membership: self.membership.clone(),
            ..ResolvedHostOptions::clone(&self.settings)
        };
        Self {
            origin: self.origin.clone(),
            ..Self::new(&settings, records, interrupt)
        }
    }

    /// A context as from [`Context::with_record_store`], with a new connection to the same store.
    #[must_use]
    pub fn with_new_store_connection(&self, interrupt: Interrupt) -> Self {
        let records = RecordStore::open(self.records.config().clone(), self.records.purpose());
        self.with_record_store(records, interrupt)
    }

    /// A context for work that must finish, which no signal interrupts.
    #[must_use]
    pub fn to_uninterruptible(&self) -> Self {
        self.with_new_store_connection(Interrupt::default())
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
    pub fn take_warnings(&self) -> Vec<String> {
        [self.records.take_warnings(), self.warnings.take()].concat()
    }

    /// Does the last work of the process, and passes on the warnings. Nothing is written when the store
    /// closes, so freeing its memory would only take time.
    pub fn run_final_operation<T>(
        self,
        warn: WarningPrinter<'_>,
        work: impl FnOnce(&Self) -> Result<T>,
    ) -> Result<T> {
        let outcome = work(&self);
        self.records.refresh_local_copy(&outcome);
        self.take_warnings()
            .iter()
            .for_each(|warning| warn(warning));
        std::mem::forget(self);
        outcome
    }

    /// Does work that an engine would not ask for again. If it fails for want of a store that has only just gone
    /// away, it is repeated when the store is back.
    pub fn retry_after_store_outage<T>(
        &self,
        mut work: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let mut outcome = work(self);
        let mut again = self.clone();
        let waits = self.records.purpose() == StoreAccessMode::RESTORE;
        let is_back = || {
            waits
                && self
                    .records
                    .wait_for_store(STORE_RESTART_TIMEOUT, &self.interrupt)
        };
        for _ in 0..2 {
            let kind = outcome.as_ref().err().map(Error::kind);
            // The copy lacks a change whose answer was lost, and other hosts' latest changes.
            let is_stale = kind == Some(ErrorKind::Conflict) && again.records.is_offline();
            if !((is_stale || kind == Some(ErrorKind::Unreachable)) && is_back()) {
                break;
            }
            let purpose = StoreAccessMode::restore_with_timeout(records::ELECTION_TIMEOUT);
            again.records = Rc::new(RecordStore::open(self.records.config().clone(), purpose));
            outcome = work(&again);
            again.records.refresh_local_copy(&outcome);
        }
        outcome
    }

    /// Runs `work` unless a signal has arrived.
    pub fn run_unless_interrupted<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.interrupt.fail_if_interrupted()?;
        work()
    }

    /// A file of the network namespace with this cookie. The answer may be as old as the first call.
    pub fn find_netns_path(&self, cookie: u64) -> Option<PathBuf> {
        other_netns::find_path_by_cookie(cookie, *self.first_scan.get_or_init(Instant::now))
    }

    /// The records, which may be stale: see [`RecordStore::registry`].
    pub fn registry(&self) -> Result<Registry<'_>> {
        self.records.registry()
    }

    pub fn boot_id(&self) -> Result<&str> {
        self.records.boot_id()
    }

    /// Whether a record of this boot and host cookie was made in another host namespace of the current boot, whose
    /// links are not visible here. A cookie of zero is unknown.
    pub fn is_other_host_netns(&self, boot_id: &str, host_cookie: u64) -> Result<bool> {
        let are_known = host_cookie != 0 && self.host_cookie != 0;
        Ok(boot_id == self.boot_id()? && are_known && host_cookie != self.host_cookie)
    }

    pub fn store_id(&self) -> Result<StoreId> {
        self.records.store_id()
    }

    /// Refuses a kernel that cannot tell a namespace from a later one, where every link would look lost.
    pub fn require_supported_kernel(&self) -> Result<()> {
        if self.host_cookie == 0 {
            return Err(
                Error::failed("the kernel is too old: it does not have SO_NETNS_COOKIE")
                    .with_hint("use Linux 5.14 or later"),
            );
        }
        Ok(())
    }

    /// This host's end of its fabric.
    pub fn fabric_overlay(&self) -> Option<LocalOverlayConfig> {
        self.membership
            .as_deref()
            .map(FabricMembership::overlay_config)
    }

    pub fn ovs_connect_options(&self) -> ovs::OvsdbAddressAndInterrupt<'_> {
        ovs::OvsdbAddressAndInterrupt {
            given: self.ovs_db.as_ref(),
            interrupt: &self.interrupt,
        }
    }

    /// The address of this host's Open vSwitch database, whether it exists or not.
    pub fn ovsdb_address(&self) -> OvsdbRemote {
        ovs::resolve_db_address(self.ovs_db.as_ref())
    }

    /// Whether this host shows any sign of Open vSwitch.
    pub fn has_ovs(&self) -> bool {
        ovs::is_db_given_or_present(self.ovs_db.as_ref())
    }

    pub fn connect_ovsdb(&self) -> Result<OvsdbClient> {
        OvsdbClient::connect(&self.ovsdb_address(), &self.interrupt)
    }

    pub fn open_host_netlink(&self) -> Result<NetlinkSocket> {
        NetlinkSocket::open().or_fail_with(|| "cannot open netlink".into())
    }
}
