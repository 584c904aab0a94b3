//! Helpers that let a `netpipe kv` subcommand carry on when a server of the cluster fails while the
//! subcommand is running.

use std::sync::Arc;

use tokio::sync::Notify;

use super::lease::RETRY_INTERVAL;
use super::prelude::*;
use super::store::{KvCommandStore, server_required_error};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::watch::{WatchWaker, WatchableKv as _};
use netpipe_store::{KeyRange, Kv, KvCache, KvCacheEvent, StoreLocation};

pub struct KeyRangeWatcher<'a> {
    remote: &'a KvServerConnection,
    request: RangeRequest,
    has_read: bool,
    /// The watch cache and its change notification. The first wait starts the cache.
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

    /// Returns the range's keys: immediately on the first call, and on later calls once they may
    /// have changed. The first call, and the first after a `reset`, fails if no server answers.
    pub async fn next_snapshot(&mut self) -> Result<pb::RangeResponse> {
        if !self.has_read {
            let remote = self.remote;
            let response = call_rpc!(
                remote.call_with_failover(kv.range(pb::RangeRequest::from(self.request.clone())))
            )?;
            self.has_read = true;
            return Ok(response);
        }

        let (cache, changed) = match &self.cache {
            Some(started) => started,
            None => self.cache.insert(self.start_watch_cache()?),
        };
        changed.notified().await;
        Ok(cache.range(&self.request)?.into())
    }

    /// Makes the next call to `next_snapshot` read the keys immediately, without waiting for a
    /// change.
    pub fn reset(&mut self) {
        (self.has_read, self.cache) = (false, None);
    }

    fn start_watch_cache(&self) -> Result<(KvCache, Arc<Notify>)> {
        let location = StoreLocation::Shared {
            client_config: Box::new(self.remote.client_config().clone()),
            prefix: String::new(),
            marker_key: WRITE_MARKER_PREFIX.to_vec(),
        };
        let range = KeyRange::new(self.request.key.clone(), self.request.range_end.clone());
        let cache = KvCache::start(location, [range])?;

        let changed = Arc::new(Notify::new());
        let notifier = Arc::clone(&changed);
        cache.subscribe(move |change, _| {
            if matches!(change, KvCacheEvent::Key { .. } | KvCacheEvent::Listed) {
                notifier.notify_one();
            }
        });
        Ok((cache, changed))
    }
}

/// The prefix of the marker key that each write also updates. If a write gets no reply, the marker
/// shows whether it was applied.
const WRITE_MARKER_PREFIX: &[u8] = b"netpipe/changes/";

/// A store for keys that several clients change concurrently. Each write is applied exactly once,
/// even if a cluster member fails meanwhile.
pub struct ExactlyOnceWriteStore {
    pub kv: Arc<dyn Kv>,
    /// The same store as `kv` if it is a server, or `None` for the embedded store.
    server: Option<Arc<EtcdKv>>,
}

impl ExactlyOnceWriteStore {
    pub fn from_store(store: KvCommandStore, name: &[u8]) -> Result<Self> {
        let (kv, server): (Arc<dyn Kv>, _) = match store {
            KvCommandStore::Local(kv) => (Arc::new(*kv), None),
            KvCommandStore::Remote(server) => {
                let kv = Arc::new(
                    EtcdKv::open(server.client_config())?
                        .with_txn_commit_marker_key([WRITE_MARKER_PREFIX, name].concat()),
                );
                (kv.clone(), Some(kv))
            }
        };
        Ok(Self { kv, server })
    }

    /// Blocks until a key in the range has changed after `revision`. May also return without a
    /// change.
    ///
    /// Fails for the embedded store, a local file that cannot be watched. `command` is named in
    /// that error.
    pub fn wait_for_change(
        &self,
        command: &str,
        (key, end): (Vec<u8>, Vec<u8>),
        revision: i64,
    ) -> Result<()> {
        let server = self.server.clone().ok_or_else(|| server_required_error(command))?;
        let waker = WatchWaker::new().or_fail_with(|| "cannot watch the store".into())?;

        let watch = server.watch(&KeyRange::new(key, end), revision + 1, &waker);
        let result = watch.and_then(|mut watch| {
            while watch.next_batch()?.events.is_empty() {}
            Ok(())
        });

        // Do not report a failed watch: the next read reports an unreachable server, after waiting
        // for a new leader.
        if result.is_err() {
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }
}
