//! Makes the discovery API available in a container before the container's process starts.
//!
//! With the label `netpipe.discovery`, the agent serves a read-only Docker API at `127.0.0.11:2375`
//! inside the container. It cannot read the labels of a starting container, which the engine keeps
//! locked. So the OCI hook and the Podman plugin write the request into the attachment record, and
//! wait briefly for the agent.

use std::sync::Arc;
use std::time::Duration;

use netpipe_attach::record_update;
use netpipe_attach::services::health::agent_watches_engine;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::dns::divert::DISCOVERY_API_ADDR;
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::BackendHealth;
use netpipe_sys::firewall::L4Protocol;
use netpipe_sys::{listeners, syslog};

/// How long a container's start waits for the discovery port. The port is polled, because the
/// kernel sends no event for a new listener.
const PORT_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Records that container `id` wants the discovery API, and waits briefly for the agent to open the
/// port. The agent fills in the container's details later.
///
/// Nothing happens unless `record` connects an engine's container to a network. A failure is only
/// logged.
pub(crate) fn enable_discovery_api_or_warn(ctx: &Context, id: &str, record: &AttachmentRecord) {
    if record.is_engine_container_in_network()
        && let Err(error) = register_and_await_port(ctx, id, record)
    {
        // The container's link exists, so let the container start. Log to syslog, because engines
        // show the output of a hook or plugin only if it fails.
        syslog::send_warning(&format!("{} has no discovery yet: {error}", record.owner));
    }
}

/// Marks the attachment as a user of the discovery API, and waits for the agent to open the port.
/// Fails if no agent watches the container's engine, but a timeout is not an error.
fn register_and_await_port(ctx: &Context, id: &str, record: &AttachmentRecord) -> Result<()> {
    mark_as_discovery_user(ctx, id, record)?;

    if !agent_watches_engine(ctx, record.engine.as_deref()) {
        // The error only gives the remedy, because the caller's log message already says what
        // failed.
        let remedy = "start netpipe-agent.service, and for Podman also podman.socket";
        return Err(Error::failed(remedy));
    }
    wait_for_open_port(ctx, record)
}

fn mark_as_discovery_user(ctx: &Context, id: &str, record: &AttachmentRecord) -> Result<()> {
    let container = ContainerDescription { id: id.to_owned(), ..ContainerDescription::default() };
    let listing = ContainerDiscoveryRecord {
        container: Arc::new(container),
        health: BackendHealth::Starting,
        uses_discovery: true,
        sidecars: Vec::new(),
    };
    record_update::update_attachment_record_only(ctx, &record.owner, |stored| {
        stored.listing = Some(listing);
    })?;
    Ok(())
}

fn wait_for_open_port(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let container_start_timeout = None;
    let container = ctx.resolve_target(&record.owner.target, container_start_timeout)?;

    let retry_timer =
        ctx.interrupt.new_interruptible_retry_timer(PORT_OPEN_TIMEOUT, PORT_POLL_INTERVAL);
    let is_open =
        || listeners::list_bound_ports(L4Protocol::Tcp).contains(&DISCOVERY_API_ADDR.port());
    while !container.netns.run_inside(is_open)? {
        if !retry_timer.sleep_before_retry()? {
            break;
        }
    }
    Ok(())
}
