//! The names that the DNS server resolves, kept up to date from a cache of the records. While a shared
//! store is unreachable, this host's names come from the local copy, where its containers are recorded meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::{Mutex, Notify, mpsc};

use crate::joined::ENDED;
use crate::owners::NameOwners;
use crate::sandbox::Sandbox;
use crate::{
    Account, Container, Containers, Directory, Edit, JoinedLinks, Liveness, Names, Newest, Policy,
    Withheld,
};
use netpipe_context::{Purpose, Settings};
use netpipe_plan::router::names::UPLINKS;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::change::{CacheEvent, RecordChange, Versions};
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{IfName, NetworkName, TenantName};
use netpipe_store::{Contents, Kv as _};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;

/// How long a query waits for the store before it is answered from the cache.
const SOON: Duration = Duration::from_millis(300);

/// How long Docker's driver waits for the store, to learn whether netpipe answers in a container.
const CATCHES_UP: Duration = Duration::from_secs(2);

/// The minimum interval of store reads for unknown clients and refused names.
const STRANGERS: Duration = Duration::from_millis(50);

/// The minimum interval of reads of the local copy for known clients.
const COPY: Duration = Duration::from_millis(200);

/// The minimum interval of checks for an outage. Each opens a file, which is too slow for every query.
const OUTAGE_CHECK: Duration = Duration::from_millis(10);

pub struct CurrentNames {
    names: Arc<RwLock<Known>>,
    pub cache: RecordCache,
    settings: Settings,
    /// When the last wait for the cache began. Locked during a wait.
    synced: Arc<Mutex<Option<Instant>>>,
    /// When the local copy was last read; `None` while all names come from the cache.
    copied: Mutex<Option<Instant>>,
    outage_checked: Mutex<Instant>,
}

/// The names, and this host's records, which come from the cache or from the local copy.
#[derive(Default)]
pub struct Known {
    names: Directory,
    pub liveness: Liveness,
    pub containers: Containers,
    pub joined: JoinedLinks,
    pub owners: NameOwners,
    /// The last holders of this host's addresses in tenants. A job has often ended before `denied` is run.
    pub ended: Newest<(TenantName, IpAddr), AttachmentRecord>,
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
    /// The tenants whose networks have changed since [`CurrentNames::changed_tenants`].
    tenants: BTreeSet<TenantName>,
    /// Notified when `tenants` gets an entry.
    pub tenants_changed: Arc<Notify>,
}

impl Deref for Known {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        &self.names
    }
}

impl Known {
    pub fn new(host: String, boot: String, joined: JoinedLinks, withheld: Withheld) -> Self {
        let mut names = Directory::default();
        names.withheld = withheld;
        Self {
            names,
            liveness: Liveness::new(&host),
            joined,
            host,
            boot,
            ..Self::default()
        }
    }

    pub fn container(&self, cookie: u64) -> Container {
        self.joined.container(&self.containers, cookie)
    }

    /// A container's sandbox, if netpipe is to answer there in the place of Docker's server.
    pub fn replaced(&self, cookie: u64) -> Option<Sandbox> {
        let container = self.container(cookie);
        container.replaced(Policy::of(self, &container).needs_netpipe_dns())
    }

    /// Takes in a record that was not known before.
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.apply(key, &RecordChange::new(&self.host, key, None, Some(value)));
    }

    fn apply(&mut self, key: &[u8], change: &RecordChange<'_>) {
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
                let (before, now) = (before.as_deref(), record.now.bytes);
                match before == record.before.bytes {
                    true => self.set_attachment(record),
                    false => self.set_attachment(&Versions::of_attachment(key, before, now)),
                }
            }
            RecordChange::OtherAttachment(record) if record.before.bytes != record.now.bytes => {
                self.set_attachment(record);
            }
            RecordChange::Network(name, record) => self.set_network(name, record),
            RecordChange::Service(id, record) => {
                for (edit, record) in edits(record) {
                    self.names.edit_service(edit, id, record);
                }
            }
            RecordChange::Drain(host, drain) => {
                let drained = &mut self.names.withheld.drained;
                drained.remove(host);
                drained.extend(drain.now.exists().then(|| host.clone()));
            }
            RecordChange::Agent(host, agent) => {
                self.liveness.set(host, agent.now.exists(), Instant::now());
            }
            _ => {}
        }
    }

    fn set_attachment(&mut self, record: &Versions<'_, AttachmentRecord>) {
        for (edit, record) in edits(record) {
            self.names.edit(edit, record, &self.host);
            self.owners.note_attachment(edit, record);
            let is_here = record.owner.host == self.host && record.boot_id == self.boot;
            for key in record.in_tenant().map(|(tenant, ip)| (tenant.clone(), ip)) {
                match edit {
                    Edit::Remove if is_here && self.names.lacks(Some(&key.0), key.1) => {
                        self.ended.insert(key, record.clone(), ENDED);
                    }
                    _ => drop(self.ended.remove(&key)),
                }
            }
            if is_here && !record.awaits_engine() {
                self.containers.edit(edit, record);
                self.joined.notify(record.netns_cookie);
            } else if is_here {
                self.starting += if matches!(edit, Edit::Add) { 1 } else { -1 };
            }
        }
    }

    fn set_network(&mut self, name: &NetworkName, record: &Versions<'_, NetworkRecord>) {
        for (edit, NetworkRecord { spec, .. }) in edits(record) {
            if let Some(tenant) = &spec.tenant {
                self.tenants.insert(tenant.clone());
                self.tenants_changed.notify_one();
                if spec.outbound.is_some() || spec.exit.is_some() {
                    // Both decide whether netpipe answers in spite of `netpipe.dns=false`.
                    self.containers
                        .cookies()
                        .for_each(|it| self.joined.notify(it));
                }
                self.names.edit_network(edit, name.clone(), spec.clone());
            }
        }
    }

    /// Replaces the attachments of this host.
    fn set_own(&mut self, all: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let gone = self.own.keys().filter(|key| !all.contains_key(*key));
        for key in gone.cloned().collect::<Vec<_>>() {
            self.apply(&key, &RecordChange::new(&self.host, &key, None, None));
        }
        for (key, value) in all {
            self.add(key, value);
        }
    }

    /// Replaces all records. They are read before the lock is taken, so that queries do not wait.
    fn set_all(shared: &RwLock<Self>, contents: &Contents) {
        let mut listed = {
            let known = read(shared);
            let (host, boot) = (known.host.clone(), known.boot.clone());
            Self::new(host, boot, JoinedLinks::default(), known.withheld.clone())
        };
        listed.owners = read(shared).owners.clone();
        listed.owners.forget_attachments();
        listed.names.withheld.drained.clear();
        listed.has_networks = true;
        for prefix in [
            keys::networks(),
            keys::of_services(),
            keys::all_attachments(),
        ] {
            contents
                .prefix(&prefix)
                .for_each(|(key, value)| listed.add(key, &value));
        }
        let prefix = keys::agents();
        let agents = contents.prefix(&prefix);
        let agents = agents.filter_map(|(key, _)| keys::parse_agent(key));
        let mut known = write(shared);
        listed.liveness = known.liveness.clone();
        listed.liveness.set_all(&agents.collect(), Instant::now());
        listed.names.plain.servers = std::mem::take(&mut known.names.plain.servers);
        listed.tenants.append(&mut known.tenants);
        let tenants = known.all().filter_map(Names::tenant);
        listed.tenants.extend(tenants.cloned());
        listed.tenants_changed = Arc::clone(&known.tenants_changed);
        listed.tenants_changed.notify_one();
        listed.own_changed = Arc::clone(&known.own_changed);
        listed.joined = known.joined.clone();
        for cookie in (known.containers.cookies()).chain(listed.containers.cookies()) {
            listed.joined.notify(cookie);
        }
        *known = listed;
    }
}

impl CurrentNames {
    /// Follows the cache. `bridges_changed` is notified when the bridges in use may have changed.
    pub fn follow(
        cache: RecordCache,
        settings: Settings,
        known: Known,
        bridges_changed: mpsc::Sender<()>,
    ) -> Self {
        let host = known.host.clone();
        let names = Arc::new(RwLock::new(known));
        let (shared, users) = (Arc::clone(&names), keys::users_of_host(&host));
        let of_routers = [&users, UPLINKS.trim_end_matches('*').as_bytes()].concat();
        cache.subscribe(move |event, contents| {
            match event {
                CacheEvent::Changed(key, RecordChange::Other(_))
                    if key.starts_with(&users) && !key.starts_with(&of_routers) => {}
                CacheEvent::Changed(_, RecordChange::Other(_) | RecordChange::Address(..)) => {
                    return;
                }
                CacheEvent::Changed(key, change @ RecordChange::Network(..)) => {
                    write(&shared).apply(key, change);
                }
                CacheEvent::Changed(key, change) => return write(&shared).apply(key, change),
                CacheEvent::Listed => Known::set_all(&shared, contents),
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
    pub async fn load(&self) {
        let began = Instant::now();
        while !self.read().has_networks && !self.cache.is_lost() {
            tokio::time::sleep(Duration::from_millis(2)).await;
            if began.elapsed() > SOON {
                self.follow_copy().await;
            }
        }
        self.read_copy(Duration::ZERO).await;
    }

    pub fn read(&self) -> RwLockReadGuard<'_, Known> {
        read(&self.names)
    }

    pub fn set_servers(&self, servers: Vec<(IfName, IpNetwork)>) {
        write(&self.names).names.plain.servers = servers;
    }

    /// The tenants whose networks have changed since the last call.
    pub fn changed_tenants(&self) -> BTreeSet<TenantName> {
        std::mem::take(&mut write(&self.names).tenants)
    }

    /// Reads this host's names from the local copy while the store is unreachable, and from the cache otherwise.
    pub async fn follow_copy(&self) {
        self.read_copy(COPY).await;
    }

    /// Waits for the records that have just been written.
    pub async fn catch_up(&self) {
        self.read_copy(Duration::ZERO).await;
        if !self.cache.is_silent() {
            self.sync(Duration::ZERO, CATCHES_UP).await;
        }
    }

    async fn read_copy(&self, age: Duration) {
        let asked = Instant::now();
        if let Some(remote) = &self.settings.remote
            && *self.outage_checked.lock().await + age.min(OUTAGE_CHECK) <= asked
        {
            *self.outage_checked.lock().await = asked;
            (self.cache).set_silent(remote.has_outage(&self.settings.state_dir));
        }
        let mut copied = self.copied.lock().await;
        if self.cache.is_current() && !self.cache.is_silent() {
            if copied.take().is_some() {
                self.cache.read(|contents| {
                    let mut known = write(&self.names);
                    let prefix = keys::attachments(&known.host);
                    let own = contents.prefix(&prefix);
                    let own = own.map(|(key, value)| (key.to_vec(), value.to_vec()));
                    known.set_own(&own.collect());
                });
            }
        } else if copied.is_none_or(|last| last + age < asked) {
            *copied = Some(Instant::now());
            let (settings, has_networks) = (self.settings.clone(), self.read().has_networks);
            let read = tokio::task::spawn_blocking(move || {
                let ctx = settings
                    .context(Purpose::Claim, Interrupt::default())
                    .ok()?;
                let copy = ctx.records.copy()?;
                let own = copy.prefix(&keys::attachments(&ctx.host)).ok();
                let mut shared = Vec::new();
                if !has_networks {
                    for prefix in [keys::networks(), keys::of_services()] {
                        shared.extend(
                            copy.prefix(&prefix)
                                .ok()?
                                .into_iter()
                                .map(|it| (it.key, it.value)),
                        );
                    }
                    let far = mesh::saved_attachments(&ctx.state_dir).into_iter();
                    shared.extend(far.map(|(key, value)| (key.into_bytes(), value.into_bytes())));
                }
                own.zip(Some(shared))
            });
            if let Ok(Some((own, shared))) = read.await {
                let mut known = write(&self.names);
                if !std::mem::replace(&mut known.has_networks, true) {
                    for (key, value) in shared {
                        known.add(&key, &value);
                    }
                }
                let own = own.into_iter().map(|pair| (pair.key, pair.value));
                known.set_own(&own.collect());
            }
        }
    }

    /// Whether the host, an attachment or the tenant has this address. A record may be newer than the cache.
    pub async fn knows(&self, tenant: Option<&TenantName>, client: IpAddr) -> bool {
        let account = || self.read().of(tenant).map(|names| names.account(client));
        if matches!(account(), Some(Account::Stranger | Account::Tenant(_))) {
            self.refresh().await;
        }
        if tenant.is_some() && self.read().lacks(tenant, client) {
            self.catch_up().await;
        }
        account().is_some_and(|account| account != Account::Stranger)
    }

    /// Reads the newest records, unless that has just been done.
    pub async fn refresh(&self) {
        self.sync(STRANGERS, SOON).await;
    }

    /// Waits until the names are no older than `age`, if the store answers within `patience`.
    async fn sync(&self, age: Duration, patience: Duration) {
        if self.cache.is_away() {
            return self.read_copy(age).await;
        }
        let (asked, cache) = (Instant::now(), self.cache.clone());
        let synced = async {
            // One store request serves all waiting queries, and continues after they have timed out.
            let mut last = Arc::clone(&self.synced).lock_owned().await;
            if last.is_none_or(|last| last + age < asked) {
                *last = Some(Instant::now());
                let _ = tokio::task::spawn_blocking(move || (cache.sync(), last).0).await;
            }
        };
        let _ = tokio::time::timeout(patience, synced).await;
    }
}

/// Removes the record as it was, then adds it as it is.
fn edits<'v, T>(record: &'v Versions<'_, T>) -> impl Iterator<Item = (Edit, &'v T)> {
    let both = [Edit::Remove, Edit::Add].into_iter().zip(record.both());
    both.filter_map(|(edit, record)| Some((edit, record?)))
}

fn read(names: &RwLock<Known>) -> RwLockReadGuard<'_, Known> {
    names.read().unwrap_or_else(PoisonError::into_inner)
}

fn write(names: &RwLock<Known>) -> RwLockWriteGuard<'_, Known> {
    names.write().unwrap_or_else(PoisonError::into_inner)
}
