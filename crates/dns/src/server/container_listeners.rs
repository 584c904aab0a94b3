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

use super::DnsServer;
use super::serve::{ListenerHandle, ListenerNetns, ListenerNetnsAndAddress};
use super::sockets::{
    SYSTEMD_FD_CLOSE_DELAY, UdpAndTcpSockets, close_in_background, close_unused_inherited_sockets,
};
use crate::netns_upstreams::{EngineDnsServerLocator, ServersQueriedInsideNetns};
use crate::{ContainerChangeNotice, NamesVisibleToClient};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::agent::{UnrepairedProblemReport, replace_active_warnings};
use netpipe_exec::dns::divert::{self, DOCKER_DNS_IP};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::port_redirect::NETPIPE_DNS_PORT;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::fd_store::{self, StoredFdGuard};
use netpipe_sys::watch;

/// The first pause before another attempt, and how often it doubles.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(4);
const MAX_RETRIES: u32 = 11;

struct ContainerListener {
    table: (OwnedFd, StoredFdGuard),
    serving: ListenerHandle,
    /// The process whose end is awaited.
    watched: Option<u32>,
}

/// The containers in which the server answers, by cookie.
#[derive(Default)]
pub(super) struct ContainerListeners {
    served: BTreeMap<u64, ContainerListener>,
    /// Those whose rules of Docker's are to be removed when no container waits.
    tracked: BTreeMap<u64, ServersQueriedInsideNetns>,
}

impl Drop for ContainerListeners {
    fn drop(&mut self) {
        for served in std::mem::take(&mut self.served).into_values() {
            close_in_background(Some(served.table), Duration::ZERO);
        }
    }
}

/// Listens in the containers as they come and go.
pub(super) async fn maintain_listeners(
    server: &Arc<DnsServer>,
    inside: &mut ContainerListeners,
    mut notices: UnboundedReceiver<ContainerChangeNotice>,
) {
    let mut noted = server.fallbacks.tracked_netns_cookies();
    let mut retries = JoinSet::new();
    loop {
        // The former server's containers may have ended, or have lost their links.
        if server.names.read_lock().has_networks {
            noted
                .drain(..)
                .for_each(|it| server.names.read_lock().joined.notify_container_changed(it));
        }
        while notices.is_empty()
            && !*server.is_ending.borrow()
            && let Some((_, sandbox)) = inside.tracked.pop_first()
        {
            let _ =
                spawn_blocking(move || sandbox.run_in_netns(docker::remove_docker_nat_rules)).await;
        }
        let (ContainerChangeNotice { cookie, reply }, attempt) = tokio::select! {
            Some(notice) = notices.recv() => (notice, 0),
            Some(Ok(retry)) = retries.join_next() => retry,
            else => return,
        };
        let wanted = || server.names.read_lock().docker_upstream_to_replace(cookie);
        // The driver may have written the container's record just now.
        if reply.is_some() && wanted().is_none() {
            server.names.wait_for_latest_records().await;
        }
        if !server.names.read_lock().has_networks && wanted().is_none() {
            noted.push(cookie);
            continue;
        }
        let container = server.names.read_lock().container_by_netns_cookie(cookie);
        let outcome = start_or_stop_listener(server, inside, cookie, wanted()).await;
        let is_served = matches!(outcome, Ok(true));
        // A client whose queries are not forwarded needs its other servers.
        let hides = |_: &&EngineDnsServerLocator| {
            !is_served
                && NamesVisibleToClient::for_container(&server.names.read_lock(), &container)
                    .may_use_host_resolvers()
        };
        let file = container
            .managed_resolv_conf()
            .filter(hides)
            .and_then(EngineDnsServerLocator::find_path);
        server
            .fallbacks
            .set_other_nameservers_hidden(cookie, file.as_deref());
        if let Some(reply) = reply {
            let _ = reply.send(is_served);
        }
        let is_settled = is_served || outcome.is_ok() && container.managed_resolv_conf().is_none();
        if !is_settled && attempt < MAX_RETRIES {
            retries.spawn(async move {
                tokio::time::sleep(INITIAL_RETRY_DELAY * (1 << attempt)).await;
                let reply = None;
                (ContainerChangeNotice { cookie, reply }, attempt + 1)
            });
            continue;
        }
        let error = outcome
            .err()
            .inspect(|_| _ = server.fallbacks.unblock_docker_dns(cookie));
        let found = error.zip(container.links.first()).map(|(error, link)| {
            let name = &link.target;
            let hint = "remove the cause, and restart the container";
            let detail =
                format!("cannot serve DNS at {DOCKER_DNS_IP} in container `{name}`: {error}");
            UnrepairedProblemReport::new("container", name, detail, hint)
        });
        replace_active_warnings(&format!("netns {cookie}"), found)
            .inspect(|text| tracing::warn!("{text}"));
    }
}

/// Listens in a container's sandbox, or stops that. Returns whether the server answers there.
async fn start_or_stop_listener(
    server: &Arc<DnsServer>,
    inside: &mut ContainerListeners,
    cookie: u64,
    wanted: Option<ServersQueriedInsideNetns>,
) -> Result<bool> {
    let process = wanted.as_ref().and_then(ServersQueriedInsideNetns::pid);
    // Opened before the sandbox is checked, so that it is not of a later process with the same id.
    let end = process.map(watch::open_pidfd).transpose();
    let cannot = || "cannot follow a container".to_owned();
    let Some(sandbox) = wanted.filter(|sandbox| sandbox.run_in_netns(|| ()).is_some()) else {
        inside.tracked.remove(&cookie);
        let fallbacks = server.fallbacks.clone();
        let runs = spawn_blocking(move || fallbacks.unblock_docker_dns(cookie))
            .await
            .or_fail_with(cannot)?;
        let delay = if runs {
            Duration::ZERO
        } else {
            SYSTEMD_FD_CLOSE_DELAY
        };
        close_in_background(inside.served.remove(&cookie).map(|it| it.table), delay);
        close_unused_inherited_sockets(&format!("c{cookie:x}/"));
        return Ok(false);
    };
    let end = end.and_then(|end| end.map(watch::register_async_fd).transpose());
    let end = end.or_fail_with(cannot)?;
    if !inside.served.contains_key(&cookie) {
        let served = listen_and_divert_docker_dns(server, cookie, sandbox.clone()).await?;
        inside.served.extend(served.map(|it| (cookie, it)));
    }
    let Some(served) = inside.served.get_mut(&cookie) else {
        return Ok(false);
    };
    if let Some(end) = end.filter(|_| served.watched != process) {
        served.watched = process;
        let joined = server.names.read_lock().joined.clone();
        served.serving.tasks.spawn(async move {
            let _ = end.readable().await;
            joined.notify_container_changed(cookie);
        });
    }
    // A container with a firewall of its own may build on Docker's rules, as kind's nodes do.
    let is_plain =
        process.is_some_and(|pid| capability::is_outside_bounding_set(pid, Capability::NetAdmin));
    if server.fallbacks.track_netns(cookie, &sandbox.path) && is_plain {
        inside.tracked.insert(cookie, sandbox);
    }
    Ok(true)
}

/// Returns none if the container has ended meanwhile.
async fn listen_and_divert_docker_dns(
    server: &Arc<DnsServer>,
    cookie: u64,
    sandbox: ServersQueriedInsideNetns,
) -> Result<Option<ContainerListener>> {
    let own = SocketAddr::new(DOCKER_DNS_IP, NETPIPE_DNS_PORT);
    let name = format!("c{cookie:x}/");
    let cannot = move || format!("cannot listen at {own}");
    let fallbacks = server.fallbacks.clone();
    // The container's own changes of nftables may keep this waiting.
    let opened = spawn_blocking(move || {
        let close_docker = |_: &OwnedFd| {
            fallbacks.track_netns(cookie, &sandbox.path);
            fallbacks.run_in_netns(cookie, docker::make_embedded_dns_fail_fast);
        };
        sandbox.run_in_netns(|| {
            let sockets = UdpAndTcpSockets::inherit_or_bind(&name, own).or_fail_with(cannot)?;
            let table = fd_store::claim_or_create_fd(&name, || {
                divert::create_dns_divert_table().inspect(close_docker)
            })?;
            Ok::<_, Error>((sockets, table))
        })
    });
    let Some((sockets, table)) = opened.await.or_fail_with(cannot)?.transpose()? else {
        return Ok(None);
    };
    let at = ListenerNetnsAndAddress {
        place: ListenerNetns::Container(cookie),
        address: DOCKER_DNS_IP.into(),
    };
    let serving = server.spawn_listener(sockets, at).or_fail_with(cannot)?;
    Ok(Some(ContainerListener {
        table,
        serving,
        watched: None,
    }))
}
