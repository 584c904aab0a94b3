//! `netpipe kv queue`: passes values between hosts through first-in, first-out queues.
//!
//! An entry's key ends in the current time only to be unique. The queue's order is that of the
//! creation revisions, so the hosts' clocks need not agree. A pop deletes the oldest entry in a
//! transaction that fails if it has changed, so only one worker gets it.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::json::kv_to_netpipe_json;
use super::key_changes::ExactlyOnceWriteStore;
use super::prelude::*;
use super::put::read_value_from_stdin;
use super::store::KvCommandStore;
use super::value_format::os_string_into_bytes;
use netpipe_base::since_epoch;
use netpipe_store::{Compare, KeyValue, Op, SortOrder, SortTarget, Txn};

/// The maximum number of entries that one pop can remove, limited by the size of a transaction.
const MAX_POP_ENTRIES: i64 = 100;

/// Pass values between hosts through first-in, first-out queues
///
/// The entries of a queue are the keys below NAME/, in the format of etcd's Go client. Each entry
/// is added once and removed once, even if a member of the store fails during the operation.
#[derive(Debug, Subcommand)]
pub enum QueueSubcommand {
    /// Add a value to the end of a queue
    ///
    /// Without VALUE, the value comes from stdin.
    #[command(after_long_help = "\
Example:
  netpipe kv queue push jobs 'resize photo-17'")]
    Push {
        /// The name of the queue
        name: OsString,
        /// The value
        value: Option<OsString>,
    },
    /// Remove the first value from a queue, and print it
    ///
    /// If the queue is empty, the command waits for a value.
    #[command(after_long_help = "\
Examples:
  netpipe kv queue pop jobs
  netpipe kv queue pop results --when-size 3")]
    Pop(QueuePopArgs),
    /// Print the number of values in a queue
    #[command(after_long_help = "\
Example:
  netpipe kv queue len jobs")]
    Len {
        /// The name of the queue
        name: OsString,
    },
}

#[derive(Debug, Args)]
pub struct QueuePopArgs {
    /// The name of the queue
    name: OsString,
    /// Wait until the queue has this many values (at most 100), and remove them together
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(i64).range(1..=MAX_POP_ENTRIES))]
    when_size: i64,
    /// Wait until this key exists
    #[arg(long, value_name = "KEY")]
    when_key: Option<OsString>,
    /// Fail with status 4 instead of waiting
    #[arg(long)]
    no_wait: bool,
}

/// Builds the request for a queue's entries: the keys below `name/` that continue with a digit (`:`
/// follows `9` in ASCII). That leaves out the entries of a queue such as `name/urgent`.
fn all_entries_range_request(name: &[u8]) -> RangeRequest {
    RangeRequest::for_range([name, b"/0"].concat(), [name, b"/:"].concat())
}

impl QueueSubcommand {
    pub fn run(self, store: KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        let (Self::Push { name, .. } | Self::Pop(QueuePopArgs { name, .. }) | Self::Len { name }) =
            &self;
        let name = os_string_into_bytes(name.clone());
        let store = ExactlyOnceWriteStore::from_store(store, &name)?;

        match self {
            Self::Push { value, .. } => {
                let value = value
                    .map_or_else(read_value_from_stdin, |value| Ok(os_string_into_bytes(value)))?;
                let revision = push_entry(&store, &name, &value)?;
                printer.print(&SuccessMessage::new(
                    None,
                    "OK",
                    json_object! { "revision": revision },
                ))
            }
            Self::Pop(pop) => printer.print(&PoppedEntries(pop.pop_entries(&store, &name)?)),
            Self::Len { .. } => {
                let mut request = all_entries_range_request(&name);
                request.count_only = true;
                let count = store.kv.range(&request)?.count;
                printer.print(&SuccessMessage::new(
                    None,
                    count.to_string(),
                    json_object! { "length": count },
                ))
            }
        }
    }
}

/// Adds an entry under a new key, made from the current time, and returns the revision of the
/// write.
fn push_entry(store: &ExactlyOnceWriteStore, name: &[u8], value: &[u8]) -> Result<i64> {
    loop {
        let nanos = since_epoch().as_nanos().to_string();
        let key = [name, b"/", nanos.as_bytes()].concat();
        // Another client may have pushed in the same nanosecond. The write then fails, and the loop
        // tries a later time.
        let txn =
            Txn::when([Compare::key_missing_txn_guard(key.clone())]).then([Op::put(key, value)]);
        let response = store.kv.txn(&txn)?;
        if response.succeeded {
            return Ok(response.revision);
        }
    }
}

impl QueuePopArgs {
    fn pop_entries(self, store: &ExactlyOnceWriteStore, name: &[u8]) -> Result<Vec<KeyValue>> {
        if let Some(key) = self.when_key.clone() {
            self.wait_for_key(store, &os_string_into_bytes(key))?;
        }

        let all_entries = all_entries_range_request(name);
        let oldest_entries = all_entries.clone().sorted_by(SortTarget::Create, SortOrder::Ascend);
        let oldest_entries = oldest_entries.with_limit(self.when_size);

        loop {
            let response = store.kv.range(&oldest_entries)?;
            if response.count >= self.when_size {
                if delete_if_unchanged(store, &response.kvs)? {
                    return Ok(response.kvs);
                }
                // Another client popped these entries first, so try the next entries.
                continue;
            }

            if self.no_wait {
                return Err(Error::not_found(match response.count {
                    0 => "the queue is empty".to_owned(),
                    count => format!("the queue has only {count} of {} values", self.when_size),
                }));
            }
            let range = (all_entries.key.clone(), all_entries.range_end.clone());
            store.wait_for_change("queue pop", range, response.revision)?;
        }
    }

    fn wait_for_key(&self, store: &ExactlyOnceWriteStore, key: &[u8]) -> Result<()> {
        loop {
            let response = store.kv.range(&RangeRequest::for_key(key.to_vec()))?;
            if !response.kvs.is_empty() {
                return Ok(());
            }
            if self.no_wait {
                return Err(Error::not_found("the key of --when-key does not exist"));
            }
            let range = (key.to_vec(), Vec::new());
            store.wait_for_change("queue pop --when-key", range, response.revision)?;
        }
    }
}

/// Deletes all `entries` in one transaction, unless one has changed. Returns whether they were
/// deleted.
fn delete_if_unchanged(store: &ExactlyOnceWriteStore, entries: &[KeyValue]) -> Result<bool> {
    let unchanged =
        entries.iter().map(|kv| Compare::mod_revision_equals(kv.key.clone(), kv.mod_revision));
    let deletes = entries.iter().map(|kv| Op::delete(kv.key.clone()));
    Ok(store.kv.txn(&Txn::when(unchanged).then(deletes))?.succeeded)
}

struct PoppedEntries(Vec<KeyValue>);

impl PrintableResponse for PoppedEntries {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for kv in &self.0 {
            output.push_line(&kv.value);
        }
    }

    fn to_json(&self) -> OrderedJson {
        let entries = self.0.iter().cloned().map(Into::into);
        json_object! { "entries": OrderedJson::from_items(entries.map(|kv| kv_to_netpipe_json(&kv))) }
    }
}
