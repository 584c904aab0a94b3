//! The check of `netpipe status` for Compose projects whose netpipe commands have not all taken
//! effect.
//!
//! A Compose project can contain a netpipe container, the sidecar, in which Compose runs commands
//! such as `netpipe attach web br0 auto`. Each command is a hook, and one pass through all of them
//! is a run. netpipe records the hooks, and marks one as expired if a later run has replaced it, or
//! has ended without it.
//!
//! Suppose the user edits the file, and the second of three hooks then fails. The third never runs,
//! and its old version stays in effect. The containers work, but the network no longer matches the
//! file. This check recognises that case by the sidecar's exit status, or by unexpired hooks from
//! two different runs.

use std::collections::BTreeMap;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, command};
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_registry::compose_hooks::{HookTarget, ProjectHooksRecord, RecordedHook, SidecarRun};
use netpipe_spec::labels::{compose_project_and_service, is_one_off};

/// Finds Compose projects whose last run of hooks failed or did not finish. The hooks of earlier
/// runs stay in effect in that case, so no container shows the fault.
pub(super) fn find_failed_or_unfinished_hooks(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<Finding>> {
    // The cause for each sidecar, by its project and its Compose service.
    let mut causes = BTreeMap::new();
    for record in read_readable_hook_records(ctx)? {
        let is_in_project = |container: &ListedContainer| {
            compose_project_and_service(&container.labels)
                .is_some_and(|(project, _)| project == record.project)
        };
        // A project that has no container left has probably been taken down, and is not reported.
        if containers.iter().any(is_in_project)
            && let Some(run) = find_unfinished_run(&record.hooks, containers)
        {
            causes.insert(
                (record.project, run.service.clone()),
                "its hooks have not finished",
            );
        }
    }

    for sidecar in containers
        .iter()
        .filter(|container| has_failed_hook(container))
    {
        if let Some(names) = compose_project_and_service(&sidecar.labels) {
            causes.insert(names, "a hook has failed or was skipped");
        }
    }

    let findings = causes.into_iter().map(|((project, service), cause)| {
        let detail = format!("project `{project}` may differ from its file, because {cause}");
        let fix = format!(
            "in the project, correct any error in `{}`, and run the hooks again: {}",
            command!("docker compose logs", service),
            command!("docker compose up -d --force-recreate", service)
        );
        FindingCode::HookFailed
            .finding(project, detail)
            .with_fix(fix)
    });
    Ok(findings.collect())
}

/// Returns the hook records of this host's projects. Skips those that cannot be read.
fn read_readable_hook_records(ctx: &Context) -> Result<Vec<ProjectHooksRecord>> {
    let results = ctx.registry()?.list_hooks()?;
    Ok(results.into_iter().flatten().collect())
}

/// Returns whether the container is a sidecar that records its hooks. The sidecars of netpipe 0.5.0
/// do not, and can be recognised only by their service's name.
fn is_recording_sidecar(container: &ListedContainer) -> bool {
    container.command.contains("NETPIPE_SIDECAR")
}

/// Returns whether the container has been running for less than a minute. Its status is then such as
/// "Up 5 seconds".
pub(super) fn has_just_started(container: &ListedContainer) -> bool {
    container.state == "running" && container.status.contains("second")
}

/// Returns whether a container is a sidecar whose hook failed. After a failed hook, the sidecar's
/// main process exits with 2, or `netpipe-hook` kills that process with SIGUSR1 (status 138).
fn has_failed_hook(container: &ListedContainer) -> bool {
    ["Exited (2)", "Exited (138)"]
        .iter()
        .any(|status| container.status.starts_with(status))
        && is_recording_sidecar(container)
        && !is_one_off(&container.labels)
}

/// Finds a run of a Compose sidecar that stopped before executing all its hooks. A sidecar's latest
/// run is unfinished if hooks of an earlier run are still recorded, because a complete run repeats
/// or undoes them. A sidecar that started less than a minute ago is ignored, because its hooks may
/// still be running.
fn find_unfinished_run<'h>(
    hooks: &'h [RecordedHook],
    containers: &[ListedContainer],
) -> Option<&'h SidecarRun> {
    let runs: Vec<_> = hooks
        .iter()
        .filter(|hook| !hook.expired)
        .map(|hook| &hook.run)
        .collect();
    for &run in &runs {
        let mut numbers_of_same_sidecar = Vec::new();
        for other in &runs {
            if other.service == run.service {
                numbers_of_same_sidecar.push(other.number);
            }
        }

        let is_latest = numbers_of_same_sidecar
            .iter()
            .all(|number| *number <= run.number);
        let has_earlier_hooks = numbers_of_same_sidecar
            .iter()
            .any(|number| *number < run.number);
        let may_be_in_progress = containers
            .iter()
            .any(|container| container.id == run.container && has_just_started(container));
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
    // incomplete. Hooks after a failed hook never run, and the Compose files of netpipe 0.5.0
    // record no hooks.
    for container in containers {
        let is_rebooted = compose_project_and_service(&container.labels)
            .is_some_and(|(project, _)| rebooted_projects.contains(&project));
        // A failed hook stops its sidecar. So assume that a sidecar has recorded all its hooks if
        // it is running, or if the host has rebooted since they were recorded.
        let has_complete_record =
            is_recording_sidecar(container) && (container.state == "running" || is_rebooted);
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
