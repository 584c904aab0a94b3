//! Keys that a verb waits for, also while members die.

use std::sync::Arc;

use tokio::sync::Notify;

use super::lease::AGAIN;
use super::prelude::*;
use super::store::{Store, needs_a_server};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::watch::{Waker, Watchable as _};
use netpipe_store::{Cache, Change, KeyRange, Kv, Location};

/// The keys of a range, each time that they may have changed.
pub struct Changes<'a> {
    remote: &'a Remote,
    request: RangeRequest,
    has_read: bool,
    /// Started by the first wait, with the notice of its changes.
    cache: Option<(Cache, Arc<Notify>)>,
}

impl<'a> Changes<'a> {
    pub fn new(remote: &'a Remote, (key, range_end): (Vec<u8>, Vec<u8>)) -> Self {
        Self {
            remote,
            request: RangeRequest::range(key, range_end),
            has_read: false,
            cache: None,
        }
    }

    /// The keys as they are now; from the second call on, after the next change. Only the first call
    /// fails if no server answers.
    pub async fn next(&mut self) -> Result<pb::RangeResponse> {
        if !self.has_read {
            let remote = self.remote;
            let found = rpc!(remote.ask(kv.range(pb::RangeRequest::from(self.request.clone()))))?;
            self.has_read = true;
            return Ok(found);
        }
        let (cache, changed) = match &self.cache {
            Some(started) => started,
            None => self.cache.insert(self.start()?),
        };
        changed.notified().await;
        Ok(cache.range(&self.request)?.into())
    }

    /// Has the next call return the keys as they are then.
    pub fn begin_anew(&mut self) {
        (self.has_read, self.cache) = (false, None);
    }

    fn start(&self) -> Result<(Cache, Arc<Notify>)> {
        let location = Location::Shared {
            access: Box::new(self.remote.access().clone()),
            prefix: String::new(),
            mark: MARK.to_vec(),
        };
        let range = KeyRange::new(self.request.key.clone(), self.request.range_end.clone());
        let (cache, changed) = (Cache::start(location, [range])?, Arc::new(Notify::new()));
        let tell = Arc::clone(&changed);
        cache.subscribe(move |change, _| {
            if matches!(change, Change::Key { .. } | Change::Listed) {
                tell.notify_one();
            }
        });
        Ok((cache, changed))
    }
}

/// Each change writes a key below this one, by which one that nobody answered for is looked up.
const MARK: &[u8] = b"netpipe/changes/";

/// A store whose keys are changed in turns with others: each change is made once, whichever member
/// dies meanwhile.
pub struct Turns {
    pub kv: Arc<dyn Kv>,
    server: Option<Arc<EtcdKv>>,
}

impl Turns {
    /// The store for changes of what has this name.
    pub fn of(store: Store, name: &[u8]) -> Result<Self> {
        let (kv, server): (Arc<dyn Kv>, _) = match store {
            Store::Local(kv) => (Arc::new(*kv), None),
            Store::Remote(server) => {
                let kv = Arc::new(EtcdKv::open(server.access())?.marked([MARK, name].concat()));
                (kv.clone(), Some(kv))
            }
        };
        Ok(Self { kv, server })
    }

    /// Returns when a key of the range has changed since a revision, or may have.
    pub fn wait(&self, verb: &str, (key, end): (Vec<u8>, Vec<u8>), revision: i64) -> Result<()> {
        let server = self.server.clone().ok_or_else(|| needs_a_server(verb))?;
        let waker = Waker::new().or_failed(|| "cannot watch the store".into())?;
        let watch = server.watch(&KeyRange::new(key, end), revision + 1, &waker);
        let waited = watch.and_then(|mut watch| {
            while watch.next()?.events.is_empty() {}
            Ok(())
        });
        // Without a server, the next read says so; it has the patience for another leader.
        if waited.is_err() {
            std::thread::sleep(AGAIN);
        }
        Ok(())
    }
}
