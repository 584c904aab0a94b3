//! One difference between the kernel and the wanted state, with the steps that end it.

use std::collections::BTreeSet;

use crate::error::Result;
use crate::exec::Executor;
use crate::ops::Context;
use crate::plan::{RouterStep, Step, Within};
use crate::router::Item;
use crate::spec::NetworkName;
use crate::sys::sysctl;

#[derive(Debug)]
pub struct Change {
    /// The difference in words; none if an earlier one explains it.
    pub(super) line: Option<String>,
    /// The network whose bridge it is about.
    pub(super) network: Option<NetworkName>,
    pub(super) steps: Result<Vec<Step>>,
}

impl Change {
    pub(super) fn new(line: String, steps: Vec<Step>) -> Self {
        Self {
            line: Some(line),
            network: None,
            steps: Ok(steps),
        }
    }

    pub(super) fn silent(self) -> Self {
        Self { line: None, ..self }
    }

    pub(super) fn add(within: &Within, item: &Item) -> Self {
        Self::new(
            item.missing(),
            vec![within.step(RouterStep::Add(item.clone()))],
        )
    }
}

pub fn lines(changes: &[Change]) -> Vec<String> {
    changes.iter().filter_map(|one| one.line.clone()).collect()
}

/// The commands that equal the steps.
pub fn commands(changes: &[Change]) -> Vec<String> {
    let steps = changes.iter().flat_map(|one| one.steps.iter().flatten());
    steps.map(|step| step.command("")).collect()
}

/// Those of the wanted settings that this thread's namespace has. An optional one that the kernel lacks counts.
pub(super) fn settings(wanted: &BTreeSet<Item>) -> BTreeSet<Item> {
    let is_set = |item: &&Item| match item {
        Item::Setting { key, value, .. } => {
            sysctl::get(key).map_or_else(|| Item::is_optional(key), |now| now == *value)
        }
        _ => false,
    };
    wanted.iter().filter(is_set).cloned().collect()
}

/// Runs the changes in order. One that could not be planned fails after the others have run, unless there is
/// a `focus` and its network is not in it.
pub(super) fn run(
    ctx: &Context,
    changes: Vec<Change>,
    focus: Option<&[NetworkName]>,
) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut host = ctx.host_netlink()?;
    let mut executor = Executor::new(&mut host, None, &ctx.interrupt);
    let mut outcome = Ok(());
    for Change { network, steps, .. } in changes {
        let is_aside = focus
            .zip(network)
            .is_some_and(|(all, own)| !all.contains(&own));
        match steps {
            Ok(steps) => executor.run(&steps)?,
            Err(error) if is_aside => ctx.warn_once(format!("{error}; see `netpipe check`")),
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    outcome
}
