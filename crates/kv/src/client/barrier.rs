//! `netpipe kv barrier`

use std::ffi::OsString;

use clap::Subcommand;

use super::changes::{Changes, Turns};
use super::lease::AGAIN;
use super::prelude::*;
use super::session::Session;
use super::store::Store;
use super::value::bytes;
use netpipe_base::Kind;
use netpipe_store::types::prefix_end;
use netpipe_store::{Compare, Op, Txn};

/// Synchronize programs on several hosts with barriers
#[derive(Debug, Subcommand)]
pub enum Barrier {
    /// Close a barrier, so that `barrier wait` blocks
    #[command(after_long_help = "\
Example:
  netpipe kv barrier close migration")]
    Close {
        /// The name of the barrier, which is also its key
        name: OsString,
    },
    /// Open a barrier, so that all waiting programs continue
    #[command(after_long_help = "\
Example:
  netpipe kv barrier open migration")]
    Open {
        /// The name of the barrier
        name: OsString,
    },
    /// Wait until a barrier is open
    #[command(after_long_help = "\
Example:
  netpipe kv barrier wait migration && start-the-service")]
    Wait {
        /// The name of the barrier
        name: OsString,
    },
    /// Wait until COUNT programs have reached the barrier, then let all of them continue
    ///
    /// Programs that arrive later form the next group. A program that dies while waiting is not
    /// counted.
    #[command(after_long_help = "\
Example:
  netpipe kv barrier meet benchmark 3 && run-the-benchmark")]
    Meet {
        /// The name of the barrier, which is the prefix of its keys
        name: OsString,
        /// The number of programs to wait for
        #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
        count: u32,
        /// The time after which a dead program is no longer counted
        #[arg(long, value_name = "SECONDS", default_value_t = 10)]
        ttl: i64,
    },
}

impl Barrier {
    pub fn run(self, store: Store, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Close { name } => {
                let key = bytes(name);
                let kv = Turns::of(store, &key)?.kv;
                let close = Txn::when([Compare::missing(key.clone())]).then([Op::put(key, "")]);
                match kv.txn(&close)?.succeeded {
                    true => done("closed", printer),
                    false => Err(Error::conflict("the barrier is already closed")),
                }
            }
            Self::Open { name } => {
                let key = bytes(name);
                match Turns::of(store, &key)?.kv.delete(&key)? {
                    true => done("open", printer),
                    false => Err(Error::not_found("the barrier is not closed")),
                }
            }
            Self::Wait { name } => {
                let key = bytes(name);
                let turns = Turns::of(store, &key)?;
                loop {
                    let found = turns.kv.range(&RangeRequest::key(key.clone()))?;
                    if found.kvs.is_empty() {
                        return done("open", printer);
                    }
                    let range = (key.clone(), Vec::new());
                    turns.wait("barrier wait", range, found.revision)?;
                }
            }
            Self::Meet { name, count, ttl } => {
                let server = store.server("barrier meet")?;
                server.run(|remote| meet(remote, bytes(name), count, ttl))?;
                done("met", printer)
            }
        }
    }
}

fn done(state: &str, printer: Printer<'_>) -> Result<()> {
    printer.print(&Done::new(None, state, object! { "state": state }))
}

/// Waits at a place as one of `count`. Below `NAME/here/`, each has a key of its own for as long as it
/// waits. `NAME/gone` has the revision up to which those who came have gone on.
async fn meet(remote: Remote, name: Vec<u8>, count: u32, ttl: i64) -> Result<()> {
    let mut session = Session::begin(&remote, ttl).await?;
    let place = Place {
        here: [&name, &b"/here/"[..]].concat(),
        gone: [&name, &b"/gone"[..]].concat(),
        count: count as usize,
    };
    let own = format!("{:016x}", session.lease());
    let own = [&place.here, own.as_bytes()].concat();
    let request = pb::PutRequest {
        key: own.clone(),
        lease: session.lease(),
        ..pb::PutRequest::default()
    };
    let waited = async {
        rpc!(remote.ask(kv.put(request)))?;
        let range = (place.gone.clone(), prefix_end(&place.here));
        let mut changes = Changes::new(&remote, range);
        loop {
            let found = changes.next().await?;
            if place.has_let_go(&own, &found.kvs)? {
                return Ok(());
            }
            if let Some(group) = place.group(&found.kvs) {
                // Another one may have done it already, which this one then sees.
                while let Err(error) = rpc!(remote.ask(kv.txn(group.clone()))) {
                    if error.kind() != Kind::Unreachable {
                        return Err(error);
                    }
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
    };
    let waited = session.until(waited).await;
    // The lease ends by itself if it cannot be ended now.
    let _ = session.end().await;
    waited
}

struct Place {
    here: Vec<u8>,
    gone: Vec<u8>,
    count: usize,
}

type Keys = [netpipe_store::proto::mvccpb::KeyValue];

impl Place {
    /// The revision up to which all have gone on, and that at which this was written.
    fn last(&self, kvs: &Keys) -> (i64, i64) {
        let gone = kvs.iter().find(|kv| kv.key == self.gone);
        let revision = |value: &[u8]| std::str::from_utf8(value).ok()?.parse().ok();
        gone.map_or((0, 0), |kv| {
            (revision(&kv.value).unwrap_or(0), kv.mod_revision)
        })
    }

    fn has_let_go(&self, own: &[u8], kvs: &Keys) -> Result<bool> {
        let own = kvs.iter().find(|kv| kv.key == own);
        let own = own.ok_or_else(|| Error::failed("this program lost its place at the barrier"))?;
        Ok(own.create_revision <= self.last(kvs).0)
    }

    /// Lets the next group go on, if it is complete.
    fn group(&self, kvs: &Keys) -> Option<pb::TxnRequest> {
        let (gone, written) = self.last(kvs);
        let here = kvs.iter().filter(|kv| kv.key.starts_with(&self.here));
        let mut here: Vec<i64> = here.map(|kv| kv.create_revision).collect();
        here.retain(|revision| *revision > gone);
        here.sort_unstable();
        let last = here.get(self.count - 1)?;
        let same = Compare::mod_revision(self.gone.clone(), written);
        let gone = Op::put(self.gone.clone(), last.to_string());
        Some(Txn::when([same]).then([gone]).into())
    }
}
