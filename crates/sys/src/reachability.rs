//! Tests whether an address is reachable from the calling thread's namespace, by sending packets.
//!
//! Correct configuration does not prove that packets arrive, because a firewall or a small MTU
//! anywhere on the way can stop them. So commands such as `netpipe trace netns:web netns:db:5432`
//! try it out, and so does netpipe when it joins hosts with tunnels. The probes use sockets
//! directly, so no `ping` program has to be installed.
//!
//! The file has three independent parts, in this order: pings, `probe_tunnel_for_icmp_error`, which
//! sends a packet that looks like a tunnel's to see whether something rejects it, and
//! `probe_tcp_port`, which opens a connection. Each kind of ping answers its own question:
//!
//! - `answers_ping`: does the address answer at all?
//! - `measure_unfragmented_rtt`: does a packet of this size get through in one piece, and how fast?
//! - `measure_loss_percent`: how many packets of a burst get lost?
//! - `ping_all_and_collect_reply_ttls`: which of many addresses answer, and with what TTL?
//!
//! A raw ICMP socket also receives the replies to other programs' pings, so each reply is matched
//! by its id and sequence number.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::sockopt::{Ipv6DontFrag, ReceiveTimeout};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind,
    connect as connect_socket, recv, send, sendto, setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike};

use netpipe_spec::{TunnelEncapParams, TunnelKind};

// Header sizes and offsets (RFC 791, RFC 8200, RFC 792). The IPv4 size is without options.
const IPV4_HEADER_BYTES: usize = 20;
const IPV4_TTL_OFFSET: usize = 8;
const IPV4_SOURCE_OFFSET: usize = 12;
const IPV4_DESTINATION_OFFSET: usize = 16;
const IPV6_HEADER_BYTES: usize = 40;
const IPV6_DESTINATION_OFFSET: usize = 24;
const ICMP_HEADER_BYTES: usize = 8;
const ICMP_ECHO_ID_OFFSET: usize = 4;

// ICMP types (RFC 792, RFC 4443).
const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_UNREACHABLE: u8 = 3;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_UNREACHABLE: u8 = 1;
const ICMPV6_PARAMETER_PROBLEM: u8 = 4;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

/// Returns the combined size of the IP and ICMP headers for this address family, in bytes.
pub fn ip_and_icmp_header_bytes(destination: IpAddr) -> u32 {
    let ip_header_bytes = if destination.is_ipv4() {
        IPV4_HEADER_BYTES
    } else {
        IPV6_HEADER_BYTES
    };
    (ip_header_bytes + ICMP_HEADER_BYTES) as u32
}

/// How long to wait for the reply to a ping.
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// How many echo requests [`answers_ping`] sends before giving up.
pub const ECHO_ATTEMPTS: u64 = 3;

/// Returns whether `destination` itself replies to any of a few ICMP echo requests with `size`
/// bytes of payload. The requests may be fragmented.
pub fn answers_ping(destination: IpAddr, size: usize) -> bool {
    answers_any_echo_request(None, destination, size)
}

/// Returns whether `destination` replies to any of a few small echo requests sent from the local
/// address `source`.
pub fn answers_ping_from_source_ip(source: IpAddr, destination: IpAddr) -> bool {
    answers_any_echo_request(Some(source), destination, 0)
}

fn answers_any_echo_request(source: Option<IpAddr>, destination: IpAddr, size: usize) -> bool {
    (1..=ECHO_ATTEMPTS as u16).any(|sequence| {
        let echo = EchoIdAndSeq::new(own_echo_id(), sequence);
        ping_once(source, destination, size, echo).is_ok()
    })
}

/// Measures the round-trip time of a ping of exactly `mtu` bytes, with fragmentation forbidden and
/// the cached path MTU ignored. Returns `None` if three attempts get no reply.
pub fn measure_unfragmented_rtt(destination: IpAddr, mtu: u32) -> Option<Duration> {
    let payload_bytes = mtu.saturating_sub(ip_and_icmp_header_bytes(destination)) as usize;
    let socket = open_icmp_socket(None, destination, Fragmentation::Forbidden).ok()?;
    let mut sent_requests = Vec::new();

    // A late reply to an earlier request also counts, so only the last attempt needs the full
    // timeout.
    let timeouts = [REPLY_TIMEOUT / 2, REPLY_TIMEOUT / 2, REPLY_TIMEOUT];
    for (sequence, timeout) in (1..).zip(timeouts) {
        // Mix the size into the id, so that a late reply to a probe of another size does not match.
        let echo = EchoIdAndSeq::new(own_echo_id() ^ mtu as u16, sequence);
        sent_requests.push((echo, Instant::now()));
        let packet = build_echo_request(destination, payload_bytes, echo);
        if send(socket.as_raw_fd(), &packet, MsgFlags::empty()).is_err() {
            continue;
        }

        // Find out which request a reply answers, so that the time is measured from the right
        // start.
        let find_request = |reply: &[u8]| {
            sent_requests
                .iter()
                .find(|(echo, _)| is_matching_echo_reply(destination, reply, *echo))
        };
        if let Ok((_, sent_at)) = wait_for_matching_packet(&socket, timeout, find_request) {
            return Some(sent_at.elapsed());
        }
    }
    None
}

/// Sends a burst of pings, and returns the percentage that gets no reply, or `None` if no socket
/// can be opened. `round_trip` is the path's known round-trip time, which extends the timeout.
pub fn measure_loss_percent(destination: IpAddr, round_trip: Duration) -> Option<u16> {
    const BURST_PING_COUNT: u16 = 40;
    let socket = open_icmp_socket(None, destination, Fragmentation::Allowed).ok()?;

    // Invert the id, so that replies to this process's single pings do not match.
    let burst_id = !own_echo_id();
    let echoes =
        Vec::from_iter((0..BURST_PING_COUNT).map(|sequence| EchoIdAndSeq::new(burst_id, sequence)));
    for echo in &echoes {
        let packet = build_echo_request(destination, 0, *echo);
        let _ = send(socket.as_raw_fd(), &packet, MsgFlags::empty());
    }

    let match_reply = |packet: &[u8]| {
        echoes
            .iter()
            .any(|echo| is_matching_echo_reply(destination, packet, *echo))
            .then_some(())
    };
    let timeout = REPLY_TIMEOUT + round_trip;
    let mut reply_count = 0;
    // Count replies until all have arrived, or until a whole timeout passes without another one.
    while reply_count < BURST_PING_COUNT
        && wait_for_matching_packet(&socket, timeout, match_reply).is_ok()
    {
        reply_count += 1;
    }
    Some(100 - reply_count * 100 / BURST_PING_COUNT)
}

/// Finds the path MTU: returns the largest packet size for which `passes` is true. The start of
/// `sizes` must pass, and its end must fail. Several sizes are tried in parallel, because each
/// failure takes a full timeout.
pub fn find_path_mtu(mut sizes: Range<u32>, passes: impl Fn(u32) -> bool + Sync) -> u32 {
    const MAX_STEPS_PER_ROUND: u32 = 24;

    // Each round tries evenly spaced sizes, and narrows the range to the step above the largest
    // size that passes.
    while sizes.len() > 1 {
        let step = (sizes.end - sizes.start).div_ceil(MAX_STEPS_PER_ROUND);
        // Skip the start of the range, which is known to pass.
        let candidates = sizes.clone().step_by(step as usize).skip(1);
        let largest_passing = find_largest_passing(candidates, &passes).unwrap_or(sizes.start);
        sizes = largest_passing..sizes.end.min(largest_passing + step);
    }
    sizes.start
}

/// Tries each size on a thread of its own, and returns the largest that passes, or `None` if all
/// fail.
fn find_largest_passing(
    sizes: impl Iterator<Item = u32>,
    passes: &(impl Fn(u32) -> bool + Sync),
) -> Option<u32> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = sizes
            .map(|size| scope.spawn(move || passes(size).then_some(size)))
            .collect();
        threads
            .into_iter()
            .filter_map(|thread| thread.join().ok()?)
            .max()
    })
}

/// Pings many IPv4 addresses through one socket, and returns the TTL of each reply. Addresses that
/// have not replied after half of `timeout` are pinged again. A late reply to an earlier call also
/// counts.
pub fn ping_all_and_collect_reply_ttls(
    addresses: &BTreeSet<IpAddr>,
    timeout: Duration,
) -> nix::Result<BTreeMap<IpAddr, u8>> {
    const ROUNDS: u32 = 2;

    let mut sweep = PingSweep::open(addresses)?;
    for _ in 0..ROUNDS {
        sweep.ping_unanswered();
        sweep.await_replies(Instant::now() + timeout / ROUNDS);
    }
    Ok(sweep.reply_ttls)
}

/// The state of pinging many IPv4 addresses through one socket.
struct PingSweep<'a> {
    socket: OwnedFd,
    addresses: &'a BTreeSet<IpAddr>,
    echo: EchoIdAndSeq,
    reply_ttls: BTreeMap<IpAddr, u8>,
}

impl<'a> PingSweep<'a> {
    fn open(addresses: &'a BTreeSet<IpAddr>) -> nix::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(Self {
            socket: socket(
                AddressFamily::Inet,
                SockType::Raw,
                flags,
                SockProtocol::Icmp,
            )?,
            addresses,
            // All requests have the same id and sequence number. The source address tells their
            // replies apart.
            echo: EchoIdAndSeq::new(own_echo_id(), 0),
            reply_ttls: BTreeMap::new(),
        })
    }

    fn ping_unanswered(&mut self) {
        for &destination in self.addresses {
            if !self.reply_ttls.contains_key(&destination) {
                let packet = build_echo_request(destination, 0, self.echo);
                let address = SockaddrStorage::from(SocketAddr::new(destination, 0));
                // Treat a packet that cannot be sent as lost.
                let _ = sendto(
                    self.socket.as_raw_fd(),
                    &packet,
                    &address,
                    MsgFlags::empty(),
                );
            }
            // Read replies while sending: the socket's buffer is too small for the replies of many
            // hosts.
            self.read_queued_replies();
        }
    }

    /// Reads replies until every address has sent one, or `deadline` passes.
    fn await_replies(&mut self, deadline: Instant) {
        while self.reply_ttls.len() < self.addresses.len() && Instant::now() < deadline {
            wait_until_readable(&self.socket, deadline);
            self.read_queued_replies();
        }
    }

    fn read_queued_replies(&mut self) {
        let mut buffer = [0; 128];
        while let Ok(length) = recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            // A raw IPv4 socket delivers the IP header too, which has the reply's source and TTL.
            let Some(&source) = buffer[IPV4_SOURCE_OFFSET..].first_chunk::<4>() else {
                continue;
            };
            let source = IpAddr::from(source);
            if self.addresses.contains(&source)
                && is_matching_echo_reply(source, &buffer[..length], self.echo)
            {
                self.reply_ttls.insert(source, buffer[IPV4_TTL_OFFSET]);
            }
        }
    }
}

/// Waits until `socket` is readable or `deadline` passes, with a timeout of at least 1 ms.
fn wait_until_readable(socket: &OwnedFd, deadline: Instant) {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let poll_timeout = PollTimeout::try_from(remaining.max(Duration::from_millis(1)));
    let mut watched = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
    let _ = poll(&mut watched, poll_timeout.unwrap_or(PollTimeout::MAX));
}

/// Returns the ICMP identifier for this process's echo requests.
pub fn own_echo_id() -> u16 {
    std::process::id() as u16
}

/// The identifier and the sequence number of an echo request, which its reply repeats.
#[derive(Clone, Copy)]
struct EchoIdAndSeq {
    id: u16,
    sequence: u16,
}

impl EchoIdAndSeq {
    fn new(id: u16, sequence: u16) -> Self {
        Self { id, sequence }
    }
}

/// Sends one echo request with `size` bytes of payload, and waits for its reply. Fails if no reply
/// arrives in time.
fn ping_once(
    source: Option<IpAddr>,
    destination: IpAddr,
    size: usize,
    echo: EchoIdAndSeq,
) -> nix::Result<()> {
    let socket = open_icmp_socket(source, destination, Fragmentation::Allowed)?;
    let packet = build_echo_request(destination, size, echo);
    send(socket.as_raw_fd(), &packet, MsgFlags::empty())?;
    wait_for_matching_packet(&socket, REPLY_TIMEOUT, |reply| {
        is_matching_echo_reply(destination, reply, echo).then_some(())
    })
}

/// Whether the kernel and routers may fragment a socket's packets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fragmentation {
    Allowed,
    Forbidden,
}

/// Opens a raw ICMP socket that is connected to `destination`. Without a `source`, the kernel
/// chooses the local address.
fn open_icmp_socket(
    source: Option<IpAddr>,
    destination: IpAddr,
    fragmentation: Fragmentation,
) -> nix::Result<OwnedFd> {
    let (family, protocol) = icmp_family_and_protocol(destination);
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    if fragmentation == Fragmentation::Forbidden {
        set_dont_fragment(&socket, destination)?;
    }
    if let Some(source) = source {
        let source = SockaddrStorage::from(SocketAddr::new(source, 0));
        bind(socket.as_raw_fd(), &source)?;
    }

    // Connect the socket, so that it receives only packets from `destination`.
    connect_socket(
        socket.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(destination, 0)),
    )?;
    // Discard packets received before connecting. They may be other hosts' replies to other
    // threads, which use the same echo id.
    while recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}

    Ok(socket)
}

/// Waits for the first packet for which `matcher` returns a value.
fn wait_for_matching_packet<T>(
    socket: &OwnedFd,
    timeout: Duration,
    matcher: impl Fn(&[u8]) -> Option<T>,
) -> nix::Result<T> {
    let deadline = Instant::now() + timeout;
    let mut buffer = [0; 128];
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(Errno::ETIMEDOUT);
        }

        // A timeout of zero would mean "wait for ever", so wait at least one microsecond.
        let receive_timeout = TimeVal::microseconds(remaining.as_micros().max(1) as i64);
        setsockopt(socket, ReceiveTimeout, &receive_timeout)?;
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        if let Some(matched) = matcher(&buffer[..length]) {
            return Ok(matched);
        }
    }
}

/// Forbids fragmentation and ignores the cached path MTU (`IP_PMTUDISC_PROBE` in ip(7) and
/// ipv6(7)).
fn set_dont_fragment(socket: &OwnedFd, destination: IpAddr) -> nix::Result<()> {
    let (level, name) = match destination {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
        IpAddr::V6(_) => {
            setsockopt(socket, Ipv6DontFrag, &true)?;
            (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER)
        }
    };
    crate::socket::set_option(socket, level, name, &libc::IP_PMTUDISC_PROBE)
}

/// Builds an ICMP echo request (RFC 792, RFC 4443). For IPv6, the kernel overwrites the checksum.
fn build_echo_request(
    destination: IpAddr,
    size: usize,
    EchoIdAndSeq { id, sequence }: EchoIdAndSeq,
) -> Vec<u8> {
    let kind = if destination.is_ipv4() {
        ICMP_ECHO_REQUEST
    } else {
        ICMPV6_ECHO_REQUEST
    };

    // The payload is all zeros, so only the header counts towards the checksum (RFC 1071).
    let sum = u32::from(u16::from_be_bytes([kind, 0])) + u32::from(id) + u32::from(sequence);
    // Add the carries back in, twice because the first addition may carry again.
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded & 0xffff) + (folded >> 16)) as u16;

    let header = [u16::from_be_bytes([kind, 0]), checksum, id, sequence];
    let mut packet: Vec<u8> = header.into_iter().flat_map(u16::to_be_bytes).collect();
    packet.resize(packet.len() + size, 0);
    packet
}

/// Returns whether `packet` is the echo reply with this id and sequence number. An IPv4 packet
/// starts with its IP header.
fn is_matching_echo_reply(
    source: IpAddr,
    packet: &[u8],
    EchoIdAndSeq { id, sequence }: EchoIdAndSeq,
) -> bool {
    let (icmp_start, reply_type) = match source {
        IpAddr::V4(_) => {
            // The low four bits of the first byte are the header's length in 32-bit words.
            let header_words = packet.first().map_or(0, |byte| usize::from(byte & 0x0f));
            (header_words * 4, ICMP_ECHO_REPLY)
        }
        IpAddr::V6(_) => (0, ICMPV6_ECHO_REPLY),
    };
    let Some(icmp) = packet.get(icmp_start..icmp_start + ICMP_HEADER_BYTES) else {
        return false;
    };

    let id_and_sequence = [id.to_be_bytes(), sequence.to_be_bytes()].concat();
    icmp[0] == reply_type && icmp[ICMP_ECHO_ID_OFFSET..] == id_and_sequence[..]
}

/// The kind of ICMP error with which a tunnel's packets are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelProbeIcmpError {
    /// The remote host has no receiver for the protocol, UDP port or GRE key. A firewall's reject
    /// rule can produce the same error.
    Unexpected,
    /// A firewall or a routing policy has administratively prohibited the packet.
    Prohibited,
}

/// Tests whether a tunnel's packets are rejected on the way to `destination`.
///
/// Sends up to `tries` encapsulated packets with a payload that the peer drops, and waits for an
/// ICMP error. An error about the tunnel's real packets counts too: Linux sends a host only about
/// one error per second (icmp(7), `icmp_ratelimit`), so the probe may get none of its own. Returns
/// `None` if no error arrives or the packets cannot be sent.
pub fn probe_tunnel_for_icmp_error(
    encap: &TunnelEncapParams,
    destination: IpAddr,
    tries: u32,
) -> Option<TunnelProbeIcmpError> {
    // Open the socket for ICMP errors before sending, so that none is missed.
    let (family, icmp) = icmp_family_and_protocol(destination);
    let icmp_socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, icmp).ok()?;

    let sender = open_tunnel_sender(encap, family)?;

    let header = build_encap_header(encap);
    let probe = [&header[..], &DROPPED_PAYLOAD].concat();
    // GRE has no port, so its address gets the port 0.
    let peer = SockaddrStorage::from(SocketAddr::new(destination, encap.port.unwrap_or(0)));
    let parse_error =
        |packet: &[u8]| parse_tunnel_probe_icmp_error(packet, destination, encap.port, &header);

    (0..tries).find_map(|_| {
        sendto(sender.as_raw_fd(), &probe, &peer, MsgFlags::MSG_DONTWAIT).ok()?;
        wait_for_matching_packet(&icmp_socket, REPLY_TIMEOUT / 2, parse_error).ok()
    })
}

/// The payload of a tunnel probe, which the peer drops.
const DROPPED_PAYLOAD: [u8; 60] = [0; 60];

/// Opens a socket that sends from the tunnel's local address, if it has one. VXLAN and Geneve have
/// a port and use UDP. GRE has no port, and uses raw IP.
fn open_tunnel_sender(encap: &TunnelEncapParams, family: AddressFamily) -> Option<OwnedFd> {
    let (kind, protocol) = match encap.port {
        Some(_) => (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
        None => (libc::SOCK_RAW, libc::IPPROTO_GRE),
    };
    // SAFETY: socket(2) takes only integers. It is called directly because nix has no constant for
    // GRE.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::socket(family as i32, kind | libc::SOCK_CLOEXEC, protocol) };
    let sender = crate::netns::raw_fd_to_owned(Errno::result(fd).ok()?);

    if let Some(local) = encap.local {
        let local = SockaddrStorage::from(SocketAddr::new(local, 0));
        bind(sender.as_raw_fd(), &local).ok()?;
    }
    Some(sender)
}

/// Builds the encapsulation header for GRE (RFC 2890), VXLAN (RFC 7348) or Geneve (RFC 8926).
fn build_encap_header(encap: &TunnelEncapParams) -> Vec<u8> {
    const GRE_KEY_PRESENT: u32 = 1 << 29;
    const VXLAN_VNI_PRESENT: u32 = 1 << 27;
    const PAYLOAD_IPV4: u32 = 0x0800;
    const PAYLOAD_ETHERNET: u32 = 0x6558;

    let gre_flags = if encap.id.is_some() {
        GRE_KEY_PRESENT
    } else {
        0
    };
    // The VNI has 24 bits, and is followed by a reserved byte.
    let vni_word = encap.id.map(|id| id << 8);
    // Each header is a word with flags or the payload's type, and then a word with the key or VNI,
    // if the tunnel has one.
    let (first_word, id_word) = match encap.kind {
        TunnelKind::Gre => (gre_flags | PAYLOAD_IPV4, encap.id),
        TunnelKind::Gretap | TunnelKind::Ip6gretap => (gre_flags | PAYLOAD_ETHERNET, encap.id),
        TunnelKind::Vxlan => (VXLAN_VNI_PRESENT, vni_word),
        TunnelKind::Geneve => (PAYLOAD_ETHERNET, vni_word),
    };

    let mut header = first_word.to_be_bytes().to_vec();
    if let Some(id_word) = id_word {
        header.extend(id_word.to_be_bytes());
    }
    header
}

/// Parses an ICMP error (RFC 792, RFC 4443). Returns `None` unless it quotes a packet to
/// `destination` with this UDP port or GRE header.
fn parse_tunnel_probe_icmp_error(
    packet: &[u8],
    destination: IpAddr,
    port: Option<u16>,
    header: &[u8],
) -> Option<TunnelProbeIcmpError> {
    // A raw socket delivers the outer IP header only for IPv4.
    let (icmp, ip_header_bytes, destination_offset) = match destination {
        IpAddr::V4(_) => (
            packet.get(IPV4_HEADER_BYTES..)?,
            IPV4_HEADER_BYTES,
            IPV4_DESTINATION_OFFSET,
        ),
        IpAddr::V6(_) => (packet, IPV6_HEADER_BYTES, IPV6_DESTINATION_OFFSET),
    };
    // After its own header, an ICMP error quotes the rejected packet: its IP header, and the start
    // of its payload.
    let (quoted_header, quoted_payload) = icmp
        .get(ICMP_HEADER_BYTES..)?
        .split_at_checked(ip_header_bytes)?;

    // Check that the quoted packet belongs to this tunnel.
    let quoted_destination = &quoted_header[destination_offset..];
    let is_to_destination = match destination {
        IpAddr::V4(ip) => quoted_destination == ip.octets(),
        IpAddr::V6(ip) => quoted_destination == ip.octets(),
    };
    let is_of_tunnel = match port {
        // Bytes 2 and 3 of a UDP header are the destination port.
        Some(port) => quoted_payload.get(2..4)? == port.to_be_bytes(),
        None => quoted_payload.starts_with(header),
    };
    if !is_to_destination || !is_of_tunnel {
        return None;
    }

    let (icmp_type, code) = (icmp[0], icmp[1]);
    match destination {
        IpAddr::V4(_) => classify_icmpv4_error(icmp_type, code),
        IpAddr::V6(_) => classify_icmpv6_error(icmp_type, code),
    }
}

/// Classifies an ICMP error by its type and code (RFC 792, RFC 1812 section 5.2.7.1).
fn classify_icmpv4_error(icmp_type: u8, code: u8) -> Option<TunnelProbeIcmpError> {
    const NO_PROTOCOL: u8 = 2;
    const NO_PORT: u8 = 3;
    const NETWORK_PROHIBITED: u8 = 9;
    const HOST_PROHIBITED: u8 = 10;
    const FILTERED: u8 = 13;

    match (icmp_type, code) {
        (ICMP_UNREACHABLE, NO_PROTOCOL | NO_PORT) => Some(TunnelProbeIcmpError::Unexpected),
        (ICMP_UNREACHABLE, NETWORK_PROHIBITED | HOST_PROHIBITED | FILTERED) => {
            Some(TunnelProbeIcmpError::Prohibited)
        }
        _ => None,
    }
}

/// Classifies an ICMPv6 error by its type and code (RFC 4443 sections 3.1 and 3.4).
fn classify_icmpv6_error(icmp_type: u8, code: u8) -> Option<TunnelProbeIcmpError> {
    const PROHIBITED: u8 = 1;
    const NO_PORT: u8 = 4;
    const POLICY_FAILED: u8 = 5;
    const REJECT_ROUTE: u8 = 6;
    const UNKNOWN_NEXT_HEADER: u8 = 1;

    match (icmp_type, code) {
        (ICMPV6_UNREACHABLE, NO_PORT) | (ICMPV6_PARAMETER_PROBLEM, UNKNOWN_NEXT_HEADER) => {
            Some(TunnelProbeIcmpError::Unexpected)
        }
        (ICMPV6_UNREACHABLE, PROHIBITED | POLICY_FAILED | REJECT_ROUTE) => {
            Some(TunnelProbeIcmpError::Prohibited)
        }
        _ => None,
    }
}

fn icmp_family_and_protocol(ip: IpAddr) -> (AddressFamily, SockProtocol) {
    match ip {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    }
}

/// The outcome of a TCP connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpProbeResult {
    Accepted,
    Refused,
    /// The attempt timed out, or failed in any way other than a refusal.
    NoReply,
}

/// How many SYN packets [`probe_tcp_port`] sends if there is no reply: the kernel retransmits the
/// first SYN after one second.
pub const TCP_PROBE_SYN_COUNT: u64 = 2;

/// Opens a TCP connection to `destination`, and closes it at once.
pub fn probe_tcp_port(destination: SocketAddr) -> TcpProbeResult {
    match TcpStream::connect_timeout(&destination, REPLY_TIMEOUT * 3) {
        Ok(_) => TcpProbeResult::Accepted,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => TcpProbeResult::Refused,
        Err(_) => TcpProbeResult::NoReply,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        EchoIdAndSeq, ICMP_UNREACHABLE, IPV4_HEADER_BYTES, TcpProbeResult, build_echo_request,
        is_matching_echo_reply, probe_tcp_port,
    };
    use std::net::{Ipv4Addr, TcpListener};

    #[test]
    fn the_widest_size_is_found_to_the_byte() {
        for path_mtu in [1000, 1001, 1399, 1400, 8998, 8999] {
            assert_eq!(
                super::find_path_mtu(1000..9000, |size| size <= path_mtu),
                path_mtu
            );
        }
    }

    #[test]
    fn a_request_has_a_good_checksum() {
        let packet = build_echo_request(
            Ipv4Addr::LOCALHOST.into(),
            2,
            EchoIdAndSeq::new(0xfff0, 0x1234),
        );

        let words = packet
            .chunks(2)
            .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]));
        let sum: u32 = words.sum();
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(packet.len(), 10);
    }

    #[test]
    fn only_the_answer_counts() {
        let source = Ipv4Addr::LOCALHOST.into();
        let echo = EchoIdAndSeq::new(7, 1);
        let next_echo = EchoIdAndSeq::new(7, 2);
        // An IPv4 header, and an echo reply with id 7 and sequence number 1.
        let mut packet = vec![0x45; IPV4_HEADER_BYTES];
        packet.extend([0, 0, 0, 0, 0, 7, 0, 1]);
        assert!(
            is_matching_echo_reply(source, &packet, echo)
                && !is_matching_echo_reply(source, &packet, next_echo)
        );

        packet[IPV4_HEADER_BYTES] = ICMP_UNREACHABLE;
        assert!(
            !is_matching_echo_reply(source, &packet, echo)
                && !is_matching_echo_reply(source, &[], echo)
        );
    }

    #[test]
    fn only_an_error_about_the_tunnels_own_key_counts() {
        let destination = Ipv4Addr::new(192, 0, 2, 2);
        let header = [0x20, 0, 0x65, 0x58, 0, 0, 0, 7];
        // An IP header, "port unreachable", and a quoted GRE packet with key 7.
        let mut error = [
            &[0; 20][..],
            &[3, 3],
            &[0; 22],
            &destination.octets(),
            &header,
        ]
        .concat();
        let parse = |error: &[u8]| {
            super::parse_tunnel_probe_icmp_error(error, destination.into(), None, &header)
        };

        assert_eq!(parse(&error), Some(super::TunnelProbeIcmpError::Unexpected));
        assert!((0..error.len()).all(|length| parse(&error[..length]).is_none()));

        // Change the quoted GRE key.
        *error.last_mut().unwrap() = 8;
        assert_eq!(parse(&error), None);
    }

    #[test]
    fn connections_are_told_apart() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(probe_tcp_port(address), TcpProbeResult::Accepted);

        drop(listener);
        assert_eq!(probe_tcp_port(address), TcpProbeResult::Refused);
    }
}
