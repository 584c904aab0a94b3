//! The recorded holders that stand in the way of a request for addresses.

use super::{Stage, Taker, Wanted};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_registry::host_address::HostLink;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, Owner};
use netpipe_registry::segment::Segment;
use netpipe_registry::{Taken, retire};
use netpipe_spec::shown;

/// The entries of the wanted addresses, without those that an earlier release has left over.
pub(super) fn recorded(ctx: &Context, wanted: &Wanted<'_>) -> Result<Vec<Taken>> {
    let registry = ctx.registry()?;
    let ips = wanted.ips.iter();
    let places = ips.flat_map(|ip| wanted.spaces.iter().map(move |space| (space, *ip)));
    let mut all = Vec::new();
    for taken in registry.holders(places)? {
        match taken.of_host() {
            Some(entry)
                if registry.is_left_over(&entry, !ctx.records.purpose().is_read_only())? => {}
            _ => all.push(taken),
        }
    }
    Ok(all)
}

pub(super) fn refuse(ctx: &Context, wanted: &Wanted<'_>) -> Result<()> {
    let mut all = recorded(ctx, wanted)?;
    if let Taker::Link(link, _) = wanted.taker {
        all.extend(outside(ctx, wanted, link)?);
    }
    for taken in all {
        match wanted.taker {
            Taker::Container(note) if taken.held.note.as_deref() == Some(note) => {}
            Taker::Reservation if taken.held.holder.is_some() => {}
            Taker::Attachment(_) | Taker::Container(_) | Taker::Reservation | Taker::Service => {
                return Err(taken.into());
            }
            Taker::Gateway => refuse_for_gateway(ctx, &taken)?,
            Taker::Link(link, stage) if bars_link(ctx, &taken, link, stage)? => {
                return Err(for_link(taken));
            }
            Taker::Link(..) => {}
        }
    }
    Ok(())
}

/// The attachments on a link whose addresses are in none of its address spaces: this host's with
/// `--no-register`, and those of other hosts in a network that names no bridge.
fn outside(ctx: &Context, wanted: &Wanted<'_>, link: &HostLink) -> Result<Vec<Taken>> {
    let registry = ctx.registry()?;
    let segment = registry.canonical(&link.segment());
    let is_here = |record: &AttachmentRecord| {
        Segment::of(record).is_some_and(|own| registry.canonical(&own) == segment)
    };
    let mut all = Vec::new();
    for record in registry.users_where(&link.link, |one| one.network.is_none() && is_here(one))? {
        let own = record.own_addresses().into_iter().map(|own| own.ip());
        let held = || AddressRecord::owned_by(&record.owner);
        let own = own.filter(|ip| wanted.ips.contains(ip));
        all.extend(own.map(|ip| registry.taken_by(held(), &segment.space(), ip)));
    }
    let networks = wanted.networks.iter();
    let apart = networks.filter(|(name, _)| !wanted.spaces.contains(name));
    let places = apart.flat_map(|(name, spec)| {
        let ips = wanted.ips.iter().copied();
        let inside = ips.filter(move |ip| spec.subnets.iter().any(|subnet| subnet.contains(*ip)));
        inside.map(move |ip| (name, ip))
    });
    for taken in registry.holders(places)? {
        if let Some(owner) = &taken.held.owner
            && registry.attachment(owner)?.as_ref().is_some_and(is_here)
        {
            all.push(taken);
        }
    }
    Ok(all)
}

/// The state of an attachment of this host; none if that cannot be found out.
fn state(ctx: &Context, record: &AttachmentRecord) -> Result<Option<TargetState>> {
    match target_state::of(ctx, record) {
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => Err(error),
        state => Ok(state.ok()),
    }
}

/// Whether an owner is known to be gone for good. Only its own host can tell.
pub fn is_gone(ctx: &Context, owner: &Owner) -> Result<bool> {
    if owner.host != ctx.host {
        return Ok(false);
    }
    Ok(match ctx.registry()?.attachment(owner)? {
        Some(record) => match state(ctx, &record)? {
            Some(state) => target_state::is_abandoned(ctx, &record, &state)?,
            None => false,
        },
        None => true,
    })
}

/// Whether an attachment of this host uses its addresses at this moment.
fn runs(ctx: &Context, owner: &Owner) -> Result<bool> {
    match ctx.registry()?.attachment(owner)? {
        Some(record) if owner.host == ctx.host && record.boot_id == ctx.boot_id()? => Ok(matches!(
            state(ctx, &record)?,
            None | Some(TargetState::Here(_))
        )),
        _ => Ok(false),
    }
}

fn bars_link(ctx: &Context, taken: &Taken, link: &HostLink, stage: Stage) -> Result<bool> {
    let held = &taken.held;
    match (&held.holder, &held.owner) {
        // A link keeps what it has on record, unless that would disturb a running container.
        (_, Some(owner)) if stage == Stage::Restoring => runs(ctx, owner),
        _ if stage == Stage::Restoring || held.is_users() => Ok(false),
        (Some(other), _) => Ok(other.host != link.host && ctx.registry()?.are_joined(link, other)?),
        (None, Some(owner)) if !held.reserved && is_gone(ctx, owner)? => {
            if stage == Stage::Recorded {
                // A record without its address could never be repaired.
                if let Some(record) = ctx.registry()?.attachment(owner)? {
                    ctx.registry()?.release(&record)?;
                }
                ctx.registry()?.dispossess(taken)?;
            }
            Ok(false)
        }
        _ => Ok(true),
    }
}

fn for_link(taken: Taken) -> Error {
    let Some(Owner {
        host,
        target,
        ifname,
    }) = &taken.held.owner
    else {
        return taken.into();
    };
    let (place, gone) = match *host == taken.host {
        true => (String::new(), None),
        false => (
            format!(" on host `{}`", shown(host)),
            Some(retire::hint(host)),
        ),
    };
    let error = Error::conflict(format!(
        "`{ifname}` of `{target}` has the address {}{place}",
        taken.ip
    ))
    .hint("specify another address; `netpipe ip list` shows the addresses in use");
    gone.into_iter().fold(error, Error::hint)
}

/// Refuses a container's address, unless it was attached as a router: with `--reserved`.
fn refuse_for_gateway(ctx: &Context, taken: &Taken) -> Result<()> {
    let Taken { ip, held, .. } = taken;
    let is_bound = held.is_engines() || held.service().is_some();
    let is_used = match &held.owner {
        _ if is_bound => true,
        Some(owner) => {
            let record = ctx.registry()?.attachment(owner)?;
            !record.is_some_and(|record| record.reserved.contains(ip)) && !is_gone(ctx, owner)?
        }
        None => false,
    };
    if !is_used {
        return Ok(());
    }
    let error = Error::conflict(format!("{ip} is in use: {} has it", held.described()))
        .hint("specify another gateway; `netpipe ip list` shows the addresses that are taken");
    let gone = held.host().filter(|host| *host != ctx.host);
    let error = gone.map(retire::hint).into_iter().fold(error, Error::hint);
    if is_bound {
        return Err(error);
    }
    Err(error.hint("if it is the router, repeat its `attach` command with --reserved --exact"))
}
