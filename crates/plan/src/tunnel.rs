//! A tunnel from its record and what is there: what is missing is made, and all of it is
//! taken away again.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link_kind::bridge;
use crate::step::tunnel_step::{NewTunnelLink, TunnelStep};
use crate::step::vlan_step::VlanStep;
use crate::{HostIpConfigStep, NetnsSide, Step};
use netpipe_lookup::underlay::TunnelKernelState;
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{BridgeOrPortFlag, IPV6_MIN_MTU, PortVlans, TunnelKind, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::tunnel::KernelTunnel;

/// The MTU that a bridge has now, if a tunnel with that MTU has to lower it.
pub fn bridge_mtu_if_too_large(bridge: Option<&Link>, mtu: u32) -> Option<u32> {
    let bridge = bridge.filter(|bridge| bridge::is_created_by_netpipe(bridge))?;
    Some(bridge.mtu).filter(|now| *now > mtu)
}

/// Whether the link that is there is made as the record says; else it has to be made anew.
pub fn link_matches_record(record: &TunnelRecord, kernel_state: &TunnelKernelState) -> bool {
    kernel_state.tunnel.as_ref().is_some_and(|found| {
        let mac = record.mac.is_none() || found.link.mac == record.mac;
        // For a multicast group the kernel reports its own choice; only named values count.
        let dev = record.dev.is_none() || found.dev == kernel_state.dev;
        let fragments = found.fragments || !record.fragments;
        found.encap.to_kernel_form() == record.encap.to_kernel_form() && mac && dev && fragments
    })
}

/// What one link of a tunnel is to be in its bridge.
struct DesiredBridgePort {
    /// Only the first link's steps change the bridge itself.
    is_first: bool,
    is_isolated: bool,
    vlans: PortVlans,
}

/// The steps between what each link has and what the record says; none if that is the same. A port loses
/// only the VLANs and the isolation that the `earlier` record gave it, also if its link is created anew.
pub fn converge_all_links_steps(
    earlier: &TunnelRecord,
    record: &TunnelRecord,
    links: &[TunnelKernelState],
) -> Vec<Step> {
    let of_any = links.iter().find_map(|have| have.vlans.as_ref());
    let each = record
        .per_link_records()
        .into_iter()
        .zip(links)
        .flat_map(|(link, have)| {
            let default = bridge_default_pvid(have);
            let now = have.vlans.as_ref().or(of_any).cloned();
            // An access port has no VLANs of somebody else to keep.
            let now = now
                .filter(|_| earlier.vlan.is_none())
                .unwrap_or_else(|| PortVlans::from_default_pvid(default));
            let edited = record
                .vlans
                .applied_to(earlier.vlans.reverted_from(now, default), default);
            let port = DesiredBridgePort {
                is_first: link.name == record.name,
                is_isolated: record.is_mesh()
                    || !earlier.is_mesh() && is_port_currently_isolated(have),
                vlans: record.vlan.map_or(edited, PortVlans::for_access_port),
            };
            converge_one_link_steps(&link, have, &port)
        });
    each.collect()
}

fn bridge_default_pvid(kernel_state: &TunnelKernelState) -> Option<VlanId> {
    kernel_state
        .bridge
        .as_ref()
        .map_or(Some(VlanId::DEFAULT), |bridge| bridge.default_pvid)
}

fn is_port_currently_isolated(kernel_state: &TunnelKernelState) -> bool {
    kernel_state
        .tunnel
        .iter()
        .any(|found| found.link.flags.contains(&BridgeOrPortFlag::Isolated))
}

fn converge_one_link_steps(
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
    port: &DesiredBridgePort,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let found = kernel_state
        .tunnel
        .as_ref()
        .filter(|_| link_matches_record(record, kernel_state));
    let name = &record.name;
    if found.is_none() && kernel_state.tunnel.is_some() {
        steps.push(delete_link_step(record));
    }
    if port.is_first {
        steps.extend(create_bridge_steps(record, kernel_state));
    }
    if found.is_none() {
        steps.push(add_link_step(record));
    }
    let alias = record.owner_mark();
    if found.and_then(|found| found.link.alias.as_ref()) != Some(&alias) {
        let name = name.clone();
        steps.push(Step::Tunnel(TunnelStep::Mark { name, alias }));
    }
    if let Some(found) = found.filter(|found| found.link.mtu != record.mtu) {
        steps.push(Step::new_set_mtu(
            NetnsSide::Host,
            name,
            record.mtu,
            found.link.mtu,
        ));
    }
    steps.extend(join_bridge_steps(record, kernel_state, found, port));
    let had_ipv6 = found.is_some_and(|found| found.link.mtu >= IPV6_MIN_MTU);
    if record.bridge.is_none() && !had_ipv6 && record.mtu >= IPV6_MIN_MTU {
        // The far end may be a container's, which would pretend to be a router.
        steps.extend(bridge::disable_accept_ra_step(
            name,
            kernel_state.accept_ra.as_deref(),
        ));
    }
    if !found.is_some_and(|found| found.link.up) {
        steps.push(Step::new_link_up(NetnsSide::Host, name));
    }
    steps.extend(address_route_and_peer_steps(
        record,
        kernel_state,
        found.is_some(),
    ));
    steps
}

/// The steps that make its bridge, or finish one that a command was killed over.
fn create_bridge_steps(record: &TunnelRecord, kernel_state: &TunnelKernelState) -> Vec<Step> {
    let accept_ra = kernel_state.accept_ra.as_deref();
    match (&record.bridge, &kernel_state.bridge) {
        (_, Some(found)) => {
            bridge::finish_creation_steps(found, Some(record.store), accept_ra).unwrap_or_default()
        }
        (Some(name), None) => {
            let store = Some(record.store);
            let owner = record.owner_id();
            bridge::create_bridge_steps(name, store, &owner, Some(record.mtu), accept_ra)
        }
        (None, None) => Vec::new(),
    }
}

fn add_link_step(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Add(NewTunnelLink {
        name: record.name.clone(),
        encap: record.encap.clone(),
        dev: record.dev.clone(),
        mac: record.mac,
        mtu: record.mtu,
        fragments: record.fragments,
        group: record.creation_group(),
    }))
}

/// The steps that make it a port of its bridge. It is down meanwhile, so that no frame passes in the
/// bridge's default VLAN, or before the port is isolated.
fn join_bridge_steps(
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
    found: Option<&KernelTunnel>,
    port: &DesiredBridgePort,
) -> Vec<Step> {
    let Some(name) = &record.bridge else {
        return Vec::new();
    };
    let mut steps = Vec::new();
    let bridge = kernel_state.bridge.as_ref();
    let has_vlans = record.port_vlans().is_some();
    if port.is_first && has_vlans && !bridge.is_some_and(|bridge| bridge.vlan_filtering) {
        steps.push(Step::Vlan(VlanStep::new_enable_filtering(name)));
    }
    let now = found.and(kernel_state.vlans.clone());
    let is_port = now.is_some();
    let pauses = !is_port && (has_vlans || port.is_isolated) && found.is_some_and(|it| it.link.up);
    let set_up = |up| {
        let name = record.name.clone();
        pauses.then_some(Step::Lan(HostIpConfigStep::SetAdmin { name, up }))
    };
    steps.extend(set_up(false));
    if !is_port {
        steps.push(Step::new_set_master(&record.name, Some(name), None));
    }
    if port.is_isolated != (is_port && is_port_currently_isolated(kernel_state)) {
        steps.push(Step::SetFlag {
            name: record.name.clone(),
            flag: BridgeOrPortFlag::Isolated,
            on: port.is_isolated,
        });
    }
    let before =
        now.unwrap_or_else(|| PortVlans::from_default_pvid(bridge_default_pvid(kernel_state)));
    if before != port.vlans {
        steps.push(Step::Vlan(VlanStep::SetPortVlans {
            port: record.name.clone(),
            own: false,
            wanted: port.vlans.clone(),
            before,
        }));
    }
    steps.extend(set_up(true));
    // After it has joined: a bridge whose MTU nobody has set follows its ports by itself, and
    // goes on doing so (`br_mtu_auto_adjust` in net/bridge/br_if.c).
    if let Some(before) = bridge_mtu_if_too_large(bridge, record.mtu).filter(|_| port.is_first) {
        steps.push(Step::Tunnel(TunnelStep::BridgeMtu {
            name: record.name.clone(),
            bridge: name.clone(),
            mtu: record.mtu,
            before,
        }));
    }
    steps
}

/// The steps that give it its addresses, routes and peers.
fn address_route_and_peer_steps(
    record: &TunnelRecord,
    kernel_state: &TunnelKernelState,
    is_there: bool,
) -> Vec<Step> {
    let name = &record.name;
    let mut steps = Vec::new();
    let lacks = |held: &[IpNetwork], one: &IpNetwork| !is_there || !held.contains(one);
    for ip in record
        .addresses
        .iter()
        .filter(|ip| lacks(&kernel_state.addresses, ip))
    {
        steps.push(Step::new_add_address(NetnsSide::Host, name, *ip));
    }
    for to in record
        .routes
        .iter()
        .filter(|to| lacks(&kernel_state.routes, to))
    {
        let name = name.clone();
        let to = *to;
        steps.push(Step::Tunnel(TunnelStep::AddRoute { name, to }));
    }
    // The kernel keeps the other end of a VXLAN tunnel as a peer too, where it can be deleted.
    let is_entry =
        |ip: &&IpAddr| is_there && record.encap.kind == TunnelKind::Vxlan && !ip.is_multicast();
    for host in record
        .encap
        .remote
        .iter()
        .filter(is_entry)
        .chain(&record.peers)
    {
        if !is_there || !kernel_state.peers.contains(host) {
            let name = name.clone();
            let host = *host;
            steps.push(Step::Tunnel(TunnelStep::AddPeer { name, host }));
        }
    }
    steps
}

pub fn delete_link_step(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Del {
        name: record.name.clone(),
        mark: Some(record.owner_mark()),
        group: record.creation_group(),
    })
}

/// The steps that take a tunnel away. Its addresses, routes and peers go with it, and so
/// does a bridge that was made for it and that nothing else uses.
pub fn delete_links_and_bridge_steps(record: &TunnelRecord, bridge_is_used: bool) -> Vec<Step> {
    let mut steps = Vec::from_iter(record.per_link_records().iter().map(delete_link_step));
    let Some(name) = &record.bridge else {
        return steps;
    };
    if let Some(before) = record.bridge_mtu {
        steps.push(Step::Tunnel(TunnelStep::BridgeMtu {
            name: record.name.clone(),
            bridge: name.clone(),
            mtu: before,
            before: record.mtu,
        }));
    }
    if !bridge_is_used {
        steps.push(Step::DelUnusedBridge {
            name: name.clone(),
            mac: Some(bridge::derive_bridge_mac(&record.owner_id(), name)),
            mark: auto_bridge_owner_mark(Some(record.store)),
        });
    }
    steps
}
