//! The sockets on which the discovery API listens: `127.0.0.11:2375` in each client's network
//! namespace. Each client gets a thread of its own, so that none can block another.
//!
//! A socket keeps its namespace alive, so the thread watches the container's process through a
//! pidfd, and closes the socket when it exits. Both descriptors are also kept in systemd's file
//! descriptor store, so that the port stays open while the agent restarts.

use std::collections::btree_map::{BTreeMap, Entry};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::{DiscoveryServer, api::DiscoveryClientHandler};
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_exec::dns::divert::DISCOVERY_API_ADDR;
use netpipe_sys::fd_store::{self, StoredFdGuard};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::watch;

/// How long a port stays open in a starting container whose process is not known yet.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The start of a listening socket's name in systemd's file descriptor store. The whole name is
/// `asker.<CLIENT>.<COOKIE>`, with the client's ID and the cookie of its network namespace.
const STORED_LISTENER_PREFIX: &str = "asker.";

#[derive(Default)]
pub struct DiscoveryListeners {
    /// The open ports, keyed by network namespace cookie. Each value is a channel for the pidfd of
    /// the process whose exit closes the port.
    open_ports: Mutex<BTreeMap<u64, Sender<OwnedFd>>>,
}

impl DiscoveryListeners {
    /// Resumes serving the ports that the previous agent left in systemd's file descriptor store.
    pub fn serve_inherited_sockets(&self, discovery: &Arc<DiscoveryServer>) {
        let mut open_ports = lock_ignoring_poison(&self.open_ports);
        for name in fd_store::list_unclaimed_inherited_fd_names(STORED_LISTENER_PREFIX) {
            let Some(client_id) = name.split('.').nth(1) else {
                continue;
            };
            let Some((port, stored_fd)) = fd_store::claim_inherited_fd(&name) else {
                continue;
            };

            let cookie = netns::socket_netns_cookie(&port);
            let handler = DiscoveryClientHandler {
                server: Arc::clone(discovery),
                client_id: client_id.into(),
            };
            if let Ok(sender) = spawn_api_thread_for_container(port, stored_fd, handler) {
                open_ports.insert(cookie, sender);
            }
        }
    }

    /// Opens the discovery API's port in the network namespace at `path`, until `process` exits. If
    /// the port is open already, only passes `process` to its thread.
    ///
    /// Does nothing if the namespace or `process` no longer exists, the namespace is the agent's
    /// own, or its cookie differs from `cookie`.
    pub(super) fn listen_in_netns(
        &self,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
        handler: DiscoveryClientHandler,
    ) -> Result<()> {
        // Open the pidfd before checking the namespace, so that it cannot refer to a later process
        // that reuses the PID.
        let pidfd = process.map(watch::open_pidfd).transpose();
        let (Ok(pidfd), Ok(netns)) = (pidfd, Netns::open(path)) else {
            return Ok(());
        };
        let actual_cookie = netns.cookie()?;
        if cookie.is_some_and(|expected| expected != actual_cookie) || netns.is_current()? {
            return Ok(());
        }

        let mut open_ports = lock_ignoring_poison(&self.open_ports);
        open_ports.retain(|_, sender| !sender.is_closed());
        if let Entry::Vacant(vacant) = open_ports.entry(actual_cookie) {
            vacant.insert(bind_and_serve_discovery_port(&netns, actual_cookie, handler)?);
        }
        if let Some(pidfd) = pidfd {
            let _ = open_ports[&actual_cookie].try_send(pidfd);
        }
        Ok(())
    }
}

/// Binds the API's port in `netns`, and serves it. Returns the channel for the container's pidfd.
fn bind_and_serve_discovery_port(
    netns: &Netns,
    cookie: u64,
    handler: DiscoveryClientHandler,
) -> Result<Sender<OwnedFd>> {
    let context = || format!("cannot listen at {DISCOVERY_API_ADDR} in the container");
    let bind_result = netns.run_inside(|| std::net::TcpListener::bind(DISCOVERY_API_ADDR))?;
    let listener = bind_result.or_fail_with(context)?;

    let name = format!("{STORED_LISTENER_PREFIX}{}.{cookie:x}", handler.client_id);
    let stored_fd = fd_store::store_fd_for_next_process(&name, listener.as_fd());
    spawn_api_thread_for_container(listener.into(), stored_fd, handler)
}

/// Serves the API on `socket` in a new thread, until the container exits. Returns the channel
/// through which the thread receives the pidfd of the container's process.
fn spawn_api_thread_for_container(
    socket: OwnedFd,
    stored_fd: StoredFdGuard,
    handler: DiscoveryClientHandler,
) -> Result<Sender<OwnedFd>> {
    let runtime = watch::new_current_thread_runtime()?;
    let (sender, mut pidfds) = channel(1);
    let serve = async move || {
        let _stored_fd = stored_fd;
        serve_until_container_exits(socket, handler, &mut pidfds).await;
    };

    let thread = std::thread::Builder::new().name("discovery".into());
    let thread = thread.spawn(move || runtime.block_on(serve()));
    thread.or_fail_with(|| "cannot start a thread".into())?;
    Ok(sender)
}

async fn serve_until_container_exits(
    socket: OwnedFd,
    handler: DiscoveryClientHandler,
    pidfds: &mut Receiver<OwnedFd>,
) {
    let stored_pidfd_name = format!("end.{:x}", netns::socket_netns_cookie(&socket));
    let listener = std::net::TcpListener::from(socket);
    if listener.set_nonblocking(true).is_err() {
        return;
    }
    let Ok(listener) = TcpListener::from_std(listener) else {
        return;
    };

    tokio::select! {
        // Poll `serve` first, so that it takes over the previous agent's connections, which then
        // close with the port.
        biased;
        () = handler.serve(listener) => {}
        () = wait_for_container_exit(&stored_pidfd_name, pidfds) => {}
    }
}

/// Waits until the container's process exits. Its pidfd is the first one received from `pidfds`,
/// and the wait ends early if none arrives in time.
///
/// The pidfd is stored under `name`, so that the next agent finds the process without an engine.
async fn wait_for_container_exit(name: &str, pidfds: &mut Receiver<OwnedFd>) {
    let (pidfd, _stored_fd) = match fd_store::claim_inherited_fd(name) {
        Some(inherited) => inherited,
        None => {
            let received = tokio::time::timeout(CONTAINER_START_TIMEOUT, pidfds.recv()).await;
            let Ok(Some(pidfd)) = received else { return };
            let stored_fd = fd_store::store_fd_for_next_process(name, pidfd.as_fd());
            (pidfd, stored_fd)
        }
    };

    // A pidfd becomes readable when its process exits.
    let Ok(pidfd) = watch::register_async_fd(pidfd) else {
        return;
    };
    let _ = pidfd.readable().await;
}
