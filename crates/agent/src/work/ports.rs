//! The agent's work for published ports.
//!
//! Firewall rules do not stop another program from binding a published port, so the agent binds a
//! socket to each. If a local process occupies a fabric-wide port, the agent keeps checking, and
//! queues an update of the NAT rules once the port is free.

use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_attach::fabric_port;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_reconcile::{ObjectKind, WatchKey};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::ports::{fabric_ports::LocalFabricPorts, reservation_sockets};
use netpipe_tenants::{ConvergeScope, converge, host_member};

/// How often to retry a port that a local process occupies. The kernel sends no event when a socket
/// closes.
const BUSY_PORT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Saves to disk the ports that every host of the fabric publishes. Binds this host's published
/// ports, and excludes them from the `host-gateway` DNAT. Queues a NAT update if one is needed, as
/// when a local process has freed a port that every host publishes.
pub(super) fn save_and_bind_published_ports(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    let ctx = shared.open_read_context(None)?;
    port_claims::write_port_claims_file(&ctx, &port_claims::read_fabric_port_claims(&ctx)?)?;

    let local_ports = LocalFabricPorts::read_for_host(&ctx)?;
    let host_is_connected =
        !host_member::compare::list_attachments_of_host_itself(&ctx)?.is_empty();
    subscribe_to_firewall_if_needed(shared, &local_ports, host_is_connected);
    if local_ports.needs_nat_update {
        shared.inbox.add(WorkKey::Kind(ObjectKind::Nat), Duration::ZERO);
    }
    sync_sockets_reserving_published_ports(shared, &ctx)?;

    if host_is_connected
        && !host_member::compare::plan_host_gateway_dnat_changes(&ctx, &[])?.is_empty()
    {
        if let Some(paused) =
            shared.retry_outcome_if_paused(&[netpipe_spec::HOST_KEYWORD.into()])?
        {
            return Ok(paused);
        }
        converge(&shared.open_write_context(None)?, ConvergeScope::HostGateway)?;
    }

    let are_all_open = local_ports.conflicts.iter().all(|conflict| conflict.is_open);
    Ok(if are_all_open { WorkOutcome::Done } else { WorkOutcome::Again(BUSY_PORT_RETRY_INTERVAL) })
}

/// Makes firewall changes queue this check, if the host has any rules that depend on its ports.
fn subscribe_to_firewall_if_needed(
    shared: &AgentSharedResources,
    local_ports: &LocalFabricPorts,
    host_is_connected: bool,
) {
    let has_fabric_ports = !local_ports.forwards.is_empty() || !local_ports.conflicts.is_empty();
    let topics =
        if host_is_connected || has_fabric_ports { vec![WatchKey::Firewall] } else { Vec::new() };
    shared.subscribe_key_to_topics(WorkKey::Ports, topics);
}

/// Binds a socket to each published port, which keeps other programs from taking it, and closes the
/// sockets of ports that are no longer published.
fn sync_sockets_reserving_published_ports(
    shared: &AgentSharedResources,
    reader: &Context,
) -> Result<()> {
    let cached_attachments = reader.registry()?.attachments_publishing_ports()?;
    if reservation_sockets::sockets_match_published_ports(reader, &cached_attachments)? {
        return Ok(());
    }

    // Re-read from the store under the lock before changing sockets: the cache may lag behind a
    // Docker call that just bound or freed a port.
    let ctx = shared.open_write_context(None)?;
    let _lock = ctx.lock_routes()?;
    let attachments = ctx.registry()?.attachments_publishing_ports()?;
    reservation_sockets::sync_sockets_with_published_ports(&ctx, &attachments)?;
    Ok(())
}

/// Removes the fabric-wide ports that no backend has any more. Every host does this, because the
/// last backend's host may be down.
pub(super) fn remove_ports_without_backends(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    let reader = shared.open_read_context(None)?;
    if reader.records.is_offline() || reader.registry()?.read_port_claims()?.0.is_empty() {
        return Ok(WorkOutcome::Done);
    }
    if let Some(paused) = shared.retry_outcome_if_paused(&[])? {
        return Ok(paused);
    }

    let ctx = shared.open_write_context(None)?;
    shared.refresh_local_copy_and_log_warnings(
        &ctx,
        fabric_port::release_and_close_unused_ports(&ctx),
    )?;
    Ok(WorkOutcome::Done)
}
