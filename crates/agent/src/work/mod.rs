//! The work that the agent does for each key of its queue. Start at
//! `AgentSharedResources::dispatch`.
//!
//! Each run has its own thread, and opens its own contexts. The `engine` argument of the
//! `open_*_context` methods is the socket of the engine to query, or `None` for the configured one.

mod announced_services;
mod boot_grace;
mod bridge_mtus;
mod compose_hooks;
mod dhcp_renewal;
mod discovery;
mod docker;
mod heartbeat;
mod link_survey;
mod name_claims;
mod object_repair;
mod ports;
mod reboot_cleanup;
mod settings;
mod store_outage;
mod tunnel_hosts;

pub use settings::SettingsFingerprint;
use store_outage::RETRY_DELAY;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::discovery::DiscoveryServer;
use crate::event_loop::WorkRunner;
use crate::event_sources::kernel::KernelEventWatches;
use crate::event_sources::ovsdb::OvsdbWatchers;
use crate::inbox::{REMOVED_CONTAINER_GRACE, WorkInbox, WorkKey};
use crate::queue::{WorkHealthChange, WorkOutcome};
use crate::status::{AgentReporter, WorkSubject};
use netpipe_base::{Result, lock_ignoring_poison, unix_now_secs};
use netpipe_containers::engine_status;
use netpipe_context::records::{ELECTION_TIMEOUT, host_query};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode, pause};
use netpipe_host::setup::cdi_devices;
use netpipe_observe::{access, health};
use netpipe_plugins::docker::DockerDriver;
use netpipe_reconcile::{ObjectId, ObjectKind, WatchKey};
use netpipe_registry::cache::RecordCache;
use netpipe_store::local_member;
use netpipe_sys::lock::PidFileLock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::{connections, flow_cleanup_journal};

/// The interval between full passes, in which the agent checks all recorded objects. They catch
/// changes for which the kernel sends no event.
const FULL_PASS_INTERVAL: Duration = Duration::from_mins(5);

/// For this long after the agent's start, a fabric's unreachable store is not reported as a
/// failure.
const STORE_STARTUP_GRACE: Duration = Duration::from_secs(15);

pub struct AgentSharedResources {
    pub settings: ResolvedHostOptions,
    /// The fingerprint of the settings at the agent's start, against which later changes are
    /// detected.
    pub initial_fingerprint: SettingsFingerprint,
    pub started: Instant,
    pub cache: RecordCache,
    pub interrupt: Interrupt,
    pub engines: Vec<PathBuf>,
    pub inbox: Arc<WorkInbox>,
    pub reporter: Arc<AgentReporter>,
    pub watches: Arc<KernelEventWatches>,
    pub docker: Arc<DockerDriver>,
    pub discovery: Arc<DiscoveryServer>,
    pub ovsdb_watchers: OvsdbWatchers,
    pub memory: StateKeptBetweenWorkRuns,
}

/// State that one run leaves for later runs. None of it needs to survive a restart.
#[derive(Default)]
pub struct StateKeptBetweenWorkRuns {
    /// Held while the shared store is unreachable, to signal the outage to other processes.
    store_outage_marker: Mutex<Option<PidFileLock>>,
    /// The time since which the cache's watch has been failing although the store responds.
    watch_failing_since: Mutex<Option<Instant>>,
    /// The canonical socket paths of the engines that accept connections but do not respond.
    silent_engines: Mutex<BTreeSet<PathBuf>>,
    /// For each attachment whose container has disappeared, the time when that was first seen.
    gone_since: Mutex<BTreeMap<ObjectId, Instant>>,
    /// Times how long removed containers keep their addresses after a reboot.
    boot: boot_grace::BootAddressGraceTimer,
    docker: docker::WorkAwaitingEngineReturn,
    leases: dhcp_renewal::DhcpRenewerThreads,
    /// The service addresses that containers announce by label.
    pub services: announced_services::AnnouncedEndpointsByEngine,
    heartbeat: heartbeat::AgentLivenessLease,
    unused_names: name_claims::UnusedNameTimes,
}

impl WorkRunner<WorkKey> for Arc<AgentSharedResources> {
    type Subject = WorkSubject;

    /// Runs `key` in a thread of its own, because the work blocks on the store, an engine or the
    /// kernel.
    async fn run(&self, key: WorkKey) -> (WorkSubject, WorkOutcome) {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let shared = Self::clone(self);
        let fallback_subject = describe_work_key(&key);
        let thread =
            std::thread::Builder::new().spawn(move || drop(outcome_tx.send(shared.dispatch(&key))));
        if let Err(error) = thread {
            return (fallback_subject, WorkOutcome::Failed(error.to_string()));
        }

        // The thread drops the sender without an outcome if it panics.
        let crashed = WorkOutcome::Failed("the worker has crashed".into());
        outcome_rx.await.unwrap_or((fallback_subject, crashed))
    }

    fn report_health_change(&self, key: WorkKey, subject: WorkSubject, change: WorkHealthChange) {
        self.reporter.record_work_problem_or_recovery(key, &subject, change);
    }
}

/// Returns the kind and the default name under which problems with `key` are reported. The work on
/// an object or its leases replaces that name once it has read the record.
fn describe_work_key(key: &WorkKey) -> WorkSubject {
    match key {
        WorkKey::All | WorkKey::Kind(_) | WorkKey::Store | WorkKey::Presence => {
            WorkSubject::new("store", "store")
        }
        WorkKey::HostQuery(_) => WorkSubject::new("store", "answer to another host"),
        WorkKey::Reboot => WorkSubject::new("store", "backends of the last boot"),
        WorkKey::Discovery => WorkSubject::new("store", "discovery"),
        WorkKey::StaleFlows => WorkSubject::new("router", "stale connections"),
        WorkKey::BridgeMtus => WorkSubject::new("bridge", "MTUs of bridges"),
        WorkKey::Settings => WorkSubject::new("settings", "settings"),
        WorkKey::Object(id) | WorkKey::Leases(id) => {
            WorkSubject::new(id.kind.as_str(), String::from_utf8_lossy(&id.key))
        }
        WorkKey::Engine(socket)
        | WorkKey::Connected(socket)
        | WorkKey::Services(socket)
        | WorkKey::DiscoveryClients(socket)
        | WorkKey::Labels(socket, _) => {
            WorkSubject::new("engine", format!("engine {}", socket.display()))
        }
        WorkKey::RouterPort(tenant, ..) => {
            WorkSubject::new("router", format!("router of {tenant}"))
        }
        WorkKey::Idle(tenant) => WorkSubject::new("router", format!("idle router of {tenant}")),
        WorkKey::Cleanup(cleanup) => WorkSubject::new("engine", cleanup.to_string()),
        WorkKey::HookedProjects => WorkSubject::new("compose", "the hooks of Compose projects"),
        WorkKey::Hooks(project) => {
            WorkSubject::new("compose", format!("the hooks of project {project}"))
        }
        WorkKey::DeclaredNetworks => WorkSubject::new("engine", "Docker's networks with a tenant"),
        WorkKey::Lists(owner) => {
            WorkSubject::new("router", format!("access lists of {}", owner.target))
        }
        WorkKey::NameClaims | WorkKey::UnusedNames => {
            WorkSubject::new("store", "names of containers with volumes")
        }
        WorkKey::TunnelHosts => WorkSubject::new("store", "the hosts of tunnels"),
        WorkKey::UnusedNetworks => WorkSubject::new("store", "unused networks"),
        WorkKey::Ports | WorkKey::UnusedPorts => WorkSubject::new("store", "ports on every host"),
        WorkKey::MirroredNetworks => WorkSubject::new("engine", "Docker's networks"),
        WorkKey::MirroredNetwork(name) => WorkSubject::new("engine", format!("network {name}")),
        WorkKey::Endpoints(_, id) | WorkKey::Removed(_, id) => {
            WorkSubject::new("engine", format!("container {id:.12}"))
        }
    }
}

/// Resolves symlinks, so that two paths to one socket count as the same engine. A path that cannot
/// be resolved stays as it is.
fn canonical_socket_path(socket: &Path) -> PathBuf {
    socket.canonicalize().unwrap_or_else(|_| socket.into())
}

impl AgentSharedResources {
    pub fn dispatch(&self, key: &WorkKey) -> (WorkSubject, WorkOutcome) {
        let mut subject = describe_work_key(key);
        let outcome = match key {
            WorkKey::All => Ok(self.queue_checks_of_everything()),
            WorkKey::Kind(kind) => self.queue_objects_of_kind(*kind),
            WorkKey::Object(id) => object_repair::reconcile_one_object(self, id, &mut subject),
            WorkKey::Lists(owner) => {
                Ok(object_repair::queue_routers_if_rules_outdated(self, owner))
            }
            WorkKey::RouterPort(tenant, netns, link) => {
                Ok(object_repair::queue_router_if_port_differs(self, tenant, *netns, *link))
            }
            WorkKey::BridgeMtus => bridge_mtus::queue_owners_of_low_mtu_bridge_ports(self),
            WorkKey::Settings => settings::restart_agent_if_changed(self),
            WorkKey::Leases(id) => dhcp_renewal::start_or_stop_renewer(self, id, &mut subject),
            WorkKey::Store => self.resync_with_store(ELECTION_TIMEOUT),
            WorkKey::Engine(socket) => docker::probe_and_resync_engine(self, socket),
            WorkKey::Connected(socket) => docker::catch_up_after_engine_connects(self, socket),
            WorkKey::Endpoints(socket, id) => {
                docker::sync_docker_endpoints_or_postpone(self, socket, id)
            }
            WorkKey::Labels(socket, id) => {
                Ok(docker::warn_of_ineffective_labels(self, socket, id.as_deref()))
            }
            WorkKey::Removed(socket, id) => docker::free_removed_container_ips(self, socket, id),
            WorkKey::Cleanup(cleanup) => docker::retry_failed_cleanup(self, cleanup),
            WorkKey::NameClaims => name_claims::claim_dns_names_of_attached_containers(self),
            WorkKey::UnusedNames => name_claims::release_unused_names(self),
            WorkKey::HookedProjects => compose_hooks::queue_projects_with_hooks(self),
            WorkKey::Hooks(project) => compose_hooks::apply_project_hooks(self, project),
            WorkKey::Idle(tenant) => object_repair::remove_idle_router(self, tenant),
            WorkKey::DeclaredNetworks => docker::sync_docker_networks_with_tenant_option(self),
            WorkKey::UnusedNetworks => docker::remove_unused_tenant_networks(self),
            WorkKey::TunnelHosts => tunnel_hosts::record_peer_hosts_and_queue_tunnels(self),
            WorkKey::Ports => ports::save_and_bind_published_ports(self),
            WorkKey::UnusedPorts => ports::remove_ports_without_backends(self),
            WorkKey::MirroredNetworks => docker::queue_drifted_mirrored_networks(self),
            WorkKey::MirroredNetwork(name) => docker::sync_mirrored_network(self, name),
            WorkKey::Services(socket) => {
                announced_services::rescan_engine_and_queue_publish(self, socket)
            }
            WorkKey::DiscoveryClients(socket) => {
                discovery::register_labelled_discovery_clients(self, socket)
            }
            WorkKey::Discovery => discovery::refresh_store_outage_state(self),
            WorkKey::Reboot => reboot_cleanup::clean_up_service_records_if_rebooted(self),
            WorkKey::StaleFlows => self.finish_interrupted_conntrack_cleanups(),
            WorkKey::Presence => self.renew_heartbeat(),
            WorkKey::HostQuery(query) => Ok(self.respond_to_host_query(*query)),
        };

        // An interruption means that the agent is stopping, and an engine or store that is still
        // starting is tried again soon. Neither is reported as a failure.
        let outcome = outcome.unwrap_or_else(|error| {
            subject.hint = error.hints().join("; ");
            match error.kind() {
                netpipe_base::ErrorKind::Interrupted(_) => WorkOutcome::Done,
                netpipe_base::ErrorKind::Unreachable if self.is_dependency_starting(key) => {
                    WorkOutcome::Again(RETRY_DELAY)
                }
                _ => WorkOutcome::Failed(error.to_string()),
            }
        });
        (subject, outcome)
    }

    /// Returns whether the engine or store that `key` needs is probably still starting. Docker
    /// responds only after it has started its containers, and a fabric's store starts with its
    /// managers' agents.
    fn is_dependency_starting(&self, key: &WorkKey) -> bool {
        match key {
            WorkKey::Store => {
                self.settings.membership.is_some() && self.started.elapsed() < STORE_STARTUP_GRACE
            }
            // The grace period for addresses runs after a reboot, which is also when Docker starts.
            WorkKey::Engine(_) => docker::remaining_boot_address_grace(self).is_some(),
            _ => false,
        }
    }

    fn queue_checks_of_everything(&self) -> WorkOutcome {
        self.watch_triggers_of_full_check();

        // Make the next scan for announced services cover all containers.
        lock_ignoring_poison(&self.memory.services.candidates).clear();
        self.queue_periodic_checks();

        // Keep the DNS names of stopped Compose containers reserved. Skip an engine on whose socket
        // only systemd listens, because a query would start that engine.
        for socket in &self.engines {
            if !engine_status::is_only_systemd_listening(socket) {
                crate::dns_name_claims::reserve_dns_names_of_stopped_services(
                    &self.settings.state_dir,
                    socket,
                );
            }
        }

        // A port without containers behind it is checked later: they may be about to be replaced.
        self.inbox.add(WorkKey::Ports, Duration::ZERO);
        self.inbox.add(WorkKey::UnusedPorts, REMOVED_CONTAINER_GRACE);

        // The checks of the objects report a store that cannot be read.
        if let Ok(ctx) = self.open_read_context(None) {
            let _ = self.refresh_local_copy_and_log_warnings(
                &ctx,
                netpipe_host::ownership::save_owners_of_links_in_use(&ctx),
            );
        }
        if let Err(error) = self.write_awaited_bridge_reports_to_store() {
            tracing::info!(%error, "cannot record who carries the VLANs");
        }
        WorkOutcome::Again(FULL_PASS_INTERVAL)
    }

    fn write_awaited_bridge_reports_to_store(&self) -> Result<()> {
        let is_awaited = {
            let reader = self.open_read_context(None)?;
            let registry = reader.registry()?;
            let (_, networks) = registry.list_networks_with_store_revision()?;
            networks.iter().any(|(_, record)| registry.awaits_this_hosts_vlan_bridge_report(record))
        };
        if !is_awaited {
            return Ok(());
        }

        let ctx = self.open_write_context(None)?;
        self.refresh_local_copy_and_log_warnings(
            &ctx,
            netpipe_host::bridge::of_network::store_bridge_origin_in_waiting_networks(&ctx),
        )
    }

    fn watch_triggers_of_full_check(&self) {
        let state_dir = &self.settings.state_dir;
        // Also watch the files of the local store member: when a member takes over the store, the
        // cache may switch to it without any event.
        let member_socket = local_member::host_store_socket_path(state_dir);
        let member_list = member_socket.with_extension("members");
        // The pause file changes when the user pauses or resumes the agent.
        let files = [pause::pause_file_path(state_dir), member_socket, member_list];
        self.subscribe_key_to_topics(WorkKey::All, files.map(WatchKey::File).into());

        // The CDI (Container Device Interface) spec is the file through which engines offer
        // netpipe's networks as devices.
        let cdi_spec = WatchKey::File(cdi_devices::spec_symlink_path(state_dir));
        self.subscribe_key_to_topics(WorkKey::Kind(ObjectKind::Devices), vec![cdi_spec]);
        self.subscribe_key_to_topics(WorkKey::Kind(ObjectKind::Rules), vec![WatchKey::Firewall]);
        self.subscribe_key_to_topics(WorkKey::Kind(ObjectKind::Port), vec![WatchKey::VlanLinks]);
    }

    fn queue_periodic_checks(&self) {
        let keys = [
            WorkKey::Settings,
            WorkKey::Store,
            WorkKey::Presence,
            WorkKey::MirroredNetworks,
            WorkKey::DeclaredNetworks,
            WorkKey::UnusedNetworks,
            WorkKey::Reboot,
            WorkKey::Discovery,
            WorkKey::HookedProjects,
            WorkKey::NameClaims,
            WorkKey::UnusedNames,
            WorkKey::StaleFlows,
            WorkKey::BridgeMtus,
            WorkKey::TunnelHosts,
        ];
        for key in keys.into_iter().chain(ObjectKind::ALL.map(WorkKey::Kind)) {
            self.inbox.add(key, Duration::ZERO);
        }
        for socket in &self.engines {
            let engine_keys = [
                WorkKey::Engine(canonical_socket_path(socket)),
                WorkKey::Services(socket.clone()),
                WorkKey::DiscoveryClients(socket.clone()),
            ];
            for key in engine_keys {
                self.inbox.add(key, Duration::ZERO);
            }
        }
    }

    /// Finishes the conntrack cleanups that killed commands left behind. The kernel closes a killed
    /// command's journal file, which raises an event in the watched directory.
    fn finish_interrupted_conntrack_cleanups(&self) -> Result<WorkOutcome> {
        let directory = flow_cleanup_journal::create_journal_dir(&self.settings.state_dir)?;
        self.subscribe_key_to_topics(WorkKey::StaleFlows, vec![WatchKey::Directory(directory)]);
        flow_cleanup_journal::finish_abandoned_cleanups(
            &self.open_context(StoreAccessMode::Report, None)?,
        )?;
        Ok(WorkOutcome::Done)
    }

    /// Responds to another host's query. A failure is not retried, because that host will have
    /// timed out and reported it by then.
    fn respond_to_host_query(&self, query: host_query::HostQueryKind) -> WorkOutcome {
        let respond = |ctx: &Context| match query {
            host_query::HostQueryKind::Denied => access::publish_deny_log(ctx),
            host_query::HostQueryKind::Health => health::run_checks_and_publish_findings(ctx),
            host_query::HostQueryKind::Services | host_query::HostQueryKind::Close => {
                connections::close_if_asked_and_publish_report(ctx, query)
            }
        };

        let ctx = self.open_context(StoreAccessMode::Report, None);
        if let Err(error) = ctx.and_then(|ctx| respond(&ctx)) {
            tracing::warn!("cannot reply to another host: {error}");
        }
        WorkOutcome::Done
    }

    /// Enqueues the objects of a kind, including those whose records were deleted, so that their
    /// reported problems are cleared. Bridges and tunnels that the survey finds in sync are left
    /// out.
    fn queue_objects_of_kind(&self, kind: ObjectKind) -> Result<WorkOutcome> {
        let (objects, ctx) = match self
            .open_read_context(None)
            .and_then(|ctx| Ok((kind.list_objects(&ctx)?, ctx)))
        {
            Ok(listed) => listed,
            // Report the outage once, under `WorkKey::Store`. A full pass follows when the store
            // returns.
            Err(error) if error.kind() == netpipe_base::ErrorKind::Unreachable => {
                self.cache.set_store_unresponsive(true);
                self.inbox.add(WorkKey::Store, Duration::ZERO);
                return Ok(WorkOutcome::Done);
            }
            Err(error) => return Err(error),
        };
        if link_survey::SURVEYED_KINDS.contains(&kind) {
            link_survey::queue_new_drifted_or_deleted_objects(
                self,
                &ctx,
                kind,
                &objects,
                object_repair::is_in_sync,
            );
            return self.refresh_local_copy_and_log_warnings(&ctx, Ok(WorkOutcome::Done));
        }

        let keys = objects
            .into_iter()
            .map(|object| WorkKey::Object(ObjectId { kind, key: object.unique_key() }));
        // The keys that were checked before include objects whose record is gone.
        for key in keys.chain(self.inbox.subscribed_keys_of_kind(kind)) {
            match kind {
                ObjectKind::Attachment | ObjectKind::Records => {
                    self.inbox.enqueue_with_lowest_priority(key);
                }
                _ => self.inbox.add(key, Duration::ZERO),
            }
        }
        Ok(WorkOutcome::Done)
    }

    /// Starts watching the files and databases among `topics`, and subscribes `key` to the topics.
    /// Returns whether its subscriptions changed.
    fn subscribe_key_to_topics(&self, key: WorkKey, topics: Vec<WatchKey>) -> bool {
        // Kernel topics are watched already. For a file or directory, the watcher returns the topic
        // that it will report, or `None` if it cannot watch the path.
        let watched = topics.into_iter().filter_map(|topic| match topic {
            WatchKey::File(path) => self.watches.add_file(&path),
            WatchKey::Directory(path) => self.watches.watch_all_files_in_directory(&path),
            WatchKey::Switch(database) => {
                self.ovsdb_watchers.ensure_watching(database.clone(), &self.inbox);
                Some(WatchKey::Switch(database))
            }
            topic => Some(topic),
        });
        self.inbox.subscribe(key, watched.collect())
    }

    /// Opens a context that may write. While a shared store is unreachable, it uses the local copy.
    pub(super) fn open_write_context(&self, engine: Option<&Path>) -> Result<Context> {
        let ctx = self.open_context(StoreAccessMode::RESTORE, engine)?;
        // Do not wait for a store that is known to be down, unless it may be back in a moment.
        if self.cache.is_store_unavailable() && !ctx.records.store_may_be_restarting() {
            return self.open_context(
                StoreAccessMode::restore_access_mode_with_timeout(Duration::ZERO),
                engine,
            );
        }
        Ok(ctx)
    }

    /// Opens a context for a quick read. It reads from the in-memory cache, and may lag behind the
    /// store. If the cache is not current, opens a write context instead.
    pub(super) fn open_read_context(&self, engine: Option<&Path>) -> Result<Context> {
        if self.cache.is_current() && !self.cache.is_store_unavailable() {
            return self.open_context(StoreAccessMode::Report, engine);
        }
        self.open_write_context(engine)
    }

    fn open_context(&self, access_mode: StoreAccessMode, engine: Option<&Path>) -> Result<Context> {
        let mut settings = self.settings.clone();
        if let Some(socket) = engine {
            settings.engine = Some(format!("unix://{}", socket.display()));
        }
        settings.build_context(access_mode, self.interrupt.clone())
    }

    /// Finishes a context that may have changed records: refreshes the local copy, logs warnings,
    /// and reports an outage. Returns `result` unchanged.
    pub(super) fn refresh_local_copy_and_log_warnings<T>(
        &self,
        ctx: &Context,
        result: Result<T>,
    ) -> Result<T> {
        ctx.records.refresh_local_copy(&result);
        for warning in ctx.take_warnings() {
            self.reporter.warn(&warning);
        }
        if ctx.records.is_offline() {
            self.mark_store_unreachable(ctx);
        }
        result
    }

    /// Returns whether the engine at `socket` may be queried, which requires that it runs and is
    /// not marked as silent (hung). Otherwise the caller skips its work or does without the engine.
    /// A full pass follows the engine's return. For a silent engine, queues a probe.
    fn check_engine_usable_or_queue_probe(&self, socket: &Path) -> bool {
        let is_silent = lock_ignoring_poison(&self.memory.silent_engines)
            .contains(&canonical_socket_path(socket));
        if is_silent {
            // Probe the engine again: its event stream survives a hang, so only a query shows that
            // it has recovered.
            self.inbox.add(WorkKey::Engine(canonical_socket_path(socket)), Duration::ZERO);
        }
        !is_silent && engine_status::is_engine_running(socket)
    }

    /// If the agent is paused for the whole host or for one of `names`, returns an outcome that
    /// retries when the longest pause ends.
    fn retry_outcome_if_paused(&self, names: &[String]) -> Result<Option<WorkOutcome>> {
        let remaining_secs = pause::list_active_agent_pauses(&self.settings.state_dir)?
            .into_iter()
            .filter(|pause| pause.name.as_ref().is_none_or(|name| names.contains(name)))
            .map(|pause| pause.until.saturating_sub(unix_now_secs()))
            .max();
        Ok(remaining_secs.map(|seconds| WorkOutcome::Again(Duration::from_secs(seconds))))
    }
}
