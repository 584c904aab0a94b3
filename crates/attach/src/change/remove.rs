//! Removes an attachment for a detach or a replacement, or to free a NIC that a gone target holds.
//!
//! The record is marked at the start and deleted at the end, so that a failed or killed removal can
//! be repeated.

use super::kernel_removal::tear_down_kernel_state;
use super::remove_together;
use crate::link::physical_nic;
use crate::publish;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::{Context, links};
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::link_ends::parse_original_nic_name;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RecordState};
use netpipe_spec::{AttachRequest, LinkKind, Target};
use netpipe_sys::link::Link;

/// Detaches one attachment. The caller holds the target's lock. The record is first marked as
/// detaching, so that another command can finish the removal after a crash.
///
/// After a failure the record is kept, so that the command can be repeated.
pub fn remove_attachment(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<()> {
    let mut results = remove_together::remove_attachments(ctx, &[(presence, record)]);
    results.pop().unwrap_or(Ok(()))
}

/// Removes an attachment from the kernel before it is replaced. The record stays in the store as
/// `restoring`, which keeps its addresses reserved. Returns that record.
pub fn tear_down_for_replacement(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_bridge(&record.link)?;
    ctx.interrupt.fail_if_interrupted()?;

    let mut restoring = record.clone();
    restoring.state = RecordState::Pending;
    restoring.restoring = true;
    ctx.registry()?.update_attachment(record, &restoring)?;
    tear_down_kernel_state(ctx, TargetPresence::Here(resolved_target), &restoring)?;
    Ok(restoring)
}

/// Rolls back an unfinished replacement to the previous record. The previous link is not recreated
/// here.
pub fn roll_back_replacement(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
) -> Result<()> {
    let _target_locks = ctx.lock_target_and_peer(record)?;
    let _bridge_lock = ctx.lock_bridge(&record.link)?;
    tear_down_kernel_state(ctx, presence, record)?;

    let registry = ctx.registry()?;
    registry.update_attachment(record, before)?;
    publish::withdraw_ports_and_access_lists(ctx, &[record])?;

    // Free the addresses that the replacement had and the previous record does not have.
    let mut freed: Vec<_> = record.addresses_of_both_link_ends().copied().collect();
    freed.retain(|ip| !before.has_address(record.network.as_ref(), ip.ip()));
    registry.free_ips_no_longer_in_attachment(record, &freed)
}

/// Returns whether the requested NIC may still be held by an attachment whose target no longer
/// exists. That is possible if the host lacks the link, or if the link is still marked as moved
/// into a target.
///
/// `host_link` is `None` without a lookup, and `Some(None)` if the lookup found no link.
pub fn may_gone_target_hold_nic(request: &AttachRequest, host_link: Option<&Option<Link>>) -> bool {
    let is_marked_as_moved =
        |link: &Link| link.alias.as_deref().and_then(parse_original_nic_name).is_some();
    let may_move = matches!(request.link.kind, None | Some(LinkKind::Phys));
    may_move && host_link.is_some_and(|host_link| host_link.as_ref().is_none_or(is_marked_as_moved))
}

pub fn free_nic_if_gone_target_holds_it(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
) -> Result<()> {
    let host_link = links::find(&mut open_target.host_netlink, &request.link.name)?;
    if may_gone_target_hold_nic(request, Some(&host_link)) {
        free_nic_held_by_gone_target(ctx, request, &open_target.resolved_target.target)
    } else {
        Ok(())
    }
}

/// Moves a requested NIC back to the host if it was attached to a target that no longer exists.
///
/// Fails with a conflict if another target that still exists has the NIC. The attachments of
/// `requesting_target` itself are skipped.
pub fn free_nic_held_by_gone_target(
    ctx: &Context,
    request: &AttachRequest,
    requesting_target: &Target,
) -> Result<()> {
    let name = &request.link.name;
    let registry = ctx.registry()?;
    for owner in registry.attachment_ids_on_link(name)? {
        let Some(record) = registry.attachment(&owner)? else {
            continue;
        };
        if record.kind != LinkKind::Phys || owner.target == *requesting_target {
            continue;
        }

        // Ask for the owner's state before taking its lock, and skip an owner that another process
        // is working on.
        let target_state = target_state::query_both_ends_before_locking(ctx, &record);
        let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
            continue;
        };

        // When a namespace is destroyed, a physical NIC returns to the host, which proves that the
        // target has ended. A virtual NIC is destroyed with the namespace, so it needs a separate
        // check.
        let is_virtual = record
            .original_nic_state
            .as_ref()
            .is_some_and(|original_nic| original_nic.kind.is_some());
        let has_target_ended = match target_state {
            // The target has a new namespace, or is a new container with the same name.
            Ok(TargetState::Renewed(_) | TargetState::Recreated(_)) => true,
            Ok(ref state @ TargetState::Gone(_)) => {
                !is_virtual || target_state::may_reclaim_addresses_and_ports(ctx, &record, state)?
            }
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
            _ => false,
        };
        if !has_target_ended {
            let AttachmentId { target, ifname, .. } = &owner;
            return Err(Error::conflict(format!("`{name}` is in `{target}`, as `{ifname}`"))
                .with_hint(format!(
                    "detach it first: {}",
                    command!("netpipe detach", target, ifname)
                )));
        }

        physical_nic::wait_for_nic_return_or_fail(ctx, &record)?;
        remove_attachment(ctx, TargetPresence::Gone, &record)?;
    }
    Ok(())
}
