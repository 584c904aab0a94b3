//! Previews an apply as commands. Each attachment of a target is planned against the state that the
//! previous ones would leave.

use std::collections::HashMap;

use super::assess::{self, Item, TargetPlan, Verdict};
use super::survey::Survey;
use super::{Action, Options, Plan, Planned, Prune, Report, Sort, host, prune};
use netpipe_attach::attach::draft::{Common, Draft, Segment};
use netpipe_attach::attach::open::open_among;
use netpipe_attach::attach::{self, group};
use netpipe_attach::shape;
use netpipe_base::{Error, Result};
use netpipe_context::targets::site::Site;
use netpipe_context::{Context, links};
use netpipe_host::address;
use netpipe_host::bridge::ovs_bridge;
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentRecord, OWN_BRIDGE};
use netpipe_resolve::Place;
use netpipe_resolve::host::{AttachPoint, Bridge};
use netpipe_spec::{Attachment, IfName, LinkKind, Topology, VlanId};
use netpipe_sys::link::Link;

pub(super) fn plan(ctx: &Context, topology: &Topology, options: &Options) -> Result<Plan> {
    let mut survey = Survey::read(ctx, topology, options)?;
    let leaving = prune::leaving(&survey)?;
    survey.leaving.clone_from(&leaving.networks);
    let (early, late) = leaving.commands(ctx);
    let mut plan = Plan {
        changes: early,
        ..Plan::default()
    };
    for section in host::SECTIONS {
        let (tasks, same) = section(&survey);
        plan.unchanged += same;
        plan.changes.extend(tasks.into_iter().map(|(change, task)| {
            let commands = task.and_then(|task| host::commands(&survey, &task));
            (change, commands)
        }));
    }
    let mut report = Report::default();
    let coming = coming(&survey)?;
    survey.detach(|owner| leaving.detaches(owner));
    let plans = assess::attachments(&survey, &mut report);
    plan.unchanged += report.unchanged;
    ctx.interrupt.check()?;
    for target in plans {
        ctx.interrupt.check()?;
        plan.changes.extend(of_target(&survey, &coming, target));
    }
    plan.changes.extend(late);
    Ok(plan)
}

/// The Linux bridges that the file's bridges and served networks will make, as they will be.
fn coming(survey: &Survey<'_>) -> Result<HashMap<IfName, Link>> {
    let (ctx, topology) = (survey.ctx, survey.topology);
    let bridge = |name: &IfName| Link {
        name: name.to_string(),
        kind: Some("bridge".into()),
        mtu: 1500,
        up: true,
        alias: Some(OWN_BRIDGE.into()),
        knows_vlans: true,
        default_pvid: VlanId::new(1),
        ..Link::default()
    };
    let mut all = HashMap::new();
    for item in topology
        .bridges
        .iter()
        .filter(|item| !item.ovs && survey.is_coming(&item.name))
    {
        let mut link = bridge(&item.name);
        link.mtu = item.mtu.map_or(link.mtu, |mtu| mtu.0);
        link.vlan_filtering = item.vlans.is_some();
        all.insert(item.name.clone(), link);
    }
    let specs = topology.networks.iter().map(|item| &item.request.spec);
    for spec in specs.filter(|spec| spec.is_served()) {
        let Some(name) = &spec.bridge else { continue };
        let is_missing =
            !survey.is_coming(name) && links::find(&mut ctx.host_netlink()?, name)?.is_none();
        if is_missing && !ovs_bridge::is_meant(ctx, name)? {
            all.entry(name.clone()).or_insert_with(|| bridge(name));
        }
        if let Some(link) = all.get_mut(name) {
            link.vlan_filtering |= spec.vlan.is_some();
        }
    }
    Ok(all)
}

fn of_target(
    survey: &Survey<'_>,
    coming: &HashMap<IfName, Link>,
    plan: TargetPlan,
) -> Vec<Planned> {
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
    let mut scene = Scene::new(survey, &place, &asked);
    let changes = plan.items.into_iter().map(|item| {
        if let Verdict::Refused(error) = item.verdict {
            return (item.change, Err(error));
        }
        let commands = match &mut scene {
            Ok(scene) => scene.commands(survey, coming, &item),
            Err(error) => Err(Error::failed(error.to_string())),
        };
        (item.change, commands)
    });
    changes.collect()
}

/// A target's predicted state.
struct Scene<'a> {
    site: Site<'a>,
    records: Vec<AttachmentRecord>,
    common: Common,
}

impl<'a> Scene<'a> {
    fn new(survey: &Survey<'_>, place: &'a Place, asked: &[&Attachment]) -> Result<Self> {
        let records = survey.attachments.get(&place.target).cloned();
        let records = records.unwrap_or_default();
        let veths = survey.veths.get(&place.target).cloned();
        let veths = veths.unwrap_or_default();
        let mut site = open_among(survey.ctx, place, asked, &records, veths)?;
        survey.forget_detached(&place.target, &mut site.inside);
        Ok(Self {
            site,
            records,
            common: Common::of(survey.future_networks()),
        })
    }

    fn commands(
        &mut self,
        survey: &Survey<'_>,
        coming: &HashMap<IfName, Link>,
        item: &Item,
    ) -> Result<Vec<String>> {
        let ctx = survey.ctx;
        let mut request = item.request.clone();
        if let Some(record) = &item.record {
            request.ifname = Some(record.owner.ifname.clone());
        }
        match item.verdict {
            Verdict::New if !request.reaches_out() => {}
            Verdict::Replace => {
                request.replace = true;
                let mut common = Common::of(survey.future_networks());
                if let Some(segment) = foreseen(ctx, coming, &common, &request)? {
                    common.assume(&request, segment);
                }
                return attach::preview_exactly(ctx, &request, common, |held| {
                    survey.may_free(held)
                });
            }
            Verdict::Repair | Verdict::Update => return Ok(Vec::new()),
            Verdict::Reshape => {
                let Some(record) = &item.record else {
                    return Ok(Vec::new());
                };
                let owner = &record.owner;
                return shape::dry_run(ctx, &owner.target, &owner.ifname, request.shape);
            }
            _ => return attach::dry_run(ctx, &request, None),
        }
        let place = self.site.place;
        let segment = match foreseen(ctx, coming, &self.common, &request)? {
            Some(segment) => segment,
            None => self.common.segment(ctx, &mut self.site.host, &request)?,
        };
        let site = &mut self.site;
        let draft = Draft::new(ctx, site, &request, &self.records, segment, &self.common)?;
        let planned = draft.finish(ctx, site, &request)?;
        address::foresee(ctx, &planned.record, &self.common.networks, |held| {
            survey.may_free(held)
        })?;
        group::foresee(&mut site.inside, &planned.record, &planned.steps);
        self.records.push(planned.record);
        let enter = place.enter();
        let steps = planned.steps.iter();
        let shown = steps.filter(|step| !made_before(step, &request.link.name, self));
        Ok(shown.map(|step| step.command(&enter)).collect())
    }
}

/// The segment of a request whose bridge or router may not exist yet.
fn foreseen(
    ctx: &Context,
    coming: &HashMap<IfName, Link>,
    common: &Common,
    request: &Attachment,
) -> Result<Option<Segment>> {
    let attach_point = match request.link.kind {
        None | Some(LinkKind::Bridge) => {
            let link = coming.get(&request.link.name).cloned();
            link.map(|link| AttachPoint::Bridge(Bridge::Existing(link)))
        }
        Some(LinkKind::Routed) => {
            let (spec, store) = (common.network(request.network.as_ref())?, ctx.store_id()?);
            let gateway = request.network.as_ref().zip(spec);
            let gateway = gateway.and_then(|(name, spec)| {
                netpipe_tenants::served::gateway(name, spec, store, ctx.overlay())
            });
            gateway.map(AttachPoint::Router)
        }
        Some(_) => None,
    };
    Ok(attach_point.map(Segment::bare))
}

/// Whether the step creates a bridge that an earlier attachment of the same target already creates.
fn made_before(step: &Step, bridge: &IfName, scene: &Scene<'_>) -> bool {
    let again = matches!(step, Step::AddBridge { name, .. } if name == bridge);
    let users = scene.records.iter().filter(|record| record.link == *bridge);
    again && users.count() > 1
}

/// The further objects that `--prune` would remove. The list is empty if the plan has an error, or
/// if the file has no name and so owns no objects.
pub(super) fn without_prune(
    ctx: &Context,
    topology: &Topology,
    options: &Options,
    plan: &Plan,
) -> Vec<String> {
    let is_whole = plan.changes.iter().all(|(_, commands)| commands.is_ok());
    if options.prune != Prune::No || topology.name.is_none() || !is_whole {
        return Vec::new();
    }
    let pruning = Options {
        prune: Prune::Own,
        ..*options
    };
    // Discard the second plan's warnings, which repeat the first one's.
    let warnings = ctx.warnings();
    let more = self::plan(ctx, topology, &pruning);
    let _ = ctx.warnings();
    warnings.into_iter().for_each(|warning| ctx.warn(warning));
    let more = more.map_or_else(|_| Vec::new(), |more| more.changes);
    more.iter()
        .flat_map(|change| beyond(change, &plan.changes))
        .collect()
}

fn beyond((change, commands): &Planned, planned: &[Planned]) -> Vec<String> {
    let word = change.sort.section().trim_end_matches('s');
    if change.action == Action::Remove {
        let text = format!("{word} {} {}", change.name, change.what);
        return vec![text.trim_end().to_owned()];
    }
    let same = |(one, _): &&Planned| (one.sort, &one.name) == (change.sort, &change.name);
    let known = planned.iter().find(same);
    let is_told = |reason: &String| known.is_some_and(|(one, _)| one.reasons.contains(reason));
    let mut more: Vec<&String> = change.reasons.iter().collect();
    more.retain(|reason| !is_told(reason));
    if change.sort == Sort::Bridge || change.reasons.is_empty() {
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
