//! Previews an apply as commands. Each attachment of a target is planned against the state that the
//! previous ones would leave.

use std::collections::HashMap;

use super::attachment_plan::{self, AttachmentAction, AttachmentTask, TargetChangePlan};
use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyOptions, ApplyPlan, ApplyReport, ChangeAction, ChangeWithCommands, PruneMode,
    ResourceKind, host_objects, prune,
};
use netpipe_attach::attach::draft::{
    AttachPointAndMissingRules, AttachmentDraft, HostLinksAndNetworks,
};
use netpipe_attach::attach::open::open_target_with_known_peer_ends;
use netpipe_attach::attach::{self, group};
use netpipe_attach::shape;
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, links};
use netpipe_host::address;
use netpipe_host::bridge::ovs_bridge;
use netpipe_lookup::ResolvedTarget;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK};
use netpipe_spec::{AttachRequest, IfName, LinkKind, Topology, VlanId};
use netpipe_sys::link::Link;

pub(super) fn build_plan(
    ctx: &Context,
    topology: &Topology,
    options: &ApplyOptions,
) -> Result<ApplyPlan> {
    let mut survey = HostRecordsSnapshot::read(ctx, topology, options)?;
    let leaving = prune::select_objects_to_prune(&survey)?;
    survey.leaving.clone_from(&leaving.networks);
    let (early, late) = leaving.dry_run_commands(ctx);
    let mut plan = ApplyPlan {
        changes: early,
        ..ApplyPlan::default()
    };
    for section in host_objects::SECTION_PLANNERS {
        let (tasks, same) = section(&survey);
        plan.unchanged += same;
        plan.changes.extend(tasks.into_iter().map(|(change, task)| {
            let commands = task.and_then(|task| host_objects::dry_run_commands(&survey, &task));
            (change, commands)
        }));
    }
    let mut report = ApplyReport::default();
    let coming = predict_new_bridge_links(&survey)?;
    survey.simulate_detach(|owner| leaving.will_detach(owner));
    let plans = attachment_plan::plan_attachments(&survey, &mut report);
    plan.unchanged += report.unchanged;
    ctx.interrupt.fail_if_interrupted()?;
    for target in plans {
        ctx.interrupt.fail_if_interrupted()?;
        plan.changes
            .extend(dry_run_target_changes(&survey, &coming, target));
    }
    plan.changes.extend(late);
    Ok(plan)
}

/// The Linux bridges that the file's bridges and served networks will make, as they will be.
fn predict_new_bridge_links(
    host_records: &HostRecordsSnapshot<'_>,
) -> Result<HashMap<IfName, Link>> {
    let ctx = host_records.ctx;
    let topology = host_records.topology;
    let bridge = |name: &IfName| Link {
        name: name.to_string(),
        kind: Some("bridge".into()),
        mtu: 1500,
        up: true,
        alias: Some(PERMANENT_BRIDGE_OWNER_MARK.into()),
        knows_vlans: true,
        default_pvid: VlanId::new(1),
        ..Link::default()
    };
    let mut all = HashMap::new();
    for item in topology
        .bridges
        .iter()
        .filter(|item| !item.ovs && host_records.is_bridge_to_be_created(&item.name))
    {
        let mut link = bridge(&item.name);
        link.mtu = item.mtu.map_or(link.mtu, |mtu| mtu.0);
        link.vlan_filtering = item.vlans.is_some();
        all.insert(item.name.clone(), link);
    }
    let specs = topology.networks.iter().map(|item| &item.request.spec);
    for spec in specs.filter(|spec| spec.is_managed()) {
        let Some(name) = &spec.bridge else { continue };
        let is_missing = !host_records.is_bridge_to_be_created(name)
            && links::find(&mut ctx.open_host_netlink()?, name)?.is_none();
        if is_missing && !ovs_bridge::name_refers_to_ovs(ctx, name)? {
            all.entry(name.clone()).or_insert_with(|| bridge(name));
        }
        if let Some(link) = all.get_mut(name) {
            link.vlan_filtering |= spec.vlan.is_some();
        }
    }
    Ok(all)
}

fn dry_run_target_changes(
    host_records: &HostRecordsSnapshot<'_>,
    coming: &HashMap<IfName, Link>,
    plan: TargetChangePlan,
) -> Vec<ChangeWithCommands> {
    let place = match plan.place {
        Ok(place) => place,
        Err(error) => {
            let mut error = Some(error);
            let changes = plan.items.into_iter().map(|item| {
                let told = error.take().map_or(Ok(Vec::new()), Err);
                (item.change, told)
            });
            return changes.collect();
        }
    };
    let asked: Vec<_> = plan.items.iter().map(|item| &item.request).collect();
    let mut scene = SimulatedTarget::new(host_records, &place, &asked);
    let changes = plan.items.into_iter().map(|item| {
        if let AttachmentAction::Refused(error) = item.verdict {
            return (item.change, Err(error));
        }
        let commands = match &mut scene {
            Ok(scene) => scene.simulate_task_commands(host_records, coming, &item),
            Err(error) => Err(Error::failed(error.to_string())),
        };
        (item.change, commands)
    });
    changes.collect()
}

/// A target's predicted state.
struct SimulatedTarget<'a> {
    site: OpenTarget<'a>,
    records: Vec<AttachmentRecord>,
    common: HostLinksAndNetworks,
}

impl<'a> SimulatedTarget<'a> {
    fn new(
        host_records: &HostRecordsSnapshot<'_>,
        resolved_target: &'a ResolvedTarget,
        asked: &[&AttachRequest],
    ) -> Result<Self> {
        let records = host_records
            .attachments
            .get(&resolved_target.target)
            .cloned();
        let records = records.unwrap_or_default();
        let veths = host_records.veths.get(&resolved_target.target).cloned();
        let veths = veths.unwrap_or_default();
        let mut site = open_target_with_known_peer_ends(
            host_records.ctx,
            resolved_target,
            asked,
            &records,
            veths,
        )?;
        host_records.hide_detached_links(&resolved_target.target, &mut site.inside);
        Ok(Self {
            site,
            records,
            common: HostLinksAndNetworks::from_networks(host_records.networks_after_apply()),
        })
    }

    fn simulate_task_commands(
        &mut self,
        host_records: &HostRecordsSnapshot<'_>,
        coming: &HashMap<IfName, Link>,
        item: &AttachmentTask,
    ) -> Result<Vec<String>> {
        let ctx = host_records.ctx;
        let mut request = item.request.clone();
        if let Some(record) = &item.record {
            request.ifname = Some(record.owner.ifname.clone());
        }
        match item.verdict {
            AttachmentAction::New if !request.needs_peer_nic_or_lease() => {}
            AttachmentAction::Replace => {
                request.replace = true;
                let mut common =
                    HostLinksAndNetworks::from_networks(host_records.networks_after_apply());
                if let Some(segment) =
                    predict_planned_bridge_or_router(ctx, coming, &common, &request)?
                {
                    common.insert_planned_link(&request, segment);
                }
                return attach::dry_run_exact_attach(ctx, &request, common, |held| {
                    host_records.may_free_address(held)
                });
            }
            AttachmentAction::Repair | AttachmentAction::Update => return Ok(Vec::new()),
            AttachmentAction::Reshape => {
                let Some(record) = &item.record else {
                    return Ok(Vec::new());
                };
                let owner = &record.owner;
                return shape::dry_run_shaping(ctx, &owner.target, &owner.ifname, request.shape);
            }
            _ => return attach::dry_run_attach(ctx, &request, None),
        }
        let place = self.site.place;
        let segment = match predict_planned_bridge_or_router(ctx, coming, &self.common, &request)? {
            Some(segment) => segment,
            None => self
                .common
                .resolve_link_cached(ctx, &mut self.site.host, &request)?,
        };
        let site = &mut self.site;
        let draft =
            AttachmentDraft::new(ctx, site, &request, &self.records, segment, &self.common)?;
        let planned = draft.choose_addresses_and_plan(ctx, site, &request)?;
        address::check_attachment_ips_for_dry_run(
            ctx,
            &planned.record,
            &self.common.networks,
            |held| host_records.may_free_address(held),
        )?;
        group::add_planned_link_to_snapshot(&mut site.inside, &planned.record, &planned.steps);
        self.records.push(planned.record);
        let enter = place.nsenter_command();
        let steps = planned.steps.iter();
        let shown = steps.filter(|step| !is_duplicate_bridge_step(step, &request.link.name, self));
        Ok(shown.map(|step| step.to_shell_command(&enter)).collect())
    }
}

/// The segment of a request whose bridge or router may not exist yet.
fn predict_planned_bridge_or_router(
    ctx: &Context,
    coming: &HashMap<IfName, Link>,
    host_snapshot: &HostLinksAndNetworks,
    request: &AttachRequest,
) -> Result<Option<AttachPointAndMissingRules>> {
    let attach_point = match request.link.kind {
        None | Some(LinkKind::Bridge) => {
            let link = coming.get(&request.link.name).cloned();
            link.map(|link| AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link)))
        }
        Some(LinkKind::Routed) => {
            let spec = host_snapshot.network_by_name(request.network.as_ref())?;
            let store = ctx.store_id()?;
            let gateway = request.network.as_ref().zip(spec);
            let gateway = gateway.and_then(|(name, spec)| {
                netpipe_tenants::managed_network::network_to_router_attach_point(
                    name,
                    spec,
                    store,
                    ctx.fabric_overlay(),
                )
            });
            gateway.map(AttachPoint::Router)
        }
        Some(_) => None,
    };
    Ok(attach_point.map(AttachPointAndMissingRules::without_firewall_rules))
}

/// Whether the step creates a bridge that an earlier attachment of the same target already creates.
fn is_duplicate_bridge_step(step: &Step, bridge: &IfName, scene: &SimulatedTarget<'_>) -> bool {
    let again = matches!(step, Step::AddBridge { name, .. } if name == bridge);
    let users = scene.records.iter().filter(|record| record.link == *bridge);
    again && users.count() > 1
}

/// The further objects that `--prune` would remove. The list is empty if the plan has an error, or
/// if the file has no name and so owns no objects.
pub(super) fn list_prunable_objects(
    ctx: &Context,
    topology: &Topology,
    options: &ApplyOptions,
    plan: &ApplyPlan,
) -> Vec<String> {
    let is_whole = plan.changes.iter().all(|(_, commands)| commands.is_ok());
    if options.prune != PruneMode::No || topology.name.is_none() || !is_whole {
        return Vec::new();
    }
    let pruning = ApplyOptions {
        prune: PruneMode::Own,
        ..*options
    };
    // Discard the second plan's warnings, which repeat the first one's.
    let warnings = ctx.take_warnings();
    let more = self::build_plan(ctx, topology, &pruning);
    let _ = ctx.take_warnings();
    warnings.into_iter().for_each(|warning| ctx.warn(warning));
    let more = more.map_or_else(|_| Vec::new(), |more| more.changes);
    more.iter()
        .flat_map(|change| describe_prune_only_changes(change, &plan.changes))
        .collect()
}

fn describe_prune_only_changes(
    (change, commands): &ChangeWithCommands,
    planned: &[ChangeWithCommands],
) -> Vec<String> {
    let word = change.sort.section_name().trim_end_matches('s');
    if change.action == ChangeAction::Remove {
        let text = format!("{word} {} {}", change.name, change.what);
        return vec![text.trim_end().to_owned()];
    }
    let same =
        |(one, _): &&ChangeWithCommands| (one.sort, &one.name) == (change.sort, &change.name);
    let known = planned.iter().find(same);
    let is_told = |reason: &String| known.is_some_and(|(one, _)| one.reasons.contains(reason));
    let mut more: Vec<&String> = change.reasons.iter().collect();
    more.retain(|reason| !is_told(reason));
    if change.sort == ResourceKind::Bridge || change.reasons.is_empty() {
        // A bridge's reasons are only its drift, so compare its commands.
        let known = known.and_then(|(_, commands)| commands.as_ref().ok());
        let commands = commands.iter().flatten();
        more = commands
            .filter(|command| known.is_none_or(|known| !known.contains(command)))
            .collect();
    }
    let more = more.into_iter();
    more.map(|what| format!("{word} {}: {what}", change.name))
        .collect()
}
