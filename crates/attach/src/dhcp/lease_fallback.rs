//! Restores a recorded attachment while no server answers (RFC 2131 sections 3.2 and 3.7).

use netpipe_base::unix_now_secs;
use netpipe_context::{Context, agent};
use netpipe_exec::Executor;
use netpipe_exec::dhcp::KeptLeaseOrNoReplyError;
use netpipe_plan::{DhcpStep, Step};
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;

/// Lets the questions among these steps fall back on the leases of `record`. At a container's start
/// they may also stay without an address, if the agent will go on asking.
pub fn allow_fallback_in_steps(ctx: &Context, record: &AttachmentRecord, steps: &mut [Step]) {
    for step in steps {
        if let Step::Dhcp(DhcpStep::Ask(question)) = step {
            question.before = record.leasing.leases_of_kind(question.kind).next().cloned();
            question.keeps = true;
            question.optional = ctx.origin.starting_container().is_some()
                && !record.leasing.is_released()
                && agent::running_pid(&ctx.state_dir).is_some();
        }
    }
}

/// The recorded leases that stand in for answers. Warns of the questions that gave no address.
pub(super) fn take_reused_leases(ctx: &Context, executor: &mut Executor<'_>) -> Vec<AddressLease> {
    let mut kept = Vec::new();
    for one in executor.take_unanswered_requests() {
        match one {
            KeptLeaseOrNoReplyError::Kept(lease) => kept.push(*lease),
            KeptLeaseOrNoReplyError::Without(why) => ctx.warn(format!(
                "the container starts without that address, and the agent goes on asking: {why}"
            )),
        }
    }
    kept
}

/// Gives the kept leases among `new` their recorded start, so that they end when they would have.
pub(super) fn backdate_reused_leases(
    ctx: &Context,
    record: &AttachmentRecord,
    new: &mut [AddressLease],
    kept: &[AddressLease],
) {
    for lease in new.iter_mut().filter(|lease| lease.rebind == 0) {
        if let Some(kept) = kept.iter().find(|kept| kept.address == lease.address) {
            lease.obtained = kept.obtained;
            ctx.warn(format!(
                "no DHCP server answered on `{}`: it keeps its lease of {}, which has {} s left",
                record.owner.ifname,
                lease.address,
                lease.remaining_secs(unix_now_secs())
            ));
        }
    }
}
