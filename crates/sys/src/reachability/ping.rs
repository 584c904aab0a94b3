//! Pings addresses. A raw ICMP socket also receives the replies to other programs' pings, so each
//! reply is matched by its id and sequence number.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::sockopt::Ipv6DontFrag;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind,
    connect as connect_socket, recv, send, sendto, setsockopt, socket,
};

use super::{
    ICMP_ECHO_ID_OFFSET, ICMP_ECHO_REPLY, ICMP_ECHO_REQUEST, ICMP_HEADER_BYTES, ICMPV6_ECHO_REPLY,
    ICMPV6_ECHO_REQUEST, IPV4_HEADER_BYTES, IPV4_SOURCE_OFFSET, IPV4_TTL_OFFSET, IPV6_HEADER_BYTES,
    REPLY_TIMEOUT, icmp_family_and_protocol, wait_for_matching_packet,
};

pub fn ip_and_icmp_header_bytes(destination: IpAddr) -> u32 {
    let ip_header_bytes = if destination.is_ipv4() { IPV4_HEADER_BYTES } else { IPV6_HEADER_BYTES };
    (ip_header_bytes + ICMP_HEADER_BYTES) as u32
}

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
        let echo = EchoRequestKey::new(own_echo_id(), sequence);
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
        let echo = EchoRequestKey::new(own_echo_id() ^ mtu as u16, sequence);
        sent_requests.push((echo, Instant::now()));
        let packet = build_echo_request(destination, payload_bytes, echo);
        if send(socket.as_raw_fd(), &packet, MsgFlags::empty()).is_err() {
            continue;
        }

        // Find out which request a reply answers, so that the time is measured from the right
        // start.
        let find_request = |reply: &[u8]| {
            sent_requests.iter().find(|(echo, _)| is_matching_echo_reply(destination, reply, *echo))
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
    let echoes = Vec::from_iter(
        (0..BURST_PING_COUNT).map(|sequence| EchoRequestKey::new(burst_id, sequence)),
    );
    for echo in &echoes {
        let packet = build_echo_request(destination, 0, *echo);
        let _ = send(socket.as_raw_fd(), &packet, MsgFlags::empty());
    }

    let match_reply = |packet: &[u8]| {
        echoes.iter().any(|echo| is_matching_echo_reply(destination, packet, *echo)).then_some(())
    };
    let timeout = REPLY_TIMEOUT + round_trip;
    let mut reply_count = 0;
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
        let candidates = sizes.clone().step_by(step as usize).skip(1);
        let largest_passing =
            probe_sizes_for_largest_passing(candidates, &passes).unwrap_or(sizes.start);
        sizes = largest_passing..sizes.end.min(largest_passing + step);
    }
    sizes.start
}

/// Tries each size on a thread of its own, and returns the largest that passes, or `None` if all
/// fail.
fn probe_sizes_for_largest_passing(
    sizes: impl Iterator<Item = u32>,
    passes: &(impl Fn(u32) -> bool + Sync),
) -> Option<u32> {
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            sizes.map(|size| scope.spawn(move || passes(size).then_some(size))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()?).max()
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
        sweep.ping_addresses_without_reply();
        sweep.await_replies(Instant::now() + timeout / ROUNDS);
    }
    Ok(sweep.reply_ttls)
}

struct PingSweep<'a> {
    socket: OwnedFd,
    addresses: &'a BTreeSet<IpAddr>,
    echo: EchoRequestKey,
    reply_ttls: BTreeMap<IpAddr, u8>,
}

impl<'a> PingSweep<'a> {
    fn open(addresses: &'a BTreeSet<IpAddr>) -> nix::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(Self {
            socket: socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?,
            addresses,
            // All requests have the same id and sequence number. The source address tells their
            // replies apart.
            echo: EchoRequestKey::new(own_echo_id(), 0),
            reply_ttls: BTreeMap::new(),
        })
    }

    fn ping_addresses_without_reply(&mut self) {
        for &destination in self.addresses {
            if !self.reply_ttls.contains_key(&destination) {
                let packet = build_echo_request(destination, 0, self.echo);
                let address = SockaddrStorage::from(SocketAddr::new(destination, 0));
                // Treat a packet that cannot be sent as lost.
                let _ = sendto(self.socket.as_raw_fd(), &packet, &address, MsgFlags::empty());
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

pub fn own_echo_id() -> u16 {
    std::process::id() as u16
}

/// The identifier and the sequence number of an echo request, which its reply repeats.
#[derive(Clone, Copy)]
struct EchoRequestKey {
    id: u16,
    sequence: u16,
}

impl EchoRequestKey {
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
    echo: EchoRequestKey,
) -> nix::Result<()> {
    let socket = open_icmp_socket(source, destination, Fragmentation::Allowed)?;
    let packet = build_echo_request(destination, size, echo);
    send(socket.as_raw_fd(), &packet, MsgFlags::empty())?;
    wait_for_matching_packet(&socket, REPLY_TIMEOUT, |reply| {
        is_matching_echo_reply(destination, reply, echo).then_some(())
    })
}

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
    connect_socket(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(destination, 0)))?;
    // Discard packets received before connecting. They may be other hosts' replies to other
    // threads, which use the same echo id.
    while recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}

    Ok(socket)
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
    EchoRequestKey { id, sequence }: EchoRequestKey,
) -> Vec<u8> {
    let kind = if destination.is_ipv4() { ICMP_ECHO_REQUEST } else { ICMPV6_ECHO_REQUEST };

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
    EchoRequestKey { id, sequence }: EchoRequestKey,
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

#[cfg(test)]
mod tests {
    use super::{EchoRequestKey, IPV4_HEADER_BYTES, build_echo_request, is_matching_echo_reply};
    use crate::reachability::ICMP_UNREACHABLE;
    use std::net::Ipv4Addr;

    #[test]
    fn the_widest_size_is_found_to_the_byte() {
        for path_mtu in [1000, 1001, 1399, 1400, 8998, 8999] {
            assert_eq!(super::find_path_mtu(1000..9000, |size| size <= path_mtu), path_mtu);
        }
    }

    #[test]
    fn a_request_has_a_good_checksum() {
        let packet =
            build_echo_request(Ipv4Addr::LOCALHOST.into(), 2, EchoRequestKey::new(0xfff0, 0x1234));

        let words = packet.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]));
        let sum: u32 = words.sum();
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(packet.len(), 10);
    }

    #[test]
    fn only_the_answer_counts() {
        let source = Ipv4Addr::LOCALHOST.into();
        let echo = EchoRequestKey::new(7, 1);
        let next_echo = EchoRequestKey::new(7, 2);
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
}
