//! Decides whether a tunnel's remote is there. Many hosts drop pings, so those alone prove nothing: any answer
//! outside the tunnel counts, and so does any packet through it.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::OvsdbRemote;
use netpipe_sys::arp_probe::{self, NeighbourQuery, ProbeSourceInterface};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsdbClient};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::route::route_get;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{addr, counters, fdb, process};

/// Long enough for three requests.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(1200);

const RECENT_FRAME_SECS: u32 = 10;

/// The TCP port that is tried for a tunnel without a port: discard (RFC 863), whose closing no server logs.
pub(super) const DISCARD_PORT: u16 = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteHostPresence {
    Answers,
    /// The host has no route to the address, or nobody in its LAN has it.
    Absent,
    /// The address is behind a router, and a firewall may drop all probes.
    Silent,
}

/// What has come through the tunnel during the probes, or just before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TunnelTraffic {
    FromRemote,
    /// It may be from another peer or uplink.
    Unattributed,
    None,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RemoteEvidence {
    pub presence: RemoteHostPresence,
    pub traffic: TunnelTraffic,
    /// Whether a container, another port or the host depends on the tunnel.
    pub is_in_use: bool,
    /// Whether the remote host was asked through a tunnel that has yet to receive its first packet.
    pub has_never_answered: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteVerdict {
    Alive,
    Doubtful,
    Dead,
}

pub(super) fn classify_remote_host_liveness(evidence: RemoteEvidence) -> RemoteVerdict {
    match (evidence.presence, evidence.traffic) {
        (RemoteHostPresence::Absent, _) => RemoteVerdict::Dead,
        (RemoteHostPresence::Answers, _) | (_, TunnelTraffic::FromRemote) => RemoteVerdict::Alive,
        (_, TunnelTraffic::None) if evidence.is_in_use || evidence.has_never_answered => {
            RemoteVerdict::Dead
        }
        _ => RemoteVerdict::Doubtful,
    }
}

pub(super) fn probe_remote_host(
    record: &TunnelRecord,
    remote: IpAddr,
    interrupt: &Interrupt,
) -> RemoteHostPresence {
    if let Some(presence) = probe_remote_host_by_arp_or_ndp(record, remote, interrupt) {
        return presence;
    }

    if answers_ping_or_tcp(remote, record.encap.port.unwrap_or(DISCARD_PORT)) {
        RemoteHostPresence::Answers
    } else {
        RemoteHostPresence::Silent
    }
}

/// A refused connection is an answer too.
pub(super) fn answers_ping_or_tcp(ip: IpAddr, port: u16) -> bool {
    std::thread::scope(|scope| {
        let tcp_probe = scope.spawn(|| reachability::probe_tcp_port(SocketAddr::new(ip, port)));
        reachability::answers_ping(ip, 0)
            || !matches!(tcp_probe.join(), Ok(TcpProbeResult::NoReply))
    })
}

/// Asks by ARP or NDP, which every reachable host answers. Returns `None` unless `remote` is in an Ethernet LAN of
/// this host.
fn probe_remote_host_by_arp_or_ndp(
    record: &TunnelRecord,
    remote: IpAddr,
    interrupt: &Interrupt,
) -> Option<RemoteHostPresence> {
    let netlink = &mut NetlinkSocket::open().ok()?;
    let dev = match &record.dev {
        Some(name) => Some(link::find(netlink, name.as_str()).ok()??.index),
        None => None,
    };
    let route = match dev {
        Some(_) => route_get::lookup_route_to_ip(netlink, remote, dev),
        None => route_get::lookup_route_from_ip(netlink, record.encap.local, remote),
    };
    let route = match route {
        Ok(route) if route.gateway.is_none() && !route.is_local => route,
        Err(error) if error.errno == libc::ENETUNREACH => return Some(RemoteHostPresence::Absent),
        _ => return None,
    };

    let link = link::get_by_index(netlink, route.link).ok()??;
    if link.hardware != libc::ARPHRD_ETHER {
        return None;
    }
    let interface = ProbeSourceInterface::new(link.index, link.mac?);
    let query = NeighbourQuery { neighbour: remote, source: route.source.or(record.encap.local)? };
    let deadline = Instant::now() + NEIGHBOUR_TIMEOUT;
    let replies =
        arp_probe::probe_neighbours_by_arp_or_ndp(interface, &[query], deadline, interrupt).ok()?;
    process::close_sockets_in_background(replies.used_sockets);

    // Where ARP is off and the entries are static, only IP gets an answer.
    let answers = !replies.responders.is_empty()
        || reachability::measure_unfragmented_rtt(remote, 0).is_some();
    Some(if answers { RemoteHostPresence::Answers } else { RemoteHostPresence::Absent })
}

/// Returns how many packets a tunnel's link has received. A tunnel of Open vSwitch has no link.
pub(super) fn count_received_packets(name: &str) -> Option<u64> {
    counters::read_received_packet_count(&mut NetlinkSocket::open().ok()?, name).ok()?
}

/// Returns whether a tunnel's bridge has just got a frame from it.
pub(super) fn has_recent_frames(name: &str) -> bool {
    let Ok(netlink) = &mut NetlinkSocket::open() else {
        return false;
    };
    let Ok(Some(Link { index, master, .. })) = link::find(netlink, name) else {
        return false;
    };

    let entries = master.and_then(|bridge| fdb::list_bridge_entries(netlink, bridge).ok());
    let is_recent = |age: u32| age <= RECENT_FRAME_SECS;
    let mut entries = entries.into_iter().flatten();
    entries.any(|entry| entry.port == index && entry.age_secs.is_some_and(is_recent))
}

/// Tells the peers of one VXLAN link apart by the MACs that it has learned from each.
pub(super) fn classify_vxlan_traffic_origin(name: &str, remote: IpAddr) -> TunnelTraffic {
    let list_learned = || {
        let netlink = &mut NetlinkSocket::open().ok()?;
        let link = link::find(netlink, name).ok()??;
        fdb::list_vxlan_mac_to_remote_ip_entries(netlink, link.index).ok()
    };
    let learned = list_learned().unwrap_or_default();
    if learned.is_empty() {
        TunnelTraffic::Unattributed
    } else if learned.iter().any(|(_, peer)| *peer == remote) {
        TunnelTraffic::FromRemote
    } else {
        TunnelTraffic::None
    }
}

/// Tells a tunnel of Open vSwitch from its bridge's other uplinks by the MACs that were learned on its port.
pub(super) fn classify_ovs_tunnel_traffic_origin(
    db: &OvsdbRemote,
    port: &str,
    interrupt: &Interrupt,
) -> Option<TunnelTraffic> {
    let bridges = ovsdb::list_bridges(&mut OvsdbClient::connect(db, interrupt).ok()?).ok()?;
    let bridge = bridges.iter().find(|bridge| bridge.ports.iter().any(|row| row.name == port))?;
    let learned = ovsdb::list_learned_macs(db, bridge, interrupt)?;
    Some(if learned.iter().any(|(_, name)| name == port) {
        TunnelTraffic::FromRemote
    } else {
        TunnelTraffic::None
    })
}

pub(super) fn has_address(link: &Link) -> bool {
    let list_addresses = || addr::list_on_link(&mut NetlinkSocket::open().ok()?, link.index).ok();
    let mut addresses = list_addresses().into_iter().flatten();
    addresses.any(|address| !address.is_ipv6_link_local())
}

#[cfg(test)]
mod tests {
    use super::RemoteHostPresence::{Absent, Answers, Silent};
    use super::RemoteVerdict::{Alive, Dead, Doubtful};
    use super::{RemoteEvidence, TunnelTraffic, classify_remote_host_liveness};

    #[test]
    fn a_remote_is_dead_if_nothing_answers_and_somebody_needs_it() {
        for (presence, traffic, in_use, unused) in [
            (Answers, TunnelTraffic::None, Alive, Alive),
            (Absent, TunnelTraffic::Unattributed, Dead, Dead),
            (Silent, TunnelTraffic::FromRemote, Alive, Alive),
            (Silent, TunnelTraffic::Unattributed, Doubtful, Doubtful),
            (Silent, TunnelTraffic::None, Dead, Doubtful),
        ] {
            let judge = |is_in_use| {
                classify_remote_host_liveness(RemoteEvidence {
                    presence,
                    traffic,
                    is_in_use,
                    has_never_answered: false,
                })
            };
            assert_eq!((judge(true), judge(false)), (in_use, unused), "{presence:?}, {traffic:?}");
        }
    }
}
