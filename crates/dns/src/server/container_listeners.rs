//! Puts netpipe's DNS server in the place of Docker's, at `127.0.0.11` inside each container.
//!
//! Whatever arrives on a socket that is bound there comes from that container. A socket keeps the
//! namespace alive, so it is closed as soon as the container's process exits or its last link goes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{JoinSet, spawn_blocking};

use super::DnsServer;
use super::serve::{DnsListenerLocation, ListenerHandle, ListenerNetns};
use super::sockets::{
    DnsListenerSockets, SYSTEMD_FD_CLOSE_DELAY, close_in_background, close_unused_inherited_sockets,
};
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::{ContainerChangeNotice, ContainerDnsAttachments, NamesVisibleToClient};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::agent::{UnrepairedProblemReport, replace_active_warnings};
use netpipe_exec::dns::divert::{self, DOCKER_DNS_IP};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::port_redirect::NETPIPE_DNS_PORT;
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::fd_store::{self, StoredFdGuard};
use netpipe_sys::watch;

/// The delay before the first retry. It doubles with each of the `MAX_RETRIES` retries.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(4);
const MAX_RETRIES: u32 = 11;

const LISTEN_ADDRESS: SocketAddr = SocketAddr::new(DOCKER_DNS_IP, NETPIPE_DNS_PORT);

struct ContainerListener {
    divert_table: DivertTable,
    handle: ListenerHandle,
    watched_pid: Option<u32>,
}

/// The nftables table that diverts a container's queries from Docker's DNS server to netpipe.
struct DivertTable {
    /// The kernel deletes the table when this socket is closed.
    socket: OwnedFd,
    /// The socket's entry in systemd's file descriptor store, which outlasts a restart.
    store_guard: StoredFdGuard,
}

impl DivertTable {
    /// Closes the table's socket on a background thread, after `delay`.
    fn close_divert_socket_after_delay(self, delay: Duration) {
        close_in_background(Some((self.socket, self.store_guard)), delay);
    }
}

/// The listeners inside containers, by netns cookie.
///
/// While netpipe's server is down, a container would turn to its fallbacks. Their "no such name"
/// would be final, whereas a client retries after a timeout. So Docker's server is blocked with a
/// firewall rule, and the other servers in the container's `resolv.conf` are hidden.
/// `DnsServer::fallbacks` tracks that across restarts.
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
            listener.divert_table.close_divert_socket_after_delay(Duration::ZERO);
        }
    }
}

struct Attempt {
    notice: ContainerChangeNotice,
    /// Zero for the first attempt.
    retry_count: u32,
}

enum FollowUp {
    Nothing,
    /// Check the container again once the networks have been loaded.
    Postpone,
    Retry,
}

enum ListenerState {
    Listening,
    NotListening,
}

pub(super) async fn maintain_listeners(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    mut notices: UnboundedReceiver<ContainerChangeNotice>,
) {
    // The containers that the previous DNS server process handled may have stopped or lost their
    // links, so they need a check too.
    let mut postponed = server.fallbacks.tracked_netns_cookies();
    let mut retries: JoinSet<Attempt> = JoinSet::new();
    loop {
        requeue_postponed_if_networks_loaded(server, &mut postponed);
        remove_docker_dns_nat_rules_while_idle(server, listeners, &notices).await;

        let attempt = tokio::select! {
            Some(notice) = notices.recv() => Attempt { notice, retry_count: 0 },
            Some(Ok(retry)) = retries.join_next() => retry,
            else => return,
        };

        let cookie = attempt.notice.cookie;
        let retry_count = attempt.retry_count;
        match sync_listener_of_changed_container(server, listeners, attempt).await {
            FollowUp::Nothing => {}
            FollowUp::Postpone => postponed.push(cookie),
            FollowUp::Retry => {
                retries.spawn(wait_for_next_attempt(cookie, retry_count));
            }
        }
    }
}

fn requeue_postponed_if_networks_loaded(server: &DnsServer, postponed: &mut Vec<u64>) {
    if !server.names.read_lock().has_networks {
        return;
    }
    for cookie in postponed.drain(..) {
        let state = server.names.read_lock();
        state.joined.notify_container_changed(cookie);
    }
}

/// Removes Docker's NAT rules from the pending containers, as long as no notice is waiting. The
/// removal just makes queries faster, so notices come first.
async fn remove_docker_dns_nat_rules_while_idle(
    server: &DnsServer,
    listeners: &mut ContainerListeners,
    notices: &UnboundedReceiver<ContainerChangeNotice>,
) {
    while notices.is_empty() && !*server.is_shutting_down.borrow() {
        let Some((_cookie, upstream)) = listeners.pending_nat_removal.pop_first() else {
            return;
        };
        let _ =
            spawn_blocking(move || upstream.run_in_netns(docker::remove_docker_nat_rules)).await;
    }
}

async fn wait_for_next_attempt(cookie: u64, retry_count: u32) -> Attempt {
    tokio::time::sleep(INITIAL_RETRY_DELAY * (1 << retry_count)).await;
    Attempt { notice: ContainerChangeNotice { cookie, reply: None }, retry_count: retry_count + 1 }
}

async fn sync_listener_of_changed_container(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    attempt: Attempt,
) -> FollowUp {
    let ContainerChangeNotice { cookie, reply } = attempt.notice;
    // The upstream is Docker's DNS server in the container, and exists only if netpipe is to take
    // its place. It is looked up afresh each time, because the records may change during a wait.
    let find_docker_upstream = || server.names.read_lock().docker_upstream_to_replace(cookie);
    // If the sender waits for a reply, the Docker driver may have written the container's record
    // just now, so wait for the latest records.
    if reply.is_some() && find_docker_upstream().is_none() {
        server.names.wait_for_latest_records().await;
    }
    // Before the networks are loaded, it is too early to conclude that the container needs no
    // listener.
    if !server.names.read_lock().has_networks && find_docker_upstream().is_none() {
        return FollowUp::Postpone;
    }

    let container = server.names.read_lock().container_by_netns_cookie(cookie);
    let result = start_or_stop_listener(server, listeners, cookie, find_docker_upstream()).await;
    let is_listening = matches!(result, Ok(ListenerState::Listening));

    // Hide the other name servers only if netpipe does not listen inside the container. `None`
    // restores any that were hidden before.
    let resolv_conf_to_restrict =
        if is_listening { None } else { find_resolv_conf_to_hide_fallbacks_in(server, &container) };
    server.fallbacks.set_other_nameservers_hidden(cookie, resolv_conf_to_restrict.as_deref());
    if let Some(reply) = reply {
        let _ = reply.send(is_listening);
    }

    if needs_retry(&result, &container) && attempt.retry_count < MAX_RETRIES {
        return FollowUp::Retry;
    }
    warn_and_unblock_docker_dns_if_failed(server, cookie, &container, result.err());
    FollowUp::Nothing
}

/// Returns the container's resolv.conf if the name servers other than netpipe's are to be hidden in
/// it. A container keeps them if it may not use the host's resolvers through netpipe.
fn find_resolv_conf_to_hide_fallbacks_in(
    server: &DnsServer,
    container: &ContainerDnsAttachments,
) -> Option<PathBuf> {
    let locator = container.find_netpipe_edited_resolv_conf()?;
    let may_use_host_resolvers =
        NamesVisibleToClient::for_container(&server.names.read_lock(), container)
            .may_use_host_resolvers();
    if !may_use_host_resolvers {
        return None;
    }
    locator.find_path()
}

/// Returns whether a later attempt could end differently from `result`.
fn needs_retry(result: &Result<ListenerState>, container: &ContainerDnsAttachments) -> bool {
    match result {
        Ok(ListenerState::Listening) => false,
        // The container's resolv.conf may not have been written yet.
        Ok(ListenerState::NotListening) => container.find_netpipe_edited_resolv_conf().is_some(),
        Err(_) => true,
    }
}

fn warn_and_unblock_docker_dns_if_failed(
    server: &DnsServer,
    cookie: u64,
    container: &ContainerDnsAttachments,
    error: Option<Error>,
) {
    // netpipe has given up on this container, which would have no DNS at all if Docker's server
    // stayed blocked.
    if error.is_some() {
        let _ = server.fallbacks.unblock_docker_dns(cookie);
    }

    let report = error.and_then(|error| describe_listen_failure(container, &error));
    if let Some(text) = replace_active_warnings(&format!("netns {cookie}"), report) {
        tracing::warn!("{text}");
    }
}

/// Builds the warning for `error`. Returns `None` if the container has no links any more.
fn describe_listen_failure(
    container: &ContainerDnsAttachments,
    error: &Error,
) -> Option<UnrepairedProblemReport> {
    let name = &container.links.first()?.target;
    let hint = "remove the cause, and restart the container";
    let detail = format!("cannot serve DNS at {DOCKER_DNS_IP} in container `{name}`: {error}");
    Some(UnrepairedProblemReport::new("container", name, detail, hint))
}

/// Starts listening in a container's namespace if `upstream_to_replace`, which is Docker's DNS
/// server there, is set and the namespace still exists. Otherwise stops listening there.
async fn start_or_stop_listener(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    cookie: u64,
    upstream_to_replace: Option<ServersQueriedInsideNetns>,
) -> Result<ListenerState> {
    let Some(upstream) = upstream_to_replace else {
        stop_listener(server, listeners, cookie).await?;
        return Ok(ListenerState::NotListening);
    };

    // Open the pidfd before checking the namespace, so that it cannot refer to a later process with
    // the same PID. A failure to open it matters only if the namespace exists.
    let pidfd_result = upstream.pid().map(watch::open_pidfd);
    if !netns_exists(&upstream) {
        stop_listener(server, listeners, cookie).await?;
        return Ok(ListenerState::NotListening);
    }

    let pidfd = match pidfd_result {
        Some(opened) => {
            let registered = opened.and_then(watch::register_async_fd);
            Some(registered.or_fail_with(monitor_error_context)?)
        }
        None => None,
    };
    ensure_listener(server, listeners, cookie, upstream, pidfd).await
}

/// Returns whether the container's namespace can still be entered at its path.
fn netns_exists(upstream: &ServersQueriedInsideNetns) -> bool {
    let do_nothing = || ();
    upstream.run_in_netns(do_nothing).is_some()
}

/// Starts a container's listener unless it has one, and watches the process of `pidfd`. Returns
/// `NotListening` if the container has stopped in the meantime.
async fn ensure_listener(
    server: &Arc<DnsServer>,
    listeners: &mut ContainerListeners,
    cookie: u64,
    upstream: ServersQueriedInsideNetns,
    pidfd: Option<AsyncFd<OwnedFd>>,
) -> Result<ListenerState> {
    let listener = match listeners.active.entry(cookie) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            let started = listen_and_divert_docker_dns(server, cookie, upstream.clone()).await?;
            let Some(listener) = started else {
                return Ok(ListenerState::NotListening);
            };
            entry.insert(listener)
        }
    };

    let pid = upstream.pid();
    if let Some(pidfd) = pidfd
        && listener.watched_pid != pid
    {
        listener.watched_pid = pid;
        notify_on_process_exit(server, listener, cookie, pidfd);
    }

    // Schedule the removal of Docker's DNS NAT rules, unless the container may have
    // `CAP_NET_ADMIN`. Such a container's own firewall may depend on those rules, as in kind's
    // Kubernetes nodes.
    let lacks_net_admin =
        pid.is_some_and(|pid| capability::is_outside_bounding_set(pid, Capability::NetAdmin));
    let is_tracked = server.fallbacks.save_symlink_to_dns_blocked_netns(cookie, &upstream.path);
    if is_tracked && lacks_net_admin {
        listeners.pending_nat_removal.insert(cookie, upstream);
    }
    Ok(ListenerState::Listening)
}

fn notify_on_process_exit(
    server: &DnsServer,
    listener: &mut ContainerListener,
    cookie: u64,
    pidfd: AsyncFd<OwnedFd>,
) {
    let endpoints = server.names.read_lock().joined.clone();
    listener.handle.tasks.spawn(async move {
        let _ = pidfd.readable().await;
        endpoints.notify_container_changed(cookie);
    });
}

/// Binds netpipe's DNS port in a container, and redirects Docker's DNS address to it. Returns
/// `None` if the container has stopped in the meantime.
async fn listen_and_divert_docker_dns(
    server: &Arc<DnsServer>,
    cookie: u64,
    upstream: ServersQueriedInsideNetns,
) -> Result<Option<ContainerListener>> {
    // Use a blocking thread: the container's own nftables changes may make this wait.
    let fallbacks = server.fallbacks.clone();
    let open_task = spawn_blocking(move || {
        upstream.run_in_netns(|| inherit_or_create_listener_fds(&fallbacks, cookie, &upstream.path))
    });
    // There are three ways to fail. The outer error means that the thread failed. `None` means that
    // the namespace is gone. The inner error means that the descriptors could not be opened.
    let Some(open_result) = open_task.await.or_fail_with(listen_error_context)? else {
        return Ok(None);
    };
    let ListenerDescriptors { sockets, divert_table } = open_result?;

    let location = DnsListenerLocation {
        netns: ListenerNetns::Container(cookie),
        address: DOCKER_DNS_IP.into(),
    };
    let handle = server.spawn_listener(sockets, location).or_fail_with(listen_error_context)?;
    Ok(Some(ContainerListener { divert_table, handle, watched_pid: None }))
}

struct ListenerDescriptors {
    sockets: DnsListenerSockets,
    divert_table: DivertTable,
}

/// Takes over a container's descriptors from the previous DNS server process, or creates them. Must
/// run inside the container's namespace.
fn inherit_or_create_listener_fds(
    fallbacks: &FallbackDnsBlockSymlinkDir,
    cookie: u64,
    netns_path: &Path,
) -> Result<ListenerDescriptors> {
    let fd_name = stored_fd_prefix(cookie);
    let sockets = DnsListenerSockets::inherit_or_bind(&fd_name, LISTEN_ADDRESS)
        .or_fail_with(listen_error_context)?;

    // This closure runs only if no table was inherited. The namespace is tracked before Docker's
    // server is blocked, so that the block can always be found and undone.
    let create_table_and_block_docker_dns = || -> Result<OwnedFd> {
        let socket = divert::create_dns_divert_table()?;
        fallbacks.save_symlink_to_dns_blocked_netns(cookie, netns_path);
        fallbacks.run_in_netns(cookie, docker::make_embedded_dns_fail_fast);
        Ok(socket)
    };
    let (socket, store_guard) =
        fd_store::claim_or_create_fd(&fd_name, create_table_and_block_docker_dns)?;
    Ok(ListenerDescriptors { sockets, divert_table: DivertTable { socket, store_guard } })
}

async fn stop_listener(
    server: &DnsServer,
    listeners: &mut ContainerListeners,
    cookie: u64,
) -> Result<()> {
    listeners.pending_nat_removal.remove(&cookie);
    let fallbacks = server.fallbacks.clone();
    let netns_still_exists = spawn_blocking(move || fallbacks.unblock_docker_dns(cookie))
        .await
        .or_fail_with(monitor_error_context)?;

    // If the namespace is gone, close the table's socket only after systemd has had time to close
    // its own copy.
    let delay = if netns_still_exists { Duration::ZERO } else { SYSTEMD_FD_CLOSE_DELAY };
    let listener = listeners.active.remove(&cookie);
    if let Some(divert_table) = listener.map(|listener| listener.divert_table) {
        divert_table.close_divert_socket_after_delay(delay);
    }
    close_unused_inherited_sockets(&stored_fd_prefix(cookie));
    Ok(())
}

fn stored_fd_prefix(cookie: u64) -> String {
    format!("c{cookie:x}/")
}

fn listen_error_context() -> String {
    format!("cannot listen at {LISTEN_ADDRESS}")
}

fn monitor_error_context() -> String {
    "cannot monitor a container".to_owned()
}
