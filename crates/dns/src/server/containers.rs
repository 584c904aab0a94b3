//! The sockets of the DNS server inside containers, where it takes the place of Docker's server at 127.0.0.11.
//!
//! The socket identifies the container. It also keeps the container's namespace alive, so it is closed as soon
//! as the container's process ends, or its last link goes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{JoinSet, spawn_blocking};

use super::Server;
use super::serve::{At, Place};
use super::sockets::Sockets;
use crate::Notice;
use crate::sandbox::Sandbox;
use netpipe_base::{Context as _, Error, Result};
use netpipe_exec::dns::divert::{self, DOCKERS};
use netpipe_exec::dns::port::OWN;
use netpipe_sys::firewall::OwnTable;
use netpipe_sys::lock::locked;
use netpipe_sys::watch;

/// The first pause before another attempt, and how often it doubles.
const SOON: Duration = Duration::from_millis(4);
const RETRIES: u32 = 11;

/// The threads that close tables at the agent's end. The kernel waits some milliseconds for each table.
const CLOSERS: usize = 64;

struct Served {
    /// First, so that no query is diverted to a closed socket.
    _table: OwnTable,
    /// The tasks end when the set is dropped.
    tasks: JoinSet<()>,
    /// The process whose end is awaited.
    watched: Option<u32>,
}

/// The containers in which the agent answers, by cookie; none after [`Self::close`].
pub(super) struct Inside(Mutex<Option<BTreeMap<u64, Served>>>);

impl Inside {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Some(BTreeMap::new())))
    }

    /// Gives all containers back to Docker's server. The end of the process would do that one by one, while
    /// nobody answers the others.
    pub(super) fn close(&self) {
        let all = locked(&self.0).take().unwrap_or_default();
        let left = Mutex::new(all.into_values());
        let next = || locked(&left).next();
        let count = locked(&left).len().min(CLOSERS);
        thread::scope(|scope| {
            for _ in 0..count {
                let close = || std::iter::from_fn(next).for_each(drop);
                let _ = thread::Builder::new().spawn_scoped(scope, close);
            }
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut BTreeMap<u64, Served>) -> T) -> Option<T> {
        locked(&self.0).as_mut().map(work)
    }
}

/// Listens in the containers as they come and go.
pub(super) async fn follow(server: &Arc<Server>, mut notices: UnboundedReceiver<Notice>) {
    let mut retries = JoinSet::new();
    loop {
        let (Notice { cookie, reply }, attempt) = tokio::select! {
            Some(notice) = notices.recv() => (notice, 0),
            Some(Ok(retry)) = retries.join_next() => retry,
            else => return,
        };
        let wanted = || server.names.read().replaced(cookie);
        // The driver may have written the container's record just now.
        if reply.is_some() && wanted().is_none() {
            server.names.catch_up().await;
        }
        let container = server.names.read().container(cookie);
        let outcome = set(server, cookie, wanted()).await;
        if let Some(reply) = reply {
            let _ = reply.send(matches!(outcome, Ok(true)));
        }
        match outcome {
            Ok(is_served) if is_served || !container.depends_on_file() => {}
            _ if attempt < RETRIES => {
                retries.spawn(async move {
                    tokio::time::sleep(SOON * (1 << attempt)).await;
                    let reply = None;
                    (Notice { cookie, reply }, attempt + 1)
                });
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "the DNS server at 127.0.0.11 of a container resolves only \
                    this host's containers");
            }
        }
    }
}

/// Listens in a container's sandbox, or stops that. Returns whether the agent answers there.
async fn set(server: &Arc<Server>, cookie: u64, wanted: Option<Sandbox>) -> Result<bool> {
    let process = wanted.as_ref().and_then(Sandbox::process);
    // Opened before the sandbox is checked, so that it is not of a later process with the same id.
    let end = process.map(watch::process).transpose();
    let Some(sandbox) = wanted.filter(|sandbox| sandbox.run(|| ()).is_some()) else {
        if let Some(served) = server.inside.with(|all| all.remove(&cookie)).flatten() {
            let _ = thread::Builder::new().spawn(move || drop(served));
        }
        return Ok(false);
    };
    let cannot = || "cannot watch a container's process".to_owned();
    let end = end.and_then(|end| end.map(watch::readable).transpose());
    let end = end.or_failed(cannot)?;
    if server.inside.with(|all| all.contains_key(&cookie)) == Some(false) {
        let Some(served) = listen(server, cookie, sandbox).await? else {
            return Ok(false);
        };
        server.inside.with(|all| all.insert(cookie, served));
    }
    let joined = server.names.read().joined.clone();
    let is_served = server.inside.with(|all| {
        let served = all.get_mut(&cookie)?;
        if let Some(end) = end.filter(|_| served.watched != process) {
            served.watched = process;
            served.tasks.spawn(async move {
                let _ = end.readable().await;
                joined.notify(cookie);
            });
        }
        Some(())
    });
    Ok(is_served.flatten().is_some())
}

/// Returns none if the container has ended meanwhile.
async fn listen(server: &Arc<Server>, cookie: u64, sandbox: Sandbox) -> Result<Option<Served>> {
    let own = SocketAddr::new(DOCKERS, OWN);
    let cannot = move || format!("cannot listen at {own}");
    // The container's own changes of nftables may keep this waiting.
    let opened = spawn_blocking(move || {
        sandbox.run(|| {
            let sockets = Sockets::bind(own).or_failed(cannot)?;
            Ok::<_, Error>((sockets, divert::create()?))
        })
    });
    let Some((sockets, table)) = opened.await.or_failed(cannot)?.transpose()? else {
        return Ok(None);
    };
    let (datagrams, streams) = sockets.register().or_failed(cannot)?;
    let at = At {
        place: Place::Container(cookie),
        address: DOCKERS.into(),
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(server).serve(datagrams, streams, at));
    Ok(Some(Served {
        _table: table,
        tasks,
        watched: None,
    }))
}
