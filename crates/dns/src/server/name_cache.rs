//! Keeps the DNS server's names in step with netpipe's records, even while the store is down.
//!
//! The names come from the records in the *store*, netpipe's key-value database: mainly those of
//! *attachments*, the network interfaces that netpipe has given to containers. Asking the store for
//! each query would be too slow, so the names are kept in memory, by *tenant* (an isolated group of
//! networks), and are updated as records change. But a container may send its first query before
//! the news of its own record has arrived. A query from an unknown client therefore waits briefly
//! for newer records.
//!
//! Start at `NameCache::subscribe_to_records`. The records are read from one of two sources:
//!
//! - The *record cache* follows the store with a watch, and may lag behind it. A *sync* waits until
//!   the cache has caught up.
//! - The *local copy* is on this host's disk. While a shared store is unreachable, this host's
//!   containers are recorded there, so its attachments are *reloaded* from that copy.
//!
//! Callers have three ways to get fresher names, from the cheapest to the freshest:
//!
//! - `reload_local_copy_if_offline`, for every query, does not wait for the store.
//! - `refresh`, for an unknown client or a refused name, is a brief, rate-limited sync.
//! - `wait_for_latest_records`, for a record that has just been written, forces a sync.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::{Mutex, Notify, mpsc};

use crate::joined_endpoints::MAX_REMEMBERED_STOPPED;
use crate::name_owners::NameOwnerHistory;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::{
    AttachmentsByNetns, BoundedMap, ClientQuotaKey, ContainerDnsAttachments, ExcludedBackendHosts,
    HostLiveness, JoinedDockerEndpoints, MapEditKind, NameTable, NameTablesByTenant,
    OutboundDnsPolicy,
};
use netpipe_context::{ResolvedHostOptions, StoreAccessMode};
use netpipe_plan::router::names::UPLINK_IFNAME_PATTERN;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_registry::record_change::{RecordBeforeAndAfter, RecordCacheEvent, RecordChange};
use netpipe_spec::{IfName, NetworkName, TenantName};
use netpipe_store::{CacheContents, Kv as _};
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

/// Keeps the DNS server's names up to date, and shares them between its tasks.
pub struct NameCache {
    names: Arc<RwLock<CachedNamesAndAttachments>>,
    pub cache: RecordCache,
    settings: ResolvedHostOptions,
    /// When the last sync with the store began. The mutex is held during a sync.
    last_sync: Arc<Mutex<Option<Instant>>>,
    /// The mutex is held while this host's attachments are reloaded.
    local_source: Mutex<LocalAttachmentSource>,
    /// When the state directory was last checked for a known outage.
    outage_checked: Mutex<Instant>,
}

/// Where this host's attachments currently come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalAttachmentSource {
    RecordCache,
    LocalCopy { read_at: Instant },
}

/// The DNS names, and this host's attachment records, which come from the cache or from the local
/// copy. Dereferences to the name tables.
#[derive(Default)]
pub struct CachedNamesAndAttachments {
    names: NameTablesByTenant,
    /// Which hosts have a running agent, netpipe's daemon.
    pub liveness: HostLiveness,
    /// This host's attachments, by the cookie of their container's network namespace.
    pub containers: AttachmentsByNetns,
    /// The endpoints that Docker has connected, which may not have a record yet.
    pub joined: JoinedDockerEndpoints,
    /// Who has had which name, which is remembered beyond the owner's attachments.
    pub owners: NameOwnerHistory,
    /// The last owner of each freed tenant address on this host. Kept because a short-lived
    /// container has often exited before `netpipe denied` is run.
    pub last_owners: BoundedMap<(TenantName, IpAddr), AttachmentRecord>,
    /// The number of this host's attachments whose container Docker has not yet reported.
    pub starting: isize,
    host: String,
    /// The current boot ID. A record from an earlier boot may have a netns cookie that now belongs
    /// to another container.
    boot: String,
    /// This host's raw attachment records, by store key.
    local_records: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether the networks, services and other hosts' names have been loaded, from the store or
    /// from the disk.
    pub has_networks: bool,
    /// Notified when this host's attachments have changed.
    pub local_attachments_changed: Arc<Notify>,
    /// The tenants whose networks have changed since [`NameCache::take_changed_tenants`].
    changed_tenants: BTreeSet<TenantName>,
    /// Notified when a tenant is added to `changed_tenants`.
    pub tenants_changed: Arc<Notify>,
}

impl Deref for CachedNamesAndAttachments {
    type Target = NameTablesByTenant;

    fn deref(&self) -> &NameTablesByTenant {
        &self.names
    }
}

impl CachedNamesAndAttachments {
    pub fn new(
        host: String,
        boot: String,
        joined: JoinedDockerEndpoints,
        excluded_hosts: ExcludedBackendHosts,
    ) -> Self {
        let mut names = NameTablesByTenant::default();
        names.excluded_hosts = excluded_hosts;
        Self {
            names,
            liveness: HostLiveness::new(&host),
            joined,
            host,
            boot,
            ..Self::default()
        }
    }

    /// Returns a container's attachments: those that have a record, and those that Docker has only
    /// just connected.
    pub fn container_by_netns_cookie(&self, cookie: u64) -> ContainerDnsAttachments {
        self.joined.merged_container_view(&self.containers, cookie)
    }

    /// Returns a container's upstream if netpipe should replace Docker's DNS server in its
    /// namespace.
    pub fn docker_upstream_to_replace(&self, cookie: u64) -> Option<ServersQueriedInsideNetns> {
        let container = self.container_by_netns_cookie(cookie);
        container.docker_upstream_to_replace(
            OutboundDnsPolicy::for_container(self, &container).needs_netpipe_dns(),
        )
    }

    /// Adds a store record that was not known before.
    fn add_store_record(&mut self, key: &[u8], value: &[u8]) {
        let no_previous_value = None;
        let change = RecordChange::new(&self.host, key, no_previous_value, Some(value));
        self.apply_record_change(key, &change);
    }

    /// Updates the names for one changed record. Records that do not affect DNS are ignored.
    fn apply_record_change(&mut self, key: &[u8], change: &RecordChange<'_>) {
        match change {
            RecordChange::OwnAttachment(record) => self.apply_local_attachment_change(key, record),
            RecordChange::OtherAttachment(record) if record.before.bytes != record.now.bytes => {
                self.apply_attachment_change(record);
            }
            RecordChange::Network(name, record) => self.apply_network_change(name, record),
            RecordChange::Service(id, record) => {
                for (edit, record) in remove_old_then_add_new_edits(record) {
                    self.names.add_or_remove_service(edit, id, record);
                }
            }
            // A drain record takes a host's backends out of the services, for as long as the record
            // exists.
            RecordChange::Drain(host, drain) => {
                let drained = &mut self.names.excluded_hosts.drained;
                drained.remove(host);
                if drain.now.exists() {
                    drained.insert(host.clone());
                }
            }
            RecordChange::Agent(host, agent) => {
                self.liveness
                    .set_agent_present(host, agent.now.exists(), Instant::now());
            }
            _ => {}
        }
    }

    /// Applies a change to one of this host's attachments, unless it has been applied already.
    fn apply_local_attachment_change(
        &mut self,
        key: &[u8],
        record: &RecordBeforeAndAfter<'_, AttachmentRecord>,
    ) {
        let new_value = record.now.bytes;
        let replaced = match new_value {
            Some(value) => self.local_records.insert(key.to_vec(), value.to_vec()),
            None => self.local_records.remove(key),
        };
        let last_applied = replaced.as_deref();
        if last_applied == new_value {
            return;
        }

        // Wake all the tasks that are waiting, and leave a permit for a task that is busy.
        self.local_attachments_changed.notify_waiters();
        self.local_attachments_changed.notify_one();

        // Apply the change relative to the value that was last applied here. After a store outage,
        // that value came from the local copy, and may differ from the cache's previous value.
        if last_applied == record.before.bytes {
            self.apply_attachment_change(record);
        } else {
            let rebased = RecordBeforeAndAfter::for_attachment(key, last_applied, new_value);
            self.apply_attachment_change(&rebased);
        }
    }

    /// Updates every index for a changed attachment of any host. A change on this host goes through
    /// `apply_local_attachment_change` first.
    fn apply_attachment_change(&mut self, change: &RecordBeforeAndAfter<'_, AttachmentRecord>) {
        for (edit, record) in remove_old_then_add_new_edits(change) {
            self.names
                .add_or_remove_attachment(edit, record, &self.host);
            self.owners.record_attachment_names(edit, record);
            self.update_last_owners(edit, record);
            if self.is_from_this_host_and_boot(record) {
                self.track_local_container(edit, record);
            }
        }
    }

    fn is_from_this_host_and_boot(&self, record: &AttachmentRecord) -> bool {
        record.owner.host == self.host && record.boot_id == self.boot
    }

    /// Remembers `record` as the last owner of each of its tenant addresses that is now free on
    /// this host, and forgets the last owners of its other tenant addresses.
    fn update_last_owners(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        let is_local_removal =
            matches!(edit, MapEditKind::Remove) && self.is_from_this_host_and_boot(record);
        for (tenant, ip) in record.tenant_addresses() {
            let key = (tenant.clone(), ip);
            // After a removal on this host, an address in a routed network counts as freed unless
            // another local attachment has it by now.
            let is_freed =
                is_local_removal && self.names.is_client_record_missing(Some(tenant), ip);
            if is_freed {
                self.last_owners
                    .insert(key, record.clone(), MAX_REMEMBERED_STOPPED);
            } else {
                self.last_owners.remove(&key);
            }
        }
    }

    /// Adds a local attachment to its container, or removes it. If Docker has not yet reported the
    /// container, the attachment is merely counted in `starting`.
    fn track_local_container(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        if record.awaits_engine_move() {
            match edit {
                MapEditKind::Add => self.starting += 1,
                MapEditKind::Remove => self.starting -= 1,
            }
        } else {
            self.containers.add_or_remove_record(edit, record);
            self.joined.notify_container_changed(record.netns_cookie);
        }
    }

    fn apply_network_change(
        &mut self,
        name: &NetworkName,
        record: &RecordBeforeAndAfter<'_, NetworkRecord>,
    ) {
        for (edit, NetworkRecord { spec, .. }) in remove_old_then_add_new_edits(record) {
            if let Some(tenant) = &spec.tenant {
                self.changed_tenants.insert(tenant.clone());
                self.tenants_changed.notify_one();
                if spec.outbound.is_some() || spec.exit.is_some() {
                    // A network with an outbound list or an exit may need netpipe's DNS server even
                    // in containers with `netpipe.dns=false`, so recheck every container.
                    for cookie in self.containers.netns_cookies() {
                        self.joined.notify_container_changed(cookie);
                    }
                }
                self.names
                    .add_or_remove_network(edit, name.clone(), spec.clone());
            }
        }
    }

    /// Replaces this host's attachments with the raw `records`.
    fn replace_local_attachments(&mut self, records: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let removed = self
            .local_records
            .keys()
            .filter(|key| !records.contains_key(*key));
        for key in removed.cloned().collect::<Vec<_>>() {
            // The previous value is taken from `local_records`, so the change needs none.
            let no_value = None;
            let removal = RecordChange::new(&self.host, &key, no_value, no_value);
            self.apply_record_change(&key, &removal);
        }
        for (key, value) in records {
            self.add_store_record(key, value);
        }
    }

    /// Replaces all records with the cache's `contents`. The new state is built before the write
    /// lock is taken, so that queries do not wait.
    fn replace_all_records(locked_state: &RwLock<Self>, contents: &CacheContents) {
        // The slow part, indexing every record, comes first and holds no write lock.
        let mut new_state = Self::new_with_owner_history(locked_state);
        new_state.add_listed_records(contents);
        let agents_prefix = keys::running_agents_prefix();
        let agent_hosts = contents
            .iter_prefix(&agents_prefix)
            .filter_map(|(key, _)| keys::parse_agent_key_host(key));

        // Under the lock, take over what the records do not hold, and swap the states.
        let mut state = write_lock(locked_state);
        new_state.carry_over_from(&mut state);
        new_state
            .liveness
            .set_present_agents(&agent_hosts.collect(), Instant::now());
        new_state.report_everything_changed(&state);
        *state = new_state;
    }

    /// Creates a state without records that remembers the former owners of names and addresses.
    ///
    /// The former owners are copied before any record is added, so that adding a record removes the
    /// last owner of an address that is in use again.
    fn new_with_owner_history(locked_state: &RwLock<Self>) -> Self {
        let mut new_state = {
            let state = read_lock(locked_state);
            Self::new(
                state.host.clone(),
                state.boot.clone(),
                JoinedDockerEndpoints::default(),
                state.excluded_hosts.clone(),
            )
        };
        // The drained hosts are rebuilt from the records, so start without any.
        new_state.names.excluded_hosts.drained.clear();

        new_state.owners = read_lock(locked_state).owners.clone();
        new_state.owners.clear_attachment_index();
        new_state.last_owners = read_lock(locked_state).last_owners.clone();
        new_state
    }

    /// Adds the networks, services, drained hosts and attachments in `contents`.
    fn add_listed_records(&mut self, contents: &CacheContents) {
        self.has_networks = true;
        for prefix in [
            keys::networks_prefix(),
            keys::services_ports_and_drains_prefix(),
            keys::all_attachments_prefix(),
        ] {
            for (key, value) in contents.iter_prefix(&prefix) {
                self.add_store_record(key, &value);
            }
        }
    }

    /// Takes over from `old` what cannot be rebuilt from the records: the hosts' liveness, the
    /// listen addresses, the pending changes, and the handles that other tasks share.
    fn carry_over_from(&mut self, old: &mut Self) {
        self.liveness = old.liveness.clone();
        self.names.without_tenant.servers = std::mem::take(&mut old.names.without_tenant.servers);
        self.changed_tenants.append(&mut old.changed_tenants);
        self.tenants_changed = Arc::clone(&old.tenants_changed);
        self.local_attachments_changed = Arc::clone(&old.local_attachments_changed);
        self.joined = old.joined.clone();
    }

    /// Reports the tenants of `old`, and the containers of both states, as changed.
    fn report_everything_changed(&mut self, old: &Self) {
        let old_tenants = old.all_name_tables().filter_map(NameTable::tenant);
        self.changed_tenants.extend(old_tenants.cloned());
        self.tenants_changed.notify_one();

        let old_cookies = old.containers.netns_cookies();
        for cookie in old_cookies.chain(self.containers.netns_cookies()) {
            self.joined.notify_container_changed(cookie);
        }
    }
}

impl NameCache {
    /// Creates a name cache that follows `cache`. `bridges_changed` is notified when the bridges in
    /// use may have changed.
    pub fn subscribe_to_records(
        cache: RecordCache,
        settings: ResolvedHostOptions,
        state: CachedNamesAndAttachments,
        bridges_changed: mpsc::Sender<()>,
    ) -> Self {
        let host = state.host.clone();
        let names = Arc::new(RwLock::new(state));
        let names_for_callback = Arc::clone(&names);

        let link_users_prefix = keys::host_link_users_prefix(&host);
        let uplink_users_prefix = [
            &link_users_prefix,
            UPLINK_IFNAME_PATTERN.trim_end_matches('*').as_bytes(),
        ]
        .concat();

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
                    CachedNamesAndAttachments::replace_all_records(&names_for_callback, contents);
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
        // Poll until the networks have arrived, or the cache knows that the store is unreachable.
        // If that takes long, try the local copy in between.
        while !self.read_lock().has_networks && !self.cache.is_disconnected() {
            tokio::time::sleep(INITIAL_LOAD_POLL_INTERVAL).await;
            if began.elapsed() > QUERY_STORE_SYNC_TIMEOUT {
                self.reload_local_copy_if_offline().await;
            }
        }
        self.reload_local_attachments(FORCE_READ).await;
    }

    pub fn read_lock(&self) -> RwLockReadGuard<'_, CachedNamesAndAttachments> {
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
    /// cache otherwise.
    pub async fn reload_local_copy_if_offline(&self) {
        self.reload_local_attachments(LOCAL_COPY_READ_INTERVAL)
            .await;
    }

    /// Waits until the names include the records that have just been written, but for at most
    /// `STORE_CATCH_UP_TIMEOUT`.
    pub async fn wait_for_latest_records(&self) {
        self.reload_local_attachments(FORCE_READ).await;
        if !self.cache.is_store_unresponsive() {
            self.sync_with_store(FORCE_READ, STORE_CATCH_UP_TIMEOUT)
                .await;
        }
    }

    /// While the store is unavailable, reads the local copy unless the last read is younger than
    /// `max_age`. Once the store is back, returns to the cache's records.
    async fn reload_local_attachments(&self, max_age: Duration) {
        let requested_at = Instant::now();
        self.check_for_known_outage(max_age, requested_at).await;

        let mut source = self.local_source.lock().await;
        let is_store_usable = self.cache.is_current() && !self.cache.is_store_unresponsive();
        // The store works, so the cache is the source. If the local copy was in use until now,
        // switch back.
        if is_store_usable {
            if *source != LocalAttachmentSource::RecordCache {
                *source = LocalAttachmentSource::RecordCache;
                self.load_local_attachments_from_cache();
            }
            return;
        }

        // The store is unavailable. Read the local copy at the start of the outage, and afterwards
        // whenever the last read is too old.
        let needs_read = match *source {
            LocalAttachmentSource::RecordCache => true,
            LocalAttachmentSource::LocalCopy { read_at } => read_at + max_age < requested_at,
        };
        if needs_read {
            *source = LocalAttachmentSource::LocalCopy {
                read_at: Instant::now(),
            };
            self.load_local_copy().await;
        }
    }

    /// Tells the record cache whether the state directory notes an outage of a remote store. Does
    /// nothing if the last check is recent enough.
    async fn check_for_known_outage(&self, max_age: Duration, requested_at: Instant) {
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

    /// Replaces this host's attachments with those in the record cache, when an outage has ended.
    fn load_local_attachments_from_cache(&self) {
        self.cache.read_contents(|contents| {
            let mut state = write_lock(&self.names);
            let prefix = keys::one_host_attachments_prefix(&state.host);
            let local_records = contents
                .iter_prefix(&prefix)
                .map(|(key, value)| (key.to_vec(), value.to_vec()));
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
                .map(|names| names.quota_key_for(client))
        };

        // These two quota keys mean that no attachment has the client's address.
        let has_no_attachment = matches!(
            quota_key(),
            Some(ClientQuotaKey::Unknown | ClientQuotaKey::Tenant(_))
        );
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

    /// Syncs the names with the store, unless that has just been done.
    pub async fn refresh(&self) {
        self.sync_with_store(MIN_REFRESH_INTERVAL, QUERY_STORE_SYNC_TIMEOUT)
            .await;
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
        let ctx = settings
            .build_context(StoreAccessMode::Claim, Interrupt::default())
            .ok()?;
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
        Some(Self {
            local_attachments,
            shared,
        })
    }
}

/// Returns the edits that apply a changed record: remove the old value, then add the new value.
fn remove_old_then_add_new_edits<'v, T>(
    record: &'v RecordBeforeAndAfter<'_, T>,
) -> impl Iterator<Item = (MapEditKind, &'v T)> {
    let edits = [MapEditKind::Remove, MapEditKind::Add]
        .into_iter()
        .zip(record.before_and_after());
    edits.filter_map(|(edit, record)| Some((edit, record?)))
}

fn read_lock(
    names: &RwLock<CachedNamesAndAttachments>,
) -> RwLockReadGuard<'_, CachedNamesAndAttachments> {
    names.read().unwrap_or_else(PoisonError::into_inner)
}

fn write_lock(
    names: &RwLock<CachedNamesAndAttachments>,
) -> RwLockWriteGuard<'_, CachedNamesAndAttachments> {
    names.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_owners_are_kept_when_the_store_is_listed_again() {
        let text = r#"{"version":1,"host":"h","target":"db","ifname":"eth1","state":"active","boot_id":"b",
            "netns_cookie":1,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:02","mtu":1500,"tenant":"acme"}"#;
        let record: AttachmentRecord = serde_json::from_str(text).unwrap();
        let key = (record.tenant.clone().unwrap(), IpAddr::from([10, 0, 0, 5]));
        let shared = RwLock::new(CachedNamesAndAttachments::default());
        write_lock(&shared)
            .last_owners
            .insert(key.clone(), record.clone(), MAX_REMEMBERED_STOPPED);

        CachedNamesAndAttachments::replace_all_records(&shared, &CacheContents::default());

        assert_eq!(read_lock(&shared).last_owners.get(&key), Some(&record));
    }
}
