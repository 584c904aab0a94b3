//! The sockets of the DNS server inside containers, where it takes the place of Docker's server at 127.0.0.11.
//!
//! The socket identifies the container. It also keeps the container's namespace alive, so it is closed as soon
//! as the container's process ends, or its last link goes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{JoinSet, spawn_blocking};

use super::Server;
use super::serve::{At, Place, Serving};
use super::sockets::{FORGETS, Sockets, close_aside, close_unclaimed};
use crate::sandbox::{Sandbox, Started};
use crate::{Notice, View};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::agent::{Problem, set_warnings};
use netpipe_exec::dns::divert::{self, DOCKERS};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::port::OWN;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::inherited::{self, Kept};
use netpipe_sys::watch;

/// The first pause before another attempt, and how often it doubles.
const SOON: Duration = Duration::from_millis(4);
const RETRIES: u32 = 11;

struct Served {
    table: (OwnedFd, Kept),
    serving: Serving,
    /// The process whose end is awaited.
    watched: Option<u32>,
}

/// The containers in which the server answers, by cookie.
#[derive(Default)]
pub(super) struct Inside {
    served: BTreeMap<u64, Served>,
    /// Those whose rules of Docker's are to be removed when no container waits.
    tracked: BTreeMap<u64, Sandbox>,
}

impl Drop for Inside {
    fn drop(&mut self) {
        for served in std::mem::take(&mut self.served).into_values() {
            close_aside(Some(served.table), Duration::ZERO);
        }
    }
}

/// Listens in the containers as they come and go.
pub(super) async fn follow(
    server: &Arc<Server>,
    inside: &mut Inside,
    mut notices: UnboundedReceiver<Notice>,
) {
    let mut noted = server.fallbacks.cookies();
    let mut retries = JoinSet::new();
    loop {
        // The former server's containers may have ended, or have lost their links.
        if server.names.read().has_networks {
            noted
                .drain(..)
                .for_each(|it| server.names.read().joined.notify(it));
        }
        while notices.is_empty()
            && !*server.is_ending.borrow()
            && let Some((_, sandbox)) = inside.tracked.pop_first()
        {
            let _ = spawn_blocking(move || sandbox.run(docker::remove_rules)).await;
        }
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
        if !server.names.read().has_networks && wanted().is_none() {
            noted.push(cookie);
            continue;
        }
        let container = server.names.read().container(cookie);
        let outcome = set(server, inside, cookie, wanted()).await;
        let is_served = matches!(outcome, Ok(true));
        // A client whose queries are not forwarded needs its other servers.
        let hides = |_: &&Started| {
            !is_served && View::of_container(&server.names.read(), &container).may_ask_host()
        };
        let file = container.listed().filter(hides).and_then(Started::file);
        server.fallbacks.hide_others(cookie, file.as_deref());
        if let Some(reply) = reply {
            let _ = reply.send(is_served);
        }
        let is_settled = is_served || outcome.is_ok() && container.listed().is_none();
        if !is_settled && attempt < RETRIES {
            retries.spawn(async move {
                tokio::time::sleep(SOON * (1 << attempt)).await;
                let reply = None;
                (Notice { cookie, reply }, attempt + 1)
            });
            continue;
        }
        let error = outcome
            .err()
            .inspect(|_| _ = server.fallbacks.open_docker(cookie));
        let found = error.zip(container.links.first()).map(|(error, link)| {
            let (name, hint) = (&link.target, "remove the cause, and restart the container");
            let detail = format!("cannot serve DNS at {DOCKERS} in container `{name}`: {error}");
            Problem::new("container", name, detail, hint)
        });
        set_warnings(&format!("netns {cookie}"), found).inspect(|text| tracing::warn!("{text}"));
    }
}

/// Listens in a container's sandbox, or stops that. Returns whether the server answers there.
async fn set(
    server: &Arc<Server>,
    inside: &mut Inside,
    cookie: u64,
    wanted: Option<Sandbox>,
) -> Result<bool> {
    let process = wanted.as_ref().and_then(Sandbox::process);
    // Opened before the sandbox is checked, so that it is not of a later process with the same id.
    let end = process.map(watch::process).transpose();
    let cannot = || "cannot follow a container".to_owned();
    let Some(sandbox) = wanted.filter(|sandbox| sandbox.run(|| ()).is_some()) else {
        inside.tracked.remove(&cookie);
        let fallbacks = server.fallbacks.clone();
        let runs = spawn_blocking(move || fallbacks.open_docker(cookie))
            .await
            .or_failed(cannot)?;
        let delay = if runs { Duration::ZERO } else { FORGETS };
        close_aside(inside.served.remove(&cookie).map(|it| it.table), delay);
        close_unclaimed(&format!("c{cookie:x}/"));
        return Ok(false);
    };
    let end = end.and_then(|end| end.map(watch::readable).transpose());
    let end = end.or_failed(cannot)?;
    if !inside.served.contains_key(&cookie) {
        let served = listen(server, cookie, sandbox.clone()).await?;
        inside.served.extend(served.map(|it| (cookie, it)));
    }
    let Some(served) = inside.served.get_mut(&cookie) else {
        return Ok(false);
    };
    if let Some(end) = end.filter(|_| served.watched != process) {
        served.watched = process;
        let joined = server.names.read().joined.clone();
        served.serving.tasks.spawn(async move {
            let _ = end.readable().await;
            joined.notify(cookie);
        });
    }
    // A container with a firewall of its own may build on Docker's rules, as kind's nodes do.
    let is_plain = process.is_some_and(|pid| capability::is_denied(pid, Capability::NetAdmin));
    if server.fallbacks.add(cookie, &sandbox.path) && is_plain {
        inside.tracked.insert(cookie, sandbox);
    }
    Ok(true)
}

/// Returns none if the container has ended meanwhile.
async fn listen(server: &Arc<Server>, cookie: u64, sandbox: Sandbox) -> Result<Option<Served>> {
    let (own, name) = (SocketAddr::new(DOCKERS, OWN), format!("c{cookie:x}/"));
    let cannot = move || format!("cannot listen at {own}");
    let fallbacks = server.fallbacks.clone();
    // The container's own changes of nftables may keep this waiting.
    let opened = spawn_blocking(move || {
        let close_docker = |_: &OwnedFd| {
            fallbacks.add(cookie, &sandbox.path);
            fallbacks.visit(cookie, docker::close);
        };
        sandbox.run(|| {
            let sockets = Sockets::bind(&name, own).or_failed(cannot)?;
            let table = inherited::take_or_make(&name, || divert::create().inspect(close_docker))?;
            Ok::<_, Error>((sockets, table))
        })
    });
    let Some((sockets, table)) = opened.await.or_failed(cannot)?.transpose()? else {
        return Ok(None);
    };
    let at = At {
        place: Place::Container(cookie),
        address: DOCKERS.into(),
    };
    let serving = server.serve(sockets, at).or_failed(cannot)?;
    Ok(Some(Served {
        table,
        serving,
        watched: None,
    }))
}
