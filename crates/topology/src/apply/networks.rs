//! Compares and applies a file's networks, with the routers and the NAT of the served ones.

use std::collections::BTreeSet;

use super::assess::{by_target, pair};
use super::links::resolved;
use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Assessed, Change, Prune, Sort};
use netpipe_attach::network_change::{change_network, describe_member_updates, update_members};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::record::{NetworkRecord, Owner};
use netpipe_spec::topology::NetworkItem;
use netpipe_spec::{NetworkName, NetworkSpec, listed};
use netpipe_tenants::ipam::change::{affects_members, find_original_settings};
use netpipe_tenants::ipam::network;
use netpipe_tenants::{Part, lookup};

/// The work for one network.
#[derive(Debug)]
pub(super) enum Wanted {
    Add(NetworkName, Box<NetworkSpec>),
    Change(NetworkName, Box<NetworkEdit>),
    /// The record is as wanted, but its gateway or its members are not.
    Repair(NetworkName, Repairs),
}

#[derive(Debug)]
pub(super) struct NetworkEdit {
    before: NetworkRecord,
    after: NetworkRecord,
    moving: Vec<Owner>,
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
        let spec = &with_kept_settings(survey, survey.network(name), &item.request.spec);
        let mut change = Change::new(Action::Change, Sort::Network, name, listed(&spec.subnets));
        let wanted = match survey.network(name) {
            None => {
                change.action = Action::Add;
                Ok(Wanted::Add(name.clone(), Box::new(spec.clone())))
            }
            Some(known) if is_same(survey.ctx, &known.spec, spec) => {
                let found = compare_gateways(survey, spec, &mut compared).and_then(|repairs| {
                    change.reasons = describe_member_updates(survey.ctx, name, known)?;
                    change.reasons.extend_from_slice(&repairs.reasons);
                    Ok(repairs)
                });
                if change.reasons.is_empty() && found.as_ref().is_ok_and(Repairs::is_empty) {
                    same += 1;
                    continue;
                }
                found.map(|repairs| Wanted::Repair(name.clone(), repairs))
            }
            Some(known) => {
                change.reasons = known.spec.describe_differences(spec);
                plan_edit(survey, name, known, spec, &mut change.reasons)
            }
        };
        tasks.push((change, wanted));
    }
    (tasks, same)
}

/// Plans the change of a registered network, and adds its effects on this host's members to `reasons`.
fn plan_edit(
    survey: &Survey<'_>,
    name: &NetworkName,
    known: &NetworkRecord,
    spec: &NetworkSpec,
    reasons: &mut Vec<String>,
) -> Result<Wanted> {
    may_change(survey, name, known, spec)?;

    let mut after = known.clone();
    after.spec.clone_from(spec);
    if !known.spec.is_like(spec) && survey.options.prune != Prune::Settings {
        after.topology = survey.ctx.origin.topology().cloned();
    }

    after.original = find_original_settings(survey.ctx, name, known, spec)?;
    reasons.extend(describe_member_updates(survey.ctx, name, &after)?);

    let edit = NetworkEdit {
        before: known.clone(),
        after,
        moving: list_moving_members(survey, &known.spec, spec),
    };
    Ok(Wanted::Change(name.clone(), Box::new(edit)))
}

/// The attachments that need not follow a network, because the file itself gives them another link or default route.
pub(super) fn list_moving_members(
    survey: &Survey<'_>,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Vec<Owner> {
    let mut moving = Vec::new();
    if old.is_served() || new.is_served() || !affects_members(old, new) {
        return moving;
    }

    let keeps_segment = old.bridge == new.bridge && old.vlan == new.vlan;
    for (target, items) in by_target(survey.topology) {
        let place = survey.ctx.place(&target, None).ok();
        let Some(records) = place.and_then(|it| survey.attachments.get(&it.target)) else {
            continue;
        };
        let requests = Vec::from_iter(items.iter().map(|item| resolved(survey, item)));
        for (request, index) in requests.iter().zip(pair(survey, &requests, records)) {
            let (Ok(request), Some(record)) = (request, index.and_then(|it| records.get(it)))
            else {
                continue;
            };
            let is_own = survey.is_own(record.topology.as_ref());
            let may_replace = is_own || survey.options.replace || request.replace;
            let changes_link =
                request.link.name != record.link || request.vlan != record.access_vlan();
            let drops_route =
                record.default_route && !request.default_route && survey.prunes(is_own);
            if may_replace && (changes_link || keeps_segment && drops_route) {
                moving.push(record.owner.clone());
            }
        }
    }
    moving
}

/// The network as the file wants it. Access lists that the file lacks stay until they are pruned, and so do the
/// addresses that Docker's networks have excluded, for as long as those exist.
pub(super) fn with_kept_settings(
    survey: &Survey<'_>,
    known: Option<&NetworkRecord>,
    spec: &NetworkSpec,
) -> NetworkSpec {
    let mut spec = spec.clone();
    let Some(known) = known else {
        return spec;
    };

    for ip in known.kept_off.iter().map(|it| it.ip) {
        let is_excluded =
            spec.gateways.contains(&ip) || spec.exclude.iter().any(|it| it.contains(ip));
        let subnet = spec.subnets.iter().find(|it| it.contains(ip));
        let Some(subnet) = subnet.filter(|_| !is_excluded) else {
            continue;
        };
        if known.spec.gateways.contains(&ip) && spec.gateway_for(*subnet).is_none() {
            spec.gateways.push(ip);
        } else {
            spec.exclude.push(ip.into());
        }
    }

    if survey.prunes(survey.is_own(known.topology.as_ref())) {
        return spec;
    }
    spec.with_lists(spec.lists().or(known.spec.lists()))
}

/// Networks share NAT and routers, so each is compared for the first that has it.
fn compare_gateways(
    survey: &Survey<'_>,
    spec: &NetworkSpec,
    compared: &mut BTreeSet<Id>,
) -> Result<Repairs> {
    let ctx = survey.ctx;
    let mut ids = Vec::new();
    if compared.is_empty() && survey.options.prune != Prune::No {
        ids = list_unused_gateways(survey)?;
    }
    if spec.is_served() {
        ids.extend(Id::of_gateway(spec.tenant.clone()));
    }

    let mut repairs = Repairs::default();
    for id in ids {
        if compared.insert(id.clone())
            && let Some(object) = id.find(ctx)?
        {
            repairs.compare(ctx, id.kind, &*object)?;
        }
    }
    Ok(repairs)
}

/// The routers and the NAT that a killed change has left, after it took their last network away.
fn list_unused_gateways(survey: &Survey<'_>) -> Result<Vec<Id>> {
    let ctx = survey.ctx;
    let specs = || survey.networks.iter().map(|(_, record)| &record.spec);
    let mut ids = Vec::new();
    for tenant in lookup::routers(ctx)? {
        if specs().any(|spec| spec.tenant.as_ref() == Some(&tenant)) {
            continue;
        }
        // A router that still has containers cannot be removed.
        let removal = netpipe_tenants::plan(ctx, &Part::Router(tenant.clone()))?;
        if !removal.commands().is_empty() {
            ids.extend(Id::of_gateway(Some(tenant)));
        }
    }

    if netpipe_host::lent::exists(ctx) && !specs().any(NetworkSpec::is_served) {
        ids.extend(Id::of_gateway(None));
    }
    Ok(ids)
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
        known.spec.describe_differences(wanted).join("; ")
    ))
    .hint("pass --replace to change it"))
}

/// An earlier release may have recorded the bridge under an alternative name.
pub(super) fn is_same(ctx: &Context, known: &NetworkSpec, wanted: &NetworkSpec) -> bool {
    let named = || network::with_link_name(ctx, known.clone());
    known == wanted || named().is_ok_and(|known| known == *wanted)
}

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    match wanted {
        Wanted::Add(name, spec) => network::add(ctx, name, NetworkSpec::clone(spec)).map(drop),
        Wanted::Change(name, edit) => {
            change_network(ctx, name, &edit.before, &edit.after, &edit.moving)
                .map_err(|error| error.while_doing(&format!("cannot change network `{name}`")))
        }
        Wanted::Repair(name, repairs) => {
            repairs.run(ctx, Kind::Nat)?;
            repairs.run(ctx, Kind::Router)?;
            update_members(ctx, name)
        }
    }
}

pub(super) fn commands(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    match wanted {
        Wanted::Add(name, spec) => Ok(vec![spec.format_command(name)]),
        Wanted::Change(name, edit) => Ok(vec![edit.after.spec.format_command(name) + " --exact"]),
        Wanted::Repair(_, repairs) => repairs.commands(ctx),
    }
}
