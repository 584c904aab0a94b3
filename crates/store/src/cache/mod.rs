//! An in-memory copy of some key ranges of the store, which keeps itself current, so that the agent
//! need not ask a remote store each time, and can answer while that is down.
//!
//! A background thread first *lists* the ranges, which means reading all their keys, and then
//! follows a watch. *Subscribers* are called with each change.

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvCacheEvent<'a> {
    /// A key was written or deleted. `before` and `after` are its values, or `None` if it did not
    /// exist.
    Key { key: &'a [u8], before: Option<&'a [u8]>, after: Option<&'a [u8]> },
    /// All keys were loaded, for the first time or again. Any key may have changed, and the store
    /// is reachable.
    Listed,
    /// The store has stopped responding. The cache keeps its contents.
    Lost,
    /// The store responds again. The changes since [`KvCacheEvent::Lost`] follow.
    Resumed,
}

type SubscriberCallback = Box<dyn FnMut(KvCacheEvent<'_>, &CacheContents) + Send>;

/// Key ranges of a store in memory, kept current by a thread that stops when the last clone is
/// dropped.
///
/// As a [`Kv`], the cache serves the reads that [`KvCache::covers_request`] accepts from memory,
/// even while the store is unreachable. While the store is reachable, these reads see all earlier
/// writes through this cache, but may lag behind other writers: see
/// [`KvCache::wait_until_current`]. Other reads and all writes go to the store, as do reads before
/// the keys have first been loaded.
#[derive(Clone)]
pub struct KvCache {
    inner: Arc<CacheInner>,
    _stop: Arc<StopThreadOnDrop>,
}

/// The state shared with the cache's thread. The lock order is `subscribers`, `contents`,
/// `progress`.
struct CacheInner {
    store: LazyStoreHandle,
    ranges: Vec<KeyRange>,
    /// Locked from each change of `contents` until all subscribers have been notified of it.
    subscribers: Mutex<Vec<SubscriberCallback>>,
    contents: RwLock<CacheContents>,
    progress: Mutex<SyncProgress>,
    progress_changed: Condvar,
    last_error: Mutex<String>,
    waker: WatchWaker,
    /// The id of the cache's thread, which must never wait for itself.
    thread: OnceLock<ThreadId>,
}

#[derive(Debug, Clone, Copy)]
struct SyncProgress {
    state: ConnectionState,
    /// The revision up to which all changes have been applied to the contents and sent to the
    /// subscribers; 0 before the keys are first loaded.
    revision: Revision,
    /// The revision of the last write through this cache, which reads must see.
    min_read_revision: Revision,
    /// Whether the cache's thread must load all keys from the store, instead of continuing its
    /// watch.
    must_list: bool,
    stopped: bool,
}

impl SyncProgress {
    fn has_loaded_keys_once(&self) -> bool {
        self.revision > 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    /// The first attempt to load the keys has not finished.
    Starting,
    /// The keys have been loaded, and the store is considered reachable.
    Current,
    /// The last attempt to connect to the store failed.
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
    /// Starts caching `ranges` in a background thread. Returns immediately, even if the store is
    /// unreachable.
    pub fn start(
        location: StoreLocation,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> KvResult<Self, Error> {
        let start_error = || "cannot start the cache of the store".to_owned();
        let inner = Arc::new(CacheInner {
            store: LazyStoreHandle::new(location),
            ranges: ranges.into_iter().collect(),
            subscribers: Mutex::default(),
            contents: RwLock::default(),
            progress: Mutex::new(SyncProgress {
                state: ConnectionState::Starting,
                revision: 0,
                min_read_revision: 0,
                must_list: true,
                stopped: false,
            }),
            progress_changed: Condvar::new(),
            last_error: Mutex::default(),
            waker: WatchWaker::new().or_fail_with(start_error)?,
            thread: OnceLock::new(),
        });

        let thread_inner = Arc::clone(&inner);
        thread::Builder::new()
            .name("kv-cache".into())
            .spawn(move || {
                thread_inner.thread.get_or_init(|| thread::current().id());
                watch_loop::keep_cache_synced_until_stopped(&thread_inner);
            })
            .or_fail_with(start_error)?;

        let _stop = Arc::new(StopThreadOnDrop(Arc::clone(&inner)));
        Ok(Self { inner, _stop })
    }

    /// Calls `subscriber` with each change, in order, for as long as the cache lives. The
    /// subscriber first gets [`KvCacheEvent::Listed`] if the keys are already loaded, and
    /// [`KvCacheEvent::Lost`] if the store is currently unreachable.
    ///
    /// The contents passed to the subscriber include the change, and possibly later changes that it
    /// has not been sent yet. The subscriber blocks the cache, so it must be quick, and must not
    /// call or own the cache.
    pub fn subscribe(
        &self,
        mut subscriber: impl FnMut(KvCacheEvent<'_>, &CacheContents) + Send + 'static,
    ) {
        let mut subscribers = lock_ignoring_poison(&self.inner.subscribers);
        self.send_initial_events_to_subscriber(&mut subscriber);
        subscribers.push(Box::new(subscriber));
    }

    /// Adds a listener to a subscriber that passes the cache's events on to its own list of
    /// listeners, so that the new listener misses no event and gets none twice.
    ///
    /// First `notify` gives `listener` the events that [`KvCache::subscribe`] would start with.
    /// Then `register` must add it to that list. The cache cannot change in between.
    pub fn add_listener_after_replaying_state<S>(
        &self,
        mut listener: S,
        notify: impl Fn(&mut S, KvCacheEvent<'_>, &CacheContents),
        register: impl FnOnce(S),
    ) {
        let _no_changes = lock_ignoring_poison(&self.inner.subscribers);
        self.send_initial_events_to_subscriber(|event, contents| {
            notify(&mut listener, event, contents);
        });
        register(listener);
    }

    fn send_initial_events_to_subscriber(
        &self,
        mut subscriber: impl FnMut(KvCacheEvent<'_>, &CacheContents),
    ) {
        let contents = self.inner.contents();
        if contents.revision > 0 {
            subscriber(KvCacheEvent::Listed, &contents);
        }
        if lock_ignoring_poison(&self.inner.progress).state == ConnectionState::Lost {
            subscriber(KvCacheEvent::Lost, &contents);
        }
    }

    /// Returns whether the keys have been loaded for the first time, and the subscribers notified.
    pub fn has_finished_initial_load(&self) -> bool {
        lock_ignoring_poison(&self.inner.progress).has_loaded_keys_once()
    }

    /// Returns whether the keys have been loaded and the store is currently connected. The cache
    /// may still lag behind the store; see [`KvCache::wait_until_current`].
    pub fn is_current(&self) -> bool {
        lock_ignoring_poison(&self.inner.progress).state == ConnectionState::Current
    }

    pub fn is_disconnected(&self) -> bool {
        lock_ignoring_poison(&self.inner.progress).state == ConnectionState::Lost
    }

    pub fn disconnect_reason(&self) -> Option<String> {
        self.is_disconnected().then(|| lock_ignoring_poison(&self.inner.last_error).clone())
    }

    /// Waits until every change made to the store before this call has reached the cached contents
    /// and the subscribers. This costs one small read, and a progress request if the cache is
    /// behind.
    ///
    /// # Errors
    ///
    /// Fails if the read fails or times out. To check the connection without waiting, use
    /// [`KvCache::is_disconnected`].
    pub fn wait_until_current(&self) -> KvResult<()> {
        self.wait_until_synced_using_store_handle(&*self.inner.store.get_or_open()?)
    }

    /// Like [`KvCache::wait_until_current`], but reads through the caller's handle to the cached
    /// store, which may have shorter timeouts.
    pub fn wait_until_synced_using_store_handle(&self, store: &dyn Kv) -> KvResult<()> {
        self.inner.wait_until_current(store)
    }

    /// Runs `read` on the current contents, without copying or waiting. Updates are blocked until
    /// it returns.
    pub fn with_read_locked_contents<T>(&self, read: impl FnOnce(&CacheContents) -> T) -> T {
        read(&self.inner.contents())
    }

    /// Returns whether the cache can serve a request: current keys, in key order, without revision
    /// filters, within one cached range.
    pub fn covers_request(&self, request: &RangeRequest) -> bool {
        CacheContents::supports_request(request)
            && self
                .inner
                .ranges
                .iter()
                .any(|range| range.contains_range(&request.key, &request.range_end))
    }

    /// Serves a read from memory, first waiting for this cache's own writes to arrive. Returns
    /// `None` if the read must go to the store.
    pub fn range_from_memory(&self, request: &RangeRequest) -> Option<RangeResponse> {
        let progress = *lock_ignoring_poison(&self.inner.progress);
        if progress.revision == 0 || !self.covers_request(request) {
            return None;
        }

        let lacks_own_write = progress.min_read_revision > progress.revision;
        // Wait for the caller's own write to come back through the watch, unless the store is down.
        // If the wait fails, the read goes to the store.
        if lacks_own_write && progress.state != ConnectionState::Lost {
            self.inner.wait_for_revision(progress.min_read_revision).ok()?;
        }
        Some(self.inner.contents().range(request))
    }

    /// Makes later reads wait for this revision, unless the store is unreachable.
    fn raise_min_read_revision(&self, revision: Revision) {
        let mut progress = lock_ignoring_poison(&self.inner.progress);
        progress.min_read_revision = progress.min_read_revision.max(revision);
    }
}

impl CacheInner {
    fn contents(&self) -> RwLockReadGuard<'_, CacheContents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn contents_mut(&self) -> RwLockWriteGuard<'_, CacheContents> {
        self.contents.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_progress(&self, change: impl FnOnce(&mut SyncProgress)) {
        change(&mut lock_ignoring_poison(&self.progress));
        self.progress_changed.notify_all();
    }

    fn notify_subscribers(&self, subscribers: &mut [SubscriberCallback], event: KvCacheEvent<'_>) {
        let contents = self.contents();
        for subscriber in subscribers {
            subscriber(event, &contents);
        }
    }
}

impl Kv for KvCache {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        match self.range_from_memory(request) {
            Some(response) => Ok(response),
            None => self.inner.store.get_or_open()?.range(request),
        }
    }

    // Make later reads wait for this revision even if the compares fail, because the caller will
    // then read the keys again to see what changed.
    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let response = self.inner.store.open_for_writing()?.txn(txn)?;
        self.raise_min_read_revision(response.revision);
        Ok(response)
    }

    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let response = self.inner.store.open_for_writing()?.txn_unsynced(txn)?;
        self.raise_min_read_revision(response.revision);
        Ok(response)
    }

    fn list_member_urls(&self) -> Option<Vec<String>> {
        if !self.is_current() {
            return None;
        }
        self.inner.store.get_or_open().ok()?.list_member_urls()
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        self.inner.store.open_for_writing()?.compact(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        self.inner.store.open_for_writing()?.lease_grant(ttl, id)
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        let revision = self.inner.store.open_for_writing()?.lease_revoke(id)?;
        self.raise_min_read_revision(revision);
        Ok(revision)
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.inner.store.open_for_writing()?.lease_keepalive(id)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        self.inner.store.get_or_open()?.lease_time_to_live(id, keys)
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.inner.store.get_or_open()?.list_leases()
    }
}
