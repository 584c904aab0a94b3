//! Gives a request access to netpipe's records, wherever they are kept.
//!
//! A request can end up reading one of four things, which `RecordStore::kv` chooses between:
//!
//! - The *embedded store*, a database in the state directory, on a single host.
//! - A *shared store*, which several hosts use instead. It may be unreachable, as at boot.
//! - The *local copy*, the host's saved part of the shared store, during an outage.
//! - The *cache* of a long-running process, an in-memory copy that may lag.
//!
//! What happens during an outage depends on the request's `StoreAccessMode`, so a `Registry` may be
//! stale. Code that must not act on stale records uses `FreshReadRegistry`.

mod dry_run_store;
mod embedded;
mod fabric_files;
pub mod host_query;
pub(crate) mod journal;
mod journal_catch_up;
mod local_copy;
mod loss_detection;
pub(crate) mod managers;
pub mod membership;
mod offline;
mod propagation;
pub mod removed_hosts;
mod replay;
mod republish_networks;
pub mod shared_config;
mod shared_store;
mod store_full;
mod tracked_store;
pub mod wireguard_port;

use std::cell::{Cell, OnceCell};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_exec::dry_run;
use netpipe_registry::cache::{RecordCache, UsedIpsByNetwork};
use netpipe_registry::segment::LinkAltnameCache;
use netpipe_registry::snapshot_store::{SnapshotSource, SnapshotStore};
use netpipe_registry::{Registry, keys, migrate};
use netpipe_spec::{HexBytes32, StoreId};
use netpipe_store::Kv;
use netpipe_store::local::ensure_state_dir;
use netpipe_sys::snapshot::{self, SnapshotGuard};
use netpipe_sys::{boot, store_id};
use shared_config::SharedStoreConfig;

pub use embedded::determine_own_host_name;
pub use loss_detection::{LOSS_RECOVERY_PERIOD_SECS, STORE_BEHIND_WARNING};
pub use shared_store::add_fabric_status_hint;

/// How long work that could fall back to the local copy waits for a shared store: long enough to
/// elect a leader.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long work that delays a boot waits for a shared store. It is short, because the network may
/// not be up yet.
pub const STORE_TIMEOUT_AT_BOOT: Duration = Duration::from_millis(300);

/// How long it may take until a crashed or hung store is running again.
pub const STORE_RESTART_TIMEOUT: Duration = Duration::from_secs(25);

/// How a request accesses the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreAccessMode {
    /// For work that only reads. Creates no store, but opening a shared store still replays this
    /// host's offline changes to it. In a process with a cache, reads may lag behind the store.
    Read,
    /// Like `Read`, but uses the local copy during an outage, so that status reports still work.
    Report,
    /// Restores or removes what this host has recorded. During an outage, uses the local copy,
    /// which rejects new claims.
    Restore {
        /// How long to wait for a shared store. Zero means that the local copy is used at once. `None`
        /// selects a default, which is shorter if the agent knows of the outage.
        timeout: Option<Duration>,
    },
    /// Claims addresses or names. Every read is current, and an outage is an error.
    Claim,
}

impl StoreAccessMode {
    pub const RESTORE: Self = Self::Restore { timeout: None };

    pub const fn restore_access_mode_with_timeout(timeout: Duration) -> Self {
        let timeout = Some(timeout);
        Self::Restore { timeout }
    }

    /// Returns `Read` for a command that only shows something, and `Claim` for one that changes it.
    pub fn from_read_only_flag(is_read_only: bool) -> Self {
        if is_read_only { Self::Read } else { Self::Claim }
    }

    pub fn is_read_only(self) -> bool {
        matches!(self, Self::Read | Self::Report)
    }

    fn allows_fallback_to_local_copy(self) -> bool {
        matches!(self, Self::Report | Self::Restore { .. })
    }

    /// Returns whether the local copy is used without trying the shared store first.
    pub fn skips_shared_store(self) -> bool {
        self == Self::restore_access_mode_with_timeout(Duration::ZERO)
    }
}

/// The location of a host's records.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    pub state_dir: PathBuf,
    pub host: String,
    /// The kernel's unique number for the host's network namespace.
    pub host_cookie: u64,
    /// The shared store, if one is configured. It replaces the embedded one.
    pub remote: Option<SharedStoreConfig>,
    /// The ID of the fabric that the shared store belongs to, if any.
    pub fabric: Option<HexBytes32>,
    /// Whether the embedded store was selected explicitly.
    pub is_embedded: bool,
    /// Whether the host name is saved with the embedded store, which happens if it was not given
    /// explicitly.
    pub saves_host_name: bool,
    /// The in-memory copy of the records, if this process keeps one.
    pub cache: Option<RecordCache>,
}

/// A registry whose reads come from the store itself, and so include what other hosts have written.
pub struct FreshReadRegistry<'a>(Registry<'a>);

impl<'a> Deref for FreshReadRegistry<'a> {
    type Target = Registry<'a>;

    fn deref(&self) -> &Registry<'a> {
        &self.0
    }
}

pub struct RecordStore {
    config: StoreConfig,
    access_mode: StoreAccessMode,
    /// The store that this request reads and writes, opened on first use.
    kv: OnceCell<Box<dyn Kv>>,
    /// The shared store's member URLs, set once the store is found unreachable.
    unreachable_members: OnceCell<String>,
    /// Whether the shared store was found to be full.
    is_full: Cell<bool>,
    /// The keys that this request has deleted and the addresses that it has written, which the next
    /// refresh of the local copy must read.
    changed_keys: tracked_store::ChangedKeysToRefresh,
    /// The warnings and flags from checking whether the store has lost writes.
    findings: Arc<loss_detection::StoreLossFindings>,
    snapshot_source: SnapshotSource,
    boot_id: OnceCell<String>,
    store_id: OnceCell<StoreId>,
    /// A cache of the links' alternative names, under which records may be stored.
    pub link_names: LinkAltnameCache,
}

impl RecordStore {
    /// Creates the handle without any I/O. The first read connects to the store.
    pub fn open(config: StoreConfig, access_mode: StoreAccessMode) -> Self {
        Self {
            config,
            access_mode,
            kv: OnceCell::new(),
            unreachable_members: OnceCell::new(),
            is_full: Cell::new(false),
            changed_keys: tracked_store::ChangedKeysToRefresh::default(),
            findings: Arc::default(),
            snapshot_source: SnapshotSource::new_unique(),
            boot_id: OnceCell::new(),
            store_id: OnceCell::new(),
            link_names: LinkAltnameCache::default(),
        }
    }

    pub fn config(&self) -> &StoreConfig {
        &self.config
    }

    pub fn purpose(&self) -> StoreAccessMode {
        self.access_mode
    }

    pub fn shared_store_config(&self) -> Option<&SharedStoreConfig> {
        self.config.remote.as_ref()
    }

    pub fn is_shared(&self) -> bool {
        self.config.remote.is_some()
    }

    /// Returns the newest records that the access mode allows. They may be stale: see
    /// [`StoreAccessMode`].
    pub fn registry(&self) -> Result<Registry<'_>> {
        let registry = Registry::new(self.kv()?, &self.config.host)
            .with_link_altname_cache(&self.link_names)
            .with_snapshot_source(self.snapshot_source);
        // In a fabric, freeing a tenant's address leaves a record of its last owner. Do not track
        // freed addresses during an outage: they are recorded when the changes are replayed.
        let registry = registry
            .with_freed_address_tracking(self.config.fabric.is_some() && !self.is_offline());

        // Some searches can be answered from the local copy, so that their cost does not grow with
        // the shared store. A process with a cache has no need for that.
        if self.is_shared() && self.config.cache.is_none() && !self.is_offline() {
            return Ok(registry.with_local_copy(self));
        }
        Ok(registry)
    }

    /// Returns the records as the store has them now, or `None` if only the cache or the local copy
    /// can be read.
    pub fn up_to_date_registry(&self) -> Result<Option<FreshReadRegistry<'_>>> {
        let registry = self.registry()?;
        let is_stale = self.is_offline() || self.get_cache_if_access_is_read_only().is_some();
        Ok((!is_stale).then_some(FreshReadRegistry(registry)))
    }

    /// Fails if a host that shares the store runs an outdated release. Call this before adding or
    /// changing something that all hosts must honour.
    pub fn reject_outdated_agents(&self) -> Result<()> {
        if !self.is_shared() {
            return Ok(());
        }
        netpipe_registry::outdated_hosts::reject_outdated_agents(self.kv()?)
    }

    /// Returns the key-value store beneath [`RecordStore::registry`], which may be just as stale.
    pub fn kv(&self) -> Result<&dyn Kv> {
        if let Some(kv) = self.kv.get() {
            return Ok(&**kv);
        }

        let mut kv = match (self.get_cache_if_access_is_read_only(), self.shared_store_config()) {
            (Some(cache), _) => self.open_cache_or_local_copy(cache)?,
            (None, Some(remote)) => self.open_shared_or_local_copy(remote)?,
            (None, None) => self.open_embedded()?,
        };
        self.run_pending_migration(&*kv)?;
        // The cache is in memory already, and lacks some keys that a snapshot would fetch.
        if self.get_cache_if_access_is_read_only().is_none() {
            kv = Box::new(SnapshotStore {
                kv,
                host: self.config.host.clone(),
                source: self.snapshot_source,
                is_remote: self.is_shared() && !self.is_offline(),
            });
        }
        if dry_run::is_enabled() {
            kv = Box::new(dry_run_store::DryRunStore(kv));
        }

        Ok(&**self.kv.get_or_init(|| kv))
    }

    /// Begins a [snapshot] of the store and the kernel, for work that compares many objects. Does
    /// nothing in a process that has the records in memory anyway.
    pub fn take_snapshot(&self) -> Result<SnapshotGuard> {
        if self.config.cache.is_some() {
            return Ok(SnapshotGuard::default());
        }

        // Opening the store takes locks, which would end the snapshot.
        let kv = self.kv()?;
        let guard = snapshot::begin();
        // Any read fetches the records. They must be older than the kernel's tables, or a link that
        // is created in between would seem lost.
        kv.get(&keys::host_machine_id_key(&self.config.host))?;
        Ok(guard)
    }

    /// Runs all steps of the migration again, if this request writes to the store itself.
    pub fn rerun_all_record_migrations(&self) -> Result<()> {
        let kv = self.kv()?;
        if self.may_migrate() {
            migrate::mark_all_migration_steps_pending(&self.config.state_dir);
        }
        self.run_pending_migration(kv)
    }

    fn may_migrate(&self) -> bool {
        !self.access_mode.is_read_only() && !self.is_offline() && !dry_run::is_enabled()
    }

    fn run_pending_migration(&self, kv: &dyn Kv) -> Result<()> {
        if !self.may_migrate() {
            return Ok(());
        }

        let mut store_name = self.config.host.clone();
        if let Some(remote) = self.shared_store_config() {
            let urls = remote.format_member_urls();
            store_name = format!("{store_name} {urls} {}", remote.prefix);
        }
        match migrate::run_pending_steps(kv, &self.config.state_dir, &store_name) {
            // A full store takes no claims anyway, and the command may be about to free some space.
            Err(_) if kv.is_full() => Ok(()),
            result => result,
        }
    }

    /// Passes the used addresses of all networks to `read`, from the cache's index if possible.
    pub fn read_used_ips_via_callback<T>(
        &self,
        read: impl Fn(&UsedIpsByNetwork) -> T,
    ) -> Result<T> {
        let kv = self.kv()?;
        // Fall back to building the index from the records if there is no usable cache, or it
        // cannot supply the index.
        if let Some(cache) = self.get_cache_if_recent_enough(kv)?
            && let Some(result) = cache.with_address_index(&self.config.host, &read)
        {
            return Ok(result);
        }
        Ok(read(&self.registry()?.build_address_index()?))
    }

    /// Returns the cache, if it is recent enough for the access mode.
    fn get_cache_if_recent_enough(&self, kv: &dyn Kv) -> Result<Option<&RecordCache>> {
        let Some(cache) = &self.config.cache else {
            return Ok(None);
        };
        if self.access_mode.is_read_only() {
            return Ok(Some(cache));
        }

        // A writer needs a cache that is following the store, and that has caught up with it.
        if !cache.is_current() || self.is_offline() {
            return Ok(None);
        }
        cache.wait_until_synced_using_store_handle(kv)?;
        Ok(Some(cache))
    }

    /// Returns the error for new claims, if an earlier read found the shared store unreachable.
    pub fn outage_error(&self) -> Option<Error> {
        let members = self.unreachable_members.get()?;
        // A host that was removed from its fabric, and a full store, both look like an outage. Each
        // gets an error of its own.
        Some(if self.is_host_removed() {
            Error::unreachable(removed_hosts::HOST_REMOVED_MESSAGE)
                .with_hint(removed_hosts::REJOIN_HINT)
        } else if self.is_full() {
            store_full::full_store_error()
        } else {
            offline::outage_error(members)
        })
    }

    /// Returns whether an earlier read found the shared store full. With a local copy, that is
    /// treated as an outage.
    pub fn is_full(&self) -> bool {
        self.is_full.get()
    }

    pub fn is_offline(&self) -> bool {
        self.unreachable_members.get().is_some()
    }

    /// Returns the cache if the access mode is read-only, and so may read it without catching up
    /// with the store first.
    fn get_cache_if_access_is_read_only(&self) -> Option<&RecordCache> {
        let cache = self.config.cache.as_ref();
        cache.filter(|_| self.access_mode.is_read_only())
    }

    pub fn take_warnings(&self) -> Vec<String> {
        self.findings.take_warnings()
    }

    pub fn boot_id(&self) -> Result<&str> {
        if let Some(cached) = self.boot_id.get() {
            return Ok(cached);
        }
        let id = boot::read_boot_id()?;
        Ok(self.boot_id.get_or_init(|| id))
    }

    /// Returns the store's ID. netpipe writes this ID into the aliases of links such as those of
    /// attachments. A read-only command does not create a missing ID: it uses the journal's ID, or
    /// else a random one.
    pub fn store_id(&self) -> Result<StoreId> {
        if let Some(cached) = self.store_id.get() {
            return Ok(*cached);
        }

        let id = if self.access_mode.is_read_only() {
            self.read_store_id_or_unsaved_random()
        } else {
            self.read_or_create_store_id()?
        };
        Ok(*self.store_id.get_or_init(|| id))
    }

    fn read_store_id_or_unsaved_random(&self) -> StoreId {
        match store_id::read(&self.config.state_dir) {
            Ok(Some(id)) => id,
            Ok(None) => self.journal_store_id().unwrap_or_else(StoreId::random),
            Err(_) => StoreId::random(),
        }
    }

    fn read_or_create_store_id(&self) -> Result<StoreId> {
        let state_dir = &self.config.state_dir;
        let result = match store_id::read(state_dir) {
            Ok(Some(id)) => return Ok(id),
            Ok(None) => {
                ensure_state_dir(state_dir)?;
                let id = self.journal_store_id().unwrap_or_else(StoreId::random);
                store_id::write_if_absent(state_dir, id)
            }
            Err(error) => Err(error),
        };

        result
            .or_fail_with(|| {
                format!("cannot read `{}`", state_dir.join(store_id::SYMLINK_NAME).display())
            })
            .map_err(|error| error.with_hint("remove it if it is not netpipe's symbolic link"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_store::local::STORE_FILE_NAME;

    #[test]
    fn reading_creates_no_store_and_is_current_without_a_cache() {
        let directory = tempfile::tempdir().unwrap();
        let config = StoreConfig {
            state_dir: directory.path().into(),
            host: "h".into(),
            host_cookie: 0,
            remote: None,
            fabric: None,
            is_embedded: false,
            saves_host_name: true,
            cache: None,
        };

        for access_mode in [StoreAccessMode::Read, StoreAccessMode::Report] {
            let records = RecordStore::open(config.clone(), access_mode);
            let current = records.up_to_date_registry().unwrap().unwrap();
            assert!(current.networks().unwrap().is_empty());
            records.store_id().unwrap();
            assert!(!directory.path().join(STORE_FILE_NAME).exists());
            assert!(store_id::read(directory.path()).unwrap().is_none());
        }
    }
}
