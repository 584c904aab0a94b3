//! Finds out, outside a tunnel, whether any machine has the tunnel's remote address. Many hosts drop pings, so
//! those alone prove nothing.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use netpipe_registry::tunnel::TunnelRecord;
use netpipe_sys::arp_probe::{self, NeighbourQuery, ProbeSourceInterface};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::route::route_get;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{counters, fdb, process};

/// Long enough for three requests.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(1200);

const RECENT_FRAME_SECS: u32 = 10;

/// The TCP port that is tried for a tunnel without a port: discard (RFC 863), whose closing no server logs.
const DISCARD_PORT: u16 = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteHostPresence {
    Answers,
    /// The host has no route to the address, or nobody in its LAN has it.
    Absent,
    /// The address is behind a router, and a firewall may drop all probes.
    Silent,
}

pub(super) fn probe_remote_host(
    record: &TunnelRecord,
    remote: IpAddr,
    interrupt: &Interrupt,
) -> RemoteHostPresence {
    if let Some(presence) = probe_as_neighbour(record, remote, interrupt) {
        return presence;
    }

    // A refused connection is an answer too.
    let tcp_port = SocketAddr::new(remote, record.encap.port.unwrap_or(DISCARD_PORT));
    let answers = std::thread::scope(|scope| {
        let tcp_probe = scope.spawn(|| reachability::probe_tcp_port(tcp_port));
        reachability::answers_ping(remote, 0)
            || !matches!(tcp_probe.join(), Ok(TcpProbeResult::NoReply))
    });
    if answers {
        RemoteHostPresence::Answers
    } else {
        RemoteHostPresence::Silent
    }
}

/// Asks by ARP or NDP, which every reachable host answers. Returns `None` unless `remote` is in an Ethernet LAN of
/// this host.
fn probe_as_neighbour(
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
    let query = NeighbourQuery {
        neighbour: remote,
        source: route.source.or(record.encap.local)?,
    };
    let deadline = Instant::now() + NEIGHBOUR_TIMEOUT;
    let replies =
        arp_probe::probe_neighbours_by_arp_or_ndp(interface, &[query], deadline, interrupt).ok()?;
    process::close_sockets_in_background(replies.used_sockets);

    // Where ARP is off and the entries are static, only IP gets an answer.
    let answers = !replies.responders.is_empty()
        || reachability::measure_unfragmented_rtt(remote, 0).is_some();
    Some(if answers {
        RemoteHostPresence::Answers
    } else {
        RemoteHostPresence::Absent
    })
}

/// Returns how many packets a tunnel's link has received. A tunnel of Open vSwitch has no link.
pub(super) fn count_received_packets(name: &str) -> Option<u64> {
    let counters = counters::read_proc_net_dev(Path::new("/proc/thread-self")).ok()?;
    let link = counters.iter().find(|link| link.name == name)?;
    Some(link.received.packets)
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
