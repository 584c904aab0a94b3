//! Lets a container start while its DHCP server is down.
//!
//! After a power cut, a host may boot before its DHCP server. A container may keep using a recorded
//! lease for the rest of its lifetime (RFC 2131 sections 3.2 and 3.7). Without such a lease, it can
//! start with no address, provided that the agent is running and will keep asking.

use netpipe_base::unix_now_secs;
use netpipe_context::{Context, agent};
use netpipe_exec::Executor;
use netpipe_exec::dhcp::UnansweredDhcpOutcome;
use netpipe_plan::{DhcpStep, Step};
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;

/// Lets the DHCP requests among `steps` fall back on the leases in `record`.
pub fn let_dhcp_steps_reuse_recorded_leases(
    ctx: &Context,
    record: &AttachmentRecord,
    steps: &mut [Step],
) {
    for step in steps {
        if let Step::Dhcp(DhcpStep::Ask(request)) = step {
            request.previous_lease = record.leasing.leases_of_kind(request.kind).next().cloned();
            request.keep_previous_on_timeout = true;
            request.optional = may_start_without_address(ctx, record);
        }
    }
}

/// After `dhcp release`, the agent requests no leases.
fn may_start_without_address(ctx: &Context, record: &AttachmentRecord) -> bool {
    ctx.origin.starting_container().is_some()
        && !record.leasing.is_released()
        && agent::running_pid(&ctx.state_dir).is_some()
}

/// Returns the recorded leases that were reused because no server answered. Warns about each
/// request that got no address.
pub(super) fn take_reused_leases(ctx: &Context, executor: &mut Executor<'_>) -> Vec<AddressLease> {
    let mut reused = Vec::new();
    for outcome in executor.take_unanswered_request_outcomes() {
        match outcome {
            UnansweredDhcpOutcome::Kept(lease) => reused.push(*lease),
            UnansweredDhcpOutcome::NoAddress(error) => ctx.warn(format!(
                "the container starts without that address, and the agent keeps requesting a \
                 lease: {error}"
            )),
        }
    }
    reused
}

/// Resets the start time of each reused lease in `new` to its recorded value, so that the lease
/// expires at the original time. Warns about each such lease.
pub(super) fn backdate_reused_leases(
    ctx: &Context,
    record: &AttachmentRecord,
    new: &mut [AddressLease],
    reused: &[AddressLease],
) {
    // A lease that was rebuilt from the record, instead of sent by a server, has `rebind` set to 0.
    let is_rebuilt_from_record = |lease: &AddressLease| lease.rebind == 0;
    for lease in new.iter_mut().filter(|lease| is_rebuilt_from_record(lease)) {
        if let Some(original) = reused.iter().find(|original| original.address == lease.address) {
            lease.obtained = original.obtained;
            ctx.warn(format!(
                "no DHCP server answered on `{}`: it keeps its lease of {}, which has {} s left",
                record.owner.ifname,
                lease.address,
                lease.remaining_secs(unix_now_secs())
            ));
        }
    }
}
