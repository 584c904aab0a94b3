//! `netpipe kv barrier`: lets programs on several hosts wait for each other, through keys in the
//! store.
//!
//! A *gate* is closed while its key exists. A *rendezvous* releases its waiters in groups. Each
//! waiter has a leased key below `NAME/here/`. Whoever sees a complete group writes its last
//! creation revision to `NAME/gone`, and every waiter up to that revision continues.

use std::ffi::OsString;

use clap::Subcommand;

use super::key_changes::{ExactlyOnceWriteStore, KeyRangeWatcher};
use super::lease::RETRY_INTERVAL;
use super::prelude::*;
use super::session::LeaseSession;
use super::store::KvCommandStore;
use super::value_format::os_string_into_bytes;
use netpipe_base::ErrorKind;
use netpipe_store::types::prefix_range_end;
use netpipe_store::{Compare, Op, Txn};

/// Synchronize programs on several hosts with barriers
#[derive(Debug, Subcommand)]
pub enum BarrierSubcommand {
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

impl BarrierSubcommand {
    pub fn run(self, store: KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Close { name } => close_gate(store, os_string_into_bytes(name), printer),
            Self::Open { name } => open_gate(store, &os_string_into_bytes(name), printer),
            Self::Wait { name } => wait_for_gate(store, &os_string_into_bytes(name), printer),
            Self::Meet { name, count, ttl } => {
                let server = store.into_server("barrier meet")?;
                server.connect_and_run(|remote| {
                    join_rendezvous_and_wait(remote, os_string_into_bytes(name), count, ttl)
                })?;
                print_barrier_state("met", printer)
            }
        }
    }
}

fn close_gate(store: KvCommandStore, key: Vec<u8>, printer: ResponsePrinter<'_>) -> Result<()> {
    let kv = ExactlyOnceWriteStore::from_store(store, &key)?.kv;
    let close = Txn::when([Compare::key_missing_txn_guard(key.clone())]).then([Op::put(key, "")]);
    if !kv.txn(&close)?.succeeded {
        return Err(Error::conflict("the barrier is already closed"));
    }
    print_barrier_state("closed", printer)
}

fn open_gate(store: KvCommandStore, key: &[u8], printer: ResponsePrinter<'_>) -> Result<()> {
    let kv = ExactlyOnceWriteStore::from_store(store, key)?.kv;
    let was_closed = kv.delete(key)?;
    if !was_closed {
        return Err(Error::not_found("the barrier is not closed"));
    }
    print_barrier_state("open", printer)
}

fn wait_for_gate(store: KvCommandStore, key: &[u8], printer: ResponsePrinter<'_>) -> Result<()> {
    let store = ExactlyOnceWriteStore::from_store(store, key)?;
    loop {
        let response = store.kv.range(&RangeRequest::for_key(key.to_vec()))?;
        if response.kvs.is_empty() {
            return print_barrier_state("open", printer);
        }
        // An empty range end selects the key alone.
        let range = (key.to_vec(), Vec::new());
        store.wait_for_change("barrier wait", range, response.revision)?;
    }
}

fn print_barrier_state(state: &str, printer: ResponsePrinter<'_>) -> Result<()> {
    printer.print(&SuccessMessage::new(None, state, json_object! { "state": state }))
}

/// Waits until `count` programs have reached the barrier.
async fn join_rendezvous_and_wait(
    remote: KvServerConnection,
    name: Vec<u8>,
    count: u32,
    ttl: i64,
) -> Result<()> {
    let mut session = LeaseSession::start(&remote, ttl).await?;
    let barrier = RendezvousBarrier {
        waiters_prefix: [&name, &b"/here/"[..]].concat(),
        released_key: [&name, &b"/gone"[..]].concat(),
        count: count as usize,
    };

    let own_id = format!("{:016x}", session.lease_id());
    let own_key = [&barrier.waiters_prefix, own_id.as_bytes()].concat();
    let request = pb::PutRequest {
        key: own_key.clone(),
        lease: session.lease_id(),
        ..pb::PutRequest::default()
    };

    let wait = async {
        call_rpc!(remote.call_with_failover(kv.put(request)))?;
        barrier.wait_until_released(&remote, &own_key).await
    };
    let result = session.run_with_keep_alive(wait).await;
    // Ignore errors: the lease expires by itself if it cannot be revoked now.
    let _ = session.revoke_lease().await;
    result
}

/// Runs the transaction that releases a group, and retries while the store is unreachable.
///
/// Ignores whether its condition held: another waiter may have released the group already, which
/// the next snapshot shows.
async fn release_waiters_with_retries(
    remote: &KvServerConnection,
    release_txn: &pb::TxnRequest,
) -> Result<()> {
    while let Err(error) = call_rpc!(remote.call_with_failover(kv.txn(release_txn.clone()))) {
        if error.kind() != ErrorKind::Unreachable {
            return Err(error);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

struct RendezvousBarrier {
    /// `NAME/here/`, below which each waiter has a key.
    waiters_prefix: Vec<u8>,
    /// `NAME/gone`, which holds the creation revision of the last waiter that was released.
    released_key: Vec<u8>,
    count: usize,
}

type KeyValueSlice = [netpipe_store::proto::mvccpb::KeyValue];

/// What the key `<NAME>/gone` says. Both revisions are 0 if no group has been released.
#[derive(Default)]
struct LastRelease {
    /// The waiters that were created up to this revision have been released.
    released_up_to: i64,
    /// The revision at which `<NAME>/gone` was last written.
    written_at: i64,
}

impl RendezvousBarrier {
    async fn wait_until_released(&self, remote: &KvServerConnection, own_key: &[u8]) -> Result<()> {
        // One range covers `<NAME>/gone` and all waiters, because `gone` sorts before `here`.
        let range = (self.released_key.clone(), prefix_range_end(&self.waiters_prefix));
        let mut changes = KeyRangeWatcher::new(remote, range);
        loop {
            let snapshot = changes.next_snapshot().await?;
            if self.is_waiter_released(own_key, &snapshot.kvs)? {
                return Ok(());
            }
            if let Some(release_txn) = self.build_group_release_txn(&snapshot.kvs) {
                release_waiters_with_retries(remote, &release_txn).await?;
            }
        }
    }

    fn find_last_release(&self, kvs: &KeyValueSlice) -> LastRelease {
        let Some(released) = kvs.iter().find(|kv| kv.key == self.released_key) else {
            return LastRelease::default();
        };
        let text = std::str::from_utf8(&released.value).unwrap_or_default();
        LastRelease { released_up_to: text.parse().unwrap_or(0), written_at: released.mod_revision }
    }

    fn is_waiter_released(&self, own_key: &[u8], kvs: &KeyValueSlice) -> Result<bool> {
        let waiter = kvs.iter().find(|kv| kv.key == own_key);
        let waiter =
            waiter.ok_or_else(|| Error::failed("this program lost its place at the barrier"))?;
        Ok(waiter.create_revision <= self.find_last_release(kvs).released_up_to)
    }

    /// Builds the transaction that releases the next group, or returns `None` if the group is not
    /// complete.
    fn build_group_release_txn(&self, kvs: &KeyValueSlice) -> Option<pb::TxnRequest> {
        let LastRelease { released_up_to, written_at } = self.find_last_release(kvs);
        let mut waiting: Vec<i64> = kvs
            .iter()
            .filter(|kv| kv.key.starts_with(&self.waiters_prefix))
            .map(|kv| kv.create_revision)
            .filter(|revision| *revision > released_up_to)
            .collect();
        waiting.sort_unstable();
        let last = waiting.get(self.count - 1)?;

        // Each waiter that sees the complete group tries to release it. The condition lets just the
        // first of them write.
        let is_unchanged = Compare::mod_revision_equals(self.released_key.clone(), written_at);
        let release = Op::put(self.released_key.clone(), last.to_string());
        Some(Txn::when([is_unchanged]).then([release]).into())
    }
}
