//! Compares and applies a file's networks, bridges and tunnels.

use super::survey::Survey;
use super::{Assessed, Change, Fate, Report, bridges, networks, tunnels, vlans};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::{self, NewBridge};
use netpipe_host::vlan;
use netpipe_spec::topology::VlanItem;

#[derive(Debug)]
pub(super) enum Task {
    Network(Box<networks::Wanted>),
    Bridge(Box<bridges::Wanted>),
    Tunnel(Box<tunnels::Wanted>),
    Vlan(Box<VlanItem>),
}

/// The sections in order. Each is assessed after the previous ones were applied.
pub(super) const SECTIONS: [fn(&Survey<'_>) -> Assessed<Task>; 5] = [
    |survey| networks(survey, false),
    bridges,
    vlans,
    tunnels,
    |survey| networks(survey, true),
];

/// What bridges get after the attachments, each with the place of its change in the report.
pub(super) struct Later(Vec<(usize, NewBridge)>);

impl Later {
    pub fn make(self, ctx: &Context, report: &mut Report) {
        for (at, more) in self.0 {
            if let Err(error) = ctx.unless_stopped(|| bridge::add(ctx, &more))
                && let Some((_, fate)) = report.changes.get_mut(at)
            {
                *fate = Fate::Failed(error.hint("the bridge has its other changes"));
            }
        }
    }
}

/// Applies the sections in order, and reports each change.
pub(super) fn make(survey: &Survey<'_>, report: &mut Report) -> Later {
    let ctx = survey.ctx;
    let mut later = Vec::new();
    // VLANs are recorded before their ports join, which could otherwise close a loop in the default VLAN.
    let [networks, bridges, vlans, tunnels, served] = SECTIONS;
    for section in [networks, vlans, bridges, tunnels, served] {
        let (tasks, same) = section(survey);
        report.unchanged += same;
        for (change, task) in tasks {
            if report.signal.is_some() {
                report.changes.push((change, Fate::NotBegun));
                continue;
            }
            let more = match &task {
                Ok(Task::Bridge(wanted)) => wanted.later.clone(),
                _ => None,
            };
            let done = ctx.unless_stopped(|| act(ctx, &task?));
            later.extend(
                more.filter(|_| done.is_ok())
                    .map(|more| (report.changes.len(), more)),
            );
            report.note(change, done);
        }
    }
    Later(later)
}

fn networks(survey: &Survey<'_>, late: bool) -> Assessed<Task> {
    let (all, same) = networks::assess(survey, late);
    let task = |(change, wanted): (_, Result<_>)| (change, wanted.map(Box::new).map(Task::Network));
    (all.into_iter().map(task).collect(), same)
}

fn bridges(survey: &Survey<'_>) -> Assessed<Task> {
    let items = survey.topology.bridges.iter();
    let assessed = items.map(|item| bridges::assess(survey, item));
    gather(assessed, Task::Bridge)
}

fn tunnels(survey: &Survey<'_>) -> Assessed<Task> {
    let items = survey.topology.tunnels.iter();
    let assessed = items.map(|item| tunnels::assess(survey, item));
    gather(assessed, Task::Tunnel)
}

fn vlans(survey: &Survey<'_>) -> Assessed<Task> {
    let items = survey.topology.vlans.iter();
    gather(items.map(|item| vlans::assess(survey, item)), Task::Vlan)
}

fn gather<T>(
    assessed: impl ExactSizeIterator<Item = Option<(Change, Result<T>)>>,
    task: fn(Box<T>) -> Task,
) -> Assessed<Task> {
    let total = assessed.len();
    let with_task = |(change, wanted): (_, Result<T>)| (change, wanted.map(Box::new).map(task));
    let tasks: Vec<_> = assessed.flatten().map(with_task).collect();
    let same = total - tasks.len();
    (tasks, same)
}

fn act(ctx: &Context, task: &Task) -> Result<()> {
    match task {
        Task::Network(wanted) => networks::make(ctx, wanted),
        Task::Bridge(wanted) => bridges::make(ctx, wanted),
        Task::Tunnel(wanted) => tunnels::make(ctx, wanted),
        Task::Vlan(it) => vlan::replace(ctx, &it.bridge, &it.port, &it.edits, false).map(drop),
    }
}

pub(super) fn commands(survey: &Survey<'_>, task: &Task) -> Result<Vec<String>> {
    match task {
        Task::Network(wanted) => networks::commands(survey.ctx, wanted),
        Task::Bridge(wanted) => Ok(wanted.commands.clone()),
        Task::Tunnel(wanted) => tunnels::commands(survey, wanted),
        Task::Vlan(item) => vlans::commands(survey, item),
    }
}
