//! Tracks a topology's claims on networks, bridges and tunnels that it shares with other users. A
//! claim records that the topology needs an object that something else created, so that the object
//! is not removed.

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

/// A recorded tunnel, bridge or network, with its owning topology and its other users.
struct RecordedObject<'s> {
    object: NetworkBridgeOrTunnelName,
    owner: Option<&'s TopologyName>,
    sharing: &'s SharedObjectOwnership,
}

fn list_recorded_objects<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
) -> impl Iterator<Item = RecordedObject<'s>> {
    let tunnels = host_records.tunnels.iter().map(|record| RecordedObject {
        object: NetworkBridgeOrTunnelName::Tunnel(record.name.clone()),
        owner: record.topology.as_ref(),
        sharing: &record.sharing,
    });
    let bridges = host_records
        .bridges
        .iter()
        .filter(|record| record.records_bridge_itself())
        .map(|record| RecordedObject {
            object: NetworkBridgeOrTunnelName::Bridge(record.name.clone()),
            owner: record.topology.as_ref(),
            sharing: &record.sharing,
        });
    let networks = host_records
        .networks
        .iter()
        .map(|(name, record)| RecordedObject {
            object: NetworkBridgeOrTunnelName::Network(name.clone()),
            owner: record.topology.as_ref(),
            sharing: &record.sharing,
        });
    tunnels.chain(bridges).chain(networks)
}

fn build_report_entry_for_object(
    object: &NetworkBridgeOrTunnelName,
    description: String,
) -> ResourceChange {
    let (kind, name) = match object {
        NetworkBridgeOrTunnelName::Network(name) => (ResourceKind::Network, name.as_str()),
        NetworkBridgeOrTunnelName::Bridge(name) => (ResourceKind::Bridge, name.as_str()),
        NetworkBridgeOrTunnelName::Tunnel(name) => (ResourceKind::Tunnel, name.as_str()),
    };
    ResourceChange::new(ChangeAction::Change, kind, &name, description)
}

/// Registers this topology as a user of the file's objects that another topology or a command
/// created, so that their creators no longer remove them. Objects whose change failed are skipped.
/// A file without a topology name claims objects as a command would, and only objects that belong
/// to no topology.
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

    // Claim objects of other topologies only if the file has a name, or with `--exact`. A file
    // without a name may be an export of several topologies, and must not claim their objects.
    let claims_from_topologies = host_records.ctx.origin.topology_name().is_some()
        || host_records.options.prune == PruneMode::Settings;
    let mut objects = Vec::new();
    for RecordedObject { object, owner, .. } in list_recorded_objects(host_records) {
        let is_foreign = !host_records.is_owned_by_topology(owner);
        let may_claim = owner.is_none() || claims_from_topologies;
        if is_foreign && may_claim && defined.contains(&object) && !has_failed(&object) {
            objects.push(object);
        }
    }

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
    /// The objects to remove.
    pub unused: Vec<NetworkBridgeOrTunnelName>,
    /// The objects that stay because they have other users, each with the report entry that says
    /// so.
    pub shared: Vec<(NetworkBridgeOrTunnelName, ResourceChange)>,
}

/// Finds the objects that pruning removes or releases. With `--prune=all`, every recorded object
/// that the file does not define counts as unused.
pub(super) fn find_objects_dropped_from_file(
    host_records: &HostRecordsSnapshot<'_>,
) -> Result<ObjectsDroppedFromFile> {
    let defined = list_objects_in_file(host_records.topology);
    let undefined =
        list_recorded_objects(host_records).filter(|recorded| !defined.contains(&recorded.object));
    let mut dropped = ObjectsDroppedFromFile::default();

    if host_records.options.prune == PruneMode::All {
        dropped
            .unused
            .extend(undefined.map(|recorded| recorded.object));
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
    for recorded in undefined {
        let RecordedObject {
            object,
            owner,
            sharing,
        } = recorded;
        let is_owner = owner == Some(name);
        let is_user = is_owner || sharing.topologies.contains(name);
        let is_claimed_with_tunnel = !sharing.is_empty() && bridges_of_tunnels.contains(&object);
        if !is_user || is_claimed_with_tunnel {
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
