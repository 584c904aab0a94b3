//! Frees the published ports that a topology file moves from one attachment to another.

use std::collections::HashSet;

use super::attachment_plan::{AttachmentAction, AttachmentTask, TargetChangePlan};
use netpipe_attach::publish;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortIndex, PortMapping};

/// Closes the published ports that the file moves from one attachment to another, before any
/// attachment is changed.
///
/// Suppose `old` publishes port 8080, and the file now gives that port to `new`. If `new` were
/// applied first, the port would still be taken. Freeing such ports in advance lets them move in
/// any order. A rollback of the target does not publish these ports again.
pub(super) fn unpublish_reassigned_ports(ctx: &Context, plans: &mut [TargetChangePlan]) {
    // A target that was not found, or that has a refused task, will not be changed. It neither
    // gives ports up nor takes them.
    let can_run = |plan: &TargetChangePlan| {
        let is_rejected =
            |action: &AttachmentAction| matches!(action, AttachmentAction::Rejected(_));
        plan.resolved_target.is_ok() && !plan.tasks.iter().any(|task| is_rejected(&task.action))
    };

    let mut requested_ports = Vec::new();
    let runnable_plans = plans.iter().filter(|plan| can_run(plan));
    for task in runnable_plans.flat_map(|plan| &plan.tasks) {
        for port in &task.request.publish {
            requested_ports.push((task.change.name.clone(), *port));
        }
    }

    let runnable_plans = plans.iter_mut().filter(|plan| can_run(plan));
    for task in runnable_plans.flat_map(|plan| &mut plan.tasks) {
        let Some(record) = task.record.as_ref().filter(|_| task.gives_up_ports) else {
            continue;
        };
        let kept_ports = ports_not_reassigned(task, record, &requested_ports);
        if kept_ports.len() == record.publish.len() {
            continue;
        }

        let result = ctx
            .run_unless_interrupted(|| publish::replace_published_ports(ctx, record, kept_ports));
        match result {
            Ok(updated) => task.record = Some(updated),
            Err(error) => ctx.warn(format!("{} keeps its ports: {error}", task.change.name)),
        }
    }
}

/// Returns the record's published ports that no other attachment requests. `requested_ports` has
/// each port in the file, with the name of the attachment that requests it.
fn ports_not_reassigned(
    task: &AttachmentTask,
    record: &AttachmentRecord,
    requested_ports: &[(String, PortMapping)],
) -> Vec<PortMapping> {
    // Backends of one service may share published ports. If this attachment stays in its service,
    // keep each port that it still requests, even if another attachment requests that port too.
    let desired = task.decision.as_ref().map(|decision| &decision.desired);
    let keeps_service = record.service_owning_published_ports()
        == desired.and_then(|desired| desired.services.first());
    let own_ports: HashSet<&PortMapping> = task.request.publish.iter().collect();
    let is_shared = |port: &PortMapping| keeps_service && own_ports.contains(port);

    let recorded: PortIndex = record.publish.iter().collect();
    let reassigned: PortIndex = requested_ports
        .iter()
        .filter(|(requester, port)| {
            recorded.conflicts_with(port) && *requester != task.change.name && !is_shared(port)
        })
        .map(|(_, port)| port)
        .collect();
    let mut kept_ports = record.publish.clone();
    kept_ports.retain(|port| !reassigned.conflicts_with(port));
    kept_ports
}
