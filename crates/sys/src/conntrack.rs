//! Queries and deletes entries in the kernel's connection tracking (conntrack) table.
//!
//! An entry, or *flow*, has a tuple of addresses and ports for each direction. It keeps the NAT
//! decision of its first packet for as long as the client keeps sending, even if the rules change.
//! The `delete_` functions remove such flows, so that the next packet meets the new rules.
//!
//! Source: linux/netfilter/nfnetlink_conntrack.h, net/netfilter/nf_conntrack_netlink.c.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use crate::firewall::{IpFamily, L4Protocol};
use crate::netlink::attribute::{self, AttributeReader, AttributeWriter, ip_to_bytes};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket, false_if_not_found};
use crate::sysctl;

// The message types. The high byte is the subsystem, `NFNL_SUBSYS_CTNETLINK`.
const IPCTNL_MSG_CT_GET: u16 = 0x0101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
const IPCTNL_MSG_CT_GET_STATS: u16 = 0x0105;

// The top-level attributes of a message.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_STATUS_MASK: u16 = 26;

// The attribute inside `CTA_FILTER`, and its flag that compares the protocol.
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_F_CTA_PROTO_NUM: u32 = 1 << 3;

// The attributes inside a tuple.
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;

// The attributes inside `CTA_TUPLE_IP`.
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;

// The attributes inside `CTA_TUPLE_PROTO`.
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTO_ICMP_ID: u16 = 4;
const CTA_PROTO_ICMP_TYPE: u16 = 5;
const CTA_PROTO_ICMP_CODE: u16 = 6;
const CTA_PROTO_ICMPV6_ID: u16 = 7;
const CTA_PROTO_ICMPV6_TYPE: u16 = 8;
const CTA_PROTO_ICMPV6_CODE: u16 = 9;

// The path from `CTA_PROTOINFO` to the TCP state.
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;

// The bits of `CTA_STATUS`.
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_SRC_NAT: u32 = 1 << 4;

// The kernel's default timeouts, which are assumed if a sysctl cannot be read.
const DEFAULT_SYN_SENT_TIMEOUT_SECS: u32 = 120;
const DEFAULT_UDP_TIMEOUT_SECS: u32 = 30;
const DEFAULT_UDP_STREAM_TIMEOUT_SECS: u32 = 120;

/// The TCP states in which a connection counts as open: `TCP_CONNTRACK_SYN_RECV` and
/// `TCP_CONNTRACK_ESTABLISHED` (linux/netfilter/nf_conntrack_tcp.h).
const TCP_OPEN_STATES: [u8; 2] = [2, 3];

/// How many seconds after its last packet a UDP flow still counts as open.
const UDP_OPEN_MAX_IDLE_SECS: u32 = 5;

/// How many seconds a SYN may wait for a reply before its server counts as unresponsive. The kernel
/// reports whole seconds, so a value of 2 ensures that the SYN is more than 1 s old.
const SYN_REPLY_TIMEOUT_SECS: u32 = 2;

/// The size of `struct nfgenmsg`, the header that precedes the attributes of every message.
const NFGENMSG_BYTES: usize = 4;

const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;

/// The request body that dumps all conntrack entries.
const DUMP_ALL_FILTER: [u8; NFGENMSG_BYTES] = [0; NFGENMSG_BYTES];

/// The sysctl for the size of the conntrack table. On most kernels, all network namespaces share
/// its value.
pub const MAX_ENTRIES_SYSCTL: &str = "net/netfilter/nf_conntrack_max";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConntrackUsage {
    pub entries: u32,
    /// The maximum number of entries; 0 means no limit.
    pub size: u32,
}

impl ConntrackUsage {
    /// Returns whether the table is at least 90% full, so that new connections are or will soon be
    /// dropped.
    pub fn is_nearly_full(self) -> bool {
        self.size > 0 && self.entries >= self.size - self.size / 10
    }
}

fn read_sysctl_u32(key: &str) -> Option<u32> {
    sysctl::get(key)?.parse().ok()
}

/// Reads the conntrack table usage of the calling thread's namespace. Returns `None` if connection
/// tracking is not loaded.
pub fn read_table_usage() -> Option<ConntrackUsage> {
    Some(ConntrackUsage {
        entries: read_sysctl_u32("net/netfilter/nf_conntrack_count")?,
        size: read_sysctl_u32(MAX_ENTRIES_SYSCTL)?,
    })
}

/// Returns the conntrack table's size, or `None` if it is unlimited or unknown. The kernel chooses
/// the size when it loads the module, so this sends a request to trigger the load if necessary.
pub fn load_module_and_read_max_entries() -> Option<u32> {
    let size = match read_sysctl_u32(MAX_ENTRIES_SYSCTL) {
        Some(size) => size,
        // The sysctl is missing until the module is loaded. Any conntrack request loads it, so the
        // answer does not matter.
        None => {
            let mut socket = NetlinkSocket::open_protocol(NETLINK_NETFILTER).ok()?;
            let _ = send_and_await_ack(&mut socket, IPCTNL_MSG_CT_GET_STATS, &[0; NFGENMSG_BYTES]);
            read_sysctl_u32(MAX_ENTRIES_SYSCTL)?
        }
    };
    (size > 0).then_some(size)
}

/// The request body that identifies one flow for deletion.
type FlowKey = Vec<u8>;

/// A tracked TCP or UDP connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConntrackFlow {
    pub transport: L4Protocol,
    /// The source address of the connection's first packet, before any NAT.
    pub source: SocketAddr,
    /// The destination address of the connection's first packet, before any NAT.
    pub destination: SocketAddr,
    /// The source address of reply packets, which is the real server after DNAT.
    pub reply_source: SocketAddr,
    pub is_source_translated: bool,
    key: FlowKey,
}

impl ConntrackFlow {
    /// Parses one entry of a dump. Returns `None` if the entry is neither TCP nor UDP, or is
    /// incomplete.
    fn parse(body: &[u8]) -> Option<Self> {
        let attributes = entry_attributes(body)?;
        let original = attributes.find_nested(CTA_TUPLE_ORIG)?;
        let reply = attributes.find_nested(CTA_TUPLE_REPLY)?;
        let protocol = original.find_nested(CTA_TUPLE_PROTO)?.find(CTA_PROTO_NUM)?;
        let transport = L4Protocol::from_number(*protocol.first()?)?;

        Some(Self {
            transport,
            source: tuple_socket_addr(original, Endpoint::Source)?,
            destination: tuple_socket_addr(original, Endpoint::Destination)?,
            reply_source: tuple_socket_addr(reply, Endpoint::Source)?,
            is_source_translated: attributes.find_be32(CTA_STATUS)? & IPS_SRC_NAT != 0,
            key: build_flow_key(body)?,
        })
    }
}

fn entry_attributes(body: &[u8]) -> Option<AttributeReader<'_>> {
    body.get(NFGENMSG_BYTES..).map(AttributeReader)
}

/// Builds a request body that identifies this conntrack entry, and does not match a later
/// connection between the same endpoints.
fn build_flow_key(body: &[u8]) -> Option<FlowKey> {
    let attributes = entry_attributes(body)?;
    let AttributeReader(original_tuple) = attributes.find_nested(CTA_TUPLE_ORIG)?;
    let address_family = *body.first()?;

    // The key is the original tuple, plus the entry's ID and zone if it has them. The ID is what
    // tells this flow from a later one.
    let mut writer = new_request_body_with_nfgenmsg(address_family);
    writer.put_nested(CTA_TUPLE_ORIG, |AttributeWriter(bytes)| {
        bytes.extend(original_tuple);
    });
    for (kind, value) in attributes.filter(|(kind, _)| [CTA_ID, CTA_ZONE].contains(kind)) {
        writer.put(kind, value);
    }
    Some(writer.0)
}

/// Starts a request body with a `struct nfgenmsg`, in which only the `AF_` family is set.
fn new_request_body_with_nfgenmsg(address_family: u8) -> AttributeWriter {
    AttributeWriter::with_header(&[address_family, 0, 0, 0])
}

/// One end of a conntrack tuple. A tuple has the addresses and ports of one direction of a flow.
#[derive(Clone, Copy)]
enum Endpoint {
    Source,
    Destination,
}

fn tuple_ip(tuple: AttributeReader<'_>, endpoint: Endpoint) -> Option<IpAddr> {
    let (v4_attribute, v6_attribute) = match endpoint {
        Endpoint::Source => (CTA_IP_V4_SRC, CTA_IP_V6_SRC),
        Endpoint::Destination => (CTA_IP_V4_DST, CTA_IP_V6_DST),
    };
    let addresses = tuple.find_nested(CTA_TUPLE_IP)?;
    let octets = addresses.find(v4_attribute).or_else(|| addresses.find(v6_attribute))?;
    attribute::parse_ip(octets)
}

fn tuple_socket_addr(tuple: AttributeReader<'_>, endpoint: Endpoint) -> Option<SocketAddr> {
    let port_attribute = match endpoint {
        Endpoint::Source => CTA_PROTO_SRC_PORT,
        Endpoint::Destination => CTA_PROTO_DST_PORT,
    };
    let port = tuple.find_nested(CTA_TUPLE_PROTO)?.find(port_attribute)?;
    let port = u16::from_be_bytes(*port.first_chunk()?);
    Some(SocketAddr::new(tuple_ip(tuple, endpoint)?, port))
}

/// Deletes this namespace's TCP and UDP flows for which `is_stale` is true, so that the current NAT
/// rules apply to their next packets. Returns the number of deleted flows.
pub fn delete_matching_tcp_udp_flows(
    is_stale: impl FnMut(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let Some(mut dump) = FlowDump::fetch(&DUMP_ALL_FILTER, ConntrackFlow::parse)? else {
        return Ok(0);
    };
    let stale_flows = dump.flows.into_iter().filter(is_stale);
    delete_flows_by_key(&mut dump.socket, stale_flows.map(|flow| flow.key))
}

/// Deletes the UDP flows of one family for which `is_stale` is true, and returns their number.
/// Since Linux 5.8 the kernel filters the dump, so a large number of TCP connections costs little.
pub fn delete_matching_udp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    // The tuple gives the protocol to look for, and `CTA_FILTER` tells the kernel to compare just
    // that field.
    let mut filter = new_request_body_for_ip_family(family);
    filter.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_PROTO, |attributes| {
            attributes.put(CTA_PROTO_NUM, &[L4Protocol::Udp as u8]);
        });
    });
    filter.put_nested(CTA_FILTER, |attributes| {
        attributes.put(CTA_FILTER_ORIG_FLAGS, &CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes());
    });

    let Some(mut dump) = FlowDump::fetch(&filter.0, ConntrackFlow::parse)? else {
        return Ok(0);
    };
    let stale_flows = dump
        .flows
        .into_iter()
        // The protocol is checked again, because a kernel before 5.8 ignores the filter in the
        // request.
        .filter(|flow| flow.transport == L4Protocol::Udp && is_stale(flow));
    delete_flows_by_key(&mut dump.socket, stale_flows.map(|flow| flow.key))
}

/// Deletes stale TCP connections to unresponsive servers, and returns their number. A connection is
/// a candidate if it has seen no reply and `is_stale` is true for it. A server is unresponsive if
/// one of its candidates has waited at least `SYN_REPLY_TIMEOUT_SECS`. Connections to other servers
/// are kept, because their replies may still arrive. Since Linux 5.15 the kernel dumps only the
/// unreplied connections.
pub fn delete_unreplied_tcp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let full_timeout = read_sysctl_u32("net/netfilter/nf_conntrack_tcp_timeout_syn_sent")
        .unwrap_or(DEFAULT_SYN_SENT_TIMEOUT_SECS);
    let mut filter = new_request_body_for_ip_family(family);
    filter.put(CTA_STATUS, &0_u32.to_be_bytes());
    filter.put(CTA_STATUS_MASK, &IPS_SEEN_REPLY.to_be_bytes());

    // Dump the candidate connections, and note which servers have left one of them waiting for too
    // long. The set is in a `RefCell` because the parser must be an `Fn`.
    let unresponsive_servers = RefCell::new(BTreeSet::new());
    let parse_candidate = |body: &[u8]| {
        let flow = parse_unreplied_tcp_flow(body).filter(&is_stale)?;
        if idle_secs(body, full_timeout)? >= SYN_REPLY_TIMEOUT_SECS {
            unresponsive_servers.borrow_mut().insert(flow.reply_source.ip());
        }
        Some(flow)
    };
    let Some(mut dump) = FlowDump::fetch(&filter.0, parse_candidate)? else {
        return Ok(0);
    };
    let unresponsive_servers = unresponsive_servers.into_inner();

    // Delete all candidates of an unresponsive server, even those that have not waited long yet.
    dump.flows.retain(|flow| unresponsive_servers.contains(&flow.reply_source.ip()));
    delete_flows_by_key(&mut dump.socket, dump.flows.into_iter().map(|flow| flow.key))
}

/// Deletes this namespace's flows, of any protocol, whose client or server has one of `addresses`.
/// Filters in user space, because the kernel's filter inverts the IPv6 comparison in many releases.
pub fn delete_flows_by_address(addresses: &BTreeSet<IpAddr>) -> KernelResult<usize> {
    if addresses.is_empty() {
        return Ok(0);
    }

    delete_selected_flows(|body| {
        let entry = entry_attributes(body)?;
        // The client is the source of the original direction. The server is the source of the
        // replies, which is its real address after any DNAT.
        let source_of = |tuple_kind| tuple_ip(entry.find_nested(tuple_kind)?, Endpoint::Source);
        let client = source_of(CTA_TUPLE_ORIG);
        let server = source_of(CTA_TUPLE_REPLY);
        let is_listed = |ip: IpAddr| addresses.contains(&ip);
        if client.is_some_and(is_listed) || server.is_some_and(is_listed) {
            build_flow_key(body)
        } else {
            None
        }
    })
}

/// Deletes the flows, of any protocol, whose source NAT is outdated. `sources` maps an original
/// source address to the expected address after NAT. A flow from such an address is deleted if its
/// translated source differs, or if the expected address is `None`. Flows with destination NAT are
/// always kept.
pub fn delete_flows_with_stale_snat(
    sources: &BTreeMap<IpAddr, Option<IpAddr>>,
) -> KernelResult<usize> {
    delete_selected_flows(|body| {
        let entry = entry_attributes(body)?;
        let original = entry.find_nested(CTA_TUPLE_ORIG)?;
        let reply = entry.find_nested(CTA_TUPLE_REPLY)?;
        let expected_source = *sources.get(&tuple_ip(original, Endpoint::Source)?)?;

        // Replies come from the translated destination, and go to the translated source.
        let has_dnat =
            tuple_ip(original, Endpoint::Destination) != tuple_ip(reply, Endpoint::Source);
        let translated_source = tuple_ip(reply, Endpoint::Destination);
        let is_stale = !has_dnat && translated_source != expected_source;
        if is_stale { build_flow_key(body) } else { None }
    })
}

/// Deletes each flow, of any family and protocol, for whose message body `select` returns a key.
/// Returns the number of deleted flows.
fn delete_selected_flows(select: impl Fn(&[u8]) -> Option<FlowKey>) -> KernelResult<usize> {
    let Some(mut dump) = FlowDump::fetch(&DUMP_ALL_FILTER, select)? else {
        return Ok(0);
    };
    delete_flows_by_key(&mut dump.socket, dump.flows.into_iter())
}

struct FlowDump<T> {
    socket: NetlinkSocket,
    flows: Vec<T>,
}

impl<T> FlowDump<T> {
    /// Dumps the flows that match `filter`, and keeps those that `parse` accepts. Returns `None` on
    /// a kernel without connection tracking.
    fn fetch(filter: &[u8], parse: impl Fn(&[u8]) -> Option<T>) -> KernelResult<Option<Self>> {
        let result = NetlinkSocket::open_protocol(NETLINK_NETFILTER).and_then(|mut socket| {
            let request = NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_DUMP, filter);
            let flows = socket.send_request(request, parse)?;
            Ok(Self { socket, flows })
        });
        match result {
            Ok(dump) => Ok(Some(dump)),
            Err(error) if is_conntrack_unsupported(error.errno) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Deletes the flows with these keys, and returns how many of them still existed.
fn delete_flows_by_key(
    socket: &mut NetlinkSocket,
    keys: impl Iterator<Item = FlowKey>,
) -> KernelResult<usize> {
    let mut count = 0;
    for key in keys {
        let result = send_and_await_ack(socket, IPCTNL_MSG_CT_DELETE, &key);
        // A flow that has expired since the dump is not found, which is no error.
        if false_if_not_found(result)? {
            count += 1;
        }
    }
    Ok(count)
}

/// Sends a request, and discards any data in the reply.
fn send_and_await_ack(
    socket: &mut NetlinkSocket,
    message_type: u16,
    body: &[u8],
) -> KernelResult<()> {
    let request = NetlinkRequest::new(message_type, NLM_F_ACK, body);
    socket.send_request(request, |_reply| None::<()>)?;
    Ok(())
}

fn new_request_body_for_ip_family(family: IpFamily) -> AttributeWriter {
    let family = match family {
        IpFamily::V4 => libc::AF_INET,
        IpFamily::V6 => libc::AF_INET6,
    };
    new_request_body_with_nfgenmsg(family as u8)
}

fn parse_unreplied_tcp_flow(body: &[u8]) -> Option<ConntrackFlow> {
    let flow = ConntrackFlow::parse(body)?;
    let is_unreplied = entry_attributes(body)?.find_be32(CTA_STATUS)? & IPS_SEEN_REPLY == 0;
    (flow.transport == L4Protocol::Tcp && is_unreplied).then_some(flow)
}

/// Returns how many seconds ago the flow's timer was set to `full_timeout`. The kernel reports the
/// time that is left, so the age is the difference.
fn idle_secs(body: &[u8], full_timeout: u32) -> Option<u32> {
    let secs_until_expiry = entry_attributes(body)?.find_be32(CTA_TIMEOUT)?;
    Some(full_timeout.saturating_sub(secs_until_expiry))
}

fn is_conntrack_unsupported(errno: i32) -> bool {
    matches!(errno, libc::EINVAL | libc::EPROTONOSUPPORT)
}

/// The timeouts, in seconds, to which each packet resets the entry of a UDP flow.
struct UdpTimeouts {
    unassured: u32,
    assured: u32,
}

/// Returns the server's address if the conntrack entry is an open connection.
fn parse_server_ip_if_flow_is_open(body: &[u8], udp_timeouts: &UdpTimeouts) -> Option<IpAddr> {
    let flow = ConntrackFlow::parse(body)?;
    let attributes = entry_attributes(body)?;
    let status = attributes.find_be32(CTA_STATUS)?;

    let is_open = match flow.transport {
        L4Protocol::Tcp => {
            let tcp = attributes.find_nested(CTA_PROTOINFO)?.find_nested(CTA_PROTOINFO_TCP)?;
            let state = tcp.find(CTA_PROTOINFO_TCP_STATE)?.first()?;
            status & IPS_SEEN_REPLY != 0 && TCP_OPEN_STATES.contains(state)
        }
        L4Protocol::Udp => {
            // The kernel can give a UDP flow a longer timeout once it has seen sustained traffic in
            // both directions, and marks such a flow as assured.
            let full_timeout = if status & IPS_ASSURED == 0 {
                udp_timeouts.unassured
            } else {
                udp_timeouts.assured
            };
            idle_secs(body, full_timeout)? <= UDP_OPEN_MAX_IDLE_SECS
        }
    };
    is_open.then(|| flow.reply_source.ip())
}

/// Counts the open connections in this namespace, by server address. A TCP connection is open from
/// the server's first reply until it starts closing; a UDP flow is open if it had a recent packet.
pub fn count_open_flows_by_server() -> KernelResult<BTreeMap<IpAddr, usize>> {
    let udp_timeouts = UdpTimeouts {
        unassured: read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout")
            .unwrap_or(DEFAULT_UDP_TIMEOUT_SECS),
        assured: read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout_stream")
            .unwrap_or(DEFAULT_UDP_STREAM_TIMEOUT_SECS),
    };

    let parse_server = |body: &[u8]| parse_server_ip_if_flow_is_open(body, &udp_timeouts);
    let servers = match FlowDump::fetch(&DUMP_ALL_FILTER, parse_server)? {
        Some(dump) => dump.flows,
        None => Vec::new(),
    };

    let mut counts = BTreeMap::new();
    for ip in servers {
        *counts.entry(ip).or_default() += 1;
    }
    Ok(counts)
}

/// The numbers that describe an echo request in a tuple, which differ by address family.
struct EchoTupleLayout {
    family: IpFamily,
    source_attribute: u16,
    destination_attribute: u16,
    id_attribute: u16,
    type_attribute: u16,
    code_attribute: u16,
    protocol: u8,
    echo_type: u8,
}

const ECHO_TUPLE_V4: EchoTupleLayout = EchoTupleLayout {
    family: IpFamily::V4,
    source_attribute: CTA_IP_V4_SRC,
    destination_attribute: CTA_IP_V4_DST,
    id_attribute: CTA_PROTO_ICMP_ID,
    type_attribute: CTA_PROTO_ICMP_TYPE,
    code_attribute: CTA_PROTO_ICMP_CODE,
    protocol: libc::IPPROTO_ICMP as u8,
    echo_type: ICMP_ECHO_REQUEST,
};

const ECHO_TUPLE_V6: EchoTupleLayout = EchoTupleLayout {
    family: IpFamily::V6,
    source_attribute: CTA_IP_V6_SRC,
    destination_attribute: CTA_IP_V6_DST,
    id_attribute: CTA_PROTO_ICMPV6_ID,
    type_attribute: CTA_PROTO_ICMPV6_TYPE,
    code_attribute: CTA_PROTO_ICMPV6_CODE,
    protocol: libc::IPPROTO_ICMPV6 as u8,
    echo_type: ICMPV6_ECHO_REQUEST,
};

/// Returns whether this host applied SNAT to the echo requests with this ICMP `id`. Looks the ping
/// up in conntrack, because only tracked connections are translated.
pub fn is_ping_source_natted(source: IpAddr, destination: IpAddr, id: u16) -> KernelResult<bool> {
    let layout = match destination {
        IpAddr::V4(_) => ECHO_TUPLE_V4,
        IpAddr::V6(_) => ECHO_TUPLE_V6,
    };

    let mut body = new_request_body_for_ip_family(layout.family);
    body.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_IP, |addresses| {
            addresses.put(layout.source_attribute, &ip_to_bytes(source));
            addresses.put(layout.destination_attribute, &ip_to_bytes(destination));
        });
        tuple.put_nested(CTA_TUPLE_PROTO, |ping| {
            ping.put(CTA_PROTO_NUM, &[layout.protocol]);
            ping.put(layout.id_attribute, &id.to_be_bytes());
            ping.put(layout.type_attribute, &[layout.echo_type]);
            ping.put(layout.code_attribute, &[0]);
        });
    });

    let parse_status = |body: &[u8]| entry_attributes(body)?.find_be32(CTA_STATUS);
    let request = NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_ACK, &body.0);
    match NetlinkSocket::open_protocol(NETLINK_NETFILTER)?.send_request(request, parse_status) {
        // A ping without a flow was not translated. A kernel without connection tracking returns
        // `EINVAL`.
        Err(error) if error.is_not_found() || error.errno == libc::EINVAL => Ok(false),
        result => Ok(result?.iter().any(|status| status & IPS_SRC_NAT != 0)),
    }
}
