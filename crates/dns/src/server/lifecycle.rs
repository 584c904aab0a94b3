//! Keeps the DNS server's process alive for the watchdog, and decides when the process should exit.

use std::future::pending;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use nix::sys::inotify::AddWatchFlags;
use tokio::runtime::Runtime;

use super::DnsServer;
use netpipe_context::agent;
use netpipe_sys::{watch, watchdog};

/// Runs `serve` on a new thread, so that the main thread stays in the host's namespace: /proc shows
/// a process in the namespace of its main thread. The agent watches the main thread for signs of
/// life, so the runtime wakes that thread regularly. Returns `None` if `serve` panics.
pub(super) fn run_on_thread_with_heartbeats<T: Send>(
    runtime: Runtime,
    serve: impl Future<Output = T> + Send,
) -> Option<T> {
    let (heartbeat_sender, heartbeats) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        tokio::spawn(watchdog::start_hang_killer_if_supervised(true));
        while heartbeat_sender.send(()).is_ok() {
            tokio::time::sleep(watchdog::HEARTBEAT_INTERVAL).await;
        }
    });

    std::thread::scope(|scope| {
        // Shut the runtime down without waiting: a blocking thread may still be waiting for the
        // store.
        let server_thread = scope.spawn(|| {
            let result = runtime.block_on(serve);
            runtime.shutdown_background();
            result
        });
        while heartbeats.recv().is_ok() {}
        server_thread.join().ok()
    })
}

/// Waits until `fd` is readable. Waits forever if it is `None`.
pub(super) async fn wait_until_readable(fd: Option<OwnedFd>) {
    match fd.map(watch::register_async_fd) {
        Some(Ok(fd)) => drop(fd.readable().await),
        _ => pending().await,
    }
}

/// Returns once the server is no longer needed: when an older agent takes over DNS, when the state
/// directory is removed, or when the server is not a systemd service and there is neither an agent
/// nor a container.
pub(super) async fn wait_until_server_unneeded(server: &DnsServer) {
    let state_dir = &server.settings.state_dir;
    let is_service = std::env::var_os("NOTIFY_SOCKET").is_some();
    let attachments_changed = Arc::clone(&server.names.read_lock().local_attachments_changed);

    loop {
        // Watch the lock directory to notice a starting agent, which writes its PID into its lock
        // file.
        let locks = state_dir.join("locks");
        let changes = watch::open_directory_watch(&locks)
            .ok()
            .and_then(|inotify| {
                inotify
                    .add_watch(&locks, AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_DELETE)
                    .ok()?;
                inotify.as_fd().try_clone_to_owned().ok()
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
            Some(pidfd) => {
                drop(changes);
                wait_until_readable(Some(pidfd)).await;
            }
            None => tokio::select! {
                () = wait_until_readable(changes) => {}
                () = attachments_changed.notified() => {}
            },
        }
    }
}
