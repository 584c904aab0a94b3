//! A topology as one of several users of its networks, bridges and tunnels.

use super::survey::Survey;
use super::{Action, Change, Fate, Prune, Report, Sort};
use netpipe_base::Result;
use netpipe_registry::sharing::Sharing;
use netpipe_spec::{Topology, TopologyName, listed};
use netpipe_tenants::users::{self, ObjectUser, SharedObject, UserQuery};

/// The objects that a file defines.
fn defined_objects(topology: &Topology) -> Vec<SharedObject> {
    let networks = topology
        .networks
        .iter()
        .map(|item| SharedObject::Network(item.name.clone()));
    let bridges = topology
        .bridges
        .iter()
        .map(|item| SharedObject::Bridge(item.name.clone()));
    let tunnels = topology
        .tunnels
        .iter()
        .map(|item| SharedObject::Tunnel(item.spec.name.clone()));
    networks.chain(bridges).chain(tunnels).collect()
}

/// The objects that the survey has found, each with its owner and its other users.
fn recorded_objects<'s>(
    survey: &'s Survey<'_>,
) -> impl Iterator<Item = (SharedObject, Option<&'s TopologyName>, &'s Sharing)> {
    let tunnels = survey.tunnels.iter().map(|record| {
        (
            SharedObject::Tunnel(record.name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    let bridges = survey.bridges.iter().filter(|record| record.owns_bridge());
    let bridges = bridges.map(|record| {
        (
            SharedObject::Bridge(record.name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    let networks = survey.networks.iter().map(|(name, record)| {
        (
            SharedObject::Network(name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    tunnels.chain(bridges).chain(networks)
}

fn change_of(object: &SharedObject, what: String) -> Change {
    match object {
        SharedObject::Network(name) => Change::new(Action::Change, Sort::Network, name, what),
        SharedObject::Bridge(name) => Change::new(Action::Change, Sort::Bridge, name, what),
        SharedObject::Tunnel(name) => Change::new(Action::Change, Sort::Tunnel, name, what),
    }
}

/// Keeps their creators from removing the file's objects, except those whose change has failed. A file without a
/// name counts as a command.
pub(super) fn claim_existing(survey: &Survey<'_>, report: &mut Report) {
    let defined = defined_objects(survey.topology);
    let has_failed = |object: &SharedObject| {
        let Change { sort, name, .. } = change_of(object, String::new());
        let mut changes = report.changes.iter();
        changes.any(|(change, fate)| {
            !matches!(fate, Fate::Done) && change.sort == sort && change.name == name
        })
    };
    // An export has no name, and applying it must leave each topology its objects.
    let claims_from_topologies =
        survey.ctx.origin.topology().is_some() || survey.options.prune == Prune::Settings;
    let objects: Vec<_> = recorded_objects(survey)
        .filter(|(object, owner, _)| {
            !survey.is_own(*owner) && defined.contains(object) && !has_failed(object)
        })
        .filter(|(_, owner, _)| owner.is_none() || claims_from_topologies)
        .map(|(object, ..)| object)
        .collect();

    if let Some(first) = objects.first()
        && let Err(error) = users::claim_objects(survey.ctx, &objects)
    {
        report.note(change_of(first, String::new()), Err(error));
    }
}

/// The objects that a topology has used, and that its file no longer needs.
#[derive(Debug, Default)]
pub(super) struct DroppedObjects {
    pub unused: Vec<SharedObject>,
    /// Those that stay for other users, each with the line that says so.
    pub shared: Vec<(SharedObject, Change)>,
}

pub(super) fn find_dropped(survey: &Survey<'_>) -> Result<DroppedObjects> {
    let defined = defined_objects(survey.topology);
    let undefined = recorded_objects(survey).filter(|(object, ..)| !defined.contains(object));
    let mut dropped = DroppedObjects::default();
    if survey.options.prune == Prune::All {
        dropped.unused.extend(undefined.map(|(object, ..)| object));
        return Ok(dropped);
    }
    let Some(name) = survey.ctx.origin.topology() else {
        return Ok(dropped);
    };

    let user = ObjectUser::Topology(name.clone());
    let tunnels = survey.topology.tunnels.iter();
    let bridges_of_tunnels = Vec::from_iter(
        tunnels.filter_map(|item| item.spec.bridge.clone().map(SharedObject::Bridge)),
    );
    let mut query = UserQuery::new(survey.ctx);
    for (object, owner, sharing) in undefined {
        let is_owner = owner == Some(name);
        let is_claimed_with_tunnel = !sharing.is_empty() && bridges_of_tunnels.contains(&object);
        if is_claimed_with_tunnel || !(is_owner || sharing.topologies.contains(name)) {
            continue;
        }

        let usage = query.usage_of(&object)?;
        if usage.ends_with(&user, is_owner) {
            dropped.unused.push(object);
        } else {
            let what = match usage.users_besides(&user).as_slice() {
                [] => "stays for its creator".into(),
                others => format!("stays for {}", listed(others)),
            };
            dropped
                .shared
                .push((object.clone(), change_of(&object, what)));
        }
    }
    Ok(dropped)
}
