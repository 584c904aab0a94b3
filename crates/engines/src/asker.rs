//! Gives a container with the label `netpipe.discovery` its port before its first instruction, for the hook and for
//! Podman's plugin. The agent cannot find out by itself, because the engine keeps a starting container locked.

use std::sync::Arc;
use std::time::Duration;

use netpipe_attach::amend;
use netpipe_attach::services::health::is_followed;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::dns::divert::DISCOVERY;
use netpipe_registry::listing::{Description, Listing};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Health;
use netpipe_sys::firewall::Transport;
use netpipe_sys::{listeners, syslog};

/// How long the start waits for the port, and the pause between two looks. No event tells of a new listener.
const OPENS: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(2);

/// Records that the container with this id asks. The agent then opens the port, and later completes the listing.
pub(crate) fn announce(ctx: &Context, id: &str, record: &AttachmentRecord) {
    if let Some(Err(error)) = record.may_be_listed().then(|| open(ctx, id, record)) {
        // The link is there, so the start goes on. Engines show the output of a hook or a plugin only if it fails.
        syslog::warn(&format!("{} has no discovery yet: {error}", record.owner));
    }
}

fn open(ctx: &Context, id: &str, record: &AttachmentRecord) -> Result<()> {
    let mut container = Description::default();
    id.clone_into(&mut container.id);
    let listing = Listing {
        container: Arc::new(container),
        health: Health::Starting,
        asks: true,
        sidecars: Vec::new(),
    };
    amend::record_only(ctx, &record.owner, |it| it.listing = Some(listing))?;
    if !is_followed(ctx, record.engine.as_deref()) {
        let remedy = "start netpipe-agent.service, and for Podman also podman.socket";
        return Err(Error::failed(remedy));
    }
    let place = ctx.place(&record.owner.target, None)?;
    let deadline = ctx.interrupt.deadline(OPENS, PAUSE);
    let is_open = || listeners::get_ports(Transport::Tcp).contains(&DISCOVERY.port());
    while !place.netns.run(is_open)? && deadline.wait()? {}
    Ok(())
}
