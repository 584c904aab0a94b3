//! Keeps this host's claims to the DNS names of stateful containers in line with its containers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::AgentSharedResources;
use crate::queue::WorkOutcome;
use netpipe_attach::name_claims;
use netpipe_attach::name_claims::release::{self, UnusedDnsNameClaim, UnusedNameClaimReason};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::Context;

/// How long a container may run without a name before it loses it.
const NAMELESS_GRACE: Duration = Duration::from_secs(5);

/// When each name was first seen unused.
#[derive(Default)]
pub(super) struct UnusedNameTimes(Mutex<BTreeMap<UnusedDnsNameClaim, Instant>>);

pub(super) fn claim_dns_names_of_attached_containers(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    run_only_if_store_is_shared(shared, |ctx| {
        name_claims::claim_names_of_attached_containers(ctx, &list_responding_engines(shared))?;
        Ok(WorkOutcome::Done)
    })
}

pub(super) fn release_unused_names(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    // This runs after most events of containers, so a host without claims only reads its cache.
    if !shared.cache.may_have_dns_name_claims() {
        return Ok(WorkOutcome::Done);
    }

    run_only_if_store_is_shared(shared, |ctx| {
        let unused = release::find_unused_names(ctx, &list_responding_engines(shared))?;
        let mut times = lock_ignoring_poison(&shared.memory.unused_names.0);
        times.retain(|name, _| unused.contains(name));

        let mut outcome = WorkOutcome::Done;
        for name in unused {
            let since = *times.entry(name.clone()).or_insert_with(Instant::now);
            if name.reason == UnusedNameClaimReason::Removed || since.elapsed() >= NAMELESS_GRACE {
                name.release(ctx)?;
                times.remove(&name);
            } else {
                outcome = WorkOutcome::Again(NAMELESS_GRACE);
            }
        }
        Ok(outcome)
    })
}

fn list_responding_engines(shared: &AgentSharedResources) -> Vec<PathBuf> {
    let mut sockets = shared.engines.clone();
    sockets.retain(|socket| shared.check_engine_usable_or_queue_probe(socket));
    sockets
}

/// Runs `work` if the store is shared. An outage of the store or an engine only postpones it,
/// because other keys report those.
fn run_only_if_store_is_shared(
    shared: &AgentSharedResources,
    work: impl FnOnce(&Context) -> Result<WorkOutcome>,
) -> Result<WorkOutcome> {
    const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(10);

    if let Some(paused) = shared.retry_outcome_if_paused(&[])? {
        return Ok(paused);
    }
    let ctx = shared.open_write_context(None)?;
    if !ctx.records.is_shared() {
        return Ok(WorkOutcome::Done);
    }
    if shared.cache.is_store_unavailable() {
        return Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY));
    }

    match shared.refresh_local_copy_and_log_warnings(&ctx, work(&ctx)) {
        Err(error) if error.kind() == netpipe_base::ErrorKind::Unreachable => {
            Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY))
        }
        result => result,
    }
}
