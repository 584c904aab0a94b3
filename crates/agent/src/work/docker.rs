//! The agent's background work as Docker's network driver.
//!
//! A cleanup may fail when Docker asks for it, and containers may be removed while the agent misses
//! the events. So the agent compares its records with Docker afterwards, and frees what no
//! container has. It also maintains the mirrors of netpipe's networks, and follows the networks
//! that users declare with the `tenant` option.
//!
//! Much of the code is about when not to do this:
//!
//! - Docker is stopped. A query would make systemd start it, so the work waits until the agent
//!   connects again.
//! - The engine is *hung*, or *silent*: it accepts connections but does not respond. A full check
//!   follows when it recovers.
//! - The store is unreachable. The outage is reported once, under `WorkKey::Store`.
//! - The user has paused the agent. Most work is retried when the pause ends.
//! - The host has just booted. Removed containers keep their addresses for a while longer.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::{ContainerStateHint, REMOVED_CONTAINER_GRACE, WorkKey};
use crate::queue::WorkOutcome;
use netpipe_attach::access::labels::find_ineffective_label_warnings;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_containers::engine_status;
use netpipe_context::Context;
use netpipe_context::agent::{self, AgentEvent, AgentEventKind, DnsControlRequest};
use netpipe_plugins::docker::{
    DockerCleanupTask, address_owner, dns, mirrored_network, sync, tenant,
};
use netpipe_spec::NetworkName;
use netpipe_tenants::ipam::docker_declared;

#[derive(Default)]
pub(super) struct WorkAwaitingEngineReturn {
    /// The container syncs that were postponed because their engine had stopped. They must be
    /// remembered: a full pass finds containers through their records, and a container that has
    /// left its last network has none.
    postponed: Mutex<BTreeSet<WorkKey>>,
}

/// The delay before retrying after an engine or the store did not respond.
const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(10);

const CONTAINER_ID_LEN: usize = 64;

fn retry_outcome_if_host_paused(shared: &AgentSharedResources) -> Result<Option<WorkOutcome>> {
    let object_names = [];
    shared.retry_outcome_if_paused(&object_names)
}

/// Retries a cleanup that failed when Docker requested it. While the store is unavailable, only
/// postpones the retry: `WorkKey::Store` reports that outage.
pub(super) fn retry_failed_cleanup(
    shared: &AgentSharedResources,
    cleanup: &DockerCleanupTask,
) -> Result<WorkOutcome> {
    if shared.cache.is_store_unavailable() {
        return Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY));
    }
    // Do not query a stopped Docker, because socket activation would start it. When Docker runs
    // again, `catch_up_after_engine_connects` frees the addresses.
    if *cleanup == DockerCleanupTask::Addresses
        && mirrored_network::running_docker_sockets(&shared.engines).next().is_none()
    {
        return Ok(WorkOutcome::Done);
    }

    shared.docker.run_cleanup_task(cleanup, shared.interrupt.clone())?;
    // Free the endpoint's addresses too: Docker's `ReleaseAddress` had no effect, because the
    // endpoint still had them.
    if let DockerCleanupTask::Endpoint(_) = cleanup {
        shared.inbox.add(WorkKey::Cleanup(DockerCleanupTask::Addresses), REMOVED_CONTAINER_GRACE);
    }
    Ok(WorkOutcome::Done)
}

/// Sends the engine a query that locks no container, and marks the engine as hung if it does not
/// respond.
pub(super) fn probe_and_mark_hung_engine(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<()> {
    let ctx = shared.open_write_context(Some(socket))?;
    // Ask about a container that does not exist. Any answer, even an error, shows that the engine
    // responds.
    let unused_id = "0".repeat(CONTAINER_ID_LEN);
    match ctx.connect_engine()?.is_container_running(&unused_id, &ctx.interrupt) {
        Err(error) if error.kind() == ErrorKind::Unreachable => {
            lock_ignoring_poison(&shared.memory.silent_engines).insert(socket.into());
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Checks whether an engine responds, and catches up on what it did while the agent missed its
/// events.
pub(super) fn probe_and_resync_engine(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    let is_running = engine_status::is_engine_running(socket);
    if is_running {
        probe_and_mark_hung_engine(shared, socket)?;
    }
    // The engine was hung and no longer is, so catch up on the checks that were skipped meanwhile.
    let was_silent = lock_ignoring_poison(&shared.memory.silent_engines).remove(socket);
    if was_silent {
        shared.inbox.add(WorkKey::All, Duration::ZERO);
    }

    let ctx = shared.open_write_context(Some(socket))?;
    if is_running {
        shared.refresh_local_copy_and_log_warnings(
            &ctx,
            queue_syncs_and_free_unused_endpoints(shared, &ctx, socket),
        )
    } else {
        Ok(WorkOutcome::Done)
    }
}

/// Queues a sync for each container whose records differ from Docker's list, and frees the links
/// and addresses that no container has taken.
fn queue_syncs_and_free_unused_endpoints(
    shared: &AgentSharedResources,
    ctx: &Context,
    socket: &Path,
) -> Result<WorkOutcome> {
    let differences = sync::compare_records_with_docker(ctx)?;
    for container in differences.containers {
        let key = WorkKey::Endpoints(socket.into(), container);
        shared.inbox.add(key, Duration::ZERO);
    }

    if let Some(paused) = retry_outcome_if_host_paused(shared)? {
        return Ok(paused);
    }
    // Soon after a reboot, links may be freed but addresses are kept.
    let keeps_addresses = || remaining_boot_address_grace(shared).is_some();
    let next_check = shared.docker.free_unclaimed_endpoints_and_addresses(
        ctx,
        socket,
        differences.unclaimed,
        keeps_addresses,
    )?;
    Ok(next_check.map_or(WorkOutcome::Done, WorkOutcome::Again))
}

/// Returns how much longer removed containers keep their addresses because of a reboot.
pub(super) fn remaining_boot_address_grace(shared: &AgentSharedResources) -> Option<Duration> {
    let is_new_boot = shared.docker.boot.is_new.load(Ordering::Relaxed);
    shared.memory.boot.remaining_address_grace_after_boot(is_new_boot)
}

/// Runs after connecting to an engine. Requeues the postponed work, and frees the addresses of
/// containers that were removed meanwhile, so that new containers can use them.
pub(super) fn catch_up_after_engine_connects(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    // The engine may have restarted, so have the DNS server reload all containers.
    agent::send_dns_control_request_no_wait(
        &shared.settings.state_dir,
        &DnsControlRequest::FollowAll,
    );
    for key in std::mem::take(&mut *lock_ignoring_poison(&shared.memory.docker.postponed)) {
        shared.inbox.add(key, Duration::ZERO);
    }

    let is_paused = retry_outcome_if_host_paused(shared)?.is_some();
    if is_paused
        || !engine_status::is_engine_running(socket)
        || remaining_boot_address_grace(shared).is_some()
    {
        return Ok(WorkOutcome::Done);
    }

    let ctx = shared.open_write_context(Some(socket))?;
    // An address is normally freed only when two checks in a row find it unused. `at_once` skips
    // the second check for an address whose owner is known.
    let previously_unused = [];
    let at_once = true;
    let result = address_owner::free_or_retain_unused_addresses(&ctx, &previously_unused, at_once);
    // Ignore a failure: `WorkKey::Engine` repeats this later, and reports errors.
    let _ = shared.refresh_local_copy_and_log_warnings(&ctx, result);
    Ok(WorkOutcome::Done)
}

/// Syncs the records of a container's links and addresses with Docker, or postpones that if the
/// engine is not running.
pub(super) fn sync_docker_endpoints_or_postpone(
    shared: &AgentSharedResources,
    socket: &Path,
    container: &str,
) -> Result<WorkOutcome> {
    let hint = shared.inbox.take_container_hint(container);
    let ctx = shared.open_write_context(Some(socket))?;

    let postpone = || {
        let key = WorkKey::Endpoints(socket.into(), container.into());
        lock_ignoring_poison(&shared.memory.docker.postponed).insert(key);
    };
    // A query would make systemd start the stopped engine.
    if engine_status::is_only_systemd_listening(socket) {
        postpone();
        return Ok(WorkOutcome::Done);
    }

    let sync_result = sync_container_endpoints(shared, &ctx, container, hint);
    match shared.refresh_local_copy_and_log_warnings(&ctx, sync_result) {
        Ok(()) => {}
        // The container has been removed.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if engine_status::is_engine_running(socket) => return Err(error),
        // The engine has just stopped.
        Err(_) => postpone(),
    }
    Ok(WorkOutcome::Done)
}

/// Updates a container's records and DNS from Docker's API, and emits an event for each record that
/// now has the container's name.
pub(super) fn sync_container_endpoints(
    shared: &AgentSharedResources,
    ctx: &Context,
    container: &str,
    hint: ContainerStateHint,
) -> Result<()> {
    // Skip a container that is not running yet: its start causes another event.
    if hint == ContainerStateHint::Changed
        && !ctx.connect_engine()?.is_container_running(container, &ctx.interrupt)?
    {
        return Ok(());
    }

    let link_results = shared.docker.sync_container(ctx, container)?;
    // The container's DNS setup depends on its networks, so refresh it if one may have been added
    // or left. Without a hint, both are possible.
    let has_synced_link = link_results.iter().any(Result::is_ok);
    let has_new_link = has_synced_link || hint == ContainerStateHint::Nothing;
    let may_have_left_network = hint != ContainerStateHint::Started;
    let mut outcome = if has_new_link || may_have_left_network {
        dns::refresh_container_nameserver(ctx, container, has_new_link)
    } else {
        Ok(())
    };

    // Report each synced link. Of several errors, the last one is returned.
    for link_result in link_results {
        match link_result {
            Ok(record) => {
                let network = record.engine_network.as_ref();
                let network = network.map_or_default(|network| network.name.to_string());
                let event =
                    AgentEvent::for_attachment(AgentEventKind::Attached, &record.owner, &network);
                shared.reporter.emit_event(&event);
            }
            Err(error) => outcome = Err(error),
        }
    }
    // Also write the container's name into its address reservations, even after an error above.
    outcome.and(shared.docker.record_address_owners(ctx, container))
}

/// Warns about container labels that have no effect. An error is ignored, and the check is not
/// retried. An outage of the engine or the store is reported under its own key.
pub(super) fn warn_of_ineffective_labels(
    shared: &AgentSharedResources,
    socket: &Path,
    container: Option<&str>,
) -> WorkOutcome {
    if shared.check_engine_usable_or_queue_probe(socket)
        && let Ok(ctx) = shared.open_read_context(Some(socket))
    {
        let warnings = find_ineffective_label_warnings(&ctx, container);
        for warning in warnings.into_iter().flatten() {
            shared.reporter.warn(&warning.text);
        }
    }
    WorkOutcome::Done
}

pub(super) fn free_removed_container_ips(
    shared: &AgentSharedResources,
    socket: &Path,
    container: &str,
) -> Result<WorkOutcome> {
    if let Some(paused) = retry_outcome_if_host_paused(shared)? {
        return Ok(paused);
    }

    // A stopped or hung engine is skipped. The full check after its return catches up.
    if shared.check_engine_usable_or_queue_probe(socket) {
        let ctx = shared.open_write_context(Some(socket))?;
        let reservations = address_owner::list_reservations_of_container(&ctx, container)?;
        if !reservations.is_empty()
            && let Some(remaining) = remaining_boot_address_grace(shared)
        {
            return Ok(WorkOutcome::Again(remaining));
        }
        shared.refresh_local_copy_and_log_warnings(
            &ctx,
            address_owner::free_or_pass_to_successor(&ctx, reservations),
        )?;
    }
    Ok(WorkOutcome::Done)
}

/// Returns the Docker sockets in which to mirror networks. An unavailable engine is left out; a
/// full pass follows when it returns.
fn engines_for_mirrored_networks(shared: &AgentSharedResources) -> Vec<&PathBuf> {
    // An agent that does not own the plugin's socket maintains no mirrors.
    if !shared.docker.is_serving {
        return Vec::new();
    }
    mirrored_network::running_docker_sockets(&shared.engines)
        .filter(|socket| shared.check_engine_usable_or_queue_probe(socket))
        .collect()
}

/// Joins new Docker networks with the `tenant` option to their tenants, and forgets those that are
/// gone from Docker.
pub(super) fn sync_docker_networks_with_tenant_option(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    if engines_for_mirrored_networks(shared).is_empty() {
        return Ok(WorkOutcome::Done);
    }
    run_store_write_unless_paused(shared, |ctx| {
        let warning = agent::replace_active_warnings(
            "declared networks",
            tenant::join_new_and_delete_gone_networks(ctx)?,
        );
        if let Some(text) = warning {
            ctx.warn(text);
        }
        Ok(())
    })
}

/// Removes the tenant networks that no Docker network on any host declares any more. A quick read
/// first finds out whether there are any.
pub(super) fn remove_unused_tenant_networks(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    match shared
        .open_read_context(None)
        .and_then(|ctx| docker_declared::find_unused_auto_removable_networks(&ctx))
    {
        Ok(unused) if !unused.is_empty() => {
            run_store_write_unless_paused(shared, docker_declared::remove_unused_networks)
        }
        // Every read error is ignored. `WorkKey::Store` reports an unreachable store, and the next
        // full pass reads again.
        _ => Ok(WorkOutcome::Done),
    }
}

/// Runs `change`, which needs the shared store rather than its local copy, unless the agent is
/// paused. Retries later if an engine or the store is unreachable.
fn run_store_write_unless_paused(
    shared: &AgentSharedResources,
    change: fn(&Context) -> Result<()>,
) -> Result<WorkOutcome> {
    if let Some(paused) = retry_outcome_if_host_paused(shared)? {
        return Ok(paused);
    }

    match shared
        .open_write_context(None)
        .and_then(|ctx| shared.refresh_local_copy_and_log_warnings(&ctx, change(&ctx)))
    {
        Err(error) if error.kind() == ErrorKind::Unreachable => {
            Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY))
        }
        result => result.map(|()| WorkOutcome::Done),
    }
}

pub(super) fn queue_drifted_mirrored_networks(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    for socket in engines_for_mirrored_networks(shared) {
        let names = match mirrored_network::list_out_of_sync_network_names(
            &shared.open_read_context(None)?,
            socket,
        ) {
            // Just retry: an unreachable engine or store is reported under its own key.
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                return Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY));
            }
            names => names?,
        };
        for name in names {
            shared.inbox.enqueue_with_lowest_priority(WorkKey::MirroredNetwork(name));
        }
    }
    Ok(WorkOutcome::Done)
}

/// Syncs the Docker mirror of network `name` in each running Docker, and warns if another Docker
/// network has that name.
pub(super) fn sync_mirrored_network(
    shared: &AgentSharedResources,
    name: &NetworkName,
) -> Result<WorkOutcome> {
    let mut name_conflict = None;
    for socket in engines_for_mirrored_networks(shared) {
        if let Some(paused) = shared.retry_outcome_if_paused(&[name.to_string()])? {
            return Ok(paused);
        }

        let ctx = shared.open_write_context(None)?;
        match shared.refresh_local_copy_and_log_warnings(
            &ctx,
            mirrored_network::sync_mirrored_network(&ctx, socket, name),
        ) {
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                return Ok(WorkOutcome::Again(UNREACHABLE_RETRY_DELAY));
            }
            result => name_conflict = name_conflict.or(result?),
        }
    }

    // Warn about a conflict once, and withdraw the warning when the conflict is gone.
    let problem =
        name_conflict.and_then(mirrored_network::NameConflict::into_report_if_managed_network);
    if let Some(text) = agent::replace_active_warnings(&format!("network {name}"), problem) {
        shared.reporter.warn(&text);
    }
    Ok(WorkOutcome::Done)
}
