//! Corrects what the last boot has left in the records of services: healthy backends, and the drain of its shutdown.

use std::time::Duration;

use super::Work;
use crate::queue::Outcome;
use netpipe_attach::services::backend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::service::DrainRecord;
use netpipe_spec::Health;
use netpipe_sys::boot::{self, Phase};
use netpipe_tenants::services::readiness;
use netpipe_tenants::{Part, Scope, drain, hub, lookup};

/// The time between two looks at the backends that start while the store is unreachable.
const AGAIN: Duration = Duration::from_secs(1);

pub(super) fn correct(work: &Work) -> Result<Outcome> {
    if !is_due(&work.reader(None)?)? {
        return Ok(Outcome::Done);
    }
    let ctx = work.context(None)?;
    work.finish(&ctx, run(&ctx))
}

fn is_withheld(ctx: &Context) -> Result<bool> {
    let hub = ctx.overlay().map(|_| lookup::open_hub(ctx)).transpose()?;
    hub.flatten()
        .map_or(Ok(false), |hub| hub::compare::is_withheld(&hub))
}

fn is_due(ctx: &Context) -> Result<bool> {
    let own = drain::all(ctx)?.remove(&ctx.host);
    Ok(own.is_some_and(|it| it.boot.is_some()) || !readiness::is_ready(ctx)? || is_withheld(ctx)?)
}

fn run(ctx: &Context) -> Result<Outcome> {
    let boot = ctx.boot_id()?;
    let all = ctx.registry()?.own_followed()?;
    for seen in all.iter().filter(|it| readiness::is_outdated(it, boot)) {
        // Its container may be starting.
        let _lock = ctx.lock_target(&seen.owner.target)?;
        let record = ctx.registry()?.attachment(&seen.owner)?;
        if record.is_some_and(|it| readiness::is_outdated(&it, boot)) {
            backend::set_health(ctx, &seen.owner, Health::Stopped)?;
        }
    }
    if !readiness::is_ready(ctx)? {
        return Ok(Outcome::Again(AGAIN));
    }
    if is_withheld(ctx)? {
        netpipe_tenants::converge(ctx, Scope::Part(&Part::Hub))?;
    }
    // The store's return starts a full pass, which comes here again.
    if !ctx.records.is_offline() {
        drain::end(ctx, &ctx.host, |it| is_over(it, boot, boot::phase))?;
    }
    Ok(Outcome::Done)
}

/// Whether the shutdown that began a drain is over. `systemctl soft-reboot` keeps the boot's id.
fn is_over(drain: &DrainRecord, boot: &str, phase: impl FnOnce() -> Option<Phase>) -> bool {
    let is_up = || matches!(phase(), Some(Phase::Starting | Phase::Running));
    drain
        .boot
        .as_ref()
        .is_some_and(|its| its != boot || is_up())
}

#[cfg(test)]
mod tests {
    use super::{DrainRecord, Phase, is_over};

    #[test]
    fn only_the_drain_of_a_finished_shutdown_is_over() {
        for (boot, phase, expected) in [
            (None, Some(Phase::Running), false),
            (Some("earlier"), None, true),
            (Some("now"), None, false),
            (Some("now"), Some(Phase::Stopping), false),
            (Some("now"), Some(Phase::Starting), true),
        ] {
            let drain = DrainRecord {
                version: 1,
                since: 0,
                boot: boot.map(Into::into),
            };
            assert_eq!(is_over(&drain, "now", || phase), expected, "{drain:?}");
        }
    }
}
