//! Keeps the DNS server's names in step with netpipe's records, even while the store is down.
//!
//! The *record cache* follows the store with a watch; a *sync* waits until it has caught up. While
//! a shared store is unreachable, this host's attachments are reloaded from the *local copy* on
//! disk. A container's first query may precede its record, so an unknown client waits briefly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::{Mutex, mpsc};

use super::cached_names::{NameCacheContents, read_lock, write_lock};
use crate::ClientQuotaKey;
use netpipe_context::{ResolvedHostOptions, StoreAccessMode};
use netpipe_plan::router::names::UPLINK_IFNAME_PATTERN;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_spec::{IfName, TenantName};
use netpipe_store::Kv as _;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;

/// How long a query waits for the store before it is answered from the cache.
const QUERY_STORE_SYNC_TIMEOUT: Duration = Duration::from_millis(300);

/// How long to wait for the store when the latest records are needed, for example when the Docker
/// driver must learn whether netpipe's DNS server listens in a container.
const STORE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum interval between store reads that are triggered by unknown clients and refused
/// names.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// The minimum interval at which known clients' queries reread this host's on-disk copy of the
/// store during a store outage.
const LOCAL_COPY_READ_INTERVAL: Duration = Duration::from_millis(200);

/// The minimum interval between checks for an outage, unless a read is forced. Each check opens a
/// file, which is too slow for every query.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A `max_age` that accepts no earlier read, and so forces a new one.
const FORCE_READ: Duration = Duration::ZERO;

const INITIAL_LOAD_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub struct NameCache {
    names: Arc<RwLock<NameCacheContents>>,
    pub cache: RecordCache,
    settings: ResolvedHostOptions,
    /// When the last sync with the store began. The mutex is held during a sync.
    last_sync: Arc<Mutex<Option<Instant>>>,
    /// The mutex is held while this host's attachments are reloaded.
    local_source: Mutex<LocalAttachmentSource>,
    /// When the state directory was last checked for a known outage.
    outage_checked: Mutex<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalAttachmentSource {
    RecordCache,
    LocalCopy { read_at: Instant },
}

impl NameCache {
    /// Creates a name cache that follows `cache`. `bridges_changed` is notified when the bridges in
    /// use may have changed.
    pub fn subscribe_to_records(
        cache: RecordCache,
        settings: ResolvedHostOptions,
        state: NameCacheContents,
        bridges_changed: mpsc::Sender<()>,
    ) -> Self {
        let host = state.host.clone();
        let names = Arc::new(RwLock::new(state));
        let names_for_callback = Arc::clone(&names);

        let link_users_prefix = keys::host_link_users_prefix(&host);
        let uplink_users_prefix =
            [&link_users_prefix, UPLINK_IFNAME_PATTERN.trim_end_matches('*').as_bytes()].concat();

        // Match the store keys that record a link's users, because they show which bridges are in
        // use. Leave out the routers' uplinks, which are not bridges.
        let is_bridge_user_key = move |key: &[u8]| {
            key.starts_with(&link_users_prefix) && !key.starts_with(&uplink_users_prefix)
        };

        // The callback applies each change to the names, and works out whether the bridges in use
        // may have changed. `Listed` means that the cache has read the whole store afresh.
        cache.subscribe(move |event, contents| {
            let affects_bridges = match event {
                RecordCacheEvent::Changed(key, RecordChange::Other(_)) => is_bridge_user_key(key),
                RecordCacheEvent::Changed(_, RecordChange::Address(..)) => false,
                RecordCacheEvent::Changed(key, change) => {
                    write_lock(&names_for_callback).apply_record_change(key, change);
                    matches!(change, RecordChange::Network(..))
                }
                RecordCacheEvent::Listed => {
                    NameCacheContents::replace_all_records(&names_for_callback, contents);
                    true
                }
                _ => false,
            };

            if affects_bridges {
                // If the channel is full, the pending notification covers this change too.
                let _ = bridges_changed.try_send(());
            }
        });

        Self {
            names,
            cache,
            settings,
            last_sync: Arc::default(),
            local_source: Mutex::new(LocalAttachmentSource::RecordCache),
            outage_checked: Instant::now().into(),
        }
    }

    /// Waits until the first records are loaded. If the store does not answer promptly, loads the
    /// records saved on disk instead.
    pub async fn wait_for_initial_load(&self) {
        let began = Instant::now();
        while !self.read_lock().has_networks && !self.cache.is_disconnected() {
            tokio::time::sleep(INITIAL_LOAD_POLL_INTERVAL).await;
            if began.elapsed() > QUERY_STORE_SYNC_TIMEOUT {
                self.reload_local_copy_if_offline().await;
            }
        }
        self.reload_local_attachments(FORCE_READ).await;
    }

    pub fn read_lock(&self) -> RwLockReadGuard<'_, NameCacheContents> {
        read_lock(&self.names)
    }

    pub fn set_listen_addresses(&self, servers: Vec<(IfName, IpNetwork)>) {
        write_lock(&self.names).names.without_tenant.servers = servers;
    }

    /// Returns the tenants whose networks have changed since the last call.
    pub fn take_changed_tenants(&self) -> BTreeSet<TenantName> {
        std::mem::take(&mut write_lock(&self.names).changed_tenants)
    }

    /// Reloads this host's names: from the local copy while the store is unreachable, and from the
    /// cache otherwise. Does not wait for the store, so it can be called for every query.
    pub async fn reload_local_copy_if_offline(&self) {
        self.reload_local_attachments(LOCAL_COPY_READ_INTERVAL).await;
    }

    /// Waits until the names include the records that have just been written, but for at most
    /// `STORE_CATCH_UP_TIMEOUT`.
    pub async fn wait_for_latest_records(&self) {
        self.reload_local_attachments(FORCE_READ).await;
        if !self.cache.is_store_unresponsive() {
            self.sync_with_store(FORCE_READ, STORE_CATCH_UP_TIMEOUT).await;
        }
    }

    /// While the store is unavailable, reads the local copy unless the last read is younger than
    /// `max_age`. Once the store is back, returns to the cache's records.
    async fn reload_local_attachments(&self, max_age: Duration) {
        let requested_at = Instant::now();
        self.update_outage_flag_from_state_dir(max_age, requested_at).await;

        let mut source = self.local_source.lock().await;
        let is_store_usable = self.cache.is_current() && !self.cache.is_store_unresponsive();
        if is_store_usable {
            if *source != LocalAttachmentSource::RecordCache {
                *source = LocalAttachmentSource::RecordCache;
                self.load_local_attachments_from_cache();
            }
            return;
        }

        let needs_read = match *source {
            LocalAttachmentSource::RecordCache => true,
            LocalAttachmentSource::LocalCopy { read_at } => read_at + max_age < requested_at,
        };
        if needs_read {
            *source = LocalAttachmentSource::LocalCopy { read_at: Instant::now() };
            self.load_local_copy().await;
        }
    }

    /// Tells the record cache whether the state directory notes an outage of a remote store. Does
    /// nothing if the last check is recent enough.
    async fn update_outage_flag_from_state_dir(&self, max_age: Duration, requested_at: Instant) {
        let Some(remote) = &self.settings.remote else {
            return;
        };
        let last_check = *self.outage_checked.lock().await;
        if requested_at < last_check + max_age.min(OUTAGE_CHECK_INTERVAL) {
            return;
        }

        *self.outage_checked.lock().await = requested_at;
        let has_outage = remote.has_known_outage(&self.settings.state_dir);
        self.cache.set_store_unresponsive(has_outage);
    }

    fn load_local_attachments_from_cache(&self) {
        self.cache.with_read_locked_contents(|contents| {
            let mut state = write_lock(&self.names);
            let prefix = keys::one_host_attachments_prefix(&state.host);
            let local_records =
                contents.iter_prefix(&prefix).map(|(key, value)| (key.to_vec(), value.to_vec()));
            state.replace_local_attachments(&local_records.collect());
        });
    }

    /// Loads this host's attachments from the local copy. The first load also adds the networks,
    /// the services and the other hosts' attachments.
    async fn load_local_copy(&self) {
        let settings = self.settings.clone();
        let include_shared = !self.read_lock().has_networks;
        let read_task =
            tokio::task::spawn_blocking(move || SavedRecords::read(&settings, include_shared));
        let Ok(Some(saved)) = read_task.await else {
            return;
        };

        let mut state = write_lock(&self.names);
        if !state.has_networks {
            state.has_networks = true;
            for (key, value) in saved.shared {
                state.add_store_record(&key, &value);
            }
        }
        state.replace_local_attachments(&saved.local_attachments);
    }

    /// Returns whether `client` is an address of the host or of an attachment. In a known tenant,
    /// every client counts.
    ///
    /// If the address has no attachment, refreshes the names first, because its record may be newer
    /// than the cache.
    pub async fn refresh_and_check_client_known(
        &self,
        tenant: Option<&TenantName>,
        client: IpAddr,
    ) -> bool {
        let quota_key = || {
            self.read_lock()
                .names_for_tenant(tenant)
                .map(|names| names.quota_key_for_client_address(client))
        };

        // These two quota keys mean that no attachment has the client's address.
        let has_no_attachment =
            matches!(quota_key(), Some(ClientQuotaKey::Unknown | ClientQuotaKey::Tenant(_)));
        if has_no_attachment {
            self.refresh().await;
        }
        // In a tenant's routed network, only a local container can send from such an address, so
        // its record is worth a longer wait.
        if tenant.is_some() && self.read_lock().is_client_record_missing(tenant, client) {
            self.wait_for_latest_records().await;
        }
        quota_key().is_some_and(|key| key != ClientQuotaKey::Unknown)
    }

    pub async fn refresh(&self) {
        self.sync_with_store(MIN_REFRESH_INTERVAL, QUERY_STORE_SYNC_TIMEOUT).await;
    }

    /// Waits until the names are no older than `max_age`, but for at most `timeout`. While the
    /// store is unavailable, reads the local copy instead.
    async fn sync_with_store(&self, max_age: Duration, timeout: Duration) {
        if self.cache.is_store_unavailable() {
            return self.reload_local_attachments(max_age).await;
        }

        let requested_at = Instant::now();
        let cache = self.cache.clone();
        let sync = async {
            // One store request serves all waiting queries, and continues after they have timed
            // out.
            let mut last_sync = Arc::clone(&self.last_sync).lock_owned().await;
            // Skip the sync if one began recently enough, perhaps while this query waited for the
            // mutex. Otherwise the blocking task takes over the mutex, and holds it until the store
            // has answered.
            if last_sync.is_none_or(|began_at| began_at + max_age < requested_at) {
                *last_sync = Some(Instant::now());
                let _ = tokio::task::spawn_blocking(move || {
                    let _sync_guard = last_sync;
                    cache.wait_until_current()
                })
                .await;
            }
        };

        let _ = tokio::time::timeout(timeout, sync).await;
    }
}

/// The raw keys and values that this host has on disk for a store outage.
struct SavedRecords {
    local_attachments: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The networks, the services and the other hosts' attachments. Empty unless requested.
    shared: Vec<(Vec<u8>, Vec<u8>)>,
}

impl SavedRecords {
    /// Reads the records from the disk. Returns `None` if the local copy cannot be read.
    fn read(settings: &ResolvedHostOptions, include_shared: bool) -> Option<Self> {
        let ctx = settings.build_context(StoreAccessMode::Claim, Interrupt::default()).ok()?;
        let copy = ctx.records.open_local_copy()?;
        let read_prefix = |prefix: &[u8]| {
            let entries = copy.get_prefix(prefix).ok()?;
            Some(entries.into_iter().map(|entry| (entry.key, entry.value)))
        };
        let local_prefix = keys::one_host_attachments_prefix(&ctx.host);
        let local_attachments = read_prefix(&local_prefix)?.collect();

        let mut shared = Vec::new();
        if include_shared {
            shared.extend(read_prefix(&keys::networks_prefix())?);
            shared.extend(read_prefix(&keys::services_ports_and_drains_prefix())?);
            // The local copy has only this host's attachments. The other hosts' come from a
            // separate cache file.
            for (key, value) in mesh::read_cached_remote_attachments(&ctx.state_dir) {
                shared.push((key.into_bytes(), value.into_bytes()));
            }
        }
        Some(Self { local_attachments, shared })
    }
}
