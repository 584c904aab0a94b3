//! Compares and applies a file's networks, bridges and tunnels.

use super::survey::Survey;
use super::{Action, Assessed, Change, Fate, Report, Sort, bridges, tunnels};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::context::messages::listed;
use crate::ops::host::bridge::{self, NewBridge};
use crate::ops::ipam::network;
use crate::registry::record::NetworkRecord;
use crate::spec::topology::NetworkItem;
use crate::spec::{NetworkName, NetworkSpec};

#[derive(Debug)]
pub(super) enum Task {
    AddNetwork(NetworkName, NetworkSpec),
    ChangeNetwork(NetworkName, Box<(NetworkRecord, NetworkRecord)>),
    Bridge(Box<bridges::Wanted>),
    /// Creates or completes a tunnel; with `anew`, deletes the existing one first.
    Tunnel(Box<tunnels::Wanted>),
}

/// The sections in order. Each is assessed after the previous ones were applied.
pub(super) const SECTIONS: [fn(&Survey<'_>) -> Assessed<Task>; 3] = [networks, bridges, tunnels];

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
    for section in SECTIONS {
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

fn networks(survey: &Survey<'_>) -> Assessed<Task> {
    let ctx = survey.ctx;
    let mut tasks = Vec::new();
    let mut same = 0;
    for NetworkItem { name, spec, .. } in &survey.topology.networks {
        let what = listed(&spec.subnets);
        let known = survey.networks.iter().find(|(known, _)| known == name);
        match known {
            None => tasks.push((
                Change::new(Action::Add, Sort::Network, name, what),
                Ok(Task::AddNetwork(name.clone(), spec.clone())),
            )),
            Some((_, known)) if is_same(ctx, &known.spec, spec) => same += 1,
            Some((_, known)) => {
                let mut change = Change::new(Action::Change, Sort::Network, name, what);
                change.reasons = network_differences(&known.spec, spec);
                let own = survey.is_own(known.topology.as_ref());
                let task = match own || survey.options.replace {
                    true => {
                        let after = NetworkRecord {
                            spec: spec.clone(),
                            topology: ctx.topology().cloned(),
                            ..known.clone()
                        };
                        let both = Box::new((known.clone(), after));
                        Ok(Task::ChangeNetwork(name.clone(), both))
                    }
                    false => Err(Error::conflict(format!(
                        "network `{name}` is registered already, and {}",
                        change.reasons.join("; ")
                    ))
                    .hint("give --replace to change it")),
                };
                tasks.push((change, task));
            }
        }
    }
    (tasks, same)
}

/// An earlier release may have recorded the bridge under an alternative name.
fn is_same(ctx: &Context, known: &NetworkSpec, wanted: &NetworkSpec) -> bool {
    let named = || network::with_link_name(ctx, known.clone());
    known == wanted || named().is_ok_and(|known| known == *wanted)
}

fn network_differences(is: &NetworkSpec, wanted: &NetworkSpec) -> Vec<String> {
    let or_none = |text: String| if text.is_empty() { "none".into() } else { text };
    let text = |value: Option<String>| value.unwrap_or_else(|| "none".into());
    let rows = [
        (
            "bridge",
            text(is.bridge.as_ref().map(ToString::to_string)),
            text(wanted.bridge.as_ref().map(ToString::to_string)),
        ),
        (
            "VLAN",
            text(is.vlan.map(|id| id.to_string())),
            text(wanted.vlan.map(|id| id.to_string())),
        ),
        ("subnets", listed(&is.subnets), listed(&wanted.subnets)),
        ("gateways", listed(&is.gateways), listed(&wanted.gateways)),
        ("ranges", listed(&is.ranges), listed(&wanted.ranges)),
        ("exclude", listed(&is.exclude), listed(&wanted.exclude)),
    ];
    let differ = rows.into_iter().filter(|(_, is, wanted)| is != wanted);
    differ
        .map(|(what, is, wanted)| format!("its {what}: {}, not {}", or_none(is), or_none(wanted)))
        .collect()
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
        Task::AddNetwork(name, spec) => network::add(ctx, name, spec.clone()).map(drop),
        Task::ChangeNetwork(name, records) => {
            let (before, after) = &**records;
            let doing = format!("cannot change network `{name}`");
            network::change(ctx, name, before, after).map_err(|error| error.while_doing(&doing))
        }
        Task::Bridge(wanted) => bridges::make(ctx, wanted),
        Task::Tunnel(wanted) => tunnels::make(ctx, wanted),
    }
}

pub(super) fn commands(survey: &Survey<'_>, task: &Task) -> Result<Vec<String>> {
    match task {
        Task::AddNetwork(name, spec) => Ok(vec![network_command(name, spec)]),
        // A network is only a record, and no command but `apply` changes one.
        Task::ChangeNetwork(..) => Ok(Vec::new()),
        Task::Bridge(wanted) => Ok(wanted.commands.clone()),
        Task::Tunnel(wanted) => tunnels::commands(survey, wanted),
    }
}

fn network_command(name: &NetworkName, spec: &NetworkSpec) -> String {
    let mut words = vec![format!("netpipe network add {name}")];
    words.extend(spec.bridge.iter().map(|one| format!("--bridge {one}")));
    words.extend(spec.vlan.iter().map(|one| format!("--vlan {one}")));
    words.extend(spec.subnets.iter().map(|one| format!("--subnet {one}")));
    words.extend(spec.gateways.iter().map(|one| format!("--gateway {one}")));
    words.extend(spec.ranges.iter().map(|one| format!("--range {one}")));
    words.extend(spec.exclude.iter().map(|one| format!("--exclude {one}")));
    words.join(" ")
}
