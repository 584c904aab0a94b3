//! Applies the recorded hooks of Compose projects to the containers that start later.

use std::time::Duration;

use super::Work;
use crate::inbox::Key;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result};
use netpipe_context::undo::collected;
use netpipe_spec::ComposeName;
use netpipe_topology::hooks;

pub(super) fn queue_projects(work: &Work) -> Result<Outcome> {
    let records = match work
        .reader(None)
        .and_then(|ctx| ctx.registry()?.list_hooks())
    {
        // The store is one problem, and its return starts a full pass.
        Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Done),
        records => records?,
    };

    let mut outcome = Ok(Outcome::Done);
    for record in records {
        match record {
            Ok(record) => work.inbox.add(Key::Hooks(record.project), Duration::ZERO),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// A project without hooks costs one look at the cache.
pub(super) fn sync_project(work: &Work, project: &ComposeName) -> Result<Outcome> {
    let reader = work.reader(None)?;
    let Some(record) = reader.registry()?.find_hooks(project)? else {
        return Ok(Outcome::Done);
    };
    if !work.answers(reader.engine_socket(&record.engine).as_ref()) {
        return Ok(Outcome::Done);
    }
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }

    let ctx = work.context(None)?;
    let report = work.finish(&ctx, hooks::sync_project(&ctx, project))?;
    if report.errors.is_empty() {
        Ok(Outcome::Done)
    } else {
        Err(collected(report.errors))
    }
}
