//! The rules that hold after each step.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::kernel::{ObservedAddress, UNOWNED_LOCATION};
use super::scene::{ModelFixture, ModelStepOutcome};
use super::step::{ModelAction, ModelStep};
use crate::support::poll::until;
use crate::support::{Snapshot, dump_store};

/// The rule that is broken, and how.
type Verdict = Result<(), (&'static str, String)>;

pub struct AddressModel {
    /// What the kernel had after the last step.
    addresses: BTreeSet<ObservedAddress>,
    snapshot: Snapshot,
    /// The addresses that commands have assigned and none has removed. Damage does not change this.
    promised: BTreeSet<ObservedAddress>,
    /// Whether nothing has gone wrong since netpipe last found no drift. Otherwise it may repair at
    /// any time.
    is_in_order: bool,
}

impl AddressModel {
    pub fn new(scene: &ModelFixture) -> Self {
        let addresses = scene.read_addresses();
        let promised = addresses.iter().filter(|one| one.place == "still");
        Self {
            promised: promised.cloned().collect(),
            addresses,
            snapshot: scene.snapshot(),
            is_in_order: true,
        }
    }

    pub fn verify_step(
        &mut self,
        scene: &ModelFixture,
        step: &ModelStep,
        outcome: &ModelStepOutcome,
    ) -> Verdict {
        if scene.docker_fixture().is_some()
            && !matches!(outcome, ModelStepOutcome::Failed(_) if step.is_atomic)
        {
            // Leaves the agent nothing to do during the next step.
            until("the host is not in order", || {
                scene.netpipe("gc").into_result()?;
                scene.netpipe("check --repair").into_result()?;
                // It waits for the locks of the agent, which may be about to finish a record.
                scene.netpipe("gc").into_result()?;
                // Only the agent learns which container owns an address that Docker requested.
                let mut records = dump_store(&scene.host().state_dir())?.into_iter();
                let nameless = ["/docker///", "/docker-ip///"];
                match records.find(|(_, value)| nameless.iter().any(|it| value.contains(it))) {
                    Some((key, value)) => Err(format!("{key} {value}")),
                    None => Ok(()),
                }
            });
        }
        let (now, snapshot) = (scene.read_addresses(), scene.snapshot());
        self.none_is_twice(&now)?;
        match outcome {
            ModelStepOutcome::Done(_) => success_is_true(step, &now)?,
            ModelStepOutcome::Failed(_) if step.is_atomic && self.is_in_order => {
                let changes = self.snapshot.difference(&snapshot);
                none("a failure changes nothing", changes)?;
            }
            _ => {}
        }
        if !matches!(outcome, ModelStepOutcome::Outside) {
            let changes = || self.snapshot.difference(&snapshot).join("\n");
            let kept = self.bystanders_keep_theirs(step, &now);
            kept.map_err(|(rule, lost)| (rule, format!("{lost}\n{}", changes())))?;
        }
        self.note(step, outcome, &now);
        (self.addresses, self.snapshot) = (now, snapshot);
        self.check_agrees(scene, step, outcome)
    }

    fn none_is_twice(&self, now: &BTreeSet<ObservedAddress>) -> Verdict {
        let is_twice = |one: &&ObservedAddress| {
            let is_same = |other: &ObservedAddress| match one.port {
                None => (other.ip, &other.segment, None) == (one.ip, &one.segment, other.port),
                port => other.port == port,
            };
            one.segment.is_some() && now.iter().any(|other| other != *one && is_same(other))
        };
        none(
            "no address is twice on a segment, and no port on the host",
            now.iter().filter(is_twice),
        )
    }

    fn bystanders_keep_theirs(&self, step: &ModelStep, now: &BTreeSet<ObservedAddress>) -> Verdict {
        let is_bystander = |one: &&ObservedAddress| {
            one.segment.is_some() && !step.may_take.iter().any(|links| links.matches_address(one))
        };
        let lost = self.addresses.difference(now).filter(is_bystander);
        none("no bystander loses anything", lost)
    }

    fn note(
        &mut self,
        step: &ModelStep,
        outcome: &ModelStepOutcome,
        now: &BTreeSet<ObservedAddress>,
    ) {
        let is_meant =
            |one: &ObservedAddress| step.may_take.iter().any(|links| links.matches_address(one));
        match (outcome, &step.action) {
            (ModelStepOutcome::Done(_), _) => {
                self.promised.retain(|one| !is_meant(one));
                // The link of the reference plugin is not netpipe's to watch.
                let is_given = |one: &&ObservedAddress| {
                    one.ifname != "ipam0" && step.gives.iter().any(|wish| wish.is_met_by(one))
                };
                self.promised.extend(now.iter().filter(is_given).cloned());
            }
            (ModelStepOutcome::Failed(_), _) if step.is_atomic => {}
            (ModelStepOutcome::Failed(_), _) => self.promised.retain(|one| !is_meant(one)),
            (ModelStepOutcome::Killed, _) => {
                self.promised.retain(|one| !is_meant(one));
                self.is_in_order = false;
            }
            (ModelStepOutcome::Outside, ModelAction::Backup) => {}
            (ModelStepOutcome::Outside, action) => {
                match action {
                    ModelAction::Restart(name) => self.promised.retain(|one| one.place != *name),
                    // Only addresses that exist in the kernel can be recovered from the host.
                    ModelAction::Restore => self.promised.retain(|one| now.contains(one)),
                    _ => {}
                }
                self.is_in_order = false;
            }
        }
    }

    fn check_agrees(
        &mut self,
        scene: &ModelFixture,
        step: &ModelStep,
        outcome: &ModelStepOutcome,
    ) -> Verdict {
        let missing = || self.promised.difference(&self.addresses);
        let is_done = matches!(outcome, ModelStepOutcome::Done(_));
        if is_done && step.is_command("check --repair") {
            none("a repair restores all", missing())?;
        }
        match scene.netpipe("check").into_result() {
            Ok(()) => none("check sees what is missing", missing())?,
            Err(told) if self.is_in_order => return Err(("check finds no false fault", told)),
            Err(_) => return Ok(()),
        }
        self.is_in_order |= scene.docker_fixture().is_some() || is_done && step.is_command("gc");
        let left = self.addresses.iter().filter(|one| one.place == UNOWNED_LOCATION);
        none("no port or router is left over", left.filter(|_| self.is_in_order))
    }
}

fn success_is_true(step: &ModelStep, now: &BTreeSet<ObservedAddress>) -> Verdict {
    let wishes = step.gives.iter();
    let unmet = wishes.filter(|wish| !now.iter().any(|one| wish.is_met_by(one)));
    let unmet = unmet.map(|wish| (wish.on.0, wish.on.1, wish.ip, wish.port));
    none("the kernel has what a success gives", unmet)?;
    let is_left =
        |one: &&ObservedAddress| step.takes.is_some_and(|links| links.matches_address(one));
    none("the kernel lacks what a success takes", now.iter().filter(is_left))
}

/// The rule holds if there are no exceptions.
fn none(rule: &'static str, exceptions: impl IntoIterator<Item = impl Debug>) -> Verdict {
    let lines: Vec<_> = exceptions.into_iter().map(|one| format!("{one:?}")).collect();
    if lines.is_empty() { Ok(()) } else { Err((rule, lines.join("\n"))) }
}
