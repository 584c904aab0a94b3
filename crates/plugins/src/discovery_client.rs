//! Gives a container with the label `netpipe.discovery` its port before its first instruction, for the hook and for
//! Podman's plugin. The agent cannot find out by itself, because the engine keeps a starting container locked.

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

/// How long the start waits for the port, and the pause between two looks. No event tells of a new listener.
const PORT_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Records that the container with this id asks. The agent then opens the port, and later completes the listing.
pub(crate) fn grant_api_access_or_warn(ctx: &Context, id: &str, record: &AttachmentRecord) {
    if let Some(Err(error)) = record
        .is_discovery_candidate()
        .then(|| register_and_await_port(ctx, id, record))
    {
        // The link is there, so the start goes on. Engines show the output of a hook or a plugin only if it fails.
        syslog::send_warning(&format!("{} has no discovery yet: {error}", record.owner));
    }
}

fn register_and_await_port(ctx: &Context, id: &str, record: &AttachmentRecord) -> Result<()> {
    let mut container = ContainerDescription::default();
    id.clone_into(&mut container.id);
    let listing = ContainerDiscoveryRecord {
        container: Arc::new(container),
        health: BackendHealth::Starting,
        asks: true,
        sidecars: Vec::new(),
    };
    record_update::update_attachment_record_only(ctx, &record.owner, |it| {
        it.listing = Some(listing);
    })?;
    if !agent_watches_engine(ctx, record.engine.as_deref()) {
        let remedy = "start netpipe-agent.service, and for Podman also podman.socket";
        return Err(Error::failed(remedy));
    }
    let place = ctx.resolve_target(&record.owner.target, None)?;
    let deadline = ctx
        .interrupt
        .retry_timer(PORT_OPEN_TIMEOUT, PORT_POLL_INTERVAL);
    let is_open =
        || listeners::list_bound_ports(L4Protocol::Tcp).contains(&DISCOVERY_API_ADDR.port());
    while !place.netns.run_inside(is_open)? && deadline.sleep_before_retry()? {}
    Ok(())
}
