//! The discovery API's listening sockets inside client containers. A socket keeps its network
//! namespace alive, so it is closed when the container exits.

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

/// The open ports, keyed by network namespace cookie. Each value is a channel for the pidfd of the
/// process whose exit closes the port.
#[derive(Default)]
pub struct DiscoveryListeners(Mutex<BTreeMap<u64, Sender<OwnedFd>>>);

impl DiscoveryListeners {
    /// Resumes serving the ports that the previous agent left in systemd's file descriptor store.
    pub fn serve_inherited_sockets(&self, discovery: &Arc<DiscoveryServer>) {
        let mut open_ports = lock_ignoring_poison(&self.0);
        for name in fd_store::list_unclaimed_names("asker.") {
            // The name has the form `asker.<CLIENT>.<COOKIE>`.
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

    /// Opens the discovery API's port in the network namespace at `path`, until `process` exits.
    /// Does nothing if the namespace or `process` no longer exists, the namespace is the agent's
    /// own, or its cookie differs from `cookie`. If the port is open already, only passes `process`
    /// to its thread. Each client gets its own thread, so that no client can block another.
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

        let mut open_ports = lock_ignoring_poison(&self.0);
        open_ports.retain(|_, sender| !sender.is_closed());
        if let Entry::Vacant(vacant) = open_ports.entry(actual_cookie) {
            let context = || format!("cannot listen at {DISCOVERY_API_ADDR} in the container");
            let listener = netns.run_inside(|| std::net::TcpListener::bind(DISCOVERY_API_ADDR))?;
            let listener = listener.or_fail_with(context)?;
            let stored_fd = fd_store::store_fd_for_next_process(
                &format!("asker.{}.{actual_cookie:x}", handler.client_id),
                listener.as_fd(),
            );
            vacant.insert(spawn_api_thread_for_container(
                listener.into(),
                stored_fd,
                handler,
            )?);
        }
        if let Some(pidfd) = pidfd {
            let _ = open_ports[&actual_cookie].try_send(pidfd);
        }
        Ok(())
    }
}

/// Serves the API on `port` in a new thread, until the container exits. Returns the channel through
/// which the thread receives the pidfd of the container's process.
fn spawn_api_thread_for_container(
    port: OwnedFd,
    stored_fd: StoredFdGuard,
    handler: DiscoveryClientHandler,
) -> Result<Sender<OwnedFd>> {
    let runtime = watch::new_current_thread_runtime()?;
    let (sender, mut pidfds) = channel(1);
    let serve = async move || {
        let _stored_fd = stored_fd;
        let name = format!("end.{:x}", netns::socket_netns_cookie(&port));
        let port = std::net::TcpListener::from(port);
        port.set_nonblocking(true).ok()?;
        tokio::select! {
            // Poll `serve` first, so that it takes over the previous agent's connections, which
            // then close with the port.
            biased;
            () = handler.serve(TcpListener::from_std(port).ok()?) => None,
            ended = wait_for_container_exit(&name, &mut pidfds) => ended,
        }
    };

    let thread = std::thread::Builder::new().name("discovery".into());
    let thread = thread.spawn(move || runtime.block_on(serve()));
    thread.or_fail_with(|| "cannot start a thread".into())?;
    Ok(sender)
}

/// Waits until the container's process exits. Its pidfd is the first one received from `pidfds`;
/// returns `None` if none arrives in time. The pidfd is stored under `name`, so that the next agent
/// finds the process without an engine.
async fn wait_for_container_exit(name: &str, pidfds: &mut Receiver<OwnedFd>) -> Option<()> {
    let (pidfd, _stored_fd) = match fd_store::claim_inherited_fd(name) {
        Some(inherited) => inherited,
        None => {
            let pidfd = tokio::time::timeout(CONTAINER_START_TIMEOUT, pidfds.recv())
                .await
                .ok()??;
            let stored_fd = fd_store::store_fd_for_next_process(name, pidfd.as_fd());
            (pidfd, stored_fd)
        }
    };

    // A pidfd becomes readable when its process exits.
    let pidfd = watch::register_async_fd(pidfd).ok()?;
    pidfd.readable().await.ok().map(drop)
}
