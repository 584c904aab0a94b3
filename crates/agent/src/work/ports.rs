//! Binds the published ports. The reconciler opens and closes those on every host; these keys tell it when.

use std::time::Duration;

use super::Work;
use crate::inbox::Key;
use crate::queue::Outcome;
use netpipe_attach::fabric_port;
use netpipe_base::Result;
use netpipe_reconcile::{Kind, Topic};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::ports::{bound, every_host::Share};
use netpipe_tenants::{Scope, converge, host_member};

/// The interval at which a port is tried that a local holder has. The kernel has no event for the end of a socket.
const RETRY: Duration = Duration::from_secs(2);

/// Saves and binds the ports, keeps them out of the translation of `host-gateway`, and has those opened whose holder is gone.
pub(super) fn follow(work: &Work) -> Result<Outcome> {
    let ctx = work.reader(None)?;
    port_claims::save(&ctx, &port_claims::read(&ctx)?)?;
    let share = Share::of_host(&ctx)?;
    let is_member = !host_member::compare::records(&ctx)?.is_empty();
    let has_any = is_member || !share.forwards.is_empty() || !share.conflicts.is_empty();
    work.subscribe(
        Key::Ports,
        Vec::from_iter(has_any.then_some(Topic::Firewall)),
    );
    if share.is_due {
        work.inbox.add(Key::Kind(Kind::Nat), Duration::ZERO);
    }
    // The cache may lag behind a call of Docker's that has just bound or freed a port.
    if !bound::agrees(&ctx, &ctx.registry()?.published()?)? {
        let ctx = work.context(None)?;
        let _lock = ctx.lock_routes()?;
        bound::follow(&ctx, &ctx.registry()?.published()?)?;
    }
    if is_member && !host_member::compare::gateways(&ctx, &[])?.is_empty() {
        if let Some(paused) = work.paused(&[netpipe_spec::HOST_WORD.into()])? {
            return Ok(paused);
        }
        converge(&work.context(None)?, Scope::HostGateway)?;
    }
    Ok(match share.conflicts.iter().all(|one| one.is_open) {
        true => Outcome::Done,
        false => Outcome::Again(RETRY),
    })
}

/// Removes the ports that no backend has any more. Every host does so, because the last backend's host may be gone.
pub(super) fn remove_unused(work: &Work) -> Result<Outcome> {
    let reader = work.reader(None)?;
    if reader.records.is_offline() || reader.registry()?.claims()?.0.is_empty() {
        return Ok(Outcome::Done);
    }
    if let Some(paused) = work.paused(&[])? {
        return Ok(paused);
    }
    let ctx = work.context(None)?;
    work.finish(&ctx, fabric_port::remove_unused(&ctx))?;
    Ok(Outcome::Done)
}
