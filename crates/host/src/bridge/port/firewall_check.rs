//! Refuses to move addresses if the firewall treats the bridge and the NIC differently. After the
//! move, the host's packets pass the bridge, and rules that name the NIC no longer match them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;

use super::NicPortAddRequest;
use crate::firewall_check::{build_reverse_flow, sample_external_address};
use netpipe_base::{Error, Result};
use netpipe_registry::port::NicPortRecord;
use netpipe_sys::firewall::{
    FilterHook, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol, SimulatedFlow,
};
use netpipe_sys::link::BridgeNfCallFlags;
use netpipe_sys::procfile;

/// The most addresses, clients and listening sockets that are judged.
const MAX_CHECKED_ADDRESSES: usize = 8;
const MAX_CHECKED_CLIENTS: usize = 8;
const MAX_CHECKED_LISTENERS: usize = 128;

/// A port that `earlier` records with its addresses is being restored, and is never refused. Nor
/// does a firewall that cannot be read fail the command; `doctor` reports it.
pub(super) fn require_same_verdicts_on_bridge_and_nic(
    request: &NicPortAddRequest,
    record: &NicPortRecord,
    earlier: Option<&NicPortRecord>,
) -> Result<()> {
    let is_new = !record.was_port && earlier.is_none_or(|it| it.moved.is_none());
    let Some(moved) = record.moved.as_ref().filter(|_| request.firewall && is_new) else {
        return Ok(());
    };
    let NicPortRecord { bridge, nic, .. } = record;
    let addresses = moved
        .addresses
        .iter()
        .take(MAX_CHECKED_ADDRESSES)
        .map(|it| it.ip);
    let links = [nic.as_str(), bridge.as_str()];
    let Ok(Some((obstacle, open))) = find_flow_blocked_on_one_link_only(links, addresses) else {
        return Ok(());
    };
    let effect = if open == bridge.as_str() {
        "more open"
    } else {
        "cut off"
    };
    Err(Error::conflict(format!(
        "the host would be {effect}: {}, but not on `{open}`",
        obstacle.detail
    ))
    .with_hint(format!(
        "give `{bridge}` the same firewall rules as `{nic}`, or the same zone of firewalld; or go \
         on regardless: netpipe bridge port add {bridge} {nic} --take-address --no-firewall"
    )))
}

/// What surely stops a packet on one of the links and not on the other, with that other link.
fn find_flow_blocked_on_one_link_only(
    links: [&str; 2],
    addresses: impl Iterator<Item = IpNetwork>,
) -> Result<Option<(FirewallBlockerAdvice, &str)>> {
    let mut probe = FirewallSimulator::open()?;
    let sockets = HostSockets::read();
    for own in addresses {
        let [first, second] = links.map(|link| build_sample_flows(link, own, &sockets));
        for (first, second) in first.iter().zip(&second) {
            let mut stop = |flow| {
                probe
                    .find_blockers(flow, BridgeNfCallFlags::default())
                    .map(|mut all| all.pop())
            };
            match (stop(first)?, stop(second)?) {
                (Some(obstacle), None) => return Ok(Some((obstacle, links[1]))),
                (None, Some(obstacle)) => return Ok(Some((obstacle, links[0]))),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// Packets between one of the host's addresses and a neighbour, a stranger and its present clients.
fn build_sample_flows(link: &str, own: IpNetwork, sockets: &HostSockets) -> Vec<SimulatedFlow> {
    let ip = own.ip();
    let neighbour = own.iter().skip(1).find(|other| *other != ip);
    let others = neighbour
        .into_iter()
        .chain([sample_external_address(ip.is_ipv6())]);
    let mut all = Vec::new();
    for other in others.chain(sockets.connected_client_ips(ip)) {
        for service in sockets
            .listening_services(ip)
            .chain([FlowProtocol::Ping, FlowProtocol::Any])
        {
            let name = match service {
                FlowProtocol::Tcp(port) => format!("TCP port {port}"),
                FlowProtocol::Udp(port) => format!("UDP port {port}"),
                FlowProtocol::Ping => "pings".to_owned(),
                _ => "connections".to_owned(),
            };
            let what = |from, to| format!("{name} from {from} to {to} on `{link}`");
            let flow = SimulatedFlow::new_to_host(what(other, ip), link, other, ip, service);
            all.push(flow.clone());
            if matches!(service, FlowProtocol::Ping | FlowProtocol::Any) {
                all.push(build_reverse_flow(
                    flow,
                    what(ip, other),
                    FilterHook::Output,
                ));
            }
        }
    }
    all
}

/// The host's sockets, as local and remote end. A listening one has no remote port.
struct HostSockets {
    tcp: Vec<(SocketAddr, SocketAddr)>,
    udp: Vec<(SocketAddr, SocketAddr)>,
}

impl HostSockets {
    fn read() -> Self {
        let read = |name| procfile::read(format!("/proc/thread-self/net/{name}"));
        let [tcp, udp] = [["tcp", "tcp6"], ["udp", "udp6"]].map(|names| {
            let text = names.map(|name| read(name).unwrap_or_default()).concat();
            text.lines().filter_map(parse_proc_socket_line).collect()
        });
        Self { tcp, udp }
    }

    fn listening_services(&self, own: IpAddr) -> impl Iterator<Item = FlowProtocol> {
        let tcp = find_listening_ports(&self.tcp, own)
            .into_iter()
            .map(FlowProtocol::Tcp);
        let udp = find_listening_ports(&self.udp, own)
            .into_iter()
            .map(FlowProtocol::Udp);
        tcp.chain(udp).take(MAX_CHECKED_LISTENERS)
    }

    /// Rules often admit only some addresses, such as the one from which the user is logged in.
    fn connected_client_ips(&self, own: IpAddr) -> impl Iterator<Item = IpAddr> {
        let ports = find_listening_ports(&self.tcp, own);
        let all = self.tcp.iter().filter(|(local, remote)| {
            local.ip() == own && ports.contains(&local.port()) && remote.port() != 0
        });
        let all: BTreeSet<_> = all.map(|(_, remote)| remote.ip()).collect();
        all.into_iter()
            .filter(move |ip| *ip != own)
            .take(MAX_CHECKED_CLIENTS)
    }
}

/// The ports at which sockets listen for an address. One on `::` hears IPv4 too.
fn find_listening_ports(sockets: &[(SocketAddr, SocketAddr)], own: IpAddr) -> BTreeSet<u16> {
    let hears = |ip: IpAddr| ip == own || (ip.is_unspecified() && (ip.is_ipv6() || own.is_ipv4()));
    let all = sockets.iter();
    let all = all.filter(|(local, remote)| remote.port() == 0 && hears(local.ip()));
    all.map(|(local, _)| local.port()).collect()
}

/// A line of /proc/net/tcp (proc_net(5)). An address is words of 32 bits in the host's byte order.
fn parse_proc_socket_line(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let end = |field: &str| {
        let (digits, port) = field.split_once(':')?;
        let mut bytes = Vec::new();
        for at in (0..digits.len()).step_by(8) {
            let word = u32::from_str_radix(digits.get(at..at + 8)?, 16).ok()?;
            bytes.extend(word.to_ne_bytes());
        }
        let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
            Ok(four) => IpAddr::from(four),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
        };
        Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
    };
    let mut fields = line.split_whitespace().skip(1);
    Some((end(fields.next()?)?, end(fields.next()?)?))
}
