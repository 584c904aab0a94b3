//! Waits for a fabric whose voters are changing, so that a report right after a join shows no passing fault.

use std::time::{Duration, Instant};

use super::{MEMBERS, Role, Status, status};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::{File, Membership};

/// The time that new managers get to become voters.
const PROMOTION: Duration = Duration::from_secs(15);

/// The time that agents get to restart with a new list of voters.
const RESTART: Duration = Duration::from_secs(5);

/// Whether the faults may end by themselves: all tunnels work, and the voters are changing or have just changed.
fn is_settling(ctx: &Context, found: &Status) -> bool {
    let hosts = || found.hosts.iter();
    let age = || {
        let file = File::Membership.path(&ctx.state_dir).metadata().ok()?;
        file.modified().ok()?.elapsed().ok()
    };
    found.store == MEMBERS
        && !found.faults.is_empty()
        && hosts().all(|host| host.probe.is_none_or(|probe| probe.is_whole()))
        && (hosts().any(|host| host.role == Role::Manager)
            || hosts().count() > 1 && age().is_some_and(|age| age < RESTART))
}

/// The state of all hosts. The third host's join gives the store two more voters, and the agents then restart. This
/// waits for both. `reopen` gives a context with the latest membership.
pub fn settled_status(
    ctx: &Context,
    own: &Membership,
    reopen: impl Fn() -> Result<Context>,
) -> Result<Status> {
    let end = Instant::now() + PROMOTION;
    let mut found = status(ctx, own, None, Duration::ZERO)?;
    while is_settling(ctx, &found) && Instant::now() < end {
        ctx.interrupt.check()?;
        std::thread::sleep(Duration::from_millis(500));
        let ctx = reopen()?;
        let Some(own) = &ctx.membership else { break };
        found = status(&ctx, own, None, Duration::ZERO)?;
    }
    Ok(found)
}
