//! The rules that hold after each step.

use std::collections::BTreeSet;
use std::fmt::Debug;

use super::kernel::{Address, NOBODY};
use super::scene::{Outcome, Scene};
use super::step::{Action, Step};
use crate::support::poll::until;
use crate::support::{Snapshot, store};

/// The rule that is broken, and how.
type Verdict = Result<(), (&'static str, String)>;

pub struct Model {
    /// What the kernel had after the last step.
    addresses: BTreeSet<Address>,
    snapshot: Snapshot,
    /// What commands have given, and none has taken away. Damage takes nothing from this.
    promised: BTreeSet<Address>,
    /// Whether nothing has gone wrong since netpipe last found all in order. If not, it may mend at any time.
    is_in_order: bool,
}

impl Model {
    pub fn new(scene: &Scene) -> Self {
        let addresses = scene.addresses();
        let promised = addresses.iter().filter(|one| one.place == "still");
        Self {
            promised: promised.cloned().collect(),
            addresses,
            snapshot: scene.snapshot(),
            is_in_order: true,
        }
    }

    pub fn judge(&mut self, scene: &Scene, step: &Step, outcome: &Outcome) -> Verdict {
        if scene.site().is_some() && !matches!(outcome, Outcome::Failed(_) if step.is_atomic) {
            // Leaves the agent nothing to do during the next step.
            until("the host is not in order", || {
                scene.netpipe("gc").succeeded()?;
                scene.netpipe("check --repair").succeeded()?;
                // It waits for the locks of the agent, which may be about to finish a record.
                scene.netpipe("gc").succeeded()?;
                // Only the agent learns whose an address of Docker's is.
                let mut records = store(&scene.host().state_dir())?.into_iter();
                let nameless = ["/docker///", "/docker-ip///"];
                match records.find(|(_, value)| nameless.iter().any(|it| value.contains(it))) {
                    Some((key, value)) => Err(format!("{key} {value}")),
                    None => Ok(()),
                }
            });
        }
        let (now, snapshot) = (scene.addresses(), scene.snapshot());
        self.none_is_twice(&now)?;
        match outcome {
            Outcome::Done(_) => success_is_true(step, &now)?,
            Outcome::Failed(_) if step.is_atomic && self.is_in_order => {
                let changes = self.snapshot.difference(&snapshot);
                none("a failure changes nothing", changes)?;
            }
            _ => {}
        }
        if !matches!(outcome, Outcome::Outside) {
            let changes = || self.snapshot.difference(&snapshot).join("\n");
            let kept = self.bystanders_keep_theirs(step, &now);
            kept.map_err(|(rule, lost)| (rule, format!("{lost}\n{}", changes())))?;
        }
        self.note(step, outcome, &now);
        (self.addresses, self.snapshot) = (now, snapshot);
        self.check_agrees(scene, step, outcome)
    }

    fn none_is_twice(&self, now: &BTreeSet<Address>) -> Verdict {
        let is_twice = |one: &&Address| {
            let is_same = |other: &Address| match one.port {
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

    fn bystanders_keep_theirs(&self, step: &Step, now: &BTreeSet<Address>) -> Verdict {
        let is_bystander = |one: &&Address| {
            one.segment.is_some() && !step.may_take.iter().any(|links| links.have(one))
        };
        let lost = self.addresses.difference(now).filter(is_bystander);
        none("no bystander loses anything", lost)
    }

    fn note(&mut self, step: &Step, outcome: &Outcome, now: &BTreeSet<Address>) {
        let is_meant = |one: &Address| step.may_take.iter().any(|links| links.have(one));
        match (outcome, &step.action) {
            (Outcome::Done(_), _) => {
                self.promised.retain(|one| !is_meant(one));
                // The link of the reference plugin is not netpipe's to watch.
                let is_given = |one: &&Address| {
                    one.ifname != "ipam0" && step.gives.iter().any(|wish| wish.is_met_by(one))
                };
                self.promised.extend(now.iter().filter(is_given).cloned());
            }
            (Outcome::Failed(_), _) if step.is_atomic => {}
            (Outcome::Failed(_), _) => self.promised.retain(|one| !is_meant(one)),
            (Outcome::Killed, _) => {
                self.promised.retain(|one| !is_meant(one));
                self.is_in_order = false;
            }
            (Outcome::Outside, Action::Backup) => {}
            (Outcome::Outside, action) => {
                match action {
                    Action::Restart(name) => self.promised.retain(|one| one.place != *name),
                    // Only what is live can be had back from the host.
                    Action::Restore => self.promised.retain(|one| now.contains(one)),
                    _ => {}
                }
                self.is_in_order = false;
            }
        }
    }

    fn check_agrees(&mut self, scene: &Scene, step: &Step, outcome: &Outcome) -> Verdict {
        let missing = || self.promised.difference(&self.addresses);
        let is_done = matches!(outcome, Outcome::Done(_));
        if is_done && step.is_command("check --repair") {
            none("a repair restores all", missing())?;
        }
        match scene.netpipe("check").succeeded() {
            Ok(()) => none("check sees what is missing", missing())?,
            Err(told) if self.is_in_order => return Err(("check finds no false fault", told)),
            Err(_) => return Ok(()),
        }
        self.is_in_order |= scene.site().is_some() || is_done && step.is_command("gc");
        let left = self.addresses.iter().filter(|one| one.place == NOBODY);
        none(
            "no port or router is left over",
            left.filter(|_| self.is_in_order),
        )
    }
}

fn success_is_true(step: &Step, now: &BTreeSet<Address>) -> Verdict {
    let wishes = step.gives.iter();
    let unmet = wishes.filter(|wish| !now.iter().any(|one| wish.is_met_by(one)));
    let unmet = unmet.map(|wish| (wish.on.0, wish.on.1, wish.ip, wish.port));
    none("the kernel has what a success gives", unmet)?;
    let is_left = |one: &&Address| step.takes.is_some_and(|links| links.have(one));
    none(
        "the kernel lacks what a success takes",
        now.iter().filter(is_left),
    )
}

/// The rule holds if there are no exceptions.
fn none(rule: &'static str, exceptions: impl IntoIterator<Item = impl Debug>) -> Verdict {
    let lines: Vec<_> = exceptions
        .into_iter()
        .map(|one| format!("{one:?}"))
        .collect();
    match lines.is_empty() {
        true => Ok(()),
        false => Err((rule, lines.join("\n"))),
    }
}
