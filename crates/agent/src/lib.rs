//! The agent reconciles the host with its records, and serves metrics, discovery and Docker's
//! plugin calls. It must not know how an object is compared or repaired: `netpipe_reconcile` does
//! that. Start reading at `run_agent`.
//!
//! The agent is level-triggered. The `event_sources` only add keys to a single `queue`. The `work`
//! for a key then compares the current record with the host's current state, and repairs the
//! difference. So it does not matter how many events arrive, or in which order.
//!
//! In a fabric, `mesh_sync` keeps this host's routers in step with the other hosts' records,
//! `host_probes` pings those hosts so that a dead one gets no more connections, and a heartbeat in
//! the store shows them that this agent is alive.

mod container_health;
mod discovery;
pub mod dns;
mod dns_name_claims;
mod event_loop;
mod event_sources;
mod host_probes;
mod inbox;
#[cfg(feature = "cluster")]
pub mod kv_proxy;
mod mesh_sync;
pub mod metrics;
mod queue;
mod status;
mod work;

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

use discovery::DiscoveryServer;
use inbox::{REMOVED_CONTAINER_GRACE, WorkInbox, WorkKey};
use netpipe_base::{Error, Result};
use netpipe_containers::engine_socket;
use netpipe_context::agent::{self, AgentEvent};
use netpipe_context::records::STORE_TIMEOUT_AT_BOOT;
use netpipe_context::{HostGlobalOptions, ResolvedHostOptions, StoreAccessMode};
use netpipe_plugins::docker::{DockerCleanupTask, server};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, procfile, watchdog};
use status::AgentReporter;
use work::AgentSharedResources;

const DNS_START_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the agent until a signal arrives or its settings change.
///
/// `settings` is what `options` and the host's settings file resolved to at the start.
/// `plugin_socket` overrides the path of the plugin's socket.
pub fn run_agent(
    options: &HostGlobalOptions,
    mut settings: ResolvedHostOptions,
    plugin_socket: Option<&Path>,
    interrupt: &Interrupt,
    log: impl Fn(&AgentEvent) + Send + Sync + 'static,
    dns_mode: dns::DnsServerMode,
) -> Result<()> {
    let watchdog_pings = watchdog::start_systemd_pings_and_hang_killer();
    // A container's leases and its discovery port each need about ten file descriptors.
    procfile::raise_fd_limit();
    settings
        .build_context(StoreAccessMode::Read, Interrupt::default())?
        .require_supported_kernel()?;

    let (message_tx, message_rx) = tokio::sync::mpsc::unbounded_channel();
    let inbox = Arc::new(WorkInbox::new(message_tx));
    let reporter = Arc::new(AgentReporter::new(log));

    // The guard lets this process hold sockets that reserve the published ports, until it exits.
    let _port_guard =
        netpipe_tenants::ports::reservation_sockets::PortReservationGuard::enable_for_process();
    let plugin = start_docker_plugin(options, &settings, plugin_socket, &inbox, &reporter)?;
    let docker_driver = &plugin.driver;

    let _agent_lock = agent::try_acquire_agent_lock(&settings.state_dir)?.ok_or_else(|| {
        Error::conflict("another agent is already running on this host")
            .with_hint("netpipe agent status")
    })?;
    process::prefer_threads_over_child_processes();
    let dns_ready = dns::start_or_stop_server(dns_mode, options, &settings, interrupt.clone());
    #[cfg(feature = "cluster")]
    netpipe_fabric::controller_process::supervise(settings.state_dir.clone(), interrupt.clone());

    let cache = settings.start_cache()?;
    let ctx = settings.build_context(StoreAccessMode::Claim, Interrupt::default())?;
    // `router_sync_tx` and `mesh_saver` are `None` unless this host is in a fabric.
    let (router_sync_tx, mesh_saver) =
        mesh_sync::start_router_sync_threads(&ctx, &settings, &cache, &inbox).unzip();
    let discovery = DiscoveryServer::start(&ctx, &cache, &inbox)?;
    discovery.install_discovery_hook_in_docker_driver(docker_driver);
    if let Some(router_sync_tx) = router_sync_tx {
        host_probes::spawn_prober_thread(
            &ctx,
            &cache,
            router_sync_tx,
            &discovery,
            reporter.clone(),
        )?;
    }

    let engine_sockets = choose_engine_sockets(options, &settings)?;
    let watches = event_sources::kernel::spawn_watcher(inbox.clone())?;
    let _status_socket =
        reporter.serve_status_socket(&settings, &engine_sockets, docker_driver.is_serving)?;

    event_sources::store::start_queueing_work_on_changes(
        &cache,
        ctx.host,
        engine_sockets.clone(),
        inbox.clone(),
        reporter.clone(),
    );
    spawn_stop_on_signal(interrupt.clone(), inbox.clone());

    let shared = Arc::new(AgentSharedResources {
        started: Instant::now(),
        initial_fingerprint: work::SettingsFingerprint::new(options, &settings),
        settings,
        cache,
        interrupt: interrupt.clone(),
        engines: engine_sockets,
        inbox,
        reporter,
        watches,
        docker: docker_driver.clone(),
        discovery,
        ovsdb_watchers: Default::default(),
        memory: work::StateKeptBetweenWorkRuns::default(),
    });

    start_watchers_and_queue_first_pass(&shared, &dns_ready)?;

    let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
    runtime.spawn(watchdog_pings);
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let result = runtime.block_on(async {
        tokio::select! {
            end = event_loop::run_work_queue_until_stopped(message_rx, &shared) => end,
            // After a stop request, do not wait for work that is stuck on an unreachable store.
            () = wait_until_shutdown_is_stuck_on_store(&shared) => Ok(()),
        }
    });

    // Save the other fabric hosts' latest records to disk now, because the store may be unreachable
    // at the next start.
    if let Some(mesh_saver) = mesh_saver {
        let _ = mesh_saver.save_if_changed();
    }
    // Withdraw the heartbeat, so that the other hosts see that this agent has stopped.
    shared.revoke_heartbeat();
    result
}

fn start_docker_plugin(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    socket: Option<&Path>,
    inbox: &Arc<WorkInbox>,
    reporter: &Arc<AgentReporter>,
) -> Result<server::DockerPluginServer> {
    let inbox = Arc::clone(inbox);
    let reporter = Arc::clone(reporter);
    server::start_plugin_server_thread(
        options,
        settings,
        socket,
        move |cleanup| queue_docker_cleanup(&inbox, cleanup),
        move |text| reporter.warn(text),
    )
}

fn start_watchers_and_queue_first_pass(
    shared: &Arc<AgentSharedResources>,
    dns_ready: &std::sync::mpsc::Receiver<()>,
) -> Result<()> {
    // Ignore a failure: the agent's first full check retries the sync, and reports the error.
    let _ = shared.resync_with_store(STORE_TIMEOUT_AT_BOOT);
    let _ = dns_ready.recv_timeout(DNS_START_TIMEOUT);
    start_engine_watchers(shared)?;
    shared.inbox.add(WorkKey::All, Duration::ZERO);
    Ok(())
}

/// Queues a retry of a cleanup that failed when Docker requested it.
fn queue_docker_cleanup(inbox: &WorkInbox, cleanup: DockerCleanupTask) {
    let delay = match cleanup {
        // Wait, because Docker's container list still shows an address while Docker releases it.
        DockerCleanupTask::Addresses => REMOVED_CONTAINER_GRACE,
        _ => Duration::ZERO,
    };
    inbox.add(WorkKey::Cleanup(cleanup), delay);
}

fn choose_engine_sockets(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
) -> Result<Vec<std::path::PathBuf>> {
    // Ignore a default socket that comes from the settings file: it only selects the engine for
    // commands, and the agent should watch both Docker and Podman.
    let engine = settings
        .engine
        .as_deref()
        .filter(|url| options.engine.is_some() || !engine_socket::is_default_socket_url(url));
    engine_socket::sockets_to_watch(engine)
}

fn start_engine_watchers(shared: &Arc<AgentSharedResources>) -> Result<()> {
    let tracker = container_health::start_tracker(shared.clone())?;
    for socket in &shared.engines {
        let docker = shared.docker.clone();
        let tracker = tracker.clone();
        let inbox = shared.inbox.clone();
        let reporter = shared.reporter.clone();
        let state_dir = shared.settings.state_dir.clone();
        event_sources::engine::spawn_watcher(
            socket.clone(),
            docker,
            inbox,
            reporter,
            move |socket, event| {
                tracker.handle_engine_event(socket, event);
                dns_name_claims::reserve_dns_names_of_compose_container(&state_dir, socket, event);
            },
        );
    }
    Ok(())
}

fn spawn_stop_on_signal(interrupt: Interrupt, inbox: Arc<WorkInbox>) {
    thread::spawn(move || {
        while interrupt.fail_if_interrupted().is_ok() {
            // With no file descriptors and no deadline, only a signal ends the wait.
            if interrupt.wait_any_readable(&[], None).is_err() {
                break;
            }
        }
        inbox.request_shutdown(Ok(()));
    });
}

/// How long work may continue after a stop request while the store is unreachable.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// Returns once the agent was asked to stop and its work is blocked on an unreachable store.
///
/// Waiting for that work would delay a shutdown or a switch to another store. The agent's next
/// start completes any interrupted work.
async fn wait_until_shutdown_is_stuck_on_store(shared: &AgentSharedResources) {
    shared.inbox.stopped.notified().await;
    loop {
        tokio::time::sleep(SHUTDOWN_GRACE).await;
        if shared.is_blocked_on_store() {
            return;
        }
    }
}
