//! The listening sockets inside the askers. A socket keeps its network namespace alive, so it ends with the container.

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

/// How long a port stays open in a container that is starting, and whose process is not known yet.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(10);

/// By the cookie of each namespace: where to send the process whose end closes the port.
#[derive(Default)]
pub struct DiscoveryListeners(Mutex<BTreeMap<u64, Sender<OwnedFd>>>);

impl DiscoveryListeners {
    /// Serves the ports that the former agent has left.
    pub fn serve_inherited_sockets(&self, discovery: &Arc<DiscoveryServer>) {
        let resume = |name: &String| {
            let asker =
                DiscoveryClientHandler(Arc::clone(discovery), name.split('.').nth(1)?.into());
            let (port, kept) = fd_store::claim_inherited_fd(name)?;
            Some((
                netns::socket_netns_cookie(&port),
                spawn_api_thread_for_container(port, kept, asker).ok()?,
            ))
        };
        lock_ignoring_poison(&self.0).extend(
            fd_store::list_unclaimed_names("asker.")
                .iter()
                .filter_map(resume),
        );
    }

    /// Serves an asker in the namespace at `path`, unless that has another `cookie` or is served already. Each asker
    /// has a thread, so that none can keep another waiting.
    pub(super) fn listen_in_netns(
        &self,
        path: &Path,
        process: Option<u32>,
        cookie: Option<u64>,
        asker: DiscoveryClientHandler,
    ) -> Result<()> {
        // Opened before the namespace is checked, so that it is not of a later process with the same id.
        let end = process.map(watch::open_pidfd).transpose();
        let (Ok(end), Ok(netns)) = (end, Netns::open(path)) else {
            return Ok(());
        };
        let found = netns.cookie()?;
        if cookie.is_some_and(|it| it != found) || netns.is_current()? {
            return Ok(());
        }
        let mut open = lock_ignoring_poison(&self.0);
        open.retain(|_, it| !it.is_closed());
        if let Entry::Vacant(free) = open.entry(found) {
            let cannot = || format!("cannot listen at {DISCOVERY_API_ADDR} in the container");
            let bound = netns.run_inside(|| std::net::TcpListener::bind(DISCOVERY_API_ADDR))?;
            let bound = bound.or_fail_with(cannot)?;
            let kept = fd_store::store_fd_for_next_process(
                &format!("asker.{}.{found:x}", asker.1),
                bound.as_fd(),
            );
            free.insert(spawn_api_thread_for_container(bound.into(), kept, asker)?);
        }
        let _ = end.map(|end| open[&found].try_send(end));
        Ok(())
    }
}

fn spawn_api_thread_for_container(
    port: OwnedFd,
    kept: StoredFdGuard,
    asker: DiscoveryClientHandler,
) -> Result<Sender<OwnedFd>> {
    let runtime = watch::new_current_thread_runtime()?;
    let (sender, mut ends) = channel(1);
    let served = async move || {
        let _kept = kept;
        let name = format!("end.{:x}", netns::socket_netns_cookie(&port));
        let port = std::net::TcpListener::from(port);
        port.set_nonblocking(true).ok()?;
        tokio::select! {
            // First, so that the connections which the former agent has left end too.
            biased;
            () = asker.serve(TcpListener::from_std(port).ok()?) => None,
            ended = wait_for_container_exit(&name, &mut ends) => ended,
        }
    };
    let thread = std::thread::Builder::new().name("discovery".into());
    let thread = thread.spawn(move || runtime.block_on(served()));
    thread.or_fail_with(|| "cannot start a thread".into())?;
    Ok(sender)
}

/// Returns when the first of these processes has ended, or when none has come in time. The next agent gets that
/// process under this `name`, so it needs no engine.
async fn wait_for_container_exit(name: &str, ends: &mut Receiver<OwnedFd>) -> Option<()> {
    let mut first = fd_store::claim_inherited_fd(name);
    if first.is_none() {
        let end = tokio::time::timeout(CONTAINER_START_TIMEOUT, ends.recv())
            .await
            .ok()??;
        let kept = fd_store::store_fd_for_next_process(name, end.as_fd());
        first = Some((end, kept));
    }
    let (end, _kept) = first?;
    watch::register_async_fd(end)
        .ok()?
        .readable()
        .await
        .ok()
        .map(drop)
}
