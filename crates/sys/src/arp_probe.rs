//! Asking neighbours whether they are there: ARP requests (RFC 826) and neighbour
//! solicitations (RFC 4861 section 7.2) of netpipe's own, so that the kernel's neighbour
//! table, which others use, stays as it is.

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
use netpipe_spec::{Mac, default_route_prefix};

/// How long an answer is waited for before the question is asked again: half of what the
/// kernel waits (`RETRANS_TIMER` in RFC 4861 section 10).
const QUERY_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(500);

/// The same for a probe, whose asker waits for it. Three go out within [`PROBE_TIMEOUT`].
const PROBE_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// How long a probe waits for an answer. RFC 5227 section 1.1 takes up to 7 s, for hosts that come
/// up on a network which does too; one that is up answers within milliseconds.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How many frames are read before the time and the signals are looked at again: others may
/// send faster than they are read.
const MAX_FRAMES_PER_READ: u32 = 256;

/// The address to ask for, and the sender's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourQuery {
    pub neighbour: IpAddr,
    /// The address of this host that it answers to.
    pub source: IpAddr,
}

impl NeighbourQuery {
    /// Whether anybody has an address: an ARP probe (RFC 5227 section 2.1.1), or the solicitation
    /// of duplicate address detection (RFC 4862 section 5.4.2).
    fn new_dad_probe(neighbour: IpAddr) -> Self {
        let source = default_route_prefix(neighbour).ip();
        Self { neighbour, source }
    }
}

#[derive(Debug, Default)]
pub struct NeighbourReplies {
    pub from: Vec<IpAddr>,
    /// The MAC of each, in the same order.
    pub macs: Vec<Mac>,
    /// The sockets that were used. To close one takes an RCU grace period, some 15 ms
    /// (`packet_release` in net/packet/af_packet.c), so whoever gets them decides when.
    pub spent: Vec<OwnedFd>,
}

/// The interface by which questions are sent, and their source MAC.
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

/// Asks until all have answered or the time has come.
/// Nothing of the system is changed.
pub fn probe_neighbours_by_arp_or_ndp(
    by: ProbeSourceInterface,
    questions: &[NeighbourQuery],
    end: Instant,
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    query_with_retransmits(by, questions, QUERY_RETRANSMIT_INTERVAL, end, interrupt)
}

/// Asks who has these addresses. Where nobody has one, it takes
/// as long as `PROBE_TIMEOUT` says.
pub fn probe_addresses_in_use(
    by: ProbeSourceInterface,
    ips: &[IpAddr],
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    let questions: Vec<_> = ips
        .iter()
        .copied()
        .map(NeighbourQuery::new_dad_probe)
        .collect();
    let end = Instant::now() + PROBE_TIMEOUT;
    query_with_retransmits(by, &questions, PROBE_RETRANSMIT_INTERVAL, end, interrupt)
}

/// The MACs of all who have an address, each once: there should be one. It takes as long as `PROBE_TIMEOUT` says.
pub fn probe_macs_using_ip(
    ip: IpAddr,
    by: ProbeSourceInterface,
    interrupt: &Interrupt,
) -> Result<Vec<Mac>> {
    let cannot = || "cannot ask the neighbours".to_owned();
    let question = NeighbourQuery::new_dad_probe(ip);
    let sockets = open_reply_sockets(by.index, &[question]).or_fail_with(cannot)?;
    let end = Instant::now() + PROBE_TIMEOUT;
    let mut macs = Vec::new();
    for socket in &sockets {
        send_frame_ignoring_transient_errors(socket, by.index, &question.build_frame(by.mac))
            .or_fail_with(cannot)?;
        while Instant::now() < end {
            interrupt
                .wait_any_readable(&[socket.as_fd()], Some(end))
                .or_fail_with(cannot)?;
            interrupt.fail_if_interrupted()?;
            read_macs_from_queued_replies(socket, ip, &mut macs).or_fail_with(cannot)?;
        }
    }
    Ok(macs)
}

/// Reads a bounded number of frames, so that a flood cannot keep the caller from its deadline or a signal.
fn read_macs_from_queued_replies(
    socket: &OwnedFd,
    ip: IpAddr,
    macs: &mut Vec<Mac>,
) -> KernelResult<()> {
    for _ in 0..MAX_FRAMES_PER_READ {
        match read_reply_nonblocking(socket)? {
            None => break,
            Some(Some((sender, mac))) if sender == ip && !macs.contains(&mac) => macs.push(mac),
            Some(_) => {}
        }
    }
    Ok(())
}

fn query_with_retransmits(
    by: ProbeSourceInterface,
    questions: &[NeighbourQuery],
    pace: Duration,
    end: Instant,
    interrupt: &Interrupt,
) -> Result<NeighbourReplies> {
    let cannot = || "cannot ask the neighbours".to_owned();
    let mut answers = NeighbourReplies {
        spent: open_reply_sockets(by.index, questions).or_fail_with(cannot)?,
        ..NeighbourReplies::default()
    };
    let mut again = Instant::now();
    while let Some(left) = unanswered_queries(questions, &answers.from) {
        interrupt.fail_if_interrupted()?;
        let now = Instant::now();
        if now >= end {
            break;
        }
        if now >= again {
            for question in left {
                let frame = question.build_frame(by.mac);
                // Any of the sockets can send any frame.
                send_frame_ignoring_transient_errors(&answers.spent[0], by.index, &frame)
                    .or_fail_with(cannot)?;
            }
            again = now + pace;
        }
        let sockets: Vec<_> = answers.spent.iter().map(AsFd::as_fd).collect();
        let slept = interrupt.wait_any_readable(&sockets, Some(again.min(end)));
        slept.or_fail_with(cannot)?;
        interrupt.fail_if_interrupted()?;
        for socket in &answers.spent {
            collect_pending_replies(socket, questions, &mut answers.from, &mut answers.macs)
                .or_fail_with(cannot)?;
        }
    }
    Ok(answers)
}

/// One for each family that is asked for.
fn open_reply_sockets(link: u32, questions: &[NeighbourQuery]) -> KernelResult<Vec<OwnedFd>> {
    let mut opened = Vec::new();
    if questions.iter().any(|q| q.neighbour.is_ipv4()) {
        opened.push(open_packet_socket(link, libc::ETH_P_ARP, None)?);
    }
    if questions.iter().any(|q| q.neighbour.is_ipv6()) {
        let filter = &mut neighbour_advert_bpf_filter();
        opened.push(open_packet_socket(link, libc::ETH_P_IPV6, Some(filter))?);
    }
    Ok(opened)
}

/// Takes the answers that are there.
fn collect_pending_replies(
    socket: &OwnedFd,
    questions: &[NeighbourQuery],
    from: &mut Vec<IpAddr>,
    macs: &mut Vec<Mac>,
) -> KernelResult<()> {
    for _ in 0..MAX_FRAMES_PER_READ {
        let Some(heard) = read_reply_nonblocking(socket)? else {
            break;
        };
        let Some((ip, mac)) = heard else { continue };
        // Many an answer may come to one question.
        if questions.iter().any(|q| q.neighbour == ip) && !from.contains(&ip) {
            from.push(ip);
            macs.push(mac);
        }
    }
    Ok(())
}

fn unanswered_queries(
    questions: &[NeighbourQuery],
    answered: &[IpAddr],
) -> Option<Vec<NeighbourQuery>> {
    let waits = |q: &&NeighbourQuery| !answered.contains(&q.neighbour);
    let left: Vec<_> = questions.iter().filter(waits).copied().collect();
    (!left.is_empty()).then_some(left)
}

/// A socket that gets the frames of that protocol which pass the interface, of them those that
/// the filter lets through: a busy link would fill it with others.
pub(super) fn open_packet_socket(
    link: u32,
    protocol: i32,
    filter: Option<&mut [libc::sock_filter]>,
) -> KernelResult<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    if let Some(steps) = filter {
        attach_bpf_filter(&socket, steps)?;
    }
    let address = build_sockaddr_ll(link, protocol);
    // SAFETY: the address is live for the call, with its true length.
    #[allow(unsafe_code)]
    let status = unsafe {
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length)
    };
    Errno::result(status)?;
    Ok(socket)
}

fn build_sockaddr_ll(link: u32, protocol: i32) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (protocol as u16).to_be(),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}

/// A filter of the kernel's (linux/filter.h): next header ICMPv6, type 136.
fn neighbour_advert_bpf_filter() -> [libc::sock_filter; 6] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    [
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, NEXT_HEADER_OFFSET as u32, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, IPPROTO_ICMPV6.into(), 0, 3),
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, ICMPV6_TYPE_OFFSET as u32, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ND_NEIGHBOR_ADVERT.into(), 0, 1),
        bpf_instruction(BPF_RET, u32::MAX, 0, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),
    ]
}

fn send_frame_ignoring_transient_errors(
    socket: &OwnedFd,
    link: u32,
    frame: &[u8],
) -> KernelResult<()> {
    match send_raw_ethernet_frame(socket, link, frame) {
        // A link that is down or full now may not be when the question is asked again.
        Err(Errno::ENETDOWN | Errno::ENOBUFS | Errno::EAGAIN) => Ok(()),
        sent => Ok(sent?),
    }
}

pub(super) fn send_raw_ethernet_frame(
    socket: &OwnedFd,
    link: u32,
    frame: &[u8],
) -> nix::Result<()> {
    let address = build_sockaddr_ll(link, 0);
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

fn read_reply_nonblocking(socket: &OwnedFd) -> KernelResult<Option<Option<(IpAddr, Mac)>>> {
    let mut frame = [0; 128];
    match nix::unistd::read(socket, &mut frame) {
        Ok(length) => Ok(Some(frame.get(..length).and_then(parse_reply_sender))),
        Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

const SOURCE_MAC_OFFSET: usize = 6;
const ETHER_TYPE_OFFSET: usize = 12;
const NEXT_HEADER_OFFSET: usize = 20;
const IPPROTO_ICMPV6: u8 = 58;
const ICMPV6_TYPE_OFFSET: usize = 54;
const ND_NEIGHBOR_ADVERT: u8 = 136;

pub(super) fn parse_reply_sender(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let bytes = |at: usize, length: usize| frame.get(at..at + length);
    let mac = Mac(bytes(SOURCE_MAC_OFFSET, 6)?.try_into().ok()?);
    match bytes(ETHER_TYPE_OFFSET, 2)? {
        [8, 6] => {
            let ip: [u8; 4] = bytes(28, 4)?.try_into().ok()?;
            // A reply, about IPv4, with addresses of six and four octets (RFC 826).
            (bytes(16, 6)? == [8, 0, 6, 4, 0, 2]).then(|| (ip.into(), mac))
        }
        [0x86, 0xdd] => {
            let ip: [u8; 16] = bytes(62, 16)?.try_into().ok()?;
            let is = frame.get(NEXT_HEADER_OFFSET) == Some(&IPPROTO_ICMPV6)
                && frame.get(ICMPV6_TYPE_OFFSET) == Some(&ND_NEIGHBOR_ADVERT);
            is.then(|| (ip.into(), mac))
        }
        _ => None,
    }
}

impl NeighbourQuery {
    fn build_frame(&self, mac: Mac) -> Vec<u8> {
        match (self.neighbour, self.source) {
            (IpAddr::V4(neighbour), IpAddr::V4(source)) => {
                build_arp_request(mac, neighbour, source)
            }
            (IpAddr::V6(neighbour), IpAddr::V6(source)) => {
                build_neighbour_solicitation(mac, neighbour, source)
            }
            // Nobody answers to another family's address.
            _ => Vec::new(),
        }
    }
}

/// An ARP request, to everybody.
pub(super) fn build_arp_request(mac: Mac, neighbour: Ipv4Addr, source: Ipv4Addr) -> Vec<u8> {
    let body = ArpPacket::new(
        ArpHardwareId::ETHERNET,
        EtherType::IPV4,
        ArpOperation::REQUEST,
        &mac.0,
        &source.octets(),
        &[0; 6],
        &neighbour.octets(),
    );
    let mut frame = Vec::with_capacity(60);
    if let Ok(body) = body {
        // Writing into a vector cannot fail.
        let _ = PacketBuilder::ethernet2(mac.0, [0xff; 6])
            .arp(body)
            .write(&mut frame);
    }
    frame.resize(frame.len().max(60), 0);
    frame
}

/// To the neighbour's solicited-node group (RFC 4291 section 2.7.1), with the sender's
/// link-layer address (option 1) unless it has no address yet (RFC 4861 section 4.3).
fn build_neighbour_solicitation(mac: Mac, neighbour: Ipv6Addr, source: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = neighbour.octets();
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    let mut body = Vec::with_capacity(24);
    body.extend(neighbour.octets());
    if !source.is_unspecified() {
        body.extend([1, 1]);
        body.extend(mac.0);
    }
    let mut frame = Vec::with_capacity(86);
    // The hop limit of 255 proves to receivers that no router forwarded it.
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
    use super::{NeighbourQuery, parse_reply_sender};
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

    #[test]
    fn a_question_is_no_answer_and_what_is_cut_off_none() {
        for (neighbour, source) in [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")] {
            let question = NeighbourQuery {
                neighbour: neighbour.parse().unwrap(),
                source: source.parse().unwrap(),
            };
            let mut frame = question.build_frame(Mac([2, 0, 0, 0, 0, 1]));
            assert!(frame.len() >= 60);
            assert_eq!(parse_reply_sender(&frame), None);
            let kind = if question.source.is_ipv4() {
                (21, 2)
            } else {
                (54, 136)
            };
            frame[kind.0] = kind.1;
            let who = if question.source.is_ipv4() {
                source
            } else {
                neighbour
            };
            let mac = Mac([2, 0, 0, 0, 0, 1]);
            assert_eq!(
                parse_reply_sender(&frame),
                Some((who.parse().unwrap(), mac))
            );
            assert_eq!(parse_reply_sender(&frame[..frame.len() / 2]), None);
            // Of another protocol, whose sender is elsewhere in the frame.
            frame[if question.source.is_ipv4() { 19 } else { 20 }] = 16;
            assert_eq!(parse_reply_sender(&frame), None);
        }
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
