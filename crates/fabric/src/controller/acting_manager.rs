//! The work of the *acting manager*, the one host that decides who runs the fabric's store.
//!
//! Each round collects the hosts' states, and carries out one step of `role_planner`. It also
//! announces the managers' addresses, so that a host which was away finds the store again. A host
//! is *unreachable* while its agent is not running.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::admin::FabricAdminClient;
use crate::controller::manager_candidates::UnreachableCandidates;
use crate::controller::member_startup::{MemberStartupTimers, StartupLateness};
use crate::controller::role_planner::{self, HostRoleState, RaftMemberStatus, RoleStep};
use crate::member_process::raft_peer_url;
use crate::protocol::{self, ControlChannel, ControlRequest};
use netpipe_base::Result;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_store::{Compare, Kv as _, Op, Txn};
use netpipe_sys::reachability::{self, TcpProbeResult};

/// A manager counts as lost this long after its agent's lease has expired, which leaves time for a
/// reboot.
const MANAGER_LOST_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between notifications to an unreachable host.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

const MAX_NOTIFIED_HOSTS_PER_ROUND: usize = 16;

/// What the acting manager remembers between rounds. It is kept in memory, so a manager that takes
/// over starts afresh.
#[derive(Default)]
pub struct ActingManager {
    /// For each host whose agent is not running, when that was first noticed.
    unreachable_since: BTreeMap<String, Instant>,
    /// When each unreachable host was last sent the managers' addresses.
    notified: BTreeMap<String, Instant>,
    member_startups: MemberStartupTimers,
    /// The hosts that failed the probe before an appointment, and are left out of the next plans.
    skipped_candidates: UnreachableCandidates,
}

struct StoreSnapshot {
    fabric: FabricRecord,
    hosts: FabricHosts,
    /// The store's Raft members. `None` for an external etcd, whose members netpipe leaves alone.
    members: Option<Vec<RaftMemberStatus>>,
}

/// Returns whether `local_host` is the acting manager: the lowest-numbered manager whose agent
/// runs, or the lowest-numbered manager if no manager's agent does.
pub fn is_acting_manager(
    local_host: &str,
    hosts: &FabricHosts,
    live_hosts: &BTreeSet<String>,
) -> bool {
    let mut managers: Vec<_> = manager_nodes(hosts).collect();
    managers.sort_by_key(|(_, node)| node.number);

    let first_live = managers.iter().find(|(name, _)| live_hosts.contains(*name));
    let acting = first_live.or(managers.first());
    acting.is_some_and(|(name, _)| *name == local_host)
}

impl ActingManager {
    /// Resets the timers of unreachable hosts. Called while another manager is the acting one,
    /// because this manager then does not notice when a host returns.
    pub fn reset_unreachable_timers(&mut self) {
        self.unreachable_since.clear();
    }

    /// Performs at most one change of the managers, the voters or the CA. `live_hosts` are the
    /// hosts whose agents are running. Returns whether more may follow soon.
    pub fn apply_next_manager_voter_or_ca_change(
        &mut self,
        admin: &FabricAdminClient,
        state_dir: &Path,
        local_host: &str,
        live_hosts: &BTreeSet<String>,
    ) -> Result<bool> {
        let snapshot = self.read_snapshot(admin, live_hosts)?;
        let role_states =
            self.update_timers_and_list_host_role_states(&snapshot, local_host, live_hosts);

        // Keep the fabric's list of managers current before anything else.
        let has_published = self.publish_changed_manager_addresses(admin, &snapshot)?;
        if has_published {
            return Ok(true);
        }
        self.send_manager_ips_to_unreachable_hosts(state_dir, &snapshot);

        // Plan the next step, but let a pending change of the CA go first. The exception is the
        // removal of a member, whose host would not get the new CA's key.
        let members = snapshot.members.as_deref();
        let step = role_planner::plan_next_manager_or_voter_change(&role_states, members);
        let may_replace_ca = !matches!(step, Some(RoleStep::RemoveMember(_)));
        let has_updated_ca = admin.record_key_holders_and_rotate_ca_if_due(
            state_dir,
            local_host,
            &snapshot.hosts,
            may_replace_ca,
        )?;
        if has_updated_ca {
            return Ok(true);
        }

        let Some(step) = step else {
            return Ok(may_promote_raft_learner_soon(&snapshot, &role_states));
        };
        // If a host that is to become a manager does not accept connections, nothing is applied.
        // The next round then plans without that host.
        if self.probe_manager_candidates_reachable(&step, &snapshot) {
            tracing::info!(?step, "changing the managers");
            apply_manager_or_raft_member_change(admin, step, &snapshot.hosts)?;
        }
        Ok(true)
    }

    /// Reads the store's state, and stops the timers of hosts that have returned or are gone.
    fn read_snapshot(
        &mut self,
        admin: &FabricAdminClient,
        live_hosts: &BTreeSet<String>,
    ) -> Result<StoreSnapshot> {
        let fabric = admin.read_fabric_record()?;
        let hosts = admin.read_hosts()?;
        let FabricHosts(hosts_by_name) = &hosts;
        self.unreachable_since
            .retain(|name, _| hosts_by_name.contains_key(name) && !live_hosts.contains(name));

        let members = if admin.runs_own_store {
            Some(read_member_statuses(admin, &fabric, &hosts)?)
        } else {
            None
        };
        Ok(StoreSnapshot { fabric, hosts, members })
    }

    /// Updates the timers, and returns the planner's input for each host, sorted by host number.
    fn update_timers_and_list_host_role_states(
        &mut self,
        snapshot: &StoreSnapshot,
        local_host: &str,
        live_hosts: &BTreeSet<String>,
    ) -> Vec<HostRoleState> {
        self.member_startups.drop_timers_of_departed_hosts(|key| {
            snapshot.hosts.find_host_by_public_key_digest(key).is_some()
        });

        let now = Instant::now();
        let mut states = Vec::new();
        for (name, (node, vtep)) in snapshot.hosts_by_name() {
            // This host counts as running even if its own agent has no lease at the moment.
            let agent_runs = name == local_host || live_hosts.contains(name);
            states.push(self.update_timers_and_get_host_role_state(
                snapshot, name, node, vtep, agent_runs, now,
            ));
        }
        states.sort_by_key(|state| state.number);
        states
    }

    /// Updates one host's timers, and returns its state. A host whose store member does not work
    /// counts as lost.
    fn update_timers_and_get_host_role_state(
        &mut self,
        snapshot: &StoreSnapshot,
        name: &str,
        node: &NodeRecord,
        vtep: &VtepRecord,
        agent_runs: bool,
        now: Instant,
    ) -> HostRoleState {
        let is_agent_lost = !agent_runs
            && start_or_read_unreachable_timer(&mut self.unreachable_since, name)
                >= MANAGER_LOST_TIMEOUT;
        let member = snapshot.find_raft_member_of_node(node);
        let lateness = self.member_startups.update_timer_and_classify_lateness(
            node.key,
            node.manager,
            member,
            now,
        );

        // If a host is the only voter, ignore its report that its store member fails. That member
        // responds to this manager, so it has recovered, and a replacement would be no safer.
        let is_sole_voter =
            snapshot.voter_count() == 1 && member.is_some_and(|member| member.votes);
        let is_member_broken =
            lateness != StartupLateness::Fine || (vtep.member_fails && !is_sole_voter);

        HostRoleState {
            name: name.to_owned(),
            number: node.number,
            is_manager: node.manager,
            is_eligible: !vtep.behind_nat
                && !vtep.leaving
                && !self.skipped_candidates.contains(name),
            is_live: agent_runs && !is_member_broken,
            is_lost: is_agent_lost || is_member_broken,
            member_fails: vtep.member_fails,
            is_overdue: agent_runs && lateness == StartupLateness::Overdue,
            member: node.member,
            url: raft_peer_url(&snapshot.fabric, vtep.address),
        }
    }

    /// Writes the managers' addresses to the fabric's record if they have changed, but never an
    /// empty list. Returns whether it wrote them.
    fn publish_changed_manager_addresses(
        &mut self,
        admin: &FabricAdminClient,
        snapshot: &StoreSnapshot,
    ) -> Result<bool> {
        let managers = snapshot.manager_addresses();
        if managers == snapshot.fabric.managers || managers.is_empty() {
            return Ok(false);
        }

        admin.update_record(&keys::fabric_settings_key(), |fabric: &mut FabricRecord| {
            fabric.managers.clone_from(&managers);
            fabric.generation += 1;
        })?;
        // The addresses are new, so every unreachable host is due for a notification again.
        self.notified.clear();
        Ok(true)
    }

    /// Returns whether every host that `step` appoints, if any, accepts connections. A host that
    /// does not is skipped in the next plans.
    fn probe_manager_candidates_reachable(
        &mut self,
        step: &RoleStep,
        snapshot: &StoreSnapshot,
    ) -> bool {
        let RoleStep::Appoint(candidates) = step else {
            return true;
        };
        self.skipped_candidates.probe_and_mark_unreachable(
            candidates,
            &snapshot.fabric,
            &snapshot.hosts,
        )
    }

    /// Sends the managers' addresses to unreachable hosts, because every manager that they knew may
    /// have moved or been replaced. Skips hosts behind NAT.
    fn send_manager_ips_to_unreachable_hosts(
        &mut self,
        state_dir: &Path,
        snapshot: &StoreSnapshot,
    ) {
        self.notified.retain(|name, _| self.unreachable_since.contains_key(name));

        for name in self.hosts_due_for_notification() {
            self.notified.insert(name.clone(), Instant::now());
            if let Some((_, vtep)) = snapshot.hosts_by_name().get(&name)
                && !vtep.behind_nat
            {
                send_manager_list_in_background(state_dir, &snapshot.fabric, vtep.address);
            }
        }
    }

    /// Returns the unreachable hosts to notify in this round: first those that were never notified,
    /// and then those that have waited longest.
    fn hosts_due_for_notification(&self) -> Vec<String> {
        let last_notified = |name: &str| self.notified.get(name).copied();
        let mut due: Vec<String> = Vec::new();
        for name in self.unreachable_since.keys() {
            if last_notified(name).is_none_or(|at| at.elapsed() >= NOTIFY_INTERVAL) {
                due.push(name.clone());
            }
        }
        due.sort_by_key(|name| last_notified(name));
        due.truncate(MAX_NOTIFIED_HOSTS_PER_ROUND);
        due
    }
}

impl StoreSnapshot {
    fn hosts_by_name(&self) -> &BTreeMap<String, (NodeRecord, VtepRecord)> {
        &self.hosts.0
    }

    fn raft_members_or_empty(&self) -> &[RaftMemberStatus] {
        self.members.as_deref().unwrap_or_default()
    }

    fn find_raft_member_of_node(&self, node: &NodeRecord) -> Option<&RaftMemberStatus> {
        self.raft_members_or_empty().iter().find(|member| Some(member.id) == node.member)
    }

    fn voter_count(&self) -> usize {
        self.raft_members_or_empty().iter().filter(|member| member.votes).count()
    }

    /// Returns the managers' addresses. In the fabric's own store, only voters count.
    fn manager_addresses(&self) -> Vec<IpAddr> {
        let is_external_etcd = self.members.is_none();
        let mut addresses = Vec::new();
        for (node, vtep) in self.hosts_by_name().values() {
            let votes = self.find_raft_member_of_node(node).is_some_and(|member| member.votes);
            if node.manager && (is_external_etcd || votes) {
                addresses.push(vtep.address);
            }
        }
        addresses
    }
}

/// Returns whether a learner may soon be promoted: the store has one, and every manager is live.
fn may_promote_raft_learner_soon(snapshot: &StoreSnapshot, role_states: &[HostRoleState]) -> bool {
    let has_learner = snapshot.raft_members_or_empty().iter().any(|member| !member.votes);
    let mut managers = role_states.iter().filter(|state| state.is_manager);
    has_learner && managers.all(|manager| manager.is_live)
}

/// Sends the fabric's record, which lists the managers, to the host at `ip` without waiting for the
/// answer. The receiver is not authenticated, because the managers' addresses are not secret.
fn send_manager_list_in_background(state_dir: &Path, fabric: &FabricRecord, ip: IpAddr) {
    let address = SocketAddr::new(ip, fabric.control_port);
    let state_dir = state_dir.to_owned();
    let request = ControlRequest::Managers(fabric.clone());
    let notify = move || {
        ControlChannel::connect_unverified(address, &protocol::read_tls_identity(&state_dir)?)?
            .send_and_receive::<()>(&request)
    };
    let _ = std::thread::Builder::new().spawn(notify);
}

/// Reads the state of each Raft member of the fabric's own store. A learner counts as started only
/// once its host also accepts connections.
fn read_member_statuses(
    admin: &FabricAdminClient,
    fabric: &FabricRecord,
    hosts: &FabricHosts,
) -> Result<Vec<RaftMemberStatus>> {
    let mut statuses = Vec::new();
    for member in admin.list_members()? {
        // A Raft member has no name until it has started.
        let has_started = !member.name.is_empty()
            && (!member.is_learner || are_control_and_client_ports_open(fabric, hosts, member.id));
        statuses.push(RaftMemberStatus {
            id: member.id,
            url: member.peer_ur_ls.join(","),
            votes: !member.is_learner,
            has_started,
        });
    }
    Ok(statuses)
}

/// Returns whether the host of store member `id` accepts connections on the control port and the
/// client port.
fn are_control_and_client_ports_open(fabric: &FabricRecord, hosts: &FabricHosts, id: u64) -> bool {
    let FabricHosts(hosts_by_name) = hosts;
    let Some((_, vtep)) = hosts_by_name.values().find(|(node, _)| node.member == Some(id)) else {
        return false;
    };

    let accepts = |port| {
        reachability::probe_tcp_port(SocketAddr::new(vtep.address, port))
            == TcpProbeResult::Accepted
    };
    accepts(fabric.control_port) && accepts(fabric.store_client_port())
}

fn start_or_read_unreachable_timer(timers: &mut BTreeMap<String, Instant>, name: &str) -> Duration {
    timers.entry(name.into()).or_insert_with(Instant::now).elapsed()
}

fn manager_nodes(hosts: &FabricHosts) -> impl Iterator<Item = (&str, &NodeRecord)> {
    let FabricHosts(hosts_by_name) = hosts;
    hosts_by_name
        .iter()
        .map(|(name, (node, _))| (name.as_str(), node))
        .filter(|(_, node)| node.manager)
}

/// Takes the manager role from host `name`, unless any manager's record has changed since
/// `hosts_in_snapshot` was read.
///
/// The check is needed because two managers may both believe that they are acting, for example
/// during an agent's restart. If each dismissed the other, none would be left to appoint a new one.
fn clear_manager_flag_if_unchanged(
    admin: &FabricAdminClient,
    name: &str,
    hosts_in_snapshot: &FabricHosts,
) -> Result<()> {
    let mut unchanged_guards = Vec::new();
    let mut dismissal = None;
    // Read each manager's record again, and make the dismissal conditional on all of them. A
    // missing record means that the roles have changed too.
    for (host, node) in manager_nodes(hosts_in_snapshot) {
        let key = keys::node_enrolment_key(host);
        let Some(pair) = admin.kv.get(&key)? else {
            return Ok(());
        };
        let mut stored: NodeRecord = decode(&key, &pair.value)?;
        // Another manager has changed the roles since the snapshot, so the dismissal is dropped and
        // a later round plans again.
        if stored != *node {
            return Ok(());
        }
        if host == name {
            stored.manager = false;
            dismissal = Some(Op::put(key.clone(), encode(&stored)?));
        }
        unchanged_guards.push(Compare::mod_revision_equals(key, pair.mod_revision));
    }

    admin.kv.txn(&Txn::when(unchanged_guards).then(dismissal))?;
    Ok(())
}

fn apply_manager_or_raft_member_change(
    admin: &FabricAdminClient,
    step: RoleStep,
    hosts_in_snapshot: &FabricHosts,
) -> Result<()> {
    let update_node = |name: &str, change: &dyn Fn(&mut NodeRecord)| {
        admin.update_record(&keys::node_enrolment_key(name), change)
    };
    match step {
        RoleStep::Appoint(names) => {
            for name in &names {
                update_node(name, &|node| node.manager = true)?;
            }
            Ok(())
        }
        RoleStep::Dismiss(name) => clear_manager_flag_if_unchanged(admin, &name, hosts_in_snapshot),
        RoleStep::Forget(name) => update_node(&name, &|node| node.member = None),
        RoleStep::AddMember(name, url) => {
            let id = admin.add_learner(url)?;
            update_node(&name, &|node| node.member = id)
        }
        RoleStep::MoveMember(id, url) => admin.update_member_url(id, url),
        RoleStep::Promote(id) => admin.promote_member(id),
        RoleStep::RemoveMember(id) => admin.remove_member(id),
    }
}
