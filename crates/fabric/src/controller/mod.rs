//! The controller. It works in *reconcile rounds*, each of which compares the whole current state
//! with the desired one. Events carry no data, and only start the next round early.
//!
//! Recovering or restoring the store creates a *newer store*, with a higher epoch. A host that
//! cannot reach its store therefore asks the others whether there is a newer one.

mod acting_manager;
mod address;
mod certificates;
mod etcd_login;
mod etcd_tls_files;
mod manager_candidates;
mod member_startup;
mod member_supervisor;
mod nat_reachability;
mod own_role;
mod request_handler;
mod role_planner;
mod store_discovery;
mod store_watches;
mod wakeups;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use crate::admin::{self, FabricAdminClient};
use crate::backup::daily::DailyBackupScheduler;
use crate::locate_store::MovedStoreAddressPoller;
use crate::member_process::{self, MemberProcess};
use crate::membership_check::FabricMembershipPoller;
use crate::underlay::VtepPublisher;
use crate::{controller_process, listener};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_context::{HostGlobalOptions, SharedStoreConfig};
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_store::KvCache;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;
use request_handler::ControlRequestHandler;
use store_watches::StoreWatchCaches;

/// The interval between reconcile rounds while the set of managers is changing.
const BUSY_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between reconcile rounds after a failure.
const FAILURE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reconcile rounds on a manager, which times unreachable hosts.
const MANAGER_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between reconcile rounds on a host that is not a manager.
const IDLE_ROUND_INTERVAL: Duration = Duration::from_mins(10);

/// The shortest pause after a round, so that a burst of events is handled at once.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The shortest pause after a failed round. It is longer, because a failure may itself cause
/// events.
const MIN_PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// How long a starting controller waits for other hosts to report a newer store.
const STARTUP_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new watches may try to reach the store before this host looks for a newer store.
const WAIT_BEFORE_DISCOVERY: Duration = Duration::from_secs(1);

struct RoundOutcome {
    /// The time until the next round, unless an event starts it earlier.
    pause: Duration,
    errors: Vec<Error>,
}

/// The records in the store that tell this host what to do.
struct OwnRecords {
    fabric: FabricRecord,
    node: NodeRecord,
    vtep: VtepRecord,
}

/// The state that the controller keeps from one reconcile round to the next.
struct Controller {
    options: HostGlobalOptions,
    state_dir: PathBuf,
    /// The external etcd as of this round's settings, if the fabric uses one.
    etcd: Option<SharedStoreConfig>,
    etcd_login: Option<etcd_login::EtcdLoginChecker>,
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
    /// Asks other hosts whether the store has moved or been replaced.
    store_locator: MovedStoreAddressPoller,
    daily_backups: DailyBackupScheduler,
    /// Asks the managers whether this host was removed or the CA was replaced.
    removal_poller: FabricMembershipPoller,
    /// Finds out which hosts this one can reach when NAT is involved.
    nat_prober: nat_reachability::NatPeerProber,
    acting_manager: acting_manager::ActingManager,
}

/// Runs the controller until a signal arrives, or the host is no longer in a fabric. Returns at
/// once if another controller is running.
pub fn run(options: &HostGlobalOptions, interrupt: &Interrupt) -> Result<()> {
    let settings = options.load_settings()?;
    let state_dir = settings.state_dir;
    let membership = FabricMembership::read(&state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let Some(_instance_lock) = controller_process::try_take_controller_pid_lock(&state_dir)? else {
        return Ok(());
    };

    let (wake, wake_rx) = mpsc::sync_channel(1);
    let listener = listener::bind_control_port(membership.local, membership.fabric.control_port)?;
    let waker = wake.clone();
    let handler = ControlRequestHandler {
        options: options.clone(),
        state_dir: state_dir.clone(),
        wake: Box::new(move || _ = waker.try_send(())),
    };
    listener::spawn_rate_limited_accept_loop(listener, move |tcp| handler.serve_connection(tcp));
    wakeups::spawn_watchers(&state_dir, &membership, interrupt.clone(), wake.clone())?;

    // Start from the hosts that were saved on disk, because the store may be unreachable.
    let hosts = mesh::read_saved_mesh(&state_dir).map_or_default(|mesh| mesh.hosts);
    let mut controller = Controller {
        removal_poller: FabricMembershipPoller::start(state_dir.clone()),
        options: options.clone(),
        state_dir,
        etcd: None,
        etcd_login: None,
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
        acting_manager: acting_manager::ActingManager::default(),
    };
    // Before starting a store member, check whether the fabric has moved on to a newer store.
    if member_process::has_raft_member_data(&controller.state_dir) {
        controller.ask_all_hosts_for_newer_store(&membership, STARTUP_DISCOVERY_TIMEOUT);
    }
    controller.run_rounds(interrupt, &wake_rx)
}

impl Controller {
    fn run_rounds(&mut self, interrupt: &Interrupt, wake_rx: &mpsc::Receiver<()>) -> Result<()> {
        let mut previous_errors = Vec::new();
        // Read the membership anew for each round, because commands change it too. A missing file
        // means that the host has left.
        while interrupt.fail_if_interrupted().is_ok()
            && let Some(membership) = FabricMembership::read(&self.state_dir)?
        {
            let outcome = self.reconcile_once(membership);

            // Log an error only once if it repeats in consecutive rounds.
            let errors: Vec<_> = outcome.errors.iter().map(ToString::to_string).collect();
            for error in &errors {
                if !previous_errors.contains(error) {
                    tracing::warn!("{error}");
                }
            }
            previous_errors = errors;

            let min_pause =
                if outcome.errors.is_empty() { MIN_PAUSE } else { MIN_PAUSE_AFTER_FAILURE };
            std::thread::sleep(min_pause);
            wakeups::wait_for_next_round(wake_rx, outcome.pause);
        }
        Ok(())
    }

    /// Runs one reconcile round. A failure in one part does not stop the others.
    fn reconcile_once(&mut self, mut membership: FabricMembership) -> RoundOutcome {
        if removed_hosts::is_this_host_removed(&self.state_dir) {
            return self.run_round_after_own_removal(&mut membership);
        }

        let results = [
            self.reload_etcd_settings_and_request_login(&membership),
            self.update_address_and_mtu(&mut membership),
            etcd_tls_files::copy_renewed_client_certs_if_accepted(
                &self.state_dir,
                &membership,
                &mut self.rejected_tls_files,
            ),
            self.renew_certificates_if_due(&membership),
            self.supervise_member(&mut membership),
        ];
        let mut errors: Vec<Error> =
            results.into_iter().filter_map(|result| result.err()).collect();

        let mut pause = match self.reconcile_with_store(&mut membership) {
            Ok(pause) => pause,
            Err(error) => {
                // Reconnect in the next round, because the store's members may have changed.
                self.admin = None;
                errors.push(error);
                FAILURE_RETRY_INTERVAL
            }
        };

        let is_member_down =
            self.member.is_none() && member_process::has_raft_member_data(&self.state_dir);
        if is_member_down || !errors.is_empty() {
            pause = pause.min(FAILURE_RETRY_INTERVAL);
        }
        RoundOutcome { pause, errors }
    }

    /// Rereads the settings for an external etcd, and has the login tested if it may fail.
    fn reload_etcd_settings_and_request_login(
        &mut self,
        membership: &FabricMembership,
    ) -> Result<()> {
        if membership.etcd.is_none() {
            return Ok(());
        }

        let is_watch_current = self.is_watch_current();
        let start_checker = || etcd_login::EtcdLoginChecker::start(self.options.clone());
        let checker = self.etcd_login.get_or_insert_with(start_checker);
        checker.request_etcd_login_test_if_due(membership.fabric.epoch(), is_watch_current);

        self.etcd = self.options.load_settings()?.remote;
        Ok(())
    }

    /// Runs the round of a host that was removed from the fabric. It always reports an error.
    fn run_round_after_own_removal(&mut self, membership: &mut FabricMembership) -> RoundOutcome {
        self.removal_poller.pause_polling();
        self.caches = None;
        self.admin = None;

        match self.tear_down_after_removal(membership) {
            Ok(()) => RoundOutcome {
                pause: IDLE_ROUND_INTERVAL,
                errors: vec![removed_hosts::host_removed_error()],
            },
            Err(error) => RoundOutcome { pause: FAILURE_RETRY_INTERVAL, errors: vec![error] },
        }
    }

    /// Reconciles the host with its records and, on the acting manager, the whole fabric. Returns
    /// the time until the next round.
    fn reconcile_with_store(&mut self, membership: &mut FabricMembership) -> Result<Duration> {
        let cache = self.watch_fabric_records(membership)?;

        // Learn of removals and of a new CA first, because either may be the reason why the store
        // cannot be read.
        self.save_removed_hosts_and_report_own_ca(membership, &cache)?;
        if removed_hosts::is_this_host_removed(&self.state_dir) {
            // The next round handles the removal.
            return Ok(BUSY_ROUND_INTERVAL);
        }
        if !cache.is_current() {
            self.seek_newer_store_and_resign_if_removed(membership)?;
            return Ok(MANAGER_ROUND_INTERVAL);
        }

        let OwnRecords { fabric, node, vtep } =
            self.refresh_hosts_and_get_own_records(membership, &cache)?;
        self.adopt_fabric_record(membership, fabric, &node, vtep.address)?;
        // The store member belongs to a replaced store. Take on no role yet, and let the next round
        // deal with that member soon.
        if membership.is_member_superseded {
            return Ok(BUSY_ROUND_INTERVAL);
        }

        let member_fails = self.health.is_local_member_lagging_or_crashing();
        let reachable_peers = self.nat_prober.refresh_reachable_hosts(
            &self.state_dir,
            membership,
            &self.hosts,
            &vtep,
        )?;
        self.publisher.publish(&cache, membership, member_fails, &reachable_peers, &vtep)?;
        let pause = self.reconcile_manager_role(membership, &node, &cache)?;

        if member_fails {
            // Run the next round soon, because the published failure report expires after a while.
            return Ok(pause.min(MANAGER_ROUND_INTERVAL));
        }
        Ok(pause)
    }

    /// Looks for the reason why the store cannot be reached: a newer store, or this host's removal.
    fn seek_newer_store_and_resign_if_removed(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<()> {
        if self.has_store_watch_run_at_least(WAIT_BEFORE_DISCOVERY) {
            self.ask_all_hosts_for_newer_store(membership, Duration::ZERO);
        }
        self.resign_if_removed(membership)
    }

    /// Refreshes `self.hosts` from `cache`, and returns this host's records. If the store lacks
    /// them, looks for a newer store and fails.
    fn refresh_hosts_and_get_own_records(
        &mut self,
        membership: &FabricMembership,
        cache: &KvCache,
    ) -> Result<OwnRecords> {
        let key = keys::fabric_settings_key();
        let fabric = cache.with_read_locked_contents(|contents| {
            decode::<FabricRecord>(&key, &contents.get(&key)?).ok()
        });
        self.hosts = cache.with_read_locked_contents(|contents| {
            FabricHosts::from_key_values(contents.iter_prefix(&keys::fabric_prefix()))
        });

        let FabricHosts(records_by_name) = &self.hosts;
        if let Some(fabric) = fabric
            && let Some((node, vtep)) = records_by_name.get(&membership.name).cloned()
        {
            return Ok(OwnRecords { fabric, node, vtep });
        }

        self.ask_all_hosts_for_newer_store(membership, Duration::ZERO);
        Err(Error::failed("the fabric does not know this host: see `netpipe fabric status`"))
    }

    fn update_membership(
        &self,
        membership: &mut FabricMembership,
        change: impl FnOnce(&mut FabricMembership),
    ) -> Result<()> {
        *membership = FabricMembership::update_membership_file(&self.state_dir, change)?
            .ok_or_else(crate::not_in_fabric_error)?;
        Ok(())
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
        // The fabric's record lists only the managers that vote, so being listed there with a
        // member means that this host votes.
        let is_listed_voter = membership.etcd.is_none()
            && node.member.is_some()
            && fabric.managers.contains(&address);
        let is_superseded = self.is_member_left_on_old_store(membership, &fabric);

        self.update_membership(membership, |stored| {
            stored.adopt_newer_fabric_record(fabric);
            if is_superseded {
                stored.is_member_superseded = true;
            }
            // A voter whose address has changed still votes until the list of managers is updated.
            let still_votes = stored.votes && node.manager && node.member.is_some();
            stored.votes = (is_listed_voter || still_votes) && !stored.is_member_superseded;
        })
    }

    /// Returns whether this host's store member still belongs to a store that a newer one has
    /// replaced. `fabric` is the record that this host has just read from the store.
    ///
    /// The membership may already have the newer store's epoch while the old member still runs.
    fn is_member_left_on_old_store(
        &self,
        membership: &FabricMembership,
        fabric: &FabricRecord,
    ) -> bool {
        let runs_own_store = membership.etcd.is_none();
        // The store that answered is older than the one that the membership knows, and this host is
        // not among the newer one's managers.
        let knows_newer_store = fabric.epoch() < membership.fabric.epoch();
        let manages_newer_store = membership.fabric.managers.contains(&membership.address);
        runs_own_store
            && knows_newer_store
            && !manages_newer_store
            && member_process::has_raft_member_data(&self.state_dir)
    }

    /// Takes the cached connection to the store, or opens a new one as a manager. To keep it for
    /// the next round, the caller puts it back into `self.admin`.
    fn take_or_open_store_admin_client(
        &mut self,
        membership: &FabricMembership,
    ) -> Result<FabricAdminClient> {
        if let Some(cached) = self.admin.take() {
            return Ok(cached);
        }

        let remote =
            admin::store_client_config_as_manager(&self.state_dir, membership, self.etcd.as_ref())?;
        let runs_own_store = membership.etcd.is_none();
        FabricAdminClient::open(&remote, runs_own_store)
    }

    /// Runs a manager's work for one round: its store member, the acting manager's next step, and
    /// the daily backup. Returns the time until the next round.
    fn run_manager_duties(
        &mut self,
        membership: &FabricMembership,
        node: &NodeRecord,
    ) -> Result<Duration> {
        let mut admin = self.take_or_open_store_admin_client(membership)?;
        // The node record assigns this host a store member, but the host neither runs one nor has
        // its data.
        if let Some(id) = node.member
            && self.member.is_none()
            && !member_process::has_raft_member_data(&self.state_dir)
        {
            self.start_new_member_or_remove_if_data_lost(&admin, membership, id)?;
        }

        let is_busy = self.change_roles_if_acting_manager(&admin, membership)?;

        // Postpone the permissions and the daily backup until the voters have settled.
        let remote =
            admin::store_client_config_as_manager(&self.state_dir, membership, self.etcd.as_ref())?;
        if !is_busy {
            if let Err(error) = admin.grant_missing_permissions_to_host_roles(&self.hosts) {
                tracing::warn!("cannot renew the hosts' permissions in the store: {error}");
            }
            let backup = self.daily_backups.back_up_and_prune(
                &admin,
                Some(&remote),
                &self.state_dir,
                membership,
                &self.hosts,
            );
            if let Err(error) = backup {
                tracing::warn!("cannot create the daily backup: {error}");
            }
        }

        // Keep the connection for the next round. After a failure above, that round reconnects.
        self.admin = Some(admin);
        Ok(if is_busy { BUSY_ROUND_INTERVAL } else { MANAGER_ROUND_INTERVAL })
    }

    /// Asks the hosts without a running agent for a newer store. Then, on the acting manager only,
    /// makes at most one change of the managers, the voters or the CA. Returns whether more changes
    /// may follow soon.
    fn change_roles_if_acting_manager(
        &mut self,
        admin: &FabricAdminClient,
        membership: &FabricMembership,
    ) -> Result<bool> {
        let local_host = &membership.name;
        if let Some(live_hosts) = self.hosts_with_live_agents(local_host)? {
            self.ask_absent_hosts_for_newer_store(membership, &live_hosts);
            if acting_manager::is_acting_manager(local_host, &self.hosts, &live_hosts) {
                return self.acting_manager.apply_next_manager_voter_or_ca_change(
                    admin,
                    &self.state_dir,
                    local_host,
                    &live_hosts,
                );
            }
        }

        // This host is not the acting manager, or cannot tell yet.
        self.acting_manager.reset_unreachable_timers();
        Ok(false)
    }
}
