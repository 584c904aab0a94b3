//! Wakes the controller early from its sleep between rounds, when something changes on this host.

use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::{Duration, Instant};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::records::membership::{FabricMembership, fabric_dir_path};
use netpipe_sys::events::RtnetlinkSubscription;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{watch, watchdog};

pub(super) fn wait_for_next_round(wake_rx: &Receiver<()>, pause: Duration) {
    let next_round = Instant::now() + pause;
    loop {
        let is_woken = wake_rx.recv_timeout(pause.min(watchdog::HEARTBEAT_INTERVAL)).is_ok();
        if is_woken || Instant::now() >= next_round {
            return;
        }
    }
}

/// Spawns threads that wake the controller on a signal, and when the host's addresses, routes or
/// clock, the fabric's files, or etcd's certificates change.
pub(super) fn spawn_watchers(
    state_dir: &Path,
    membership: &FabricMembership,
    interrupt: Interrupt,
    wake: SyncSender<()>,
) -> Result<()> {
    let context = || "cannot subscribe to the kernel's events".to_owned();
    let mut routes = RtnetlinkSubscription::subscribe().or_fail_with(context)?;
    let files = watch::open_directory_watch(&fabric_dir_path(state_dir)).or_fail_with(context)?;
    for sources in membership.etcd.iter().map(|etcd| &etcd.sources) {
        let paths = [&sources.ca, &sources.certificate, &sources.key];
        for directory in paths.into_iter().flatten().filter_map(|path| path.parent()) {
            // Ignore a missing directory: a later round finds its files anyway.
            let _ = files.add_watch(directory, watch::DIRECTORY_CHANGE_MASK);
        }
    }

    // Watch the clock, because a machine that resumes after months has expired certificates.
    let clock = watch::open_clock_change_watch().or_fail_with(context)?;
    let waker = wake.clone();
    std::thread::spawn(move || {
        while clock.wait().is_ok() {
            let _ = waker.try_send(());
        }
    });

    std::thread::spawn(move || {
        while interrupt.fail_if_interrupted().is_ok()
            && interrupt.wait_any_readable(&[routes.as_fd(), files.as_fd()], None).is_ok()
        {
            let events = files.read_events().unwrap_or_default();
            let mut names = events.into_iter().filter_map(|event| event.name);
            let has_file_change =
                names.any(|name| !is_mesh_cache_or_hidden_file(name.as_encoded_bytes()));
            let has_route_change =
                routes.read_pending_events().is_ok_and(|route_events| !route_events.is_empty());
            if has_route_change || has_file_change {
                let _ = wake.try_send(());
            }
        }
        let _ = wake.try_send(());
    });
    Ok(())
}

/// Returns whether a change of the file `name` needs no round. That holds for the `mesh` files,
/// which are the saved copy of the other hosts' records, and for hidden temporary files.
fn is_mesh_cache_or_hidden_file(name: &[u8]) -> bool {
    name.starts_with(b"mesh") || name.starts_with(b".")
}
