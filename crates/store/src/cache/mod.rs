//! Ranges of a store's keys in memory: listed once, then kept current by a watch.

mod catch_up;
mod compressed_value;
mod contents;
mod watch_loop;

use std::sync::{
    Arc, Condvar, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};
use std::thread::{self, ThreadId};

use crate::location::{LazyStoreHandle, StoreLocation};
use crate::watch::WatchWaker;
use crate::{
    KeyRange, Kv, KvResult, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision,
    Txn, TxnResponse,
};
pub use contents::CacheContents;
use netpipe_base::{Error, ResultExt as _, lock_ignoring_poison};

/// What a subscriber of a [`KvCache`] is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvCacheEvent<'a> {
    /// A key was written or deleted; the values before and after.
    Key {
        key: &'a [u8],
        before: Option<&'a [u8]>,
        now: Option<&'a [u8]>,
    },
    /// The keys were listed, for the first time or again: any of them may have changed, and the
    /// store answers.
    Listed,
    /// The store has stopped answering. The contents stay.
    Lost,
    /// The store answers again, and the changes since [`KvCacheEvent::Lost`] follow.
    Resumed,
}

type SubscriberCallback = Box<dyn FnMut(KvCacheEvent<'_>, &CacheContents) + Send>;

/// Ranges of a store's keys in memory, kept current by a thread that ends with the last clone.
///
/// As a [`Kv`] it answers reads within one of its ranges from memory, also while the store is away.
/// Such a read sees all earlier writes through this cache, but may lag behind those of others: see
/// [`KvCache::wait_until_current`]. All other calls, and reads before the first list, go to the store.
#[derive(Clone)]
pub struct KvCache {
    shared: Arc<CacheInner>,
    _stop: Arc<StopThreadOnDrop>,
}

/// Locks are taken in the order `subscribers`, `contents`, `progress`.
struct CacheInner {
    store: LazyStoreHandle,
    ranges: Vec<KeyRange>,
    /// Held from a change of the contents until all subscribers have heard of it.
    subscribers: Mutex<Vec<SubscriberCallback>>,
    contents: RwLock<CacheContents>,
    progress: Mutex<SyncProgress>,
    advanced: Condvar,
    /// Why the last attempt to watch the store failed.
    failure: Mutex<String>,
    waker: WatchWaker,
    thread: OnceLock<ThreadId>,
}

#[derive(Debug, Clone, Copy)]
struct SyncProgress {
    state: ConnectionState,
    /// Contents and subscribers have all changes up to this revision.
    revision: Revision,
    /// The revision of this process's last write, which reads must see.
    wanted: Revision,
    must_list: bool,
    stopped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Starting,
    Current,
    Lost,
}

struct StopThreadOnDrop(Arc<CacheInner>);

impl Drop for StopThreadOnDrop {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.0.progress).stopped = true;
        self.0.waker.wake();
    }
}

impl KvCache {
    /// Starts to follow these ranges, and returns at once, whether the store answers or not.
    pub fn start(
        location: StoreLocation,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> KvResult<Self, Error> {
        let cannot = || "cannot start the cache of the store".to_owned();
        let shared = Arc::new(CacheInner {
            store: LazyStoreHandle::new(location),
            ranges: ranges.into_iter().collect(),
            subscribers: Mutex::default(),
            contents: RwLock::default(),
            progress: Mutex::new(SyncProgress {
                state: ConnectionState::Starting,
                revision: 0,
                wanted: 0,
                must_list: true,
                stopped: false,
            }),
            advanced: Condvar::new(),
            failure: Mutex::default(),
            waker: WatchWaker::new().or_fail_with(cannot)?,
            thread: OnceLock::new(),
        });
        let cache = Arc::clone(&shared);
        let started = thread::Builder::new()
            .name("kv-cache".into())
            .spawn(move || {
                cache.thread.get_or_init(|| thread::current().id());
                watch_loop::keep_cache_synced_until_stopped(&cache);
            });
        started.or_fail_with(cannot)?;
        let _stop = Arc::new(StopThreadOnDrop(Arc::clone(&shared)));
        Ok(Self { shared, _stop })
    }

    /// Has `subscriber` called with each change, in order, for as long as the cache lives. A late
    /// subscriber is first told [`KvCacheEvent::Listed`] and [`KvCacheEvent::Lost`], as far as they apply.
    ///
    /// The contents that it gets have the change, and maybe some later ones that it is told next.
    /// It holds up the cache, so it must be quick, and must not call or own the cache.
    pub fn subscribe(
        &self,
        mut subscriber: impl FnMut(KvCacheEvent<'_>, &CacheContents) + Send + 'static,
    ) {
        let mut subscribers = lock_ignoring_poison(&self.shared.subscribers);
        self.replay_state_to(&mut subscriber);
        subscribers.push(Box::new(subscriber));
    }

    /// For a subscriber that passes changes on to others: `add` gets a new one of these after it has been told what
    /// a late subscriber is told, and before the next change.
    pub fn add_late_subscriber<S>(
        &self,
        mut late: S,
        tell: impl Fn(&mut S, KvCacheEvent<'_>, &CacheContents),
        add: impl FnOnce(S),
    ) {
        let _no_changes = lock_ignoring_poison(&self.shared.subscribers);
        self.replay_state_to(|change, contents| tell(&mut late, change, contents));
        add(late);
    }

    fn replay_state_to(&self, mut subscriber: impl FnMut(KvCacheEvent<'_>, &CacheContents)) {
        let contents = self.shared.contents();
        if contents.revision > 0 {
            subscriber(KvCacheEvent::Listed, &contents);
        }
        if lock_ignoring_poison(&self.shared.progress).state == ConnectionState::Lost {
            subscriber(KvCacheEvent::Lost, &contents);
        }
    }

    /// Whether contents and subscribers have had the first list.
    pub fn has_initial_list(&self) -> bool {
        lock_ignoring_poison(&self.shared.progress).revision > 0
    }

    /// Whether the keys were listed and the store has not been lost since.
    pub fn is_current(&self) -> bool {
        lock_ignoring_poison(&self.shared.progress).state == ConnectionState::Current
    }

    /// Whether the store has stopped answering, or has not answered the first try.
    pub fn is_disconnected(&self) -> bool {
        lock_ignoring_poison(&self.shared.progress).state == ConnectionState::Lost
    }

    /// The reason, if the cache [is lost](KvCache::is_disconnected).
    pub fn disconnect_reason(&self) -> Option<String> {
        self.is_disconnected()
            .then(|| lock_ignoring_poison(&self.shared.failure).clone())
    }

    /// Returns when contents and subscribers have every change that the store had made before this
    /// call. It costs one short read, and a progress request if the cache is behind.
    ///
    /// # Errors
    /// Those of a read, after as long a wait; [`KvCache::is_disconnected`] does not wait.
    pub fn wait_until_current(&self) -> KvResult<()> {
        self.wait_until_current_with(&*self.shared.store.get_or_open()?)
    }

    /// The same for a caller that has opened the cache's store itself, with time limits of its own.
    pub fn wait_until_current_with(&self, store: &dyn Kv) -> KvResult<()> {
        self.shared.wait_until_current(store)
    }

    /// Reads the contents in place, without waiting; the cache stands still meanwhile.
    pub fn read_contents<T>(&self, read: impl FnOnce(&CacheContents) -> T) -> T {
        read(&self.shared.contents())
    }

    /// Whether a request is for current keys within one of the ranges, in their order.
    pub fn covers_request(&self, request: &RangeRequest) -> bool {
        let mut ranges = self.shared.ranges.iter();
        CacheContents::supports_request(request)
            && ranges.any(|range| range.contains_range(&request.key, &request.range_end))
    }

    /// Answers a read from memory; `None` if only the store can.
    pub fn range_from_memory(&self, request: &RangeRequest) -> Option<RangeResponse> {
        let progress = *lock_ignoring_poison(&self.shared.progress);
        if progress.revision == 0 || !self.covers_request(request) {
            return None;
        }
        if progress.wanted > progress.revision && progress.state != ConnectionState::Lost {
            self.shared.wait_for_revision(progress.wanted).ok()?;
        }
        Some(self.shared.contents().range(request))
    }

    /// Has later reads see this revision or a newer one, unless the store is lost.
    fn raise_min_read_revision(&self, revision: Revision) {
        let mut progress = lock_ignoring_poison(&self.shared.progress);
        progress.wanted = progress.wanted.max(revision);
    }
}

impl CacheInner {
    fn contents(&self) -> RwLockReadGuard<'_, CacheContents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn contents_mut(&self) -> RwLockWriteGuard<'_, CacheContents> {
        let contents = self.contents.write();
        contents.unwrap_or_else(PoisonError::into_inner)
    }

    fn update_progress(&self, change: impl FnOnce(&mut SyncProgress)) {
        change(&mut lock_ignoring_poison(&self.progress));
        self.advanced.notify_all();
    }

    fn notify_subscribers(&self, subscribers: &mut [SubscriberCallback], change: KvCacheEvent<'_>) {
        let contents = self.contents();
        for subscriber in subscribers {
            subscriber(change, &contents);
        }
    }
}

impl Kv for KvCache {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        match self.range_from_memory(request) {
            Some(found) => Ok(found),
            None => self.shared.store.get_or_open()?.range(request),
        }
    }

    // A transaction whose compares fail counts too: its caller reads again to see why.
    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let done = self.shared.store.open_for_writing()?.txn(txn);
        done.inspect(|done| self.raise_min_read_revision(done.revision))
    }

    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let done = self.shared.store.open_for_writing()?.txn_unsynced(txn);
        done.inspect(|done| self.raise_min_read_revision(done.revision))
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        self.shared.store.open_for_writing()?.compact(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        self.shared.store.open_for_writing()?.lease_grant(ttl, id)
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        let done = self.shared.store.open_for_writing()?.lease_revoke(id);
        done.inspect(|revision| self.raise_min_read_revision(*revision))
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.shared.store.open_for_writing()?.lease_keepalive(id)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        self.shared
            .store
            .get_or_open()?
            .lease_time_to_live(id, keys)
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.shared.store.get_or_open()?.list_leases()
    }
}
