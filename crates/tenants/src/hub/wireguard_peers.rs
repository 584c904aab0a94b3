//! The peers of the hub's WireGuard link, and the way between two hosts that are both behind NAT.
//!
//! WireGuard takes a source address from one peer only, so both hosts must choose the same way. They decide it from
//! the same two records, in which each says which hosts it hears.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_registry::fabric::{FabricHosts, NodeRecord, VtepRecord};
use netpipe_sys::wireguard::KernelWireguardPeer;

/// The seconds between the packets by which a host keeps the mappings of NAT and firewalls open.
const KEEPALIVE_INTERVAL_SECS: u16 = 25;

/// The number of hosts that may relay. Each host behind NAT pings all of them.
const MAX_RELAYS: usize = 3;

type NodeAndVtepRecords = (NodeRecord, VtepRecord);

/// Another host, as a peer of the WireGuard link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireguardPeer {
    pub settings: KernelWireguardPeer,
    /// The source and the destination of a ping that no relay carries.
    pub ping: (IpAddr, IpAddr),
    /// Whether the way to a host behind NAT depends on the answer to that ping.
    pub is_watched: bool,
}

/// The hosts that may relay, in the order of preference. A host that states no port has a release that does not.
pub fn relay_candidate_hosts(hosts: &FabricHosts) -> Vec<&NodeAndVtepRecords> {
    let all = hosts.0.values();
    let mut all = Vec::from_iter(all.filter(|(_, vtep)| !vtep.behind_nat && vtep.port.is_some()));
    all.sort_unstable_by_key(|(node, _)| node.number);
    all.truncate(MAX_RELAYS);
    all
}

/// Whether neither host can be sure to reach the other, and both know of relays.
fn may_need_relay(one: &VtepRecord, other: &VtepRecord) -> bool {
    [one, other]
        .iter()
        .all(|vtep| vtep.behind_nat && vtep.port.is_some())
}

/// The relay between two hosts; none if they talk directly. Until both hear one, the first is the best guess.
pub fn choose_relay_between_hosts<'h>(
    one: &NodeAndVtepRecords,
    other: &NodeAndVtepRecords,
    relays: &[&'h NodeAndVtepRecords],
) -> Option<&'h NodeAndVtepRecords> {
    let hears = |host: &NodeAndVtepRecords, whom: &NodeAndVtepRecords| {
        host.1.hears.contains(&whom.0.number)
    };
    if !may_need_relay(&one.1, &other.1) || hears(one, other) && hears(other, one) {
        return None;
    }
    let heard = relays.iter().find(|it| hears(one, it) && hears(other, it));
    heard.or(relays.first()).copied()
}

/// The other host's address in a LAN that both may be in. Many homes have the same subnet, so it is only a guess.
fn guess_peer_lan_address(own: &VtepRecord, other: &VtepRecord) -> Option<IpAddr> {
    let (ours, theirs) = own.local.zip(other.local)?;
    let is_in = |vtep: &VtepRecord, ip| vtep.subnets.iter().any(|subnet| subnet.contains(ip));
    (ours != theirs && is_in(own, theirs) && is_in(other, ours)).then_some(theirs)
}

/// The peers by their hosts' numbers.
pub fn build_desired_peers(
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
) -> BTreeMap<u16, WireguardPeer> {
    let own = overlay.find_own_host_records(hosts);
    let relays = relay_candidate_hosts(hosts);
    let mut peers = BTreeMap::new();
    let mut ways = Vec::new();
    for host @ (node, vtep) in overlay.peer_hosts(hosts) {
        let Some((key, port)) = vtep.wireguard.zip(vtep.port.or(overlay.fabric_port)) else {
            continue;
        };
        let in_lan = own.and_then(|(_, own)| guess_peer_lan_address(own, vtep));
        let in_lan = in_lan.filter(|_| vtep.behind_nat);
        let address = in_lan.or((!vtep.behind_nat).then_some(vtep.address));
        // Nobody has opened a port that this host has chosen by itself, and older releases do not know it.
        let begins = overlay.behind_nat || in_lan.is_some() || overlay.port != overlay.fabric_port;
        let is_doubtful = own.is_some_and(|(_, own)| may_need_relay(own, vtep));
        let inner = if is_doubtful {
            names::unrelayed_path_probe_ip
        } else {
            names::host_inner_tunnel_ip
        };
        let is_relay = relays.iter().any(|(it, _)| it.number == node.number);
        let peer = WireguardPeer {
            settings: KernelWireguardPeer {
                key,
                allowed: BTreeSet::from([inner(node.number).into()]),
                endpoint: address.map(|ip| SocketAddr::new(ip, port)),
                keepalive: if begins { KEEPALIVE_INTERVAL_SECS } else { 0 },
            },
            ping: (inner(overlay.number), inner(node.number)),
            is_watched: overlay.behind_nat && (is_relay || is_doubtful && in_lan.is_some()),
        };
        peers.insert(node.number, peer);
        let next = own.and_then(|own| choose_relay_between_hosts(own, host, &relays));
        ways.push((node.number, next.unwrap_or(host).0.number));
    }
    for (to, next) in ways {
        if let Some(peer) = peers.get_mut(&next) {
            peer.settings
                .allowed
                .insert(names::host_inner_tunnel_ip(to).into());
        }
    }
    peers
}
