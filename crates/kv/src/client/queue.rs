//! `netpipe kv queue`

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::changes::Turns;
use super::json::key_value;
use super::prelude::*;
use super::put::from_stdin;
use super::store::Store;
use super::value::bytes;
use netpipe_base::since_epoch;
use netpipe_store::{Compare, KeyValue, Op, SortOrder, SortTarget, Txn};

/// How many entries can be taken at once: a transaction has room for so many.
const MOST: i64 = 100;

/// Pass values between hosts through first-in, first-out queues
///
/// The entries of a queue are the keys below NAME/, in the format of etcd's Go client. Each entry
/// is added once and removed once, even if a member of the store fails during the operation.
#[derive(Debug, Subcommand)]
pub enum Queue {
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
    Pop(Pop),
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
pub struct Pop {
    /// The name of the queue
    name: OsString,
    /// Wait until the queue has this many values (at most 100), and remove them together
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(i64).range(1..=MOST))]
    when_size: i64,
    /// Wait until this key exists
    #[arg(long, value_name = "KEY")]
    when_key: Option<OsString>,
    /// Fail with status 4 instead of waiting
    #[arg(long)]
    no_wait: bool,
}

/// The keys of a queue: a number each, so that other names may begin with this one.
fn entries(name: &[u8]) -> RangeRequest {
    RangeRequest::range([name, b"/0"].concat(), [name, b"/:"].concat())
}

impl Queue {
    pub fn run(self, store: Store, printer: Printer<'_>) -> Result<()> {
        let (Self::Push { name, .. } | Self::Pop(Pop { name, .. }) | Self::Len { name }) = &self;
        let name = bytes(name.clone());
        let turns = Turns::of(store, &name)?;
        match self {
            Self::Push { value, .. } => {
                let value = value.map_or_else(from_stdin, |value| Ok(bytes(value)))?;
                let revision = push(&turns, &name, &value)?;
                printer.print(&Done::new(None, "OK", object! { "revision": revision }))
            }
            Self::Pop(pop) => printer.print(&Taken(pop.take(&turns, &name)?)),
            Self::Len { .. } => {
                let mut request = entries(&name);
                request.count_only = true;
                let count = turns.kv.range(&request)?.count;
                printer.print(&Done::new(
                    None,
                    count.to_string(),
                    object! { "length": count },
                ))
            }
        }
    }
}

/// Adds an entry under a key that nobody has; returns the revision.
fn push(turns: &Turns, name: &[u8], value: &[u8]) -> Result<i64> {
    loop {
        let nanos = since_epoch().as_nanos().to_string();
        let key = [name, b"/", nanos.as_bytes()].concat();
        let added = Txn::when([Compare::missing(key.clone())]).then([Op::put(key, value)]);
        let done = turns.kv.txn(&added)?;
        if done.succeeded {
            return Ok(done.revision);
        }
    }
}

impl Pop {
    fn take(self, turns: &Turns, name: &[u8]) -> Result<Vec<KeyValue>> {
        if let Some(key) = self.when_key.map(bytes) {
            loop {
                let found = turns.kv.range(&RangeRequest::key(key.clone()))?;
                if !found.kvs.is_empty() {
                    break;
                }
                if self.no_wait {
                    return Err(Error::not_found("the key of --when-key does not exist"));
                }
                turns.wait(
                    "queue pop --when-key",
                    (key.clone(), Vec::new()),
                    found.revision,
                )?;
            }
        }
        let all = entries(name);
        let first = all.clone().sorted(SortTarget::Create, SortOrder::Ascend);
        let first = first.limit(self.when_size);
        loop {
            let found = turns.kv.range(&first)?;
            if found.count >= self.when_size {
                let same = found.kvs.iter();
                let same = same.map(|kv| Compare::mod_revision(kv.key.clone(), kv.mod_revision));
                let taken = found.kvs.iter().map(|kv| Op::delete(kv.key.clone()));
                // If somebody else was first, the next ones are looked at.
                if turns.kv.txn(&Txn::when(same).then(taken))?.succeeded {
                    return Ok(found.kvs);
                }
            } else if self.no_wait {
                return Err(Error::not_found(match found.count {
                    0 => "the queue is empty".to_owned(),
                    count => format!("the queue has only {count} of {} values", self.when_size),
                }));
            } else {
                let range = (all.key.clone(), all.range_end.clone());
                turns.wait("queue pop", range, found.revision)?;
            }
        }
    }
}

/// What was taken from a queue.
struct Taken(Vec<KeyValue>);

impl Answer for Taken {
    fn simple(&self, page: &mut Page) {
        self.0.iter().for_each(|kv| page.line(&kv.value));
    }

    fn json(&self) -> Json {
        let entries = self.0.iter().cloned().map(Into::into);
        object! { "entries": Json::list(entries.map(|kv| key_value(&kv))) }
    }
}
