//! Applies the recorded hooks of Compose projects to the containers that start later.

use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::undo::first_error_with_rest_as_hints;
use netpipe_spec::ComposeName;
use netpipe_topology::hooks;

/// Queues a check for each Compose project that has hooks. An unreadable record fails the run, but
/// does not keep the other projects from being queued.
pub(super) fn queue_projects_with_hooks(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    let records = match shared.open_read_context(None).and_then(|ctx| ctx.registry()?.list_hooks())
    {
        // The outage is reported under `WorkKey::Store`, and a full pass follows when the store
        // returns.
        Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(WorkOutcome::Done),
        records => records?,
    };

    let mut outcome = Ok(WorkOutcome::Done);
    for record in records {
        match record {
            Ok(record) => shared.inbox.add(WorkKey::Hooks(record.project), Duration::ZERO),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Applies a project's recorded hooks to its containers. A project without hooks costs only one
/// cache lookup.
pub(super) fn apply_project_hooks(
    shared: &AgentSharedResources,
    project: &ComposeName,
) -> Result<WorkOutcome> {
    let reader = shared.open_read_context(None)?;
    let Some(record) = reader.registry()?.find_hooks(project)? else {
        return Ok(WorkOutcome::Done);
    };
    // Skip the project if its engine is stopped or hung. The agent checks it again when the engine
    // returns.
    if !shared
        .check_engine_usable_or_queue_probe(reader.resolve_engine_socket(&record.engine).as_ref())
    {
        return Ok(WorkOutcome::Done);
    }
    if let Some(paused) = shared.retry_outcome_if_paused(&[])? {
        return Ok(paused);
    }

    let ctx = shared.open_write_context(None)?;
    let report = shared.refresh_local_copy_and_log_warnings(
        &ctx,
        hooks::reconcile_compose_project_hooks(&ctx, project),
    )?;
    if report.errors.is_empty() {
        Ok(WorkOutcome::Done)
    } else {
        Err(first_error_with_rest_as_hints(report.errors))
    }
}
