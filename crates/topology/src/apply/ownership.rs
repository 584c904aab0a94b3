//! A topology as one of several users of its networks, bridges and tunnels.

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyReport, ChangeAction, ChangeResult, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::Result;
use netpipe_registry::sharing::SharedObjectOwnership;
use netpipe_spec::{Topology, TopologyName, join_with_commas};
use netpipe_tenants::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser,
};

/// The objects that a file defines.
fn list_objects_in_file(topology: &Topology) -> Vec<NetworkBridgeOrTunnelName> {
    let networks = topology
        .networks
        .iter()
        .map(|item| NetworkBridgeOrTunnelName::Network(item.name.clone()));
    let bridges = topology
        .bridges
        .iter()
        .map(|item| NetworkBridgeOrTunnelName::Bridge(item.name.clone()));
    let tunnels = topology
        .tunnels
        .iter()
        .map(|item| NetworkBridgeOrTunnelName::Tunnel(item.spec.name.clone()));
    networks.chain(bridges).chain(tunnels).collect()
}

/// The objects that the survey has found, each with its owner and its other users.
fn list_objects_with_owners<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
) -> impl Iterator<
    Item = (
        NetworkBridgeOrTunnelName,
        Option<&'s TopologyName>,
        &'s SharedObjectOwnership,
    ),
> {
    let tunnels = host_records.tunnels.iter().map(|record| {
        (
            NetworkBridgeOrTunnelName::Tunnel(record.name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    let bridges = host_records
        .bridges
        .iter()
        .filter(|record| record.records_bridge_itself());
    let bridges = bridges.map(|record| {
        (
            NetworkBridgeOrTunnelName::Bridge(record.name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    let networks = host_records.networks.iter().map(|(name, record)| {
        (
            NetworkBridgeOrTunnelName::Network(name.clone()),
            record.topology.as_ref(),
            &record.sharing,
        )
    });
    tunnels.chain(bridges).chain(networks)
}

fn build_report_entry_for_object(
    object: &NetworkBridgeOrTunnelName,
    what: String,
) -> ResourceChange {
    match object {
        NetworkBridgeOrTunnelName::Network(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Network, name, what)
        }
        NetworkBridgeOrTunnelName::Bridge(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Bridge, name, what)
        }
        NetworkBridgeOrTunnelName::Tunnel(name) => {
            ResourceChange::new(ChangeAction::Change, ResourceKind::Tunnel, name, what)
        }
    }
}

/// Keeps their creators from removing the file's objects, except those whose change has failed. A file without a
/// name counts as a command.
pub(super) fn claim_shared_objects_in_file(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) {
    let defined = list_objects_in_file(host_records.topology);
    let has_failed = |object: &NetworkBridgeOrTunnelName| {
        let ResourceChange { sort, name, .. } =
            build_report_entry_for_object(object, String::new());
        let mut changes = report.changes.iter();
        changes.any(|(change, fate)| {
            !matches!(fate, ChangeResult::Done) && change.sort == sort && change.name == name
        })
    };
    // An export has no name, and applying it must leave each topology its objects.
    let claims_from_topologies = host_records.ctx.origin.topology_name().is_some()
        || host_records.options.prune == PruneMode::Settings;
    let objects: Vec<_> = list_objects_with_owners(host_records)
        .filter(|(object, owner, _)| {
            !host_records.is_owned_by_topology(*owner)
                && defined.contains(object)
                && !has_failed(object)
        })
        .filter(|(_, owner, _)| owner.is_none() || claims_from_topologies)
        .map(|(object, ..)| object)
        .collect();

    if let Some(first) = objects.first()
        && let Err(error) = object_claims::claim_for_topology_or_command(host_records.ctx, &objects)
    {
        report.add_result(
            build_report_entry_for_object(first, String::new()),
            Err(error),
        );
    }
}

/// The objects that a topology has used, and that its file no longer needs.
#[derive(Debug, Default)]
pub(super) struct ObjectsDroppedFromFile {
    pub unused: Vec<NetworkBridgeOrTunnelName>,
    /// Those that stay for other users, each with the line that says so.
    pub shared: Vec<(NetworkBridgeOrTunnelName, ResourceChange)>,
}

pub(super) fn find_objects_dropped_from_file(
    host_records: &HostRecordsSnapshot<'_>,
) -> Result<ObjectsDroppedFromFile> {
    let defined = list_objects_in_file(host_records.topology);
    let undefined =
        list_objects_with_owners(host_records).filter(|(object, ..)| !defined.contains(object));
    let mut dropped = ObjectsDroppedFromFile::default();
    if host_records.options.prune == PruneMode::All {
        dropped.unused.extend(undefined.map(|(object, ..)| object));
        return Ok(dropped);
    }
    let Some(name) = host_records.ctx.origin.topology_name() else {
        return Ok(dropped);
    };

    let user = ObjectUser::Topology(name.clone());
    let tunnels = host_records.topology.tunnels.iter();
    let bridges_of_tunnels = Vec::from_iter(tunnels.filter_map(|item| {
        item.spec
            .bridge
            .clone()
            .map(NetworkBridgeOrTunnelName::Bridge)
    }));
    let mut query = ObjectUsageReader::new(host_records.ctx);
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
                .push((object.clone(), build_report_entry_for_object(&object, what)));
        }
    }
    Ok(dropped)
}
