//! `netpipe apply --prune`: removes what is no longer in the file.
//!
//! An object that others still need stays, and the topology merely gives up its *claim* to it.
//! `--prune=all` removes objects regardless of their owners and users. There are two phases:
//!
//! - *Early*, `prune_attachments_tunnels_before_apply`: what could be in the way of new objects. That is attachments,
//!   tunnels, and then the managed networks that are left unused.
//! - *Late*, `prune_remaining_objects_after_apply`: the rest, such as a bridge whose containers the apply first
//!   moves elsewhere. The order is managed networks, ports' VLANs, bridges, and other networks.

use std::collections::BTreeMap;

use super::attachment_matching::has_guard_of_others;
use super::attachment_plan::{group_by_target, match_requests_to_records};
use super::link_lookup::file_item_to_attach_request;
use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyReport, ChangeAction, DryRunChange, PruneMode, ResourceChange, ResourceKind, ownership,
};
use netpipe_attach::attach::compare::requests_same_attach_point_and_kind;
use netpipe_attach::detach::{self, InterfaceSelector, dry_run};
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result, command};
use netpipe_context::{BulkChange, Context, links};
use netpipe_host::bridge::{host_paths, ovs_bridge, port};
use netpipe_host::ovs_port_owner;
use netpipe_host::tunnel as tunnels;
use netpipe_host::{setup, tunnel_firewall, vlan};
use netpipe_registry::record::{AttachmentId, AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK};
use netpipe_spec::{AttachRequest, IfName, NetworkName, Target, TopologyName, VlanEdits};
use netpipe_tenants::object_claims::{
    self, ObjectUsage, ObjectUsageReader, ObjectUser, RecordedObjectUsers, SharedObjectName,
};
use netpipe_tenants::{bulk_deletion, compose_provider};

/// A batch holds a lock for each object, of a usual limit of 1024 descriptors.
const MAX_OBJECTS_PER_BATCH: usize = 128;

/// One detach command: the selected interfaces of a target, and their records.
#[derive(Debug)]
struct PlannedDetach {
    target: Target,
    selector: InterfaceSelector,
    records: Vec<AttachmentRecord>,
}

#[derive(Debug, Default)]
pub(super) struct PruneSet {
    attachments: Vec<PlannedDetach>,
    tunnels: Vec<IfName>,
    /// The bridge and port of each recorded VLAN setting to remove.
    vlans: Vec<(IfName, IfName)>,
    bridges: Vec<IfName>,
    /// All networks to remove, including those in `early_networks` and `late_networks`.
    pub networks: Vec<NetworkName>,
    /// The managed networks and VLANs among `networks` that will have no attachments. They are removed
    /// before new objects are created, because they occupy subnets, VLANs or links in their bridge.
    early_networks: Vec<NetworkName>,
    /// The other managed networks and VLANs among `networks`, which are removed after the apply.
    late_networks: Vec<NetworkName>,
    /// The objects that stay because they have other users.
    shared: Vec<(SharedObjectName, ResourceChange)>,
    /// The topology that is taken off the recorded users of the pruned objects. `None` with
    /// `--prune=all`, which removes the objects even if they have other users.
    user: Option<TopologyName>,
}

/// Decides which objects the apply removes. The set is empty unless the prune mode removes objects.
pub(super) fn select_objects_to_prune(host_records: &HostRecordsSnapshot<'_>) -> Result<PruneSet> {
    if !host_records.options.prune.removes_objects() {
        return Ok(PruneSet::default());
    }

    let prunes_all = host_records.options.prune == PruneMode::All;
    let is_prunable = |topology_name: Option<&TopologyName>| {
        prunes_all || host_records.is_owned_by_topology(topology_name)
    };
    // Of the networks, bridges and tunnels that the file no longer has, the `unused` ones are
    // removed, and the `shared` ones stay for their other users.
    let dropped = ownership::find_objects_dropped_from_file(host_records)?;
    let claiming_topology =
        if prunes_all { None } else { host_records.ctx.origin.topology_name().cloned() };
    let mut to_prune = PruneSet {
        shared: dropped.shared,
        user: claiming_topology,
        attachments: select_attachments_to_prune(host_records, &is_prunable)?,
        vlans: select_port_vlans_to_prune(host_records, &is_prunable),
        ..PruneSet::default()
    };

    for object in dropped.unused {
        match object {
            SharedObjectName::Tunnel(name) => to_prune.tunnels.push(name),
            SharedObjectName::Bridge(name) => to_prune.bridges.push(name),
            SharedObjectName::Network(name) => to_prune.networks.push(name),
        }
    }
    if prunes_all {
        to_prune.add_unrecorded_bridges_to_prune_set(host_records)?;
    }

    // A name is pruned once, even if both a tunnel and a bridge record have it.
    to_prune.bridges.retain(|name| !to_prune.tunnels.contains(name));

    // Spare every link that the file has, whether as a bridge or as a tunnel, and list each other
    // link once.
    for names in [&mut to_prune.tunnels, &mut to_prune.bridges] {
        names.retain(|name| !is_bridge_or_tunnel_in_file(host_records, name));
        names.sort();
        names.dedup();
    }

    to_prune.split_into_early_and_late_removals(host_records);
    Ok(to_prune)
}

impl PruneSet {
    /// Adds the Linux bridges that `bridge add` or a topology created, and all of netpipe's Open
    /// vSwitch bridges, even if they have no record.
    fn add_unrecorded_bridges_to_prune_set(
        &mut self,
        host_records: &HostRecordsSnapshot<'_>,
    ) -> Result<()> {
        let links = links::list(&mut host_records.ctx.open_host_netlink()?)?;
        let linux_bridges = links
            .iter()
            .filter(|link| link.is_bridge())
            .filter(|link| link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK))
            .filter_map(|link| link.name.parse().ok());
        self.bridges.extend(linux_bridges);

        if host_records.ctx.has_ovs() {
            let ovs_bridges = ovs_bridge::list(host_records.ctx)?
                .into_iter()
                .filter(|state| ovs_port_owner::is_netpipe_bridge(&state.bridge))
                .filter_map(|state| state.bridge.name.parse().ok());
            self.bridges.extend(ovs_bridges);
        }
        Ok(())
    }

    /// Divides the pruned networks that occupy a subnet or VLAN into those removed before and after the
    /// apply.
    fn split_into_early_and_late_removals(&mut self, host_records: &HostRecordsSnapshot<'_>) {
        for name in &self.networks {
            let record = host_records.find_network(name);
            if !record.is_some_and(|record| record.spec.is_managed() || record.spec.vlan.is_some())
            {
                continue;
            }

            if will_network_be_unused(host_records, self, name) {
                self.early_networks.push(name.clone());
            } else {
                self.late_networks.push(name.clone());
            }
        }
    }
}

fn is_bridge_or_tunnel_in_file(host_records: &HostRecordsSnapshot<'_>, name: &IfName) -> bool {
    let bridges = &host_records.topology.bridges;
    let tunnels = &host_records.topology.tunnels;
    bridges.iter().any(|bridge| bridge.name == *name)
        || tunnels.iter().any(|tunnel| tunnel.spec.name == *name)
}

/// Returns the bridge and port of each prunable VLAN setting that the file no longer has.
fn select_port_vlans_to_prune(
    host_records: &HostRecordsSnapshot<'_>,
    is_prunable: &dyn Fn(Option<&TopologyName>) -> bool,
) -> Vec<(IfName, IfName)> {
    let mut to_prune = Vec::new();
    for bridge in &host_records.bridges {
        for port_vlans in &bridge.port_vlans {
            let mut items = host_records.topology.vlans.iter();
            let is_in_file =
                items.any(|item| item.bridge == bridge.name && item.port == port_vlans.port);
            if !is_in_file && is_prunable(port_vlans.topology.as_ref()) {
                to_prune.push((bridge.name.clone(), port_vlans.port.clone()));
            }
        }
    }
    to_prune
}

/// Returns whether a network will have no attachments: all of its current attachments are pruned,
/// and the file adds none.
fn will_network_be_unused(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    name: &NetworkName,
) -> bool {
    let mut records = host_records.attachments.values().flatten();
    let mut items = host_records.topology.attachments.iter();
    !records
        .any(|record| record.network.as_ref() == Some(name) && !to_prune.will_detach(&record.owner))
        && !items.any(|item| item.request.network.as_ref() == Some(name))
}

#[derive(Default)]
struct TargetRequests {
    /// The indexes of the records that the file still requests.
    kept: Vec<usize>,
    /// The requests that need a new interface.
    new: Vec<AttachRequest>,
}

fn match_requests_by_target(
    host_records: &HostRecordsSnapshot<'_>,
) -> BTreeMap<Target, TargetRequests> {
    let mut by_target: BTreeMap<Target, TargetRequests> = BTreeMap::new();
    for (target, items) in group_by_target(host_records.topology) {
        // `None` means not to wait for the container. Records are filed under the resolved target,
        // so use the file's spelling only if the target cannot be found.
        let resolved_target = host_records.ctx.resolve_target(&target, None);
        let canonical_target = resolved_target
            .map_or_else(|_| target.clone(), |resolved_target| resolved_target.target);
        let requests: Vec<_> =
            items.iter().map(|item| file_item_to_attach_request(host_records, item)).collect();

        let records = host_records.attachments.get(&canonical_target).map(Vec::as_slice);
        let records = records.unwrap_or_default();
        // The file may refer to one container by both its name and its ID.
        let matched = by_target.entry(canonical_target).or_default();
        if requests.iter().any(Result::is_err) {
            // Keep all of the target's attachments: an invalid request must not cause a removal.
            matched.kept.extend(0..records.len());
            continue;
        }
        let record_indexes = match_requests_to_records(host_records, &requests, records);
        for (request, index) in requests.into_iter().flatten().zip(record_indexes) {
            match index {
                Some(index) => matched.kept.push(index),
                None => matched.new.push(request),
            }
        }
    }
    by_target
}

/// Refuses to prune an interface that returns under another name, and so without the guards of others.
fn reject_rename_of_guarded(
    host_records: &HostRecordsSnapshot<'_>,
    new_requests: &[AttachRequest],
    record: &AttachmentRecord,
) -> Result<()> {
    let AttachmentId { target, ifname, .. } = &record.owner;
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    for request in new_requests {
        if let Some(new_name) = &request.ifname
            && (is_owned || requests_same_attach_point_and_kind(request, record))
            && has_guard_of_others(host_records, request, record)
        {
            let message = format!(
                "`{new_name}` would replace `{ifname}` of `{target}`, and lose a guard that this \
                 file has not set"
            );
            return Err(Error::conflict(message).with_hint(format!(
                "keep the name, or remove the interface first: {}",
                command!("netpipe detach", target, ifname)
            )));
        }
    }
    Ok(())
}

fn select_attachments_to_prune(
    host_records: &HostRecordsSnapshot<'_>,
    is_prunable: &dyn Fn(Option<&TopologyName>) -> bool,
) -> Result<Vec<PlannedDetach>> {
    let mut by_target = match_requests_by_target(host_records);

    let mut detaches = Vec::new();
    for (target, records) in &host_records.attachments {
        let requests = by_target.remove(target).unwrap_or_default();
        let mut pruned = Vec::new();
        for (index, record) in records.iter().enumerate() {
            if !requests.kept.contains(&index) && is_prunable(record.topology.as_ref()) {
                reject_rename_of_guarded(host_records, &requests.new, record)?;
                pruned.push(record.clone());
            }
        }

        // If a target loses all of several attachments, one command detaches them together.
        if pruned.len() == records.len() && pruned.len() > 1 {
            detaches.push(PlannedDetach {
                target: target.clone(),
                selector: InterfaceSelector::All,
                records: pruned,
            });
            continue;
        }
        // Detach a target's attachments from the last record to the first.
        for record in pruned.into_iter().rev() {
            detaches.push(PlannedDetach {
                target: target.clone(),
                selector: InterfaceSelector::Named(record.owner.ifname.clone()),
                records: vec![record],
            });
        }
    }
    Ok(detaches)
}

fn build_removal_report_entry(kind: ResourceKind, name: &dyn ToString) -> ResourceChange {
    ResourceChange::new(ChangeAction::Remove, kind, name, String::new())
}

fn build_object_removal_report_entry(object: &SharedObjectName) -> ResourceChange {
    use SharedObjectName::{Bridge, Network, Tunnel};
    match object {
        Network(name) => build_removal_report_entry(ResourceKind::Network, name),
        Bridge(name) => build_removal_report_entry(ResourceKind::Bridge, name),
        Tunnel(name) => build_removal_report_entry(ResourceKind::Tunnel, name),
    }
}

fn build_detach_report_entry(record: &AttachmentRecord) -> ResourceChange {
    let name = format!("{} {}", record.owner.target, record.owner.ifname);
    let description = format!("from {}", record.link_name_for_display());
    ResourceChange::new(ChangeAction::Remove, ResourceKind::Attachment, &name, description)
}

impl PruneSet {
    fn attachment_records(&self) -> impl Iterator<Item = &AttachmentRecord> {
        self.attachments.iter().flat_map(|planned| &planned.records)
    }

    pub fn will_detach(&self, owner: &AttachmentId) -> bool {
        self.attachment_records().any(|record| record.owner == *owner)
    }

    pub fn will_detach_from_network(&self, network: &NetworkName) -> bool {
        self.attachment_records().any(|record| record.network.as_ref() == Some(network))
    }

    pub fn is_network_removed_early(&self, network: &NetworkName) -> bool {
        self.early_networks.contains(network)
    }

    fn other_networks(&self) -> impl Iterator<Item = &NetworkName> {
        self.networks.iter().filter(|name| {
            !self.early_networks.contains(name) && !self.late_networks.contains(name)
        })
    }

    pub fn has_early_removals(&self) -> bool {
        !self.attachments.is_empty() || !self.tunnels.is_empty() || !self.early_networks.is_empty()
    }

    /// Removes the pruned attachments and tunnels, and the managed networks that are unused
    /// afterwards.
    pub fn prune_attachments_tunnels_before_apply(&self, ctx: &Context, report: &mut ApplyReport) {
        let planned = self.attachments.iter();
        let requests = Vec::from_iter(planned.map(|planned| (&planned.target, &planned.selector)));
        let results = detach::detach_from_targets(ctx, &requests);
        for (planned, result) in self.attachments.iter().zip(results) {
            let changes = planned.records.iter().map(build_detach_report_entry);
            add_same_result_to_report(changes, result, report);
        }

        if !self.tunnels.is_empty() {
            let _deferral_lock = ctx.try_share_deferred_updates_lock();
            let tunnels = self.tunnels.iter().cloned();
            let objects = tunnels.map(SharedObjectName::Tunnel);
            let bulk_ctx = context_for_bulk_change(ctx, &self.tunnels);
            self.remove_objects(&bulk_ctx, objects, report);
            tunnel_firewall::sync_table_or_warn(ctx);
        }

        self.remove_networks(ctx, self.early_networks.iter(), report);
    }

    /// Removes the remaining pruned networks, port VLANs and bridges, and takes the topology off
    /// the users of the objects that others still use. Does nothing after a signal.
    pub fn prune_remaining_objects_after_apply(&self, ctx: &Context, report: &mut ApplyReport) {
        if report.signal.is_some() {
            return;
        }

        self.remove_networks(ctx, self.late_networks.iter(), report);
        for ports in self.vlans.chunk_by(|a, b| a.0 == b.0) {
            remove_vlans_of_one_bridge(ctx, ports, report);
        }

        let bridges = self.bridges.iter().cloned().map(SharedObjectName::Bridge);
        self.remove_objects(&context_for_bulk_change(ctx, &self.bridges), bridges, report);

        self.remove_networks(ctx, self.other_networks(), report);
        for (object, change) in &self.shared {
            report.add_result(
                change.clone(),
                ctx.run_unless_interrupted(|| {
                    self.release_and_delete_if_unused(ctx, object).map(drop)
                }),
            );
        }

        // A stopped Compose project may have been waiting for a tunnel to leave its bridge, so
        // retry its cleanup.
        let may_have_freed_bridge = !self.tunnels.is_empty() || !self.shared.is_empty();
        if may_have_freed_bridge
            && let Err(error) = compose_provider::delete_all_stopped_service_leftovers(ctx)
        {
            ctx.warn(format!("{error}; `netpipe gc` tries again"));
        }
    }

    fn remove_networks<'n>(
        &self,
        ctx: &Context,
        names: impl Iterator<Item = &'n NetworkName>,
        report: &mut ApplyReport,
    ) {
        let networks = Vec::from_iter(names.cloned().map(SharedObjectName::Network));
        if !networks.is_empty() {
            let _deferral_lock = ctx.try_share_deferred_updates_lock();
            self.remove_objects(&context_for_bulk_change(ctx, &[]), networks, report);
            setup::sync_cdi_and_podman_networks_or_warn(ctx);
        }
    }

    fn remove_objects(
        &self,
        bulk_ctx: &Context,
        objects: impl IntoIterator<Item = SharedObjectName>,
        report: &mut ApplyReport,
    ) {
        // With `--prune=all`, a network needs the checks of `network del`.
        let is_unused = |object: &_, usage: &_| match &self.user {
            Some(topology) => is_last_user(topology, usage),
            None => !matches!(object, SharedObjectName::Network(_)),
        };
        let objects = Vec::from_iter(objects);
        for batch in objects.chunks(MAX_OBJECTS_PER_BATCH) {
            // An object that the batch has left is removed alone, and then reports its own error.
            let mut finished = Vec::new();
            if batch.len() > 1 {
                let _ = bulk_ctx.run_unless_interrupted(|| {
                    bulk_deletion::delete_unused_networks_and_links(
                        bulk_ctx,
                        batch,
                        is_unused,
                        &mut finished,
                    )
                });
            }

            for object in batch {
                let result = match finished.iter().position(|(other, _)| other == object) {
                    Some(index) => finished.swap_remove(index).1,
                    None => self.delete_host_object(bulk_ctx, object),
                };
                report.add_result(build_object_removal_report_entry(object), result);
            }
        }
    }

    /// Deletes an object that was found to be unused, unless a signal is pending.
    ///
    /// Unlike `release_and_delete_if_unused`, fails if the object has gained another user since.
    fn delete_host_object(&self, ctx: &Context, object: &SharedObjectName) -> Result<()> {
        ctx.run_unless_interrupted(|| {
            if self.release_and_delete_if_unused(ctx, object)? {
                return Ok(());
            }
            Err(Error::conflict(format!(
                "{object} has just got another user, so it was not removed"
            )))
        })
    }

    /// Takes the topology off an object's recorded users, and deletes the object if the topology
    /// was its last user. With `--prune=all`, deletes it regardless of its users. Returns whether
    /// it was deleted.
    fn release_and_delete_if_unused(
        &self,
        ctx: &Context,
        object: &SharedObjectName,
    ) -> Result<bool> {
        let Some(topology) = &self.user else {
            reject_stray_links_or_remove_nic_ports(ctx, object)?;
            object_claims::delete_object_despite_claims(ctx, object)?;
            return Ok(true);
        };

        let _lock = object_claims::lock_all_claims_on_host(ctx)?;
        let usage = ObjectUsageReader::new(ctx).read_usage(object)?;
        let is_last_user = is_last_user(topology, &usage);

        // Prepare only if the object will really go, because the preparation takes a bridge's NIC
        // ports out.
        if is_last_user {
            reject_stray_links_or_remove_nic_ports(ctx, object)?;
        }
        let user = ObjectUser::Topology(topology.clone());
        object_claims::release_and_delete_if_last_user(
            ctx,
            object,
            &user,
            is_topology_owner_of_object(topology, &usage),
        )?;
        Ok(is_last_user)
    }

    /// Returns the removals as commands, in two lists: before and after new objects are created.
    pub fn dry_run_commands(&self, ctx: &Context) -> (Vec<DryRunChange>, Vec<DryRunChange>) {
        (self.dry_run_early_removals(ctx), self.dry_run_late_removals(ctx))
    }

    /// Returns the context for a dry run of the changes that follow `prune_attachments_tunnels_before_apply`.
    pub fn context_without_tunnels(&self, ctx: &Context) -> Option<Context> {
        if self.tunnels.is_empty() {
            return None;
        }
        let bulk = BulkChange { pruned_tunnels: self.tunnels.clone(), ..BulkChange::default() };
        let mut pruned_ctx = ctx.clone();
        pruned_ctx.bulk_change = Some(bulk.into());
        Some(pruned_ctx)
    }

    /// Lists the changes that `prune_attachments_tunnels_before_apply` would make, in the same order.
    fn dry_run_early_removals(&self, ctx: &Context) -> Vec<DryRunChange> {
        let mut removals = Vec::new();
        for planned in &self.attachments {
            // The first record's entry carries the commands of the whole detach.
            let commands = dry_run::plan_detach_commands(ctx, &planned.target, &planned.selector);
            let mut entries = planned.records.iter().map(build_detach_report_entry);
            if let Some(first) = entries.next() {
                removals.push((first, commands));
            }
            removals.extend(entries.map(|entry| (entry, Ok(Vec::new()))));
        }
        for name in &self.tunnels {
            let change = build_removal_report_entry(ResourceKind::Tunnel, name);
            removals.push((change, tunnels::dry_run_delete(ctx, name)));
        }
        removals.extend(self.early_networks.iter().map(dry_run_network_removal));
        removals
    }

    /// Lists the changes that `prune_remaining_objects_after_apply` would make, in the same order.
    fn dry_run_late_removals(&self, ctx: &Context) -> Vec<DryRunChange> {
        let mut removals = Vec::from_iter(self.late_networks.iter().map(dry_run_network_removal));
        for (bridge, port) in &self.vlans {
            let change = build_removal_report_entry(ResourceKind::Vlan, port);
            let dry_run = true;
            removals.push((change, remove_recorded_port_vlans(ctx, bridge, port, dry_run)));
        }
        for name in &self.bridges {
            let change = build_removal_report_entry(ResourceKind::Bridge, name);
            removals.push((change, dry_run_bridge_deletion(ctx, name)));
        }
        removals.extend(self.other_networks().map(dry_run_network_removal));
        // An object that others still use only loses the topology from its record, so there is no
        // command to show.
        for (_, change) in &self.shared {
            removals.push((change.clone(), Ok(Vec::new())));
        }
        removals
    }
}

/// An object with no recorded users counts as the topology's. A tunnel may have no record, but the
/// snapshot that selected the object for pruning knows its owner.
fn is_topology_owner_of_object(topology: &TopologyName, usage: &ObjectUsage) -> bool {
    usage.recorded.owner.as_ref() == Some(topology)
        || usage.recorded == RecordedObjectUsers::default()
}

fn is_last_user(topology: &TopologyName, usage: &ObjectUsage) -> bool {
    let user = ObjectUser::Topology(topology.clone());
    usage.is_removed_when_released_by(&user, is_topology_owner_of_object(topology, usage))
}

/// If the host needs one of `links`, each removal is checked on its own, and that one is refused.
pub(super) fn context_for_bulk_change(ctx: &Context, links: &[IfName]) -> Context {
    let mut bulk = BulkChange::default();
    if links.len() > 1 && host_paths::can_delete_links_without_cutting_host_off(ctx, links) {
        bulk.dispensable_links = links.to_vec();
    }
    let mut bulk_ctx = ctx.clone();
    bulk_ctx.bulk_change = Some(bulk.into());
    bulk_ctx
}

fn dry_run_network_removal(name: &NetworkName) -> DryRunChange {
    let change = build_removal_report_entry(ResourceKind::Network, name);
    (change, Ok(vec![command!("netpipe network del", name).to_string()]))
}

/// Reports one result for several changes. On failure, the first change carries the error, and the
/// others count as not started.
fn add_same_result_to_report(
    mut changes: impl Iterator<Item = ResourceChange>,
    result: Result<()>,
    report: &mut ApplyReport,
) {
    let is_done = result.is_ok();
    if let Some(first) = changes.next() {
        report.add_result(first, result);
    }

    for change in changes {
        if is_done {
            report.add_result(change, Ok(()));
        } else {
            report.changes.push((change, super::ChangeResult::NotStarted));
        }
    }
}

/// Tries all `ports` at once, and otherwise lets each report its own result.
fn remove_vlans_of_one_bridge(ctx: &Context, ports: &[(IfName, IfName)], report: &mut ApplyReport) {
    let no_edits = VlanEdits::default();
    let edits = Vec::from_iter(ports.iter().map(|(_, port)| (port, &no_edits)));
    let are_removed = match ports {
        [(bridge, _), _, ..] => {
            ctx.run_unless_interrupted(|| vlan::replace_vlans_of_ports(ctx, bridge, &edits)).is_ok()
        }
        _ => false,
    };

    for (bridge, port) in ports {
        let dry_run = false;
        let result = if are_removed {
            Ok(())
        } else {
            ctx.run_unless_interrupted(|| remove_recorded_port_vlans(ctx, bridge, port, dry_run))
                .map(drop)
        };
        report.add_result(build_removal_report_entry(ResourceKind::Vlan, port), result);
    }
}

fn remove_recorded_port_vlans(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    dry_run: bool,
) -> Result<Vec<String>> {
    vlan::replace_port_vlans(ctx, bridge, port, &VlanEdits::default(), dry_run)
}

/// Prepares an object's deletion. For a network, fails if it has stray links, which exist in the
/// kernel without a record. For a bridge, removes its recorded NIC ports.
fn reject_stray_links_or_remove_nic_ports(ctx: &Context, object: &SharedObjectName) -> Result<()> {
    match object {
        SharedObjectName::Network(name) => {
            stray_links::refuse_network_removal_if_strays(ctx, |other, _| other == name)?;
        }
        SharedObjectName::Bridge(name) => {
            for record in port::list_nic_port_records_of_bridge(ctx, name)? {
                port::delete(ctx, name, &record.nic)?;
            }
        }
        SharedObjectName::Tunnel(_) => {}
    }
    Ok(())
}

fn dry_run_bridge_deletion(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for record in port::list_nic_port_records_of_bridge(ctx, name)? {
        commands.extend(port::dry_run_delete(ctx, name, &record.nic)?);
    }
    commands.push(if ovs_bridge::exists(ctx, name)? {
        command!("ovs-vsctl --if-exists del-br", name).to_string()
    } else {
        command!("ip link del", name).to_string()
    });
    Ok(commands)
}
