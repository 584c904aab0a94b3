//! The recorded holders that stand in the way of a request for addresses.

use super::{AddressConflictQuery, AddressRequesterKind, HostLinkIpAssignmentStage};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_registry::host_address::HostLinkId;
use netpipe_registry::record::{AddressRecord, AttachmentId, AttachmentRecord};
use netpipe_registry::segment::Segment;
use netpipe_registry::{AddressConflict, host_removal};
use netpipe_spec::escape_and_truncate;

/// The entries of the wanted addresses, without those that an earlier release has left over.
pub(super) fn find_owners_and_prune_stale(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<Vec<AddressConflict>> {
    let registry = ctx.registry()?;
    let ips = query.ips.iter();
    let places = ips.flat_map(|ip| query.spaces.iter().map(move |space| (space, *ip)));
    let mut all = Vec::new();
    for taken in registry.find_address_owners(places)? {
        match taken.as_host_address() {
            Some(entry)
                if registry.find_or_free_stale_address(
                    &entry,
                    !ctx.records.purpose().is_read_only(),
                )? => {}
            _ => all.push(taken),
        }
    }
    Ok(all)
}

pub(super) fn reject_or_reclaim_used_ips(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    let mut all = find_owners_and_prune_stale(ctx, query)?;
    if let AddressRequesterKind::Link(link, _) = query.taker {
        all.extend(find_unregistered_ip_users_on_link(ctx, query, link)?);
    }
    for taken in all {
        match query.taker {
            AddressRequesterKind::Container(note) if taken.held.note.as_deref() == Some(note) => {}
            AddressRequesterKind::Reservation if taken.held.holder.is_some() => {}
            AddressRequesterKind::Attachment(_)
            | AddressRequesterKind::Container(_)
            | AddressRequesterKind::Reservation
            | AddressRequesterKind::Service => {
                return Err(taken.into());
            }
            AddressRequesterKind::Gateway => reject_gateway_in_use(ctx, &taken)?,
            AddressRequesterKind::Link(link, stage)
                if detect_conflict_or_reclaim(ctx, &taken, link, stage)? =>
            {
                return Err(host_link_ip_held_by_other_error(taken));
            }
            AddressRequesterKind::Link(..) => {}
        }
    }
    Ok(())
}

/// The attachments on a link whose addresses are in none of its address spaces: this host's with
/// `--no-register`, and those of other hosts in a network that names no bridge.
fn find_unregistered_ip_users_on_link(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
    link: &HostLinkId,
) -> Result<Vec<AddressConflict>> {
    let registry = ctx.registry()?;
    let segment = registry.canonical_segment(&link.segment());
    let is_here = |record: &AttachmentRecord| {
        Segment::from_attachment(record)
            .is_some_and(|own| registry.canonical_segment(&own) == segment)
    };
    let mut all = Vec::new();
    for record in registry
        .find_attachments_on_link(&link.link, |one| one.network.is_none() && is_here(one))?
    {
        let own = record
            .static_and_leased_addresses()
            .into_iter()
            .map(|own| own.ip());
        let held = || AddressRecord::new_owned_by(&record.owner);
        let own = own.filter(|ip| query.ips.contains(ip));
        all.extend(own.map(|ip| {
            registry.build_address_conflict(held(), &segment.default_address_space(), ip)
        }));
    }
    let networks = query.networks.iter();
    let apart = networks.filter(|(name, _)| !query.spaces.contains(name));
    let places = apart.flat_map(|(name, spec)| {
        let ips = query.ips.iter().copied();
        let inside = ips.filter(move |ip| spec.subnets.iter().any(|subnet| subnet.contains(*ip)));
        inside.map(move |ip| (name, ip))
    });
    for taken in registry.find_address_owners(places)? {
        if let Some(owner) = &taken.held.owner
            && registry.attachment(owner)?.as_ref().is_some_and(is_here)
        {
            all.push(taken);
        }
    }
    Ok(all)
}

/// The state of an attachment of this host; none if that cannot be found out.
fn try_read_target_state(ctx: &Context, record: &AttachmentRecord) -> Result<Option<TargetState>> {
    match target_state::query_for_record(ctx, record) {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        state => Ok(state.ok()),
    }
}

/// Whether an owner is known to be gone for good. Only its own host can tell.
pub fn is_owner_gone(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    if owner.host != ctx.host {
        return Ok(false);
    }
    Ok(match ctx.registry()?.attachment(owner)? {
        Some(record) => match try_read_target_state(ctx, &record)? {
            Some(state) => target_state::may_reclaim_addresses_and_ports(ctx, &record, &state)?,
            None => false,
        },
        None => true,
    })
}

/// Whether an attachment of this host uses its addresses at this moment.
fn is_owner_running(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    match ctx.registry()?.attachment(owner)? {
        Some(record) if owner.host == ctx.host && record.boot_id == ctx.boot_id()? => Ok(matches!(
            try_read_target_state(ctx, &record)?,
            None | Some(TargetState::Here(_))
        )),
        _ => Ok(false),
    }
}

fn detect_conflict_or_reclaim(
    ctx: &Context,
    conflict: &AddressConflict,
    link: &HostLinkId,
    stage: HostLinkIpAssignmentStage,
) -> Result<bool> {
    let held = &conflict.held;
    match (&held.holder, &held.owner) {
        // A link keeps what it has on record, unless that would disturb a running container.
        (_, Some(owner)) if stage == HostLinkIpAssignmentStage::Restoring => {
            is_owner_running(ctx, owner)
        }
        _ if stage == HostLinkIpAssignmentStage::Restoring || held.is_manual_reservation() => {
            Ok(false)
        }
        (Some(other), _) => {
            Ok(other.host != link.host && ctx.registry()?.are_connected_by_tunnel(link, other)?)
        }
        (None, Some(owner)) if !held.reserved && is_owner_gone(ctx, owner)? => {
            if stage == HostLinkIpAssignmentStage::Recorded {
                // A record without its address could never be repaired.
                if let Some(record) = ctx.registry()?.attachment(owner)? {
                    ctx.registry()?.delete_attachment(&record)?;
                }
                ctx.registry()?.free_abandoned_address(conflict)?;
            }
            Ok(false)
        }
        _ => Ok(true),
    }
}

fn host_link_ip_held_by_other_error(conflict: AddressConflict) -> Error {
    let Some(AttachmentId {
        host,
        target,
        ifname,
    }) = &conflict.held.owner
    else {
        return conflict.into();
    };
    let (place, gone) = if *host == conflict.host {
        (String::new(), None)
    } else {
        (
            format!(" on host `{}`", escape_and_truncate(host)),
            Some(host_removal::host_del_hint(host)),
        )
    };
    let error = Error::conflict(format!(
        "`{ifname}` of `{target}` has the address {}{place}",
        conflict.ip
    ))
    .with_hint("specify another address; `netpipe ip list` shows the addresses in use");
    gone.into_iter().fold(error, Error::with_hint)
}

/// Refuses a container's address, unless it was attached as a router: with `--reserved`.
fn reject_gateway_in_use(ctx: &Context, conflict: &AddressConflict) -> Result<()> {
    let AddressConflict { ip, held, .. } = conflict;
    let is_bound = held.is_engine_reservation() || held.service_name().is_some();
    let is_used = match &held.owner {
        _ if is_bound => true,
        Some(owner) => {
            let record = ctx.registry()?.attachment(owner)?;
            !record.is_some_and(|record| record.reserved.contains(ip))
                && !is_owner_gone(ctx, owner)?
        }
        None => false,
    };
    if !is_used {
        return Ok(());
    }
    let error = Error::conflict(format!("{ip} is in use: {} has it", held.describe_owner()))
        .with_hint("specify another gateway; `netpipe ip list` shows the addresses that are taken");
    let gone = held.owner_host().filter(|host| *host != ctx.host);
    let error = gone
        .map(host_removal::host_del_hint)
        .into_iter()
        .fold(error, Error::with_hint);
    if is_bound {
        return Err(error);
    }
    Err(error.with_hint("if it is the router, repeat its `attach` command with --reserved --exact"))
}
