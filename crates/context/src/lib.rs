//! The context of one request: the host's settings, records, targets, locks, signals and warnings.
//! This crate must not know about any operation, such as attaching a container.
//!
//! Start reading at `Context`, which `ResolvedHostOptions::build_context` creates.
//!
//! Each entry point builds one `Context` and passes it to every operation as `ctx`. `records` is
//! its handle on the store, opened for a purpose (a `StoreAccessMode`), and the *registry* is the
//! typed view of the records.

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
pub mod port_sample;
pub mod records;
mod settings;
pub mod settings_file;
pub mod setup_state;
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
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use address_probes::AddressProbeTracker;
use locks::HeldTargetLocks;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_containers::Container;
use netpipe_lookup::ovs;
use netpipe_plan::mtu::MtuLimits;
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::Registry;
use netpipe_spec::{IfName, OvsdbRemote, StoreId};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;
use netpipe_sys::ovsdb::OvsdbClient;
use netpipe_sys::signal::Interrupt;
use records::membership::FabricMembership;
use records::{RecordStore, STORE_RESTART_TIMEOUT};

pub type WarningPrinter<'a> = &'a dyn Fn(&str);

/// The container engines' most recent answers, for use while a lock is held. The key is the
/// engine's address and the requested name or ID. The value is `None` if the container does not
/// exist.
type ContainerLookupCache = HashMap<(String, String), Option<Container>>;

/// The host's settings, store and locks, as used by one request.
///
/// A context can be derived from another in several ways, which differ in what the two share:
///
/// - `clone` shares the open records, the locks and the warnings.
/// - `clone_with_request_origin` shares the same, but attributes the request to another origin.
/// - `clone_ignoring_signals` shares the same, but no signal interrupts it.
/// - `with_record_store` shares no state, and uses the store that the caller has opened.
/// - `with_new_store_connection` shares no state, and opens the same store again.
/// - `to_uninterruptible` does that too, and also ignores signals.
#[derive(Clone)]
pub struct Context {
    pub state_dir: PathBuf,
    /// The name under which the store records this host.
    pub host: String,
    /// The cookie (the kernel's unique number) of netpipe's own network namespace, which is treated
    /// as the host's namespace. It is 0 on a kernel without cookies.
    pub host_cookie: u64,
    /// The configured address of the container engine. `None` to detect it.
    pub engine: Option<String>,
    /// The configured Open vSwitch database. `None` for the default.
    pub ovs_db: Option<OvsdbRemote>,
    pub membership: Option<Arc<FabricMembership>>,
    /// The settings from which this context was built. Another thread can build its own context
    /// from them.
    pub settings: Arc<ResolvedHostOptions>,
    /// Who made the request, such as a file of `netpipe apply` (a topology) or a container engine.
    pub origin: RequestOrigin,
    pub records: Rc<RecordStore>,
    /// The signals that cancel and roll back the operation.
    pub interrupt: Interrupt,
    warnings: Rc<RefCell<Vec<String>>>,
    target_locks: Rc<HeldTargetLocks>,
    services: Rc<targets::compose_services::ContainerNamesByService>,
    first_netns_scan: Rc<OnceCell<Instant>>,
    pub probes: Rc<AddressProbeTracker>,
    /// The MTU limits of the bridges in which this command has recreated links, by interface index
    /// and MTU.
    pub bridge_mtu_limits: Rc<RefCell<BTreeMap<(u32, u32), MtuLimits>>>,
    /// The agent shares these among its contexts.
    pub bridge_port_samples: port_sample::BridgePortSamples,
    /// The container engines' most recent answers. An engine must not be asked while a container's
    /// lock is held, so code under that lock uses these.
    pub engine_answers: Rc<RefCell<ContainerLookupCache>>,
    pub bulk_change: Option<Rc<BulkChange>>,
}

/// A change of many tunnels, bridges or networks. Its caller does once what each would repeat,
/// and so updates the tunnels' nftables table and the engines' files after the last.
#[derive(Debug, Default)]
pub struct BulkChange {
    /// The links that can all be deleted without cutting the host off.
    pub dispensable_links: Vec<IfName>,
    /// In a dry run, the tunnels that still exist, but would have been deleted by now.
    pub pruned_tunnels: Vec<IfName>,
}

impl Context {
    pub fn pruned_tunnels(&self) -> &[IfName] {
        self.bulk_change.as_ref().map_or(&[], |bulk| &bulk.pruned_tunnels)
    }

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
            target_locks: Rc::default(),
            services: Rc::default(),
            first_netns_scan: Rc::default(),
            probes: Rc::default(),
            bridge_mtu_limits: Rc::default(),
            bridge_port_samples: port_sample::BridgePortSamples::get_shared_port_samples_or_new(),
            engine_answers: Rc::default(),
            bulk_change: None,
        }
    }

    #[must_use]
    pub fn clone_with_request_origin(&self, origin: RequestOrigin) -> Self {
        Self { origin, ..self.clone() }
    }

    /// Returns a context for finishing what has begun, which shares this context's records, locks
    /// and warnings.
    #[must_use]
    pub fn clone_ignoring_signals(&self) -> Self {
        Self { interrupt: Interrupt::default(), ..self.clone() }
    }

    /// Returns a context with the same settings that shares no state with this context, not even
    /// locks. The new context keeps the request's origin, because rolling back a network driver's
    /// call needs the origin to find its link.
    #[must_use]
    pub fn with_record_store(&self, records: RecordStore, interrupt: Interrupt) -> Self {
        // The four fields that are copied from `self` are public, and may have been changed since
        // the context was built.
        let settings = ResolvedHostOptions {
            state_dir: self.state_dir.clone(),
            engine: self.engine.clone(),
            ovs_db: self.ovs_db.clone(),
            membership: self.membership.clone(),
            ..ResolvedHostOptions::clone(&self.settings)
        };
        Self { origin: self.origin.clone(), ..Self::new(&settings, records, interrupt) }
    }

    /// Returns an independent context, like [`Context::with_record_store`], with a new connection
    /// to the same store.
    #[must_use]
    pub fn with_new_store_connection(&self, interrupt: Interrupt) -> Self {
        let records = RecordStore::open(self.records.config().clone(), self.records.purpose());
        self.with_record_store(records, interrupt)
    }

    /// Returns an independent context that no signal interrupts, for work that must finish.
    #[must_use]
    pub fn to_uninterruptible(&self) -> Self {
        self.with_new_store_connection(Interrupt::default())
    }

    pub fn warn(&self, text: String) {
        self.warnings.borrow_mut().push(text);
    }

    pub fn warn_once(&self, text: String) {
        if !self.warnings.borrow().contains(&text) {
            self.warn(text);
        }
    }

    pub fn take_warnings(&self) -> Vec<String> {
        [self.records.take_warnings(), self.warnings.take()].concat()
    }

    /// Ends the process's last request: updates the local copy, prints the collected warnings, and
    /// passes `outcome` on. The context is leaked: closing the store writes nothing, so freeing it
    /// would only take time.
    pub fn refresh_local_copy_and_print_warnings<T>(
        self,
        warn: WarningPrinter<'_>,
        outcome: Result<T>,
    ) -> Result<T> {
        self.records.refresh_local_copy(&outcome);

        for warning in self.take_warnings() {
            warn(&warning);
        }
        std::mem::forget(self);
        outcome
    }

    /// Runs `work`, and retries it after a short store outage. This is for work that a container
    /// engine would not request again.
    ///
    /// Retries only in the `RESTORE` access mode, at most twice, each time after waiting for the
    /// store to return.
    pub fn retry_after_store_outage<T>(
        &self,
        mut work: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        const MAX_RETRIES: usize = 2;

        let mut outcome = work(self);
        if self.records.purpose() != StoreAccessMode::RESTORE {
            return outcome;
        }

        let mut attempt_ctx = self.clone();
        for _ in 0..MAX_RETRIES {
            if !attempt_ctx.may_have_failed_from_outage(&outcome) {
                break;
            }
            let is_store_back = self.records.wait_for_store(STORE_RESTART_TIMEOUT, &self.interrupt);
            if !is_store_back {
                break;
            }

            // Retry on a new connection, because the previous one may have fallen back to the local
            // copy. Give the store, which has just returned, time to elect a leader.
            let access_mode =
                StoreAccessMode::restore_access_mode_with_timeout(records::ELECTION_TIMEOUT);
            attempt_ctx.records =
                Rc::new(RecordStore::open(self.records.config().clone(), access_mode));
            outcome = work(&attempt_ctx);
            attempt_ctx.records.refresh_local_copy(&outcome);
        }
        outcome
    }

    /// Returns whether `outcome`, which work in this context returned, is an error that an
    /// unreachable store may have caused.
    fn may_have_failed_from_outage<T>(&self, outcome: &Result<T>) -> bool {
        let Err(error) = outcome else {
            return false;
        };
        match error.kind() {
            ErrorKind::Unreachable => true,
            // A conflict in the local copy may be spurious. The copy lacks any change whose reply was
            // lost, and other hosts' latest changes.
            ErrorKind::Conflict => self.records.is_offline(),
            _ => false,
        }
    }

    pub fn run_unless_interrupted<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.interrupt.fail_if_interrupted()?;
        work()
    }

    /// Finds a path to the network namespace with this cookie. The result may be as old as this
    /// context's first such call.
    pub fn find_netns_path_by_cookie(&self, cookie: u64) -> Option<PathBuf> {
        other_netns::find_path_by_cookie(cookie, *self.first_netns_scan.get_or_init(Instant::now))
    }

    /// Returns the registry, whose records may be stale: see [`RecordStore::registry`].
    pub fn registry(&self) -> Result<Registry<'_>> {
        self.records.registry()
    }

    pub fn boot_id(&self) -> Result<&str> {
        self.records.boot_id()
    }

    /// Returns whether a record with this boot ID and host cookie was written in another host
    /// namespace of the current boot, whose links are not visible here. A cookie of zero means
    /// unknown.
    pub fn is_other_host_netns(&self, boot_id: &str, host_cookie: u64) -> Result<bool> {
        let are_both_cookies_known = host_cookie != 0 && self.host_cookie != 0;
        Ok(boot_id == self.boot_id()? && are_both_cookies_known && host_cookie != self.host_cookie)
    }

    /// Returns the store's ID, which netpipe writes into the aliases of links such as those of
    /// attachments and tunnels.
    pub fn store_id(&self) -> Result<StoreId> {
        self.records.store_id()
    }

    /// Fails on a kernel without namespace cookies. Without them, netpipe could not tell a
    /// container's namespace from a later one at the same path, and every link would look lost.
    pub fn require_supported_kernel(&self) -> Result<()> {
        if self.host_cookie == 0 {
            return Err(Error::failed("the kernel is too old: it does not have SO_NETNS_COOKIE")
                .with_hint("use Linux 5.14 or later"));
        }
        Ok(())
    }

    pub fn local_fabric_overlay_config(&self) -> Option<LocalOverlayConfig> {
        self.membership.as_deref().map(FabricMembership::overlay_config)
    }

    /// Returns what is needed to connect to Open vSwitch's database later, without connecting.
    pub fn ovs_connect_options(&self) -> ovs::OvsdbConnectOptions<'_> {
        ovs::OvsdbConnectOptions {
            configured_address: self.ovs_db.as_ref(),
            interrupt: &self.interrupt,
        }
    }

    /// Returns the address of this host's Open vSwitch database, whether or not it exists.
    pub fn ovsdb_address(&self) -> OvsdbRemote {
        ovs::resolve_db_address(self.ovs_db.as_ref())
    }

    pub fn has_ovs(&self) -> bool {
        ovs::is_db_given_or_present(self.ovs_db.as_ref())
    }

    pub fn connect_ovsdb(&self) -> Result<OvsdbClient> {
        OvsdbClient::connect(&self.ovsdb_address(), &self.interrupt)
    }

    pub fn open_host_netlink(&self) -> Result<NetlinkSocket> {
        NetlinkSocket::open().or_fail_with(|| "cannot open a netlink socket".into())
    }
}
