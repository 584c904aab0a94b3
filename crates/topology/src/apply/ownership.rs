//! Keeps `netpipe apply` from removing a network, bridge or tunnel that somebody else still needs.
//!
//! The topology that defines an object first is its *creator*, and the record names it as the
//! owner. Any other adds a *claim* to the record's `sharing`, and so is a *user* too. If the
//! creator prunes the object, it stays for its other users. A command or a Compose service can be a
//! creator or a user in the same way.

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyReport, ChangeAction, ChangeResult, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::Result;
use netpipe_registry::sharing::SharedObjectOwnership;
use netpipe_spec::topology::NetworkItem;
use netpipe_spec::{Topology, TopologyName, join_with_commas};
use netpipe_tenants::ipam::guard_setters::save_requester_of_unchanged_guards;
use netpipe_tenants::object_claims::{self, ObjectUsageReader, ObjectUser, SharedObjectName};

/// Registers this topology as a user of the file's objects that another topology or a command
/// created, so that their creators no longer remove them. Objects whose change failed are skipped.
/// Without a topology name, the file registers as a plain command would. It then skips the objects
/// of other topologies. Also notes who has repeated a network's guards.
pub(super) fn claim_shared_objects_in_file(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) {
    for NetworkItem { name, request, .. } in &host_records.topology.networks {
        let object = SharedObjectName::Network(name.clone());
        if let Some(record) = host_records.find_network(name)
            && !has_change_to_object_failed(report, &object)
            && let Err(error) =
                save_requester_of_unchanged_guards(host_records.ctx, name, record, &request.spec)
        {
            let warning = format!("cannot record who has set the guards of {object}: {error}");
            host_records.ctx.warn(warning);
        }
    }

    // A partial request may only guard its network, so its caller decides about the claim.
    let networks = &host_records.topology.networks;
    if networks.iter().any(|item| item.request.is_partial) {
        return;
    }

    let defined = list_objects_in_file(host_records.topology);
    let mut objects = Vec::new();
    for RecordedObject { object, owner, .. } in list_recorded_objects(host_records) {
        if may_register_as_object_user(host_records, owner)
            && defined.contains(&object)
            && !has_change_to_object_failed(report, &object)
        {
            objects.push(object);
        }
    }

    if let Some(first) = objects.first()
        && let Err(error) =
            object_claims::record_topology_or_command_as_user(host_records.ctx, &objects)
    {
        report.add_result(build_report_entry_for_object(first, String::new()), Err(error));
    }
}

/// The objects that a topology has used, but that its file no longer defines.
#[derive(Debug, Default)]
pub(super) struct ObjectsDroppedFromFile {
    pub unused: Vec<SharedObjectName>,
    /// The objects that stay because they have other users, each with the report entry that says
    /// so.
    pub shared: Vec<(SharedObjectName, ResourceChange)>,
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
        dropped.unused.extend(undefined.map(|recorded| recorded.object));
        return Ok(dropped);
    }
    // A file without a topology name has no objects or claims of its own to give up.
    let Some(name) = host_records.ctx.origin.topology_name() else {
        return Ok(dropped);
    };

    let user = ObjectUser::Topology(name.clone());
    let mut usage_reader = ObjectUsageReader::new(host_records.ctx);
    for recorded in undefined {
        let is_owner = recorded.owner == Some(name);
        let is_user = is_owner || recorded.sharing.topologies.contains(name);
        if !is_user || is_shared_bridge_of_file_tunnel(host_records.topology, &recorded) {
            continue;
        }

        let object = recorded.object;
        let usage = usage_reader.read_usage(&object)?;
        if usage.is_removed_when_released_by(&user, is_owner) {
            dropped.unused.push(object);
            continue;
        }

        let description = match usage.users_besides(&user).as_slice() {
            [] => "stays for its creator".into(),
            others => format!("stays for {}", join_with_commas(others)),
        };
        let entry = build_report_entry_for_object(&object, description);
        dropped.shared.push((object, entry));
    }
    Ok(dropped)
}

/// Returns whether the object is a shared bridge that one of the file's tunnels is a port of. The
/// topology then stays a user of the bridge, although the file does not define the bridge.
fn is_shared_bridge_of_file_tunnel(topology: &Topology, recorded: &RecordedObject<'_>) -> bool {
    let SharedObjectName::Bridge(bridge) = &recorded.object else {
        return false;
    };
    !recorded.sharing.is_empty()
        && topology.tunnels.iter().any(|item| item.spec.bridge.as_ref() == Some(bridge))
}

fn list_objects_in_file(topology: &Topology) -> Vec<SharedObjectName> {
    let networks =
        topology.networks.iter().map(|item| SharedObjectName::Network(item.name.clone()));
    let bridges = topology.bridges.iter().map(|item| SharedObjectName::Bridge(item.name.clone()));
    let tunnels =
        topology.tunnels.iter().map(|item| SharedObjectName::Tunnel(item.spec.name.clone()));
    networks.chain(bridges).chain(tunnels).collect()
}

struct RecordedObject<'s> {
    object: SharedObjectName,
    owner: Option<&'s TopologyName>,
    sharing: &'s SharedObjectOwnership,
}

fn list_recorded_objects<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
) -> impl Iterator<Item = RecordedObject<'s>> {
    let tunnels = host_records.tunnels.iter().map(|record| RecordedObject {
        object: SharedObjectName::Tunnel(record.name.clone()),
        owner: record.topology.as_ref(),
        sharing: &record.sharing,
    });
    let bridges =
        host_records.bridges.iter().filter(|record| record.has_bridge_config_or_topology()).map(
            |record| RecordedObject {
                object: SharedObjectName::Bridge(record.name.clone()),
                owner: record.topology.as_ref(),
                sharing: &record.sharing,
            },
        );
    let networks = host_records.networks.iter().map(|(name, record)| RecordedObject {
        object: SharedObjectName::Network(name.clone()),
        owner: record.topology.as_ref(),
        sharing: &record.sharing,
    });
    tunnels.chain(bridges).chain(networks)
}

fn report_kind_and_name(object: &SharedObjectName) -> (ResourceKind, &str) {
    match object {
        SharedObjectName::Network(name) => (ResourceKind::Network, name.as_str()),
        SharedObjectName::Bridge(name) => (ResourceKind::Bridge, name.as_str()),
        SharedObjectName::Tunnel(name) => (ResourceKind::Tunnel, name.as_str()),
    }
}

fn build_report_entry_for_object(object: &SharedObjectName, description: String) -> ResourceChange {
    let (kind, name) = report_kind_and_name(object);
    ResourceChange::new(ChangeAction::Change, kind, &name, description)
}

fn has_change_to_object_failed(report: &ApplyReport, object: &SharedObjectName) -> bool {
    let (kind, name) = report_kind_and_name(object);
    report.changes.iter().any(|(change, result)| {
        !matches!(result, ChangeResult::Done) && change.kind == kind && change.name == name
    })
}

/// Returns whether the file may register as a user of an object that belongs to the topology
/// `owner`, or to none.
fn may_register_as_object_user(
    host_records: &HostRecordsSnapshot<'_>,
    owner: Option<&TopologyName>,
) -> bool {
    if host_records.is_owned_by_topology(owner) || host_records.ctx.origin.is_compose_provider() {
        return false;
    }

    // A file without a name may merely be an export of several topologies.
    owner.is_none() || host_records.ctx.origin.topology_name().is_some()
}
