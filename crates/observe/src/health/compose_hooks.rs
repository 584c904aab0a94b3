//! Finds the Compose projects whose hooks have not all taken effect.

use std::collections::BTreeMap;

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_registry::compose_hooks::{HookTarget, RecordedHook, SidecarRun};
use netpipe_spec::labels::{compose_project_and_service, is_one_off};

/// Earlier hooks stay in effect after a failed or unfinished run, so no container shows the fault.
pub(super) fn find_failed_or_unfinished_hooks(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<Finding>> {
    let mut causes = BTreeMap::new();
    for record in ctx.registry()?.list_hooks()?.into_iter().flatten() {
        let is_member = |it: &ListedContainer| {
            compose_project_and_service(&it.labels)
                .is_some_and(|(project, _)| project == record.project)
        };
        if containers.iter().any(is_member)
            && let Some(run) = find_unfinished_run(&record.hooks, containers)
        {
            causes.insert(
                (record.project, run.service.clone()),
                "its hooks have not finished",
            );
        }
    }
    for sidecar in containers.iter().filter(|it| has_failed_hook(it)) {
        causes.extend(
            compose_project_and_service(&sidecar.labels)
                .map(|names| (names, "a hook has failed or was skipped")),
        );
    }

    let findings = causes.into_iter().map(|((project, service), cause)| {
        let detail = format!("project `{project}` may differ from its file, because {cause}");
        let fix = format!(
            "in the project, correct any error in `docker compose logs {service}`, and run the hooks again: \
             docker compose up -d --force-recreate {service}"
        );
        FindingCode::HookFailed.finding(project, detail).with_fix(fix)
    });
    Ok(findings.collect())
}

/// After a failed hook, the sidecar's main process exits with 2, or `netpipe-hook` ends it with SIGUSR1.
fn has_failed_hook(container: &ListedContainer) -> bool {
    ["Exited (2)", "Exited (138)"]
        .iter()
        .any(|it| container.status.starts_with(it))
        && container.command.contains("NETPIPE_SIDECAR")
        && !is_one_off(&container.labels)
}

/// A run that has neither repeated nor undone an earlier hook, although its sidecar has stopped or has had a minute.
fn find_unfinished_run<'h>(
    hooks: &'h [RecordedHook],
    containers: &[ListedContainer],
) -> Option<&'h SidecarRun> {
    let runs = || {
        hooks
            .iter()
            .filter(|hook| !hook.expired)
            .map(|hook| &hook.run)
    };
    runs().find(|run| {
        let siblings = || runs().filter(|other| other.service == run.service);
        let is_starting = |it: &ListedContainer| {
            it.id == run.container && it.state == "running" && it.status.contains("second")
        };
        siblings().all(|other| other.number <= run.number)
            && siblings().any(|other| other.number < run.number)
            && !containers.iter().any(is_starting)
    })
}

/// The first container of each service that Compose hooks should have attached.
pub(super) fn list_hook_target_containers(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let mut rebooted = Vec::new();
    for record in ctx.registry()?.list_hooks()?.into_iter().flatten() {
        for hook in record.hooks.iter().filter(|hook| !hook.expired) {
            if let Some(HookTarget::Service(service)) = hook.target() {
                names.push(format!("{}-{service}-1", record.project));
            }
        }
        if record.boot_id != ctx.boot_id()? {
            rebooted.push(record.project);
        }
    }

    // The record lacks the hooks after a failed one, which stops the sidecar, and all hooks of 0.5.0's files.
    for container in containers {
        let is_rebooted = compose_project_and_service(&container.labels)
            .is_some_and(|(project, _)| rebooted.contains(&project));
        let is_recorded = container.command.contains("NETPIPE_SIDECAR")
            && (container.state == "running" || is_rebooted);
        if !is_recorded {
            names.extend(list_sidecar_depends_on_containers(container).unwrap_or_default());
        }
    }
    Ok(names)
}

/// If this is the sidecar of a Compose project, the first container of each service that its hooks wait for.
fn list_sidecar_depends_on_containers(container: &ListedContainer) -> Option<Vec<String>> {
    let (project, _) =
        compose_project_and_service(&container.labels).filter(|it| it.1.as_str() == "netpipe")?;
    let all = container.labels.get("com.docker.compose.depends_on")?;
    let services = all.split(',').filter_map(|it| it.split(':').next());
    Some(services.map(|it| format!("{project}-{it}-1")).collect())
}
