//! Whether packets get to an address from the calling thread's namespace, and an answer back.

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

/// The headers of IP and ICMP.
pub fn ip_and_icmp_header_bytes(to: IpAddr) -> u32 {
    if to.is_ipv4() { 28 } else { 48 }
}

/// How long an answer may take.
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// How many packets [`answers_ping`] sends if none is answered.
pub const ECHO_ATTEMPTS: u64 = 3;

/// Whether one of a few ICMP echo requests with so many bytes is answered by that address itself. Each
/// goes as one packet, if it fits the interface.
pub fn answers_ping(to: IpAddr, size: usize) -> bool {
    (1..=ECHO_ATTEMPTS as u16)
        .any(|nth| ping_once(None, to, size, wrap_echo_id_and_seq(own_echo_id(), nth)).is_ok())
}

/// The same for small requests from one of several own addresses.
pub fn answers_ping_from_source_ip(from: IpAddr, to: IpAddr) -> bool {
    (1..=ECHO_ATTEMPTS as u16)
        .any(|nth| ping_once(Some(from), to, 0, wrap_echo_id_and_seq(own_echo_id(), nth)).is_ok())
}

/// The round trip of a packet of just this size, which nobody may split, whatever the kernel has learnt of
/// the path. None if a few are not answered.
pub fn measure_unfragmented_rtt(to: IpAddr, mtu: u32) -> Option<Duration> {
    let size = mtu.saturating_sub(ip_and_icmp_header_bytes(to)) as usize;
    let socket = open_icmp_socket(None, to, true).ok()?;
    let mut sent = Vec::new();
    // A late answer to an earlier packet counts, so only the last one needs the whole wait.
    let waits = [REPLY_TIMEOUT / 2, REPLY_TIMEOUT / 2, REPLY_TIMEOUT];
    (1..).zip(waits).find_map(|(nth, wait)| {
        // A late answer to another size must not count.
        let id = wrap_echo_id_and_seq(own_echo_id() ^ mtu as u16, nth);
        sent.push((id, Instant::now()));
        let packet = build_echo_request(to, size, id);
        send(socket.as_raw_fd(), &packet, MsgFlags::empty()).ok()?;
        let answered = |heard: &[u8]| {
            sent.iter()
                .find(|(id, _)| is_matching_echo_reply(to, heard, *id))
        };
        let (_, at) = wait_for_matching_packet(&socket, wait, answered).ok()?;
        Some(at.elapsed())
    })
}

/// The share of a burst of pings that is not answered, on a path with this round trip.
pub fn measure_loss_percent(to: IpAddr, round_trip: Duration) -> Option<u16> {
    const BURST_PING_COUNT: u16 = 40;
    let socket = open_icmp_socket(None, to, false).ok()?;
    let ids =
        Vec::from_iter((0..BURST_PING_COUNT).map(|nth| wrap_echo_id_and_seq(!own_echo_id(), nth)));
    for id in &ids {
        let _ = send(
            socket.as_raw_fd(),
            &build_echo_request(to, 0, *id),
            MsgFlags::empty(),
        );
    }
    let is_answer = |heard: &[u8]| {
        ids.iter()
            .any(|id| is_matching_echo_reply(to, heard, *id))
            .then_some(())
    };
    let answered = ids.iter().take_while(|_| {
        wait_for_matching_packet(&socket, REPLY_TIMEOUT + round_trip, is_answer).is_ok()
    });
    Some(100 - u16::try_from(answered.count()).ok()? * 100 / BURST_PING_COUNT)
}

/// The largest size that passes, given that the start of the range does and its end does not. Several sizes
/// are tried at once, because each that is lost takes long.
pub fn find_path_mtu(mut sizes: Range<u32>, passes: impl Fn(u32) -> bool + Sync) -> u32 {
    while sizes.len() > 1 {
        let step = (sizes.end - sizes.start).div_ceil(24);
        let tried = sizes.clone().step_by(step as usize).skip(1);
        let passed = std::thread::scope(|scope| {
            let passes = &passes;
            let all: Vec<_> = tried
                .map(|size| scope.spawn(move || passes(size).then_some(size)))
                .collect();
            all.into_iter()
                .filter_map(|thread| thread.join().ok()?)
                .max()
        });
        let start = passed.unwrap_or(sizes.start);
        sizes = start..sizes.end.min(start + step);
    }
    sizes.start
}

/// Pings many IPv4 addresses through one socket, and returns the TTL of each answer. An address that has not
/// answered after half the time is asked again. A late answer to an earlier call counts too.
pub fn ping_all_and_collect_reply_ttls(
    all: &BTreeSet<IpAddr>,
    timeout: Duration,
) -> nix::Result<BTreeMap<IpAddr, u8>> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(
        AddressFamily::Inet,
        SockType::Raw,
        flags,
        SockProtocol::Icmp,
    )?;
    let id = wrap_echo_id_and_seq(own_echo_id(), 0);
    let mut answers = BTreeMap::new();
    let collect = |answers: &mut BTreeMap<IpAddr, u8>| {
        let mut heard = [0; 128];
        while let Ok(length) = recv(socket.as_raw_fd(), &mut heard, MsgFlags::empty()) {
            // The offsets of the source and the TTL in the IP header (RFC 791).
            let from = IpAddr::from([heard[12], heard[13], heard[14], heard[15]]);
            if all.contains(&from) && is_matching_echo_reply(from, &heard[..length], id) {
                answers.insert(from, heard[8]);
            }
        }
    };
    for _ in 0..2 {
        for &to in all {
            if !answers.contains_key(&to) {
                let packet = build_echo_request(to, 0, id);
                let address = SocketAddr::new(to, 0);
                let address = SockaddrStorage::from(address);
                // A packet that cannot be sent is lost like any other.
                let _ = sendto(socket.as_raw_fd(), &packet, &address, MsgFlags::empty());
            }
            // The socket's buffer is too small for the answers of a large fabric.
            collect(&mut answers);
        }
        let end = Instant::now() + timeout / 2;
        while answers.len() < all.len() && Instant::now() < end {
            let left = end.saturating_duration_since(Instant::now());
            let left = PollTimeout::try_from(left.max(Duration::from_millis(1)));
            let mut watched = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
            let _ = poll(&mut watched, left.unwrap_or(PollTimeout::MAX));
            collect(&mut answers);
        }
    }
    Ok(answers)
}

/// The identifier in this process's echo requests.
pub fn own_echo_id() -> u16 {
    std::process::id() as u16
}

/// The identifier and the sequence number of an echo request, which its reply repeats.
#[derive(Clone, Copy)]
struct EchoIdAndSeq {
    id: u16,
    nth: u16,
}

fn wrap_echo_id_and_seq(id: u16, nth: u16) -> EchoIdAndSeq {
    EchoIdAndSeq { id, nth }
}

fn ping_once(from: Option<IpAddr>, to: IpAddr, size: usize, id: EchoIdAndSeq) -> nix::Result<()> {
    let socket = open_icmp_socket(from, to, false)?;
    let packet = build_echo_request(to, size, id);
    send(socket.as_raw_fd(), &packet, MsgFlags::empty())?;
    wait_for_matching_packet(&socket, REPLY_TIMEOUT, |heard| {
        is_matching_echo_reply(to, heard, id).then_some(())
    })
}

/// A socket for pings to one address. With `whole`, nobody may split its packets.
fn open_icmp_socket(from: Option<IpAddr>, to: IpAddr, whole: bool) -> nix::Result<OwnedFd> {
    let (family, protocol) = icmp_family_and_protocol(to);
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    if whole {
        set_dont_fragment(&socket, to)?;
    }
    if let Some(from) = from {
        let from = SockaddrStorage::from(SocketAddr::new(from, 0));
        bind(socket.as_raw_fd(), &from)?;
    }
    // Then nobody else's packets are heard.
    connect_socket(
        socket.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(to, 0)),
    )?;
    // Until then the socket has heard everything, also other hosts' replies to other threads, which have the same id.
    while recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}
    Ok(socket)
}

/// Waits for the first packet that `pick` accepts.
fn wait_for_matching_packet<T>(
    socket: &OwnedFd,
    timeout: Duration,
    pick: impl Fn(&[u8]) -> Option<T>,
) -> nix::Result<T> {
    let end = Instant::now() + timeout;
    let mut heard = [0; 128];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Errno::ETIMEDOUT);
        }
        let wait = TimeVal::microseconds(left.as_micros().max(1) as i64);
        setsockopt(socket, ReceiveTimeout, &wait)?;
        let length = recv(socket.as_raw_fd(), &mut heard, MsgFlags::empty())?;
        if let Some(picked) = pick(&heard[..length]) {
            return Ok(picked);
        }
    }
}

/// `IP_PMTUDISC_PROBE` of ip(7) and ipv6(7).
fn set_dont_fragment(socket: &OwnedFd, to: IpAddr) -> nix::Result<()> {
    let (level, name) = match to {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
        IpAddr::V6(_) => {
            setsockopt(socket, Ipv6DontFrag, &true)?;
            (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER)
        }
    };
    crate::socket::set_option(socket, level, name, &libc::IP_PMTUDISC_PROBE)
}

/// An echo request (RFC 792, RFC 4443). Of IPv6, the kernel writes the checksum.
fn build_echo_request(to: IpAddr, size: usize, EchoIdAndSeq { id, nth }: EchoIdAndSeq) -> Vec<u8> {
    let kind: u8 = if to.is_ipv4() { 8 } else { 128 };
    let sum = u32::from(u16::from_be_bytes([kind, 0])) + u32::from(id) + u32::from(nth);
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded & 0xffff) + (folded >> 16)) as u16;
    let head = [u16::from_be_bytes([kind, 0]), checksum, id, nth];
    let mut packet: Vec<u8> = head.into_iter().flat_map(u16::to_be_bytes).collect();
    packet.resize(packet.len() + size, 0);
    packet
}

/// Whether it answers that request. Of IPv4, the IP header comes first.
fn is_matching_echo_reply(
    from: IpAddr,
    packet: &[u8],
    EchoIdAndSeq { id, nth }: EchoIdAndSeq,
) -> bool {
    let (start, kind) = match from {
        IpAddr::V4(_) => (
            packet.first().map_or(0, |byte| usize::from(byte & 15) * 4),
            0,
        ),
        IpAddr::V6(_) => (0, 129),
    };
    let own: Vec<u8> = [id, nth].into_iter().flat_map(u16::to_be_bytes).collect();
    packet.get(start) == Some(&kind) && packet.get(start + 4..start + 8) == Some(&own)
}

/// Why a tunnel's packets are sent back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelProbeIcmpError {
    /// Nothing takes the protocol, the port or GRE's key. A firewall's rule may say the same.
    Unexpected,
    Prohibited,
}

/// Sends packets as the tunnel does, with a content that the other end drops, and waits for an ICMP error about them.
/// Linux sends one error a second (icmp(7), `icmp_ratelimit`), so those about the tunnel's own packets count too.
pub fn probe_tunnel_for_icmp_error(
    encap: &TunnelEncapParams,
    to: IpAddr,
    tries: u32,
) -> Option<TunnelProbeIcmpError> {
    let (family, icmp) = icmp_family_and_protocol(to);
    let errors = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, icmp).ok()?;
    let (kind, protocol) = match encap.port {
        Some(_) => (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
        None => (libc::SOCK_RAW, libc::IPPROTO_GRE),
    };
    // SAFETY: socket(2) takes numbers only. nix has no name for GRE.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::socket(family as i32, kind | libc::SOCK_CLOEXEC, protocol) };
    let _open = crate::netns::raw_fd_to_owned(Errno::result(fd).ok()?);
    let address = |ip, port| SockaddrStorage::from(SocketAddr::new(ip, port));
    if let Some(local) = encap.local {
        bind(fd, &address(local, 0)).ok()?;
    }
    let header = build_encap_header(encap);
    let peer = address(to, encap.port.unwrap_or(0));
    let packet = [&header[..], &[0; 60]].concat();
    (0..tries).find_map(|_| {
        sendto(fd, &packet, &peer, MsgFlags::MSG_DONTWAIT).ok()?;
        wait_for_matching_packet(&errors, REPLY_TIMEOUT / 2, |heard| {
            parse_tunnel_probe_icmp_error(heard, to, encap.port, &header)
        })
        .ok()
    })
}

/// The header of GRE (RFC 2890), VXLAN (RFC 7348) or Geneve (RFC 8926).
fn build_encap_header(encap: &TunnelEncapParams) -> Vec<u8> {
    let keyed = u32::from(encap.id.is_some()) << 29;
    let vni = encap.id.map(|id| id << 8);
    let (first, second) = match encap.kind {
        TunnelKind::Gre => (keyed | 0x0800, encap.id),
        TunnelKind::Gretap | TunnelKind::Ip6gretap => (keyed | 0x6558, encap.id),
        TunnelKind::Vxlan => (0x0800_0000, vni),
        TunnelKind::Geneve => (0x6558, vni),
    };
    Vec::from_iter([first].into_iter().chain(second).flat_map(u32::to_be_bytes))
}

/// Reads an ICMP error (RFC 792, RFC 4443), if it quotes a packet to that address, with that UDP port or GRE header.
fn parse_tunnel_probe_icmp_error(
    heard: &[u8],
    to: IpAddr,
    port: Option<u16>,
    header: &[u8],
) -> Option<TunnelProbeIcmpError> {
    let (icmp, quoted) = match to {
        IpAddr::V4(ip) if heard.get(44..48)? == ip.octets() => (&heard[20..], &heard[48..]),
        IpAddr::V6(ip) if heard.get(32..48)? == ip.octets() => (heard, &heard[48..]),
        _ => return None,
    };
    let is_ours = match port {
        Some(port) => quoted.get(2..4)? == port.to_be_bytes(),
        None => quoted.starts_with(header),
    };
    match (to.is_ipv4(), icmp[0], icmp[1]) {
        (true, 3, 2 | 3) | (false, 1, 4) | (false, 4, 1) if is_ours => {
            Some(TunnelProbeIcmpError::Unexpected)
        }
        (true, 3, 9 | 10 | 13) | (false, 1, 1 | 5 | 6) if is_ours => {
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

/// What became of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpProbeResult {
    Accepted,
    Refused,
    Silence,
}

/// How many packets [`probe_tcp_port`] sends if it hears nothing: the kernel repeats the first one after a second.
pub const TCP_PROBE_SYN_COUNT: u64 = 2;

pub fn probe_tcp_port(to: SocketAddr) -> TcpProbeResult {
    match TcpStream::connect_timeout(&to, REPLY_TIMEOUT * 3) {
        Ok(_) => TcpProbeResult::Accepted,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => TcpProbeResult::Refused,
        Err(_) => TcpProbeResult::Silence,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        TcpProbeResult, build_echo_request, is_matching_echo_reply, probe_tcp_port,
        wrap_echo_id_and_seq,
    };
    use std::net::{Ipv4Addr, TcpListener};

    #[test]
    fn the_widest_size_is_found_to_the_byte() {
        for fits in [1000, 1001, 1399, 1400, 8998, 8999] {
            assert_eq!(super::find_path_mtu(1000..9000, |size| size <= fits), fits);
        }
    }

    #[test]
    fn a_request_has_a_good_checksum() {
        let packet = build_echo_request(
            Ipv4Addr::LOCALHOST.into(),
            2,
            wrap_echo_id_and_seq(0xfff0, 0x1234),
        );
        let words = packet
            .chunks(2)
            .map(|two| u32::from(two[0]) << 8 | u32::from(two[1]));
        let sum: u32 = words.sum();
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(packet.len(), 10);
    }

    #[test]
    fn only_the_answer_counts() {
        let from = Ipv4Addr::LOCALHOST.into();
        let mut packet = vec![0x45; 20];
        packet.extend([0, 0, 0, 0, 0, 7, 0, 1]);
        assert!(
            is_matching_echo_reply(from, &packet, wrap_echo_id_and_seq(7, 1))
                && !is_matching_echo_reply(from, &packet, wrap_echo_id_and_seq(7, 2))
        );
        packet[20] = 3;
        assert!(
            !is_matching_echo_reply(from, &packet, wrap_echo_id_and_seq(7, 1))
                && !is_matching_echo_reply(from, &[], wrap_echo_id_and_seq(7, 1))
        );
    }

    #[test]
    fn only_an_error_about_the_tunnels_own_key_counts() {
        let to = Ipv4Addr::new(192, 0, 2, 2);
        let header = [0x20, 0, 0x65, 0x58, 0, 0, 0, 7];
        let mut error = [&[0; 20][..], &[3, 3], &[0; 22], &to.octets(), &header].concat();
        let read =
            |error: &[u8]| super::parse_tunnel_probe_icmp_error(error, to.into(), None, &header);
        assert_eq!(read(&error), Some(super::TunnelProbeIcmpError::Unexpected));
        assert!((0..error.len()).all(|end| read(&error[..end]).is_none()));
        error[55] = 8;
        assert_eq!(read(&error), None);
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
