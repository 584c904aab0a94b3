//! Keys that a verb waits for, also while members die.

use tokio_stream::StreamExt as _;

use super::lease::AGAIN;
use super::prelude::*;
use super::store::{Store, needs_a_server};
use super::watch::open;
use crate::error::Kind;
use netpipe_store::Kv;
use netpipe_store::etcd::EtcdKv;

/// The keys of a range, each time that they may have changed.
pub struct Changes<'a> {
    remote: &'a Remote,
    request: pb::RangeRequest,
    /// That of the last answer; 0 before there was one.
    revision: i64,
}

impl<'a> Changes<'a> {
    pub fn new(remote: &'a Remote, (key, range_end): (Vec<u8>, Vec<u8>)) -> Self {
        let request = pb::RangeRequest {
            key,
            range_end,
            ..pb::RangeRequest::default()
        };
        Self {
            remote,
            request,
            revision: 0,
        }
    }

    /// The keys as they are now; from the second call on, after the next change. Once a server has
    /// answered, there may be none for a while.
    pub async fn next(&mut self) -> Result<pb::RangeResponse> {
        if self.revision > 0 {
            self.wait().await;
        }
        let remote = self.remote;
        loop {
            match rpc!(remote.ask(kv.range(self.request.clone()))) {
                Err(error) if self.revision > 0 && error.kind() == Kind::Unreachable => {
                    tokio::time::sleep(AGAIN).await;
                }
                found => {
                    let found = found?;
                    self.revision = revision(found.header);
                    return Ok(found);
                }
            }
        }
    }

    /// Has the next call return the keys as they are then.
    pub fn begin_anew(&mut self) {
        self.revision = 0;
    }

    /// Returns after the next change, or when one may have been missed.
    async fn wait(&self) {
        let request = pb::WatchCreateRequest {
            key: self.request.key.clone(),
            range_end: self.request.range_end.clone(),
            start_revision: self.revision + 1,
            ..pb::WatchCreateRequest::default()
        };
        if let Ok((_requests, mut answers)) = open(self.remote, &request).await {
            while let Some(Ok(answer)) = answers.next().await {
                if !answer.events.is_empty() {
                    return;
                }
                if answer.canceled {
                    break;
                }
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Each change writes a key below this one, by which one that nobody answered for is looked up.
const MARK: &[u8] = b"netpipe/changes/";

/// A store whose keys are changed in turns with others: each change is made once, whichever member
/// dies meanwhile.
pub struct Turns {
    pub kv: Box<dyn Kv>,
    server: Option<Server>,
}

impl Turns {
    /// The store for changes of what has this name.
    pub fn of(store: Store, name: &[u8]) -> Result<Self> {
        Ok(match store {
            Store::Local(kv) => Self { kv, server: None },
            Store::Remote(server) => Self {
                kv: Box::new(EtcdKv::open(server.access())?.marked([MARK, name].concat())),
                server: Some(*server),
            },
        })
    }

    /// Returns when a key of the range has changed since a revision, or may have.
    pub fn wait(&self, verb: &str, range: (Vec<u8>, Vec<u8>), revision: i64) -> Result<()> {
        let server = self.server.clone().ok_or_else(|| needs_a_server(verb))?;
        let waited = server.run(|remote| async move {
            let changes = Changes {
                revision,
                ..Changes::new(&remote, range)
            };
            changes.wait().await;
            Ok(())
        });
        // Without a server, the next read says so; it has the patience for another leader.
        if waited.is_err() {
            std::thread::sleep(AGAIN);
        }
        Ok(())
    }
}
