//! The DNS server's sockets inside containers, where it replaces Docker's embedded server at
//! 127.0.0.11.
//!
//! Each socket identifies its container. It also keeps the container's namespace alive, so it is
//! closed as soon as the container's process exits or its last link is removed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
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
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::{ContainerChangeNotice, ContainerDnsAttachments, NamesVisibleToClient};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::agent::{UnrepairedProblemReport, replace_active_warnings};
use netpipe_exec::dns::divert::{self, DOCKER_DNS_IP};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::port_redirect::NETPIPE_DNS_PORT;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::fd_store::{self, StoredFdGuard};
use netpipe_sys::watch;

/// The delay before the first retry. It doubles with each of the `MAX_RETRIES` retries.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(4);
const MAX_RETRIES: u32 = 11;

struct ContainerListener {
    /// The descriptor that owns the nftables table which diverts Docker's DNS address, and its
    /// entry in systemd's file descriptor store.
    table: (OwnedFd, StoredFdGuard),
    handle: ListenerHandle,
    /// The PID of the container's process whose exit is being watched, if any.
    watched_pid: Option<u32>,
}

/// The listeners inside containers, by netns cookie.
#[derive(Default)]
pub(super) struct ContainerListeners {
    active: BTreeMap<u64, ContainerListener>,
    /// The containers whose Docker NAT rules are to be removed once no other container is waiting
    /// for a listener.
    pending_nat_removal: BTreeMap<u64, ServersQueriedInsideNetns>,
}

impl Drop for ContainerListeners {
    fn drop(&mut self) {
        for listener in std::mem::take(&mut self.active).into_values() {
            close_in_background(Some(listener.table), Duration::ZERO);
        }
    }
}

/// Starts and stops the listeners inside containers as change notices arrive.
pub(super) async fn maintain_listeners(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    mut notices: UnboundedReceiver<ContainerChangeNotice>,
) {
    let mut postponed = server.fallbacks.tracked_netns_cookies();
    let mut retries = JoinSet::new();
    loop {
        // Once the networks have been loaded, recheck the containers that were postponed until
        // then. They include the containers that the previous DNS server process handled, which may
        // have stopped or lost their links.
        if server.names.read_lock().has_networks {
            for cookie in postponed.drain(..) {
                server
                    .names
                    .read_lock()
                    .joined
                    .notify_container_changed(cookie);
            }
        }

        remove_pending_nat_rules(server, listeners, &notices).await;

        let (ContainerChangeNotice { cookie, reply }, attempt) = tokio::select! {
            Some(notice) = notices.recv() => (notice, 0),
            Some(Ok(retry)) = retries.join_next() => retry,
            else => return,
        };

        let find_upstream = || server.names.read_lock().docker_upstream_to_replace(cookie);
        // The Docker driver may have written the container's record just now, so wait for the
        // latest records.
        if reply.is_some() && find_upstream().is_none() {
            server.names.wait_for_latest_records().await;
        }
        if !server.names.read_lock().has_networks && find_upstream().is_none() {
            postponed.push(cookie);
            continue;
        }

        // Start or stop the listener.
        let container = server.names.read_lock().container_by_netns_cookie(cookie);
        let outcome = start_or_stop_listener(server, listeners, cookie, find_upstream()).await;
        let is_listening = matches!(outcome, Ok(true));

        // If netpipe does not listen inside the container, hide the name servers other than
        // netpipe's in the container's resolv.conf. Keep them if the container may not use the
        // host's resolvers through netpipe.
        let hides_other_servers = || {
            !is_listening
                && NamesVisibleToClient::for_container(&server.names.read_lock(), &container)
                    .may_use_host_resolvers()
        };
        let file = match container.managed_resolv_conf() {
            Some(locator) if hides_other_servers() => locator.find_path(),
            _ => None,
        };
        server
            .fallbacks
            .set_other_nameservers_hidden(cookie, file.as_deref());
        if let Some(reply) = reply {
            let _ = reply.send(is_listening);
        }

        // Retry after an error, or while the container's resolv.conf may still be written.
        let is_settled =
            is_listening || (outcome.is_ok() && container.managed_resolv_conf().is_none());
        if !is_settled && attempt < MAX_RETRIES {
            retries.spawn(async move {
                tokio::time::sleep(INITIAL_RETRY_DELAY * (1 << attempt)).await;
                let notice = ContainerChangeNotice {
                    cookie,
                    reply: None,
                };
                (notice, attempt + 1)
            });
            continue;
        }

        report_final_outcome(server, cookie, &container, outcome.err());
    }
}

/// Removes Docker's NAT rules from the pending containers, as long as no notice is waiting.
async fn remove_pending_nat_rules(
    server: &DnsServer,
    listeners: &mut ContainerListeners,
    notices: &UnboundedReceiver<ContainerChangeNotice>,
) {
    while notices.is_empty() && !*server.is_shutting_down.borrow() {
        let Some((_, upstream)) = listeners.pending_nat_removal.pop_first() else {
            return;
        };
        let _ =
            spawn_blocking(move || upstream.run_in_netns(docker::remove_docker_nat_rules)).await;
    }
}

/// Raises or clears a container's warning. After an `error`, also unblocks Docker's DNS server.
fn report_final_outcome(
    server: &DnsServer,
    cookie: u64,
    container: &ContainerDnsAttachments,
    error: Option<Error>,
) {
    if error.is_some() {
        let _ = server.fallbacks.unblock_docker_dns(cookie);
    }

    let report = error.zip(container.links.first()).map(|(error, link)| {
        let name = &link.target;
        let hint = "remove the cause, and restart the container";
        let detail = format!("cannot serve DNS at {DOCKER_DNS_IP} in container `{name}`: {error}");
        UnrepairedProblemReport::new("container", name, detail, hint)
    });
    replace_active_warnings(&format!("netns {cookie}"), report)
        .inspect(|text| tracing::warn!("{text}"));
}

/// Stops listening in a container, and unblocks Docker's DNS server there.
async fn stop_listener(
    server: &DnsServer,
    listeners: &mut ContainerListeners,
    cookie: u64,
) -> Result<()> {
    listeners.pending_nat_removal.remove(&cookie);
    let fallbacks = server.fallbacks.clone();
    let is_running = spawn_blocking(move || fallbacks.unblock_docker_dns(cookie))
        .await
        .or_fail_with(monitor_error_context)?;

    let delay = if is_running {
        Duration::ZERO
    } else {
        SYSTEMD_FD_CLOSE_DELAY
    };
    close_in_background(
        listeners
            .active
            .remove(&cookie)
            .map(|listener| listener.table),
        delay,
    );
    // The stored descriptors of a container are named `c`, the cookie in hex, and `/`.
    close_unused_inherited_sockets(&format!("c{cookie:x}/"));
    Ok(())
}

fn monitor_error_context() -> String {
    "cannot monitor a container".to_owned()
}

/// Starts listening in a container's namespace if `upstream_to_replace` is set, and otherwise stops
/// listening there. Returns whether the server now listens there.
async fn start_or_stop_listener(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    cookie: u64,
    upstream_to_replace: Option<ServersQueriedInsideNetns>,
) -> Result<bool> {
    let pid = upstream_to_replace
        .as_ref()
        .and_then(ServersQueriedInsideNetns::pid);
    // Open the pidfd before checking the namespace, so that it cannot refer to a later process with
    // the same PID.
    let pidfd = pid.map(watch::open_pidfd).transpose();
    let Some(upstream) =
        upstream_to_replace.filter(|upstream| upstream.run_in_netns(|| ()).is_some())
    else {
        stop_listener(server, listeners, cookie).await?;
        return Ok(false);
    };

    let pidfd = pidfd.and_then(|pidfd| pidfd.map(watch::register_async_fd).transpose());
    let pidfd = pidfd.or_fail_with(monitor_error_context)?;
    if let Entry::Vacant(entry) = listeners.active.entry(cookie) {
        let listener = listen_and_divert_docker_dns(server, cookie, upstream.clone()).await?;
        if let Some(listener) = listener {
            entry.insert(listener);
        }
    }
    let Some(listener) = listeners.active.get_mut(&cookie) else {
        return Ok(false);
    };

    if let Some(pidfd) = pidfd
        && listener.watched_pid != pid
    {
        listener.watched_pid = pid;
        let joined = server.names.read_lock().joined.clone();
        listener.handle.tasks.spawn(async move {
            let _ = pidfd.readable().await;
            joined.notify_container_changed(cookie);
        });
    }

    // Schedule the removal of Docker's DNS NAT rules, unless the container may have
    // `CAP_NET_ADMIN`. Such a container's own firewall may depend on those rules, as in kind's
    // Kubernetes nodes.
    let lacks_net_admin =
        pid.is_some_and(|pid| capability::is_outside_bounding_set(pid, Capability::NetAdmin));
    if server.fallbacks.track_netns(cookie, &upstream.path) && lacks_net_admin {
        listeners.pending_nat_removal.insert(cookie, upstream);
    }
    Ok(true)
}

/// Binds netpipe's DNS port in a container, and redirects Docker's DNS address to it. Returns
/// `None` if the container has stopped in the meantime.
async fn listen_and_divert_docker_dns(
    server: &Arc<DnsServer>,
    cookie: u64,
    upstream: ServersQueriedInsideNetns,
) -> Result<Option<ContainerListener>> {
    let address = SocketAddr::new(DOCKER_DNS_IP, NETPIPE_DNS_PORT);
    let name = format!("c{cookie:x}/");
    let error_context = move || format!("cannot listen at {address}");
    let fallbacks = server.fallbacks.clone();

    // Use a blocking thread: the container's own nftables changes may make this wait.
    let opened = spawn_blocking(move || {
        let disable_docker_dns = |_: &OwnedFd| {
            fallbacks.track_netns(cookie, &upstream.path);
            fallbacks.run_in_netns(cookie, docker::make_embedded_dns_fail_fast);
        };
        upstream.run_in_netns(|| {
            let sockets =
                UdpAndTcpSockets::inherit_or_bind(&name, address).or_fail_with(error_context)?;
            let table = fd_store::claim_or_create_fd(&name, || {
                divert::create_dns_divert_table().inspect(disable_docker_dns)
            })?;
            Ok::<_, Error>((sockets, table))
        })
    });
    let Some((sockets, table)) = opened.await.or_fail_with(error_context)?.transpose()? else {
        return Ok(None);
    };

    let location = ListenerNetnsAndAddress {
        netns: ListenerNetns::Container(cookie),
        address: DOCKER_DNS_IP.into(),
    };
    let handle = server
        .spawn_listener(sockets, location)
        .or_fail_with(error_context)?;
    Ok(Some(ContainerListener {
        table,
        handle,
        watched_pid: None,
    }))
}
