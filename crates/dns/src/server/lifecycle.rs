//! Decides when the DNS server should exit, and shows the watchdog that it is alive until then.
//!
//! The server has to outlive the agent, because running containers still need their names. Unless
//! it is a systemd service, nobody would stop it, so it exits once the host has neither an agent
//! nor containers. It also exits if the state directory is removed.

use std::future::pending;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use nix::sys::inotify::AddWatchFlags;
use tokio::runtime::Runtime;

use super::DnsServer;
use netpipe_context::agent;
use netpipe_sys::{watch, watchdog};

/// Runs `serve` on a new thread, and returns its result, or `None` if it panics.
///
/// The new thread lets the main thread stay in the host's network namespace. That matters because
/// /proc shows a process in the namespace of its main thread.
pub(super) fn run_on_thread_with_heartbeats<T: Send>(
    runtime: Runtime,
    serve: impl Future<Output = T> + Send,
) -> Option<T> {
    let (heartbeat_sender, heartbeats) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        let is_supervised = true;
        tokio::spawn(watchdog::start_hang_killer_if_supervised(is_supervised));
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

        // The agent watches the main thread for signs of life, so each heartbeat from the runtime
        // only has to wake this thread. The loop ends when the runtime is shut down.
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

pub(super) async fn wait_until_server_unneeded(server: &DnsServer) {
    let state_dir = &server.settings.state_dir;
    let is_systemd_service = std::env::var_os("NOTIFY_SOCKET").is_some();
    let attachments_changed = Arc::clone(&server.names.read_lock().local_attachments_changed);

    loop {
        // Start watching before the checks, so that no later change is missed.
        let lock_changes = open_lock_directory_watch(state_dir);
        let agent_pid = agent::running_pid(state_dir);
        let is_supervised = is_systemd_service || agent_pid.is_some();
        if is_server_unneeded(server, is_supervised) {
            return;
        }

        if let Some(agent_pidfd) = agent_pid.and_then(|pid| watch::open_pidfd(pid).ok()) {
            drop(lock_changes);
            wait_until_readable(Some(agent_pidfd)).await;
        } else {
            tokio::select! {
                () = wait_until_readable(lock_changes) => {}
                () = attachments_changed.notified() => {}
            }
        }
    }
}

/// Returns whether the server should exit. `is_supervised` means that the server is a systemd
/// service, or that an agent is running. A supervised server stays even without containers.
fn is_server_unneeded(server: &DnsServer, is_supervised: bool) -> bool {
    let is_idle = !is_supervised && !server.names.read_lock().containers.has_any_container();
    if is_idle {
        return true;
    }

    // This process holds the DNS server's lock, so the PID is missing if the lock file has been
    // removed with the state directory.
    agent::dns_server_pid(&server.settings.state_dir).is_none()
}

/// Returns a descriptor that becomes readable when a lock file is modified or deleted, or `None` if
/// the directory cannot be watched. A starting agent writes its PID into its lock file.
fn open_lock_directory_watch(state_dir: &Path) -> Option<OwnedFd> {
    let lock_dir = state_dir.join("locks");
    let inotify = watch::open_directory_watch(&lock_dir).ok()?;
    let events = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_DELETE;
    inotify.add_watch(&lock_dir, events).ok()?;
    inotify.as_fd().try_clone_to_owned().ok()
}
