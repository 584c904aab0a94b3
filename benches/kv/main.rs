//! The client program of `scripts/bench kv`: puts one load on a server that speaks etcd v3, and
//! says in one line of JSON what came of it. Times are in microseconds.
//!
//! ```text
//! kv put|get|get-stale URL,… CLIENTS SECONDS   one request at a time by each client
//! kv fill URL,… COUNT KEYS                     COUNT puts, over KEYS keys
//! kv watch URL,… WATCHERS SECONDS              puts, and how late each watcher hears of them
//! kv first URL                                 puts until one succeeds
//! kv reserve DIR COUNT                         reservations in the embedded store
//! ```
#![allow(clippy::print_stdout)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod load;
mod local;
mod watch;
mod wire;

use netpipe_base::ResultExt as _;
use std::time::Duration;

use netpipe_base::{Error, Result};
use serde_json::{Value, json};

/// The length of a put's value, in bytes.
const VALUE: usize = 256;
/// The maximum number of connections for all clients together.
const CONNECTIONS: usize = 64;

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .or_fail_with(|| "cannot start".into())?;
    let told = match words.as_slice() {
        ["put", urls, clients, seconds] => runtime.block_on(load::run(
            load::KvRequestKind::Put,
            urls,
            number(clients)?,
            time(seconds)?,
        )),
        [get @ ("get" | "get-stale"), urls, clients, seconds] => {
            let stale = *get == "get-stale";
            let kind = load::KvRequestKind::Get { stale };
            runtime.block_on(load::run(kind, urls, number(clients)?, time(seconds)?))
        }
        ["fill", urls, count, keys] => {
            runtime.block_on(load::fill(urls, number(count)?, number(keys)?))
        }
        ["watch", urls, watchers, seconds] => {
            runtime.block_on(watch::run(urls, number(watchers)?, time(seconds)?))
        }
        ["first", url] => runtime.block_on(load::first(url)),
        ["reserve", directory, count] => local::reserve(directory.as_ref(), number(count)?),
        _ => Err(Error::usage("see benches/kv/main.rs for the loads")),
    }?;
    println!("{told}");
    Ok(())
}

fn number(text: &str) -> Result<usize> {
    text.parse().map_err(|_| Error::usage(format!("`{text}` is no number")))
}

fn time(text: &str) -> Result<Duration> {
    let seconds: f64 = text.parse().map_err(|_| Error::usage(format!("`{text}` is no time")))?;
    Ok(Duration::from_secs_f64(seconds))
}

/// How many connections the clients share.
fn connections(servers: usize, clients: usize) -> usize {
    clients.clamp(1, CONNECTIONS).max(servers.min(clients))
}

/// Summarises latencies in microseconds, and the throughput over `spent`.
fn summary(mut micros: Vec<u32>, spent: Duration) -> Value {
    micros.sort_unstable();
    let at = |part: f64| {
        let place = (micros.len() as f64 * part) as usize;
        micros.get(place.min(micros.len().saturating_sub(1)))
    };
    json!({
        "count": micros.len(),
        "rate": micros.len() as f64 / spent.as_secs_f64(),
        "p50": at(0.5),
        "p99": at(0.99),
        "max": micros.last(),
    })
}
