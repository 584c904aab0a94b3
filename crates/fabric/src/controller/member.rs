//! Keeps this host's member of the store running for as long as it is of use, and stops it when it is not.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::{Controller, FAILED, MANAGING};
use crate::admin::Admin;
use crate::member::{self, MemberProcess};
use netpipe_base::{Context as _, Error, Result, now};
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_sys::{watch, watchdog};

/// A member that has run for this long has started successfully.
const STEADY: Duration = Duration::from_secs(15);

/// A voter that answers no read for this long, while another voter does, cannot keep up.
const LAG: Duration = Duration::from_secs(20);

/// How long a host reports that its member fails, after the last failure.
const REPORTED: Duration = Duration::from_mins(1);

/// What the controller knows about the health of the member.
#[derive(Default)]
pub(super) struct Health {
    /// The number of consecutive early exits, and the time of the last one.
    exits: Option<(usize, Instant)>,
    /// The last exit with a failure.
    crashed: Option<Instant>,
    checked: Option<Instant>,
    lags_since: Option<Instant>,
    /// Whether the member was stopped because it lags. Its clients then move to the other voters.
    is_held: bool,
    /// Whether the member was restarted as the only one, because of [`File::Recover`].
    is_recovering: bool,
}

/// Who answers a read that needs the latest data.
#[derive(Debug, Clone, Copy)]
enum Answering {
    Own,
    OnlyOthers,
    Nobody,
}

impl Health {
    /// Whether the managers should replace the member.
    pub fn fails(&self) -> bool {
        let keeps_exiting =
            |(count, last): (usize, Instant)| count >= 3 && last.elapsed() < REPORTED;
        self.is_held || self.exits.is_some_and(keeps_exiting)
    }

    /// Whether the member has crashed or lagged so lately that the managers may have replaced it for that reason.
    pub(super) fn has_failed(&self) -> bool {
        self.is_held || self.crashed.is_some_and(|at| at.elapsed() < 10 * REPORTED)
    }

    /// While nobody answers, the store may need this member's vote, however slow the member is.
    fn note(&mut self, answering: Answering, now: Instant) {
        self.lags_since = match answering {
            Answering::OnlyOthers => self.lags_since.or(Some(now)),
            Answering::Own | Answering::Nobody => None,
        };
        self.is_held = self.lags_since.is_some_and(|since| now - since >= LAG);
    }
}

fn answering(state_dir: &Path, own: &Membership) -> Answering {
    let answers = |ip| own.member_answers(state_dir, File::Certificate, ip);
    if answers(own.loopback()) {
        Answering::Own
    } else if own.other_managers().any(answers) {
        Answering::OnlyOthers
    } else {
        Answering::Nobody
    }
}

impl Controller {
    /// Keeps the member running while it has data, because the quorum needs it until it is removed.
    pub(super) fn keep_member(&mut self, own: &mut Membership) -> Result<()> {
        if own.is_member_superseded {
            self.replace_superseded(own)?;
        }
        let is_asked = File::Recover.path(&self.state_dir).exists();
        if is_asked && !self.health.is_recovering {
            (self.member, self.health) = (None, Health::default());
        }
        self.health.is_recovering = is_asked;
        if !is_asked {
            self.check_lag(own);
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
                .or_failed(|| "cannot watch the member".into())?;
            match ended {
                None if started.elapsed() < STEADY => return Ok(()),
                None => {
                    self.health.exits = None;
                    return Ok(());
                }
                Some(status) if !status.success() && started.elapsed() < FAILED => {
                    return Err(Error::failed(format!(
                        "the member of the store has ended: {status}"
                    )));
                }
                // The member exits with 0 both when it is removed and on a signal. The store shows which.
                Some(status) if status.success() && started.elapsed() < FAILED => return Ok(()),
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
        if member::has_data(&self.state_dir) {
            self.start_member(own, &[])
        } else {
            Ok(())
        }
    }

    fn check_lag(&mut self, own: &Membership) {
        let health = &mut self.health;
        if !own.votes || own.other_managers().next().is_none() {
            health.note(Answering::Own, Instant::now());
        } else if health.checked.get_or_insert_with(Instant::now).elapsed() >= MANAGING {
            health.note(answering(&self.state_dir, own), Instant::now());
            health.checked = None;
        }
    }

    /// Gives up the member of an earlier store, and takes the data that `fabric restore` has prepared on this host.
    /// Each step can be repeated after a crash.
    fn replace_superseded(&mut self, own: &mut Membership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        if !own.votes || File::RestoredMember.path(&state_dir).exists() {
            self.give_up_member("the fabric has a newer store")?;
        }
        if own.votes {
            member::take_restored(&state_dir)?;
        }
        (self.view, self.admin, self.health) = (None, None, Health::default());
        self.change(own, |own| own.is_member_superseded = false)
    }

    /// Stops the member, and moves its data aside.
    pub(super) fn give_up_member(&mut self, why: &str) -> Result<()> {
        self.member = None;
        File::Recover.remove(&self.state_dir)?;
        if let Some(path) = member::set_aside(&self.state_dir)? {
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
    pub(super) fn claim_store(&mut self, own: &mut Membership) -> Result<bool> {
        let state_dir = self.state_dir.clone();
        let has_key = File::CaKey.path(&state_dir).exists();
        let Some(id) = member::id(&state_dir).filter(|_| has_key) else {
            return Ok(false);
        };
        let admin = self.open_admin(own)?;
        if !admin.members()?.iter().map(|member| member.id).eq([id]) {
            return Ok(false);
        }
        let stored = admin.fabric()?.generation;
        self.change(own, |own| {
            own.fabric.generation = own.fabric.generation.max(stored);
            own.fabric.begin_epoch(own.address, now());
            own.votes = true;
        })?;
        admin.change(&keys::fabric(), |fabric: &mut FabricRecord| {
            fabric.clone_from(&own.fabric);
        })?;
        admin.change(&keys::node(&own.name), |node: &mut NodeRecord| {
            (node.manager, node.member) = (true, Some(id));
        })?;
        File::Recover.remove(&state_dir).map(|()| true)
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.health.is_recovering
    }

    fn start_member(&mut self, own: &Membership, others: &[String]) -> Result<()> {
        let member = MemberProcess::start(&self.state_dir, own, others, Stdio::inherit())?;
        let pid = member.0.id();
        let (ended, wake) = (watch::process(pid), self.wake.clone());
        std::thread::spawn(move || {
            let _ = ended.map(|ended| watchdog::guard(pid, &ended));
            std::thread::sleep(FAILED);
            wake.try_send(())
        });
        self.member = Some((member, Instant::now()));
        Ok(())
    }

    /// Starts a new member. A member that has lost its data is removed instead, and added again later.
    pub(super) fn join_members(&mut self, admin: &Admin, own: &Membership, id: u64) -> Result<()> {
        let (own_member, others): (Vec<_>, Vec<_>) = admin
            .members()?
            .into_iter()
            .partition(|member| member.id == id);
        match own_member.first() {
            Some(member) if !member.name.is_empty() => admin.remove_member(id),
            Some(_) => {
                let urls = others.into_iter().flat_map(|member| member.peer_ur_ls);
                self.start_member(own, &Vec::from_iter(urls))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Answering::{Nobody, OnlyOthers, Own};
    use super::*;

    #[test]
    fn a_member_is_stopped_only_while_the_store_works_without_it() {
        let (mut health, start) = (Health::default(), Instant::now());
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
            health.note(answering, start + Duration::from_secs(seconds));
            assert_eq!(health.fails(), is_held, "after {seconds} s");
        }
    }
}
