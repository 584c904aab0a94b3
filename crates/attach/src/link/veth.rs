//! The far end of a veth pair between two targets.

use std::iter;
use std::time::Duration;

use super::{displaced_config, names};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::hints::not_found;
use netpipe_context::locks::TargetLock;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::{Executor, FailedSteps};
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::step::veth_step;
use netpipe_plan::{NetnsSide, Step, teardown};
use netpipe_registry::link_ends::VethPeerRecord;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IfName};
use netpipe_sys::netlink::NetlinkSocket;

/// Resolves and locks a request's target, and the far target of a veth pair. If one gets a new
/// namespace during the wait for the locks, the new one is used.
pub fn resolve_and_lock_targets(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<(ResolvedTarget, Option<ResolvedTarget>, Vec<TargetLock>)> {
    for _ in 0..2 {
        let (near, far) = resolve_target_and_peer(ctx, request, wait)?;
        let both = || iter::once(&near).chain(&far);
        let locks = ctx.lock_targets(both().map(|place| &place.target))?;
        if both().all(ResolvedTarget::still_has_same_netns) {
            return Ok((near, far, locks));
        }
    }
    let far = request.peer.as_ref();
    let far = far.map_or_else(String::new, |peer| format!(" or `{}`", peer.target));
    Err(Error::failed(format!(
        "`{}`{far} changed its network namespace twice while another netpipe worked on it",
        request.target
    ))
    .with_hint("see what restarts it, and repeat the command"))
}

/// Resolves the targets without locking them.
pub fn resolve_target_and_peer(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<(ResolvedTarget, Option<ResolvedTarget>)> {
    let near = ctx
        .resolve_target(&request.target, wait)
        .map_err(|error| not_found::add_missing_target_hint(ctx, request, error))
        .map_err(|error| ctx.add_owning_target_hint(&request.target, error))?;
    let Some(peer) = &request.peer else {
        return Ok((near, None));
    };
    let far = ctx
        .resolve_target(&peer.target, wait)
        .map_err(|error| error.with_prefix("the other end"))?;
    if near.netns.is_same(&far.netns) {
        return Err(Error::usage(format!(
            "`{}` and `{}` are the same network namespace",
            near.target, far.target
        ))
        .with_hint("specify another target behind `veth:`"));
    }
    Ok((near, Some(far)))
}

/// The request with its far target under the canonical name.
pub fn with_canonical_peer_name(
    request: &AttachRequest,
    far: Option<&ResolvedTarget>,
) -> AttachRequest {
    let mut request = request.clone();
    if let (Some(peer), Some(far)) = (&mut request.peer, far) {
        peer.target.clone_from(&far.target);
    }
    request
}

/// Drafts the far end of the veth pair of `near`. Chooses names and addresses, and reserves
/// nothing.
pub fn build_peer_end_record(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    near: &AttachmentId,
    request: &AttachRequest,
) -> Result<VethPeerRecord> {
    let (Some(far), Some(spec)) = (&open_target.far, &request.peer) else {
        return Err(Error::failed("the other end is not known"));
    };
    let target = &far.place.target;
    let reserved = list_ifnames_taken_in_peer_target(ctx, far, near)?;
    let ifname = match &request.peer_ifname {
        None => far.inside.first_free_ifname(&far.place, &reserved),
        Some(name) if far.inside.link(name).is_some() || reserved.contains(name) => {
            return Err(
                Error::conflict(format!("`{name}` is in `{target}` already"))
                    .with_hint("specify another name with --peer-ifname"),
            );
        }
        Some(name) => name.clone(),
    };
    let owner = ctx.attachment_id(target, &ifname);
    let addresses: Vec<_> = request
        .peer_addresses
        .iter()
        .map(|address| address.ip)
        .collect();
    for address in &addresses {
        far.inside
            .check_address_free(*address, &ifname, false)
            .map_err(|error| error.with_prefix(&format!("in `{target}`")))?;
    }
    Ok(VethPeerRecord {
        target: target.clone(),
        mac: match &request.peer_mac {
            Some(mac) => mac.0,
            None => names::derive_target_mac(&owner),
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
fn list_ifnames_taken_in_peer_target(
    ctx: &Context,
    far: &OpenVethPeerTarget,
    near: &AttachmentId,
) -> Result<Vec<IfName>> {
    let registry = ctx.registry()?;
    let target = &far.place.target;
    let own = registry
        .attachment_list_of_target(target)?
        .records
        .into_iter();
    let mut names: Vec<IfName> = own.map(|record| record.owner.ifname).collect();
    let veths = registry.veth_peers_in_target(target)?.into_iter();
    let others = veths.filter(|(_, owner)| owner != near);
    names.extend(others.map(|(name, _)| name));
    Ok(names)
}

/// The name of a veth pair's link and network.
pub fn derive_network_name_for_pair(near: &AttachmentId, peer: &VethPeerRecord) -> Result<IfName> {
    names::derive_veth_pair_name(near, &peer.attachment_id(&near.host))
}

/// Whether the far end is gone for good. A namespace without a container is gone once another one
/// takes its place.
pub fn is_peer_target_gone_for_good(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(far) = record.peer_view() else {
        return Ok(false);
    };
    Ok(match target_state::query_for_record(ctx, &far)? {
        TargetState::Here(_) | TargetState::Recreated(_) | TargetState::Stopped => false,
        TargetState::Renewed(_) | TargetState::Gone(_) => true,
    })
}

/// Deletes the far end when the near one is unreachable, which deletes both.
pub fn delete_peer_end(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let Some(far) = record.peer_view() else {
        return Ok(FailedSteps::new());
    };
    let TargetState::Here(place) = target_state::query_for_record(ctx, &far)? else {
        return Ok(FailedSteps::new());
    };
    let mut netlink = place.open_netlink()?;
    let target = Some((&place.netns, &mut netlink));
    let steps = [teardown::delete_link_step(&far)];
    Ok(Executor::new(host, target, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Restores what a veth pair displaced at its far end, if that target exists.
pub fn restore_peer_sysctls(ctx: &Context, record: &AttachmentRecord) -> Result<FailedSteps> {
    let Some(far) = record
        .peer_view()
        .filter(|far| !far.saved.sysctls.is_empty())
    else {
        return Ok(FailedSteps::new());
    };
    match target_state::query_for_record(ctx, &far) {
        Ok(TargetState::Here(place)) => {
            displaced_config::restore_routes_and_sysctls(ctx, &place, &far)
        }
        _ => Ok(FailedSteps::new()),
    }
}

/// The step that deletes the remains of the far end, under whatever name, before the pair is
/// recreated. The kernel deletes a dead namespace's links only after a delay.
pub fn plan_stale_peer_deletion(
    record: &AttachmentRecord,
    far: &mut OpenVethPeerTarget,
) -> Option<Step> {
    let there = record.peer_view()?;
    let mark = there.owner_mark();
    let is_it = |link: &&netpipe_sys::link::Link| {
        link.matches_mac_or_owner_mark(Some(there.mac), Some(&mark))
    };
    let found = far.inside.links.iter().find(is_it)?;
    let name: IfName = found.name.parse().ok()?;
    far.inside.remove_link(&name);
    let step = Step::DelLink {
        side: NetnsSide::Target,
        name,
        mac: Some(there.mac),
        mark: Some(mark),
    };
    Some(veth_step::step_in_peer_netns(&far.enter, step))
}
