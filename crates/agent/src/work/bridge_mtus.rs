//! Notices a bridge that netpipe's ports keep below the MTU of its cards. Such a bridge does
//! not change when a card joins or grows, so the objects in it get no event of their own.

use std::collections::BTreeSet;
use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::port_sample::BridgePortSamples;
use netpipe_host::bridge::mtu_refit;
use netpipe_reconcile::{ObjectId, ObjectKind, WatchKey};

/// Queues the attachments, routers and tunnels whose ports hold a bridge down.
pub(super) fn queue_owners_of_low_mtu_bridge_ports(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    BridgePortSamples::reset_and_share_process_port_samples();
    let ctx = shared.open_read_context(None);
    match ctx.and_then(|ctx| queue_checks_of_low_mtu_port_owners(shared, &ctx)) {
        // `WorkKey::Store` reports the outage, and a full pass follows it.
        Err(error) if error.kind() == ErrorKind::Unreachable => Ok(WorkOutcome::Done),
        queued => queued.map(|()| WorkOutcome::Done),
    }
}

fn queue_checks_of_low_mtu_port_owners(shared: &AgentSharedResources, ctx: &Context) -> Result<()> {
    let ports = mtu_refit::list_own_ports_lowering_bridge_mtu(ctx)?;
    if ports.is_empty() {
        return Ok(());
    }

    let kind = ObjectKind::Attachment;
    for object in kind.list_objects(ctx)? {
        let record = object.attachment_record();
        let port = record.and_then(|record| record.host_ifname.as_ref());
        if port.is_some_and(|port| ports.contains(port.as_str())) {
            let key = object.unique_key();
            let id = ObjectId { kind, key };
            shared.inbox.request_full_check(&id);
            shared.inbox.add(WorkKey::Object(id), Duration::ZERO);
        }
    }
    let topics: BTreeSet<_> = ports.into_iter().map(WatchKey::Link).collect();
    shared.inbox.enqueue_subscribers(&topics);
    Ok(())
}
