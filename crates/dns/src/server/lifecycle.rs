//! What keeps the DNS server's process alive, and what ends it.

use std::future::pending;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use nix::sys::inotify::AddWatchFlags;
use tokio::runtime::Runtime;

use super::DnsServer;
use netpipe_context::agent;
use netpipe_sys::{watch, watchdog};

/// Runs `serve` on another thread, because /proc shows a process in the namespace of its first thread. The agent
/// watches that first thread, so the runtime wakes it regularly.
pub(super) fn run_on_thread_with_heartbeats<T: Send>(
    runtime: Runtime,
    serve: impl Future<Output = T> + Send,
) -> Option<T> {
    let (pulse, pulses) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        tokio::spawn(watchdog::start_hang_killer_if_supervised(true));
        while pulse.send(()).is_ok() {
            tokio::time::sleep(watchdog::HEARTBEAT_INTERVAL).await;
        }
    });
    std::thread::scope(|scope| {
        // A blocking thread may be waiting for the store.
        let served = scope.spawn(|| (runtime.block_on(serve), runtime.shutdown_background()).0);
        pulses.iter().for_each(drop);
        served.join().ok()
    })
}

/// Waits until a descriptor is readable; without one, for ever.
pub(super) async fn wait_until_readable(fd: Option<OwnedFd>) {
    match fd.map(watch::register_async_fd) {
        Some(Ok(fd)) => drop(fd.readable().await),
        _ => pending().await,
    }
}

/// Returns when an older agent takes over, when the state directory is removed, or when a server that no service
/// manager would stop has neither an agent nor containers.
pub(super) async fn wait_until_server_unneeded(server: &DnsServer) {
    let state_dir = &server.settings.state_dir;
    let is_service = std::env::var_os("NOTIFY_SOCKET").is_some();
    let own_changed = Arc::clone(&server.names.read_lock().own_changed);
    loop {
        // An agent writes its process id into its lock.
        let locks = state_dir.join("locks");
        let changes = watch::open_directory_watch(&locks).ok().and_then(|it| {
            it.add_watch(&locks, AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_DELETE)
                .ok()?;
            it.as_fd().try_clone_to_owned().ok()
        });
        let agent = agent::running_pid(state_dir);
        let is_needed = is_service
            || agent.is_some()
            || server.names.read_lock().containers.has_any_container();
        if !is_needed
            || agent::dns_server_pid(state_dir).is_none()
            || agent::is_old_agent_serving_dns(state_dir)
        {
            return;
        }
        match agent.and_then(|pid| watch::open_pidfd(pid).ok()) {
            Some(end) => {
                drop(changes);
                wait_until_readable(Some(end)).await;
            }
            None => tokio::select! {
                () = wait_until_readable(changes) => {}
                () = own_changed.notified() => {}
            },
        }
    }
}
