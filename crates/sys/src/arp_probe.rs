//! Asks neighbours for their MACs, with ARP requests (RFC 826) and neighbour solicitations (RFC
//! 4861 section 7.2). netpipe builds the frames itself, so the kernel's neighbour table, which
//! other programs use, is not changed.
//!
//! A *DAD probe* (duplicate address detection) has no source address, and any reply means that the
//! address is taken. Where a neighbour is supposed to answer, such as a gateway,
//! `probe_neighbours_by_arp_or_ndp` sends ordinary requests. The code calls both kinds a *query*.

mod vlan;

pub use vlan::probe_addresses_in_vlan;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use etherparse::{ArpHardwareId, ArpOperation, ArpPacket, EtherType, Icmpv6Type, PacketBuilder};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::netlink::KernelResult;
use crate::signal::Interrupt;
use crate::socket::{attach_bpf_filter, bpf_instruction};
use netpipe_base::{Result, ResultExt};
use netpipe_spec::Mac;

/// How long to wait for a reply before sending a query again: half of the kernel's interval
/// (`RETRANS_TIMER` in RFC 4861 section 10).
const QUERY_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(500);

/// The retransmit interval for DAD probes. It is short because the caller is waiting: three probes
/// are sent within [`PROBE_TIMEOUT`].
const PROBE_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// How long a DAD probe waits for a reply. RFC 5227 section 1.1 allows up to 7 s, because the network
/// may be starting along with the host. A running host replies within milliseconds.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How many frames to read before checking the deadline and signals again. Without a limit, frames
/// could arrive faster than they are read.
const MAX_FRAMES_PER_READ: u32 = 256;

// Offsets from the start of an Ethernet frame.
const SOURCE_MAC_OFFSET: usize = 6;
const ETHER_TYPE_OFFSET: usize = 12;
const ARP_PROTOCOL_OFFSET: usize = 16;
const ARP_SENDER_IP_OFFSET: usize = 28;
const NEXT_HEADER_OFFSET: usize = 20;
const ICMPV6_TYPE_OFFSET: usize = 54;
const ND_TARGET_IP_OFFSET: usize = 62;

const ETHER_TYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHER_TYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const IPPROTO_ICMPV6: u8 = 58;
const ND_NEIGHBOR_ADVERT: u8 = 136;

/// The fields of an ARP reply from its protocol type on: IPv4, address lengths of six and four
/// octets, and the operation "reply" (RFC 826).
const ARP_IPV4_REPLY_FIELDS: [u8; 6] = [8, 0, 6, 4, 0, 2];

/// The type, and the length in units of 8 bytes, of the source link-layer address option (RFC 4861
/// section 4.6.1).
const SOURCE_MAC_OPTION_HEADER: [u8; 2] = [1, 1];

/// The size of the shortest Ethernet frame, without its checksum.
const MIN_FRAME_BYTES: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourQuery {
    pub neighbour: IpAddr,
    /// The local address to which the neighbour replies.
    pub source: IpAddr,
}

impl NeighbourQuery {
    /// Creates a query that checks whether an address is in use: an ARP probe (RFC 5227 section
    /// 2.1.1), or a solicitation for duplicate address detection (RFC 4862 section 5.4.2).
    fn new_dad_probe(neighbour: IpAddr) -> Self {
        let source: IpAddr = match neighbour {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Self { neighbour, source }
    }

    fn build_frame(&self, mac: Mac) -> Vec<u8> {
        match (self.neighbour, self.source) {
            (IpAddr::V4(neighbour), IpAddr::V4(source)) => {
                build_arp_request(mac, neighbour, source)
            }
            (IpAddr::V6(neighbour), IpAddr::V6(source)) => {
                build_neighbour_solicitation(mac, neighbour, source)
            }
            // The two addresses are of different families, so no neighbour could reply.
            _ => Vec::new(),
        }
    }
}

#[derive(Debug, Default)]
pub struct NeighbourReplies {
    pub responders: Vec<IpAddr>,
    /// The MAC of each neighbour in `responders`, in the same order.
    pub macs: Vec<Mac>,
    /// The packet sockets that are no longer needed, but still open. Closing each takes about 15
    /// ms, an RCU grace period (`packet_release` in net/packet/af_packet.c), so the caller chooses
    /// when to drop them.
    pub used_sockets: Vec<OwnedFd>,
}

#[derive(Debug, Clone, Copy)]
pub struct ProbeSourceInterface {
    index: u32,
    mac: Mac,
}

impl ProbeSourceInterface {
    pub const fn new(index: u32, mac: Mac) -> Self {
        Self { index, mac }
    }
}

/// Sends the queries until all neighbours have replied or `deadline` passes. Changes nothing on the
/// system.
pub fn probe_neighbours_by_arp_or_ndp(
    interface: ProbeSourceInterface,
    queries: &[NeighbourQuery],
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    query_with_retransmits(
        interface,
        queries,
        QUERY_RETRANSMIT_INTERVAL,
        deadline.saturating_duration_since(Instant::now()),
        interrupt,
    )
}

/// Checks which of `ips` are in use on the link. Takes the full `PROBE_TIMEOUT` if any address is
/// unused.
pub fn probe_addresses_in_use(
    interface: ProbeSourceInterface,
    ips: &[IpAddr],
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    probe_ips_in_use_with_timeout(PROBE_TIMEOUT, interface, ips, interrupt)
}

/// Checks which of `ips` reply on the link within `timeout`.
pub fn probe_ips_in_use_with_timeout(
    timeout: Duration,
    interface: ProbeSourceInterface,
    ips: &[IpAddr],
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    let queries: Vec<_> = ips.iter().copied().map(NeighbourQuery::new_dad_probe).collect();
    query_with_retransmits(interface, &queries, PROBE_RETRANSMIT_INTERVAL, timeout, interrupt)
}

/// Sends one probe, and returns the distinct MACs that reply for `ip`; more than one means an
/// address conflict. Waits for `PROBE_TIMEOUT`, or for `wait_after_reply` after the first reply.
pub fn probe_macs_using_ip(
    ip: IpAddr,
    interface: ProbeSourceInterface,
    wait_after_reply: Option<Duration>,
    interrupt: &Interrupt,
) -> Result<Vec<Mac>> {
    let error_context = || "cannot probe the neighbours".to_owned();
    let query = NeighbourQuery::new_dad_probe(ip);
    let sockets = open_reply_sockets(interface.index, &[query]).or_fail_with(error_context)?;

    let mut deadline = Instant::now() + PROBE_TIMEOUT;
    let mut macs = Vec::new();
    // One query has one address family, so there is exactly one socket.
    for socket in &sockets {
        send_frame_ignoring_transient_errors(
            socket,
            interface.index,
            &query.build_frame(interface.mac),
        )
        .or_fail_with(error_context)?;
        while Instant::now() < deadline {
            interrupt
                .wait_any_readable(&[socket.as_fd()], Some(deadline))
                .or_fail_with(error_context)?;
            interrupt.fail_if_interrupted()?;
            read_macs_from_queued_replies(socket, ip, &mut macs).or_fail_with(error_context)?;
            if let Some(wait) = wait_after_reply.filter(|_| !macs.is_empty()) {
                deadline = deadline.min(Instant::now() + wait);
            }
        }
    }

    crate::process::close_sockets_in_background(sockets);
    Ok(macs)
}

/// Appends the MAC of each queued reply from `ip` to `macs`, unless it is listed already.
///
/// Unlike `collect_pending_replies`, this keeps several MACs for one address. It reads a bounded
/// number of frames, so that a flood cannot make the caller miss its deadline or a signal.
fn read_macs_from_queued_replies(
    socket: &OwnedFd,
    ip: IpAddr,
    macs: &mut Vec<Mac>,
) -> KernelResult<()> {
    for _ in 0..MAX_FRAMES_PER_READ {
        match read_reply_nonblocking(socket)? {
            FrameRead::QueueEmpty => break,
            FrameRead::NotAReply => {}
            FrameRead::Reply { sender, mac } => {
                if sender == ip && !macs.contains(&mac) {
                    macs.push(mac);
                }
            }
        }
    }
    Ok(())
}

/// Sends the unanswered queries every `retransmit_interval`, until all neighbours have replied or
/// `timeout` has passed since the first were sent, which is not an error.
fn query_with_retransmits(
    interface: ProbeSourceInterface,
    queries: &[NeighbourQuery],
    retransmit_interval: Duration,
    timeout: Duration,
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    let error_context = || "cannot probe the neighbours".to_owned();
    // Open the sockets before anything is sent, so that no reply is missed.
    let mut replies = NeighbourReplies {
        used_sockets: open_reply_sockets(interface.index, queries).or_fail_with(error_context)?,
        ..NeighbourReplies::default()
    };

    let mut next_send = Instant::now();
    let mut deadline = None;
    loop {
        let unanswered = unanswered_queries(queries, &replies.responders);
        if unanswered.is_empty() {
            break;
        }

        interrupt.fail_if_interrupted()?;
        let now = Instant::now();
        if deadline.is_some_and(|deadline| now >= deadline) {
            break;
        }

        if now >= next_send {
            // Send all queries through the first socket: a packet socket can send frames of any
            // protocol.
            send_queries(&replies.used_sockets[0], interface, &unanswered)
                .or_fail_with(error_context)?;
            next_send = now + retransmit_interval;
        }

        let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);
        let sockets: Vec<_> = replies.used_sockets.iter().map(AsFd::as_fd).collect();
        interrupt
            .wait_any_readable(&sockets, Some(next_send.min(deadline)))
            .or_fail_with(error_context)?;
        interrupt.fail_if_interrupted()?;

        for socket in &replies.used_sockets {
            collect_pending_replies(socket, queries, &mut replies.responders, &mut replies.macs)
                .or_fail_with(error_context)?;
        }
    }

    Ok(replies)
}

fn send_queries(
    socket: &OwnedFd,
    interface: ProbeSourceInterface,
    queries: &[NeighbourQuery],
) -> KernelResult<()> {
    for query in queries {
        let frame = query.build_frame(interface.mac);
        send_frame_ignoring_transient_errors(socket, interface.index, &frame)?;
    }
    Ok(())
}

/// Opens one packet socket for each address family in `queries`.
fn open_reply_sockets(link_index: u32, queries: &[NeighbourQuery]) -> KernelResult<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    if queries.iter().any(|query| query.neighbour.is_ipv4()) {
        sockets.push(open_packet_socket(link_index, libc::ETH_P_ARP, None)?);
    }
    if queries.iter().any(|query| query.neighbour.is_ipv6()) {
        let filter = &mut neighbour_advert_bpf_filter();
        sockets.push(open_packet_socket(link_index, libc::ETH_P_IPV6, Some(filter))?);
    }
    Ok(sockets)
}

/// Reads a bounded number of queued frames without blocking, and appends the address and MAC of
/// each queried neighbour that replies for the first time.
fn collect_pending_replies(
    socket: &OwnedFd,
    queries: &[NeighbourQuery],
    responders: &mut Vec<IpAddr>,
    macs: &mut Vec<Mac>,
) -> KernelResult<()> {
    for _ in 0..MAX_FRAMES_PER_READ {
        let (ip, mac) = match read_reply_nonblocking(socket)? {
            FrameRead::QueueEmpty => break,
            FrameRead::NotAReply => continue,
            FrameRead::Reply { sender, mac } => (sender, mac),
        };

        if queries.iter().any(|query| query.neighbour == ip) && !responders.contains(&ip) {
            responders.push(ip);
            macs.push(mac);
        }
    }
    Ok(())
}

fn unanswered_queries(queries: &[NeighbourQuery], answered: &[IpAddr]) -> Vec<NeighbourQuery> {
    queries.iter().filter(|query| !answered.contains(&query.neighbour)).copied().collect()
}

/// Opens a packet socket that receives the interface's frames of `protocol`. The optional BPF
/// `filter` keeps unrelated frames on a busy link from filling the socket's buffer.
pub(super) fn open_packet_socket(
    link_index: u32,
    protocol: i32,
    filter: Option<&mut [libc::sock_filter]>,
) -> KernelResult<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    // With no protocol (`None`), the socket receives nothing until it is bound. So no frame gets in
    // before the filter is attached.
    let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    if let Some(instructions) = filter {
        attach_bpf_filter(&socket, instructions)?;
    }

    let address = build_sockaddr_ll(link_index, protocol);
    // SAFETY: the address is live for the call, with its true length.
    #[allow(unsafe_code)]
    let status = unsafe {
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length)
    };
    Errno::result(status)?;
    Ok(socket)
}

fn build_sockaddr_ll(link_index: u32, protocol: i32) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (protocol as u16).to_be(),
        sll_ifindex: link_index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}

/// Returns a classic BPF filter (linux/filter.h) that accepts only ICMPv6 packets of type 136,
/// neighbour advertisements.
fn neighbour_advert_bpf_filter() -> [libc::sock_filter; 6] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};

    let load_byte_at =
        |offset: usize| bpf_instruction(BPF_LD | BPF_B | BPF_ABS, offset as u32, 0, 0);
    // The last two arguments of a BPF jump say how many instructions to skip: first if the test
    // holds, then if it fails.
    let skip_unless_equal = |value: u8, instructions: u8| {
        bpf_instruction(BPF_JMP | BPF_JEQ, value.into(), 0, instructions)
    };
    // A filter returns how many bytes of the frame to keep.
    let accept_frame = bpf_instruction(BPF_RET, u32::MAX, 0, 0);
    let drop_frame = bpf_instruction(BPF_RET, 0, 0, 0);

    // Both skips land on `drop_frame`.
    [
        load_byte_at(NEXT_HEADER_OFFSET),
        skip_unless_equal(IPPROTO_ICMPV6, 3),
        load_byte_at(ICMPV6_TYPE_OFFSET),
        skip_unless_equal(ND_NEIGHBOR_ADVERT, 1),
        accept_frame,
        drop_frame,
    ]
}

/// Sends a query's frame, and treats a link that cannot send at the moment like a neighbour that
/// does not reply.
fn send_frame_ignoring_transient_errors(
    socket: &OwnedFd,
    link_index: u32,
    frame: &[u8],
) -> KernelResult<()> {
    match send_raw_ethernet_frame(socket, link_index, frame) {
        Err(Errno::ENETDOWN | Errno::ENOBUFS | Errno::EAGAIN) => Ok(()),
        result => Ok(result?),
    }
}

pub(super) fn send_raw_ethernet_frame(
    socket: &OwnedFd,
    link_index: u32,
    frame: &[u8],
) -> nix::Result<()> {
    // The protocol is left 0, because the frame has its own Ethernet header.
    let address = build_sockaddr_ll(link_index, 0);
    // SAFETY: the frame and the address are live for the call, with their true lengths.
    #[allow(unsafe_code)]
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const address).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    Errno::result(sent).map(drop)
}

enum FrameRead {
    QueueEmpty,
    NotAReply,
    Reply { sender: IpAddr, mac: Mac },
}

fn read_reply_nonblocking(socket: &OwnedFd) -> KernelResult<FrameRead> {
    // A longer frame is cut off, which is harmless: the fields that identify a reply are all in the
    // first 78 bytes.
    let mut frame = [0; 128];
    let length = match nix::unistd::read(socket, &mut frame) {
        Ok(length) => length,
        // No frame is waiting, a signal has interrupted the read, or the link is down. Report an
        // empty queue: the caller checks for signals and for its deadline.
        Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => return Ok(FrameRead::QueueEmpty),
        Err(errno) => return Err(errno.into()),
    };

    match frame.get(..length).and_then(parse_reply_sender) {
        Some((sender, mac)) => Ok(FrameRead::Reply { sender, mac }),
        None => Ok(FrameRead::NotAReply),
    }
}

/// Returns the address that an ARP reply or neighbour advertisement announces, and the frame's
/// source MAC. Returns `None` for any other frame.
pub(super) fn parse_reply_sender(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let mac = Mac(bytes_at(frame, SOURCE_MAC_OFFSET)?);
    match bytes_at::<2>(frame, ETHER_TYPE_OFFSET)? {
        ETHER_TYPE_ARP => {
            let ip: [u8; 4] = bytes_at(frame, ARP_SENDER_IP_OFFSET)?;
            let is_reply = bytes_at::<6>(frame, ARP_PROTOCOL_OFFSET)? == ARP_IPV4_REPLY_FIELDS;
            is_reply.then(|| (ip.into(), mac))
        }
        ETHER_TYPE_IPV6 => {
            let ip: [u8; 16] = bytes_at(frame, ND_TARGET_IP_OFFSET)?;
            let is_advertisement = frame.get(NEXT_HEADER_OFFSET) == Some(&IPPROTO_ICMPV6)
                && frame.get(ICMPV6_TYPE_OFFSET) == Some(&ND_NEIGHBOR_ADVERT);
            is_advertisement.then(|| (ip.into(), mac))
        }
        _ => None,
    }
}

fn bytes_at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..offset + N)?.try_into().ok()
}

pub(super) fn build_arp_request(mac: Mac, neighbour: Ipv4Addr, source: Ipv4Addr) -> Vec<u8> {
    let body = ArpPacket::new(
        ArpHardwareId::ETHERNET,
        EtherType::IPV4,
        ArpOperation::REQUEST,
        &mac.0,
        &source.octets(),
        // The neighbour's MAC is what the request asks for, so its field is zero.
        &[0; 6],
        &neighbour.octets(),
    );

    let mut frame = Vec::with_capacity(MIN_FRAME_BYTES);
    if let Ok(body) = body {
        // Writing into a vector cannot fail.
        let _ = PacketBuilder::ethernet2(mac.0, [0xff; 6]).arp(body).write(&mut frame);
    }
    frame.resize(frame.len().max(MIN_FRAME_BYTES), 0);
    frame
}

/// Builds a solicitation to the neighbour's solicited-node multicast group (RFC 4291 section
/// 2.7.1). Includes the source link-layer address option (type 1), unless `source` is unspecified
/// (RFC 4861 section 4.3).
fn build_neighbour_solicitation(mac: Mac, neighbour: Ipv6Addr, source: Ipv6Addr) -> Vec<u8> {
    // The solicited-node group and its MAC both end in the last three bytes of the neighbour's
    // address.
    let [.., a, b, c] = neighbour.octets();
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];

    let mut body = Vec::with_capacity(24);
    body.extend(neighbour.octets());
    if !source.is_unspecified() {
        body.extend(SOURCE_MAC_OPTION_HEADER);
        body.extend(mac.0);
    }

    let mut frame = Vec::with_capacity(86);
    // A hop limit of 255 proves to receivers that no router forwarded the packet.
    let _ = PacketBuilder::ethernet2(mac.0, [0x33, 0x33, 0xff, a, b, c])
        .ipv6(source.octets(), group, 255)
        .icmpv6(Icmpv6Type::NeighborSolicitation)
        .write(&mut frame, &body);
    frame
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::{
        ICMPV6_TYPE_OFFSET, ND_NEIGHBOR_ADVERT, NEXT_HEADER_OFFSET, NeighbourQuery,
        parse_reply_sender,
    };
    use netpipe_spec::Mac;

    #[test]
    fn a_probe_names_no_sender() {
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        let v4 = NeighbourQuery::new_dad_probe("10.0.0.1".parse().unwrap()).build_frame(mac);
        assert_eq!(v4[28..32], [0; 4]);

        // A solicitation of 24 bytes has no option.
        let v6 = NeighbourQuery::new_dad_probe("fd00::1".parse().unwrap()).build_frame(mac);
        assert_eq!((v6.len(), &v6[22..38]), (14 + 40 + 24, &[0; 16][..]));
    }

    /// A change of one byte in a frame.
    struct BytePatch {
        offset: usize,
        value: u8,
    }

    /// Checks that the frame of `query` parses as a reply from `sender` only after `into_reply`,
    /// and no longer when it is truncated, or after `corruption`.
    fn assert_only_intact_reply_parses(
        query: NeighbourQuery,
        sender: &str,
        into_reply: &BytePatch,
        corruption: &BytePatch,
    ) {
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        let mut frame = query.build_frame(mac);
        assert!(frame.len() >= 60);
        assert_eq!(parse_reply_sender(&frame), None);

        frame[into_reply.offset] = into_reply.value;
        assert_eq!(parse_reply_sender(&frame), Some((sender.parse().unwrap(), mac)));
        assert_eq!(parse_reply_sender(&frame[..frame.len() / 2]), None);

        frame[corruption.offset] = corruption.value;
        assert_eq!(parse_reply_sender(&frame), None);
    }

    #[test]
    fn only_an_intact_arp_reply_has_a_sender() {
        let source = "10.0.0.2";
        let query = NeighbourQuery {
            neighbour: "10.0.0.1".parse().unwrap(),
            source: source.parse().unwrap(),
        };
        let reply_operation = BytePatch { offset: 21, value: 2 };
        let wrong_ip_length = BytePatch { offset: 19, value: 16 };
        assert_only_intact_reply_parses(query, source, &reply_operation, &wrong_ip_length);
    }

    #[test]
    fn only_an_intact_neighbour_advertisement_has_a_sender() {
        let neighbour = "fd00::1";
        let query = NeighbourQuery {
            neighbour: neighbour.parse().unwrap(),
            source: "fd00::2".parse().unwrap(),
        };
        let advertisement_type =
            BytePatch { offset: ICMPV6_TYPE_OFFSET, value: ND_NEIGHBOR_ADVERT };
        let wrong_next_header = BytePatch { offset: NEXT_HEADER_OFFSET, value: 16 };
        assert_only_intact_reply_parses(query, neighbour, &advertisement_type, &wrong_next_header);
    }

    #[test]
    fn endless_frames_do_not_hold_the_search_for_macs() {
        let flood = std::fs::File::open("/dev/zero").unwrap().into();
        let mut macs = Vec::new();
        super::read_macs_from_queued_replies(&flood, "10.0.0.1".parse().unwrap(), &mut macs)
            .unwrap();
        assert_eq!(macs, []);
    }
}
