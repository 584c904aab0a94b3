//! Handles `Leave` and `DeleteEndpoint`, and deletes the endpoints of exited containers for which
//! Docker has not made these calls.

use std::path::Path;

use crate::docker::{DockerDriver, ifname, records, service_labels};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::stray_links;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, NetworkDriverCall, RequestOrigin};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::netns::Netns;
use netpipe_tenants::access::container_guard;

/// Returns false if the container is unknown. Docker also calls `Leave` for a running one, and may
/// then `Join` the same endpoint again (`Sandbox.Refresh` in libnetwork).
pub fn has_container_exited(driver: &DockerDriver, endpoint: &str) -> bool {
    let pid = lock_ignoring_poison(&driver.container_pids).get(endpoint).copied();
    pid.is_some_and(|pid| matches!(Path::new(&format!("/proc/{pid}")).try_exists(), Ok(false)))
}

/// Spares Docker moving the link back to the host after `Leave`, for which the kernel waits for RCU.
/// Docker ignores a missing link (`releaseOSSboxResources` in libnetwork).
pub fn delete_endpoint_if_veth(driver: &DockerDriver, ctx: &Context, endpoint: &str) -> Result<()> {
    let record = records::find_endpoint_attachment(ctx, endpoint)?;
    if record.is_some_and(|record| record.host_ifname.is_some()) {
        delete(driver, ctx, endpoint)?;
    }
    Ok(())
}

/// Handles `DeleteEndpoint`: deletes the link. Succeeds if the link does not exist.
pub fn delete(driver: &DockerDriver, ctx: &Context, endpoint: &str) -> Result<()> {
    ifname::delete_requested_name_symlink(ctx, endpoint);
    lock_ignoring_poison(&driver.container_pids).remove(endpoint);
    let sandbox = driver.sandboxes.read_netns_path(endpoint);
    driver.sandboxes.remove(endpoint);

    let mut has_container_started = false;
    // Look the record up again after each detach, because the agent may rename it meanwhile.
    while let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? {
        // A record that is no longer waiting for Docker's move shows that the container has really
        // started.
        if !record.awaits_engine_move() {
            has_container_started = true;
        }
        detach_recorded_link(ctx, endpoint, record.clone())?;

        // `Join` records DNS names only with the labels. Other lists are provisional.
        let labels = record.dns.as_ref().map(|_| record.own_access_lists());
        // `Join` has written a table into a container that the record does not name yet.
        if record.awaits_engine_move()
            && let Some(Ok(netns)) = sandbox.as_deref().map(Netns::open)
            && let Err(error) = container_guard::sync_container_filter_after_detach(
                ctx,
                &record,
                &labels.unwrap_or_default(),
                &netns,
            )
        {
            ctx.warn(error.to_string());
        }
    }

    // Remove the endpoint's state file again: the thread in `late_sandbox` may have rewritten it
    // meanwhile.
    driver.sandboxes.remove(endpoint);
    service_labels::drop_state_and_failed_start_services(
        driver,
        ctx,
        endpoint,
        has_container_started,
    );
    stray_links::delete_link_returned_by_docker(ctx, records::endpoint_link_name(endpoint)?)
        .map(drop)
}

/// The namespace path of PID 0, which cannot exist.
const NONEXISTENT_NETNS: &str = "/proc/0/ns/net";

fn detach_recorded_link(ctx: &Context, endpoint: &str, record: AttachmentRecord) -> Result<()> {
    // A link such as a macvlan has no peer on the host through which to delete it. Docker may have
    // moved the link itself back to the host by now, so delete it there.
    if record.host_ifname.is_none() {
        stray_links::delete_link_returned_by_docker(ctx, records::endpoint_link_name(endpoint)?)?;
    }

    let is_running =
        matches!(target_state::query_for_record(ctx, &record), Ok(TargetState::Here(_)));
    let sandbox = match &record.sandbox {
        // The container is not known to be running, so its recorded PID may now belong to another
        // process. A path that cannot exist keeps the detach away from that process.
        Some(_) if !is_running => Some(NONEXISTENT_NETNS.parse()?),
        sandbox => sandbox.clone(),
    };

    let AttachmentId { target, ifname, .. } = record.owner;
    let driver_call = NetworkDriverCall {
        target: target.clone(),
        sandbox,
        ..records::driver_call_for_unknown_container(endpoint)?
    };
    let ctx = &ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call));
    detach::detach_interfaces(ctx, &target, &InterfaceSelector::Named(ifname))?;
    Ok(())
}

/// Deletes the endpoints of containers that have exited. A failed deletion only causes a warning.
///
/// After a crash, Docker removes its endpoints without notifying a driver that it has not loaded
/// yet (`Endpoint.deleteEndpoint` in libnetwork).
pub(super) fn delete_endpoints_of_exited_containers(
    driver: &DockerDriver,
    ctx: &Context,
) -> Result<()> {
    let _guard = lock_ignoring_poison(&driver.ended_endpoints_lock);
    for record in records::list_endpoint_attachments(ctx)? {
        // A link that Docker has not moved yet may belong to a container that is just starting.
        if record.awaits_engine_move() {
            continue;
        }
        let has_exited = target_state::query_for_record(ctx, &record)
            .is_ok_and(|state| !matches!(state, TargetState::Here(_)));
        if !has_exited {
            continue;
        }

        if let Err(error) = delete(driver, ctx, records::endpoint_id_of_attachment(&record)) {
            ctx.warn(format!("cannot remove {}: {error}", record.owner));
        }
    }
    Ok(())
}

/// Runs `work`. After a conflict, which may be with an exited container, deletes stale endpoints
/// and runs `work` once more.
pub fn retry_conflict_after_endpoint_cleanup<T>(
    driver: &DockerDriver,
    ctx: &Context,
    work: impl Fn() -> Result<T>,
) -> Result<T> {
    match work() {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            delete_endpoints_of_exited_containers(driver, ctx)?;
            work()
        }
        result => result,
    }
}
