//! A topology as one of several users of its networks, bridges and tunnels.

use super::survey::ApplySnapshot;
use super::{ApplyReport, ChangeAction, ChangeResult, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::Result;
use netpipe_registry::sharing::SharedOwnership;
use netpipe_spec::{Topology, TopologyName, join_with_commas};
use netpipe_tenants::users::{self, ObjectUsageQuery, ObjectUser, SharedObject};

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
    survey: &'s ApplySnapshot<'_>,
) -> impl Iterator<Item = (SharedObject, Option<&'s TopologyName>, &'s SharedOwnership)> {
    let tunnels = survey.tunnels.iter().map(|record| {
        (
            SharedObject::Tunnel(record.name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    let bridges = survey
        .bridges
        .iter()
        .filter(|record| record.records_bridge_itself());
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

fn describe_object_change(object: &SharedObject, what: String) -> ResourceChange {
    match object {
        SharedObject::Network(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Network, name, what)
        }
        SharedObject::Bridge(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Bridge, name, what)
        }
        SharedObject::Tunnel(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Tunnel, name, what)
        }
    }
}

/// Keeps their creators from removing the file's objects, except those whose change has failed. A file without a
/// name counts as a command.
pub(super) fn register_as_user(survey: &ApplySnapshot<'_>, report: &mut ApplyReport) {
    let defined = defined_objects(survey.topology);
    let has_failed = |object: &SharedObject| {
        let ResourceChange { sort, name, .. } = describe_object_change(object, String::new());
        let mut changes = report.changes.iter();
        changes.any(|(change, fate)| {
            !matches!(fate, ChangeResult::Done) && change.sort == sort && change.name == name
        })
    };
    // An export has no name, and applying it must leave each topology its objects.
    let claims_from_topologies =
        survey.ctx.origin.topology_name().is_some() || survey.options.prune == PruneMode::Settings;
    let objects: Vec<_> = recorded_objects(survey)
        .filter(|(object, owner, _)| {
            !survey.is_owned_by_topology(*owner) && defined.contains(object) && !has_failed(object)
        })
        .filter(|(_, owner, _)| owner.is_none() || claims_from_topologies)
        .map(|(object, ..)| object)
        .collect();

    if let Some(first) = objects.first()
        && let Err(error) = users::claim_objects(survey.ctx, &objects)
    {
        report.add_result(describe_object_change(first, String::new()), Err(error));
    }
}

/// The objects that a topology has used, and that its file no longer needs.
#[derive(Debug, Default)]
pub(super) struct DroppedObjects {
    pub unused: Vec<SharedObject>,
    /// Those that stay for other users, each with the line that says so.
    pub shared: Vec<(SharedObject, ResourceChange)>,
}

pub(super) fn find_dropped(survey: &ApplySnapshot<'_>) -> Result<DroppedObjects> {
    let defined = defined_objects(survey.topology);
    let undefined = recorded_objects(survey).filter(|(object, ..)| !defined.contains(object));
    let mut dropped = DroppedObjects::default();
    if survey.options.prune == PruneMode::All {
        dropped.unused.extend(undefined.map(|(object, ..)| object));
        return Ok(dropped);
    }
    let Some(name) = survey.ctx.origin.topology_name() else {
        return Ok(dropped);
    };

    let user = ObjectUser::Topology(name.clone());
    let tunnels = survey.topology.tunnels.iter();
    let bridges_of_tunnels = Vec::from_iter(
        tunnels.filter_map(|item| item.spec.bridge.clone().map(SharedObject::Bridge)),
    );
    let mut query = ObjectUsageQuery::new(survey.ctx);
    for (object, owner, sharing) in undefined {
        let is_owner = owner == Some(name);
        let is_claimed_with_tunnel = !sharing.is_empty() && bridges_of_tunnels.contains(&object);
        if is_claimed_with_tunnel || !(is_owner || sharing.topologies.contains(name)) {
            continue;
        }

        let usage = query.read_usage(&object)?;
        if usage.is_removed_when_released_by(&user, is_owner) {
            dropped.unused.push(object);
        } else {
            let what = match usage.users_besides(&user).as_slice() {
                [] => "stays for its creator".into(),
                others => format!("stays for {}", join_with_commas(others)),
            };
            dropped
                .shared
                .push((object.clone(), describe_object_change(&object, what)));
        }
    }
    Ok(dropped)
}
