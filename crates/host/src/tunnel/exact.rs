//! Gives a tunnel exactly the requested options.

use std::net::IpAddr;

use super::{
    TunnelAddOutcome, amend, draft, link_changes, mtu, port_mtu, reconcile, transition,
    validate_spec_and_detect_ovs,
};
use crate::bridge::mtu::BridgeAndPortMtus;
use crate::bridge::{self, repair};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{TunnelSpec, VlanEdits};

/// A checked change of a tunnel.
#[derive(Debug)]
pub struct CheckedTunnelUpdate {
    after: TunnelRecord,
    warnings: Vec<String>,
    /// How the tunnel differs from the request.
    pub reasons: Vec<String>,
}

/// Creates a tunnel, or changes it so that it has only these options, all or nothing. The caller holds no lock.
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

    let mut warnings = Vec::new();
    let mut narrows_bridge = false;
    let draft = |before: &TunnelRecord| {
        Ok(
            build_new_record_if_options_differ(ctx, before, request)?.map(|change| {
                warnings = change.warnings;
                narrows_bridge =
                    change.after.mtu < before.mtu || change.after.bridge != before.bridge;
                change.after
            }),
        )
    };
    let doing = format!("cannot change tunnel `{}`", spec.name);
    let Some(record) = with_error_context(&doing, || {
        transition::change_tunnel(ctx, &spec.name, write_guards, draft)
    })?
    else {
        return super::add(ctx, request, write_guards);
    };

    if narrows_bridge {
        port_mtu::lower_attachment_mtus(ctx, &record);
    }
    crate::direct_route::enable_forwarding_on_new_link(ctx, &spec.name);
    warnings.into_iter().for_each(|text| ctx.warn(text));
    super::warn_of_firewall_and_networkd(ctx, spec, &record);
    Ok(TunnelAddOutcome { record, made: true })
}

/// Plans [`create_or_reconfigure_tunnel`] for a recorded tunnel; none if it has only these options.
pub fn build_new_record_if_options_differ(
    ctx: &Context,
    before: &TunnelRecord,
    request: &TunnelSpec,
) -> Result<Option<CheckedTunnelUpdate>> {
    let (mut spec, ovs) = validate_spec_and_detect_ovs(ctx, request)?;
    let contradicts = draft::check_matches_request(before, &spec).is_err();
    // A request that says nothing of VLANs leaves those of `vlan add` alone.
    if spec.vlans.is_empty()
        && spec.vlan.is_none()
        && !before.vlans.no_default
        && spec.bridge == before.bridge
    {
        spec.vlans = before.vlans.clone();
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let fresh = match draft::reclaim_ips_and_plan_tunnel(
        &super::context_with_tunnel_ovs_db(ctx, before),
        netlink,
        &spec,
        ovs,
        true,
    ) {
        // An unchanged tunnel needs no route to its peers right now.
        Err(_)
            if !contradicts
                && amend::with_requested_peers_and_vlans(before, &spec) == *before
                && list_omitted_options_that_stay(before, &spec).is_empty() =>
        {
            return Ok(None);
        }
        fresh => fresh?,
    };
    let mut after = merge_old_record_into_requested(before, fresh.record);
    let reasons = describe_changes(before, &after);
    if reasons.is_empty() {
        return Ok(None);
    }

    if let Some(name) = after.bridge.as_ref().filter(|_| !after.ovs)
        && transition::list_bridges_with_mtu_change(before, &after).contains(name)
    {
        bridge::mtu::check_mtu_allows_ipv6(
            name,
            &bridge::addresses::list_current(ctx, name)?,
            after.mtu,
        )?;
    }

    // A topology that replaces another's tunnel owns the new one.
    if contradicts && let Some(topology) = ctx.origin.topology_name() {
        after.topology = Some(topology.clone());
    }
    Ok(Some(CheckedTunnelUpdate {
        after: reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?,
        warnings: fresh.warnings,
        reasons,
    }))
}

/// The settings of a `fresh` tunnel, with the owners of the present one, and those of its choices that still hold.
fn merge_old_record_into_requested(before: &TunnelRecord, fresh: TunnelRecord) -> TunnelRecord {
    let mut after = TunnelRecord {
        state: before.state,
        topology: before.topology.clone(),
        sharing: before.sharing.clone(),
        ..fresh
    };
    if after.bridge == before.bridge {
        after.bridge_mtu = before.bridge_mtu.filter(|mtu| *mtu > after.mtu);
    }

    // Peers that stay go on sending to the address that netpipe chose.
    let shared_peers = before
        .remotes()
        .filter(|host| after.has_remote(*host))
        .count();
    if shared_peers > 0
        && before.chosen_local.is_some()
        && after.chosen_local.is_some()
        && after.dev == before.dev
    {
        after.chosen_local = before.chosen_local;
        after.encap.local = before.encap.local;
    }
    if after.encap.local == before.encap.local && after.mac.is_some() {
        after.mac = before.mac.or(after.mac);
    }

    // The order of peers is no reason for a change.
    let has_same_peers =
        shared_peers == before.remotes().count() && shared_peers == after.remotes().count();
    if has_same_peers && before.encap.remote.is_some() == after.encap.remote.is_some() {
        after.encap.remote = before.encap.remote;
        after.peers.clone_from(&before.peers);
    } else if after.is_mesh() && !link_changes::can_rename_links_while_up(&after) {
        let first = choose_first_peer_avoiding_renames(
            &Vec::from_iter(before.remotes()),
            &Vec::from_iter(after.remotes()),
        )
        .or(after.encap.remote);
        after.peers = after
            .remotes()
            .filter(|host| Some(*host) != first)
            .collect();
        after.encap.remote = first;
    }

    // `vlan add` has made room for a tag.
    if before.asked_mtu == Some(after.mtu)
        && has_same_peers
        && after.vlans == before.vlans
        && after.bridge == before.bridge
        && after.encap == before.encap
    {
        after.mtu = before.mtu;
        after.asked_mtu = before.asked_mtu;
        after.fragments = before.fragments;
    }
    after
}

/// The first peer of a mesh with which no link needs another name, if there is one.
fn choose_first_peer_avoiding_renames(before: &[IpAddr], after: &[IpAddr]) -> Option<IpAddr> {
    let staying = before.first().filter(|host| after.contains(host));
    let new = after.iter().find(|host| !before.contains(host));
    staying.or(new).copied()
}

fn describe_changes(before: &TunnelRecord, after: &TunnelRecord) -> Vec<String> {
    let gone = before.remotes().filter(|host| !after.has_remote(*host));
    let mut reasons = Vec::from_iter(gone.map(|host| format!("it has the peer {host}")));
    let new = after.remotes().filter(|host| !before.has_remote(*host));
    reasons.extend(new.map(|host| format!("it has no peer {host}")));

    let mut rest = after.clone();
    if !reasons.is_empty() {
        rest.encap.remote = before.encap.remote;
    }
    reasons.extend(draft::describe_differing_tunnel_options(before, &rest));
    if before.vlans != after.vlans && before.vlans.as_trunk() == after.vlans.as_trunk() {
        reasons.push(format!("its VLANs are {}", before.vlans.added));
    }
    if before.encap.local == after.encap.local
        && before.chosen_local.is_some() != after.chosen_local.is_some()
    {
        let how = if before.chosen_local.is_some() {
            "follows the host's address"
        } else {
            "is fixed"
        };
        reasons.push(format!("its local end {how}"));
    }
    reasons
}

impl CheckedTunnelUpdate {
    /// The change as commands.
    pub fn dry_run_commands(&self, ctx: &Context, before: &TunnelRecord) -> Result<Vec<String>> {
        let after = &self.after;
        self.warnings
            .iter()
            .for_each(|text| ctx.warn_once(text.clone()));
        let mut all = steps_to_shell_commands(
            &link_changes::plan_links_from_old_to_new_record(ctx, before, after)?,
            "",
        );

        for bridge in transition::list_bridges_with_mtu_change(before, after) {
            let Some(mut limits) = BridgeAndPortMtus::read(ctx, bridge)? else {
                continue;
            };
            limits.tunnels.retain(|tunnel| tunnel.name != after.name);
            limits
                .tunnels
                .extend((after.bridge.as_ref() == Some(bridge)).then(|| after.clone()));
            let mut more = limits.dry_run_commands(ctx, before.mtu)?;
            more.retain(|command| !all.contains(command));
            all.extend(more);
        }

        all.extend(steps_to_shell_commands(
            &link_changes::plan_unused_bridge_deletion(ctx, before, after)?,
            "",
        ));
        Ok(all)
    }
}

/// Warns about the options that the tunnel has kept although a plain `tunnel add` did not name them.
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

fn list_omitted_options_that_stay(record: &TunnelRecord, spec: &TunnelSpec) -> Vec<String> {
    let peers = record
        .remotes()
        .filter(|host| spec.group != Some(*host) && spec.remotes().all(|named| named != *host));
    let mut kept = Vec::from_iter(peers.map(|host| format!("the peer {host}")));

    let VlanEdits {
        mut added,
        no_default,
    } = record.vlans.clone();
    added.remove(&spec.vlans.added.all_vlans());
    if !added.is_empty() && (no_default || !spec.vlans.is_empty()) {
        kept.push(format!("the VLANs {}", added.all_vlans()));
    }

    if spec.local.is_none() && record.chosen_local.is_none() {
        kept.extend(
            record
                .encap
                .local
                .map(|local| format!("the local end {local}")),
        );
    }
    if spec.dev.is_none() {
        kept.extend(record.dev.as_ref().map(|dev| format!("the device `{dev}`")));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, choose_first_peer_avoiding_renames};

    #[test]
    fn a_peer_that_stays_keeps_its_link() {
        let [one, two, new] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        assert_eq!(
            choose_first_peer_avoiding_renames(&[one, two], &[new, one]),
            Some(one)
        );
        assert_eq!(
            choose_first_peer_avoiding_renames(&[one, two], &[two, new]),
            Some(new)
        );
        assert_eq!(
            choose_first_peer_avoiding_renames(&[one, two], &[two]),
            None
        );
    }
}
