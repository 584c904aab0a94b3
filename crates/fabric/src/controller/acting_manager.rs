//! The work of the *acting manager*, the one manager that assigns the roles: it runs the steps from
//! `role_planner`, and announces the managers' addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::admin::FabricAdminClient;
use crate::controller::manager_candidates::UnreachableCandidates;
use crate::controller::member_startup::{MemberStartupTimers, NewRaftMemberStartupLateness};
use crate::controller::role_planner::{self, HostRoleState, RaftMemberStatus, RoleStep};
use crate::member_process::raft_peer_url;
use crate::protocol::{self, ControlChannel, ControlRequest};
use netpipe_base::Result;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord};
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

/// The acting manager's timers. They are kept in memory, so a manager that takes over has its own.
#[derive(Default)]
pub struct HostOutageAndStartupTimers {
    /// For each host whose agent is not running, when that was first noticed.
    unreachable_since: BTreeMap<String, Instant>,
    /// When each unreachable host was last sent the managers' addresses.
    notified: BTreeMap<String, Instant>,
    member_startups: MemberStartupTimers,
    skipped_candidates: UnreachableCandidates,
}

/// Returns whether `local_host` is the acting manager: the lowest-numbered manager whose agent
/// runs, or the lowest-numbered manager if no manager's agent does.
pub fn is_acting_manager(local_host: &str, hosts: &FabricHosts, live: &BTreeSet<String>) -> bool {
    let managers = hosts.0.iter().filter(|(_, (node, _))| node.manager);
    let first = managers.min_by_key(|(name, (node, _))| (!live.contains(*name), node.number));
    first.is_some_and(|(name, _)| name == local_host)
}

impl HostOutageAndStartupTimers {
    /// Resets the timers of unreachable hosts. Called on a manager that is not acting, because it
    /// does not see those hosts return.
    pub fn reset_unreachable_timers(&mut self) {
        self.unreachable_since.clear();
    }

    /// Performs at most one change of the managers, the voters or the CA. `live` are the hosts
    /// whose agents are running. Returns whether more may follow soon.
    pub fn run_next_step(
        &mut self,
        admin: &FabricAdminClient,
        state_dir: &Path,
        local_host: &str,
        live: &BTreeSet<String>,
    ) -> Result<bool> {
        let fabric = admin.read_fabric_record()?;
        let records = admin.read_hosts()?;
        self.unreachable_since
            .retain(|name, _| records.0.contains_key(name) && !live.contains(name));
        let members = if admin.runs_own_store {
            Some(read_member_statuses(admin, &fabric, &records)?)
        } else {
            None
        };
        let hosts =
            self.refresh_host_states(&fabric, &records, members.as_deref(), local_host, live);

        // Keep the fabric's list of managers current before anything else.
        let managers = manager_addresses(&records, members.as_deref());
        if managers != fabric.managers && !managers.is_empty() {
            admin.update_record(&keys::fabric_settings_key(), |fabric: &mut FabricRecord| {
                fabric.managers.clone_from(&managers);
                fabric.generation += 1;
            })?;
            self.notified.clear();
            return Ok(true);
        }
        self.notify_unreachable_hosts(state_dir, &fabric, &records);

        // Plan the next step, but let a pending change of the CA go first.
        let step = role_planner::plan_next_manager_or_voter_change(&hosts, members.as_deref());
        let may_replace = !matches!(step, Some(RoleStep::RemoveMember(_)));
        if admin.reconcile_ca(state_dir, local_host, &records, may_replace)? {
            return Ok(true);
        }
        let Some(step) = step else {
            let has_learner = members.iter().flatten().any(|member| !member.votes);
            return Ok(has_learner && hosts.iter().all(|host| host.is_live || !host.is_manager));
        };
        if let RoleStep::Appoint(candidates) = &step {
            let may_appoint = self
                .skipped_candidates
                .probe_and_mark_unreachable(candidates, &fabric, &records);
            if !may_appoint {
                return Ok(true);
            }
        }

        tracing::info!(?step, "changing the managers");
        apply_manager_or_raft_member_change(admin, step, &records)?;
        Ok(true)
    }

    /// Returns the state of each host, sorted by host number. A host whose store member does not
    /// work counts as lost.
    fn refresh_host_states(
        &mut self,
        fabric: &FabricRecord,
        records: &FabricHosts,
        members: Option<&[RaftMemberStatus]>,
        local_host: &str,
        live: &BTreeSet<String>,
    ) -> Vec<HostRoleState> {
        self.member_startups
            .retain_hosts(|key| records.find_by_key_digest(key).is_some());

        let mut hosts = Vec::new();
        let now = Instant::now();
        let voters = members
            .into_iter()
            .flatten()
            .filter(|member| member.votes)
            .count();
        for (name, (node, vtep)) in &records.0 {
            let is_live = name == local_host || live.contains(name);
            let is_lost = !is_live
                && start_or_read_unreachable_timer(&mut self.unreachable_since, name)
                    >= MANAGER_LOST_TIMEOUT;
            let mut all_members = members.into_iter().flatten();
            let member = all_members.find(|member| Some(member.id) == node.member);
            let startup =
                self.member_startups
                    .update_and_classify(node.key, node.manager, member, now);

            // If a host is the only voter, ignore its report that its store member fails. That
            // member responds to this manager, so it has recovered, and a replacement would be no
            // safer.
            let is_sole_voter = voters == 1 && member.is_some_and(|member| member.votes);
            let is_broken = startup != NewRaftMemberStartupLateness::Fine
                || (vtep.member_fails && !is_sole_voter);
            hosts.push(HostRoleState {
                name: name.clone(),
                number: node.number,
                is_manager: node.manager,
                is_eligible: !vtep.behind_nat
                    && !vtep.leaving
                    && !self.skipped_candidates.contains(name),
                is_live: is_live && !is_broken,
                is_lost: is_lost || is_broken,
                member_fails: vtep.member_fails,
                is_overdue: is_live && startup == NewRaftMemberStartupLateness::Overdue,
                member: node.member,
                url: raft_peer_url(fabric, vtep.address),
            });
        }

        hosts.sort_by_key(|host| host.number);
        hosts
    }

    /// Sends the managers' addresses to unreachable hosts, because every manager that they knew may
    /// have moved or been replaced. Skips hosts behind NAT, and does not wait for the answers.
    fn notify_unreachable_hosts(
        &mut self,
        state_dir: &Path,
        fabric: &FabricRecord,
        hosts: &FabricHosts,
    ) {
        self.notified
            .retain(|name, _| self.unreachable_since.contains_key(name));
        let mut due: Vec<_> = self
            .unreachable_since
            .keys()
            .map(|name| (self.notified.get(name).copied(), name))
            .collect();
        due.retain(|(at, _)| at.is_none_or(|at| at.elapsed() >= NOTIFY_INTERVAL));
        due.sort_unstable();

        for (_, name) in due.into_iter().take(MAX_NOTIFIED_HOSTS_PER_ROUND) {
            self.notified.insert(name.clone(), Instant::now());
            let Some((_, vtep)) = hosts.0.get(name).filter(|(_, vtep)| !vtep.behind_nat) else {
                continue;
            };
            let address = SocketAddr::new(vtep.address, fabric.control_port);
            let state_dir = state_dir.to_owned();
            let request = ControlRequest::Managers(fabric.clone());
            // The receiver is not authenticated, because the managers' addresses are not secret.
            let notify = move || {
                ControlChannel::connect_unverified(
                    address,
                    &protocol::read_tls_identity(&state_dir)?,
                )?
                .send_and_receive::<()>(&request)
            };
            let _ = std::thread::Builder::new().spawn(notify);
        }
    }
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
    let mut records = hosts.0.values();
    records
        .find(|(node, _)| node.member == Some(id))
        .is_some_and(|(_, vtep)| {
            let accepts = |port| {
                reachability::probe_tcp_port(SocketAddr::new(vtep.address, port))
                    == TcpProbeResult::Accepted
            };
            accepts(fabric.control_port) && accepts(fabric.client_port())
        })
}

/// Returns how long a host has been unreachable, starting its timer in `timers` if necessary.
fn start_or_read_unreachable_timer(timers: &mut BTreeMap<String, Instant>, name: &str) -> Duration {
    timers
        .entry(name.into())
        .or_insert_with(Instant::now)
        .elapsed()
}

/// Returns the managers' addresses. In the fabric's own store, only managers that are voters count.
fn manager_addresses(hosts: &FabricHosts, members: Option<&[RaftMemberStatus]>) -> Vec<IpAddr> {
    let is_voter = |node: &NodeRecord| {
        members.is_none_or(|members| {
            members
                .iter()
                .any(|member| Some(member.id) == node.member && member.votes)
        })
    };
    let managers = hosts
        .0
        .values()
        .filter(|(node, _)| node.manager && is_voter(node));
    managers.map(|(_, vtep)| vtep.address).collect()
}

/// Takes the manager role from host `name`, unless a manager's record has changed since `snapshot`.
/// While an agent restarts, two managers may act at once. If each dismissed the other, none would
/// be left to appoint a new manager.
fn clear_manager_flag_if_unchanged(
    admin: &FabricAdminClient,
    name: &str,
    snapshot: &FabricHosts,
) -> Result<()> {
    let mut unchanged = Vec::new();
    let mut dismissal = None;
    for (host, (node, _)) in snapshot.0.iter().filter(|(_, (node, _))| node.manager) {
        let key = keys::node_enrolment_key(host);
        let Some(pair) = admin.kv.get(&key)? else {
            return Ok(());
        };
        let mut stored: NodeRecord = decode(&key, &pair.value)?;
        if stored != *node {
            return Ok(());
        }
        if host == name {
            stored.manager = false;
            dismissal = Some(Op::put(key.clone(), encode(&stored)?));
        }
        unchanged.push(Compare::mod_revision_equals(key, pair.mod_revision));
    }

    admin.kv.txn(&Txn::when(unchanged).then(dismissal))?;
    Ok(())
}

fn apply_manager_or_raft_member_change(
    admin: &FabricAdminClient,
    step: RoleStep,
    snapshot: &FabricHosts,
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
        RoleStep::Dismiss(name) => clear_manager_flag_if_unchanged(admin, &name, snapshot),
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
