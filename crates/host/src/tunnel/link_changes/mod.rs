//! Plans how a tunnel's links get from an old record (`before`) to a new one (`after`), while
//! losing as few packets as possible.
//!
//! Existing links are reused wherever their settings allow it, so that the peers which the change
//! does not concern are not interrupted.
//!
//! The hard case is a *mesh*, a tunnel with one link or Open vSwitch port per peer, whose first
//! link has the tunnel's name. Suppose `wan` has the peers `192.0.2.2` and `192.0.2.3`, and the
//! user removes the first. `192.0.2.3` is *promoted* to first peer, so its link should now be
//! called `wan`:
//! - Since Linux 6.2, netpipe deletes the old `wan` and renames the other link.
//! - Older kernels cannot rename a link that is up. There, a GRE link *takes over* instead: `wan`
//!   is pointed at `192.0.2.3`, and then that peer's own link is deleted.
//! - Open vSwitch cannot rename a port at all, so its port takes over in the same way.
//!
//! A killed command may have done part of the work, so the plan starts from what the kernel has,
//! which can be any state between the two records. Start at `plan_links_from_old_to_new_record`.

use std::net::IpAddr;

use super::{ExistingTunnelPolicy, ovs_tunnel, reconcile};
use crate::bridge::addresses;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::underlay::{self, TunnelKernelState};
use netpipe_plan::step::tunnel_step::MeshLinkNameAliasMac;
use netpipe_plan::{OvsStep, Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelEncapParams, TunnelKind};
use netpipe_sys::boot;
use netpipe_sys::tunnel::KernelTunnel;

struct TunnelLinkState {
    record: TunnelRecord,
    kernel_state: TunnelKernelState,
}

impl TunnelLinkState {
    /// Returns the address to which the link sends. `None` if it has none, or does not exist.
    fn remote(&self) -> Option<IpAddr> {
        self.kernel_state.tunnel.as_ref()?.encap.remote
    }

    /// Returns the index of the link in `desired_links` that sends to the same address.
    fn index_of_link_with_same_remote(&self, desired_links: &[TunnelRecord]) -> Option<usize> {
        desired_links.iter().position(|desired| desired.encap.remote == self.remote())
    }
}

/// The ports or links to delete first when a tunnel changes, if its old or new configuration uses
/// Open vSwitch.
#[derive(Default)]
struct PlannedDeletions {
    steps: Vec<Step>,
    /// Whether the deleted ports or links are recreated under the same names.
    recreates_links: bool,
    /// Whether the peer of a deleted Open vSwitch port becomes the tunnel's first peer.
    has_promoted_peer: bool,
}

pub(super) fn plan_links_from_old_to_new_record(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<Vec<Step>> {
    // Delete what cannot stay. This plans nothing for a tunnel that has kernel links before and
    // after.
    let PlannedDeletions { mut steps, recreates_links, has_promoted_peer } =
        plan_ovs_related_deletions(ctx, before, after)?;

    if after.ovs {
        // Ports that replace deleted ones are planned as if their names were free.
        let existing_policy =
            ExistingTunnelPolicy::ignore_existing_tunnel_if_replaced(recreates_links);
        steps.extend(ovs_tunnel::plan_create_or_update_ports(ctx, before, after, existing_policy)?);
    } else {
        steps.extend(plan_kernel_links(ctx, before, after)?);
    }

    // If another peer becomes the first one, point the first Open vSwitch port at that peer before
    // any port is deleted.
    if has_promoted_peer
        && let Some(local) = find_source_ip_for_new_first_ovs_peer(ctx, before, after)?
    {
        plan_ovs_port_taking_over_peer(&mut steps, &after.name, local);
    }
    Ok(steps)
}

fn plan_ovs_related_deletions(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<PlannedDeletions> {
    if before.ovs {
        plan_old_ovs_port_deletions(ctx, before, after)
    } else if after.ovs {
        plan_old_kernel_link_deletions(ctx, before)
    } else {
        Ok(PlannedDeletions::default())
    }
}

fn plan_kernel_links(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<Vec<Step>> {
    let mut link_states = read_old_and_new_link_states(ctx, before, after)?;

    let mut steps = Vec::new();
    if !can_rename_links_while_up(after)
        && let Some(takeover_steps) =
            plan_gre_link_taking_over_peer(before, after, &mut link_states)
    {
        steps.extend(takeover_steps);
    }
    steps.extend(plan_kernel_tunnel_link_changes(before, after, link_states));
    Ok(steps)
}

/// Returns the local address from which the first Open vSwitch port reaches the new first peer.
/// Returns `None` if the peer is unreachable, or if the change adds or drops `--local`.
fn find_source_ip_for_new_first_ovs_peer(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<Option<IpAddr>> {
    let Some(remote) = after.encap.remote else {
        return Ok(None);
    };
    // A record has `chosen_local` if the user gave no `--local`.
    let toggles_local_option = before.chosen_local.is_some() != after.chosen_local.is_some();
    if toggles_local_option {
        return Ok(None);
    }

    let path = underlay::resolve_for_tunnel_peer(&mut ctx.open_host_netlink()?, after, remote);
    Ok(path.ok().and_then(|path| path.local))
}

fn plan_old_ovs_port_deletions(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<PlannedDeletions> {
    let old_links = before.split_into_record_per_link();
    let new_bridge = after.bridge.as_ref().map(IfName::as_str);

    let mut deletions = PlannedDeletions::default();
    for port in ovs_tunnel::list_ports_of_tunnel(ctx, before)? {
        let keeps_bridge = after.ovs && new_bridge == Some(port.bridge.as_str());
        if keeps_bridge && after.has_link(&port.name) {
            continue;
        }

        // The port has to go. If the tunnel leaves this bridge, its ports are created afresh under
        // the same names. Otherwise, the port's peer either leaves or has become the first peer.
        if !keeps_bridge {
            deletions.recreates_links = true;
        } else if port.encap.remote == after.encap.remote {
            deletions.has_promoted_peer = true;
        }
        // A port is deleted only if the old record has a link of its name.
        if let Some(link) = old_links.iter().find(|link| link.name.as_str() == port.name) {
            deletions.steps.push(ovs_tunnel::plan_port_deletion(ctx, link));
        }
    }
    Ok(deletions)
}

fn plan_old_kernel_link_deletions(
    ctx: &Context,
    before: &TunnelRecord,
) -> Result<PlannedDeletions> {
    let kernel_states =
        underlay::read_kernel_state_per_tunnel_link(&mut ctx.open_host_netlink()?, before)?;
    Ok(PlannedDeletions {
        steps: before.split_into_record_per_link().iter().map(plan::delete_link_step).collect(),
        recreates_links: kernel_states.iter().any(|state| state.tunnel.is_some()),
        has_promoted_peer: false,
    })
}

/// Prepends a step that points `first_port` at its new peer before that peer's old port is deleted.
/// Open vSwitch cannot rename a port, and rejects two ports with the same endpoints
/// (`tnl_port_add__` in ofproto/tunnel.c), so in the meantime only one of the two ports sets
/// `local_ip`. Making both changes in one transaction would lose packets.
fn plan_ovs_port_taking_over_peer(steps: &mut Vec<Step>, first_port: &IfName, local: IpAddr) {
    // Find the step that gives the first port its final configuration. Without one, there is
    // nothing to take over.
    let first_port_update = steps.iter_mut().find(
        |step| matches!(step, Step::Ovs(OvsStep::SetPort { port, .. }) if port.name == *first_port),
    );
    let Some(Step::Ovs(OvsStep::SetPort { db, port, before: config_before_update })) =
        first_port_update
    else {
        return;
    };

    // The interim configuration is the final one with `local_ip` toggled, and with the port
    // isolated (`protected`).
    let mut interim = port.clone();
    interim.protected = true;
    let had_local_ip = interim.options.remove("local_ip").is_some();
    if !had_local_ip {
        interim.options.insert("local_ip".into(), local.to_string());
    }

    // The port update that was already planned now runs second, so make it start from the interim
    // configuration.
    let original = std::mem::replace(config_before_update, interim.clone());
    let handover = OvsStep::SetPort { db: db.clone(), before: original, port: interim };
    steps.insert(0, Step::Ovs(handover));
}

/// Plans deleting the tunnel's previous bridge, if netpipe created that bridge automatically and it
/// is now unused.
pub(super) fn plan_unused_bridge_deletion(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<Vec<Step>> {
    if before.bridge == after.bridge {
        return Ok(Vec::new());
    }

    let mut steps = reconcile::plan_teardown(ctx, before)?;
    steps.retain(|step| {
        matches!(step, Step::DelUnusedBridge { .. } | Step::Ovs(OvsStep::DelBridge { .. }))
    });
    Ok(steps)
}

/// Reads the kernel state of the links of `after`, in order, followed by the links that only
/// `before` has.
fn read_old_and_new_link_states(
    ctx: &Context,
    before: &TunnelRecord,
    after: &TunnelRecord,
) -> Result<Vec<TunnelLinkState>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let removed_links = before
        .split_into_record_per_link()
        .into_iter()
        .filter(|link| !after.has_link(link.name.as_str()));

    let mut link_states = Vec::new();
    for link in after.split_into_record_per_link().into_iter().chain(removed_links) {
        // Compare each link with the new record's bridge and underlay device, and look for the old
        // routes as well as the new ones, so that obsolete routes are found.
        let record = TunnelRecord {
            bridge: after.bridge.clone(),
            dev: after.bound_underlay_device().cloned(),
            routes: [&before.routes[..], &after.routes].concat(),
            ..link
        };
        let kernel_state = underlay::read_first_tunnel_link_state(netlink, &record)?;
        link_states.push(TunnelLinkState { record, kernel_state });
    }
    Ok(link_states)
}

/// Returns whether a link exists, and differs from `after` only in settings that can be changed in
/// place.
fn is_link_reusable(
    before: &TunnelRecord,
    after: &TunnelRecord,
    kernel_state: &TunnelKernelState,
) -> bool {
    let Some(kernel_tunnel) = &kernel_state.tunnel else {
        return false;
    };

    let has_same_encap = has_same_encap_except_remote(kernel_tunnel, after);

    // `kernel_tunnel.dev` is the underlay device that the link has, and `kernel_state.dev` the one
    // that it should have. A GRE link is reused only if they are equal, because a command that was
    // killed while pointing it at another peer may have left the wrong device.
    let has_usable_device = kernel_tunnel.dev == kernel_state.dev
        || (before.bound_underlay_device() == after.bound_underlay_device()
            && !after.encap.kind.is_gre());

    // If the bridge changes, the link is reusable only if it is already where it should be: in the
    // new bridge, or in none.
    let has_usable_bridge = before.bridge == after.bridge
        || is_port_of_desired_bridge(kernel_state)
        || (after.bridge.is_none() && kernel_tunnel.link.master.is_none());
    has_same_encap && has_usable_device && has_usable_bridge
}

/// Returns whether a link encapsulates its packets as `after` requires, whatever its remote address.
fn has_same_encap_except_remote(kernel_tunnel: &KernelTunnel, after: &TunnelRecord) -> bool {
    let encap_with_new_remote =
        TunnelEncapParams { remote: after.encap.remote, ..kernel_tunnel.encap.clone() };
    encap_with_new_remote.to_kernel_form() == after.encap.to_kernel_form()
        && kernel_tunnel.encap.is_over_ipv6() == after.encap.is_over_ipv6()
}

/// Returns whether a link is a port of the new record's bridge. Only such a link has `vlans` set.
fn is_port_of_desired_bridge(kernel_state: &TunnelKernelState) -> bool {
    kernel_state.vlans.is_some()
}

pub(super) fn can_rename_links_while_up(record: &TunnelRecord) -> bool {
    !record.ovs && boot::can_rename_up_links(&boot::kernel_release())
}

/// Handles removing the first peer of a GRE tunnel that has one link per peer. Plans pointing the
/// first link at a remaining peer, and then deleting that peer's own link. Updates `link_states` to
/// the state after these steps. Returns `None`, and changes nothing, in any other case.
fn plan_gre_link_taking_over_peer(
    before: &TunnelRecord,
    after: &TunnelRecord,
    link_states: &mut [TunnelLinkState],
) -> Option<[Step; 2]> {
    if !after.encap.kind.is_gre() || after.encap.local.is_none() {
        return None;
    }

    let new_first_peer = after.encap.remote?;
    let (first_link, other_links) = link_states.split_first_mut()?;
    let old_first_peer = first_link.remote()?;
    // The first link needs another peer only if its present one is leaving the tunnel.
    if after.has_remote(old_first_peer) {
        return None;
    }

    // Find the link that now sends to the new first peer. That link and the first link must be
    // ports of the bridge, and fit the new record.
    let promoted_link =
        other_links.iter_mut().find(|link| link.remote() == Some(new_first_peer))?;
    let is_usable = |link: &TunnelLinkState| {
        is_port_of_desired_bridge(&link.kernel_state)
            && is_link_reusable(before, after, &link.kernel_state)
    };
    if !is_usable(first_link) || !is_usable(promoted_link) {
        return None;
    }

    // Simulate the takeover, so that later planning sees the first link with its new peer, and the
    // other link gone.
    first_link.kernel_state.tunnel.as_mut()?.encap.remote = Some(new_first_peer);
    promoted_link.kernel_state.tunnel = None;
    let take_over = TunnelStep::TakeOverPeer {
        name: after.name.clone(),
        kind: after.encap.link_kind(),
        from: promoted_link.record.name.clone(),
        remote: new_first_peer,
    };
    Some([Step::Tunnel(take_over), plan::delete_link_step(&promoted_link.record)])
}

/// Plans the changes to a kernel tunnel's links. `existing_links` starts with one entry for each
/// link of `after`.
///
/// Each link in the kernel meets one of these fates:
/// - Its settings cannot be changed in place, as with a new VNI: it is deleted.
/// - It is the first link, its peer leaves, and the new first peer has no link: it is pointed at
///   that peer, if possible.
/// - Its peer stays: it keeps that peer, even if it must be renamed, so that no packets are lost.
/// - Its peer leaves: it is deleted.
///
/// The desired links that are left without an existing link are then created.
fn plan_kernel_tunnel_link_changes(
    before: &TunnelRecord,
    after: &TunnelRecord,
    mut existing_links: Vec<TunnelLinkState>,
) -> Vec<Step> {
    let desired_links = after.split_into_record_per_link();
    // The state that each desired link will have after the steps planned so far. A desired link
    // counts as missing until an existing link is assigned to it.
    let mut planned_states = Vec::new();
    for link in existing_links.iter().take(desired_links.len()) {
        planned_states.push(TunnelKernelState { tunnel: None, ..link.kernel_state.clone() });
    }

    existing_links.retain(|link| link.kernel_state.tunnel.is_some());
    let first_peer_has_link = existing_links.iter().any(|link| link.remote() == after.encap.remote);

    let mut deletions = Vec::new();
    let mut in_place_changes = Vec::new();
    for mut link in existing_links {
        if !is_link_reusable(before, after, &link.kernel_state) {
            deletions.push(plan::delete_link_step(&link.record));
            continue;
        }

        let is_first_link = link.record.name == after.name;
        let loses_its_peer = link.index_of_link_with_same_remote(&desired_links).is_none();
        if is_first_link && loses_its_peer && !first_peer_has_link {
            in_place_changes.extend(plan_and_simulate_remote_change(&mut link.kernel_state, after));
        }

        // Look the link up again, because its simulated remote address may have changed.
        let Some(index) = link.index_of_link_with_same_remote(&desired_links) else {
            deletions.push(plan::delete_link_step(&link.record));
            continue;
        };
        in_place_changes.extend(plan_and_simulate_rename(&mut link, &desired_links[index]));
        planned_states[index] = link.kernel_state;
    }

    if first_peer_has_link && let Some(first_link_state) = planned_states.first_mut() {
        treat_old_remote_flood_entry_as_missing(before, after, first_link_state);
    }

    // Delete first, so that the names are free for the renames and for the new links.
    let configuration = plan_link_configuration(before, after, &planned_states);
    [deletions, in_place_changes, configuration].concat()
}

/// If the former first peer stays as an additional peer, treats its VXLAN flood entry as missing,
/// so that it is added again. A command that was killed while changing the link's remote may have
/// left only its temporary stand-in for the entry, which looks like a regular entry.
fn treat_old_remote_flood_entry_as_missing(
    before: &TunnelRecord,
    after: &TunnelRecord,
    first_link_state: &mut TunnelKernelState,
) {
    if let Some(former_first_peer) = before.encap.remote
        && after.peers.contains(&former_first_peer)
    {
        first_link_state.peers.retain(|host| *host != former_first_peer);
    }
}

/// Plans creating the missing links, and updating the peers, routes and addresses. `states` has
/// one entry for each link of `after`.
fn plan_link_configuration(
    before: &TunnelRecord,
    after: &TunnelRecord,
    states: &[TunnelKernelState],
) -> Vec<Step> {
    let additions = plan::plan_converging_all_tunnel_links(before, after, states);
    // If the first link is created anew, it has no old peers, routes or addresses to remove.
    let kept_first_link = states.first().filter(|state| plan::link_matches_record(after, state));
    let Some(first_link_state) = kept_first_link else {
        return additions;
    };

    let mut steps = plan_peer_and_route_removals(before, after, first_link_state);
    // Wrap the additions in the steps that replace the old addresses with the new ones.
    steps.extend(addresses::plan_replacement(
        &after.name,
        &first_link_state.addresses,
        &before.addresses,
        &after.addresses,
        additions,
    ));
    steps
}

fn plan_peer_and_route_removals(
    before: &TunnelRecord,
    after: &TunnelRecord,
    first_link_state: &TunnelKernelState,
) -> Vec<Step> {
    let name = &after.name;
    let mut steps = Vec::new();
    for host in before
        .remotes()
        .filter(|host| first_link_state.peers.contains(host) && !after.has_remote(*host))
    {
        steps.push(Step::Tunnel(TunnelStep::DelPeer { name: name.clone(), host }));
    }

    for &to in before
        .routes
        .iter()
        .filter(|to| first_link_state.routes.contains(to) && !after.routes.contains(to))
    {
        steps.push(Step::Tunnel(TunnelStep::DelRoute { name: name.clone(), to }));
    }
    steps
}

/// Plans changing a link's remote address in place, and updates `kernel_state` to match. Returns
/// `None` if the link must be recreated instead, as for a multicast group.
fn plan_and_simulate_remote_change(
    kernel_state: &mut TunnelKernelState,
    after: &TunnelRecord,
) -> Option<Step> {
    // Changing a Geneve link pauses all links of its UDP port (`geneve_quiesce` in
    // drivers/net/geneve.c). A bridge port has no routes to lose, so it is recreated instead.
    if after.encap.kind == TunnelKind::Geneve && after.bridge.is_some() {
        return None;
    }

    let kernel_tunnel = kernel_state.tunnel.as_mut()?;
    let old_remote = kernel_tunnel.encap.remote.filter(|ip| !ip.is_multicast())?;
    let remote = after.encap.remote.filter(|ip| !ip.is_multicast())?;

    kernel_tunnel.encap.remote = Some(remote);
    // After the change, a VXLAN link has flood entries for both addresses. A later step deletes the
    // old one if that peer leaves.
    if after.encap.kind == TunnelKind::Vxlan {
        kernel_state.peers.extend([old_remote, remote]);
    }
    Some(Step::Tunnel(TunnelStep::SetRemote {
        name: after.name.clone(),
        kind: after.encap.link_kind(),
        remote,
        before: old_remote,
    }))
}

/// Plans giving a per-peer link the name, alias and MAC of `desired`, and updates the alias and MAC
/// in `link` to match. Returns `None` if the link is missing or already has that name.
fn plan_and_simulate_rename(link: &mut TunnelLinkState, desired: &TunnelRecord) -> Option<Step> {
    let kernel_link = &mut link.kernel_state.tunnel.as_mut()?.link;
    if link.record.name == desired.name {
        return None;
    }

    // The step carries the link's old identity too, for its undo.
    let before = MeshLinkNameAliasMac {
        name: link.record.name.clone(),
        alias: link.record.owner_mark(),
        mac: kernel_link.mac,
    };
    kernel_link.alias = Some(desired.owner_mark());
    kernel_link.mac = desired.mac;

    let desired_identity = MeshLinkNameAliasMac {
        name: desired.name.clone(),
        alias: desired.owner_mark(),
        mac: desired.mac,
    };
    Some(Step::Tunnel(TunnelStep::Rename { desired: desired_identity, before }))
}

#[cfg(test)]
mod tests;
