//! The ports that every host opens. The reconciler opens and closes them; these keys tell it when.

use std::time::Duration;

use super::Work;
use crate::inbox::Key;
use crate::queue::Outcome;
use netpipe_attach::fabric_port;
use netpipe_base::Result;
use netpipe_reconcile::{Kind, Topic};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::ports::every_host::Share;

/// The interval at which a port is tried that a local holder has. The kernel has no event for the end of a socket.
const RETRY: Duration = Duration::from_secs(2);

/// Saves the ports, and has those opened whose holder is gone.
pub(super) fn follow(work: &Work) -> Result<Outcome> {
    let ctx = work.reader(None)?;
    port_claims::save(&ctx, &port_claims::read(&ctx)?)?;
    let share = Share::of_host(&ctx)?;
    let has_any = !share.forwards.is_empty() || !share.conflicts.is_empty();
    work.subscribe(
        Key::Ports,
        Vec::from_iter(has_any.then_some(Topic::Firewall)),
    );
    if share.is_due {
        work.inbox.add(Key::Kind(Kind::Nat), Duration::ZERO);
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
