//! Compares and applies a file's networks, bridges and tunnels.

use super::survey::Survey;
use super::{Action, Assessed, Change, Report, Sort, tunnels};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::context::messages::listed;
use crate::ops::context::undo::run_or_undo;
use crate::ops::host::bridge::{self, NewBridge, owner, port};
use crate::ops::ipam::network;
use crate::plan::{Side, Step};
use crate::registry::record::NetworkRecord;
use crate::spec::topology::{BridgeItem, NetworkItem, PortItem};
use crate::spec::{IfName, NetworkName, NetworkSpec};

#[derive(Debug)]
pub(super) enum Task {
    AddNetwork(NetworkName, NetworkSpec),
    ChangeNetwork(NetworkName, Box<(NetworkRecord, NetworkRecord)>),
    Bridge(Box<Wanted>),
    /// Creates or completes a tunnel; with `anew`, deletes the existing one first.
    Tunnel(Box<tunnels::Wanted>),
}

/// A bridge as the file defines it.
#[derive(Debug)]
pub(super) struct Wanted {
    bridge: NewBridge,
    ports: Vec<port::Request>,
    /// Addresses that were removed from the file.
    leaving: Vec<ipnetwork::IpNetwork>,
}

/// The sections in order. Each is assessed after the previous ones were applied.
pub(super) const SECTIONS: [fn(&Survey<'_>) -> Assessed<Task>; 3] = [networks, bridges, tunnels];

/// Applies the sections in order, and reports each change.
pub(super) fn make(survey: &Survey<'_>, report: &mut Report) -> Result<()> {
    let ctx = survey.ctx;
    for section in SECTIONS {
        let (tasks, same) = section(survey);
        report.unchanged += same;
        for (change, task) in tasks {
            if report.signal.is_some() {
                report.changes.push((change, super::Fate::NotBegun));
                continue;
            }
            let done = ctx.unless_stopped(|| act(ctx, &task?));
            report.note(change, done);
        }
    }
    Ok(())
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
    let mut tasks = Vec::new();
    let mut same = 0;
    for item in &survey.topology.bridges {
        let there = survey.host.link(&item.name).is_some();
        let wanted = wanted_bridge(survey, item);
        let commands = wanted
            .as_ref()
            .map_err(|error| Error::failed(error.to_string()))
            .and_then(|wanted| bridge_commands(survey.ctx, wanted));
        let action = if there { Action::Change } else { Action::Add };
        let mut what = match item.ovs {
            true => "of Open vSwitch".to_owned(),
            false => String::new(),
        };
        if !item.addresses.is_empty() {
            what = format!("{what} with {}", listed(&item.addresses));
        }
        let change = Change::new(action, Sort::Bridge, &item.name, what.trim().to_owned());
        match commands {
            Ok(commands) if commands.is_empty() => same += 1,
            Ok(_) => tasks.push((change, wanted.map(|wanted| Task::Bridge(Box::new(wanted))))),
            Err(error) => tasks.push((change, Err(error))),
        }
    }
    (tasks, same)
}

fn tunnels(survey: &Survey<'_>) -> Assessed<Task> {
    let (tasks, same) = tunnels::assess(survey);
    let task = |wanted| Task::Tunnel(Box::new(wanted));
    let tasks = tasks
        .into_iter()
        .map(|(change, wanted)| (change, wanted.map(task)));
    (tasks.collect(), same)
}

/// The bridge's addresses that are no longer in the file, if they are to be pruned.
fn leaving(survey: &Survey<'_>, item: &BridgeItem) -> Result<Vec<ipnetwork::IpNetwork>> {
    let ctx = survey.ctx;
    let mut noted = survey.bridges.iter().filter(|note| note.name == item.name);
    let own = noted.any(|note| survey.is_own(note.topology.as_ref()));
    match survey.host.link(&item.name) {
        // Addresses that a bridge took over from its ports are removed with those ports.
        Some(link) if survey.prunes(own) && !takes(ctx, &item.name)? => {
            let held = links::addresses(&mut ctx.host_netlink()?)?.into_iter();
            let held = held.filter(|held| held.link == link.index && !held.link_scope);
            let held = held.map(|held| held.ip);
            Ok(held.filter(|ip| !item.addresses.contains(ip)).collect())
        }
        _ => Ok(Vec::new()),
    }
}

fn wanted_bridge(survey: &Survey<'_>, item: &BridgeItem) -> Result<Wanted> {
    let request = |port: &PortItem| {
        Some(port::Request {
            bridge: item.name.clone(),
            nic: port.name.clone(),
            take: port.take?,
            confirm: port.confirm,
        })
    };
    let plain = item.ports.iter().filter(|port| port.take.is_none());
    Ok(Wanted {
        bridge: NewBridge {
            name: item.name.clone(),
            addresses: item.addresses.clone(),
            mtu: item.mtu.map(|mtu| mtu.0),
            mac: item.mac.as_ref().map(|mac| mac.0),
            stp: item.stp,
            vlans: item.vlans,
            ports: plain.map(|port| port.name.clone()).collect(),
            ovs: item.ovs,
            datapath: item.datapath,
            compose: false,
        },
        ports: item.ports.iter().filter_map(request).collect(),
        leaving: leaving(survey, item)?,
    })
}

fn takes(ctx: &Context, bridge: &IfName) -> Result<bool> {
    let records = port::records_of(ctx, bridge)?;
    Ok(records.iter().any(|record| record.moved.is_some()))
}

fn bridge_commands(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    let mut commands = bridge::dry_run(ctx, &wanted.bridge)?;
    let is_new = !commands.is_empty();
    for request in &wanted.ports {
        match port::preview(ctx, request) {
            Ok(more) => commands.extend(more),
            // The preview fails because the bridge does not exist yet.
            Err(_) if is_new => commands.push(format!(
                "netpipe bridge port add {} {}{}",
                request.bridge,
                request.nic,
                if request.take { " --take-address" } else { "" }
            )),
            Err(error) => return Err(error),
        }
    }
    commands.extend(leaving_steps(wanted).iter().map(|step| step.command("")));
    Ok(commands)
}

fn leaving_steps(wanted: &Wanted) -> Vec<Step> {
    let gone = wanted.leaving.iter().map(|ip| Step::DelAddress {
        side: Side::Host,
        dev: wanted.bridge.name.clone(),
        ip: *ip,
    });
    gone.collect()
}

fn act(ctx: &Context, task: &Task) -> Result<()> {
    match task {
        Task::AddNetwork(name, spec) => network::add(ctx, name, spec.clone()).map(drop),
        Task::ChangeNetwork(name, records) => {
            let (before, after) = &**records;
            let doing = format!("cannot change network `{name}`");
            ctx.registry()?
                .change_network(name, before, after)
                .map_err(|error| error.while_doing(&doing))
        }
        Task::Bridge(wanted) => {
            bridge::add(ctx, &wanted.bridge)?;
            for request in &wanted.ports {
                port::add(ctx, request)?;
            }
            run_or_undo(ctx, &mut ctx.host_netlink()?, &leaving_steps(wanted))?;
            owner::change(ctx, &wanted.bridge.name, |made| {
                made.addresses.retain(|ip| !wanted.leaving.contains(ip));
            })
        }
        Task::Tunnel(wanted) => tunnels::make(ctx, wanted),
    }
}

pub(super) fn commands(survey: &Survey<'_>, task: &Task) -> Result<Vec<String>> {
    match task {
        Task::AddNetwork(name, spec) => Ok(vec![network_command(name, spec)]),
        // A network is only a record, and no command but `apply` changes one.
        Task::ChangeNetwork(..) => Ok(Vec::new()),
        Task::Bridge(wanted) => bridge_commands(survey.ctx, wanted),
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
