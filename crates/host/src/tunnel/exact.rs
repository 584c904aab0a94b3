//! Implements `tunnel add --exact`, which gives a tunnel exactly the requested options.
//!
//! A mesh is a tunnel with one link for each peer (remote host). The link of the first peer has the
//! tunnel's name, so a change of the first peer can require renaming links.

use std::net::IpAddr;

use super::{
    ExistingTunnelPolicy, TunnelAddOutcome, amend, draft, link_changes, mtu, port_mtu, reconcile,
    transition, validate_spec_and_detect_ovs,
};
use crate::bridge::mtu::BridgeAndPortMtus;
use crate::bridge::{self, repair};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{TunnelSpec, VlanEdits};

/// A validated change that gives an existing tunnel exactly the requested options.
#[derive(Debug)]
pub struct CheckedTunnelUpdate {
    /// The record that the tunnel will have.
    after: TunnelRecord,
    warnings: Vec<String>,
    /// One sentence for each difference between the tunnel and the request.
    pub reasons: Vec<String>,
}

/// Creates a tunnel, or atomically changes it to have exactly the requested options. The caller
/// must hold no lock.
pub fn create_or_reconfigure_tunnel(
    ctx: &Context,
    request: &TunnelSpec,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let (spec, ovs) = &validate_spec_and_detect_ovs(ctx, request)?;
    if !ovs && ctx.registry()?.tunnel(&spec.name)?.is_none() {
        return super::add(ctx, request, write_guards);
    }

    if let Some(bridge) = &spec.bridge {
        repair::recreate_if_missing(ctx, bridge)?;
    }

    // Change the tunnel if its options differ from the request.
    let mut warnings = Vec::new();
    let mut may_lower_bridge_mtu = false;
    let build_new_record = |before: &TunnelRecord| {
        let Some(change) = build_new_record_if_options_differ(ctx, before, request)? else {
            return Ok(None);
        };
        warnings = change.warnings;
        may_lower_bridge_mtu =
            change.after.mtu < before.mtu || change.after.bridge != before.bridge;
        Ok(Some(change.after))
    };

    let error_prefix = format!("cannot change tunnel `{}`", spec.name);
    let changed_record = with_error_context(&error_prefix, || {
        transition::change_tunnel(ctx, &spec.name, write_guards, build_new_record)
    })?;
    // The options already match, or the tunnel does not exist: a plain `add` handles both cases.
    let Some(record) = changed_record else {
        return super::add(ctx, request, write_guards);
    };

    if may_lower_bridge_mtu {
        port_mtu::lower_attachment_mtus(ctx, &record);
    }
    crate::direct_route::enable_forwarding_on_new_link(ctx, &spec.name);

    for warning in warnings {
        ctx.warn(warning);
    }
    super::warn_of_firewall_and_networkd(ctx, spec, &record);
    Ok(TunnelAddOutcome {
        record,
        changed: true,
    })
}

/// Plans [`create_or_reconfigure_tunnel`] for a recorded tunnel. Returns `None` if the tunnel
/// already has exactly the requested options.
pub fn build_new_record_if_options_differ(
    ctx: &Context,
    before: &TunnelRecord,
    request: &TunnelSpec,
) -> Result<Option<CheckedTunnelUpdate>> {
    let (mut spec, ovs) = validate_spec_and_detect_ovs(ctx, request)?;
    let contradicts_record = draft::check_matches_request(before, &spec).is_err();

    // A request without VLAN options keeps the VLANs that `vlan add` gave the tunnel.
    let has_vlan_options = !spec.vlans.is_empty() || spec.vlan.is_some();
    if !has_vlan_options && !before.vlans.no_default && spec.bridge == before.bridge {
        spec.vlans = before.vlans.clone();
    }

    // Build the record that a new tunnel would get, to compare it with the existing record.
    let netlink = &mut ctx.open_host_netlink()?;
    let draft_result = draft::reclaim_ips_and_plan_tunnel(
        &super::context_with_tunnel_ovs_db(ctx, before),
        netlink,
        &spec,
        ovs,
        ExistingTunnelPolicy::Ignore,
    );
    // Planning fails without a route to the peers. Ignore a failure if the tunnel would not
    // change anyway.
    if draft_result.is_err() && !contradicts_record && adds_and_omits_nothing(before, &spec) {
        return Ok(None);
    }
    let tunnel_draft = draft_result?;

    let mut after = merge_old_record_into_requested(before, tunnel_draft.record);
    let reasons = describe_changes(before, &after);
    if reasons.is_empty() {
        return Ok(None);
    }

    // Reject a new MTU that is too small for the bridge's IPv6 addresses.
    if let Some(name) = &after.bridge
        && !after.ovs
        && transition::list_bridges_with_mtu_change(before, &after).contains(name)
    {
        bridge::mtu::check_mtu_allows_ipv6(
            name,
            &bridge::addresses::list_current(ctx, name)?,
            after.mtu,
        )?;
    }

    // If a topology redefines a tunnel with contradicting options, that topology becomes the owner.
    if contradicts_record && let Some(topology) = ctx.origin.topology_name() {
        after.topology = Some(topology.clone());
    }

    Ok(Some(CheckedTunnelUpdate {
        after: reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?,
        warnings: tunnel_draft.warnings,
        reasons,
    }))
}

/// Returns whether the request lists exactly the recorded peers and VLANs, and does not omit a
/// recorded local address or device.
fn adds_and_omits_nothing(record: &TunnelRecord, spec: &TunnelSpec) -> bool {
    amend::with_requested_peers_and_vlans(record, spec) == *record
        && list_omitted_options_that_stay(record, spec).is_empty()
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
    if after.bridge == before.bridge {
        after.bridge_mtu = before.bridge_mtu.filter(|mtu| *mtu > after.mtu);
    }

    // Keep the local address that netpipe chose earlier, because the remaining peers still send to
    // it.
    let kept_peer_count = before
        .remotes()
        .filter(|host| after.has_remote(*host))
        .count();
    let was_and_is_chosen = before.chosen_local.is_some() && after.chosen_local.is_some();
    if kept_peer_count > 0 && was_and_is_chosen && after.dev == before.dev {
        after.chosen_local = before.chosen_local;
        after.encap.local = before.encap.local;
    }
    if after.encap.local == before.encap.local && after.mac.is_some() {
        after.mac = before.mac.or(after.mac);
    }

    // Keep the recorded order of the peers, so that a different order alone does not count as a
    // change.
    let has_same_peers =
        kept_peer_count == before.remotes().count() && kept_peer_count == after.remotes().count();
    if has_same_peers && before.encap.remote.is_some() == after.encap.remote.is_some() {
        after.encap.remote = before.encap.remote;
        after.peers.clone_from(&before.peers);
    } else if after.is_mesh() && !link_changes::can_rename_links_while_up(&after) {
        reorder_peers_to_avoid_renames(before, &mut after);
    }

    // netpipe may have lowered the requested MTU, for example to make room for a VLAN tag. Keep the
    // lowered MTU if the peers, VLANs, bridge and encapsulation all stay the same.
    let has_same_mtu_inputs = has_same_peers
        && after.vlans == before.vlans
        && after.bridge == before.bridge
        && after.encap == before.encap;
    if before.asked_mtu == Some(after.mtu) && has_same_mtu_inputs {
        after.mtu = before.mtu;
        after.asked_mtu = before.asked_mtu;
        after.fragments = before.fragments;
    }
    after
}

/// Reorders the peers of `after`, a tunnel with one link per peer, so that if possible no link has
/// to be renamed.
fn reorder_peers_to_avoid_renames(before: &TunnelRecord, after: &mut TunnelRecord) {
    let old_peers: Vec<_> = before.remotes().collect();
    let new_peers: Vec<_> = after.remotes().collect();
    let first_peer =
        choose_first_peer_avoiding_renames(&old_peers, &new_peers).or(after.encap.remote);

    after.encap.remote = first_peer;
    after.peers = new_peers
        .into_iter()
        .filter(|host| Some(*host) != first_peer)
        .collect();
}

/// Chooses the first peer of a tunnel with one link per peer, so that no link has to be renamed.
/// Returns the old first peer if it stays, or else a newly added peer, or else `None`.
fn choose_first_peer_avoiding_renames(before: &[IpAddr], after: &[IpAddr]) -> Option<IpAddr> {
    let kept_first_peer = before.first().filter(|host| after.contains(host));
    let new_peer = after.iter().find(|host| !before.contains(host));
    kept_first_peer.or(new_peer).copied()
}

/// Returns one sentence for each way in which `before` differs from `after`.
fn describe_changes(before: &TunnelRecord, after: &TunnelRecord) -> Vec<String> {
    let mut reasons = Vec::new();
    for host in before.remotes().filter(|host| !after.has_remote(*host)) {
        reasons.push(format!("it has the peer {host}"));
    }
    for host in after.remotes().filter(|host| !before.has_remote(*host)) {
        reasons.push(format!("it has no peer {host}"));
    }

    // Changed peers are already reported, so do not report the remote end as well.
    let mut comparable_record = after.clone();
    if !reasons.is_empty() {
        comparable_record.encap.remote = before.encap.remote;
    }
    reasons.extend(draft::describe_differing_tunnel_options(
        before,
        &comparable_record,
    ));

    if before.vlans != after.vlans && before.vlans.as_trunk() == after.vlans.as_trunk() {
        reasons.push(format!("its VLANs are {}", before.vlans.added));
    }

    if before.encap.local == after.encap.local
        && before.chosen_local.is_some() != after.chosen_local.is_some()
    {
        let local_end_mode = if before.chosen_local.is_some() {
            "follows the host's address"
        } else {
            "is fixed"
        };
        reasons.push(format!("its local end {local_end_mode}"));
    }
    reasons
}

impl CheckedTunnelUpdate {
    /// Returns the shell commands that the change would run, and prints its warnings.
    pub fn dry_run_commands(&self, ctx: &Context, before: &TunnelRecord) -> Result<Vec<String>> {
        let after = &self.after;
        for warning in &self.warnings {
            ctx.warn_once(warning.clone());
        }

        // The steps run on the host, so no command prefix (`""`) is needed to enter a namespace.
        let mut commands = steps_to_shell_commands(
            &link_changes::plan_links_from_old_to_new_record(ctx, before, after)?,
            "",
        );

        // Add the MTU changes of the bridges and their ports, as if the tunnel had already changed.
        for bridge in transition::list_bridges_with_mtu_change(before, after) {
            let Some(mut bridge_mtus) = BridgeAndPortMtus::read(ctx, bridge)? else {
                continue;
            };
            bridge_mtus
                .tunnels
                .retain(|tunnel| tunnel.name != after.name);
            if after.bridge.as_ref() == Some(bridge) {
                bridge_mtus.tunnels.push(after.clone());
            }

            let mut mtu_commands = bridge_mtus.dry_run_commands(ctx, before.mtu)?;
            mtu_commands.retain(|command| !commands.contains(command));
            commands.extend(mtu_commands);
        }

        commands.extend(steps_to_shell_commands(
            &link_changes::plan_unused_bridge_deletion(ctx, before, after)?,
            "",
        ));
        Ok(commands)
    }
}

/// Warns about the options that a tunnel keeps although `tunnel add` omitted them. Only `--exact`
/// removes omitted options.
pub fn warn_of_kept_options(ctx: &Context, record: &TunnelRecord, spec: &TunnelSpec) -> Result<()> {
    let mut kept = list_omitted_options_that_stay(record, spec);
    if spec.mtu.is_none()
        && record.asked_mtu.is_none()
        && let Some(path) = mtu::find_lowest_mtu_path(&mut ctx.open_host_netlink()?, record)
        && record.encap.remote.is_some()
        && record.mtu < mtu::max_unfragmented_mtu(record, &path)
    {
        kept.push(format!("the MTU {}", record.mtu));
    }

    bridge::warn_that_omitted_settings_stay(ctx, &format!("tunnel `{}`", record.name), &kept);
    Ok(())
}

/// Describes the recorded peers, VLANs, local address and device that the request omits, and that a
/// plain `tunnel add` keeps.
fn list_omitted_options_that_stay(record: &TunnelRecord, spec: &TunnelSpec) -> Vec<String> {
    let omitted_peers = record.remotes().filter(|host| {
        spec.group != Some(*host) && spec.remotes().all(|requested| requested != *host)
    });
    let mut kept = Vec::from_iter(omitted_peers.map(|host| format!("the peer {host}")));

    let VlanEdits {
        mut added,
        no_default,
    } = record.vlans.clone();
    added.remove(&spec.vlans.added.all_vlans());
    if !added.is_empty() && (no_default || !spec.vlans.is_empty()) {
        kept.push(format!("the VLANs {}", added.all_vlans()));
    }

    if spec.local.is_none()
        && record.chosen_local.is_none()
        && let Some(local) = record.encap.local
    {
        kept.push(format!("the local end {local}"));
    }
    if spec.dev.is_none()
        && let Some(dev) = &record.dev
    {
        kept.push(format!("the device `{dev}`"));
    }
    kept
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
        assert_eq!(
            choose_first_peer_avoiding_renames(&[first, second], &[second]),
            None
        );
    }
}
