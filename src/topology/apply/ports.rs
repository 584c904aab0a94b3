//! Lets published ports move between a file's attachments, in whichever order these come.

use super::assess::{TargetPlan, Verdict};
use crate::ops::Context;
use crate::ops::attachment::publish;
use crate::spec::Publish;

/// Takes from the attachments that are about to be made anew the ports that others are to get.
pub(super) fn hand_over(ctx: &Context, plans: &mut [TargetPlan]) {
    let can_run = |plan: &TargetPlan| {
        let is_refused = |verdict: &Verdict| matches!(verdict, Verdict::Refused(_));
        plan.place.is_ok() && !plan.items.iter().any(|item| is_refused(&item.verdict))
    };
    let items = plans
        .iter()
        .filter(|plan| can_run(plan))
        .flat_map(|plan| &plan.items);
    let wanted: Vec<Publish> = items
        .flat_map(|item| item.request.publish.iter().copied())
        .collect();
    let plans = plans.iter_mut().filter(|plan| can_run(plan));
    for item in plans.flat_map(|plan| &mut plan.items) {
        let (Verdict::Anew, Some(record)) = (&item.verdict, &item.record) else {
            continue;
        };
        let own = &item.request.publish;
        let mut kept = record.publish.clone();
        kept.retain(|port| {
            !wanted
                .iter()
                .any(|it| !own.contains(it) && it.clash(port).is_some())
        });
        if kept.len() < record.publish.len() {
            match ctx.unless_stopped(|| publish::set(ctx, record, kept)) {
                Ok(now) => item.record = Some(now),
                Err(error) => ctx.warn(format!("{} keeps its ports: {error}", item.change.name)),
            }
        }
    }
}
