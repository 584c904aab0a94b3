//! Connection tracking: what it knows of a ping, and connections that it must forget.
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

/// `IPCTNL_MSG_CT_GET` of `NFNL_SUBSYS_CTNETLINK`.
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
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_SRC_NAT: u32 = 1 << 4;
/// `TCP_CONNTRACK_SYN_RECV` and `TCP_CONNTRACK_ESTABLISHED` of linux/netfilter/nf_conntrack_tcp.h.
const TCP_OPEN_STATES: [u8; 2] = [2, 3];

/// The seconds after its last packet in which a flow of UDP counts as open.
const UDP_OPEN_MAX_IDLE_SECS: u32 = 5;

/// A server that runs has answered a connection of this age. The kernel gives whole seconds, so it is over 1 s old.
const SYN_REPLY_TIMEOUT_SECS: u32 = 2;

/// The body of a request for all connections.
const DUMP_ALL_FILTER: [u8; 4] = [0; 4];

/// The setting for the size of the table. All network namespaces have the same.
pub const MAX_ENTRIES_SYSCTL: &str = "net/netfilter/nf_conntrack_max";

/// How full the table of a network namespace is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConntrackUsage {
    pub entries: u32,
    /// 0 for no limit.
    pub size: u32,
}

impl ConntrackUsage {
    /// Whether new connections are being dropped, or are about to be.
    pub fn is_nearly_full(self) -> bool {
        self.size > 0 && self.entries >= self.size - self.size / 10
    }
}

fn read_sysctl_u32(key: &str) -> Option<u32> {
    sysctl::get(key)?.parse().ok()
}

/// That of this thread's namespace. None while the kernel tracks nothing.
pub fn read_table_usage() -> Option<ConntrackUsage> {
    Some(ConntrackUsage {
        entries: read_sysctl_u32("net/netfilter/nf_conntrack_count")?,
        size: read_sysctl_u32(MAX_ENTRIES_SYSCTL)?,
    })
}

/// The size of the table, if it has a limit. The kernel chooses it when it loads the module, which any request
/// has it do.
pub fn load_module_and_read_max_entries() -> Option<u32> {
    let loaded = || {
        let mut socket = NetlinkSocket::open_protocol(NETLINK_NETFILTER).ok()?;
        let _ = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_GET_STATS, NLM_F_ACK, &[0; 4]),
            |_| None::<()>,
        );
        read_sysctl_u32(MAX_ENTRIES_SYSCTL)
    };
    read_sysctl_u32(MAX_ENTRIES_SYSCTL)
        .or_else(loaded)
        .filter(|size| *size > 0)
}

/// A tracked connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConntrackFlow {
    pub transport: L4Protocol,
    /// The ends of its first packet, before any translation.
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// The source of the answers.
    pub answerer: SocketAddr,
    pub is_source_translated: bool,
    name: Vec<u8>,
}

impl ConntrackFlow {
    fn parse(body: &[u8]) -> Option<Self> {
        let all = AttributeReader(body.get(4..)?);
        let first = all.find_nested(CTA_TUPLE_ORIG)?;
        let reply = all.find_nested(CTA_TUPLE_REPLY)?;
        let protocol = first.find_nested(CTA_TUPLE_PROTO)?.find(CTA_PROTO_NUM)?;
        let transport = L4Protocol::from_number(*protocol.first()?)?;
        Some(Self {
            transport,
            source: tuple_socket_addr(first, 0)?,
            destination: tuple_socket_addr(first, 1)?,
            answerer: tuple_socket_addr(reply, 0)?,
            is_source_translated: all.find_be32(CTA_STATUS)? & IPS_SRC_NAT != 0,
            name: build_flow_key(body)?,
        })
    }
}

/// The body of a request that names this connection, and no later one between the same ends.
fn build_flow_key(body: &[u8]) -> Option<Vec<u8>> {
    let all = AttributeReader(body.get(4..)?);
    let first = all.find_nested(CTA_TUPLE_ORIG)?;
    let mut name = AttributeWriter::with_header(&[*body.first()?, 0, 0, 0]);
    name.put_nested(CTA_TUPLE_ORIG, |tuple| tuple.0.extend(first.0));
    for (kind, value) in all.filter(|(kind, _)| [CTA_ID, CTA_ZONE].contains(kind)) {
        name.put(kind, value);
    }
    Some(name.0)
}

/// The source (0) or the destination (1) of a tuple. IPv4's two attributes come before IPv6's.
fn parse_tuple_src_or_dst_ip(tuple: AttributeReader<'_>, nth: u16) -> Option<IpAddr> {
    let addresses = tuple.find_nested(CTA_TUPLE_IP)?;
    attribute::parse_ip(
        addresses
            .find(1 + nth)
            .or_else(|| addresses.find(3 + nth))?,
    )
}

/// The same with its port.
fn tuple_socket_addr(tuple: AttributeReader<'_>, nth: u16) -> Option<SocketAddr> {
    let port = tuple
        .find_nested(CTA_TUPLE_PROTO)?
        .find(CTA_PROTO_SRC_PORT + nth)?;
    Some(SocketAddr::new(
        parse_tuple_src_or_dst_ip(tuple, nth)?,
        u16::from_be_bytes(*port.first_chunk()?),
    ))
}

/// Deletes the stale ones among this network namespace's connections of TCP and UDP, so that their next
/// packets meet today's translations. Returns how many there were.
pub fn delete_matching_tcp_udp_flows(
    mut is_stale: impl FnMut(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    delete_matching_flows(&DUMP_ALL_FILTER, ConntrackFlow::parse, |flow| {
        is_stale(&flow).then_some(flow.name)
    })
}

/// The start of a request for the connections of one family.
fn build_family_filter(family: IpFamily) -> AttributeWriter {
    let family = match family {
        IpFamily::V4 => libc::AF_INET,
        IpFamily::V6 => libc::AF_INET6,
    };
    AttributeWriter::with_header(&[family as u8, 0, 0, 0])
}

/// Like [`delete_matching_tcp_udp_flows`], for the UDP flows of one family. Since Linux 5.8 the kernel lists no others,
/// so the many connections of TCP cost little.
pub fn delete_matching_udp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let mut filter = build_family_filter(family);
    filter.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_PROTO, |it| {
            it.put(CTA_PROTO_NUM, &[L4Protocol::Udp as u8]);
        });
    });
    filter.put_nested(CTA_FILTER, |it| {
        it.put(
            CTA_FILTER_ORIG_FLAGS,
            &CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes(),
        );
    });
    delete_matching_flows(&filter.0, ConntrackFlow::parse, |flow| {
        (flow.transport == L4Protocol::Udp && is_stale(&flow)).then_some(flow.name)
    })
}

/// Like [`delete_matching_tcp_udp_flows`], for the unanswered TCP connections of servers that have an overdue one.
/// Those of other servers stay, because their answers may be on the way. Since Linux 5.15 the kernel lists no answered
/// connections.
pub fn delete_unreplied_tcp_flows(
    family: IpFamily,
    is_stale: impl Fn(&ConntrackFlow) -> bool,
) -> KernelResult<usize> {
    let full = read_sysctl_u32("net/netfilter/nf_conntrack_tcp_timeout_syn_sent").unwrap_or(120);
    let mut filter = build_family_filter(family);
    filter.put(CTA_STATUS, &0_u32.to_be_bytes());
    filter.put(CTA_STATUS_MASK, &IPS_SEEN_REPLY.to_be_bytes());
    let silent = RefCell::new(BTreeSet::new());
    let read = |body: &[u8]| {
        let flow = ConntrackFlow::parse(body)?;
        let all = AttributeReader(body.get(4..)?);
        let is_unanswered = all.find_be32(CTA_STATUS)? & IPS_SEEN_REPLY == 0;
        let is_meant = flow.transport == L4Protocol::Tcp && is_unanswered && is_stale(&flow);
        if is_meant && full.saturating_sub(all.find_be32(CTA_TIMEOUT)?) >= SYN_REPLY_TIMEOUT_SECS {
            silent.borrow_mut().insert(flow.answerer.ip());
        }
        is_meant.then_some(flow)
    };
    delete_matching_flows(&filter.0, read, |flow| {
        let is_silent = silent.borrow().contains(&flow.answerer.ip());
        is_silent.then_some(flow.name)
    })
}

/// Deletes this network namespace's connections of all protocols whose client or server has one of these addresses.
/// The kernel's own filter cannot be used: in many releases it inverts the comparison for IPv6.
pub fn delete_flows_by_address(all: &BTreeSet<IpAddr>) -> KernelResult<usize> {
    if all.is_empty() {
        return Ok(0);
    }
    let read = |body: &[u8]| {
        let entry = AttributeReader(body.get(4..)?);
        let tuples = [CTA_TUPLE_ORIG, CTA_TUPLE_REPLY].into_iter();
        let mut ends =
            tuples.filter_map(|kind| parse_tuple_src_or_dst_ip(entry.find_nested(kind)?, 0));
        ends.any(|ip| all.contains(&ip))
            .then(|| build_flow_key(body))?
    };
    delete_matching_flows(&DUMP_ALL_FILTER, read, Some)
}

/// Deletes the connections of all protocols from each of these addresses, except those whose source is translated to
/// the second address, and those whose destination is translated.
pub fn delete_flows_with_stale_snat(
    sources: &BTreeMap<IpAddr, Option<IpAddr>>,
) -> KernelResult<usize> {
    let read = |body: &[u8]| {
        let entry = AttributeReader(body.get(4..)?);
        let first = entry.find_nested(CTA_TUPLE_ORIG)?;
        let reply = entry.find_nested(CTA_TUPLE_REPLY)?;
        let kept = *sources.get(&parse_tuple_src_or_dst_ip(first, 0)?)?;
        let is_stale = parse_tuple_src_or_dst_ip(first, 1) == parse_tuple_src_or_dst_ip(reply, 0)
            && parse_tuple_src_or_dst_ip(reply, 1) != kept;
        is_stale.then(|| build_flow_key(body))?
    };
    delete_matching_flows(&DUMP_ALL_FILTER, read, Some)
}

/// Lists the connections that pass `filter` with `read`, and deletes those for which `pick` gives a name.
fn delete_matching_flows<T>(
    filter: &[u8],
    read: impl Fn(&[u8]) -> Option<T>,
    pick: impl FnMut(T) -> Option<Vec<u8>>,
) -> KernelResult<usize> {
    let listed = NetlinkSocket::open_protocol(NETLINK_NETFILTER).and_then(|mut socket| {
        let flows = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_DUMP, filter),
            read,
        )?;
        Ok((socket, flows))
    });
    let (mut socket, flows) = match listed {
        // The answers of a kernel without connection tracking.
        Err(error) if matches!(error.errno, libc::EINVAL | libc::EPROTONOSUPPORT) => return Ok(0),
        listed => listed?,
    };
    let mut count = 0;
    for name in flows.into_iter().filter_map(pick) {
        let deleted = socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, &name),
            |_| None::<()>,
        );
        count += usize::from(false_if_not_found(deleted.map(drop))?);
    }
    Ok(count)
}

/// The number of open connections of each server's address in this network namespace: those of TCP that are not
/// closing, and those of UDP with a recent packet.
pub fn count_open_flows_by_server() -> KernelResult<BTreeMap<IpAddr, usize>> {
    // Each packet sets an entry's timeout to one of these, so the time that is left tells its age.
    let short = read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout").unwrap_or(30);
    let long = read_sysctl_u32("net/netfilter/nf_conntrack_udp_timeout_stream").unwrap_or(120);
    let server = |body: &[u8]| {
        let flow = ConntrackFlow::parse(body)?;
        let all = AttributeReader(body.get(4..)?);
        let status = all.find_be32(CTA_STATUS)?;
        let is_open = match flow.transport {
            L4Protocol::Tcp => {
                let tcp = all
                    .find_nested(CTA_PROTOINFO)?
                    .find_nested(CTA_PROTOINFO_TCP)?;
                let state = tcp.find(CTA_PROTOINFO_TCP_STATE)?.first()?;
                status & IPS_SEEN_REPLY != 0 && TCP_OPEN_STATES.contains(state)
            }
            L4Protocol::Udp => {
                let full = if status & IPS_ASSURED == 0 {
                    short
                } else {
                    long
                };
                full.saturating_sub(all.find_be32(CTA_TIMEOUT)?) <= UDP_OPEN_MAX_IDLE_SECS
            }
        };
        is_open.then(|| flow.answerer.ip())
    };
    let listed = NetlinkSocket::open_protocol(NETLINK_NETFILTER).and_then(|mut socket| {
        socket.send_request(
            NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &[0; 4]),
            server,
        )
    });
    let servers = match listed {
        Err(error) if matches!(error.errno, libc::EINVAL | libc::EPROTONOSUPPORT) => Vec::new(),
        listed => listed?,
    };
    let mut counts = BTreeMap::new();
    for ip in servers {
        *counts.entry(ip).or_default() += 1;
    }
    Ok(counts)
}

/// Whether this host has given the echo requests with that id another source address. An address is
/// only translated for a connection that is tracked.
pub fn is_ping_source_natted(source: IpAddr, to: IpAddr, id: u16) -> KernelResult<bool> {
    // The first of the attributes for source and destination, and of those for id, type and code.
    let (family, ip, icmp, protocol, echo) = match to {
        IpAddr::V4(_) => (libc::AF_INET, 1, 4, 1, 8),
        IpAddr::V6(_) => (libc::AF_INET6, 3, 7, 58, 128),
    };
    let mut body = AttributeWriter::with_header(&[family as u8, 0, 0, 0]);
    body.put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(CTA_TUPLE_IP, |ends| {
            ends.put(ip, &ip_to_bytes(source));
            ends.put(ip + 1, &ip_to_bytes(to));
        });
        tuple.put_nested(CTA_TUPLE_PROTO, |ping| {
            ping.put(CTA_PROTO_NUM, &[protocol]);
            ping.put(icmp, &id.to_be_bytes());
            ping.put(icmp + 1, &[echo]);
            ping.put(icmp + 2, &[0]);
        });
    });
    let status = |body: &[u8]| AttributeReader(body.get(4..)?).find_be32(CTA_STATUS);
    let request = NetlinkRequest::new(IPCTNL_MSG_CT_GET, NLM_F_ACK, &body.0);
    match NetlinkSocket::open_protocol(NETLINK_NETFILTER)?.send_request(request, status) {
        // EINVAL is the answer of a kernel without connection tracking.
        Err(error) if error.is_not_found() || error.errno == libc::EINVAL => Ok(false),
        found => Ok(found?.iter().any(|status| status & IPS_SRC_NAT != 0)),
    }
}
