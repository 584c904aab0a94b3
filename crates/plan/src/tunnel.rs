//! Plans the kernel steps that make a GRE, VXLAN or Geneve tunnel match its record, and those that
//! remove it. `plan_converging_all_tunnel_links` serves creation, changes and repairs alike.
//!
//! A GRE or Geneve link has one remote address, so several peers need a link each, a *mesh*. Its
//! links are isolated bridge ports, which do not forward to each other and so cannot form a loop.
//!
//! The functions compare up to three descriptions of a tunnel:
//! - `record`: what the tunnel should be now.
//! - `old_record`: what it was before this command. This tells netpipe's own port settings from
//!   those made by hand.
//! - `kernel_state`: what one link and its bridge are in the kernel. Its field `tunnel` is `None`
//!   if the link is missing.

use ipnetwork::IpNetwork;

use crate::link_kind::bridge;
use crate::step::tunnel_step::{NewTunnelLink, TunnelStep};
use crate::step::vlan_step::VlanStep;
use crate::{HostIpConfigStep, NetnsSide, Step};
use netpipe_lookup::underlay::TunnelKernelState;
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{BridgeOrPortFlag, IPV6_MIN_MTU, IfName, PortVlans, TunnelKind, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::tunnel::KernelTunnel;

struct DesiredBridgePort {
    /// Whether this is the tunnel's first link. Only that link's steps change the bridge itself.
    is_first: bool,
    is_isolated: bool,
    vlans: PortVlans,
}

/// Plans making each link of a tunnel match `record`. `links` has the kernel state of each link, in
/// order. Returns no steps if all links already match. A port loses only the VLANs and isolation
/// that `old_record` gave it, even if its link is recreated.
pub fn plan_converging_all_tunnel_links(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    links: &[TunnelKernelState],
) -> Vec<Step> {
    // A link that has to be created copies the VLANs of another link of the tunnel, which may
    // include some that were added by hand.
    let sibling_vlans = links.iter().find_map(|kernel_state| kernel_state.vlans.as_ref());
    let mut steps = Vec::new();
    for (link_record, kernel_state) in record.split_into_record_per_link().into_iter().zip(links) {
        // Keep the port's `isolated` flag if someone else has set it, but not if netpipe set it
        // because the tunnel used to have several links.
        let keeps_isolation = !old_record.has_bridge_port_per_remote_host()
            && is_port_currently_isolated(kernel_state);
        let current_vlans = kernel_state.vlans.as_ref().or(sibling_vlans);
        let port = DesiredBridgePort {
            is_first: link_record.name == record.name,
            is_isolated: record.has_bridge_port_per_remote_host() || keeps_isolation,
            vlans: desired_port_vlans(
                old_record,
                record,
                current_vlans,
                bridge_default_pvid(kernel_state),
            ),
        };
        let fragmentation_change = plan_fragmentation(old_record, &link_record, kernel_state);
        let other_changes = plan_converging_one_tunnel_link(&link_record, kernel_state, &port);
        // A link fragments for as long as its MTU exceeds that of its path.
        if record.fragments {
            steps.extend(fragmentation_change.into_iter().chain(other_changes));
        } else {
            steps.extend(other_changes.into_iter().chain(fragmentation_change));
        }
    }
    steps
}

/// Plans turning fragmentation on or off for a link that stays. Only fragmentation that
/// `old_record` asked for is turned off.
fn plan_fragmentation(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
) -> Option<Step> {
    let link_fragments = kernel_state.tunnel.as_ref()?.fragments;
    let on = record.fragments;
    // A link that has stopped fragmenting may still lack the second message of a killed command.
    let needs_change = if on { !link_fragments } else { old_record.fragments };
    (needs_change && link_matches_record(record, kernel_state)).then(|| {
        let kind = record.encap.link_kind();
        Step::Tunnel(TunnelStep::SetFragments { name: record.name.clone(), kind, on })
    })
}

/// Returns the VLANs that a port should have. A record's `vlan` is its access VLAN, and its `vlans`
/// are additions and removals, which apply on top of the port's other VLANs, such as those set by
/// hand.
fn desired_port_vlans(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    current_vlans: Option<&PortVlans>,
    default_pvid: Option<VlanId>,
) -> PortVlans {
    if let Some(access_vlan) = record.vlan {
        return PortVlans::for_access_port(access_vlan);
    }

    // A former access port has no unrecorded VLANs to keep, so it starts from the default VLAN.
    let was_access_port = old_record.vlan.is_some();
    let base_vlans = match current_vlans {
        Some(port_vlans) if !was_access_port => port_vlans.clone(),
        _ => PortVlans::from_default_pvid(default_pvid),
    };
    // Take back the old record's edits, which leaves the VLANs set by hand, and apply the new
    // edits.
    let unrecorded_vlans =
        old_record.vlans.port_vlans_with_edits_reverted(base_vlans, default_pvid);
    record.vlans.port_vlans_with_edits_applied(unrecorded_vlans, default_pvid)
}

/// Returns the VLAN in which a new port of the bridge starts. A bridge that has yet to be created
/// will have the kernel's default.
fn bridge_default_pvid(kernel_state: &TunnelKernelState) -> Option<VlanId> {
    kernel_state.bridge.as_ref().map_or(Some(VlanId::DEFAULT), |bridge| bridge.default_pvid)
}

fn is_port_currently_isolated(kernel_state: &TunnelKernelState) -> bool {
    kernel_state.tunnel.iter().any(|tunnel| tunnel.link.flags.contains(&BridgeOrPortFlag::Isolated))
}

/// Plans making one link of the tunnel match `record`, which describes that link alone.
fn plan_converging_one_tunnel_link(
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
    port: &DesiredBridgePort,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut existing = kernel_state.tunnel.as_ref();
    if existing.is_some() && !link_matches_record(record, kernel_state) {
        steps.push(delete_link_step(record));
        existing = None;
    }

    if port.is_first {
        steps.extend(create_bridge_steps(record, kernel_state));
    }
    match existing {
        Some(tunnel) => steps.extend(plan_tunnel_alias_and_mtu_update(record, &tunnel.link)),
        None => steps
            .extend([plan_tunnel_link_creation(record), plan_setting_tunnel_owner_alias(record)]),
    }

    if let Some(bridge_name) = &record.bridge {
        steps.extend(plan_tunnel_bridge_membership(
            record,
            bridge_name,
            kernel_state,
            existing,
            port,
        ));
    } else if will_link_become_ipv6_capable(record, existing) {
        // Ignore router advertisements: the remote end may be in a container, which could pose as a
        // router.
        steps.extend(bridge::disable_accept_ra_step(
            &record.name,
            kernel_state.accept_ra.as_deref(),
        ));
    }

    if !existing.is_some_and(|tunnel| tunnel.link.up) {
        steps.push(Step::build_link_up_step(NetnsSide::Host, &record.name));
    }
    let link_exists = existing.is_some();
    steps.extend(plan_tunnel_addresses_routes_and_peers(record, kernel_state, link_exists));
    steps
}

fn plan_tunnel_alias_and_mtu_update(record: &TunnelRecord, link: &Link) -> Vec<Step> {
    let mut steps = Vec::new();
    if link.alias != Some(record.owner_mark()) {
        steps.push(plan_setting_tunnel_owner_alias(record));
    }
    if link.mtu != record.port_mtu() {
        steps.push(Step::build_set_mtu_step(
            NetnsSide::Host,
            &record.name,
            record.port_mtu(),
            link.mtu,
        ));
    }
    steps
}

fn plan_setting_tunnel_owner_alias(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Mark { name: record.name.clone(), alias: record.owner_mark() })
}

/// Returns whether the link gets IPv6, because it is created or its MTU becomes large enough.
fn will_link_become_ipv6_capable(record: &TunnelRecord, existing: Option<&KernelTunnel>) -> bool {
    let had_ipv6 = existing.is_some_and(|tunnel| tunnel.link.mtu >= IPV6_MIN_MTU);
    !had_ipv6 && record.mtu >= IPV6_MIN_MTU
}

/// Plans creating the tunnel's bridge, or finishing a bridge that a killed command left half
/// created.
fn create_bridge_steps(record: &TunnelRecord, kernel_state: &TunnelKernelState) -> Vec<Step> {
    let accept_ra = kernel_state.accept_ra.as_deref();
    match (&record.bridge, &kernel_state.bridge) {
        (_, Some(existing_bridge)) => bridge::plan_finishing_half_created_bridge(
            existing_bridge,
            Some(record.store),
            accept_ra,
        )
        .unwrap_or_default(),
        (Some(bridge_name), None) => {
            let store = Some(record.store);
            let owner = record.host_and_tunnel_part_of_owner_mark();
            bridge::create_bridge_steps(bridge_name, store, &owner, Some(record.mtu), accept_ra)
        }
        (None, None) => Vec::new(),
    }
}

fn plan_tunnel_link_creation(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Add(NewTunnelLink {
        name: record.name.clone(),
        encap: record.encap.clone(),
        dev: record.bound_underlay_device().cloned(),
        mac: record.mac,
        mtu: record.port_mtu(),
        fragments: record.fragments,
        group: record.interface_group_marking_new_link(),
    }))
}

/// Plans making the tunnel's link a port of its bridge, and adjusting that bridge. `existing` is
/// `None` if the link is being created.
fn plan_tunnel_bridge_membership(
    record: &TunnelRecord,
    bridge_name: &IfName,
    kernel_state: &TunnelKernelState,
    existing: Option<&KernelTunnel>,
    port: &DesiredBridgePort,
) -> Vec<Step> {
    let bridge = kernel_state.bridge.as_ref();
    let mut steps = Vec::new();
    // A port's VLANs take effect only if the bridge filters by VLAN.
    let is_filtering = bridge.is_some_and(|bridge| bridge.vlan_filtering);
    if port.is_first && record.port_vlans().is_some() && !is_filtering {
        steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(bridge_name)));
    }

    // A link that is a port of the bridge already is adjusted in place, and any other link joins
    // it. The kernel state has VLANs only for a link that is such a port.
    if existing.is_some()
        && let Some(current_vlans) = &kernel_state.vlans
    {
        let is_isolated = is_port_currently_isolated(kernel_state);
        steps.extend(plan_port_vlans_and_isolation(
            &record.name,
            port,
            is_isolated,
            current_vlans.clone(),
        ));
    } else {
        let is_up = existing.is_some_and(|tunnel| tunnel.link.up);
        steps.extend(plan_adding_tunnel_to_bridge(record, bridge_name, kernel_state, port, is_up));
    }

    // Set the bridge's MTU only after the link has joined: a bridge whose MTU was never set follows
    // its ports automatically, and should keep doing so (`br_mtu_auto_adjust` in
    // net/bridge/br_if.c).
    if port.is_first
        && let Some(before) = bridge_mtu_if_too_large(bridge, record.port_mtu())
    {
        steps.push(Step::Tunnel(TunnelStep::BridgeMtu {
            name: record.name.clone(),
            bridge: bridge_name.clone(),
            mtu: record.port_mtu(),
            before,
        }));
    }
    steps
}

/// Plans adding a link to its bridge. A link that needs VLANs or isolation is down while it joins, so
/// that no frame passes in the bridge's default VLAN or before the port is isolated.
fn plan_adding_tunnel_to_bridge(
    record: &TunnelRecord,
    bridge_name: &IfName,
    kernel_state: &TunnelKernelState,
    port: &DesiredBridgePort,
    is_up: bool,
) -> Vec<Step> {
    let old_master = None;
    let mut steps =
        vec![Step::build_master_change_step(&record.name, Some(bridge_name), old_master)];
    let starts_isolated = false;
    let initial_vlans = PortVlans::from_default_pvid(bridge_default_pvid(kernel_state));
    steps.extend(plan_port_vlans_and_isolation(&record.name, port, starts_isolated, initial_vlans));

    // A link that is up would forward as soon as it joins, so set it down before these steps and up
    // after them.
    if is_up && (record.port_vlans().is_some() || port.is_isolated) {
        steps.insert(
            0,
            Step::Lan(HostIpConfigStep::SetAdmin { name: record.name.clone(), up: false }),
        );
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name: record.name.clone(), up: true }));
    }
    steps
}

fn plan_port_vlans_and_isolation(
    name: &IfName,
    desired: &DesiredBridgePort,
    is_isolated: bool,
    current_vlans: PortVlans,
) -> Vec<Step> {
    let mut steps = Vec::new();
    if is_isolated != desired.is_isolated {
        steps.push(Step::SetFlag {
            name: name.clone(),
            flag: BridgeOrPortFlag::Isolated,
            on: desired.is_isolated,
        });
    }
    if current_vlans != desired.vlans {
        steps.push(Step::Vlan(VlanStep::SetPortVlans {
            port: name.clone(),
            is_bridge_itself: false,
            desired: desired.vlans.clone(),
            before: current_vlans,
        }));
    }
    steps
}

fn plan_tunnel_addresses_routes_and_peers(
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
    link_exists: bool,
) -> Vec<Step> {
    let name = &record.name;
    let mut steps = Vec::new();
    // A link that is being created has nothing yet, whatever the kernel state shows for a link that
    // it replaces.
    let is_missing =
        |current: &[IpNetwork], network: &IpNetwork| !link_exists || !current.contains(network);

    for &ip in &record.addresses {
        if is_missing(&kernel_state.addresses, &ip) {
            steps.push(Step::build_add_address_step(NetnsSide::Host, name, ip));
        }
    }
    for &to in &record.routes {
        if is_missing(&kernel_state.routes, &to) {
            let name = name.clone();
            steps.push(Step::Tunnel(TunnelStep::AddRoute { name, to }));
        }
    }

    // Check an existing VXLAN tunnel's remote like any other peer. The kernel stores it as a flood
    // entry too, and someone may have deleted that entry.
    let mut peers = record.peers.clone();
    let is_existing_vxlan = link_exists && record.encap.kind == TunnelKind::Vxlan;
    if is_existing_vxlan
        && let Some(remote) = record.encap.remote
        && !remote.is_multicast()
    {
        peers.insert(0, remote);
    }
    for host in peers {
        if !link_exists || !kernel_state.peers.contains(&host) {
            let name = name.clone();
            steps.push(Step::Tunnel(TunnelStep::AddPeer { name, host }));
        }
    }
    steps
}

/// Returns the current MTU of a netpipe bridge if it exceeds `mtu`, so that a tunnel with that MTU
/// has to lower it.
pub fn bridge_mtu_if_too_large(bridge: Option<&Link>, mtu: u32) -> Option<u32> {
    let bridge = bridge.filter(|bridge| bridge::is_created_by_netpipe(bridge))?;
    Some(bridge.mtu).filter(|bridge_mtu| *bridge_mtu > mtu)
}

/// Returns whether the existing kernel link matches the record. If not, the link must be recreated.
pub fn link_matches_record(record: &TunnelRecord, kernel_state: &TunnelKernelState) -> bool {
    kernel_state.tunnel.as_ref().is_some_and(|tunnel| {
        let mac_matches = record.mac.is_none() || tunnel.link.mac == record.mac;
        // Compare the device only if the record names one: for a multicast group the kernel reports
        // its own choice.
        let dev_matches = record.dev.is_none() || tunnel.dev == kernel_state.dev;
        tunnel.encap.to_kernel_form() == record.encap.to_kernel_form() && mac_matches && dev_matches
    })
}

pub fn delete_link_step(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Del {
        name: record.name.clone(),
        mark: Some(record.owner_mark()),
        group: record.interface_group_marking_new_link(),
    })
}

/// Plans removing a tunnel, with its addresses, routes and peers, and restoring its bridge's MTU.
/// Unless `bridge_is_used`, also removes an automatically created bridge that is left empty.
pub fn plan_deleting_tunnel_and_unused_bridge(
    record: &TunnelRecord,
    bridge_is_used: bool,
) -> Vec<Step> {
    let mut steps =
        Vec::from_iter(record.split_into_record_per_link().iter().map(delete_link_step));
    let Some(bridge_name) = &record.bridge else {
        return steps;
    };

    // `bridge_mtu` is the MTU that the bridge had before the tunnel lowered it.
    if let Some(original_mtu) = record.bridge_mtu {
        steps.push(Step::Tunnel(TunnelStep::BridgeMtu {
            name: record.name.clone(),
            bridge: bridge_name.clone(),
            mtu: original_mtu,
            before: record.port_mtu(),
        }));
    }
    if !bridge_is_used {
        steps.push(Step::DelUnusedBridge {
            name: bridge_name.clone(),
            mac: Some(bridge::derive_bridge_mac(
                &record.host_and_tunnel_part_of_owner_mark(),
                bridge_name,
            )),
            mark: auto_bridge_owner_mark(Some(record.store)),
        });
    }
    steps
}
