//! Compares and applies a file's networks, with the routers and the NAT of the served ones.

use std::collections::BTreeSet;

use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Assessed, Change, Sort};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::topology::NetworkItem;
use netpipe_spec::{NetworkName, NetworkSpec, listed};
use netpipe_tenants::ipam::network;

/// The work for one network.
#[derive(Debug)]
pub(super) enum Wanted {
    Add(NetworkName, Box<NetworkSpec>),
    Change(NetworkName, Box<(NetworkRecord, NetworkRecord)>),
    Repair(Repairs),
}

/// Whether a network is served or has been. It then needs its bridge as the file has it, and comes after that.
pub(super) fn is_late(survey: &Survey<'_>, item: &NetworkItem) -> bool {
    let known = survey.network(&item.name);
    item.request.spec.is_served() || known.is_some_and(|known| known.spec.is_served())
}

/// Assesses the networks that are late, or the others.
pub(super) fn assess(survey: &Survey<'_>, late: bool) -> Assessed<Wanted> {
    let (mut tasks, mut same, mut compared) = (Vec::new(), 0, BTreeSet::new());
    let items = survey.topology.networks.iter();
    for item in items.filter(|item| is_late(survey, item) == late) {
        let name = &item.name;
        let spec = &with_kept_lists(survey, survey.network(name), &item.request.spec);
        let mut change = Change::new(Action::Change, Sort::Network, name, listed(&spec.subnets));
        let wanted = match survey.network(name) {
            None => {
                change.action = Action::Add;
                Ok(Wanted::Add(name.clone(), Box::new(spec.clone())))
            }
            Some(known) if is_same(survey.ctx, &known.spec, spec) => {
                match gateway(survey.ctx, spec, &mut compared) {
                    Ok(repairs) if repairs.is_empty() => {
                        same += 1;
                        continue;
                    }
                    found => found.map(|repairs| {
                        change.reasons.clone_from(&repairs.reasons);
                        Wanted::Repair(repairs)
                    }),
                }
            }
            Some(known) => {
                change.reasons = differences(&known.spec, spec);
                let topology = match known.spec.is_like(spec) {
                    true => known.topology.clone(),
                    false => survey.ctx.origin.topology().cloned(),
                };
                let after = NetworkRecord {
                    spec: spec.clone(),
                    topology,
                    ..known.clone()
                };
                let both = Box::new((known.clone(), after));
                may_change(survey, name, known, spec).map(|()| Wanted::Change(name.clone(), both))
            }
        };
        tasks.push((change, wanted));
    }
    (tasks, same)
}

/// The network as the file wants it. Access lists that the file lacks stay until they are pruned.
pub(super) fn with_kept_lists(
    survey: &Survey<'_>,
    known: Option<&NetworkRecord>,
    spec: &NetworkSpec,
) -> NetworkSpec {
    let stays = |known: &&NetworkRecord| !survey.prunes(survey.is_own(known.topology.as_ref()));
    let kept = known.filter(stays).map(|known| known.spec.lists());
    spec.with_lists(spec.lists().or(kept.unwrap_or_default()))
}

/// Networks share NAT and routers, so each is compared for the first that has it.
fn gateway(ctx: &Context, spec: &NetworkSpec, compared: &mut BTreeSet<Id>) -> Result<Repairs> {
    let mut repairs = Repairs::default();
    if !spec.is_served() {
        return Ok(repairs);
    }
    for id in Id::of_gateway(spec.tenant.clone()) {
        if compared.insert(id.clone())
            && let Some(object) = id.find(ctx)?
        {
            repairs.compare(ctx, id.kind, &*object)?;
        }
    }
    Ok(repairs)
}

/// Refuses to change a network that does not belong to this topology.
pub(super) fn may_change(
    survey: &Survey<'_>,
    name: &NetworkName,
    known: &NetworkRecord,
    wanted: &NetworkSpec,
) -> Result<()> {
    if survey.is_own(known.topology.as_ref()) || survey.options.replace {
        return Ok(());
    }
    // A repeated `network add` changes access lists and the exit too.
    if known.topology.is_none() && known.spec.is_like(wanted) {
        return Ok(());
    }
    if known.spec.tenant.is_some() && known.spec.tenant != wanted.tenant {
        return Err(network::of_other_tenant(name, &known.spec));
    }
    Err(Error::conflict(format!(
        "network `{name}` is registered already, and {}",
        differences(&known.spec, wanted).join("; ")
    ))
    .hint("pass --replace to change it"))
}

/// An earlier release may have recorded the bridge under an alternative name.
pub(super) fn is_same(ctx: &Context, known: &NetworkSpec, wanted: &NetworkSpec) -> bool {
    let named = || network::with_link_name(ctx, known.clone());
    known == wanted || named().is_ok_and(|known| known == *wanted)
}

fn differences(is: &NetworkSpec, wanted: &NetworkSpec) -> Vec<String> {
    let rows = |spec: &NetworkSpec| {
        let word = |is_so: bool, word: &str| if is_so { word } else { "" }.to_owned();
        [
            ("tenant", listed(&spec.tenant)),
            ("outbound access", word(spec.has_way_out(), "NAT")),
            ("exit", listed(&spec.exit)),
            ("bridge", listed(&spec.bridge)),
            ("VLAN", listed(spec.vlan)),
            ("subnets", listed(&spec.subnets)),
            ("gateways", listed(&spec.gateways)),
            ("default route", word(spec.default_route, "yes")),
            ("port security", word(spec.port_security, "yes")),
            ("layer 2", word(spec.layer2, "yes")),
            ("ranges", listed(&spec.ranges)),
            ("exclude", listed(&spec.exclude)),
        ]
    };
    let or_none = |text: String| if text.is_empty() { "none".into() } else { text };
    let both = rows(is).into_iter().zip(rows(wanted));
    both.filter(|(is, wanted)| is != wanted)
        .map(|((what, is), (_, wanted))| {
            format!("its {what}: {}, not {}", or_none(is), or_none(wanted))
        })
        .chain(is.lists().differences(&wanted.lists()))
        .collect()
}

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    match wanted {
        Wanted::Add(name, spec) => network::add(ctx, name, NetworkSpec::clone(spec)).map(drop),
        Wanted::Change(name, records) => {
            let (before, after) = &**records;
            let doing = format!("cannot change network `{name}`");
            network::change(ctx, name, before, after).map_err(|error| error.while_doing(&doing))
        }
        Wanted::Repair(repairs) => {
            repairs.run(ctx, Kind::Nat)?;
            repairs.run(ctx, Kind::Router)
        }
    }
}

pub(super) fn commands(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    match wanted {
        Wanted::Add(name, spec) => Ok(vec![command(name, spec)]),
        // No command but `apply` changes more of a network than its access lists and its exit.
        Wanted::Change(..) => Ok(Vec::new()),
        Wanted::Repair(repairs) => repairs.commands(ctx),
    }
}

fn command(name: &NetworkName, spec: &NetworkSpec) -> String {
    let mut words = vec![format!("netpipe network add {name}")];
    words.extend(spec.tenant.iter().map(|one| format!("--tenant {one}")));
    words.extend(spec.internal.then(|| "--internal".into()));
    words.extend(spec.layer2.then(|| "--layer2".into()));
    words.extend(spec.nat.then(|| "--nat".into()));
    words.extend(spec.bridge.iter().map(|one| format!("--bridge {one}")));
    words.extend(spec.vlan.iter().map(|one| format!("--vlan {one}")));
    words.extend(spec.subnets.iter().map(|one| format!("--subnet {one}")));
    words.extend(spec.gateways.iter().map(|one| format!("--gateway {one}")));
    words.extend(spec.default_route.then(|| "--default-route".into()));
    words.extend(spec.port_security.then(|| "--port-security".into()));
    words.extend(spec.ranges.iter().map(|one| format!("--range {one}")));
    words.extend(spec.exclude.iter().map(|one| format!("--exclude {one}")));
    words.extend(spec.lists().options());
    words.extend(spec.exit.iter().map(|one| format!("--exit {one}")));
    words.join(" ")
}
