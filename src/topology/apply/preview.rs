//! Previews an apply as commands. Each attachment of a target is planned against the state that the
//! previous ones would leave.

use std::collections::HashMap;

use super::assess::{self, Item, TargetPlan, Verdict};
use super::survey::Survey;
use super::{Change, Options, Plan, Report, host, prune};
use crate::error::{Error, Result};
use crate::ops::attachment::attach::draft::{Common, Draft, Segment};
use crate::ops::attachment::attach::open::open_among;
use crate::ops::attachment::attach::{self, group};
use crate::ops::attachment::shape;
use crate::ops::targets::site::Site;
use crate::ops::{Context, address};
use crate::plan::Step;
use crate::registry::record::{AttachmentRecord, OWN_BRIDGE};
use crate::resolve::Place;
use crate::resolve::host::{AttachPoint, Bridge};
use crate::spec::{Attachment, IfName, LinkKind, Topology, VlanId};
use crate::sys::link::Link;

pub(super) fn plan(ctx: &Context, topology: &Topology, options: &Options) -> Result<Plan> {
    let mut survey = Survey::read(ctx, topology, options)?;
    let leaving = prune::leaving(&survey)?;
    survey.leaving.clone_from(leaving.networks());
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
    let coming = coming(&survey);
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

/// The file's bridges that do not exist yet, as they will be.
fn coming(survey: &Survey<'_>) -> HashMap<IfName, Link> {
    let missing = survey
        .topology
        .bridges
        .iter()
        .filter(|item| !item.ovs && survey.is_coming(&item.name));
    missing
        .map(|item| {
            let link = Link {
                name: item.name.to_string(),
                kind: Some("bridge".into()),
                mtu: item.mtu.map_or(1500, |mtu| mtu.0),
                up: true,
                alias: Some(OWN_BRIDGE.into()),
                knows_vlans: true,
                vlan_filtering: item.vlans.is_some(),
                default_pvid: VlanId::new(1),
                ..Link::default()
            };
            (item.name.clone(), link)
        })
        .collect()
}

fn of_target(
    survey: &Survey<'_>,
    coming: &HashMap<IfName, Link>,
    plan: TargetPlan,
) -> Vec<(Change, Result<Vec<String>>)> {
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
    let changes = plan.items.into_iter().map(|mut item| {
        let commands = match (
            &mut scene,
            std::mem::replace(&mut item.verdict, Verdict::Same),
        ) {
            (_, Verdict::Refused(error)) => Err(error),
            (Ok(scene), verdict) => {
                item.verdict = verdict;
                scene.commands(survey, coming, &item)
            }
            (Err(error), _) => Err(Error::failed(error.to_string())),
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
        let mut networks = survey.network_specs();
        for item in &survey.topology.networks {
            networks.retain(|(name, _)| *name != item.name);
            networks.push((item.name.clone(), item.spec.clone()));
        }
        let veths = survey.veths.get(&place.target).cloned();
        Ok(Self {
            site: open_among(
                survey.ctx,
                place,
                asked,
                &records,
                veths.unwrap_or_default(),
            )?,
            records,
            common: Common::of(networks),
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
            Verdict::New if !request.stands_alone() => {}
            Verdict::New => return attach::dry_run(ctx, &request, None),
            Verdict::Anew => {
                request.replace = true;
                return attach::preview(ctx, &request, None, true);
            }
            Verdict::Repair => return Ok(Vec::new()),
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
        let segment = self.segment(ctx, coming, &request)?;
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

    fn segment(
        &mut self,
        ctx: &Context,
        coming: &HashMap<IfName, Link>,
        request: &Attachment,
    ) -> Result<Segment> {
        let link = coming.get(&request.link.name);
        let is_bridge = matches!(request.link.kind, None | Some(LinkKind::Bridge));
        if let Some(link) = link.filter(|_| is_bridge) {
            let attach_point = AttachPoint::Bridge(Bridge::Existing(link.clone()));
            return Ok(Segment::bare(attach_point));
        }
        self.common.segment(ctx, &mut self.site.host, request)
    }
}

/// Whether the step creates a bridge that an earlier attachment of the same target already creates.
fn made_before(step: &Step, bridge: &IfName, scene: &Scene<'_>) -> bool {
    let again = matches!(step, Step::AddBridge { name, .. } if name == bridge);
    let users = scene.records.iter().filter(|record| record.link == *bridge);
    again && users.count() > 1
}
