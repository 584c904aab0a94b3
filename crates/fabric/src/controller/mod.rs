//! The controller: the process that keeps a host in its fabric by maintaining its address,
//! certificates, role and store member.
//!
//! It works in *reconcile rounds*, each of which compares the whole current state with the desired
//! one. Events, such as a change in the store or the kernel or the exit of the store member, carry
//! no data and only start the next round early.
//!
//! A *manager* is a host that has the CA's key and, unless the store is an external etcd, runs a
//! *store member*, a Raft server. One manager, the *acting manager*, assigns these roles. The
//! *membership* is this host's local file that describes its place in the fabric. In the store, a
//! host has a *node* record with its role, and a *VTEP* record with its tunnel address.

mod acting_manager;
mod address;
mod certificates;
mod etcd_tls_files;
mod manager_candidates;
mod member_startup;
mod member_supervisor;
mod nat_reachability;
mod request_handler;
mod role_planner;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use crate::admin::{self, FabricAdminClient};
use crate::backup::daily::{self, DailyBackupScheduler};
use crate::locate_store::MovedStoreAddressPoller;
use crate::member_process::{self, MemberProcess};
use crate::membership_check::RemovalAndCaPoller;
use crate::underlay::VtepPublisher;
use crate::{controller_process, listener};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::records::removed_hosts;
use netpipe_context::{HostGlobalOptions, SharedStoreConfig};
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_store::{KeyRange, KvCache};
use netpipe_sys::events::RtnetlinkSubscription;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{watch, watchdog};
use netpipe_tenants::mesh;
use request_handler::ControlRequestHandler;

/// The interval between reconcile rounds while the set of managers is changing.
const BUSY_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between reconcile rounds after a failure.
const FAILURE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reconcile rounds on a manager, which times unreachable hosts.
const MANAGER_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between reconcile rounds on a host that is not a manager.
const IDLE_ROUND_INTERVAL: Duration = Duration::from_mins(10);

/// Caches of the fabric's records and, on a manager, of the running agents. They are separate,
/// because a single watch would also receive all keys between the two prefixes.
struct StoreWatchCaches {
    remote: SharedStoreConfig,
    /// The certificate that the watches connected with. They must reconnect when it is renewed.
    certificate: String,
    started: Instant,
    /// The cache of the fabric's records, including those of its hosts.
    hosts: KvCache,
    /// The cache of the running agents. `None` until a manager first needs it.
    agents: Option<KvCache>,
}

struct Controller {
    state_dir: PathBuf,
    /// The external etcd from the host's settings, if the fabric uses one.
    etcd: Option<SharedStoreConfig>,
    /// The renewed TLS files that the external etcd rejected last.
    rejected_tls_files: Option<etcd_tls_files::RejectedTlsFiles>,
    /// Starts the next round early.
    wake: SyncSender<()>,
    caches: Option<StoreWatchCaches>,
    /// The fabric's hosts, as last read from the store or from the copy of their records on disk.
    hosts: FabricHosts,
    /// The running store member, and when it was started.
    member: Option<(MemberProcess, Instant)>,
    health: member_supervisor::LocalMemberHealth,
    /// The manager's connection to the store, kept between rounds.
    admin: Option<FabricAdminClient>,
    publisher: VtepPublisher,
    store_locator: MovedStoreAddressPoller,
    daily_backups: DailyBackupScheduler,
    removal_poller: RemovalAndCaPoller,
    nat_prober: nat_reachability::NatPeerProber,
    timers: acting_manager::HostOutageAndStartupTimers,
}

/// Runs the controller until a signal arrives, or the host is no longer in a fabric. Returns at
/// once if another controller is running.
pub fn run(options: &HostGlobalOptions, interrupt: &Interrupt) -> Result<()> {
    let settings = options.load_settings()?;
    let state_dir = settings.state_dir;
    let membership = FabricMembership::read(&state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let Some(_instance_lock) = controller_process::try_lock_instance(&state_dir)? else {
        return Ok(());
    };

    let uses_external_etcd = membership.etcd.is_some() && settings.membership.is_some();
    let etcd = if uses_external_etcd {
        settings.remote
    } else {
        None
    };

    // Start the threads that serve other hosts and that wake the controller.
    let (wake, wake_rx) = mpsc::sync_channel(1);
    let listener = listener::bind_control_port(membership.local, membership.fabric.control_port)?;
    let waker = wake.clone();
    let handler = ControlRequestHandler {
        state_dir: state_dir.clone(),
        etcd: etcd.clone(),
        wake: Box::new(move || _ = waker.try_send(())),
    };
    listener::spawn_rate_limited_accept_loop(listener, move |tcp| handler.serve_connection(tcp));
    spawn_route_file_and_clock_watchers(&state_dir, &membership, interrupt.clone(), wake.clone())?;

    let hosts = mesh::read_saved_mesh(&state_dir)
        .map(|mesh| mesh.hosts)
        .unwrap_or_default();
    let mut controller = Controller {
        removal_poller: RemovalAndCaPoller::start(state_dir.clone()),
        state_dir,
        etcd,
        wake,
        rejected_tls_files: None,
        caches: None,
        hosts,
        member: None,
        health: member_supervisor::LocalMemberHealth::default(),
        admin: None,
        publisher: VtepPublisher::default(),
        store_locator: MovedStoreAddressPoller::default(),
        daily_backups: DailyBackupScheduler::default(),
        nat_prober: nat_reachability::NatPeerProber::default(),
        timers: acting_manager::HostOutageAndStartupTimers::default(),
    };
    // Before starting a store member, check whether the fabric has moved on to a newer store.
    if member_process::has_raft_member_data(&controller.state_dir) {
        controller.discover_newer_store(&membership, &BTreeSet::new(), FAILURE_RETRY_INTERVAL);
    }

    // Run the rounds. An error that repeats in consecutive rounds is logged only once.
    let mut logged = Vec::new();
    while interrupt.fail_if_interrupted().is_ok()
        && let Some(membership) = FabricMembership::read(&controller.state_dir)?
    {
        let (pause, errors) = controller.reconcile_once(membership);
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            tracing::warn!("{error}");
        }
        logged = errors;

        // Sleep briefly so that a burst of events is handled at once. Sleep longer after a failure,
        // which may itself cause events.
        std::thread::sleep(if logged.is_empty() {
            BUSY_ROUND_INTERVAL / 5
        } else {
            BUSY_ROUND_INTERVAL
        });
        wait_for_next_round(&wake_rx, pause);
    }
    Ok(())
}

/// Waits until the controller is woken, or `pause` has passed.
fn wait_for_next_round(wake_rx: &mpsc::Receiver<()>, pause: Duration) {
    let next_round = Instant::now() + pause;
    loop {
        let is_woken = wake_rx
            .recv_timeout(pause.min(watchdog::HEARTBEAT_INTERVAL))
            .is_ok();
        if is_woken || Instant::now() >= next_round {
            return;
        }
    }
}

/// Spawns threads that wake the controller on a signal, and when the host's addresses, routes or
/// clock, the fabric's files, or etcd's certificates change.
fn spawn_route_file_and_clock_watchers(
    state_dir: &std::path::Path,
    membership: &FabricMembership,
    interrupt: Interrupt,
    wake: SyncSender<()>,
) -> Result<()> {
    use std::os::fd::AsFd as _;
    let context = || "cannot subscribe to the kernel's events".to_owned();
    let mut routes = RtnetlinkSubscription::subscribe().or_fail_with(context)?;
    let files = watch::open_directory_watch(
        &netpipe_context::records::membership::fabric_dir_path(state_dir),
    )
    .or_fail_with(context)?;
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
            && interrupt
                .wait_any_readable(&[routes.as_fd(), files.as_fd()], None)
                .is_ok()
        {
            let events = files.read_events().unwrap_or_default();
            let mut names = events.into_iter().filter_map(|event| event.name);
            // Ignore changes to the `mesh` files, which are the saved copy of the other hosts'
            // records, and to hidden temporary files.
            let is_irrelevant = |name: &[u8]| name.starts_with(b"mesh") || name.starts_with(b".");
            let has_relevant_file_change =
                names.any(|name| !is_irrelevant(name.as_encoded_bytes()));
            let has_route_change = routes
                .read_pending_events()
                .is_ok_and(|route_events| !route_events.is_empty());
            if has_route_change || has_relevant_file_change {
                let _ = wake.try_send(());
            }
        }
        let _ = wake.try_send(());
    });
    Ok(())
}

impl Controller {
    /// Runs one reconcile round. A failure in one part does not stop the others. Returns the time
    /// until the next round, and the errors.
    fn reconcile_once(&mut self, mut membership: FabricMembership) -> (Duration, Vec<Error>) {
        if removed_hosts::is_this_host_removed(&self.state_dir) {
            self.removal_poller.pause_polling();
            self.caches = None;
            self.admin = None;
            return match self.tear_down_after_removal(&mut membership) {
                Ok(()) => (
                    IDLE_ROUND_INTERVAL,
                    vec![removed_hosts::host_removed_error()],
                ),
                Err(error) => (FAILURE_RETRY_INTERVAL, vec![error]),
            };
        }

        let results = [
            self.update_address_and_mtu(&mut membership),
            etcd_tls_files::copy_renewed_client_certs_if_accepted(
                &self.state_dir,
                &membership,
                &mut self.rejected_tls_files,
            ),
            self.renew_certificates_if_due(&membership),
            self.supervise_member(&mut membership),
        ];
        let mut errors: Vec<Error> = results
            .into_iter()
            .filter_map(|result| result.err())
            .collect();

        let pause = self
            .reconcile_with_store(&mut membership)
            .unwrap_or_else(|error| {
                // Reconnect in the next round, because the store's members may have changed.
                self.admin = None;
                errors.push(error);
                FAILURE_RETRY_INTERVAL
            });

        let is_member_down =
            self.member.is_none() && member_process::has_raft_member_data(&self.state_dir);
        if errors.is_empty() && !is_member_down {
            (pause, errors)
        } else {
            (pause.min(FAILURE_RETRY_INTERVAL), errors)
        }
    }

    fn update_membership(
        &self,
        membership: &mut FabricMembership,
        change: impl FnOnce(&mut FabricMembership),
    ) -> Result<()> {
        *membership = FabricMembership::update_file(&self.state_dir, change)?
            .ok_or_else(crate::not_in_fabric_error)?;
        Ok(())
    }

    /// Queries the hosts that are not in `live`, and so may be using another store, to find out
    /// whether the fabric has a newer store. With an empty `live`, the known managers are queried
    /// too. `wait` is how long to wait for the answers.
    fn discover_newer_store(
        &mut self,
        membership: &FabricMembership,
        live: &BTreeSet<String>,
        wait: Duration,
    ) {
        let hosts = self
            .hosts
            .0
            .iter()
            .filter(|(name, (_, vtep))| !live.contains(*name) && !vtep.behind_nat);
        let mut addresses = Vec::new();
        if live.is_empty() {
            addresses.extend(membership.other_manager_addresses());
        }
        for (name, (_, vtep)) in hosts {
            if *name != membership.name && !addresses.contains(&vtep.address) {
                addresses.push(vtep.address);
            }
        }

        self.store_locator.poll_hosts_and_update_managers(
            &self.state_dir,
            membership,
            &addresses,
            live.is_empty(),
            wait,
        );
    }

    /// Starts a cache of the keys below `prefix`, which wakes the controller on each change. `name`
    /// is this host's name.
    fn start_prefix_watch(
        &self,
        remote: &SharedStoreConfig,
        name: &str,
        prefix: Vec<u8>,
    ) -> Result<KvCache> {
        let location = remote.to_store_location(keys::agent_last_write_key(name));
        let cache = KvCache::start(location, [KeyRange::from_prefix(prefix)])?;
        let wake = self.wake.clone();
        cache.subscribe(move |_, _| _ = wake.try_send(()));
        Ok(cache)
    }

    fn has_watched_for(&self, time: Duration) -> bool {
        let caches = self.caches.as_ref();
        caches.is_some_and(|caches| caches.started.elapsed() >= time)
    }

    /// Returns the cache of the fabric's records. Restarts the watches if the store's endpoints or
    /// the host's certificate have changed.
    fn watch_fabric_records(&mut self, membership: &FabricMembership) -> Result<KvCache> {
        let remote = match &self.etcd {
            Some(etcd) => etcd.clone(),
            None => membership.shared_store_config(&self.state_dir, FabricFileName::Certificate)?,
        };
        let certificate = FabricFileName::Certificate.read(&self.state_dir)?;

        if let Some(caches) = &self.caches
            && caches.remote.access.endpoints == remote.access.endpoints
            && caches.certificate == certificate
        {
            return Ok(caches.hosts.clone());
        }

        self.caches = None;
        self.admin = None;
        let hosts = self.start_prefix_watch(&remote, &membership.name, keys::fabric_prefix())?;
        let caches = StoreWatchCaches {
            remote,
            certificate,
            started: Instant::now(),
            hosts,
            agents: None,
        };
        Ok(self.caches.insert(caches).hosts.clone())
    }

    /// Updates the membership from the fabric's record and this host's `node` record. `address` is
    /// this host's address in the store.
    fn adopt_fabric_record(
        &self,
        membership: &mut FabricMembership,
        fabric: FabricRecord,
        node: &NodeRecord,
        address: IpAddr,
    ) -> Result<()> {
        let is_listed_voter = membership.etcd.is_none()
            && node.member.is_some()
            && fabric.managers.contains(&address);
        // Detect that this host's store member belongs to a store that a newer one has replaced. In
        // that case, an earlier netpipe release records the newer store's epoch, but keeps the old
        // member running.
        let is_stale = fabric.epoch() < membership.fabric.epoch()
            && membership.etcd.is_none()
            && !membership.fabric.managers.contains(&membership.address)
            && member_process::has_raft_member_data(&self.state_dir);

        self.update_membership(membership, |stored| {
            stored.adopt_newer_fabric_record(fabric);
            if is_stale {
                stored.is_member_superseded = true;
            }
            // A voter whose address has changed still votes until the list of managers is updated.
            let still_votes = stored.votes && node.manager && node.member.is_some();
            stored.votes = (is_listed_voter || still_votes) && !stored.is_member_superseded;
        })
    }

    /// Reconciles the host with its records and, on the acting manager, the whole fabric. Returns
    /// the time until the next round.
    fn reconcile_with_store(&mut self, membership: &mut FabricMembership) -> Result<Duration> {
        let cache = self.watch_fabric_records(membership)?;

        // Handle removals, and a store that cannot be reached.
        self.sync_removals_and_ca(membership, &cache)?;
        if removed_hosts::is_this_host_removed(&self.state_dir) {
            // The next round handles the removal.
            return Ok(BUSY_ROUND_INTERVAL);
        }
        if !cache.is_current() {
            if self.has_watched_for(FAILURE_RETRY_INTERVAL) {
                self.discover_newer_store(membership, &BTreeSet::new(), Duration::ZERO);
            }
            self.resign_if_removed(membership)?;
            return Ok(MANAGER_ROUND_INTERVAL);
        }

        // Read the fabric's records, and find this host among them.
        let key = keys::fabric_settings_key();
        let fabric =
            cache.read_contents(|contents| decode::<FabricRecord>(&key, &contents.get(&key)?).ok());
        self.hosts = cache.read_contents(|contents| {
            FabricHosts::from_key_values(contents.iter_prefix(&keys::fabric_prefix()))
        });
        let Some((fabric, (node, vtep))) = fabric.zip(self.hosts.0.get(&membership.name).cloned())
        else {
            self.discover_newer_store(membership, &BTreeSet::new(), Duration::ZERO);
            return Err(Error::failed(
                "the fabric does not know this host: see `netpipe fabric status`",
            ));
        };

        self.adopt_fabric_record(membership, fabric, &node, vtep.address)?;
        if membership.is_member_superseded {
            return Ok(BUSY_ROUND_INTERVAL);
        }

        // Publish this host's state, and take on its role.
        let member_fails = self.health.needs_replacement();
        let reachable_peers = self.nat_prober.refresh_reachable_hosts(
            &self.state_dir,
            membership,
            &self.hosts,
            &vtep,
        )?;
        self.publisher
            .publish(&cache, membership, member_fails, &reachable_peers, &vtep)?;

        let pause = self.reconcile_manager_role(membership, &node, &cache)?;
        // If the store member is failing, run the next round soon, because the published failure
        // report expires after a while.
        Ok(if member_fails {
            pause.min(MANAGER_ROUND_INTERVAL)
        } else {
            pause
        })
    }

    /// Gives up the manager role if this host was removed by a manager of an older release, which
    /// leaves no removal record. The store rejects a removed host, so another manager must be
    /// asked.
    fn resign_if_removed(&mut self, membership: &mut FabricMembership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        let is_manager =
            membership.etcd.is_none() && FabricFileName::CaKey.path(&state_dir).exists();
        // Skip this check on the only manager: no other host can have removed it, and it may just
        // be waiting for its own store member.
        let has_others = membership
            .fabric
            .managers
            .iter()
            .any(|ip| *ip != membership.address);
        if !is_manager || !has_others || !self.has_watched_for(MANAGER_ROUND_INTERVAL) {
            return Ok(());
        }

        let Some(removal) = crate::query_removal_via_cert_renewal(&state_dir, membership) else {
            return Ok(());
        };
        self.tear_down_after_removal(membership).and(Err(removal))
    }

    /// Stops the store member of a removed host, and deletes its backups and manager credentials.
    fn tear_down_after_removal(&mut self, membership: &mut FabricMembership) -> Result<()> {
        self.stop_and_archive_member("this host was removed")?;
        daily::remove_all(&self.state_dir, membership)?;
        self.delete_manager_credentials()?;
        self.update_membership(membership, |stored| stored.votes = false)
    }

    /// Deletes the CA's key and the manager certificate.
    fn delete_manager_credentials(&self) -> Result<()> {
        FabricFileName::ManagerCertificate.remove(&self.state_dir)?;
        FabricFileName::CaKey.remove(&self.state_dir)
    }

    /// Takes the cached connection to the store, or opens a new one as a manager.
    fn open_admin(&mut self, membership: &FabricMembership) -> Result<FabricAdminClient> {
        let open = || {
            let remote = admin::store_client_config_as_manager(
                &self.state_dir,
                membership,
                self.etcd.as_ref(),
            )?;
            FabricAdminClient::open(&remote, membership.etcd.is_none())
        };
        self.admin.take().map_or_else(open, Ok)
    }

    /// Stops this host's store member and archives its data, because the member is no longer part
    /// of the store's cluster. Unless this host is still a manager, also deletes its manager
    /// credentials.
    fn give_up_obsolete_member(
        &mut self,
        membership: &mut FabricMembership,
        node: &NodeRecord,
    ) -> Result<()> {
        self.stop_and_archive_member("the store no longer has it")?;
        self.update_membership(membership, |stored| stored.votes = false)?;
        if node.manager {
            // Reset the health, because the next member starts with new data.
            self.health = member_supervisor::LocalMemberHealth::default();
            return Ok(());
        }

        // Delete the backups, which contain the CA's key. Keep them if the store member failed
        // recently, because they may then be needed.
        if !self.health.has_failed_recently() {
            daily::remove_all(&self.state_dir, membership)?;
        }
        self.delete_manager_credentials()
    }

    /// Gives this host the role that its `node` record assigns. Returns the time until the next
    /// round.
    fn reconcile_manager_role(
        &mut self,
        membership: &mut FabricMembership,
        node: &NodeRecord,
        cache: &KvCache,
    ) -> Result<Duration> {
        let state_dir = self.state_dir.clone();
        let has_ca_key = FabricFileName::CaKey.path(&state_dir).exists();
        // Check whether this host still has a store member or the CA's key although its node record
        // no longer assigns it one.
        let is_obsolete = match node.member {
            None => {
                FabricFileName::Member.path(&state_dir).exists() || (has_ca_key && !node.manager)
            }
            Some(id) => member_process::read_member_id(&state_dir).is_some_and(|old| old != id),
        };

        if (is_obsolete || self.is_recovering()) && self.begin_epoch_if_sole_member(membership)? {
            return Ok(BUSY_ROUND_INTERVAL);
        }

        if is_obsolete {
            // The cache may be stale, so confirm the node record before giving anything up.
            cache.wait_until_current()?;
            let key = keys::node_enrolment_key(&membership.name);
            let stored: Option<NodeRecord> =
                cache.read_contents(|contents| decode(&key, &contents.get(&key)?).ok());
            if stored.as_ref() != Some(node) {
                return Ok(BUSY_ROUND_INTERVAL);
            }

            self.give_up_obsolete_member(membership, node)?;
        }

        // Appoint this host if no manager is left. Two managers of an earlier release can dismiss
        // each other, and then none appoints a new one.
        if has_ca_key && !is_obsolete && self.hosts.managers().next().is_none() {
            let appoint = |node: &mut NodeRecord| node.manager = true;
            self.open_admin(membership)?
                .update_record(&keys::node_enrolment_key(&membership.name), appoint)?;
            return Ok(BUSY_ROUND_INTERVAL);
        }

        if !node.manager {
            if let Some(caches) = &mut self.caches {
                caches.agents = None;
            }
            return Ok(if membership.behind_nat {
                nat_reachability::PING_INTERVAL
            } else {
                IDLE_ROUND_INTERVAL
            });
        }

        if !has_ca_key {
            self.fetch_and_install_ca_key(membership)?;
        }
        self.run_manager_duties(membership, node)
    }

    /// Runs a manager's work for one round: its store member, the acting manager's next step, and
    /// the daily backup. Returns the time until the next round.
    fn run_manager_duties(
        &mut self,
        membership: &FabricMembership,
        node: &NodeRecord,
    ) -> Result<Duration> {
        let state_dir = self.state_dir.clone();
        let admin = self.open_admin(membership)?;
        if let Some(id) = node.member
            && self.member.is_none()
            && !member_process::has_raft_member_data(&state_dir)
        {
            self.join_or_remove_empty_member(&admin, membership, id)?;
        }

        // Only the acting manager changes the roles.
        let live = self.hosts_with_live_agents(&membership.name)?;
        if let Some(live) = &live {
            self.discover_newer_store(membership, live, Duration::ZERO);
        }
        let live = live
            .filter(|live| acting_manager::is_acting_manager(&membership.name, &self.hosts, live));
        let is_busy = match live {
            Some(live) => self
                .timers
                .run_next_step(&admin, &state_dir, &membership.name, &live)?,
            None => {
                self.timers.reset_unreachable_timers();
                false
            }
        };

        // Postpone the daily backup until the voters have settled.
        let remote =
            admin::store_client_config_as_manager(&state_dir, membership, self.etcd.as_ref())?;
        let etcd = Some(&remote);
        let daily = &mut self.daily_backups;
        if !is_busy
            && let Err(error) =
                daily.back_up_and_prune(&admin, etcd, &state_dir, membership, &self.hosts)
        {
            tracing::warn!("cannot create the daily backup: {error}");
        }

        self.admin = Some(admin);
        Ok(if is_busy {
            BUSY_ROUND_INTERVAL
        } else {
            MANAGER_ROUND_INTERVAL
        })
    }

    /// Returns the hosts whose agents are running, or `None` while that is unknown. `name` is this
    /// host's name.
    fn hosts_with_live_agents(&mut self, name: &str) -> Result<Option<BTreeSet<String>>> {
        let Some(mut caches) = self.caches.take() else {
            return Ok(None);
        };
        let agents = match caches.agents.take() {
            Some(agents) => agents,
            None => self.start_prefix_watch(&caches.remote, name, keys::running_agents_prefix())?,
        };

        let prefix = keys::running_agents_prefix();
        let names = || {
            agents.read_contents(|contents| {
                contents
                    .iter_prefix(&prefix)
                    .filter_map(|(key, _)| keys::parse_agent_key_host(key))
                    .collect()
            })
        };
        let live = agents.is_current().then(names);

        caches.agents = Some(agents);
        self.caches = Some(caches);
        Ok(live)
    }
}
