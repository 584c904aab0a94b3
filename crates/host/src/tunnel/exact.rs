//! Implements `netpipe tunnel add --exact`, which makes an existing tunnel match the request and
//! removes whatever the request omits.
//!
//! The record that a new tunnel would get is compared with the stored one. The `keep_*` functions
//! carry netpipe's earlier choices over, such as the local address or a lowered MTU, so that
//! repeating a command changes nothing. The peers' order is kept too: in a mesh, another first peer
//! can mean renaming links, which Open vSwitch cannot do, and older kernels cannot do while a link
//! is up. `transition` carries out the change.

use std::net::IpAddr;

use super::{
    ExistingTunnelPolicy, TunnelAddOutcome, ValidatedRequest, draft, link_changes,
    normalise_and_validate, port_mtu, reconcile, transition, tunnel_matches_all_given_options,
};
use crate::bridge::mtu::BridgeMtuSnapshot;
use crate::bridge::{self, repair};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::{NsenterPrefix, Result};
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, escape_and_truncate};

#[derive(Debug)]
pub struct CheckedTunnelUpdate {
    /// The record that the tunnel will have.
    after: TunnelRecord,
    warnings: Vec<String>,
    /// One sentence for each difference between the tunnel and the request.
    pub reasons: Vec<String>,
}

impl CheckedTunnelUpdate {
    /// Returns the shell commands that the change would run, and prints its warnings.
    pub fn dry_run_commands(&self, ctx: &Context, before: &TunnelRecord) -> Result<Vec<String>> {
        let after = &self.after;
        for warning in &self.warnings {
            ctx.warn_once(warning.clone());
        }

        let mut commands = steps_to_shell_commands(
            &link_changes::plan_links_from_old_to_new_record(ctx, before, after)?,
            NsenterPrefix::NONE,
        );

        // Add the MTU changes of the bridges and their ports, as if the tunnel had already changed.
        for bridge in transition::list_bridges_with_mtu_change(before, after) {
            let Some(mut bridge_mtus) = BridgeMtuSnapshot::read(ctx, bridge)? else {
                continue;
            };
            // Replace the tunnel in the bridge's list with its new version, or leave it out if it
            // leaves that bridge.
            bridge_mtus.tunnels.retain(|tunnel| tunnel.name != after.name);
            if after.bridge.as_ref() == Some(bridge) {
                bridge_mtus.tunnels.push(after.clone());
            }

            let mut mtu_commands = bridge_mtus.dry_run_commands(ctx, before.mtu)?;
            mtu_commands.retain(|command| !commands.contains(command));
            commands.extend(mtu_commands);
        }

        // The old bridge may be unused once the tunnel has left it, and is then deleted last.
        commands.extend(steps_to_shell_commands(
            &link_changes::plan_unused_bridge_deletion(ctx, before, after)?,
            NsenterPrefix::NONE,
        ));
        Ok(commands)
    }
}

/// Creates a tunnel, or atomically changes it to have exactly the requested options. The caller
/// must hold no lock.
pub fn create_or_reconfigure_tunnel(
    ctx: &Context,
    request: &TunnelSpec,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let ValidatedRequest { spec, is_ovs } = &normalise_and_validate(ctx, request)?;
    // Without a record there is nothing to change, so this is a plain `add`. An Open vSwitch tunnel
    // may exist without a record, after the store was lost.
    if !is_ovs && ctx.registry()?.tunnel(&spec.name)?.is_none() {
        return super::add(ctx, request, write_guards);
    }

    // The bridge may be missing, as after a reboot. Recreate it before the tunnel's locks are
    // taken.
    if let Some(bridge) = &spec.bridge {
        repair::recreate_if_missing(ctx, bridge)?;
    }

    let error_prefix = format!("cannot change tunnel `{}`", spec.name);
    let update = with_error_context(&error_prefix, || {
        update_if_options_differ(ctx, &spec.name, request, write_guards)
    })?;
    // The options already match, or the tunnel does not exist: a plain `add` handles both cases.
    let Some(AppliedUpdate { record, warnings, may_lower_bridge_mtu }) = update else {
        return super::add(ctx, request, write_guards);
    };

    // The bridge's containers must not send larger packets than the tunnel now carries.
    if may_lower_bridge_mtu {
        port_mtu::lower_attachment_mtus(ctx, &record);
    }
    crate::direct_route::enable_forwarding_on_new_link(ctx, &spec.name);
    super::hosts::record_peer_hosts_of_tunnels_or_warn(ctx);

    for warning in warnings {
        ctx.warn(warning);
    }
    super::warn_of_firewall_and_networkd(ctx, spec, &record);
    Ok(TunnelAddOutcome { record, changed: true })
}

struct AppliedUpdate {
    record: TunnelRecord,
    warnings: Vec<String>,
    /// Whether the tunnel got a lower MTU or another bridge.
    may_lower_bridge_mtu: bool,
}

/// Gives the tunnel `name` the requested options. Returns `None` if it already has them, or does
/// not exist.
fn update_if_options_differ(
    ctx: &Context,
    name: &IfName,
    request: &TunnelSpec,
    write_guards: WriteFirewallGuardsFn,
) -> Result<Option<AppliedUpdate>> {
    // The old record is known only inside the callback, which runs under the tunnel's lock.
    let mut warnings = Vec::new();
    let mut may_lower_bridge_mtu = false;
    let changed_record = transition::change_tunnel(ctx, name, write_guards, |before| {
        let Some(update) = build_new_record_if_options_differ(ctx, before, request)? else {
            return Ok(None);
        };
        warnings = update.warnings;
        may_lower_bridge_mtu =
            update.after.mtu < before.mtu || update.after.bridge != before.bridge;
        Ok(Some(update.after))
    })?;

    Ok(changed_record.map(|record| AppliedUpdate { record, warnings, may_lower_bridge_mtu }))
}

/// Plans [`create_or_reconfigure_tunnel`] for a recorded tunnel. Returns `None` if the tunnel
/// already has exactly the requested options.
pub fn build_new_record_if_options_differ(
    ctx: &Context,
    before: &TunnelRecord,
    request: &TunnelSpec,
) -> Result<Option<CheckedTunnelUpdate>> {
    let ValidatedRequest { mut spec, is_ovs } = normalise_and_validate(ctx, request)?;
    // `contradicts_record` means that a plain `tunnel add` would refuse the request, for example
    // because it has another VNI.
    let contradicts_record = draft::check_matches_request(before, &spec).is_err();
    keep_separately_added_vlans(before, &mut spec);

    // Build the record that a new tunnel would get, to compare it with the existing record.
    // `Ignore` lets the draft reuse the existing tunnel's name.
    let netlink = &mut ctx.open_host_netlink()?;
    let planned_bridge = None;
    let draft_result = draft::reclaim_ips_and_plan_tunnel(
        &super::context_with_tunnel_ovs_db(ctx, before),
        netlink,
        &spec,
        is_ovs,
        ExistingTunnelPolicy::Ignore,
        planned_bridge,
    );
    // Planning fails without a route to the peers. Ignore a failure if the tunnel would not
    // change anyway.
    if draft_result.is_err()
        && tunnel_matches_all_given_options(before, &spec)
        && request_repeats_trunk_local_ip_and_dev(before, &spec)
    {
        return Ok(None);
    }
    let tunnel_draft = draft_result?;

    let mut after = merge_old_record_into_requested(before, tunnel_draft.record);
    let reasons = describe_changes(before, &after);
    if reasons.is_empty() {
        return Ok(None);
    }

    // If a file of `netpipe apply` redefines the tunnel with contradicting options, the tunnel
    // belongs to that file from now on.
    if contradicts_record && let Some(topology) = ctx.origin.topology_name() {
        after.topology = Some(topology.clone());
    }

    let after = reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?;
    let steps = link_changes::plan_links_from_old_to_new_record(ctx, before, &after)?;
    bridge::host_paths::reject_steps_that_cut_host_off(ctx, &steps)?;
    Ok(Some(CheckedTunnelUpdate { after, warnings: tunnel_draft.warnings, reasons }))
}

/// Copies into a request without VLAN options the VLANs that `vlan add` gave the tunnel.
fn keep_separately_added_vlans(before: &TunnelRecord, spec: &mut TunnelSpec) {
    let has_vlan_options = !spec.vlans.is_empty() || spec.vlan.is_some();
    let is_trunk = before.vlans.no_default;
    // Nothing is copied from a trunk, because its VLANs come from `--trunk`, which the request now
    // omits. A tunnel that moves to another bridge does not take its VLANs along either.
    if !has_vlan_options && !is_trunk && spec.bridge == before.bridge {
        spec.vlans = before.vlans.clone();
    }
}

/// Returns whether the request names the tunnel's trunk, fixed local address and device, if it has
/// them.
fn request_repeats_trunk_local_ip_and_dev(record: &TunnelRecord, spec: &TunnelSpec) -> bool {
    let has_fixed_local = record.encap.local.is_some() && record.chosen_local.is_none();
    (!record.vlans.no_default || !spec.vlans.is_empty())
        && (!has_fixed_local || spec.local.is_some())
        && (record.dev.is_none() || spec.dev.is_some())
}

/// Returns the requested record, with the life cycle state and ownership copied from the existing
/// record `before`. Also keeps netpipe's earlier choices (local address, MAC, peer order, MTU)
/// where they still apply.
fn merge_old_record_into_requested(before: &TunnelRecord, requested: TunnelRecord) -> TunnelRecord {
    let mut after = TunnelRecord {
        state: before.state,
        topology: before.topology.clone(),
        sharing: before.sharing.clone(),
        ..requested
    };
    // `bridge_mtu` is the bridge's MTU from before the tunnel lowered it. It is worth remembering
    // only while it exceeds the tunnel's.
    if after.bridge == before.bridge {
        after.bridge_mtu = before.bridge_mtu.filter(|mtu| *mtu > after.port_mtu());
    }

    // The order matters: the MAC depends on the local address, and the MTU on the local address and
    // the first peer.
    keep_chosen_local_address(before, &mut after);
    keep_underlay_interfaces_of_peers(before, &mut after);
    keep_mac(before, &mut after);
    keep_peer_order(before, &mut after);
    keep_lowered_mtu(before, &mut after);
    let kept_hosts =
        before.hosts.iter().filter(|host| host.peer().is_some_and(|ip| after.has_remote(ip)));
    after.add_hosts(Vec::from_iter(kept_hosts));
    after
}

/// Keeps the local address that netpipe chose earlier, if a remaining peer still sends to it and
/// `--dev` is unchanged.
fn keep_chosen_local_address(before: &TunnelRecord, after: &mut TunnelRecord) {
    let keeps_a_peer = before.remotes().any(|host| after.has_remote(host));
    // `chosen_local` is set if the user gave no `--local`, so this means that neither command had
    // that option.
    let was_and_is_chosen = before.chosen_local.is_some() && after.chosen_local.is_some();
    if keeps_a_peer && was_and_is_chosen && after.dev == before.dev {
        after.chosen_local = before.chosen_local;
        after.encap.local = before.encap.local;
    }
}

/// Keeps the interfaces of the remaining peers, unless `--local` or `--dev` changes. The command may be
/// repeated while a VPN is down.
fn keep_underlay_interfaces_of_peers(before: &TunnelRecord, after: &mut TunnelRecord) {
    let has_same_local =
        after.encap.local == before.encap.local && after.chosen_local == before.chosen_local;
    if has_same_local && after.dev == before.dev {
        after.paths.clone_from(&before.paths);
    }
}

/// Keeps the MAC, if the tunnel still needs a MAC and its local address stays the same. An old
/// tunnel without a bridge has a low MAC, which a bridge would adopt.
fn keep_mac(before: &TunnelRecord, after: &mut TunnelRecord) {
    let joins_bridge = after.bridge.is_some() && after.bridge != before.bridge;
    if after.encap.local == before.encap.local && after.mac.is_some() && !joins_bridge {
        after.mac = before.mac.or(after.mac);
    }
}

/// Keeps the recorded order of the peers, so that a different order alone does not count as a
/// change. If the peers differ and links cannot be renamed, picks an order that avoids renames.
fn keep_peer_order(before: &TunnelRecord, after: &mut TunnelRecord) {
    // The first peer is stored in `encap.remote`, and the others in `peers`.
    let had_remote_end = before.encap.remote.is_some();
    let has_remote_end = after.encap.remote.is_some();
    if has_same_peers(before, after) && had_remote_end == has_remote_end {
        after.encap.remote = before.encap.remote;
        after.peers.clone_from(&before.peers);
    } else if after.has_bridge_port_per_remote_host()
        && !link_changes::can_rename_links_while_up(after)
    {
        reorder_peers_to_avoid_renames(before, after);
    }
}

/// Keeps an MTU that netpipe lowered, for example to make room for a VLAN tag, if the peers, VLANs,
/// bridge and encapsulation all stay the same.
fn keep_lowered_mtu(before: &TunnelRecord, after: &mut TunnelRecord) {
    let has_same_mtu_inputs = has_same_peers(before, after)
        && after.vlans == before.vlans
        && after.bridge == before.bridge
        && after.encap == before.encap;
    // The request must also ask for the very MTU that the tunnel had before it was lowered.
    if before.asked_mtu == Some(after.mtu) && has_same_mtu_inputs {
        after.mtu = before.mtu;
        after.asked_mtu = before.asked_mtu;
        after.fragments = before.fragments;
    }
}

fn has_same_peers(before: &TunnelRecord, after: &TunnelRecord) -> bool {
    let kept_count = before.remotes().filter(|host| after.has_remote(*host)).count();
    kept_count == before.remotes().count() && kept_count == after.remotes().count()
}

/// Reorders the peers of `after`, a tunnel with one link per peer, so that if possible no link has
/// to be renamed.
fn reorder_peers_to_avoid_renames(before: &TunnelRecord, after: &mut TunnelRecord) {
    let old_peers: Vec<_> = before.remotes().collect();
    let new_peers: Vec<_> = after.remotes().collect();
    let first_peer =
        choose_first_peer_avoiding_renames(&old_peers, &new_peers).or(after.encap.remote);

    after.encap.remote = first_peer;
    after.peers = new_peers.into_iter().filter(|host| Some(*host) != first_peer).collect();
}

/// Chooses the first peer of a tunnel with one link per peer, so that no link has to be renamed.
///
/// The first peer's link has the tunnel's name, so:
/// - If the old first peer stays, it remains the first.
/// - Otherwise a newly added peer becomes the first, since it has no link yet.
/// - Otherwise the result is `None`, and a rename cannot be avoided.
fn choose_first_peer_avoiding_renames(
    old_peers: &[IpAddr],
    new_peers: &[IpAddr],
) -> Option<IpAddr> {
    let kept_first_peer = old_peers.first().filter(|host| new_peers.contains(host));
    let new_peer = new_peers.iter().find(|host| !old_peers.contains(host));
    kept_first_peer.or(new_peer).copied()
}

fn describe_changes(before: &TunnelRecord, after: &TunnelRecord) -> Vec<String> {
    let mut reasons = Vec::new();
    for host in before.remotes().filter(|host| !after.has_remote(*host)) {
        reasons.push(format!("it has the peer {host}"));
    }
    for host in after.remotes().filter(|host| !before.has_remote(*host)) {
        reasons.push(format!("it has no peer {host}"));
    }

    for host in before.peer_hosts_marked_absent() {
        if after.hosts.iter().all(|kept| kept.name != host.name) {
            let name = escape_and_truncate(&host.name);
            reasons.push(format!("it waits for host `{name}`"));
        }
    }

    // Changed peers are already reported, so do not report the remote end as well.
    let mut comparable_record = after.clone();
    if !reasons.is_empty() {
        comparable_record.encap.remote = before.encap.remote;
    }
    reasons.extend(draft::describe_differing_tunnel_options(before, &comparable_record));

    // VLANs from `netpipe vlan add` can differ without the trunk differing, and have not been
    // reported yet.
    if before.vlans != after.vlans && before.vlans.as_trunk() == after.vlans.as_trunk() {
        reasons.push(format!("its VLANs are {}", before.vlans.added));
    }

    if before.mtu == after.mtu && (before.own_mtu, after.own_mtu) == (Some(false), Some(true)) {
        reasons.push("it has no MTU of its own".into());
    }

    // The local address is the same, but the user has added or dropped `--local`.
    if before.encap.local == after.encap.local
        && before.chosen_local.is_some() != after.chosen_local.is_some()
    {
        let local_end_mode =
            if before.chosen_local.is_some() { "follows the host's address" } else { "is fixed" };
        reasons.push(format!("its local end {local_end_mode}"));
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, choose_first_peer_avoiding_renames};

    #[test]
    fn a_peer_that_stays_keeps_its_link() {
        let [first, second, added] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        assert_eq!(
            choose_first_peer_avoiding_renames(&[first, second], &[added, first]),
            Some(first)
        );
        assert_eq!(
            choose_first_peer_avoiding_renames(&[first, second], &[second, added]),
            Some(added)
        );
        assert_eq!(choose_first_peer_avoiding_renames(&[first, second], &[second]), None);
    }
}
