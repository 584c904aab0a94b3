//! Removes objects that are no longer in the file.

use super::attachment_plan::{group_by_target, match_requests_to_records};
use super::link_lookup::file_item_to_attach_request;
use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyReport, ChangeAction, ChangeWithCommands, PruneMode, ResourceChange, ResourceKind,
    ownership,
};
use netpipe_attach::detach::{self, InterfaceSelector, dry_run};
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::bridge::{ovs_bridge, ovs_port_owner, port};
use netpipe_host::tunnel as tunnels;
use netpipe_host::vlan;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK};
use netpipe_spec::{IfName, NetworkName, Target, TopologyName, VlanEdits};
use netpipe_tenants::compose_provider;
use netpipe_tenants::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser, RecordedObjectUsers,
};

#[derive(Debug, Default)]
pub(super) struct PruneSet {
    attachments: Vec<(Target, InterfaceSelector, Vec<AttachmentRecord>)>,
    tunnels: Vec<IfName>,
    /// The bridges and ports whose recorded VLANs go.
    vlans: Vec<(IfName, IfName)>,
    bridges: Vec<IfName>,
    pub networks: Vec<NetworkName>,
    /// Those of the networks that are served, each with whether nothing stays in it. They hold subnets and VLANs,
    /// and have links in their bridges.
    served: Vec<(NetworkName, bool)>,
    /// The objects that stay for other users.
    shared: Vec<(NetworkBridgeOrTunnelName, ResourceChange)>,
    /// The topology that releases the objects. None if they are removed whoever uses them.
    user: Option<TopologyName>,
}

impl PruneSet {
    /// Adds the bridges that are marked as netpipe's and have no record.
    fn include_unrecorded_bridges(&mut self, host_records: &HostRecordsSnapshot<'_>) -> Result<()> {
        let all = links::list(&mut host_records.ctx.open_host_netlink()?)?;
        let kept = all.iter().filter(|link| link.is_bridge());
        let kept = kept.filter(|link| link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK));
        let kept = kept.filter_map(|link| link.name.parse().ok());
        self.bridges.extend(kept);
        if host_records.ctx.has_ovs() {
            let own = ovs_bridge::list(host_records.ctx)?.into_iter();
            let own = own.filter(|found| ovs_port_owner::is_netpipe_bridge(&found.bridge));
            let own = own.filter_map(|found| found.bridge.name.parse().ok());
            self.bridges.extend(own);
        }
        Ok(())
    }
}

pub(super) fn select_objects_to_prune(host_records: &HostRecordsSnapshot<'_>) -> Result<PruneSet> {
    let topology = host_records.topology;
    if matches!(
        host_records.options.prune,
        PruneMode::No | PruneMode::Settings
    ) {
        return Ok(PruneSet::default());
    }
    let all = host_records.options.prune == PruneMode::All;
    let is_meant = |of: Option<&TopologyName>| all || host_records.is_owned_by_topology(of);
    let dropped = ownership::find_objects_dropped_from_file(host_records)?;
    let mut leaving = PruneSet {
        shared: dropped.shared,
        user: host_records
            .ctx
            .origin
            .topology_name()
            .filter(|_| !all)
            .cloned(),
        attachments: select_attachments_to_prune(host_records, &is_meant),
        ..PruneSet::default()
    };
    let is_named = |name: &IfName| {
        topology.bridges.iter().any(|one| one.name == *name)
            || topology.tunnels.iter().any(|one| one.spec.name == *name)
    };
    for object in dropped.unused {
        match object {
            NetworkBridgeOrTunnelName::Tunnel(name) => leaving.tunnels.push(name),
            NetworkBridgeOrTunnelName::Bridge(name) => leaving.bridges.push(name),
            NetworkBridgeOrTunnelName::Network(name) => leaving.networks.push(name),
        }
    }
    if all {
        leaving.include_unrecorded_bridges(host_records)?;
    }
    // Earlier releases noted the topology of an Open vSwitch tunnel in a bridge record.
    leaving
        .bridges
        .retain(|name| !leaving.tunnels.contains(name));
    for bridge in &host_records.bridges {
        for one in bridge
            .port_vlans
            .iter()
            .filter(|one| is_meant(one.topology.as_ref()))
        {
            if !topology
                .vlans
                .iter()
                .any(|it| it.bridge == bridge.name && it.port == one.port)
            {
                leaving.vlans.push((bridge.name.clone(), one.port.clone()));
            }
        }
    }
    for names in [&mut leaving.tunnels, &mut leaving.bridges] {
        names.retain(|name| !is_named(name));
        names.sort();
        names.dedup();
    }
    let is_served = |name: &&NetworkName| {
        host_records
            .find_network(name)
            .is_some_and(|it| it.spec.is_managed())
    };
    let served = leaving.networks.iter().filter(is_served);
    leaving.served = served
        .map(|name| {
            (
                name.clone(),
                will_network_be_unused(host_records, &leaving, name),
            )
        })
        .collect();
    Ok(leaving)
}

/// Whether a network has no attachment that stays for now, and gets none.
fn will_network_be_unused(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    name: &NetworkName,
) -> bool {
    let mut records = host_records.attachments.values().flatten();
    let mut items = host_records.topology.attachments.iter();
    !records.any(|one| one.network.as_ref() == Some(name) && !leaving.will_detach(&one.owner))
        && !items.any(|item| item.request.network.as_ref() == Some(name))
}

fn select_attachments_to_prune(
    host_records: &HostRecordsSnapshot<'_>,
    is_meant: &dyn Fn(Option<&TopologyName>) -> bool,
) -> Vec<(Target, InterfaceSelector, Vec<AttachmentRecord>)> {
    let mut named: Vec<(Target, Vec<usize>)> = Vec::new();
    for (target, items) in group_by_target(host_records.topology) {
        let place = host_records.ctx.resolve_target(&target, None);
        let name = place.map_or_else(|_| target.clone(), |place| place.target);
        let requests: Vec<_> = items
            .iter()
            .map(|item| file_item_to_attach_request(host_records, item))
            .collect();
        let records = host_records.attachments.get(&name).map(Vec::as_slice);
        let records = records.unwrap_or_default();
        let kept = if requests.iter().all(Result::is_ok) {
            let paired = match_requests_to_records(host_records, &requests, records);
            paired.into_iter().flatten().collect()
        } else {
            // An invalid request must not cause a removal.
            (0..records.len()).collect()
        };
        named.push((name, kept));
    }
    let mut leaving = Vec::new();
    for (target, records) in &host_records.attachments {
        // A container may be named by its name and by its id.
        let kept = named.iter().filter(|(name, _)| name == target);
        let kept: Vec<usize> = kept.flat_map(|(_, kept)| kept).copied().collect();
        let mut gone: Vec<_> = records.iter().enumerate().collect();
        gone.retain(|(at, record)| !kept.contains(at) && is_meant(record.topology.as_ref()));
        if gone.len() == records.len() && gone.len() > 1 {
            let gone = gone.into_iter().map(|(_, record)| record.clone()).collect();
            leaving.push((target.clone(), InterfaceSelector::All, gone));
            continue;
        }
        leaving.extend(gone.into_iter().rev().map(|(_, record)| {
            let which = InterfaceSelector::Named(record.owner.ifname.clone());
            (target.clone(), which, vec![record.clone()])
        }));
    }
    leaving
}

fn build_removal_report_entry(sort: ResourceKind, name: &dyn ToString) -> ResourceChange {
    ResourceChange::new(ChangeAction::Remove, sort, name, String::new())
}

fn build_detach_report_entry(record: &AttachmentRecord) -> ResourceChange {
    let name = format!("{} {}", record.owner.target, record.owner.ifname);
    let what = format!("from {}", record.link_label());
    ResourceChange::new(ChangeAction::Remove, ResourceKind::Attachment, &name, what)
}

impl PruneSet {
    fn attachment_records(&self) -> impl Iterator<Item = &AttachmentRecord> {
        self.attachments.iter().flat_map(|(.., records)| records)
    }

    pub fn will_detach(&self, owner: &AttachmentId) -> bool {
        self.attachment_records().any(|one| one.owner == *owner)
    }

    pub fn will_detach_from_network(&self, network: &NetworkName) -> bool {
        self.attachment_records()
            .any(|one| one.network.as_ref() == Some(network))
    }

    pub fn is_network_removed_early(&self, network: &NetworkName) -> bool {
        self.managed_networks(true).any(|name| name == network)
    }

    fn managed_networks(&self, early: bool) -> impl Iterator<Item = &NetworkName> {
        let all = self
            .served
            .iter()
            .filter(move |(_, is_free)| *is_free == early);
        all.map(|(name, _)| name)
    }

    fn unmanaged_networks(&self) -> impl Iterator<Item = &NetworkName> {
        let all = self.networks.iter();
        all.filter(|name| self.served.iter().all(|(served, _)| served != *name))
    }

    /// Whether anything is removed before new objects are created.
    pub fn has_early_removals(&self) -> bool {
        !self.attachments.is_empty()
            || !self.tunnels.is_empty()
            || self.managed_networks(true).next().is_some()
    }

    /// Removes attachments, tunnels, and the served networks that are free then.
    pub fn remove_before_apply(&self, ctx: &Context, report: &mut ApplyReport) {
        for (target, which, records) in &self.attachments {
            let done = ctx
                .run_unless_interrupted(|| detach::detach_interfaces(ctx, target, which).map(drop));
            add_same_result_to_report(records.iter().map(build_detach_report_entry), done, report);
        }
        for name in &self.tunnels {
            let done = ctx.run_unless_interrupted(|| {
                self.delete_host_object(ctx, &NetworkBridgeOrTunnelName::Tunnel(name.clone()))
            });
            report.add_result(build_removal_report_entry(ResourceKind::Tunnel, name), done);
        }
        self.remove_networks(ctx, self.managed_networks(true), report);
    }

    /// Removes bridges and networks.
    pub fn remove_after_apply(&self, ctx: &Context, report: &mut ApplyReport) {
        if report.signal.is_some() {
            return;
        }
        self.remove_networks(ctx, self.managed_networks(false), report);
        for (bridge, port) in &self.vlans {
            let done =
                ctx.run_unless_interrupted(|| remove_recorded_port_vlans(ctx, bridge, port, false));
            report.add_result(
                build_removal_report_entry(ResourceKind::Vlan, port),
                done.map(drop),
            );
        }
        for name in &self.bridges {
            let done = ctx.run_unless_interrupted(|| {
                self.delete_host_object(ctx, &NetworkBridgeOrTunnelName::Bridge(name.clone()))
            });
            report.add_result(build_removal_report_entry(ResourceKind::Bridge, name), done);
        }
        self.remove_networks(ctx, self.unmanaged_networks(), report);
        for (object, change) in &self.shared {
            report.add_result(
                change.clone(),
                ctx.run_unless_interrupted(|| self.release_object_claim(ctx, object).map(drop)),
            );
        }

        // A project that is down may have waited for a tunnel to leave its bridge.
        if !(self.tunnels.is_empty() && self.shared.is_empty())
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
        for name in names {
            let done = ctx.run_unless_interrupted(|| {
                self.delete_host_object(ctx, &NetworkBridgeOrTunnelName::Network(name.clone()))
            });
            report.add_result(
                build_removal_report_entry(ResourceKind::Network, name),
                done,
            );
        }
    }

    fn delete_host_object(&self, ctx: &Context, object: &NetworkBridgeOrTunnelName) -> Result<()> {
        if self.release_object_claim(ctx, object)? {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "{object} has just got another user, so it stays"
        )))
    }

    /// Returns whether the topology was the object's last user.
    fn release_object_claim(
        &self,
        ctx: &Context,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<bool> {
        let Some(user) = self.user.clone().map(ObjectUser::Topology) else {
            check_net_strays_or_unplug_bridge_nics(ctx, object)?;
            return object_claims::delete_object_despite_claims(ctx, object).map(|_| true);
        };

        let _lock = object_claims::lock_all_claims_on_host(ctx)?;
        let usage = ObjectUsageReader::new(ctx).read_usage(object)?;
        // The survey also knows the owners of tunnels that earlier releases did not record.
        let is_owner =
            usage.recorded.owner == self.user || usage.recorded == RecordedObjectUsers::default();
        let is_last = usage.is_removed_when_released_by(&user, is_owner);
        if is_last {
            check_net_strays_or_unplug_bridge_nics(ctx, object)?;
        }
        object_claims::release_and_delete_if_last_user(ctx, object, &user, is_owner)
            .map(|_| is_last)
    }

    /// The removals as commands: those before new objects are created, and those after.
    pub fn dry_run_commands(
        &self,
        ctx: &Context,
    ) -> (Vec<ChangeWithCommands>, Vec<ChangeWithCommands>) {
        let mut early = Vec::new();
        for (target, which, records) in &self.attachments {
            let mut commands = Some(dry_run::plan_detach_commands(ctx, target, which));
            early.extend(records.iter().map(|record| {
                let own = commands.take().unwrap_or_else(|| Ok(Vec::new()));
                (build_detach_report_entry(record), own)
            }));
        }
        for name in &self.tunnels {
            early.push((
                build_removal_report_entry(ResourceKind::Tunnel, name),
                tunnels::dry_run_delete(ctx, name),
            ));
        }
        let bridges = self.bridges.iter();
        let bridges = bridges.map(|name| {
            (
                build_removal_report_entry(ResourceKind::Bridge, name),
                dry_run_bridge_deletion(ctx, name),
            )
        });
        let network = |name: &NetworkName| {
            let change = build_removal_report_entry(ResourceKind::Network, name);
            (change, Ok(vec![format!("netpipe network del {name}")]))
        };
        early.extend(self.managed_networks(true).map(network));
        let vlans = self.vlans.iter().map(|(bridge, port)| {
            (
                build_removal_report_entry(ResourceKind::Vlan, port),
                remove_recorded_port_vlans(ctx, bridge, port, true),
            )
        });
        let late = self
            .managed_networks(false)
            .map(network)
            .chain(vlans)
            .chain(bridges);
        let shared = self
            .shared
            .iter()
            .map(|(_, change)| (change.clone(), Ok(Vec::new())));
        (
            early,
            late.chain(self.unmanaged_networks().map(network))
                .chain(shared)
                .collect(),
        )
    }
}

/// Reports one result for several changes; only the first carries the error.
fn add_same_result_to_report(
    changes: impl Iterator<Item = ResourceChange>,
    done: Result<()>,
    report: &mut ApplyReport,
) {
    let mut error = done.err();
    let failed = error.is_some();
    for change in changes {
        match (failed, error.take()) {
            (false, _) => report.add_result(change, Ok(())),
            (true, Some(error)) => report.add_result(change, Err(error)),
            (true, None) => report.changes.push((change, super::ChangeResult::NotBegun)),
        }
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

fn check_net_strays_or_unplug_bridge_nics(
    ctx: &Context,
    object: &NetworkBridgeOrTunnelName,
) -> Result<()> {
    match object {
        NetworkBridgeOrTunnelName::Network(name) => {
            stray_links::refuse_network_removal_if_strays(ctx, |other, _| other == name)?;
        }
        NetworkBridgeOrTunnelName::Bridge(name) => {
            for record in port::list_nic_port_records_of_bridge(ctx, name)? {
                port::delete(ctx, name, &record.nic)?;
            }
        }
        NetworkBridgeOrTunnelName::Tunnel(_) => {}
    }
    Ok(())
}

fn dry_run_bridge_deletion(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for record in port::list_nic_port_records_of_bridge(ctx, name)? {
        commands.extend(port::dry_run_delete(ctx, name, &record.nic)?);
    }
    commands.push(if ovs_bridge::exists(ctx, name)? {
        format!("ovs-vsctl --if-exists del-br {name}")
    } else {
        format!("ip link del {name}")
    });
    Ok(commands)
}
