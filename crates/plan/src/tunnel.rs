//! A tunnel from its record and what is there: what is missing is made, and all of it is
//! taken away again.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::kind::bridge;
use crate::tunnel_step::{NewTunnel, TunnelStep};
use crate::vlan_step::VlanStep;
use crate::{LanStep, Side, Step};
use netpipe_registry::record::auto_bridge;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay::Have;
use netpipe_spec::{BridgeFlag, LEAST_MTU_OF_IPV6, PortVlans, TunnelKind, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::tunnel::SeenTunnel;

/// The MTU that a bridge has now, if a tunnel with that MTU has to lower it.
pub fn lowered(bridge: Option<&Link>, mtu: u32) -> Option<u32> {
    let bridge = bridge.filter(|bridge| bridge::is_ours(bridge))?;
    Some(bridge.mtu).filter(|now| *now > mtu)
}

/// Whether the link that is there is made as the record says; else it has to be made anew.
pub fn is_as_recorded(record: &TunnelRecord, have: &Have) -> bool {
    have.tunnel.as_ref().is_some_and(|found| {
        let mac = record.mac.is_none() || found.link.mac == record.mac;
        // For a multicast group the kernel reports its own choice; only named values count.
        let dev = record.dev.is_none() || found.dev == have.dev;
        let fragments = found.fragments || !record.fragments;
        found.encap.as_kept() == record.encap.as_kept() && mac && dev && fragments
    })
}

/// What one link of a tunnel is to be in its bridge.
struct WantedPort {
    /// Only the first link's steps change the bridge itself.
    is_first: bool,
    is_isolated: bool,
    vlans: PortVlans,
}

/// The steps between what each link has and what the record says; none if that is the same. A port loses
/// only the VLANs and the isolation that the `earlier` record gave it, also if its link is created anew.
pub fn steps(earlier: &TunnelRecord, record: &TunnelRecord, links: &[Have]) -> Vec<Step> {
    let of_any = links.iter().find_map(|have| have.vlans.as_ref());
    let each = record
        .links()
        .into_iter()
        .zip(links)
        .flat_map(|(link, have)| {
            let default = default_vlan(have);
            let now = have.vlans.as_ref().or(of_any).cloned();
            // An access port has no VLANs of somebody else to keep.
            let now = now
                .filter(|_| earlier.vlan.is_none())
                .unwrap_or_else(|| PortVlans::default_of(default));
            let edited = record
                .vlans
                .apply_to(earlier.vlans.revert_on(now, default), default);
            let port = WantedPort {
                is_first: link.name == record.name,
                is_isolated: record.is_mesh() || !earlier.is_mesh() && is_isolated(have),
                vlans: record.vlan.map_or(edited, PortVlans::access),
            };
            link_steps(&link, have, &port)
        });
    each.collect()
}

fn default_vlan(have: &Have) -> Option<VlanId> {
    have.bridge
        .as_ref()
        .map_or(Some(VlanId::DEFAULT), |bridge| bridge.default_pvid)
}

fn is_isolated(have: &Have) -> bool {
    have.tunnel
        .iter()
        .any(|found| found.link.flags.contains(&BridgeFlag::Isolated))
}

fn link_steps(record: &TunnelRecord, have: &Have, port: &WantedPort) -> Vec<Step> {
    let mut steps = Vec::new();
    let found = have
        .tunnel
        .as_ref()
        .filter(|_| is_as_recorded(record, have));
    let name = &record.name;
    if found.is_none() && have.tunnel.is_some() {
        steps.push(delete(record));
    }
    if port.is_first {
        steps.extend(make_bridge(record, have));
    }
    if found.is_none() {
        steps.push(add(record));
    }
    let alias = record.mark();
    if found.and_then(|found| found.link.alias.as_ref()) != Some(&alias) {
        let name = name.clone();
        steps.push(Step::Tunnel(TunnelStep::Mark { name, alias }));
    }
    if let Some(found) = found.filter(|found| found.link.mtu != record.mtu) {
        steps.push(Step::set_mtu(Side::Host, name, record.mtu, found.link.mtu));
    }
    steps.extend(join_bridge(record, have, found, port));
    let had_ipv6 = found.is_some_and(|found| found.link.mtu >= LEAST_MTU_OF_IPV6);
    if record.bridge.is_none() && !had_ipv6 && record.mtu >= LEAST_MTU_OF_IPV6 {
        // The far end may be a container's, which would pretend to be a router.
        steps.extend(bridge::ignore_ra(name, have.accept_ra.as_deref()));
    }
    if !found.is_some_and(|found| found.link.up) {
        steps.push(Step::up(Side::Host, name));
    }
    steps.extend(inside(record, have, found.is_some()));
    steps
}

/// The steps that make its bridge, or finish one that a command was killed over.
fn make_bridge(record: &TunnelRecord, have: &Have) -> Vec<Step> {
    let accept_ra = have.accept_ra.as_deref();
    match (&record.bridge, &have.bridge) {
        (_, Some(found)) => {
            bridge::finish(found, Some(record.store), accept_ra).unwrap_or_default()
        }
        (Some(name), None) => {
            let (store, owner) = (Some(record.store), record.owner());
            bridge::make(name, store, &owner, Some(record.mtu), accept_ra)
        }
        (None, None) => Vec::new(),
    }
}

fn add(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Add(NewTunnel {
        name: record.name.clone(),
        encap: record.encap.clone(),
        dev: record.dev.clone(),
        mac: record.mac,
        mtu: record.mtu,
        fragments: record.fragments,
        group: record.group(),
    }))
}

/// The steps that make it a port of its bridge. It is down meanwhile, so that no frame passes in the
/// bridge's default VLAN, or before the port is isolated.
fn join_bridge(
    record: &TunnelRecord,
    have: &Have,
    found: Option<&SeenTunnel>,
    port: &WantedPort,
) -> Vec<Step> {
    let Some(name) = &record.bridge else {
        return Vec::new();
    };
    let mut steps = Vec::new();
    let bridge = have.bridge.as_ref();
    let has_vlans = record.port_vlans().is_some();
    if port.is_first && has_vlans && !bridge.is_some_and(|bridge| bridge.vlan_filtering) {
        steps.push(Step::Vlan(VlanStep::filter(name)));
    }
    let now = found.and(have.vlans.clone());
    let is_port = now.is_some();
    let pauses = !is_port && (has_vlans || port.is_isolated) && found.is_some_and(|it| it.link.up);
    let set_up = |up| {
        let name = record.name.clone();
        pauses.then_some(Step::Lan(LanStep::SetAdmin { name, up }))
    };
    steps.extend(set_up(false));
    if !is_port {
        steps.push(Step::set_master(&record.name, Some(name), None));
    }
    if port.is_isolated != (is_port && is_isolated(have)) {
        steps.push(Step::SetFlag {
            name: record.name.clone(),
            flag: BridgeFlag::Isolated,
            on: port.is_isolated,
        });
    }
    let before = now.unwrap_or_else(|| PortVlans::default_of(default_vlan(have)));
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
    if let Some(before) = lowered(bridge, record.mtu).filter(|_| port.is_first) {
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
fn inside(record: &TunnelRecord, have: &Have, is_there: bool) -> Vec<Step> {
    let name = &record.name;
    let mut steps = Vec::new();
    let lacks = |held: &[IpNetwork], one: &IpNetwork| !is_there || !held.contains(one);
    for ip in record
        .addresses
        .iter()
        .filter(|ip| lacks(&have.addresses, ip))
    {
        steps.push(Step::add_address(Side::Host, name, *ip));
    }
    for to in record.routes.iter().filter(|to| lacks(&have.routes, to)) {
        let (name, to) = (name.clone(), *to);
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
        if !is_there || !have.peers.contains(host) {
            let (name, host) = (name.clone(), *host);
            steps.push(Step::Tunnel(TunnelStep::AddPeer { name, host }));
        }
    }
    steps
}

pub fn delete(record: &TunnelRecord) -> Step {
    Step::Tunnel(TunnelStep::Del {
        name: record.name.clone(),
        mark: Some(record.mark()),
        group: record.group(),
    })
}

/// The steps that take a tunnel away. Its addresses, routes and peers go with it, and so
/// does a bridge that was made for it and that nothing else uses.
pub fn teardown(record: &TunnelRecord, bridge_is_used: bool) -> Vec<Step> {
    let mut steps = Vec::from_iter(record.links().iter().map(delete));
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
            mac: Some(bridge::pinned_mac(&record.owner(), name)),
            mark: auto_bridge(Some(record.store)),
        });
    }
    steps
}
