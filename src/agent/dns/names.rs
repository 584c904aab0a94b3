//! The names that the server answers with, kept current from the agent's cache of the records.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::sync::{Mutex, mpsc};

use crate::ops::dns::{Edit, Names};
use crate::registry::cache::RecordCache;
use crate::registry::{found, keys};
use crate::spec::IfName;
use netpipe_store::{Change, Contents};

/// How long a question waits for the store, before it is answered with what is known.
const SOON: Duration = Duration::from_millis(300);

/// The store is asked at most once in this time for clients that have no record.
const STRANGERS: Duration = Duration::from_millis(50);

pub struct CurrentNames {
    names: Arc<RwLock<Names>>,
    cache: RecordCache,
    /// When the last wait for the cache began; locked while one lasts.
    synced: Arc<Mutex<Option<Instant>>>,
}

impl CurrentNames {
    /// Follows the cache. `bridges_changed` is told when other bridges may be in use.
    pub fn follow(cache: RecordCache, host: String, bridges_changed: mpsc::Sender<()>) -> Self {
        let names = Arc::<RwLock<Names>>::default();
        let (shared, attachments) = (Arc::clone(&names), keys::all_attachments());
        let of_bridges = [keys::networks(), keys::users_of_host(&host)];
        cache.subscribe(move |change, contents| {
            match change {
                Change::Key { key, before, now } if key.starts_with(&attachments) => {
                    let edits = [(Edit::Remove, before), (Edit::Add, now)];
                    let mut names = write(&shared);
                    for (edit, value) in edits {
                        if let Some(Ok(record)) = value.map(|value| found::read(key, value)) {
                            names.edit(edit, &record, &host);
                        }
                    }
                    return;
                }
                Change::Key { key, .. } if of_bridges.iter().any(|of| key.starts_with(of)) => {}
                Change::Listed => {
                    let mut listed = list(contents, &host);
                    let mut names = write(&shared);
                    listed.servers = std::mem::take(&mut names.servers);
                    *names = listed;
                }
                _ => return,
            }
            // One that waits already stands for this one too.
            let _ = bridges_changed.try_send(());
        });
        Self {
            names,
            cache,
            synced: Arc::default(),
        }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, Names> {
        self.names.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_servers(&self, servers: Vec<(IfName, IpNetwork)>) {
        write(&self.names).servers = servers;
    }

    /// Whether an attachment has this address. Its record may be newer than the cache, or about to
    /// get its sandbox.
    pub async fn knows(&self, client: IpAddr) -> bool {
        let is_known = || self.read().of_address(client).is_some();
        if !is_known() {
            self.sync(STRANGERS).await;
        }
        if self.read().awaits_docker(client) {
            self.sync(Duration::ZERO).await;
        }
        is_known()
    }

    /// Waits until the names are no older than `age`, if the store answers soon.
    async fn sync(&self, age: Duration) {
        if self.cache.is_lost() {
            return;
        }
        let (asked, cache) = (Instant::now(), self.cache.clone());
        let synced = async {
            // One question to the store serves all who wait; it goes on if nobody waits any more.
            let mut last = Arc::clone(&self.synced).lock_owned().await;
            if last.is_none_or(|last| last + age < asked) {
                *last = Some(Instant::now());
                let _ = tokio::task::spawn_blocking(move || (cache.sync(), last).0).await;
            }
        };
        let _ = tokio::time::timeout(SOON, synced).await;
    }
}

fn write(names: &RwLock<Names>) -> RwLockWriteGuard<'_, Names> {
    names.write().unwrap_or_else(PoisonError::into_inner)
}

fn list(contents: &Contents, host: &str) -> Names {
    let mut names = Names::default();
    for (key, value) in contents.prefix(&keys::all_attachments()) {
        if let Ok(record) = found::read(key, &value) {
            names.edit(Edit::Add, &record, host);
        }
    }
    names
}
