//! Decides whether an entry in netpipe's database keeps someone from getting an IP address.
//!
//! An `AddressRecord` names an attachment (`owner`) or a host's bridge, port or tunnel
//! (`host_link`). With neither, it is a reservation by a user, an engine or a Compose service. An
//! attachment that has taken a reserved address has `reserved` set. Whether a record is a conflict
//! depends on who asks.

use std::net::IpAddr;

use super::{AddressConflictQuery, AddressRequesterKind, HostLinkIpAssignmentStage};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_registry::host_address::HostLinkId;
use netpipe_registry::record::{AddressRecord, AttachmentId, AttachmentRecord};
use netpipe_registry::segment::Segment;
use netpipe_registry::{AddressConflict, host_removal};
use netpipe_spec::{NetworkName, escape_and_truncate};

/// Fails if a recorded owner keeps the requester from getting one of the addresses. For a host
/// link, may free the addresses of attachments that no longer exist.
pub(super) fn reject_or_reclaim_used_ips(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    let mut conflicts = find_owners_and_prune_stale(ctx, query)?;
    // A host link's address can also collide with a container on that link whose address is
    // recorded elsewhere, or not at all.
    if let AddressRequesterKind::Link(link, _) = query.requester {
        conflicts.extend(find_unregistered_ip_users_on_link(ctx, query, link)?);
    }

    for conflict in conflicts {
        reject_or_reclaim_used_ip(ctx, query.requester, conflict)?;
    }
    Ok(())
}

/// Fails if the recorded owner of one address keeps `requester` from getting it.
fn reject_or_reclaim_used_ip(
    ctx: &Context,
    requester: AddressRequesterKind<'_>,
    conflict: AddressConflict,
) -> Result<()> {
    let is_allowed = match requester {
        AddressRequesterKind::Gateway => return reject_gateway_in_use(ctx, &conflict),
        AddressRequesterKind::Link(link, stage) => {
            return reject_or_reclaim_ip_for_host_link(ctx, conflict, link, stage);
        }
        // The existing record may be the engine's own reservation for this container.
        AddressRequesterKind::Container(annotation) => {
            conflict.existing.note.as_deref() == Some(annotation)
        }
        // A reservation only keeps containers away, so it may cover a host link's address.
        AddressRequesterKind::Reservation => conflict.existing.host_link.is_some(),
        AddressRequesterKind::Attachment(_) | AddressRequesterKind::Service => false,
    };
    if is_allowed { Ok(()) } else { Err(conflict.into()) }
}

/// Returns the recorded owners of the requested addresses. Skips stale host address entries, and
/// deletes them unless the command is read-only.
pub(super) fn find_owners_and_prune_stale(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<Vec<AddressConflict>> {
    let registry = ctx.registry()?;
    let address_keys =
        query.ips.iter().flat_map(|ip| query.address_spaces.iter().map(move |space| (space, *ip)));

    let may_delete = !ctx.records.purpose().is_read_only();
    let mut conflicts = Vec::new();
    for conflict in registry.find_address_owners(address_keys)? {
        // An entry for a host link is stale if the link's own record is gone, or no longer lists
        // the address.
        let is_stale = match conflict.as_host_address() {
            Some(entry) => registry.find_or_free_stale_address(&entry, may_delete)?,
            None => false,
        };
        if !is_stale {
            conflicts.push(conflict);
        }
    }
    Ok(conflicts)
}

/// Finds attachments on `link` that use a requested address without recording it in the link's
/// address spaces. These are this host's attachments with `--no-register`, and attachments whose
/// address is recorded in another network, such as a network without a bridge.
fn find_unregistered_ip_users_on_link(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
    link: &HostLinkId,
) -> Result<Vec<AddressConflict>> {
    let registry = ctx.registry()?;
    // A link can have alternative names, so segments are compared in their canonical form.
    let segment = registry.canonical_segment(&link.segment());
    let is_on_segment = |record: &AttachmentRecord| {
        Segment::from_attachment(record)
            .is_some_and(|record_segment| registry.canonical_segment(&record_segment) == segment)
    };

    // With `--no-register`, an attachment's record names no network.
    let is_unregistered =
        |record: &AttachmentRecord| record.network.is_none() && is_on_segment(record);
    let mut conflicts = Vec::new();
    for record in registry.find_attachments_on_link(&link.link, is_unregistered)? {
        for address in record.static_and_leased_addresses() {
            let ip = address.ip();
            if query.ips.contains(&ip) {
                // Such an attachment has no address record, so make one up to describe the
                // conflict.
                let address_record = AddressRecord::new_address_record_for_owner(&record.owner);
                conflicts.push(registry.build_address_conflict(
                    address_record,
                    &segment.default_address_space(),
                    ip,
                ));
            }
        }
    }

    for conflict in registry.find_address_owners(list_ips_in_other_networks(query).into_iter())? {
        let Some(owner) = &conflict.existing.owner else {
            continue;
        };
        let record = registry.attachment(owner)?;
        if record.as_ref().is_some_and(is_on_segment) {
            conflicts.push(conflict);
        }
    }
    Ok(conflicts)
}

fn list_ips_in_other_networks<'a>(
    query: &AddressConflictQuery<'a>,
) -> Vec<(&'a NetworkName, IpAddr)> {
    let mut address_keys = Vec::new();
    for (name, spec) in query.networks {
        if query.address_spaces.contains(name) {
            continue;
        }
        for &ip in query.ips {
            if spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
                address_keys.push((name, ip));
            }
        }
    }
    address_keys
}

/// Asks whether the container or namespace of a local attachment still exists. Returns `None` if
/// the query fails; only an interruption is an error.
fn try_read_target_state(ctx: &Context, record: &AttachmentRecord) -> Result<Option<TargetState>> {
    match target_state::query_for_record(ctx, record) {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        state => Ok(state.ok()),
    }
}

/// Returns whether the attachment that owns an address is known to no longer exist, so that the
/// address can be reclaimed. Always false for another host's attachment.
///
/// This is not the opposite of `is_owning_attachment_running_here`: for another host's attachment, both are false.
pub fn is_owning_attachment_gone(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    if owner.host != ctx.host {
        return Ok(false);
    }

    // The address has outlived the record of its attachment, so nobody is using it.
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(true);
    };
    // If the container engine cannot be asked, the container may well be using the address.
    let Some(state) = try_read_target_state(ctx, &record)? else {
        return Ok(false);
    };
    target_state::may_reclaim_addresses_and_ports(ctx, &record, &state)
}

/// Returns whether `owner` is an attachment of this host and boot whose target is running, or
/// cannot be queried.
fn is_owning_attachment_running_here(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(false);
    };
    if owner.host != ctx.host || record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }

    // A target whose state cannot be read (`None`) counts as running.
    let state = try_read_target_state(ctx, &record)?;
    Ok(matches!(state, None | Some(TargetState::Here(_))))
}

/// What the recorded owner of an address means for a host link that wants the address.
enum Verdict<'a> {
    Usable,
    InUse,
    /// The address belongs to this attachment, which no longer exists.
    Abandoned(&'a AttachmentId),
}

/// Fails if an address's recorded owner keeps the host link `link` from getting the address.
///
/// `stage` says how far the link has got. At `Planned`, nothing is recorded yet, so an abandoned
/// address counts as free but keeps its records. At `Recorded`, an abandoned address is freed.
///
/// At `Restoring`, a repair gives the link an address that it had before. That fails only if a
/// container of this host has the address, and is running or cannot be queried.
fn reject_or_reclaim_ip_for_host_link(
    ctx: &Context,
    conflict: AddressConflict,
    link: &HostLinkId,
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    match decide_if_host_link_may_take_ip(ctx, &conflict.existing, link, stage)? {
        Verdict::InUse => Err(host_link_ip_held_by_other_error(conflict)),
        Verdict::Abandoned(owner) if stage == HostLinkIpAssignmentStage::Recorded => {
            reclaim_abandoned_address(ctx, owner, &conflict)
        }
        Verdict::Abandoned(_) | Verdict::Usable => Ok(()),
    }
}

/// Decides whether `link` can have the address of `address_record`. Changes no record.
fn decide_if_host_link_may_take_ip<'a>(
    ctx: &Context,
    address_record: &'a AddressRecord,
    link: &HostLinkId,
    stage: HostLinkIpAssignmentStage,
) -> Result<Verdict<'a>> {
    // A link being restored keeps its recorded address, unless a running container uses it.
    if stage == HostLinkIpAssignmentStage::Restoring {
        if let Some(owner) = &address_record.owner
            && is_owning_attachment_running_here(ctx, owner)?
        {
            return Ok(Verdict::InUse);
        }
        return Ok(Verdict::Usable);
    }

    // The user may have run `netpipe ip reserve` precisely to keep the address for this link.
    if address_record.is_unused_manual_reservation() {
        return Ok(Verdict::Usable);
    }

    // Two hosts may each have a `br0` with the same address, as long as the bridges are separate.
    // So another host link conflicts only if it is on another host and a tunnel connects the two.
    if let Some(other_link) = &address_record.host_link {
        if other_link.host != link.host
            && ctx.registry()?.are_connected_by_tunnel(link, other_link)?
        {
            return Ok(Verdict::InUse);
        }
        return Ok(Verdict::Usable);
    }

    // Manual reservations and host links have been dealt with, so a record without an owner is a
    // reservation by a container engine or Compose service.
    let Some(owner) = &address_record.owner else {
        return Ok(Verdict::InUse);
    };
    // If the attachment took a reserved address, freeing it would bring the reservation back. Such
    // an address is therefore in use even if its attachment is gone.
    if address_record.reserved || !is_owning_attachment_gone(ctx, owner)? {
        return Ok(Verdict::InUse);
    }
    Ok(Verdict::Abandoned(owner))
}

/// Frees the address of an attachment that no longer exists. Deletes the attachment's record too,
/// because without its address it could never be repaired.
fn reclaim_abandoned_address(
    ctx: &Context,
    owner: &AttachmentId,
    conflict: &AddressConflict,
) -> Result<()> {
    if let Some(record) = ctx.registry()?.attachment(owner)? {
        ctx.registry()?.delete_attachment(&record)?;
    }
    ctx.registry()?.free_abandoned_address(conflict)?;
    Ok(())
}

fn host_link_ip_held_by_other_error(conflict: AddressConflict) -> Error {
    let Some(AttachmentId { host, target, ifname }) = &conflict.existing.owner else {
        return conflict.into();
    };

    // `conflict.host` names the host that asks, and `host` the one that has the container.
    let this_host = &conflict.host;
    let is_local = host == this_host;
    let host_suffix =
        if is_local { String::new() } else { format!(" on host `{}`", escape_and_truncate(host)) };

    let error = Error::conflict(format!(
        "`{ifname}` of `{target}` has the address {}{host_suffix}",
        conflict.ip
    ))
    .with_hint("specify another address; `netpipe ip list` shows the addresses in use");
    if is_local {
        return error;
    }
    error.with_hint(host_removal::host_del_hint(host))
}

/// Returns whether the address belongs to an existing attachment that did not take it as the router,
/// with `--reserved`.
fn is_ip_held_by_non_router_attachment(ctx: &Context, conflict: &AddressConflict) -> Result<bool> {
    let Some(owner) = &conflict.existing.owner else {
        return Ok(false);
    };
    let record = ctx.registry()?.attachment(owner)?;
    let is_router = record.is_some_and(|record| record.reserved.contains(&conflict.ip));
    Ok(!is_router && !is_owning_attachment_gone(ctx, owner)?)
}

/// Fails if an existing container or a Compose service has the gateway's address, unless the
/// container was attached as the router, with `--reserved`.
fn reject_gateway_in_use(ctx: &Context, conflict: &AddressConflict) -> Result<()> {
    let AddressConflict { ip, existing: address_record, .. } = conflict;
    // An engine's or a Compose service's reservation stands for a container, although it names no
    // attachment.
    let is_engine_or_service =
        address_record.is_engine_reservation() || address_record.service_name().is_some();
    let is_used = is_engine_or_service || is_ip_held_by_non_router_attachment(ctx, conflict)?;
    if !is_used {
        return Ok(());
    }

    let mut error =
        Error::conflict(format!("{ip} is in use: {} has it", address_record.describe_owner()))
            .with_hint(
                "specify another gateway; `netpipe ip list` shows the addresses that are taken",
            );
    if let Some(host) = address_record.owner_host()
        && host != ctx.host
    {
        error = error.with_hint(host_removal::host_del_hint(host));
    }

    if is_engine_or_service {
        return Err(error);
    }
    Err(error.with_hint("if it is the router, repeat its `attach` command with --reserved --exact"))
}
