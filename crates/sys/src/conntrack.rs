//! Queries and deletes entries in the kernel's connection tracking (conntrack) table.
//!
//! Source: linux/netfilter/nfnetlink_conntrack.h, net/netfilter/nf_conntrack_netlink.c.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::firewall::{IpFamily, L4Protocol};
use crate::netlink::attribute::{self, AttributeReader, AttributeWriter, ip_to_bytes};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket, false_if_not_found};
use crate::sysctl;

/// The netlink message type that queries conntrack entries. The high byte is the subsystem,
/// `NFNL_SUBSYS_CTNETLINK`.
const IPCTNL_MSG_CT_GET: u16 = 0x0101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
const IPCTNL_MSG_CT_GET_STATS: u16 = 0x0105;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_STATUS_MASK: u16 = 26;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_F_CTA_PROTO_NUM: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTO_ICMP_ID: u16 = 4;
const CTA_PROTO_ICMPV6_ID: u16 = 7;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_SRC_NAT: u32 = 1 << 4;
/// The TCP states in which a connection counts as open: `TCP_CONNTRACK_SYN_RECV` and
/// `TCP_CONNTRACK_ESTABLISHED` (linux/netfilter/nf_conntrack_tcp.h).
const TCP_OPEN_STATES: [u8; 2] = [2, 3];

/// How many seconds after its last packet a UDP flow still counts as open.
const UDP_OPEN_MAX_IDLE_SECS: u32 = 5;

/// How many seconds a SYN may stay unanswered before its server counts as unresponsive. The kernel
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

/// How full a network namespace's conntrack table is.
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
    let load_module_and_read = || {
        let mut socket = NetlinkSocket::open_protocol(NETLINK_NETFILTER).ok()?;
        let _ = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_GET_STATS, NLM_F_ACK, &[0; 4]),
            |_| None::<()>,
        );
        read_sysctl_u32(MAX_ENTRIES_SYSCTL)
    };

    read_sysctl_u32(MAX_ENTRIES_SYSCTL)
        .or_else(load_module_and_read)
        .filter(|size| *size > 0)
}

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
    /// The request body that identifies this entry for deletion.
    key: Vec<u8>,
}

impl ConntrackFlow {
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
fn build_flow_key(body: &[u8]) -> Option<Vec<u8>> {
    let attributes = entry_attributes(body)?;
    let original = attributes.find_nested(CTA_TUPLE_ORIG)?;

    let mut key = AttributeWriter::with_header(&[*body.first()?, 0, 0, 0]);
    key.put_nested(CTA_TUPLE_ORIG, |tuple| tuple.0.extend(original.0));
    for (kind, value) in attributes.filter(|(kind, _)| [CTA_ID, CTA_ZONE].contains(kind)) {
        key.put(kind, value);
    }
    Some(key.0)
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
    let octets = addresses
        .find(v4_attribute)
        .or_else(|| addresses.find(v6_attribute))?;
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
    mut is_stale: impl FnMut(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    delete_matching_flows(&DUMP_ALL_FILTER, ConntrackFlow::parse, |flow| {
        is_stale(&flow).then_some(flow.key)
    })
}

/// Starts a dump request for the conntrack entries of one address family.
fn build_family_filter(family: IpFamily) -> AttributeWriter {
    let family = match family {
        IpFamily::V4 => libc::AF_INET,
        IpFamily::V6 => libc::AF_INET6,
    };
    AttributeWriter::with_header(&[family as u8, 0, 0, 0])
}

/// Deletes the UDP flows of one family for which `is_stale` is true, and returns their number.
/// Since Linux 5.8 the kernel filters the dump, so a large number of TCP connections costs little.
pub fn delete_matching_udp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let mut filter = build_family_filter(family);
    filter.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_PROTO, |attributes| {
            attributes.put(CTA_PROTO_NUM, &[L4Protocol::Udp as u8]);
        });
    });
    filter.put_nested(CTA_FILTER, |attributes| {
        attributes.put(
            CTA_FILTER_ORIG_FLAGS,
            &CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes(),
        );
    });

    delete_matching_flows(&filter.0, ConntrackFlow::parse, |flow| {
        (flow.transport == L4Protocol::Udp && is_stale(&flow)).then_some(flow.key)
    })
}

/// Deletes stale TCP connections to unresponsive servers, and returns their number. A connection is
/// a candidate if it is unanswered and `is_stale` accepts it. A server is unresponsive if one of
/// its candidates has waited at least `SYN_REPLY_TIMEOUT_SECS`. Connections to other servers are
/// kept, because their replies may still arrive. Since Linux 5.15 the kernel omits answered
/// connections from the dump.
pub fn delete_unreplied_tcp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let full_timeout =
        read_sysctl_u32("net/netfilter/nf_conntrack_tcp_timeout_syn_sent").unwrap_or(120);
    let mut filter = build_family_filter(family);
    filter.put(CTA_STATUS, &0_u32.to_be_bytes());
    filter.put(CTA_STATUS_MASK, &IPS_SEEN_REPLY.to_be_bytes());

    // While the dump is parsed, note the servers that have left a SYN unanswered for too long.
    let silent_servers = RefCell::new(BTreeSet::new());
    let parse_entry = |body: &[u8]| {
        let flow = ConntrackFlow::parse(body)?;
        let attributes = entry_attributes(body)?;
        let is_unanswered = attributes.find_be32(CTA_STATUS)? & IPS_SEEN_REPLY == 0;
        let is_candidate = flow.transport == L4Protocol::Tcp && is_unanswered && is_stale(&flow);
        if !is_candidate {
            return None;
        }

        // `CTA_TIMEOUT` is the time left until the entry expires.
        let waited_secs = full_timeout.saturating_sub(attributes.find_be32(CTA_TIMEOUT)?);
        if waited_secs >= SYN_REPLY_TIMEOUT_SECS {
            silent_servers.borrow_mut().insert(flow.reply_source.ip());
        }
        Some(flow)
    };

    // Once the dump is complete, delete the stale, unanswered connections to the servers that left
    // a SYN unanswered for too long.
    delete_matching_flows(&filter.0, parse_entry, |flow| {
        let is_silent = silent_servers.borrow().contains(&flow.reply_source.ip());
        is_silent.then_some(flow.key)
    })
}

/// Deletes this namespace's flows, of any protocol, whose client or server has one of `addresses`.
/// Filters in user space, because the kernel's filter inverts the IPv6 comparison in many releases.
pub fn delete_flows_by_address(addresses: &BTreeSet<IpAddr>) -> KernelResult<usize> {
    if addresses.is_empty() {
        return Ok(0);
    }

    let parse_entry = |body: &[u8]| {
        let entry = entry_attributes(body)?;
        let mut client_and_server = [CTA_TUPLE_ORIG, CTA_TUPLE_REPLY]
            .into_iter()
            .filter_map(|kind| tuple_ip(entry.find_nested(kind)?, Endpoint::Source));
        if client_and_server.any(|ip| addresses.contains(&ip)) {
            build_flow_key(body)
        } else {
            None
        }
    };

    delete_matching_flows(&DUMP_ALL_FILTER, parse_entry, Some)
}

/// Deletes the flows, of any protocol, whose source NAT is outdated. `sources` maps an original
/// source address to the expected address after NAT. A flow from such an address is deleted if its
/// translated source differs, or if the expected address is `None`. Flows with destination NAT are
/// always kept.
pub fn delete_flows_with_stale_snat(
    sources: &BTreeMap<IpAddr, Option<IpAddr>>,
) -> KernelResult<usize> {
    let parse_entry = |body: &[u8]| {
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
    };

    delete_matching_flows(&DUMP_ALL_FILTER, parse_entry, Some)
}

/// Dumps the flows that match `filter`, parses them with `parse_entry`, and deletes each flow for
/// which `key_to_delete` returns a key. Returns the number of deleted flows, which is 0 on a kernel
/// without connection tracking.
fn delete_matching_flows<T>(
    filter: &[u8],
    parse_entry: impl Fn(&[u8]) -> Option<T>,
    key_to_delete: impl FnMut(T) -> Option<Vec<u8>>,
) -> KernelResult<usize> {
    let dump_result = NetlinkSocket::open_protocol(NETLINK_NETFILTER).and_then(|mut socket| {
        let flows = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_DUMP, filter),
            parse_entry,
        )?;
        Ok((socket, flows))
    });
    let (mut socket, flows) = match dump_result {
        Err(error) if is_conntrack_unsupported(error.errno) => return Ok(0),
        dump_result => dump_result?,
    };

    let mut count = 0;
    for key in flows.into_iter().filter_map(key_to_delete) {
        let result = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, &key),
            |_| None::<()>,
        );
        count += usize::from(false_if_not_found(result.map(drop))?);
    }
    Ok(count)
}

/// Returns whether the errno means that the kernel has no connection tracking.
fn is_conntrack_unsupported(errno: i32) -> bool {
    matches!(errno, libc::EINVAL | libc::EPROTONOSUPPORT)
}

/// The timeouts, in seconds, to which each packet resets the entry of a UDP flow.
struct UdpTimeouts {
    unassured: u32,
    assured: u32,
}

/// Returns the server's address if the conntrack entry is an open connection.
fn parse_server_if_open(body: &[u8], udp_timeouts: &UdpTimeouts) -> Option<IpAddr> {
    let flow = ConntrackFlow::parse(body)?;
    let attributes = entry_attributes(body)?;
    let status = attributes.find_be32(CTA_STATUS)?;

    let is_open = match flow.transport {
        L4Protocol::Tcp => {
            let tcp = attributes
                .find_nested(CTA_PROTOINFO)?
                .find_nested(CTA_PROTOINFO_TCP)?;
            let state = tcp.find(CTA_PROTOINFO_TCP_STATE)?.first()?;
            status & IPS_SEEN_REPLY != 0 && TCP_OPEN_STATES.contains(state)
        }
        L4Protocol::Udp => {
            let full_timeout = if status & IPS_ASSURED == 0 {
                udp_timeouts.unassured
            } else {
                udp_timeouts.assured
            };
            let idle_secs = full_timeout.saturating_sub(attributes.find_be32(CTA_TIMEOUT)?);
            idle_secs <= UDP_OPEN_MAX_IDLE_SECS
        }
    };
    is_open.then(|| flow.reply_source.ip())
}

/// Counts the open connections in this namespace, by server address. A TCP connection is open from
/// the server's first reply until it starts closing; a UDP flow is open if it had a recent packet.
pub fn count_open_flows_by_server() -> KernelResult<BTreeMap<IpAddr, usize>> {
    let udp_timeouts = UdpTimeouts {
        unassured: read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout").unwrap_or(30),
        assured: read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout_stream").unwrap_or(120),
    };

    let dump_result = NetlinkSocket::open_protocol(NETLINK_NETFILTER).and_then(|mut socket| {
        let request = NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &DUMP_ALL_FILTER);
        socket.send_request(request, |body| parse_server_if_open(body, &udp_timeouts))
    });
    let servers = match dump_result {
        Err(error) if is_conntrack_unsupported(error.errno) => Vec::new(),
        dump_result => dump_result?,
    };

    let mut counts = BTreeMap::new();
    for ip in servers {
        *counts.entry(ip).or_default() += 1;
    }
    Ok(counts)
}

/// Returns whether this host applied SNAT to the echo requests with this ICMP `id`. Looks the ping
/// up in conntrack, because only tracked connections are translated.
pub fn is_ping_source_natted(source: IpAddr, destination: IpAddr, id: u16) -> KernelResult<bool> {
    // Choose the conntrack attribute types for the address family. `ip_attribute` is for the source
    // address, and the next number is for the destination. `icmp_attribute` is for the ICMP id, and
    // the next two numbers are for the ICMP type and code.
    let (family, ip_attribute, icmp_attribute, protocol, echo_type) = match destination {
        IpAddr::V4(_) => (
            libc::AF_INET,
            CTA_IP_V4_SRC,
            CTA_PROTO_ICMP_ID,
            libc::IPPROTO_ICMP,
            ICMP_ECHO_REQUEST,
        ),
        IpAddr::V6(_) => (
            libc::AF_INET6,
            CTA_IP_V6_SRC,
            CTA_PROTO_ICMPV6_ID,
            libc::IPPROTO_ICMPV6,
            ICMPV6_ECHO_REQUEST,
        ),
    };

    let mut body = AttributeWriter::with_header(&[family as u8, 0, 0, 0]);
    body.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_IP, |addresses| {
            addresses.put(ip_attribute, &ip_to_bytes(source));
            addresses.put(ip_attribute + 1, &ip_to_bytes(destination));
        });
        tuple.put_nested(CTA_TUPLE_PROTO, |ping| {
            ping.put(CTA_PROTO_NUM, &[protocol as u8]);
            ping.put(icmp_attribute, &id.to_be_bytes());
            ping.put(icmp_attribute + 1, &[echo_type]);
            ping.put(icmp_attribute + 2, &[0]);
        });
    });

    let parse_status = |body: &[u8]| entry_attributes(body)?.find_be32(CTA_STATUS);
    let request = NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_ACK, &body.0);
    match NetlinkSocket::open_protocol(NETLINK_NETFILTER)?.send_request(request, parse_status) {
        // A kernel without connection tracking returns EINVAL.
        Err(error) if error.is_not_found() || error.errno == libc::EINVAL => Ok(false),
        result => Ok(result?.iter().any(|status| status & IPS_SRC_NAT != 0)),
    }
}
