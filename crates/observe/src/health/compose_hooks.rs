//! The check of `netpipe status` for Compose projects that may differ from their files: a hook has
//! failed, the sidecar has stopped early, or a deleted hook may be left over. The containers work in
//! all these cases, so nothing else shows the fault.

use std::collections::BTreeMap;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ShellCommand, command};
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_registry::compose_hooks::{
    HookCommand, HookHostObjectId, HookTarget, ProjectHooksRecord, RecordedHook, SidecarRun,
};
use netpipe_spec::labels::{compose_project_and_service, is_one_off};

/// Finds Compose projects whose last run of hooks failed or did not finish.
pub(super) fn find_failed_or_unfinished_hooks(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<Finding>> {
    // The cause for each sidecar, by its project and its Compose service.
    let mut causes = BTreeMap::new();
    let mut findings = Vec::new();
    for record in read_readable_hook_records(ctx)? {
        let is_in_project = |container: &ListedContainer| {
            compose_project_and_service(&container.labels)
                .is_some_and(|(project, _)| project == record.project)
        };
        // A project that has no container left has probably been taken down, and is not reported.
        if !containers.iter().any(is_in_project) {
            continue;
        }
        findings.extend(find_objects_left_by_stale_hooks(ctx, &record)?);
        if let Some(run) = find_unfinished_sidecar_hook_run(&record.hooks, containers) {
            causes.insert((record.project, run.service.clone()), "its hooks have not finished");
        }
    }

    for sidecar in containers.iter().filter(|container| has_failed_hook(container)) {
        if let Some(names) = compose_project_and_service(&sidecar.labels) {
            causes.insert(names, "a hook has failed or was skipped");
        }
    }

    findings.extend(causes.into_iter().map(|((project, service), cause)| {
        let detail = format!("project `{project}` may differ from its file, because {cause}");
        let fix = format!(
            "in the project, correct any error in `{}`, and run the hooks again: {}",
            command!("docker compose logs", service),
            command!("docker compose up -d --force-recreate", service)
        );
        FindingCode::HookFailed.finding(project, detail).with_fix(fix)
    }));
    Ok(findings)
}

/// Names what each hook that may be left over has added, with the command that removes it. Later
/// hooks come first, because they may use the objects of earlier ones.
fn find_objects_left_by_stale_hooks(
    ctx: &Context,
    record: &ProjectHooksRecord,
) -> Result<Vec<Finding>> {
    let (left_over, mut current): (Vec<_>, Vec<_>) =
        record.hooks.iter().partition(|hook| hook.is_unconfirmed_by_later_run());
    current.retain(|hook| !hook.expired);

    let mut findings = Vec::new();
    for hook in left_over.into_iter().rev() {
        let rerun = command!("docker compose up -d --force-recreate", hook.run.service);
        let mut report = |name: String, removal: ShellCommand, is_shared: bool| {
            let project = &record.project;
            let (what, fix) = if is_shared {
                (
                    "some settings of ",
                    format!("to reset them, run in the project: {removal} && {rerun}"),
                )
            } else {
                (
                    "",
                    format!(
                        "if `up` was interrupted, run `{rerun}` in the project; otherwise: {removal}"
                    ),
                )
            };
            let detail =
                format!("{what}{name} may be left over from a deleted hook of project `{project}`");
            findings.push(FindingCode::HookFailed.finding(project.clone(), detail).with_fix(fix));
        };

        if let Some(subject) = hook.objects().first() {
            let is_shared = current.iter().any(|other| other.objects().contains(subject));
            report(subject.to_string(), build_removal_command(subject), is_shared);
        }
        for link in &hook.links {
            let owner = ctx.attachment_id(&link.target, &link.ifname);
            let Some(attachment) = ctx.registry()?.attachment(&owner)? else {
                continue;
            };
            let name = format!("`{}` of `{}`", link.ifname, link.target);
            if !matches!(hook.request, HookCommand::Shape(_)) {
                let is_shared = current
                    .iter()
                    .any(|other| other.find_interface_requested_by_hook(&owner).is_some());
                report(name, command!("netpipe detach", link.target, link.ifname), is_shared);
            } else if attachment.shape.is_some() {
                let removal = command!("netpipe shape", link.target, link.ifname, "--clear");
                report(format!("the shaping of {name}"), removal, false);
            }
        }
    }
    Ok(findings)
}

fn build_removal_command(object: &HookHostObjectId) -> ShellCommand {
    match object {
        HookHostObjectId::DirectRoute(subnet) => command!("netpipe direct-route del", subnet),
        HookHostObjectId::Tunnel(name) => command!("netpipe tunnel del", name),
        HookHostObjectId::Peer { tunnel, address } => {
            command!("netpipe tunnel peer del", tunnel, address)
        }
        HookHostObjectId::Vlans { bridge, port, ids } => {
            command!("netpipe vlan del", bridge, port, ids)
        }
        HookHostObjectId::Port { bridge, nic } => command!("netpipe bridge port del", bridge, nic),
        HookHostObjectId::Network(name) => command!("netpipe network del", name),
        HookHostObjectId::Bridge(name) => command!("netpipe bridge del", name),
    }
}

fn read_readable_hook_records(ctx: &Context) -> Result<Vec<ProjectHooksRecord>> {
    let results = ctx.registry()?.list_hooks()?;
    Ok(results.into_iter().flatten().collect())
}

fn is_netpipe_sidecar_container(container: &ListedContainer) -> bool {
    container.command.contains("NETPIPE_SIDECAR")
}

/// Returns whether the container has been running for less than a minute. Its status is then such as
/// "Up 5 seconds".
pub(super) fn has_run_for_under_a_minute(container: &ListedContainer) -> bool {
    container.state == "running" && container.status.contains("second")
}

/// Returns whether a container is a sidecar whose hook failed. After a failed hook, the sidecar's
/// main process exits with 2, or the hook's wrapper kills that process with SIGUSR1 (status 138).
fn has_failed_hook(container: &ListedContainer) -> bool {
    ["Exited (2)", "Exited (138)"].iter().any(|status| container.status.starts_with(status))
        && is_netpipe_sidecar_container(container)
        && !is_one_off(&container.labels)
}

/// Finds a run of a Compose sidecar that stopped before executing all its hooks. A sidecar's latest
/// run is unfinished if hooks of an earlier run are still recorded, because a complete run repeats
/// or undoes them. A sidecar that started less than a minute ago is ignored, because its hooks may
/// still be running.
fn find_unfinished_sidecar_hook_run<'h>(
    hooks: &'h [RecordedHook],
    containers: &[ListedContainer],
) -> Option<&'h SidecarRun> {
    let runs: Vec<_> = hooks
        .iter()
        .filter(|hook| !hook.expired && !hook.is_unconfirmed_by_later_run())
        .map(|hook| &hook.run)
        .collect();
    for &run in &runs {
        let mut numbers_of_same_sidecar = Vec::new();
        for other in &runs {
            if other.service == run.service {
                numbers_of_same_sidecar.push(other.number);
            }
        }

        let is_latest = numbers_of_same_sidecar.iter().all(|number| *number <= run.number);
        let has_earlier_hooks = numbers_of_same_sidecar.iter().any(|number| *number < run.number);
        let may_be_in_progress = containers.iter().any(|container| {
            container.id == run.container && has_run_for_under_a_minute(container)
        });
        if is_latest && has_earlier_hooks && !may_be_in_progress {
            return Some(run);
        }
    }
    None
}

/// Returns the name of the first container of each service that Compose hooks should have attached.
/// The names follow Compose's default, `PROJECT-SERVICE-1`.
pub(super) fn list_hook_target_containers(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let mut rebooted_projects = Vec::new();
    for record in read_readable_hook_records(ctx)? {
        for hook in record.hooks.iter().filter(|hook| !hook.expired) {
            if let Some(HookTarget::Service(service)) = hook.target() {
                names.push(format!("{}-{service}-1", record.project));
            }
        }
        if record.boot_id != ctx.boot_id()? {
            rebooted_projects.push(record.project);
        }
    }

    // Also add the services in each sidecar's `depends_on`, because the recorded hooks can be
    // incomplete. Hooks after a failed hook never run.
    for container in containers {
        let is_rebooted = compose_project_and_service(&container.labels)
            .is_some_and(|(project, _)| rebooted_projects.contains(&project));
        // A failed hook stops its sidecar. So assume that a sidecar has recorded all its hooks if
        // it is running, or if the host has rebooted since they were recorded.
        let has_complete_record = is_netpipe_sidecar_container(container)
            && (container.state == "running" || is_rebooted);
        if !has_complete_record {
            names.extend(list_sidecar_depends_on_containers(container).unwrap_or_default());
        }
    }
    Ok(names)
}

/// For the Compose service named `netpipe` (the sidecar), returns the name of the first container
/// of each service in its `depends_on`. Returns `None` for other containers.
fn list_sidecar_depends_on_containers(container: &ListedContainer) -> Option<Vec<String>> {
    let (project, _) = compose_project_and_service(&container.labels)
        .filter(|(_, service)| service.as_str() == "netpipe")?;
    let depends_on = container.labels.get("com.docker.compose.depends_on")?;
    let names = depends_on
        .split(',')
        .filter_map(|dependency| dependency.split(':').next())
        .map(|service| format!("{project}-{service}-1"))
        .collect();
    Some(names)
}
