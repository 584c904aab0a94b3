//! Ranges of a store's keys in memory: listed once, then kept current by a watch.

mod catch_up;
mod contents;
mod follow;
mod packed;

use std::sync::{
    Arc, Condvar, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};
use std::thread::{self, ThreadId};

use crate::location::{Handle, Location};
use crate::watch::Waker;
use crate::{
    KeyRange, Kv, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Result, Revision,
    Txn, TxnResponse,
};
pub use contents::Contents;
use netpipe_base::{Context as _, Error, locked};

/// What a subscriber of a [`Cache`] is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change<'a> {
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
    /// The store answers again, and the changes since [`Change::Lost`] follow.
    Resumed,
}

type Subscriber = Box<dyn FnMut(Change<'_>, &Contents) + Send>;

/// Ranges of a store's keys in memory, kept current by a thread that ends with the last clone.
///
/// As a [`Kv`] it answers reads within one of its ranges from memory, also while the store is away.
/// Such a read sees all earlier writes through this cache, but may lag behind those of others: see
/// [`Cache::sync`]. All other calls, and reads before the first list, go to the store.
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _stop: Arc<Stop>,
}

/// Locks are taken in the order `subscribers`, `contents`, `progress`.
struct Shared {
    store: Handle,
    ranges: Vec<KeyRange>,
    /// Held from a change of the contents until all subscribers have heard of it.
    subscribers: Mutex<Vec<Subscriber>>,
    contents: RwLock<Contents>,
    progress: Mutex<Progress>,
    advanced: Condvar,
    /// Why the last attempt to watch the store failed.
    failure: Mutex<String>,
    waker: Waker,
    thread: OnceLock<ThreadId>,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    state: State,
    /// Contents and subscribers have all changes up to this revision.
    revision: Revision,
    /// The revision of this process's last write, which reads must see.
    wanted: Revision,
    must_list: bool,
    stopped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Starting,
    Current,
    Lost,
}

struct Stop(Arc<Shared>);

impl Drop for Stop {
    fn drop(&mut self) {
        locked(&self.0.progress).stopped = true;
        self.0.waker.wake();
    }
}

impl Cache {
    /// Starts to follow these ranges, and returns at once, whether the store answers or not.
    pub fn start(
        location: Location,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<Self, Error> {
        let cannot = || "cannot start the cache of the store".to_owned();
        let shared = Arc::new(Shared {
            store: Handle::new(location),
            ranges: ranges.into_iter().collect(),
            subscribers: Mutex::default(),
            contents: RwLock::default(),
            progress: Mutex::new(Progress {
                state: State::Starting,
                revision: 0,
                wanted: 0,
                must_list: true,
                stopped: false,
            }),
            advanced: Condvar::new(),
            failure: Mutex::default(),
            waker: Waker::new().or_failed(cannot)?,
            thread: OnceLock::new(),
        });
        let cache = Arc::clone(&shared);
        let started = thread::Builder::new()
            .name("kv-cache".into())
            .spawn(move || {
                cache.thread.get_or_init(|| thread::current().id());
                follow::run(&cache);
            });
        started.or_failed(cannot)?;
        let _stop = Arc::new(Stop(Arc::clone(&shared)));
        Ok(Self { shared, _stop })
    }

    /// Has `subscriber` called with each change, in order, for as long as the cache lives. A late
    /// subscriber is first told [`Change::Listed`] and [`Change::Lost`], as far as they apply.
    ///
    /// The contents that it gets have the change, and maybe some later ones that it is told next.
    /// It holds up the cache, so it must be quick, and must not call or own the cache.
    pub fn subscribe(&self, mut subscriber: impl FnMut(Change<'_>, &Contents) + Send + 'static) {
        let mut subscribers = locked(&self.shared.subscribers);
        self.replay(&mut subscriber);
        subscribers.push(Box::new(subscriber));
    }

    /// For a subscriber that passes changes on to others: `add` gets a new one of these after it has been told what
    /// a late subscriber is told, and before the next change.
    pub fn catch_up<S>(
        &self,
        mut late: S,
        tell: impl Fn(&mut S, Change<'_>, &Contents),
        add: impl FnOnce(S),
    ) {
        let _no_changes = locked(&self.shared.subscribers);
        self.replay(|change, contents| tell(&mut late, change, contents));
        add(late);
    }

    fn replay(&self, mut subscriber: impl FnMut(Change<'_>, &Contents)) {
        let contents = self.shared.contents();
        if contents.revision > 0 {
            subscriber(Change::Listed, &contents);
        }
        if locked(&self.shared.progress).state == State::Lost {
            subscriber(Change::Lost, &contents);
        }
    }

    /// Whether contents and subscribers have had the first list.
    pub fn is_listed(&self) -> bool {
        locked(&self.shared.progress).revision > 0
    }

    /// Whether the keys were listed and the store has not been lost since.
    pub fn is_current(&self) -> bool {
        locked(&self.shared.progress).state == State::Current
    }

    /// Whether the store has stopped answering, or has not answered the first try.
    pub fn is_lost(&self) -> bool {
        locked(&self.shared.progress).state == State::Lost
    }

    /// The reason, if the cache [is lost](Cache::is_lost).
    pub fn failure(&self) -> Option<String> {
        self.is_lost().then(|| locked(&self.shared.failure).clone())
    }

    /// Returns when contents and subscribers have every change that the store had made before this
    /// call. It costs one short read, and a progress request if the cache is behind.
    ///
    /// # Errors
    /// Those of a read, after as long a wait; [`Cache::is_lost`] does not wait.
    pub fn sync(&self) -> Result<()> {
        self.sync_with(&*self.shared.store.get()?)
    }

    /// The same for a caller that has opened the cache's store itself, with time limits of its own.
    pub fn sync_with(&self, store: &dyn Kv) -> Result<()> {
        self.shared.sync(store)
    }

    /// Reads the contents in place, without waiting; the cache stands still meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&Contents) -> T) -> T {
        read(&self.shared.contents())
    }

    /// Whether a request is for current keys within one of the ranges, in their order.
    pub fn covers(&self, request: &RangeRequest) -> bool {
        let mut ranges = self.shared.ranges.iter();
        Contents::answers(request)
            && ranges.any(|range| range.covers(&request.key, &request.range_end))
    }

    /// Answers a read from memory; `None` if only the store can.
    pub fn cached(&self, request: &RangeRequest) -> Option<RangeResponse> {
        let progress = *locked(&self.shared.progress);
        if progress.revision == 0 || !self.covers(request) {
            return None;
        }
        if progress.wanted > progress.revision && progress.state != State::Lost {
            self.shared.reach(progress.wanted).ok()?;
        }
        Some(self.shared.contents().range(request))
    }

    /// Has later reads see this revision or a newer one, unless the store is lost.
    fn expect(&self, revision: Revision) {
        let mut progress = locked(&self.shared.progress);
        progress.wanted = progress.wanted.max(revision);
    }
}

impl Shared {
    fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn contents_mut(&self) -> RwLockWriteGuard<'_, Contents> {
        let contents = self.contents.write();
        contents.unwrap_or_else(PoisonError::into_inner)
    }

    fn advance(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut locked(&self.progress));
        self.advanced.notify_all();
    }

    fn notify(&self, subscribers: &mut [Subscriber], change: Change<'_>) {
        let contents = self.contents();
        for subscriber in subscribers {
            subscriber(change, &contents);
        }
    }
}

impl Kv for Cache {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        match self.cached(request) {
            Some(found) => Ok(found),
            None => self.shared.store.get()?.range(request),
        }
    }

    // A transaction whose compares fail counts too: its caller reads again to see why.
    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        let done = self.shared.store.for_writing()?.txn(txn);
        done.inspect(|done| self.expect(done.revision))
    }

    fn txn_later(&self, txn: &Txn) -> Result<TxnResponse> {
        let done = self.shared.store.for_writing()?.txn_later(txn);
        done.inspect(|done| self.expect(done.revision))
    }

    fn compact(&self, revision: Revision) -> Result<Revision> {
        self.shared.store.for_writing()?.compact(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> Result<LeaseGrant> {
        self.shared.store.for_writing()?.lease_grant(ttl, id)
    }

    fn lease_revoke(&self, id: LeaseId) -> Result<Revision> {
        let done = self.shared.store.for_writing()?.lease_revoke(id);
        done.inspect(|revision| self.expect(*revision))
    }

    fn lease_keepalive(&self, id: LeaseId) -> Result<i64> {
        self.shared.store.for_writing()?.lease_keepalive(id)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<LeaseTtl> {
        self.shared.store.get()?.lease_time_to_live(id, keys)
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        self.shared.store.get()?.leases()
    }
}
