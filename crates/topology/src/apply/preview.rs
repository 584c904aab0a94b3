//! Shows what `netpipe apply` would do, as equivalent commands, without changing anything.
//!
//! Later changes depend on earlier ones, which a dry run does not see in the kernel. So it predicts
//! each new bridge or router, including the bridge that a managed network creates for itself. And
//! it keeps a simulated copy of each target, so that an attachment is planned against the state
//! that the target's earlier attachments would leave.

use std::collections::HashMap;

use super::attachment_plan::{self, AttachmentAction, AttachmentTask, TargetChangePlan};
use super::host_object_task::HostObjectTask;
use super::host_objects::{self, run_discarding_new_warnings};
use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyOptions, ApplyPlan, ApplyReport, ChangeAction, DryRunChange, PruneMode, ResourceKind,
    bridges, prune, read_ahead,
};
use netpipe_attach::attach::draft::{AttachmentDraft, HostSnapshot, ResolvedAttachPoint};
use netpipe_attach::attach::open::open_target_netns_without_veth_peer;
use netpipe_attach::attach::{self, DryRunHost};
use netpipe_attach::shape;
use netpipe_base::{Error, Result};
use netpipe_context::messages::with_mtu_pin_steps_for_dry_run;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, links};
use netpipe_host::address;
use netpipe_host::bridge::ovs_bridge;
use netpipe_lookup::ResolvedTarget;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK};
use netpipe_spec::{AttachRequest, IfName, LinkKind, Topology, VlanId};
use netpipe_sys::link::Link;

pub(super) fn build_plan(
    ctx: &Context,
    topology: &Topology,
    options: &ApplyOptions,
) -> Result<ApplyPlan> {
    let mut host_records = HostRecordsSnapshot::read(ctx, topology, options)?;
    let to_prune = prune::select_objects_to_prune(&host_records)?;
    let pruned_ctx = to_prune.context_without_tunnels(ctx);
    host_records.ctx = pruned_ctx.as_ref().unwrap_or(ctx);
    host_records.pruned_networks.clone_from(&to_prune.networks);
    let records = host_records.attachments.values().flatten();
    let pruned = records.filter(|record| to_prune.will_detach(&record.owner));
    host_records.pruned_attachments = pruned.map(|record| record.owner.clone()).collect();
    let (early_removals, late_removals) = to_prune.dry_run_commands(ctx);
    let mut plan = ApplyPlan { changes: early_removals, ..ApplyPlan::default() };

    read_ahead::prefetch_owners_of_link_addresses(&host_records);
    for plan_section in host_objects::SECTION_PLANNERS {
        let (tasks, unchanged_count) = plan_section(&host_records);
        plan.unchanged += unchanged_count;
        for (change, task) in tasks {
            // With pruning, an earlier change may release a port that a bridge's repair lacks now.
            let may_follow_removal = options.prune != PruneMode::No && !plan.changes.is_empty();
            let commands = task.and_then(|task| {
                if let HostObjectTask::Bridge(bridge_task) = &task
                    && !may_follow_removal
                {
                    bridges::check_repairable(&host_records, bridge_task)?;
                }
                host_objects::dry_run_commands(&host_records, &task)
            });
            plan.changes.push((change, commands));
        }
    }

    // Plan the attachments as if the pruned ones were detached and the new bridges existed.
    let mut report = ApplyReport::default();
    let new_bridges = predict_new_bridge_links(&host_records)?;
    host_records.simulate_detach(|owner| to_prune.will_detach(owner));
    let target_plans = attachment_plan::plan_attachments(&host_records, &mut report);
    plan.unchanged += report.unchanged;
    ctx.interrupt.fail_if_interrupted()?;

    read_ahead::prefetch_owners_of_attachment_addresses(&host_records, &target_plans);
    for target_plan in target_plans {
        ctx.interrupt.fail_if_interrupted()?;
        plan.changes.extend(dry_run_target_changes(&host_records, &new_bridges, target_plan));
    }

    plan.changes.extend(late_removals);
    Ok(plan)
}

fn predict_new_bridge_links(
    host_records: &HostRecordsSnapshot<'_>,
) -> Result<HashMap<IfName, Link>> {
    let ctx = host_records.ctx;
    let topology = host_records.topology;
    // Describe a new bridge with the kernel's defaults, as netlink would report it.
    let new_bridge_link = |name: &IfName| Link {
        name: name.to_string(),
        kind: Some("bridge".into()),
        mtu: 1500,
        up: true,
        alias: Some(PERMANENT_BRIDGE_OWNER_MARK.into()),
        supports_vlan_filtering: true,
        default_pvid: VlanId::new(1),
        ..Link::default()
    };

    let mut bridges = HashMap::new();
    for item in topology
        .bridges
        .iter()
        .filter(|item| !item.ovs && host_records.is_bridge_to_be_created(&item.name))
    {
        let mut link = new_bridge_link(&item.name);
        link.mtu = item.mtu.map_or(link.mtu, |mtu| mtu.0);
        link.vlan_filtering = item.vlan_protocol.is_some();
        bridges.insert(item.name.clone(), link);
    }

    let specs = topology.networks.iter().map(|item| &item.request.spec);
    for spec in specs.filter(|spec| spec.is_managed()) {
        let Some(name) = &spec.bridge else { continue };
        // A network with a tenant or NAT creates its missing bridge, unless the file's `bridges`
        // section creates it first.
        let is_created_by_network = !host_records.is_bridge_to_be_created(name)
            && links::find(&mut ctx.open_host_netlink()?, name)?.is_none()
            && !ovs_bridge::name_refers_to_ovs(ctx, name)?;
        if is_created_by_network {
            bridges.entry(name.clone()).or_insert_with(|| new_bridge_link(name));
        }
        // A network in a VLAN turns on its bridge's VLAN filtering.
        if let Some(link) = bridges.get_mut(name) {
            link.vlan_filtering |= spec.vlan.is_some();
        }
    }
    Ok(bridges)
}

/// Returns each of one target's changes with its commands, or with the error that it would fail
/// with.
fn dry_run_target_changes(
    host_records: &HostRecordsSnapshot<'_>,
    new_bridges: &HashMap<IfName, Link>,
    plan: TargetChangePlan,
) -> Vec<DryRunChange> {
    let resolved_target = match plan.resolved_target {
        Ok(resolved_target) => resolved_target,
        Err(error) => return list_changes_of_unresolved_target(plan.tasks, error),
    };

    let requests: Vec<_> = plan.tasks.iter().map(|task| &task.request).collect();
    let mut simulated_target = SimulatedTarget::new(host_records, &resolved_target, &requests);
    let changes = plan.tasks.into_iter().map(|task| {
        if let AttachmentAction::Rejected(error) = task.action {
            return (task.change, Err(error));
        }
        let commands = match &mut simulated_target {
            Ok(simulated_target) => {
                simulated_target.simulate_task_commands(host_records, new_bridges, &task)
            }
            Err(error) => Err(Error::failed(error.to_string())),
        };
        (task.change, commands)
    });
    changes.collect()
}

/// Lists the changes of a target that could not be resolved. Only the first has the `error`, and the
/// others have no commands.
fn list_changes_of_unresolved_target(
    tasks: Vec<AttachmentTask>,
    error: Error,
) -> Vec<DryRunChange> {
    let mut changes: Vec<DryRunChange> =
        tasks.into_iter().map(|task| (task.change, Ok(Vec::new()))).collect();
    if let Some((_, commands)) = changes.first_mut() {
        *commands = Err(error);
    }
    changes
}

/// A target's predicted state, updated as each attachment is simulated.
struct SimulatedTarget<'a> {
    open_target: OpenTarget<'a>,
    /// The target's attachments, including those that have been simulated so far.
    records: Vec<AttachmentRecord>,
    /// The networks as they will be after the apply, and the host's links as far as they have been
    /// looked up.
    host_snapshot: HostSnapshot,
}

impl<'a> SimulatedTarget<'a> {
    /// Starts from the target's present state, minus the links that pruning will detach.
    fn new(
        host_records: &HostRecordsSnapshot<'_>,
        resolved_target: &'a ResolvedTarget,
        requests: &[&AttachRequest],
    ) -> Result<Self> {
        let records = host_records.attachments.get(&resolved_target.target).cloned();
        let records = records.unwrap_or_default();
        let veth_peer_ends = host_records.veth_peers.get(&resolved_target.target).cloned();
        let veth_peer_ends = veth_peer_ends.unwrap_or_default();

        let mut open_target = open_target_netns_without_veth_peer(
            host_records.ctx,
            resolved_target,
            requests,
            &records,
            veth_peer_ends,
        )?;

        host_records.remove_detached_links_from_snapshot(
            &resolved_target.target,
            &mut open_target.netns_state,
        );
        Ok(Self {
            open_target,
            records,
            host_snapshot: HostSnapshot::from_networks(host_records.networks_after_apply()),
        })
    }

    /// Returns the commands for one attachment's task. The list is empty for a repair.
    fn simulate_task_commands(
        &mut self,
        host_records: &HostRecordsSnapshot<'_>,
        new_bridges: &HashMap<IfName, Link>,
        task: &AttachmentTask,
    ) -> Result<Vec<String>> {
        let ctx = host_records.ctx;
        let mut request = task.request.clone();
        if let Some(record) = &task.record {
            request.ifname = Some(record.owner.ifname.clone());
        }

        match task.action {
            // Plan a new attachment against the simulated state, and then add it to that state.
            // This does not work for a veth pair between two targets, a NIC, or DHCP or SLAAC.
            AttachmentAction::New if !request.needs_veth_peer_or_host_nic_or_lease() => {
                self.simulate_new_attachment(host_records, new_bridges, &request)
            }
            AttachmentAction::Attach(mode) => {
                let mut host_snapshot =
                    HostSnapshot::from_networks(host_records.networks_after_apply());
                if let Some(attach_point) =
                    predict_planned_bridge_or_router(ctx, new_bridges, &host_snapshot, &request)?
                {
                    host_snapshot.cache_planned_attach_point(&request, attach_point);
                }
                let host = DryRunHost {
                    will_be_freed: &|address| host_records.may_apply_free_address(address),
                    ..DryRunHost::from_snapshot(host_snapshot)
                };
                Ok(attach::dry_run_change(ctx, &request, mode, None, host)?.commands)
            }
            AttachmentAction::Repair => Ok(Vec::new()),
            AttachmentAction::Reshape => {
                let (Some(record), Some(decision)) = (&task.record, &task.decision) else {
                    return Ok(Vec::new());
                };
                let owner = &record.owner;
                shape::dry_run_shaping(ctx, &owner.target, &owner.ifname, decision.desired.shape)
            }
            // Anything else, such as a new attachment that needs a DHCP lease, gets an
            // ordinary dry run against the real state.
            _ => attach::dry_run_attach(ctx, &request, None),
        }
    }

    fn simulate_new_attachment(
        &mut self,
        host_records: &HostRecordsSnapshot<'_>,
        new_bridges: &HashMap<IfName, Link>,
        request: &AttachRequest,
    ) -> Result<Vec<String>> {
        let ctx = host_records.ctx;
        let resolved_target = self.open_target.resolved_target;
        let attach_point =
            match predict_planned_bridge_or_router(ctx, new_bridges, &self.host_snapshot, request)?
            {
                Some(attach_point) => attach_point,
                None => self.host_snapshot.resolve_link_cached(
                    ctx,
                    &mut self.open_target.host_netlink,
                    request,
                )?,
            };

        let open_target = &mut self.open_target;
        let draft = AttachmentDraft::new(
            ctx,
            open_target,
            request,
            &self.records,
            attach_point,
            &self.host_snapshot,
        )?;
        let planned = draft.choose_addresses_and_plan(ctx, open_target, request)?;
        address::check_attachment_ips_for_dry_run(
            ctx,
            &planned.record,
            &self.host_snapshot.networks,
            |address_record| host_records.may_apply_free_address(address_record),
        )?;

        attach::add_planned_link_to_snapshot(
            &mut open_target.netns_state,
            &planned.record,
            &planned.steps,
        );
        let bridge = &request.link.name;
        self.records.push(planned.record);

        // Only the target's first attachment on a missing bridge creates that bridge. The count includes
        // the record that was just added.
        let attachments_on_bridge =
            self.records.iter().filter(|record| record.link == *bridge).count();
        let creates_bridge_again = |step: &Step| {
            attachments_on_bridge > 1
                && matches!(step, Step::AddBridge { name, .. } if name == bridge)
        };

        let nsenter_prefix = resolved_target.build_nsenter_command_prefix();
        Ok(with_mtu_pin_steps_for_dry_run(&planned.steps)
            .iter()
            .filter(|step| !creates_bridge_again(step))
            .map(|step| step.to_shell_command_in_plan(&planned.steps, &nsenter_prefix))
            .collect())
    }
}

/// Predicts the attach point of a request whose bridge or router may not exist yet. Returns `None`
/// for any other link.
fn predict_planned_bridge_or_router(
    ctx: &Context,
    new_bridges: &HashMap<IfName, Link>,
    host_snapshot: &HostSnapshot,
    request: &AttachRequest,
) -> Result<Option<ResolvedAttachPoint>> {
    let attach_point = match request.link.kind {
        // A bridge that the file creates is presented as if it existed already.
        None | Some(LinkKind::Bridge) => {
            let link = new_bridges.get(&request.link.name).cloned();
            link.map(|link| AttachPoint::Bridge(RequestedBridge::Existing(link)))
        }
        // A routed link ends in a tenant's router, which is derived from the network's settings.
        Some(LinkKind::Routed) => {
            let spec = host_snapshot.network_by_name(request.network.as_ref())?;
            let store = ctx.store_id()?;
            let (Some(name), Some(spec)) = (&request.network, spec) else {
                return Ok(None);
            };
            let router = netpipe_tenants::managed_network::network_to_router_attach_point(
                name,
                spec,
                store,
                ctx.local_fabric_overlay_config(),
            );
            router.map(AttachPoint::Router)
        }
        Some(_) => None,
    };
    Ok(attach_point.map(ResolvedAttachPoint::without_firewall_rules))
}

/// Returns the additional objects that `--prune` would remove. The list is empty if the apply
/// already prunes, if the plan has an error, or if the file has no name and so owns no objects.
pub(super) fn list_prunable_objects(
    ctx: &Context,
    topology: &Topology,
    options: &ApplyOptions,
    plan: &ApplyPlan,
) -> Vec<String> {
    let has_no_errors = plan.changes.iter().all(|(_, commands)| commands.is_ok());
    if options.prune != PruneMode::No || topology.name.is_none() || !has_no_errors {
        return Vec::new();
    }

    // Plan a second time, with `--prune`, and report what that plan has beyond the first.
    let prune_options = ApplyOptions { prune: PruneMode::Own, ..*options };

    // Discard the second plan's warnings, because they repeat the first plan's.
    let prune_plan = run_discarding_new_warnings(ctx, || build_plan(ctx, topology, &prune_options));

    let prune_changes = prune_plan.map_or_else(|_| Vec::new(), |plan| plan.changes);
    prune_changes
        .iter()
        .flat_map(|change| describe_prune_only_changes(change, &plan.changes))
        .collect()
}

/// Describes the part of a change under `--prune` that is missing from `changes_without_prune`.
fn describe_prune_only_changes(
    (change, commands): &DryRunChange,
    changes_without_prune: &[DryRunChange],
) -> Vec<String> {
    // A section's name is the plural of its objects' kind.
    let kind_name = change.kind.section_name().trim_end_matches('s');
    if change.action == ChangeAction::Remove {
        let text = format!("{kind_name} {} {}", change.name, change.what);
        return vec![text.trim_end().to_owned()];
    }

    // The object stays, but pruning may remove some of its settings. Find the same object's change
    // in the plan without `--prune`.
    let change_without_prune = changes_without_prune
        .iter()
        .find(|(other, _)| other.kind == change.kind && other.name == change.name);

    // A bridge's reasons do not cover all of its changes, and other changes may have no reasons at
    // all. In these two cases, compare the commands instead of the reasons.
    let (details, planned_details) =
        if change.kind == ResourceKind::Bridge || change.reasons.is_empty() {
            let planned_commands =
                change_without_prune.and_then(|(_, commands)| commands.as_deref().ok());
            (commands.as_deref().unwrap_or_default(), planned_commands.unwrap_or_default())
        } else {
            let planned_reasons = change_without_prune.map(|(other, _)| other.reasons.as_slice());
            (change.reasons.as_slice(), planned_reasons.unwrap_or_default())
        };

    details
        .iter()
        .filter(|detail| !planned_details.contains(detail))
        .map(|detail| format!("{kind_name} {}: {detail}", change.name))
        .collect()
}
