//! Keeps this host's member of the store running for as long as it is of use, and stops it when it is not.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::{Controller, FAILURE_RETRY_INTERVAL, MANAGER_ROUND_INTERVAL};
use crate::admin::FabricAdminClient;
use crate::member_process::{self, MemberProcess};
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_sys::{watch, watchdog};

/// A member that has run for this long has started successfully.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(15);

/// A voter that answers no read for this long, while another voter does, cannot keep up.
const LAG_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a host reports that its member fails, after the last failure.
const FAILURE_REPORT_DURATION: Duration = Duration::from_mins(1);

/// What the controller knows about the health of the member.
#[derive(Default)]
pub(super) struct LocalMemberHealth {
    /// The number of consecutive early exits, and the time of the last one.
    exits: Option<(usize, Instant)>,
    /// The last exit with a failure.
    crashed: Option<Instant>,
    checked: Option<Instant>,
    lags_since: Option<Instant>,
    /// Whether the member was stopped because it lags. Its clients then move to the other voters.
    is_held: bool,
    /// Whether the member was restarted as the only one, because of [`FabricFileName::Recover`].
    is_recovering: bool,
}

/// Who answers a read that needs the latest data.
#[derive(Debug, Clone, Copy)]
enum RespondingVoters {
    Own,
    OnlyOthers,
    Nobody,
}

impl LocalMemberHealth {
    /// Whether the managers should replace the member.
    pub fn needs_replacement(&self) -> bool {
        let keeps_exiting = |(count, last): (usize, Instant)| {
            count >= 3 && last.elapsed() < FAILURE_REPORT_DURATION
        };
        self.is_held || self.exits.is_some_and(keeps_exiting)
    }

    /// Whether the member has crashed or lagged so lately that the managers may have replaced it for that reason.
    pub(super) fn has_failed_recently(&self) -> bool {
        self.is_held
            || self
                .crashed
                .is_some_and(|at| at.elapsed() < 10 * FAILURE_REPORT_DURATION)
    }

    /// While nobody answers, the store may need this member's vote, however slow the member is.
    fn record_read_probe(&mut self, answering: RespondingVoters, now: Instant) {
        self.lags_since = match answering {
            RespondingVoters::OnlyOthers => self.lags_since.or(Some(now)),
            RespondingVoters::Own | RespondingVoters::Nobody => None,
        };
        self.is_held = self
            .lags_since
            .is_some_and(|since| now - since >= LAG_TIMEOUT);
    }
}

fn probe_own_then_other_voters(
    state_dir: &Path,
    membership: &FabricMembership,
) -> RespondingVoters {
    let answers = |ip| membership.probe_store_member(state_dir, FabricFileName::Certificate, ip);
    if answers(membership.loopback_address()) {
        RespondingVoters::Own
    } else if membership.other_manager_addresses().any(answers) {
        RespondingVoters::OnlyOthers
    } else {
        RespondingVoters::Nobody
    }
}

impl Controller {
    /// Keeps the member running while it has data, because the quorum needs it until it is removed.
    pub(super) fn supervise_member(&mut self, membership: &mut FabricMembership) -> Result<()> {
        if membership.is_member_superseded {
            self.replace_superseded_member(membership)?;
        }
        let is_asked = FabricFileName::Recover.path(&self.state_dir).exists();
        if is_asked && !self.health.is_recovering {
            (self.member, self.health) = (None, LocalMemberHealth::default());
        }
        self.health.is_recovering = is_asked;
        if !is_asked {
            self.update_lag_state(membership);
        }
        if self.health.is_held {
            self.member = None;
            return Err(Error::failed(
                "this host's member of the store cannot keep up, so it is stopped until it is replaced",
            ));
        }
        if let Some((member, started)) = &mut self.member {
            let ended = member
                .0
                .try_wait()
                .or_fail_with(|| "cannot watch the member".into())?;
            match ended {
                None if started.elapsed() < MIN_STABLE_UPTIME => return Ok(()),
                None => {
                    self.health.exits = None;
                    return Ok(());
                }
                Some(status) if !status.success() && started.elapsed() < FAILURE_RETRY_INTERVAL => {
                    return Err(Error::failed(format!(
                        "the member of the store has ended: {status}"
                    )));
                }
                // The member exits with 0 both when it is removed and on a signal. The store shows which.
                Some(status) if status.success() && started.elapsed() < FAILURE_RETRY_INTERVAL => {
                    return Ok(());
                }
                Some(status) => {
                    if !status.success() {
                        self.health.crashed = Some(Instant::now());
                    }
                    let before = self.health.exits.map_or(0, |(count, _)| count);
                    let count = before + usize::from(!status.success());
                    (self.health.exits, self.member) = (Some((count, Instant::now())), None);
                }
            }
        }
        if member_process::has_raft_member_data(&self.state_dir) {
            self.start_member(membership, &[])
        } else {
            Ok(())
        }
    }

    fn update_lag_state(&mut self, membership: &FabricMembership) {
        let health = &mut self.health;
        if !membership.votes || membership.other_manager_addresses().next().is_none() {
            health.record_read_probe(RespondingVoters::Own, Instant::now());
        } else if health.checked.get_or_insert_with(Instant::now).elapsed()
            >= MANAGER_ROUND_INTERVAL
        {
            health.record_read_probe(
                probe_own_then_other_voters(&self.state_dir, membership),
                Instant::now(),
            );
            health.checked = None;
        }
    }

    /// Gives up the member of an earlier store, and takes the data that `fabric restore` has prepared on this host.
    /// Each step can be repeated after a crash.
    fn replace_superseded_member(&mut self, membership: &mut FabricMembership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        if !membership.votes || FabricFileName::RestoredMember.path(&state_dir).exists() {
            self.stop_and_archive_member("the fabric has a newer store")?;
        }
        if membership.votes {
            member_process::install_restored_data(&state_dir)?;
        }
        (self.view, self.admin, self.health) = (None, None, LocalMemberHealth::default());
        self.update_membership(membership, |own| own.is_member_superseded = false)
    }

    /// Stops the member, and moves its data aside.
    pub(super) fn stop_and_archive_member(&mut self, why: &str) -> Result<()> {
        self.member = None;
        FabricFileName::Recover.remove(&self.state_dir)?;
        if let Some(path) = member_process::archive_data_dir(&self.state_dir)? {
            tracing::warn!(
                "this host's member of the store has stopped, because {why}; its data is now in `{}`",
                path.display()
            );
        }
        Ok(())
    }

    /// Declares this host's member the store of the fabric, if that member was made the only one: by `--recover`, or
    /// from a snapshot. Returns whether the member is the only one.
    ///
    /// The new epoch tells the former voters to stop. This host adopts the epoch before the store has it, because a
    /// host that hears of a later epoch from others gives up its member.
    pub(super) fn begin_epoch_if_sole_member(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<bool> {
        let state_dir = self.state_dir.clone();
        let has_key = FabricFileName::CaKey.path(&state_dir).exists();
        let Some(id) = member_process::read_member_id(&state_dir).filter(|_| has_key) else {
            return Ok(false);
        };
        let admin = self.open_admin(membership)?;
        if !admin
            .list_members()?
            .iter()
            .map(|member| member.id)
            .eq([id])
        {
            return Ok(false);
        }
        let stored = admin.read_fabric_record()?.generation;
        self.update_membership(membership, |own| {
            own.fabric.generation = own.fabric.generation.max(stored);
            own.fabric.begin_epoch(own.address, unix_now_secs());
            own.votes = true;
        })?;
        admin.update_record(&keys::fabric_settings_key(), |fabric: &mut FabricRecord| {
            fabric.clone_from(&membership.fabric);
        })?;
        admin.update_record(
            &keys::node_enrolment_key(&membership.name),
            |node: &mut NodeRecord| {
                (node.manager, node.member) = (true, Some(id));
            },
        )?;
        FabricFileName::Recover.remove(&state_dir).map(|()| true)
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.health.is_recovering
    }

    fn start_member(&mut self, membership: &FabricMembership, others: &[String]) -> Result<()> {
        let member = MemberProcess::start(&self.state_dir, membership, others, Stdio::inherit())?;
        let pid = member.0.id();
        let ended = watch::open_pidfd(pid);
        let wake = self.wake.clone();
        std::thread::spawn(move || {
            let _ = ended.map(|ended| watchdog::watch_process_and_kill_if_hung(pid, &ended));
            std::thread::sleep(FAILURE_RETRY_INTERVAL);
            wake.try_send(())
        });
        self.member = Some((member, Instant::now()));
        Ok(())
    }

    /// Starts a new member. A member that has lost its data is removed instead, and added again later.
    pub(super) fn join_or_remove_empty_member(
        &mut self,
        admin: &FabricAdminClient,
        membership: &FabricMembership,
        id: u64,
    ) -> Result<()> {
        let (own_member, others): (Vec<_>, Vec<_>) = admin
            .list_members()?
            .into_iter()
            .partition(|member| member.id == id);
        match own_member.first() {
            Some(member) if !member.name.is_empty() => admin.remove_member(id),
            Some(_) => {
                let urls = others.into_iter().flat_map(|member| member.peer_ur_ls);
                self.start_member(membership, &Vec::from_iter(urls))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RespondingVoters::{Nobody, OnlyOthers, Own};
    use super::*;

    #[test]
    fn a_member_is_stopped_only_while_the_store_works_without_it() {
        let mut health = LocalMemberHealth::default();
        let start = Instant::now();
        for (seconds, answering, is_held) in [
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
            health.record_read_probe(answering, start + Duration::from_secs(seconds));
            assert_eq!(health.needs_replacement(), is_held, "after {seconds} s");
        }
    }
}
