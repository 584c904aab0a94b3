//! The far end of a veth pair between two targets.

use std::iter;
use std::time::Duration;

use super::{displaced, names};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::hints::missing;
use netpipe_context::locks::TargetLock;
use netpipe_context::targets::site::{Far, Site};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::{Executor, Leftover};
use netpipe_plan::{Side, Step, teardown, veth_step};
use netpipe_registry::ends::PeerEnd;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::Place;
use netpipe_spec::{Attachment, IfName};
use netpipe_sys::netlink::NetlinkSocket;

/// Resolves and locks a request's target, and the far target of a veth pair. If one gets a new
/// namespace during the wait for the locks, the new one is used.
pub fn locked(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
) -> Result<(Place, Option<Place>, Vec<TargetLock>)> {
    for _ in 0..2 {
        let (near, far) = places(ctx, request, wait)?;
        let both = || iter::once(&near).chain(&far);
        let locks = ctx.lock_targets(both().map(|place| &place.target))?;
        if both().all(Place::is_current) {
            return Ok((near, far, locks));
        }
    }
    let far = request.peer.as_ref();
    let far = far.map_or_else(String::new, |peer| format!(" or `{}`", peer.target));
    Err(Error::failed(format!(
        "`{}`{far} changed its network namespace twice while another netpipe worked on it",
        request.target
    ))
    .hint("see what restarts it, and repeat the command"))
}

/// Resolves the targets without locking them.
pub fn places(
    ctx: &Context,
    request: &Attachment,
    wait: Option<Duration>,
) -> Result<(Place, Option<Place>)> {
    let near = ctx
        .place(&request.target, wait)
        .map_err(|error| missing::target(ctx, request, error))
        .map_err(|error| ctx.suggest_owner(&request.target, error))?;
    let Some(peer) = &request.peer else {
        return Ok((near, None));
    };
    let far = ctx
        .place(&peer.target, wait)
        .map_err(|error| error.while_doing("the other end"))?;
    if near.netns.is_same(&far.netns) {
        return Err(Error::usage(format!(
            "`{}` and `{}` are the same network namespace",
            near.target, far.target
        ))
        .hint("specify another target behind `veth:`"));
    }
    Ok((near, Some(far)))
}

/// The request with its far target under the canonical name.
pub fn canonical(request: &Attachment, far: Option<&Place>) -> Attachment {
    let mut request = request.clone();
    if let (Some(peer), Some(far)) = (&mut request.peer, far) {
        peer.target.clone_from(&far.target);
    }
    request
}

/// Drafts the far end of the veth pair of `near`. Chooses names and addresses, and reserves
/// nothing.
pub fn end(ctx: &Context, site: &Site<'_>, near: &Owner, request: &Attachment) -> Result<PeerEnd> {
    let (Some(far), Some(spec)) = (&site.far, &request.peer) else {
        return Err(Error::failed("the other end is not known"));
    };
    let target = &far.place.target;
    let reserved = reserved(ctx, far, near)?;
    let ifname = match &request.peer_ifname {
        None => far.inside.free_ifname(&far.place, &reserved),
        Some(name) if far.inside.link(name).is_some() || reserved.contains(name) => {
            return Err(
                Error::conflict(format!("`{name}` is in `{target}` already"))
                    .hint("specify another name with --peer-ifname"),
            );
        }
        Some(name) => name.clone(),
    };
    let owner = ctx.owner(target, &ifname);
    let addresses: Vec<_> = request
        .peer_addresses
        .iter()
        .map(|address| address.ip)
        .collect();
    for address in &addresses {
        far.inside
            .check_free(*address, &ifname, false)
            .map_err(|error| error.while_doing(&format!("in `{target}`")))?;
    }
    Ok(PeerEnd {
        target: target.clone(),
        mac: match &request.peer_mac {
            Some(mac) => mac.0,
            None => names::mac(&owner),
        },
        ifname,
        container: far.place.container.clone(),
        sandbox: far.place.sandbox.clone(),
        engine: far.place.engine.clone(),
        described_in: far.place.described_in.clone(),
        netns_cookie: far.inside.cookie,
        addresses,
        shape: spec.shape,
        saved: Vec::new(),
    })
}

/// The interface names recorded in the far target, whether their links exist or not. The existing
/// pair of `near` is left out, since this one replaces it.
fn reserved(ctx: &Context, far: &Far, near: &Owner) -> Result<Vec<IfName>> {
    let registry = ctx.registry()?;
    let target = &far.place.target;
    let own = registry.all_of_target(target)?.records.into_iter();
    let mut names: Vec<IfName> = own.map(|record| record.owner.ifname).collect();
    let veths = registry.veths_to(target)?.into_iter();
    let others = veths.filter(|(_, owner)| owner != near);
    names.extend(others.map(|(name, _)| name));
    Ok(names)
}

/// The name of a veth pair's link and network.
pub fn name(near: &Owner, peer: &PeerEnd) -> Result<IfName> {
    names::veth(near, &peer.owner(&near.host))
}

/// Whether the far end is gone for good. A namespace without a container is gone once another one
/// takes its place.
pub fn is_cut(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(far) = record.far() else {
        return Ok(false);
    };
    Ok(match target_state::of(ctx, &far)? {
        TargetState::Here(_) | TargetState::Recreated(_) | TargetState::Stopped => false,
        TargetState::Renewed(_) | TargetState::Gone(_) => true,
    })
}

/// Deletes the far end when the near one is unreachable, which deletes both.
pub fn cut(ctx: &Context, host: &mut NetlinkSocket, record: &AttachmentRecord) -> Result<Leftover> {
    let Some(far) = record.far() else {
        return Ok(Leftover::new());
    };
    let TargetState::Here(place) = target_state::of(ctx, &far)? else {
        return Ok(Leftover::new());
    };
    let mut netlink = place.netlink()?;
    let target = Some((&place.netns, &mut netlink));
    let steps = [teardown::link(&far)];
    Ok(Executor::new(host, target, &ctx.interrupt).run_all(&steps))
}

/// Restores what a veth pair displaced at its far end, if that target exists.
pub fn restore(ctx: &Context, record: &AttachmentRecord) -> Result<Leftover> {
    let Some(far) = record.far().filter(|far| !far.saved.sysctls.is_empty()) else {
        return Ok(Leftover::new());
    };
    match target_state::of(ctx, &far) {
        Ok(TargetState::Here(place)) => displaced::restore(ctx, &place, &far),
        _ => Ok(Leftover::new()),
    }
}

/// The step that deletes the remains of the far end, under whatever name, before the pair is
/// recreated. The kernel deletes a dead namespace's links only after a delay.
pub fn remains(record: &AttachmentRecord, far: &mut Far) -> Option<Step> {
    let there = record.far()?;
    let mark = there.mark();
    let is_it = |link: &&netpipe_sys::link::Link| link.is_proven(Some(there.mac), Some(&mark));
    let found = far.inside.links.iter().find(is_it)?;
    let name: IfName = found.name.parse().ok()?;
    far.inside.forget(&name);
    let step = Step::DelLink {
        side: Side::Target,
        name,
        mac: Some(there.mac),
        mark: Some(mark),
    };
    Some(veth_step::far(&far.enter, step))
}
