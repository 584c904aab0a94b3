//! Works out and validates what must change for a bridge to have exactly the requested options. The
//! module `change` carries that out, and explains the names that both use for the options.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;

use super::mtu::{self, BridgeMtuSnapshot};
use super::option_differences::{
    describe_differences_from_request, difference, omits_recorded_option,
};
use super::{DesiredBridgeConfig, addresses, bridge_record, change_steps, ovs_bridge, port};
use crate::lifecycle::require_same_host_netns;
use crate::loop_detection;
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_registry::bridge::{BridgeRecord, BridgeSettingsPendingRemoval, RecordedBridgeConfig};
use netpipe_spec::{IfName, Mac, comma_list_or_dash};

#[derive(Debug)]
pub struct PlannedBridgeChange {
    /// The stored record, or `None` if the bridge has none.
    pub(super) before: Option<BridgeRecord>,
    /// The options to record, including the old settings to remove.
    pub(super) after: RecordedBridgeConfig,
    pub(super) steps: Vec<Step>,
    /// One sentence for each difference between the bridge and the request.
    pub reasons: Vec<String>,
    /// The change as shell commands.
    pub commands: Vec<String>,
}

/// Plans `create_or_reconfigure_bridge`. Returns `None` if the bridge is missing, lacks netpipe's
/// owner mark, or already has exactly the requested options. That comparison mostly uses the
/// bridge's record, not its live state.
pub fn reclaim_ips_and_plan_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<PlannedBridgeChange>> {
    let name = &desired.name;
    with_error_context(&format!("cannot change bridge `{name}`"), || plan_change(ctx, desired))
}

/// Returns `named` with the bridge's other options, if it replaces a value or drops an address or a
/// port, or if a killed change has to be finished. Returns `None` if `bridge::add` suffices, or has
/// to refuse the bridge.
pub fn fill_in_recorded_options_if_changing(
    ctx: &Context,
    named: &DesiredBridgeConfig,
) -> Result<Option<DesiredBridgeConfig>> {
    fn requested_list_or_else_recorded<T: Clone>(named: &[T], recorded: &[T]) -> Vec<T> {
        if named.is_empty() { recorded } else { named }.to_vec()
    }

    // A running change may yet be undone, so wait for it. A dry run may lack the right to lock.
    let mut record = bridge_record::find(ctx, &named.name)?;
    if record.as_ref().is_some_and(change_steps::is_change_in_progress)
        && let Ok(_link_changes_lock) = ctx.lock_bridge_and_tunnel_changes()
    {
        record = bridge_record::find(ctx, &named.name)?;
    }
    let Some(bridge) = find_own_bridge(ctx, named)? else {
        return Ok(None);
    };
    let current = build_current_options(ctx, named, record.as_ref(), &bridge)?;
    let merged = DesiredBridgeConfig {
        addresses: requested_list_or_else_recorded(&named.addresses, &current.addresses),
        ports: requested_list_or_else_recorded(&named.ports, &current.ports),
        mtu: named.mtu.or(current.mtu),
        mac: named.mac.or(current.mac),
        stp: named.stp || current.stp,
        vlans: named.vlans.or(current.vlans),
        datapath: named.datapath.or(current.datapath),
        keeps_foreign_addresses: true,
        ..named.clone()
    };

    // `bridge::add` records a value that the bridge already has.
    let differs = current.replaces.is_some()
        || omits_recorded_option(&current, &merged)
        || (merged.mtu != current.mtu && merged.mtu != Some(bridge.mtu))
        || (merged.mac != current.mac && merged.mac != bridge.mac)
        || (merged.stp && !current.stp && !bridge.runs_stp)
        || (merged.vlans != current.vlans && current.vlans.is_some());
    Ok(differs.then_some(merged))
}

fn plan_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<PlannedBridgeChange>> {
    let name = &desired.name;
    let before = bridge_record::find(ctx, name)?;
    // Leave a bridge without netpipe's owner mark to `bridge::add`, which rejects a foreign bridge
    // and finishes a half-created one.
    let Some(bridge) = find_own_bridge(ctx, desired)? else {
        return Ok(None);
    };
    let current = build_current_options(ctx, desired, before.as_ref(), &bridge)?;
    // Refuse a bridge that netpipe created from another network namespace during this boot.
    require_same_host_netns(ctx, &current.boot_id, current.host_cookie)?;

    let requested = bridge_record::desired_to_recorded_config(ctx, desired)?;
    let pending_removal = find_settings_lost_by_change(ctx, desired, &current, &requested)?;
    let reasons = describe_differences_from_request(&current, &requested, &pending_removal);
    if reasons.is_empty() {
        return Ok(None);
    }

    // Only a request that is merged with the record keeps foreign addresses.
    if desired.keeps_foreign_addresses {
        reject_removal_of_used_gateways(ctx, desired, &current, &pending_removal.addresses)?;
    }

    // Record the request, together with what has to be removed. A bridge that a Compose service
    // created stays that service's.
    let mut ports_found_down = requested.ports_found_down.clone();
    ports_found_down.retain(|port| !current.ports.contains(port));
    ports_found_down.extend_from_slice(&current.ports_found_down);
    let after = RecordedBridgeConfig {
        ports_found_down,
        compose: current.compose,
        replaces: Some(pending_removal),
        ..requested
    };
    let steps = change_steps::plan_bridge_reconfiguration(ctx, name, &after)?;
    validate_new_settings(ctx, name, &current, &after)?;
    let steps = super::host_paths::guard_steps(ctx, steps)?;
    addresses::reclaim_and_validate_planned_ips(ctx, desired, &steps)?;

    let commands = list_shell_commands(ctx, name, &after, &steps)?;
    Ok(Some(PlannedBridgeChange { before, after, steps, reasons, commands }))
}

/// Returns the shell commands for `steps`, followed by those for the attachments' MTUs. Fails if an
/// attachment cannot have the new MTU.
fn list_shell_commands(
    ctx: &Context,
    name: &IfName,
    after: &RecordedBridgeConfig,
    steps: &[Step],
) -> Result<Vec<String>> {
    let mut commands = steps_to_shell_commands(steps, NsenterPrefix::NONE);
    // `pending_removal.mtu` is the MTU that containers have now. It is set if the change may alter
    // that.
    if let Some(pending_removal) = &after.replaces
        && let Some(old_mtu) = pending_removal.mtu
    {
        let mut mtu_commands = dry_run_attachment_mtu_changes(ctx, name, after, old_mtu)?;
        mtu_commands.retain(|command| !commands.contains(command));
        commands.extend(mtu_commands);
    }
    Ok(commands)
}

/// The live state of a bridge that has netpipe's owner mark.
struct OwnBridge {
    runs_stp: bool,
    mtu: u32,
    mac: Option<Mac>,
}

/// Looks up the requested bridge. Returns `None` if it is missing or lacks netpipe's owner mark.
fn find_own_bridge(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Option<OwnBridge>> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, &desired.name)? else {
        return Ok(None);
    };
    if !desired.ovs {
        let is_own = link.is_bridge() && super::linux_bridge::is_created_by_netpipe(&link);
        return Ok(is_own.then_some(OwnBridge {
            runs_stp: link.stp,
            mtu: link.mtu,
            mac: link.mac,
        }));
    }

    // An Open vSwitch bridge has its owner mark and its STP setting in Open vSwitch's database.
    let Some(ovs_state) = ovs_bridge::find(ctx, &desired.name)? else {
        return Ok(None);
    };
    let is_own = crate::ovs_port_owner::is_netpipe_bridge(&ovs_state.bridge);
    Ok(is_own.then_some(OwnBridge { runs_stp: ovs_state.bridge.stp, mtu: link.mtu, mac: link.mac }))
}

/// Returns the bridge's recorded options, or the defaults if it has none. Sets `stp` in them if the
/// bridge runs STP although the request omits it.
fn build_current_options(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
    bridge: &OwnBridge,
) -> Result<RecordedBridgeConfig> {
    let name = &desired.name;
    let mut current = match record.and_then(|record| record.config.clone()) {
        Some(recorded) => recorded,
        None => bridge_record::desired_to_recorded_config(
            ctx,
            &DesiredBridgeConfig::with_defaults(name),
        )?,
    };
    // Someone may have switched STP on by hand. Counting it as a current option makes the change
    // switch it off.
    if bridge.runs_stp && !desired.stp {
        current.stp = true;
    }
    Ok(current)
}

/// Returns the settings that the change removes from the bridge, including any that a killed change
/// had yet to remove.
fn find_settings_lost_by_change(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
) -> Result<BridgeSettingsPendingRemoval> {
    let name = &desired.name;
    // An earlier change may have been killed before it removed everything, so its list is carried
    // over.
    let left_over = current.replaces.clone().unwrap_or_default();
    let removes_mac = requested.mac.is_none() && (left_over.mac || current.mac.is_some());
    let removes_vlan_filtering =
        requested.vlans.is_none() && (left_over.vlan_filtering || current.vlans.is_some());

    // Remove the ports that the request omits, except NICs that `bridge port add` added.
    let nic_records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let is_added_nic = |port: &IfName| nic_records.iter().any(|record| record.nic == *port);
    let mut ports = left_over.ports;
    ports.extend_from_slice(&current.ports);
    ports.retain(|port| !requested.ports.contains(port) && !is_added_nic(port));

    // An address that someone has added by hand is normally removed too. A bridge that
    // has taken over a NIC's addresses must keep those until the NIC leaves, and a Compose service
    // removes only recorded addresses.
    let has_nic_addresses = nic_records.iter().any(|record| record.moved.is_some());
    let mut old_addresses = left_over.addresses;
    old_addresses.extend(&current.addresses);
    if !requested.compose && !desired.keeps_foreign_addresses && !has_nic_addresses {
        old_addresses.extend(addresses::list_static(ctx, name)?);
    }
    let lost_addresses = select_addresses_to_remove(ctx, name, current, requested, old_addresses)?;

    // If the MTU may change, note the MTU that containers get now. A value left by a killed change
    // is kept, since some containers may still have it.
    let mut old_attachment_mtu = left_over.mtu;
    if old_attachment_mtu.is_none() && may_change_mtu(current, requested, &ports) {
        old_attachment_mtu = mtu::find_default_attachment_mtu(ctx, name)?;
    }

    Ok(BridgeSettingsPendingRemoval {
        addresses: lost_addresses,
        ports,
        mtu: old_attachment_mtu,
        mac: removes_mac,
        vlan_filtering: removes_vlan_filtering,
    })
}

/// Returns the `candidates` that are neither requested nor a protected gateway, sorted and without
/// duplicates.
fn select_addresses_to_remove(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    mut candidates: Vec<IpNetwork>,
) -> Result<Vec<IpNetwork>> {
    candidates.retain(|ip| !requested.addresses.contains(ip));
    candidates.sort();
    candidates.dedup();
    if !candidates.is_empty() {
        exclude_gateway_ips_from_removal(ctx, name, current, &mut candidates)?;
    }
    Ok(candidates)
}

/// Returns whether the change may affect the bridge's MTU. A bridge without a requested MTU takes its
/// MTU from its ports.
fn may_change_mtu(
    current: &RecordedBridgeConfig,
    requested: &RecordedBridgeConfig,
    removed_ports: &[IfName],
) -> bool {
    let adds_port = requested.ports.iter().any(|port| !current.ports.contains(port));
    let changes_ports = adds_port || !removed_ports.is_empty();
    current.mtu != requested.mtu || (requested.mtu.is_none() && changes_ports)
}

/// Protects the gateway addresses of the bridge's networks, by taking them out of `to_remove`.
///
/// The containers of those networks would otherwise lose their router. There is one exception: if
/// the network has no NAT and the user gave the address to `bridge add`, then it is the user's to
/// remove.
fn exclude_gateway_ips_from_removal(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    to_remove: &mut Vec<IpNetwork>,
) -> Result<()> {
    for (_, network) in ctx.registry()?.list_decodable_networks()? {
        if network.bridge.as_ref() != Some(name) {
            continue;
        }
        let is_kept_gateway = |ip: &IpNetwork| {
            network.gateways.contains(&ip.ip()) && (network.nat || !current.addresses.contains(ip))
        };
        to_remove.retain(|ip| !is_kept_gateway(ip));
    }
    Ok(())
}

/// Fails if an attachment routes through a recorded address that is among `lost_addresses`.
fn reject_removal_of_used_gateways(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
    current: &RecordedBridgeConfig,
    lost_addresses: &[IpNetwork],
) -> Result<()> {
    // An address that only changes its prefix length stays.
    let mut gateways = current.addresses.clone();
    gateways.retain(|old| {
        lost_addresses.contains(old) && desired.addresses.iter().all(|new| new.ip() != old.ip())
    });
    if gateways.is_empty() {
        return Ok(());
    }

    let mut users = BTreeMap::new();
    for record in ctx.registry()?.attachments_on_link(&desired.name)? {
        let leases = &record.leasing.leases;
        let routes = record.routes.iter().chain(leases.iter().flat_map(|lease| &lease.routes));
        let next_hops = routes
            .filter_map(|route| route.via)
            .chain(leases.iter().filter_map(|lease| lease.default_via))
            .chain(record.gateways.iter().copied());
        users.extend(next_hops.map(|ip| (ip, record.owner.target.clone())));
    }
    gateways.retain(|address| users.contains_key(&address.ip()));
    let Some(first) = gateways.first() else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "--address replaces all addresses, but {first} is the gateway of `{}`",
        users[&first.ip()]
    ))
    .with_hint(format!("to keep it, add --address {}", comma_list_or_dash(&gateways)))
    .with_hint("to remove it, add --exact, which also resets the omitted options"))
}

fn validate_new_settings(
    ctx: &Context,
    name: &IfName,
    current: &RecordedBridgeConfig,
    after: &RecordedBridgeConfig,
) -> Result<()> {
    for nic in difference(&after.ports, &current.ports) {
        links::require_link(&mut ctx.open_host_netlink()?, nic)?;
    }

    if current.stp && !after.stp {
        loop_detection::check_can_disable_stp(ctx, name)?;
    }
    if after.stp {
        crate::recorded_loops::reject_enabling_stp_if_it_blocks_gateway(ctx, name)?;
    }

    // A mesh is a tunnel that connects each host directly to all others. STP would mistake that for
    // a loop, and block a path that two hosts need.
    let mut tunnels = ctx.registry()?.tunnels()?.into_iter();
    if after.stp
        && let Some(mesh) = tunnels.find(|tunnel| {
            tunnel.has_bridge_port_per_remote_host() && tunnel.bridge.as_ref() == Some(name)
        })
    {
        return Err(Error::conflict(format!(
            "the spanning tree protocol (STP) would separate two hosts of the mesh `{}`",
            mesh.name
        ))
        .with_hint("a mesh has no loop: omit --stp"));
    }

    if let Some(mtu) = after.mtu {
        // The kernel deletes IPv6 addresses if the MTU falls too low, so check the MTU against the
        // addresses that the bridge will have after the change.
        let mut final_addresses = addresses::list_bridge_ips_in_kernel(ctx, name)?;
        if let Some(pending_removal) = &after.replaces {
            final_addresses.retain(|ip| !pending_removal.addresses.contains(ip));
        }
        final_addresses.extend(&after.addresses);
        mtu::check_mtu_allows_ipv6(name, &final_addresses, mtu)?;
    }
    Ok(())
}

/// Returns the shell commands that adjust the attachments to the bridge's new MTU. Fails if an
/// attachment cannot have that MTU.
fn dry_run_attachment_mtu_changes(
    ctx: &Context,
    name: &IfName,
    after: &RecordedBridgeConfig,
    old_mtu: u32,
) -> Result<Vec<String>> {
    let Some(mut bridge_mtus) = BridgeMtuSnapshot::read(ctx, name)? else {
        return Ok(Vec::new());
    };

    // Give `bridge_mtus` the MTU and the ports that the bridge will have after the change.
    if port::bridge_has_taken_over_nic_addresses(ctx, name)? {
        ctx.warn_once(format!("`{name}` has the MTU of the NIC whose addresses it has taken"));
    } else {
        bridge_mtus.configured_mtu = after.mtu;
    }
    // Take out the ports that the change releases, and then add the requested ones.
    for nic in after.replaces.iter().flat_map(|pending_removal| &pending_removal.ports) {
        bridge_mtus.ports.retain(|port| port.name != nic.as_str());
    }
    for nic in &after.ports {
        bridge_mtus.ports.extend(links::find(&mut ctx.open_host_netlink()?, nic)?);
    }

    for (record, mtu) in bridge_mtus.list_attachments_to_resize(ctx, old_mtu)? {
        let error_prefix = format!("`{}` cannot get the MTU {mtu}", record.owner.target);
        mtu::check_attachment_accepts_mtu(&record, mtu)
            .map_err(|error| error.with_prefix(&error_prefix).with_hint("pass a larger --mtu"))?;
    }
    bridge_mtus.dry_run_commands(ctx, old_mtu)
}
