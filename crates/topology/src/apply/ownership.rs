//! Tracks a topology's claims on networks, bridges and tunnels that it shares with other users.

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyReport, ChangeAction, ChangeResult, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::Result;
use netpipe_registry::sharing::SharedObjectOwnership;
use netpipe_spec::{Topology, TopologyName, join_with_commas};
use netpipe_tenants::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser,
};

/// Returns the networks, bridges and tunnels that a file defines.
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

/// Returns the recorded tunnels, bridges and networks, each with its owning topology and its other
/// users.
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
    description: String,
) -> ResourceChange {
    match object {
        NetworkBridgeOrTunnelName::Network(name) => ResourceChange::new(
            ChangeAction::Change,
            ResourceKind::Network,
            name,
            description,
        ),
        NetworkBridgeOrTunnelName::Bridge(name) => ResourceChange::new(
            ChangeAction::Change,
            ResourceKind::Bridge,
            name,
            description,
        ),
        NetworkBridgeOrTunnelName::Tunnel(name) => ResourceChange::new(
            ChangeAction::Change,
            ResourceKind::Tunnel,
            name,
            description,
        ),
    }
}

/// Claims the file's objects that another topology or command created, so that their creators no
/// longer remove them. Objects whose change failed are skipped. A file without a name claims
/// objects as a command would.
pub(super) fn claim_shared_objects_in_file(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) {
    let defined = list_objects_in_file(host_records.topology);
    let has_failed = |object: &NetworkBridgeOrTunnelName| {
        let ResourceChange { kind, name, .. } =
            build_report_entry_for_object(object, String::new());
        report.changes.iter().any(|(change, result)| {
            !matches!(result, ChangeResult::Done) && change.kind == kind && change.name == name
        })
    };

    // An exported file has no name, and applying it must not claim objects that belong to a
    // topology.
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

/// The objects that a topology has used, but that its file no longer defines.
#[derive(Debug, Default)]
pub(super) struct ObjectsDroppedFromFile {
    pub unused: Vec<NetworkBridgeOrTunnelName>,
    /// The objects that stay because they have other users, each with the report entry that says
    /// so.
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

    let mut usage_reader = ObjectUsageReader::new(host_records.ctx);
    for (object, owner, sharing) in undefined {
        let is_owner = owner == Some(name);
        let is_claimed_with_tunnel = !sharing.is_empty() && bridges_of_tunnels.contains(&object);
        if is_claimed_with_tunnel || !(is_owner || sharing.topologies.contains(name)) {
            continue;
        }

        let usage = usage_reader.read_usage(&object)?;
        if usage.is_removed_when_released_by(&user, is_owner) {
            dropped.unused.push(object);
        } else {
            let description = match usage.users_besides(&user).as_slice() {
                [] => "stays for its creator".into(),
                others => format!("stays for {}", join_with_commas(others)),
            };
            dropped.shared.push((
                object.clone(),
                build_report_entry_for_object(&object, description),
            ));
        }
    }
    Ok(dropped)
}
