//! Computes this host's WireGuard peers. Two hosts behind different NATs need a *relay*, a host
//! that is not behind NAT and forwards between them.
//!
//! WireGuard accepts a source address from one peer only, so both must choose the same path. Each
//! lists in its record who answers its pings, and both compute the path from the same two records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_registry::fabric::{FabricHosts, NodeRecord, VtepRecord};
use netpipe_sys::wireguard::KernelWireguardPeer;

/// The interval, in seconds, of the keepalive packets that keep NAT and firewall mappings open.
const KEEPALIVE_INTERVAL_SECS: u16 = 25;
/// The interval that turns keepalives off.
const NO_KEEPALIVE: u16 = 0;

/// The maximum number of hosts that act as relays. Each host behind NAT pings every relay.
const MAX_RELAYS: usize = 3;

type FabricHostRecords = (NodeRecord, VtepRecord);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardPeer {
    pub settings: KernelWireguardPeer,
    /// The source and destination addresses of a ping that tests the direct path to this peer,
    /// bypassing any relay.
    pub ping: (IpAddr, IpAddr),
    /// Whether this peer must be pinged regularly, because the result decides the path to a host
    /// behind NAT.
    pub is_watched: bool,
}

pub fn build_desired_peers(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
) -> BTreeMap<u16, WireguardPeer> {
    let local_host = overlay.find_own_host_records(hosts);
    let relays = relay_candidate_hosts(hosts);
    let mut peers = BTreeMap::new();
    // Each entry pairs the number of a destination host with that of the peer through which it is
    // reached.
    let mut next_hops = Vec::new();

    let local_vtep = local_host.map(|(_, vtep)| vtep);
    // First create all peers, because a host's relay may come later in the list.
    for host @ (node, _) in overlay.peer_hosts(hosts) {
        let is_relay = relays.iter().any(|(relay, _)| relay.number == node.number);
        let Some(peer) = build_peer(overlay, local_vtep, host, is_relay) else {
            continue;
        };
        peers.insert(node.number, peer);

        let relay =
            local_host.and_then(|local_host| choose_relay_between_hosts(local_host, host, &relays));
        let (next_hop, _) = relay.unwrap_or(host);
        next_hops.push((node.number, next_hop.number));
    }

    for (destination, next_hop) in next_hops {
        if let Some(peer) = peers.get_mut(&next_hop) {
            peer.settings.allowed.insert(names::host_inner_tunnel_ip(destination).into());
        }
    }
    peers
}

/// Builds the peer for one other host. Returns `None` if the host's key or port is unknown.
fn build_peer(
    overlay: &LocalOverlayConfig,
    local_vtep: Option<&VtepRecord>,
    (node, vtep): &FabricHostRecords,
    is_relay: bool,
) -> Option<WireguardPeer> {
    let key = vtep.wireguard?;
    let port = vtep.port.or(overlay.fabric_port)?;
    let endpoint = Endpoint::choose(local_vtep, vtep);

    // If the peer may need a relay, its tunnel address may be routed to the relay. So put a
    // separate probe address in the peer's allowed IPs, on which the direct path can still be
    // tested.
    let may_be_relayed =
        local_vtep.is_some_and(|local_vtep| are_both_hosts_behind_nat(local_vtep, vtep));
    let direct_ip_of = |host_number| {
        if may_be_relayed {
            names::unrelayed_path_probe_ip(host_number)
        } else {
            names::host_inner_tunnel_ip(host_number)
        }
    };
    let ping_source = direct_ip_of(overlay.number);
    let ping_destination = direct_ip_of(node.number);

    // Pings decide which relay this host uses, and whether a guessed LAN address avoids the relay.
    let ping_decides_path =
        is_relay || (may_be_relayed && endpoint.is_endpoint_guessed_lan_address());
    Some(WireguardPeer {
        settings: KernelWireguardPeer {
            key,
            allowed: BTreeSet::from([ping_destination.into()]),
            endpoint: endpoint.ip().map(|ip| SocketAddr::new(ip, port)),
            keepalive: choose_keepalive(overlay, endpoint),
        },
        ping: (ping_source, ping_destination),
        // A host that is not behind NAT needs no relay, and so has no path to decide.
        is_watched: overlay.behind_nat && ping_decides_path,
    })
}

/// The address at which this host tries to reach a peer.
#[derive(Clone, Copy)]
enum Endpoint {
    /// The peer is not behind NAT.
    Public(IpAddr),
    /// The peer is behind NAT, but may be in this host's LAN.
    LanGuess(IpAddr),
    /// The peer is behind NAT, and must connect first.
    Unknown,
}

impl Endpoint {
    /// Chooses where `this_host` looks for `peer`. `this_host` is `None` if its own record is
    /// missing.
    fn choose(this_host: Option<&VtepRecord>, peer: &VtepRecord) -> Self {
        if !peer.behind_nat {
            return Self::Public(peer.address);
        }
        let lan_address = this_host.and_then(|this_host| guess_peer_lan_address(this_host, peer));
        lan_address.map_or(Self::Unknown, Self::LanGuess)
    }

    fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Public(ip) | Self::LanGuess(ip) => Some(ip),
            Self::Unknown => None,
        }
    }

    fn is_endpoint_guessed_lan_address(self) -> bool {
        matches!(self, Self::LanGuess(_))
    }
}

fn choose_keepalive(overlay: &LocalOverlayConfig, endpoint: Endpoint) -> u16 {
    // A host on another port than the fabric's default must send keepalives too: no firewall has
    // opened a port that the host chose itself.
    let uses_own_port = overlay.port != overlay.fabric_port;
    if overlay.behind_nat || endpoint.is_endpoint_guessed_lan_address() || uses_own_port {
        KEEPALIVE_INTERVAL_SECS
    } else {
        NO_KEEPALIVE
    }
}

/// Returns the hosts that can act as relays, which needs a WireGuard port, in order of preference.
pub fn relay_candidate_hosts(hosts: &FabricHosts) -> Vec<&FabricHostRecords> {
    let FabricHosts(records_by_name) = hosts;
    let mut relays: Vec<_> = records_by_name
        .values()
        .filter(|(_, vtep)| !vtep.behind_nat && vtep.port.is_some())
        .collect();
    relays.sort_unstable_by_key(|(node, _)| node.number);
    relays.truncate(MAX_RELAYS);
    relays
}

fn are_both_hosts_behind_nat(a: &VtepRecord, b: &VtepRecord) -> bool {
    a.behind_nat && b.behind_nat
}

/// Returns the relay between two hosts, or `None` if they communicate directly or no relay exists.
/// Until both hosts reach a common relay, the first relay is the best guess.
pub fn choose_relay_between_hosts<'h>(
    first: &FabricHostRecords,
    second: &FabricHostRecords,
    relays: &[&'h FabricHostRecords],
) -> Option<&'h FabricHostRecords> {
    // A host's record lists the hosts that answer its pings.
    let reaches = |(_, vtep): &FabricHostRecords, (target, _): &FabricHostRecords| {
        vtep.reachable_hosts.contains(&target.number)
    };
    let ((_, first_vtep), (_, second_vtep)) = (first, second);
    let has_direct_path = reaches(first, second) && reaches(second, first);
    if !are_both_hosts_behind_nat(first_vtep, second_vtep) || has_direct_path {
        return None;
    }

    let common_relay = relays.iter().find(|relay| reaches(first, relay) && reaches(second, relay));
    common_relay.or(relays.first()).copied()
}

/// Returns the peer's address in a LAN that both hosts may share. Many home networks use the same
/// subnet, so this is only a guess.
fn guess_peer_lan_address(this_host: &VtepRecord, peer: &VtepRecord) -> Option<IpAddr> {
    // `local` is a host's address on its own side of the NAT.
    let own_ip = this_host.local?;
    let peer_ip = peer.local?;
    let has_subnet_for =
        |vtep: &VtepRecord, ip| vtep.subnets.iter().any(|subnet| subnet.contains(ip));
    // Each address must lie in a subnet of the other host. Equal addresses show that the LANs
    // differ.
    let may_share_lan =
        own_ip != peer_ip && has_subnet_for(this_host, peer_ip) && has_subnet_for(peer, own_ip);
    may_share_lan.then_some(peer_ip)
}
