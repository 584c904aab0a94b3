//! Decides whether an attempt to reserve addresses is repeated.

use crate::change::recover;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address::neighbour_probe;
use netpipe_registry::{AddressConflict, MAX_CAS_ATTEMPTS, ReservationOutcome};
use netpipe_spec::AttachRequest;

/// When the probes that an attempt has queued are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeTiming {
    UnderTargetLock,
    /// Targets share lock files, so a wait under the lock could hold up another target's probe.
    AfterUnlocking,
}

/// Returns the value of an attempt that has reserved its addresses. Returns `None` if the caller
/// should make another attempt, which is so in three cases:
///
/// - A chosen address was taken. Such retries are limited to `MAX_CAS_ATTEMPTS`.
/// - The attempt queued address probes. They are sent here, unless `timing` forbids that.
/// - The pool was full, and abandoned addresses could be freed.
///
/// The caller must hold no link lock: freeing an address may need that lock, and probes are slow.
pub(super) fn accept_reservation_or_prepare_retry<T>(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    timing: ProbeTiming,
    attempt: Result<ReservationOutcome<T>>,
) -> Result<Option<T>> {
    match attempt {
        Ok(ReservationOutcome::Reserved(value)) => return Ok(Some(value)),
        Ok(ReservationOutcome::AddressInUse(conflict)) => {
            reclaim_conflicting_ip_or_allow_retry(ctx, request, *conflict)?;
            open_target.auto_address_retries += 1;
            if open_target.auto_address_retries >= MAX_CAS_ATTEMPTS {
                return Err(Error::failed("other processes keep taking the chosen addresses")
                    .with_hint("try again"));
            }
        }
        Err(error) => send_probes_or_reclaim_ips_else_fail(ctx, open_target, timing, error)?,
    }
    Ok(None)
}

/// Fails with `error`, unless the attempt lacked only the answers to its probes, or addresses that a
/// crashed process has left in a full pool. Sends those probes, or frees those addresses.
fn send_probes_or_reclaim_ips_else_fail(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    timing: ProbeTiming,
    error: Error,
) -> Result<()> {
    let has_probes = !ctx.probes.scheduled.borrow().is_empty();
    if has_probes && timing == ProbeTiming::AfterUnlocking {
        return Err(error);
    }
    if neighbour_probe::send_queued_address_probes(ctx)? {
        return Ok(());
    }

    let exhausted_networks = std::mem::take(&mut open_target.exhausted_networks);
    if recover::reclaim_abandoned_addresses(ctx, &exhausted_networks)? {
        return Ok(());
    }
    Err(error)
}

/// Fails with the address conflict, unless another attempt may succeed.
///
/// That is the case if `auto` chose the address, or if a crashed netpipe process on this host had
/// left the address allocated and it could be freed. With `--reserved`, a concurrent change to the
/// address's reservation is retried too.
fn reclaim_conflicting_ip_or_allow_retry(
    ctx: &Context,
    request: &AttachRequest,
    conflict: AddressConflict,
) -> Result<()> {
    let is_static = request.static_ips_of_both_ends().any(|ip| ip == conflict.ip);
    // If netpipe chose the address, the next attempt chooses another. An address that the user
    // asked for is worth another attempt if a crash had left it behind and it is free now.
    if !is_static || recover::try_free_abandoned_address(ctx, &conflict)? {
        return Ok(());
    }

    // Fail if the address belongs to the host, a service or another attachment. An engine's
    // reservation counts as taken too, unless the request comes from an engine.
    let existing = &conflict.existing;
    let belongs_to_host_or_service =
        existing.host_link.is_some() || existing.service_name().is_some();
    let is_reserved_for_engine =
        existing.is_engine_reservation() && ctx.origin.engine_network().is_none();
    if belongs_to_host_or_service || is_reserved_for_engine || existing.owner.is_some() {
        return Err(conflict.into());
    }

    // The address has no owner, so it is a reservation.
    if request.reserved {
        // The request may use the reservation, so the conflict came from a concurrent change.
        return Ok(());
    }
    Err(Error::from(conflict).with_hint(
        "to use the reserved address, pass --reserved, or `reserved: true` in a topology",
    ))
}
