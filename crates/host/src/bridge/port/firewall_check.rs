//! Keeps `netpipe bridge port add --take-address` from locking the user out, or from exposing the
//! host.
//!
//! After the move the host's packets arrive on the bridge, so a rule that names the NIC no longer
//! matches. Typical packets (*flows*) for the host's listening ports are therefore run through a
//! simulation of the firewall, for the NIC and for the bridge. If only one is blocked, the command
//! is refused, unless the user passes `--no-firewall`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;

use super::NicPortAddRequest;
use crate::firewall_check::{build_reverse_flow, sample_external_address};
use netpipe_base::{Error, Result, command};
use netpipe_registry::port::NicPortRecord;
use netpipe_sys::firewall::{
    FilterHook, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol, SimulatedFlow,
};
use netpipe_sys::link::BridgeNfCallFlags;
use netpipe_sys::procfile;

/// The maximum number of the NIC's addresses to check against the firewall.
const MAX_CHECKED_ADDRESSES: usize = 8;
/// The maximum number of connected clients to check for each address.
const MAX_CHECKED_CLIENTS: usize = 8;
/// The maximum number of listening ports to check for each address.
const MAX_CHECKED_LISTENERS: usize = 128;

/// Fails if the firewall would treat the host's traffic differently once the NIC's addresses are on
/// the bridge. Skips the check if the NIC already was a port, or if its earlier record, `previous`,
/// shows that the addresses were moved before. An unreadable firewall is no error.
pub(super) fn require_same_verdicts_on_bridge_and_nic(
    request: &NicPortAddRequest,
    record: &NicPortRecord,
    previous: Option<&NicPortRecord>,
) -> Result<()> {
    let is_new = !record.was_port && previous.is_none_or(|previous| previous.moved.is_none());
    if !request.check_firewall || !is_new {
        return Ok(());
    }
    let Some(moved) = &record.moved else {
        return Ok(());
    };

    let NicPortRecord { bridge, nic, .. } = record;
    let addresses = moved.addresses.iter().take(MAX_CHECKED_ADDRESSES).map(|address| address.ip);
    let search_result =
        find_flow_blocked_on_one_link_only(nic.as_str(), bridge.as_str(), addresses);
    let Ok(Some((blocker, unblocked_link))) = search_result else {
        return Ok(());
    };

    let effect = if unblocked_link == bridge.as_str() { "more open" } else { "cut off" };
    Err(Error::conflict(format!(
        "the host would be {effect}: {}, but not on `{unblocked_link}`",
        blocker.detail
    ))
    .with_hint(format!(
        "give `{bridge}` the same firewall rules as `{nic}`, or the same firewalld zone; or \
         continue anyway: {}",
        command!("netpipe bridge port add", bridge, nic, "--take-address --no-firewall")
    )))
}

/// Finds a rule that certainly blocks a sample packet on one of the two links but not on the other.
///
/// Returns the rule and the name of the link that is not blocked, or `None` if the firewall treats
/// all samples alike.
fn find_flow_blocked_on_one_link_only<'l>(
    nic: &'l str,
    bridge: &'l str,
    addresses: impl Iterator<Item = IpNetwork>,
) -> Result<Option<(FirewallBlockerAdvice, &'l str)>> {
    let mut simulator = FirewallSimulator::open()?;
    let sockets = HostSockets::read();

    for address in addresses {
        let nic_flows = build_sample_flows(nic, address, &sockets);
        let bridge_flows = build_sample_flows(bridge, address, &sockets);
        for (nic_flow, bridge_flow) in nic_flows.iter().zip(&bridge_flows) {
            let nic_blocker =
                simulator.find_blockers(nic_flow, BridgeNfCallFlags::default())?.pop();
            let bridge_blocker =
                simulator.find_blockers(bridge_flow, BridgeNfCallFlags::default())?.pop();
            match (nic_blocker, bridge_blocker) {
                (Some(blocker), None) => return Ok(Some((blocker, bridge))),
                (None, Some(blocker)) => return Ok(Some((blocker, nic))),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// Builds sample flows between one of the host's addresses and a neighbour, an external address and
/// the currently connected clients.
fn build_sample_flows(link: &str, address: IpNetwork, sockets: &HostSockets) -> Vec<SimulatedFlow> {
    let ip = address.ip();
    // As a sample neighbour, take the subnet's first address after the network address that is not
    // the host's own.
    let neighbour = address.iter().skip(1).find(|candidate| *candidate != ip);
    let remote_ips = neighbour.into_iter().chain([sample_external_address(ip.is_ipv6())]);

    let mut flows = Vec::new();
    for remote_ip in remote_ips.chain(sockets.connected_client_ips(ip)) {
        for service in sockets.listening_services(ip).chain([FlowProtocol::Ping, FlowProtocol::Any])
        {
            let name = match service {
                FlowProtocol::Tcp(port) => format!("TCP port {port}"),
                FlowProtocol::Udp(port) => format!("UDP port {port}"),
                FlowProtocol::Ping => "pings".to_owned(),
                _ => "connections".to_owned(),
            };

            let describe = |from, to| format!("{name} from {from} to {to} on `{link}`");
            let flow =
                SimulatedFlow::new_to_host(describe(remote_ip, ip), link, remote_ip, ip, service);
            flows.push(flow.clone());
            // For pings and for traffic in general, also try the direction from the host outwards.
            if matches!(service, FlowProtocol::Ping | FlowProtocol::Any) {
                flows.push(build_reverse_flow(flow, describe(ip, remote_ip), FilterHook::Output));
            }
        }
    }
    flows
}

/// The host's TCP and UDP sockets, each as its local and remote endpoint. A listening socket has
/// remote port 0.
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

    fn listening_services(&self, host_ip: IpAddr) -> impl Iterator<Item = FlowProtocol> {
        let tcp = find_listening_ports(&self.tcp, host_ip).into_iter().map(FlowProtocol::Tcp);
        let udp = find_listening_ports(&self.udp, host_ip).into_iter().map(FlowProtocol::Udp);
        tcp.chain(udp).take(MAX_CHECKED_LISTENERS)
    }

    /// Returns the addresses of the clients connected to `host_ip`. Firewall rules often allow only
    /// some sources, such as the address from which the user is logged in.
    fn connected_client_ips(&self, host_ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        let ports = find_listening_ports(&self.tcp, host_ip);
        let client_ips: BTreeSet<_> = self
            .tcp
            .iter()
            .filter(|(local, remote)| {
                local.ip() == host_ip && ports.contains(&local.port()) && remote.port() != 0
            })
            .map(|(_, remote)| remote.ip())
            .collect();
        client_ips.into_iter().filter(move |ip| *ip != host_ip).take(MAX_CHECKED_CLIENTS)
    }
}

/// Returns the ports on which sockets listen for `host_ip`. A socket bound to `::` also accepts
/// IPv4.
fn find_listening_ports(sockets: &[(SocketAddr, SocketAddr)], host_ip: IpAddr) -> BTreeSet<u16> {
    let accepts_host_ip =
        |ip: IpAddr| ip == host_ip || (ip.is_unspecified() && (ip.is_ipv6() || host_ip.is_ipv4()));
    sockets
        .iter()
        .filter(|(local, remote)| remote.port() == 0 && accepts_host_ip(local.ip()))
        .map(|(local, _)| local.port())
        .collect()
}

/// Parses an `ADDRESS:PORT` field of /proc/net/tcp. The address is written as 32-bit words in the
/// host's byte order.
fn parse_endpoint(field: &str) -> Option<SocketAddr> {
    const HEX_DIGITS_PER_WORD: usize = 8;

    let (digits, port) = field.split_once(':')?;
    let mut bytes = Vec::new();
    for offset in (0..digits.len()).step_by(HEX_DIGITS_PER_WORD) {
        let word_digits = digits.get(offset..offset + HEX_DIGITS_PER_WORD)?;
        bytes.extend(u32::from_str_radix(word_digits, 16).ok()?.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Parses the local and remote endpoint from a line of /proc/net/tcp (proc_net(5)).
fn parse_proc_socket_line(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let mut fields = line.split_whitespace().skip(1);
    Some((parse_endpoint(fields.next()?)?, parse_endpoint(fields.next()?)?))
}
