//! The names that the DNS server resolves, kept up to date from a cache of the records. While a shared
//! store is unreachable, this host's names come from the local copy, where its containers are recorded meanwhile.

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

/// How long Docker's driver waits for the store, to learn whether netpipe answers in a container.
const STORE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum interval of store reads for unknown clients and refused names.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// The minimum interval of reads of the local copy for known clients.
const LOCAL_COPY_READ_INTERVAL: Duration = Duration::from_millis(200);

/// The minimum interval of checks for an outage. Each opens a file, which is too slow for every query.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub struct NameCache {
    names: Arc<RwLock<CachedNamesAndAttachments>>,
    pub cache: RecordCache,
    settings: ResolvedHostOptions,
    /// When the last wait for the cache began. Locked during a wait.
    synced: Arc<Mutex<Option<Instant>>>,
    /// When the local copy was last read; `None` while all names come from the cache.
    copied: Mutex<Option<Instant>>,
    outage_checked: Mutex<Instant>,
}

/// The names, and this host's records, which come from the cache or from the local copy.
#[derive(Default)]
pub struct CachedNamesAndAttachments {
    names: NameTablesByTenant,
    pub liveness: HostLiveness,
    pub containers: AttachmentsByNetns,
    pub joined: JoinedDockerEndpoints,
    pub owners: NameOwnerHistory,
    /// The last holders of this host's addresses in tenants. A job has often ended before `denied` is run.
    pub ended: BoundedMap<(TenantName, IpAddr), AttachmentRecord>,
    /// The number of this host's links whose container Docker has yet to name.
    pub starting: isize,
    host: String,
    /// Records of an earlier boot may have the cookie of another container.
    boot: String,
    own: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether the networks, services and other hosts' names have been loaded, from the store or from the disk.
    pub has_networks: bool,
    /// Notified when the bridges in use may have changed.
    pub own_changed: Arc<Notify>,
    /// The tenants whose networks have changed since [`NameCache::take_changed_tenants`].
    tenants: BTreeSet<TenantName>,
    /// Notified when `tenants` gets an entry.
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
        withheld: ExcludedBackendHosts,
    ) -> Self {
        let mut names = NameTablesByTenant::default();
        names.withheld = withheld;
        Self {
            names,
            liveness: HostLiveness::new(&host),
            joined,
            host,
            boot,
            ..Self::default()
        }
    }

    pub fn container_by_netns_cookie(&self, cookie: u64) -> ContainerDnsAttachments {
        self.joined.merged_container_view(&self.containers, cookie)
    }

    /// A container's sandbox, if netpipe is to answer there in the place of Docker's server.
    pub fn docker_upstream_to_replace(&self, cookie: u64) -> Option<ServersQueriedInsideNetns> {
        let container = self.container_by_netns_cookie(cookie);
        container.docker_upstream_to_replace(
            OutboundDnsPolicy::for_container(self, &container).needs_netpipe_dns(),
        )
    }

    /// Takes in a record that was not known before.
    fn add_store_record(&mut self, key: &[u8], value: &[u8]) {
        self.apply_record_change(key, &RecordChange::new(&self.host, key, None, Some(value)));
    }

    fn apply_record_change(&mut self, key: &[u8], change: &RecordChange<'_>) {
        match change {
            RecordChange::OwnAttachment(record) => {
                let before = match record.now.bytes {
                    Some(now) => self.own.insert(key.to_vec(), now.to_vec()),
                    None => self.own.remove(key),
                };
                if before.as_deref() == record.now.bytes {
                    return;
                }
                self.own_changed.notify_waiters();
                self.own_changed.notify_one();
                // After an outage, the record that was known is that of the local copy, and not that of the cache.
                let before = before.as_deref();
                let now = record.now.bytes;
                if before == record.before.bytes {
                    self.apply_attachment_change(record)
                } else {
                    self.apply_attachment_change(&RecordBeforeAndAfter::for_attachment(
                        key, before, now,
                    ))
                }
            }
            RecordChange::OtherAttachment(record) if record.before.bytes != record.now.bytes => {
                self.apply_attachment_change(record);
            }
            RecordChange::Network(name, record) => self.apply_network_change(name, record),
            RecordChange::Service(id, record) => {
                for (edit, record) in remove_old_then_add_new_edits(record) {
                    self.names.add_or_remove_service(edit, id, record);
                }
            }
            RecordChange::Drain(host, drain) => {
                let drained = &mut self.names.withheld.drained;
                drained.remove(host);
                drained.extend(drain.now.exists().then(|| host.clone()));
            }
            RecordChange::Agent(host, agent) => {
                self.liveness
                    .set_agent_present(host, agent.now.exists(), Instant::now());
            }
            _ => {}
        }
    }

    fn apply_attachment_change(&mut self, record: &RecordBeforeAndAfter<'_, AttachmentRecord>) {
        for (edit, record) in remove_old_then_add_new_edits(record) {
            self.names
                .add_or_remove_attachment(edit, record, &self.host);
            self.owners.record_attachment_names(edit, record);
            let is_here = record.owner.host == self.host && record.boot_id == self.boot;
            for key in record
                .tenant_addresses()
                .map(|(tenant, ip)| (tenant.clone(), ip))
            {
                match edit {
                    MapEditKind::Remove
                        if is_here && self.names.is_client_record_missing(Some(&key.0), key.1) =>
                    {
                        self.ended
                            .insert(key, record.clone(), MAX_REMEMBERED_STOPPED);
                    }
                    _ => drop(self.ended.remove(&key)),
                }
            }
            if is_here && !record.awaits_engine_move() {
                self.containers.add_or_remove_record(edit, record);
                self.joined.notify_container_changed(record.netns_cookie);
            } else if is_here {
                self.starting += if matches!(edit, MapEditKind::Add) {
                    1
                } else {
                    -1
                };
            }
        }
    }

    fn apply_network_change(
        &mut self,
        name: &NetworkName,
        record: &RecordBeforeAndAfter<'_, NetworkRecord>,
    ) {
        for (edit, NetworkRecord { spec, .. }) in remove_old_then_add_new_edits(record) {
            if let Some(tenant) = &spec.tenant {
                self.tenants.insert(tenant.clone());
                self.tenants_changed.notify_one();
                if spec.outbound.is_some() || spec.exit.is_some() {
                    // Both decide whether netpipe answers in spite of `netpipe.dns=false`.
                    self.containers
                        .netns_cookies()
                        .for_each(|it| self.joined.notify_container_changed(it));
                }
                self.names
                    .add_or_remove_network(edit, name.clone(), spec.clone());
            }
        }
    }

    /// Replaces the attachments of this host.
    fn replace_local_attachments(&mut self, all: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let gone = self.own.keys().filter(|key| !all.contains_key(*key));
        for key in gone.cloned().collect::<Vec<_>>() {
            self.apply_record_change(&key, &RecordChange::new(&self.host, &key, None, None));
        }
        for (key, value) in all {
            self.add_store_record(key, value);
        }
    }

    /// Replaces all records. They are read before the lock is taken, so that queries do not wait.
    fn replace_all_records(shared: &RwLock<Self>, contents: &CacheContents) {
        let mut listed = {
            let known = read_lock(shared);
            let host = known.host.clone();
            let boot = known.boot.clone();
            Self::new(
                host,
                boot,
                JoinedDockerEndpoints::default(),
                known.withheld.clone(),
            )
        };
        listed.owners = read_lock(shared).owners.clone();
        listed.owners.clear_attachment_index();
        listed.names.withheld.drained.clear();
        listed.has_networks = true;
        for prefix in [
            keys::networks_prefix(),
            keys::services_ports_and_drains_prefix(),
            keys::all_attachments_prefix(),
        ] {
            contents
                .iter_prefix(&prefix)
                .for_each(|(key, value)| listed.add_store_record(key, &value));
        }
        let prefix = keys::running_agents_prefix();
        let agents = contents.iter_prefix(&prefix);
        let agents = agents.filter_map(|(key, _)| keys::parse_agent_key_host(key));
        let mut known = write_lock(shared);
        listed.liveness = known.liveness.clone();
        listed
            .liveness
            .set_present_agents(&agents.collect(), Instant::now());
        listed.names.plain.servers = std::mem::take(&mut known.names.plain.servers);
        listed.tenants.append(&mut known.tenants);
        let tenants = known.all_name_tables().filter_map(NameTable::tenant);
        listed.tenants.extend(tenants.cloned());
        listed.tenants_changed = Arc::clone(&known.tenants_changed);
        listed.tenants_changed.notify_one();
        listed.own_changed = Arc::clone(&known.own_changed);
        listed.joined = known.joined.clone();
        for cookie in (known.containers.netns_cookies()).chain(listed.containers.netns_cookies()) {
            listed.joined.notify_container_changed(cookie);
        }
        *known = listed;
    }
}

impl NameCache {
    /// Follows the cache. `bridges_changed` is notified when the bridges in use may have changed.
    pub fn subscribe_to_records(
        cache: RecordCache,
        settings: ResolvedHostOptions,
        known: CachedNamesAndAttachments,
        bridges_changed: mpsc::Sender<()>,
    ) -> Self {
        let host = known.host.clone();
        let names = Arc::new(RwLock::new(known));
        let shared = Arc::clone(&names);
        let users = keys::host_link_users_prefix(&host);
        let of_routers = [
            &users,
            UPLINK_IFNAME_PATTERN.trim_end_matches('*').as_bytes(),
        ]
        .concat();
        cache.subscribe(move |event, contents| {
            match event {
                RecordCacheEvent::Changed(key, RecordChange::Other(_))
                    if key.starts_with(&users) && !key.starts_with(&of_routers) => {}
                RecordCacheEvent::Changed(
                    _,
                    RecordChange::Other(_) | RecordChange::Address(..),
                ) => {
                    return;
                }
                RecordCacheEvent::Changed(key, change @ RecordChange::Network(..)) => {
                    write_lock(&shared).apply_record_change(key, change);
                }
                RecordCacheEvent::Changed(key, change) => {
                    return write_lock(&shared).apply_record_change(key, change);
                }
                RecordCacheEvent::Listed => {
                    CachedNamesAndAttachments::replace_all_records(&shared, contents);
                }
                _ => return,
            }
            // A pending notification covers this change too.
            let _ = bridges_changed.try_send(());
        });
        Self {
            names,
            cache,
            settings,
            synced: Arc::default(),
            copied: Mutex::default(),
            outage_checked: Instant::now().into(),
        }
    }

    /// Waits for the first records. The saved ones stand in for a store that does not answer at once.
    pub async fn wait_for_initial_load(&self) {
        let began = Instant::now();
        while !self.read_lock().has_networks && !self.cache.is_disconnected() {
            tokio::time::sleep(Duration::from_millis(2)).await;
            if began.elapsed() > QUERY_STORE_SYNC_TIMEOUT {
                self.reload_local_copy_if_offline().await;
            }
        }
        self.reload_from_copy_or_cache(Duration::ZERO).await;
    }

    pub fn read_lock(&self) -> RwLockReadGuard<'_, CachedNamesAndAttachments> {
        read_lock(&self.names)
    }

    pub fn set_listen_addresses(&self, servers: Vec<(IfName, IpNetwork)>) {
        write_lock(&self.names).names.plain.servers = servers;
    }

    /// The tenants whose networks have changed since the last call.
    pub fn take_changed_tenants(&self) -> BTreeSet<TenantName> {
        std::mem::take(&mut write_lock(&self.names).tenants)
    }

    /// Reads this host's names from the local copy while the store is unreachable, and from the cache otherwise.
    pub async fn reload_local_copy_if_offline(&self) {
        self.reload_from_copy_or_cache(LOCAL_COPY_READ_INTERVAL)
            .await;
    }

    /// Waits for the records that have just been written.
    pub async fn wait_for_latest_records(&self) {
        self.reload_from_copy_or_cache(Duration::ZERO).await;
        if !self.cache.is_store_unresponsive() {
            self.sync_with_store(Duration::ZERO, STORE_CATCH_UP_TIMEOUT)
                .await;
        }
    }

    async fn reload_from_copy_or_cache(&self, age: Duration) {
        let asked = Instant::now();
        if let Some(remote) = &self.settings.remote
            && *self.outage_checked.lock().await + age.min(OUTAGE_CHECK_INTERVAL) <= asked
        {
            *self.outage_checked.lock().await = asked;
            (self.cache).set_store_unresponsive(remote.has_known_outage(&self.settings.state_dir));
        }
        let mut copied = self.copied.lock().await;
        if self.cache.is_current() && !self.cache.is_store_unresponsive() {
            if copied.take().is_some() {
                self.cache.read_contents(|contents| {
                    let mut known = write_lock(&self.names);
                    let prefix = keys::one_host_attachments_prefix(&known.host);
                    let own = contents.iter_prefix(&prefix);
                    let own = own.map(|(key, value)| (key.to_vec(), value.to_vec()));
                    known.replace_local_attachments(&own.collect());
                });
            }
        } else if copied.is_none_or(|last| last + age < asked) {
            *copied = Some(Instant::now());
            let settings = self.settings.clone();
            let has_networks = self.read_lock().has_networks;
            let read = tokio::task::spawn_blocking(move || {
                let ctx = settings
                    .build_context(StoreAccessMode::Claim, Interrupt::default())
                    .ok()?;
                let copy = ctx.records.open_local_copy()?;
                let own = copy
                    .get_prefix(&keys::one_host_attachments_prefix(&ctx.host))
                    .ok();
                let mut shared = Vec::new();
                if !has_networks {
                    for prefix in [
                        keys::networks_prefix(),
                        keys::services_ports_and_drains_prefix(),
                    ] {
                        shared.extend(
                            copy.get_prefix(&prefix)
                                .ok()?
                                .into_iter()
                                .map(|it| (it.key, it.value)),
                        );
                    }
                    let far = mesh::read_cached_remote_attachments(&ctx.state_dir).into_iter();
                    shared.extend(far.map(|(key, value)| (key.into_bytes(), value.into_bytes())));
                }
                own.zip(Some(shared))
            });
            if let Ok(Some((own, shared))) = read.await {
                let mut known = write_lock(&self.names);
                if !std::mem::replace(&mut known.has_networks, true) {
                    for (key, value) in shared {
                        known.add_store_record(&key, &value);
                    }
                }
                let own = own.into_iter().map(|pair| (pair.key, pair.value));
                known.replace_local_attachments(&own.collect());
            }
        }
    }

    /// Whether the host, an attachment or the tenant has this address. A record may be newer than the cache.
    pub async fn refresh_and_check_client_known(
        &self,
        tenant: Option<&TenantName>,
        client: IpAddr,
    ) -> bool {
        let account = || {
            self.read_lock()
                .names_for_tenant(tenant)
                .map(|names| names.quota_key_for(client))
        };
        if matches!(
            account(),
            Some(ClientQuotaKey::Stranger | ClientQuotaKey::Tenant(_))
        ) {
            self.refresh().await;
        }
        if tenant.is_some() && self.read_lock().is_client_record_missing(tenant, client) {
            self.wait_for_latest_records().await;
        }
        account().is_some_and(|account| account != ClientQuotaKey::Stranger)
    }

    /// Reads the newest records, unless that has just been done.
    pub async fn refresh(&self) {
        self.sync_with_store(MIN_REFRESH_INTERVAL, QUERY_STORE_SYNC_TIMEOUT)
            .await;
    }

    /// Waits until the names are no older than `age`, if the store answers within `patience`.
    async fn sync_with_store(&self, age: Duration, timeout: Duration) {
        if self.cache.is_store_unavailable() {
            return self.reload_from_copy_or_cache(age).await;
        }
        let asked = Instant::now();
        let cache = self.cache.clone();
        let synced = async {
            // One store request serves all waiting queries, and continues after they have timed out.
            let mut last = Arc::clone(&self.synced).lock_owned().await;
            if last.is_none_or(|last| last + age < asked) {
                *last = Some(Instant::now());
                let _ =
                    tokio::task::spawn_blocking(move || (cache.wait_until_current(), last).0).await;
            }
        };
        let _ = tokio::time::timeout(timeout, synced).await;
    }
}

/// Removes the record as it was, then adds it as it is.
fn remove_old_then_add_new_edits<'v, T>(
    record: &'v RecordBeforeAndAfter<'_, T>,
) -> impl Iterator<Item = (MapEditKind, &'v T)> {
    let both = [MapEditKind::Remove, MapEditKind::Add]
        .into_iter()
        .zip(record.before_and_after());
    both.filter_map(|(edit, record)| Some((edit, record?)))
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
