//! Keeps this host's store member running as a child of the controller.
//!
//! The member is stopped on purpose if it lags, because its clients are better off elsewhere, and
//! if it is *superseded* by a recovered or restored store. A recovery on this host restarts it as
//! the only voter.

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use super::{Controller, FAILURE_RETRY_INTERVAL, MANAGER_ROUND_INTERVAL};
use crate::admin::FabricAdminClient;
use crate::member_process::{self, MemberProcess};
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_sys::{watch, watchdog};

/// A store member that has run for this long counts as started successfully.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(15);

/// A voter that serves no read for this long, while another voter does, counts as lagging.
const LAG_TIMEOUT: Duration = Duration::from_secs(20);

/// How long after the last failure a host keeps reporting that its store member fails.
const FAILURE_REPORT_DURATION: Duration = Duration::from_mins(1);

/// For how long after a crash the managers may still replace the member because of it.
const RECENT_CRASH_DURATION: Duration = FAILURE_REPORT_DURATION.saturating_mul(10);

/// The number of consecutive failed exits after which the member should be replaced.
const MAX_FAILED_EXITS: usize = 3;

#[derive(Default)]
pub(super) struct LocalMemberHealth {
    /// The member's exits since it last ran for `MIN_STABLE_UPTIME`.
    exits: Option<RecentExits>,
    /// When the member last exited with a failure. Unlike `exits`, a stable run does not reset it.
    last_crash: Option<Instant>,
    /// The start of the pause before the next read probe. `None` if no pause has begun yet.
    probe_pause_start: Option<Instant>,
    /// Since when only other voters have answered the read probes.
    lags_since: Option<Instant>,
    /// Whether the member was stopped because it lags. Its clients then move to the other voters.
    is_stopped_for_lag: bool,
    /// Whether the member was restarted as the only voter, as [`FabricFileName::Recover`] requests.
    is_recovering: bool,
}

#[derive(Clone, Copy)]
struct RecentExits {
    failures: usize,
    /// The time of the last exit, whether or not it was a failure.
    last_at: Instant,
}

#[derive(Debug, Clone, Copy)]
enum RespondingVoters {
    Own,
    OnlyOthers,
    /// No voter responds, as when the store has lost its quorum.
    Nobody,
}

impl LocalMemberHealth {
    pub fn is_local_member_lagging_or_crashing(&self) -> bool {
        let keeps_exiting = self.exits.is_some_and(|exits| {
            exits.failures >= MAX_FAILED_EXITS && exits.last_at.elapsed() < FAILURE_REPORT_DURATION
        });
        self.is_stopped_for_lag || keeps_exiting
    }

    /// Returns whether the member crashed or lagged so recently that the managers may have replaced
    /// it for that reason.
    pub(super) fn has_failed_recently(&self) -> bool {
        let has_crashed_recently =
            self.last_crash.is_some_and(|at| at.elapsed() < RECENT_CRASH_DURATION);
        self.is_stopped_for_lag || has_crashed_recently
    }

    fn record_exit(&mut self, status: ExitStatus) {
        let mut failures = self.exits.map_or(0, |exits| exits.failures);
        if !status.success() {
            self.last_crash = Some(Instant::now());
            failures += 1;
        }
        self.exits = Some(RecentExits { failures, last_at: Instant::now() });
    }

    fn clear_lag(&mut self) {
        self.lags_since = None;
        self.is_stopped_for_lag = false;
    }

    /// Records the result of a read probe. The member does not count as lagging while no voter
    /// responds, because the store may then need its vote, however slow it is.
    fn update_lag_timer_from_probe(&mut self, responding: RespondingVoters, now: Instant) {
        self.lags_since = match responding {
            RespondingVoters::OnlyOthers => self.lags_since.or(Some(now)),
            RespondingVoters::Own | RespondingVoters::Nobody => None,
        };
        self.is_stopped_for_lag = self.lags_since.is_some_and(|since| now - since >= LAG_TIMEOUT);
    }
}

fn probe_own_then_other_voters(
    state_dir: &Path,
    membership: &FabricMembership,
) -> RespondingVoters {
    let responds =
        |ip| membership.can_store_member_serve_read(state_dir, FabricFileName::Certificate, ip);
    if responds(membership.loopback_address()) {
        RespondingVoters::Own
    } else if membership.other_manager_addresses().any(responds) {
        RespondingVoters::OnlyOthers
    } else {
        RespondingVoters::Nobody
    }
}

impl Controller {
    /// Keeps the store member running as long as it has data, because the quorum needs the member
    /// until it is removed from the cluster. Stops it, and fails, while it lags.
    pub(super) fn supervise_member(&mut self, membership: &mut FabricMembership) -> Result<()> {
        if membership.is_member_superseded {
            self.archive_old_member_and_install_restored(membership)?;
        }

        self.stop_member_on_new_recovery_request();
        // During a recovery, this member is the only voter, so it cannot lag behind others.
        if !self.health.is_recovering {
            self.probe_voters_and_record_own_lag(membership);
        }

        if self.health.is_stopped_for_lag {
            self.member = None;
            return Err(Error::failed(
                "this host's member of the store cannot keep up, so it is stopped until it is \
                 replaced",
            ));
        }

        self.reap_exited_member()?;
        if self.member.is_none() && member_process::has_raft_member_data(&self.state_dir) {
            // A member with data already knows its peers.
            let no_peer_urls: &[String] = &[];
            self.start_member(membership, no_peer_urls)?;
        }
        Ok(())
    }

    /// Records whether a recovery is requested. A new request stops the member, so that it is
    /// restarted as the only voter.
    fn stop_member_on_new_recovery_request(&mut self) {
        let is_recovery_requested = FabricFileName::Recover.path(&self.state_dir).exists();
        if is_recovery_requested && !self.health.is_recovering {
            self.member = None;
            self.health = LocalMemberHealth::default();
        }
        self.health.is_recovering = is_recovery_requested;
    }

    /// Clears `self.member` if its process has exited and may be restarted. The cases are:
    ///
    /// - The process still runs: nothing happens, except that a long uptime forgives earlier exits.
    /// - It has exited, and was started at least `FAILURE_RETRY_INTERVAL` ago: it is cleared.
    /// - It has exited sooner: it stays until then, so that restarts are paced. A failure is
    ///   returned as an error meanwhile.
    fn reap_exited_member(&mut self) -> Result<()> {
        let Some((MemberProcess(child), started)) = &mut self.member else {
            return Ok(());
        };
        let exit_status =
            child.try_wait().or_fail_with(|| "cannot monitor the store member".into())?;
        let time_since_start = started.elapsed();

        let Some(status) = exit_status else {
            if time_since_start >= MIN_STABLE_UPTIME {
                self.health.exits = None;
            }
            return Ok(());
        };
        if time_since_start >= FAILURE_RETRY_INTERVAL {
            self.health.record_exit(status);
            self.member = None;
            return Ok(());
        }
        if !status.success() {
            return Err(Error::failed(format!("the store member has exited: {status}")));
        }
        // The member exits with 0 both after its removal and on a signal, so wait until the store
        // shows whether it was removed.
        Ok(())
    }

    /// Probes the voters at most once per `MANAGER_ROUND_INTERVAL`, and records whether this member
    /// lags. A non-voter or the only manager never lags.
    fn probe_voters_and_record_own_lag(&mut self, membership: &FabricMembership) {
        let health = &mut self.health;
        let is_voter_among_others =
            membership.votes && membership.other_manager_addresses().next().is_some();
        if !is_voter_among_others {
            health.clear_lag();
            return;
        }

        let pause_start = *health.probe_pause_start.get_or_insert_with(Instant::now);
        if pause_start.elapsed() >= MANAGER_ROUND_INTERVAL {
            let responding = probe_own_then_other_voters(&self.state_dir, membership);
            health.update_lag_timer_from_probe(responding, Instant::now());
            health.probe_pause_start = None;
        }
    }

    /// Archives the member of a superseded store, and installs any data that `fabric restore` has
    /// prepared on this host. Each step can be repeated after a crash.
    fn archive_old_member_and_install_restored(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<()> {
        let state_dir = self.state_dir.clone();
        // Of the hosts with a superseded member, only the one that ran `fabric restore` votes. If
        // its prepared data is gone, an earlier attempt has installed it, so it must stay.
        let is_restoring_host = membership.votes;
        let is_already_installed =
            is_restoring_host && !FabricFileName::RestoredMember.path(&state_dir).exists();
        if !is_already_installed {
            self.stop_and_archive_member("the fabric has a newer store")?;
        }
        if is_restoring_host {
            member_process::install_restored_data(&state_dir)?;
        }

        // Drop the connections to the old store, and clear the mark last, so that a crash repeats
        // these steps.
        self.caches = None;
        self.admin = None;
        self.health = LocalMemberHealth::default();
        self.update_membership(membership, |stored| stored.is_member_superseded = false)
    }

    /// Stops the store member, and moves its data aside. `reason` is logged.
    pub(super) fn stop_and_archive_member(&mut self, reason: &str) -> Result<()> {
        self.member = None;
        FabricFileName::Recover.remove(&self.state_dir)?;
        if let Some(path) = member_process::archive_data_dir(&self.state_dir)? {
            tracing::warn!(
                "this host's member of the store has stopped, because {reason}; its data is now \
                 in `{}`",
                path.display()
            );
        }
        Ok(())
    }

    /// Declares this host's member to be the fabric's store, if `--recover` or a snapshot restore
    /// has made it the only member. Returns whether it did so, which also requires this host to
    /// have the CA's key.
    ///
    /// This begins a new epoch of the store, which tells the former voters to stop. This host saves
    /// the epoch locally before writing it to the store, because a host that reads a later epoch
    /// than its own gives up its member.
    pub(super) fn take_over_store_if_sole_raft_member(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<bool> {
        // A host that takes over the store needs a member and the CA's key, because it becomes the
        // only manager.
        let has_ca_key = FabricFileName::CaKey.path(&self.state_dir).exists();
        let Some(member_id) = member_process::read_member_id(&self.state_dir) else {
            return Ok(false);
        };
        if !has_ca_key {
            return Ok(false);
        }

        let admin = self.take_or_open_store_admin_client(membership)?;
        let members = admin.list_members()?;
        let is_sole_member = members.len() == 1 && members[0].id == member_id;
        if !is_sole_member {
            return Ok(false);
        }

        self.save_new_epoch_locally(&admin, membership)?;
        publish_epoch_and_own_role(&admin, membership, member_id)?;
        FabricFileName::Recover.remove(&self.state_dir)?;
        Ok(true)
    }

    /// Begins an epoch in the membership file that is later than both the file's and the store's.
    fn save_new_epoch_locally(
        &self,
        admin: &FabricAdminClient,
        membership: &mut FabricMembership,
    ) -> Result<()> {
        let in_store = admin.read_fabric_record()?;
        self.update_membership(membership, |local| {
            local.adopt_newer_generation_and_transport(&in_store);
            local.fabric.begin_single_voter_store_epoch(local.address, unix_now_secs());
            local.votes = true;
        })
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.health.is_recovering
    }

    /// Starts the member's process. `peer_urls` are the Raft addresses of the cluster that a new
    /// member joins.
    fn start_member(&mut self, membership: &FabricMembership, peer_urls: &[String]) -> Result<()> {
        let member =
            MemberProcess::start(&self.state_dir, membership, peer_urls, Stdio::inherit())?;
        let MemberProcess(child) = &member;
        let pid = child.id();
        let pidfd = watch::open_pidfd(pid);

        // Watch the process in a thread, and wake the controller once a restart is due.
        let wake = self.wake.clone();
        std::thread::spawn(move || {
            let _ = pidfd.map(|pidfd| watchdog::watch_process_and_kill_if_hung(pid, &pidfd));
            std::thread::sleep(FAILURE_RETRY_INTERVAL);
            wake.try_send(())
        });

        self.member = Some((member, Instant::now()));
        Ok(())
    }

    /// Starts the newly added store member `id`. A member that already has a name in the cluster
    /// has run before and lost its data, so it is removed instead, and added again later.
    pub(super) fn start_new_member_or_remove_if_data_lost(
        &mut self,
        admin: &FabricAdminClient,
        membership: &FabricMembership,
        id: u64,
    ) -> Result<()> {
        let (own_member, other_members): (Vec<_>, Vec<_>) =
            admin.list_members()?.into_iter().partition(|member| member.id == id);
        match own_member.first() {
            Some(member) if !member.name.is_empty() => admin.remove_member(id),
            Some(_) => {
                let peer_urls = other_members.into_iter().flat_map(|member| member.peer_ur_ls);
                self.start_member(membership, &Vec::from_iter(peer_urls))
            }
            // The member has been removed from the cluster in the meantime.
            None => Ok(()),
        }
    }
}

fn publish_epoch_and_own_role(
    admin: &FabricAdminClient,
    membership: &FabricMembership,
    id: u64,
) -> Result<()> {
    admin.update_record(&keys::fabric_settings_key(), |fabric: &mut FabricRecord| {
        fabric.clone_from(&membership.fabric);
    })?;
    let node_key = keys::node_enrolment_key(&membership.name);
    admin.update_record(&node_key, |node: &mut NodeRecord| {
        node.manager = true;
        node.member = Some(id);
    })
}

#[cfg(test)]
mod tests {
    use super::RespondingVoters::{Nobody, OnlyOthers, Own};
    use super::*;

    #[test]
    fn a_member_is_stopped_only_while_the_store_works_without_it() {
        let mut health = LocalMemberHealth::default();
        let start = Instant::now();
        for (seconds, responding, expected) in [
            (0, OnlyOthers, false),
            (15, Own, false),
            (20, OnlyOthers, false),
            (35, OnlyOthers, false),
            (40, OnlyOthers, true),
            (45, OnlyOthers, true),
            (50, Nobody, false),
            (99, Nobody, false),
            (100, OnlyOthers, false),
        ] {
            health.update_lag_timer_from_probe(responding, start + Duration::from_secs(seconds));
            assert_eq!(health.is_local_member_lagging_or_crashing(), expected, "after {seconds} s");
        }
    }
}
