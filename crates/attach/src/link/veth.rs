//! Handles the far end of a veth pair that connects two containers directly.
//!
//! The pair has one record, stored under one target, and the end in the other is its *peer*.
//! `attachment_seen_from_veth_peer()` returns a copy of the record with the two ends swapped, so that code for an
//! ordinary interface works on the peer too. Both targets must be locked for a change, and either
//! may stop or restart without the other.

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

const MAX_LOCK_ATTEMPTS: usize = 2;

/// Resolves and locks a request's target and, for a veth pair, the peer target. Returns the target,
/// the peer target and the locks.
///
/// If a target gets a new namespace during the wait for the locks, as when its container restarts,
/// the targets are resolved once more.
pub fn resolve_and_lock_targets(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<(ResolvedTarget, Option<ResolvedTarget>, Vec<TargetLock>)> {
    for _ in 0..MAX_LOCK_ATTEMPTS {
        let (resolved_target, peer_target) = resolve_target_and_peer(ctx, request, wait)?;
        let targets = || iter::once(&resolved_target).chain(&peer_target);
        let locks = ctx.lock_targets(targets().map(|target| &target.target))?;
        if targets().all(ResolvedTarget::still_has_same_netns) {
            return Ok((resolved_target, peer_target, locks));
        }
    }

    let peer = request.peer.as_ref();
    let peer_suffix = peer.map_or_default(|peer| format!(" or `{}`", peer.target));
    Err(Error::failed(format!(
        "`{}`{peer_suffix} changed its network namespace twice while another netpipe process \
         was working on it",
        request.target
    ))
    .with_hint("find out what restarts it, and repeat the command"))
}

/// Resolves a request's target and, for a veth pair, the peer target, without locking them.
pub fn resolve_target_and_peer(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<(ResolvedTarget, Option<ResolvedTarget>)> {
    let resolved_target = ctx
        .resolve_target(&request.target, wait)
        .map_err(|error| not_found::add_missing_target_hint(ctx, request, error))
        .map_err(|error| ctx.add_owning_target_hint(&request.target, error))?;

    let Some(peer) = &request.peer else {
        return Ok((resolved_target, None));
    };
    let peer_target = ctx
        .resolve_target(&peer.target, wait)
        .map_err(|error| error.with_prefix("the other end"))?;
    if resolved_target.netns.is_same(&peer_target.netns) {
        return Err(Error::usage(format!(
            "`{}` and `{}` are the same network namespace",
            resolved_target.target, peer_target.target
        ))
        .with_hint("specify another target after `veth:`"));
    }
    Ok((resolved_target, Some(peer_target)))
}

pub fn with_canonical_peer_name(
    request: &AttachRequest,
    peer_target: Option<&ResolvedTarget>,
) -> AttachRequest {
    let mut request = request.clone();
    if let (Some(peer), Some(peer_target)) = (&mut request.peer, peer_target) {
        peer.target.clone_from(&peer_target.target);
    }
    request
}

/// Drafts the peer end of the veth pair that belongs to the attachment `pair_owner`. Chooses its
/// name and addresses, but reserves nothing.
pub fn build_peer_end_record(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    pair_owner: &AttachmentId,
    request: &AttachRequest,
) -> Result<VethPeerRecord> {
    let (Some(peer_target), Some(spec)) = (&open_target.peer, &request.peer) else {
        return Err(Error::failed("the other end is not known"));
    };

    let peer = &peer_target.resolved_target;
    let target = &peer.target;
    let ifname = choose_peer_ifname(ctx, peer_target, pair_owner, request.peer_ifname.as_ref())?;

    let peer_id = ctx.attachment_id(target, &ifname);
    let addresses: Vec<_> = request.peer_addresses.iter().map(|address| address.ip).collect();
    let allow_same_subnet = false;
    for address in &addresses {
        peer_target
            .netns_state
            .reject_address_or_subnet_in_use(*address, &ifname, allow_same_subnet)
            .map_err(|error| error.with_prefix(&format!("in `{target}`")))?;
    }

    Ok(VethPeerRecord {
        target: target.clone(),
        mac: match &request.peer_mac {
            Some(mac) => mac.0,
            None => names::derive_container_side_mac(&peer_id),
        },
        ifname,
        container: peer.container.clone(),
        sandbox: peer.sandbox.clone(),
        engine: peer.engine.clone(),
        described_in: peer.described_in.clone(),
        netns_cookie: peer_target.netns_state.cookie,
        addresses,
        shape: spec.shape,
        saved: Vec::new(),
    })
}

fn choose_peer_ifname(
    ctx: &Context,
    peer_target: &OpenVethPeerTarget,
    pair_owner: &AttachmentId,
    requested: Option<&IfName>,
) -> Result<IfName> {
    let taken_names = list_ifnames_taken_in_peer_target(ctx, peer_target, pair_owner)?;
    let netns_state = &peer_target.netns_state;
    let Some(name) = requested else {
        return Ok(netns_state.first_free_ifname(&peer_target.resolved_target, &taken_names));
    };

    if netns_state.link(name).is_some() || taken_names.contains(name) {
        let target = &peer_target.resolved_target.target;
        return Err(Error::conflict(format!("`{name}` already exists in `{target}`"))
            .with_hint("specify another name with --peer-ifname"));
    }
    Ok(name.clone())
}

/// Returns the interface names that are recorded in the peer target, whether or not their links
/// exist. The existing peer end of `pair_owner` is left out, because the new pair replaces it.
fn list_ifnames_taken_in_peer_target(
    ctx: &Context,
    peer_target: &OpenVethPeerTarget,
    pair_owner: &AttachmentId,
) -> Result<Vec<IfName>> {
    let registry = ctx.registry()?;
    let target = &peer_target.resolved_target.target;
    let mut names: Vec<IfName> = registry
        .attachment_list_of_target(target)?
        .records
        .into_iter()
        .map(|record| record.owner.ifname)
        .collect();
    names.extend(
        registry
            .veth_peers_in_target(target)?
            .into_iter()
            .filter(|(_, owner)| owner != pair_owner)
            .map(|(name, _)| name),
    );
    Ok(names)
}

/// Returns the name that a veth pair uses as its link name and its network name.
pub fn derive_network_name_for_pair(
    pair_owner: &AttachmentId,
    peer: &VethPeerRecord,
) -> Result<IfName> {
    names::derive_veth_pair_name(pair_owner, &peer.attachment_id(&pair_owner.host))
}

/// Returns whether the peer target has ended permanently. A namespace without a container counts as
/// ended once another namespace replaces it.
pub fn is_peer_target_gone_for_good(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(peer_record) = record.attachment_seen_from_veth_peer() else {
        return Ok(false);
    };
    Ok(match target_state::query_for_record(ctx, &peer_record)? {
        TargetState::Here(_) | TargetState::Recreated(_) | TargetState::Stopped => false,
        TargetState::Renewed(_) | TargetState::Gone(_) => true,
    })
}

/// Deletes a veth pair through its peer end, for when the attachment's own end is unreachable.
/// Deleting either end deletes both.
pub fn delete_peer_end(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    let Some(peer_record) = record.attachment_seen_from_veth_peer() else {
        return Ok(FailedSteps::new());
    };
    let TargetState::Here(peer_target) = target_state::query_for_record(ctx, &peer_record)? else {
        return Ok(FailedSteps::new());
    };

    let mut netlink = peer_target.open_netlink()?;
    let target = Some((&peer_target.netns, &mut netlink));
    let steps = [teardown::delete_link_step(&peer_record)];
    Ok(Executor::new(host, target, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Restores the sysctls that were changed for a veth pair's other end, if that end's namespace
/// still exists.
pub fn restore_peer_sysctls(ctx: &Context, record: &AttachmentRecord) -> Result<FailedSteps> {
    let Some(peer_record) = record
        .attachment_seen_from_veth_peer()
        .filter(|peer_record| !peer_record.saved.sysctls.is_empty())
    else {
        return Ok(FailedSteps::new());
    };
    match target_state::query_for_record(ctx, &peer_record) {
        Ok(TargetState::Here(peer_target)) => {
            displaced_config::restore_routes_and_sysctls(ctx, &peer_target, &peer_record)
        }
        _ => Ok(FailedSteps::new()),
    }
}

/// Returns the step that deletes a leftover peer end, whatever its name, before the pair is
/// recreated, and removes that end from the peer's snapshot.
///
/// The end may still exist because the kernel deletes a dead namespace's links only after a delay.
/// `None` means that nothing is left.
pub fn plan_stale_peer_deletion(
    record: &AttachmentRecord,
    peer_target: &mut OpenVethPeerTarget,
) -> Option<Step> {
    let peer_record = record.attachment_seen_from_veth_peer()?;
    let mark = peer_record.owner_mark();
    let is_peer_end = |link: &&netpipe_sys::link::Link| {
        link.matches_mac_or_owner_mark(Some(peer_record.mac), Some(&mark))
    };
    let stale_link = peer_target.netns_state.links.iter().find(is_peer_end)?;
    let name: IfName = stale_link.name.parse().ok()?;

    peer_target.netns_state.remove_link(&name);
    let step = Step::DelLink {
        side: NetnsSide::Target,
        name,
        mac: Some(peer_record.mac),
        mark: Some(mark),
    };
    Some(veth_step::wrap_step_for_peer_netns(&peer_target.exec_prefix, step))
}
