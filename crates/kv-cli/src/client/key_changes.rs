//! Keys that a verb waits for, also while members die.

use std::sync::Arc;

use tokio::sync::Notify;

use super::lease::RETRY_INTERVAL;
use super::prelude::*;
use super::store::{LocalOrRemoteStore, server_required_error};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::watch::{WatchWaker, WatchableKv as _};
use netpipe_store::{KeyRange, Kv, KvCache, KvCacheEvent, StoreLocation};

/// The keys of a range, each time that they may have changed.
pub struct KeyRangeWatcher<'a> {
    remote: &'a KvServerConnection,
    request: RangeRequest,
    has_read: bool,
    /// Started by the first wait, with the notice of its changes.
    cache: Option<(KvCache, Arc<Notify>)>,
}

impl<'a> KeyRangeWatcher<'a> {
    pub fn new(remote: &'a KvServerConnection, (key, range_end): (Vec<u8>, Vec<u8>)) -> Self {
        Self {
            remote,
            request: RangeRequest::for_range(key, range_end),
            has_read: false,
            cache: None,
        }
    }

    /// The keys as they are now; from the second call on, after the next change. Only the first call
    /// fails if no server answers.
    pub async fn next_snapshot(&mut self) -> Result<pb::RangeResponse> {
        if !self.has_read {
            let remote = self.remote;
            let found = call_rpc!(
                remote.call_with_failover(kv.range(pb::RangeRequest::from(self.request.clone())))
            )?;
            self.has_read = true;
            return Ok(found);
        }
        let (cache, changed) = match &self.cache {
            Some(started) => started,
            None => self.cache.insert(self.start_watch_cache()?),
        };
        changed.notified().await;
        Ok(cache.range(&self.request)?.into())
    }

    /// Has the next call return the keys as they are then.
    pub fn reset(&mut self) {
        (self.has_read, self.cache) = (false, None);
    }

    fn start_watch_cache(&self) -> Result<(KvCache, Arc<Notify>)> {
        let location = StoreLocation::Shared {
            access: Box::new(self.remote.client_config().clone()),
            prefix: String::new(),
            mark: WRITE_MARKER_PREFIX.to_vec(),
        };
        let range = KeyRange::new(self.request.key.clone(), self.request.range_end.clone());
        let cache = KvCache::start(location, [range])?;
        let changed = Arc::new(Notify::new());
        let tell = Arc::clone(&changed);
        cache.subscribe(move |change, _| {
            if matches!(change, KvCacheEvent::Key { .. } | KvCacheEvent::Listed) {
                tell.notify_one();
            }
        });
        Ok((cache, changed))
    }
}

/// Each change writes a key below this one, by which one that nobody answered for is looked up.
const WRITE_MARKER_PREFIX: &[u8] = b"netpipe/changes/";

/// A store whose keys are changed in turns with others: each change is made once, whichever member
/// dies meanwhile.
pub struct ExactlyOnceWriteStore {
    pub kv: Arc<dyn Kv>,
    server: Option<Arc<EtcdKv>>,
}

impl ExactlyOnceWriteStore {
    /// The store for changes of what has this name.
    pub fn from_store(store: LocalOrRemoteStore, name: &[u8]) -> Result<Self> {
        let (kv, server): (Arc<dyn Kv>, _) = match store {
            LocalOrRemoteStore::Local(kv) => (Arc::new(*kv), None),
            LocalOrRemoteStore::Remote(server) => {
                let kv = Arc::new(
                    EtcdKv::open(server.client_config())?
                        .with_marker_key([WRITE_MARKER_PREFIX, name].concat()),
                );
                (kv.clone(), Some(kv))
            }
        };
        Ok(Self { kv, server })
    }

    /// Returns when a key of the range has changed since a revision, or may have.
    pub fn wait_for_change(
        &self,
        verb: &str,
        (key, end): (Vec<u8>, Vec<u8>),
        revision: i64,
    ) -> Result<()> {
        let server = self
            .server
            .clone()
            .ok_or_else(|| server_required_error(verb))?;
        let waker = WatchWaker::new().or_fail_with(|| "cannot watch the store".into())?;
        let watch = server.watch(&KeyRange::new(key, end), revision + 1, &waker);
        let waited = watch.and_then(|mut watch| {
            while watch.next_batch()?.events.is_empty() {}
            Ok(())
        });
        // Without a server, the next read says so; it has the patience for another leader.
        if waited.is_err() {
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }
}
