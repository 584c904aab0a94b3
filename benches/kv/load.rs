//! Closed-loop load: each client sends its next request as soon as the last one is answered.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use netpipe_base::ResultExt as _;
use netpipe_base::{Error, Result};
use netpipe_store::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use serde_json::{Value, json};
use tokio::task::LocalSet;
use tonic::transport::Endpoint;

use super::wire::RawGrpcConnection;
use super::{VALUE, connections, summary};

const PUT: &str = "etcdserverpb.KV/Put";
const RANGE: &str = "etcdserverpb.KV/Range";

/// How many keys puts and gets are spread over. `fill` uses the same key names.
const KEYS: usize = 10_000;
/// How many requests `fill` has in flight.
const AT_ONCE: usize = 256;

#[derive(Debug, Clone, Copy)]
pub enum KvRequestKind {
    /// A put that is durable when it is answered.
    Put,
    Get {
        /// A serializable read, from the state of the member that receives it.
        stale: bool,
    },
}

fn key(number: usize) -> Vec<u8> {
    format!("bench/{:08}", number % KEYS).into_bytes()
}

fn put(key: Vec<u8>) -> pb::PutRequest {
    let value = vec![b'x'; VALUE];
    pb::PutRequest { key, value, ..Default::default() }
}

async fn once(wire: &RawGrpcConnection, kind: KvRequestKind, number: usize) -> Result<()> {
    let KvRequestKind::Get { stale } = kind else {
        let request = put(key(number));
        return wire.call(PUT, &request).await.map(|_: pb::PutResponse| ());
    };
    let request = pb::RangeRequest { key: key(number), serializable: stale, ..Default::default() };
    match wire.call::<pb::RangeResponse>(RANGE, &request).await?.count {
        1 => Ok(()),
        _ => Err(Error::failed("a key is not there")),
    }
}

/// Connections to the servers, round-robin.
async fn wires(urls: &str, clients: usize) -> Result<Vec<RawGrpcConnection>> {
    let urls: Vec<&str> = urls.split(',').collect();
    let mut wires = Vec::new();
    for url in urls.iter().cycle().take(connections(urls.len(), clients)) {
        wires.push(RawGrpcConnection::open(url).await?);
    }
    Ok(wires)
}

/// Runs many clients for a time. The first tenth of it warms up and does not count.
pub async fn run(kind: KvRequestKind, urls: &str, clients: usize, time: Duration) -> Result<Value> {
    let wires = wires(urls, clients).await?;
    let begin = Instant::now();
    let from = begin + time / 10;
    let until = begin + time;
    let set = LocalSet::new();
    let tasks: Vec<_> = (0..clients)
        .map(|i| {
            let wire = wires[i % wires.len()].clone();
            set.spawn_local(async move {
                let (mut micros, mut number) = (Vec::new(), i * 7919);
                loop {
                    let asked = Instant::now();
                    if asked >= until {
                        return Ok::<_, Error>(micros);
                    }
                    once(&wire, kind, number).await?;
                    number += 1;
                    if asked >= from {
                        let spent = asked.elapsed().as_micros();
                        micros.push(u32::try_from(spent).unwrap_or(u32::MAX));
                    }
                }
            })
        })
        .collect();
    set.await;
    let mut all = Vec::new();
    for task in tasks {
        let done = task.await;
        all.extend(done.or_fail_with(|| "a client failed".into())??);
    }
    Ok(summary(all, until - from))
}

/// Sends `count` puts, spread over `keys` keys.
pub async fn fill(urls: &str, count: usize, keys: usize) -> Result<Value> {
    let wires = wires(urls, AT_ONCE).await?;
    let next = Rc::new(Cell::new(0));
    let begin = Instant::now();
    let set = LocalSet::new();
    let tasks: Vec<_> = (0..AT_ONCE)
        .map(|i| {
            let wire = wires[i % wires.len()].clone();
            let next = Rc::clone(&next);
            set.spawn_local(async move {
                while next.get() < count {
                    let number = next.replace(next.get() + 1);
                    let request = put(format!("bench/{:08}", number % keys).into_bytes());
                    let _: pb::PutResponse = wire.call(PUT, &request).await?;
                }
                Ok::<_, Error>(())
            })
        })
        .collect();
    set.await;
    for task in tasks {
        let done = task.await;
        done.or_fail_with(|| "a client failed".into())??;
    }
    Ok(json!({ "count": count, "seconds": begin.elapsed().as_secs_f64() }))
}

/// Retries a put until it succeeds. The caller of this program measures the time.
pub async fn first(url: &str) -> Result<Value> {
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(60) {
        let endpoint = Endpoint::from_shared(url.to_owned());
        let endpoint = endpoint.map_err(|error| Error::usage("no URL").with_cause(error))?;
        if let Ok(channel) = endpoint.connect().await {
            let mut client = KvClient::new(channel);
            let request = client.put(put(b"first".to_vec()));
            // etcd lets a request to a dead leader wait for 7 s, although it has a new one long before.
            let patience = Duration::from_millis(200);
            if let Ok(Ok(_)) = tokio::time::timeout(patience, request).await {
                return Ok(json!({}));
            }
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Err(Error::failed("no put succeeded within a minute"))
}
