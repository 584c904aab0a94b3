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
    connect as to_peer, recv, send, sendto, setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike};

use netpipe_spec::{Encap, TunnelKind};

/// The headers of IP and ICMP.
pub fn overhead(to: IpAddr) -> u32 {
    if to.is_ipv4() { 28 } else { 48 }
}

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_millis(400);

/// How many packets [`echoes`] sends if none is answered.
pub const SENT: u64 = 3;

/// Whether one of a few ICMP echo requests with so many bytes is answered by that address itself. Each
/// goes as one packet, if it fits the interface.
pub fn echoes(to: IpAddr, size: usize) -> bool {
    (1..=SENT as u16).any(|nth| echo(None, to, size, tag(echo_id(), nth)).is_ok())
}

/// The same for small requests from one of several own addresses.
pub fn echoes_from(from: IpAddr, to: IpAddr) -> bool {
    (1..=SENT as u16).any(|nth| echo(Some(from), to, 0, tag(echo_id(), nth)).is_ok())
}

/// The round trip of a packet of just this size, which nobody may split, whatever the kernel has learnt of
/// the path. None if a few are not answered.
pub fn whole_echo(to: IpAddr, mtu: u32) -> Option<Duration> {
    let size = mtu.saturating_sub(overhead(to)) as usize;
    let socket = open(None, to, true).ok()?;
    let mut sent = Vec::new();
    // A late answer to an earlier packet counts, so only the last one needs the whole wait.
    let waits = [PATIENCE / 2, PATIENCE / 2, PATIENCE];
    (1..).zip(waits).find_map(|(nth, wait)| {
        // A late answer to another size must not count.
        let id = tag(echo_id() ^ mtu as u16, nth);
        sent.push((id, Instant::now()));
        let packet = request(to, size, id);
        send(socket.as_raw_fd(), &packet, MsgFlags::empty()).ok()?;
        let answered = |heard: &[u8]| sent.iter().find(|(id, _)| is_reply(to, heard, *id));
        let (_, at) = hear(&socket, wait, answered).ok()?;
        Some(at.elapsed())
    })
}

/// The share of a burst of pings that is not answered, on a path with this round trip.
pub fn lost_percent(to: IpAddr, round_trip: Duration) -> Option<u16> {
    const BURST: u16 = 40;
    let socket = open(None, to, false).ok()?;
    let ids = Vec::from_iter((0..BURST).map(|nth| tag(!echo_id(), nth)));
    for id in &ids {
        let _ = send(socket.as_raw_fd(), &request(to, 0, *id), MsgFlags::empty());
    }
    let is_answer = |heard: &[u8]| ids.iter().any(|id| is_reply(to, heard, *id)).then_some(());
    let answered = ids
        .iter()
        .take_while(|_| hear(&socket, PATIENCE + round_trip, is_answer).is_ok());
    Some(100 - u16::try_from(answered.count()).ok()? * 100 / BURST)
}

/// The largest size that passes, given that the start of the range does and its end does not. Several sizes
/// are tried at once, because each that is lost takes long.
pub fn widest(mut sizes: Range<u32>, passes: impl Fn(u32) -> bool + Sync) -> u32 {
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
pub fn echo_all(all: &BTreeSet<IpAddr>, patience: Duration) -> nix::Result<BTreeMap<IpAddr, u8>> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(
        AddressFamily::Inet,
        SockType::Raw,
        flags,
        SockProtocol::Icmp,
    )?;
    let (id, mut answers) = (tag(echo_id(), 0), BTreeMap::new());
    let collect = |answers: &mut BTreeMap<IpAddr, u8>| {
        let mut heard = [0; 128];
        while let Ok(length) = recv(socket.as_raw_fd(), &mut heard, MsgFlags::empty()) {
            // The offsets of the source and the TTL in the IP header (RFC 791).
            let from = IpAddr::from([heard[12], heard[13], heard[14], heard[15]]);
            if all.contains(&from) && is_reply(from, &heard[..length], id) {
                answers.insert(from, heard[8]);
            }
        }
    };
    for _ in 0..2 {
        for &to in all {
            if !answers.contains_key(&to) {
                let (packet, address) = (request(to, 0, id), SocketAddr::new(to, 0));
                let address = SockaddrStorage::from(address);
                // A packet that cannot be sent is lost like any other.
                let _ = sendto(socket.as_raw_fd(), &packet, &address, MsgFlags::empty());
            }
            // The socket's buffer is too small for the answers of a large fabric.
            collect(&mut answers);
        }
        let end = Instant::now() + patience / 2;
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
pub fn echo_id() -> u16 {
    std::process::id() as u16
}

/// The identifier and the sequence number of an echo request, which its reply repeats.
#[derive(Clone, Copy)]
struct EchoTag {
    id: u16,
    nth: u16,
}

fn tag(id: u16, nth: u16) -> EchoTag {
    EchoTag { id, nth }
}

fn echo(from: Option<IpAddr>, to: IpAddr, size: usize, id: EchoTag) -> nix::Result<()> {
    let socket = open(from, to, false)?;
    let packet = request(to, size, id);
    send(socket.as_raw_fd(), &packet, MsgFlags::empty())?;
    hear(&socket, PATIENCE, |heard| {
        is_reply(to, heard, id).then_some(())
    })
}

/// A socket for pings to one address. With `whole`, nobody may split its packets.
fn open(from: Option<IpAddr>, to: IpAddr, whole: bool) -> nix::Result<OwnedFd> {
    let (family, protocol) = family_of(to);
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    if whole {
        forbid_fragments(&socket, to)?;
    }
    if let Some(from) = from {
        let from = SockaddrStorage::from(SocketAddr::new(from, 0));
        bind(socket.as_raw_fd(), &from)?;
    }
    // Then nobody else's packets are heard.
    to_peer(
        socket.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(to, 0)),
    )?;
    // Until then the socket has heard everything, also other hosts' replies to other threads, which have the same id.
    while recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}
    Ok(socket)
}

/// Waits for the first packet that `pick` accepts.
fn hear<T>(
    socket: &OwnedFd,
    patience: Duration,
    pick: impl Fn(&[u8]) -> Option<T>,
) -> nix::Result<T> {
    let end = Instant::now() + patience;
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
fn forbid_fragments(socket: &OwnedFd, to: IpAddr) -> nix::Result<()> {
    let (level, name) = match to {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
        IpAddr::V6(_) => {
            setsockopt(socket, Ipv6DontFrag, &true)?;
            (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER)
        }
    };
    crate::socket::set(socket, level, name, &libc::IP_PMTUDISC_PROBE)
}

/// An echo request (RFC 792, RFC 4443). Of IPv6, the kernel writes the checksum.
fn request(to: IpAddr, size: usize, EchoTag { id, nth }: EchoTag) -> Vec<u8> {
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
fn is_reply(from: IpAddr, packet: &[u8], EchoTag { id, nth }: EchoTag) -> bool {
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
pub enum Rejection {
    /// Nothing takes the protocol, the port or GRE's key. A firewall's rule may say the same.
    Unexpected,
    Prohibited,
}

/// Sends packets as the tunnel does, with a content that the other end drops, and waits for an ICMP error about them.
/// Linux sends one error a second (icmp(7), `icmp_ratelimit`), so those about the tunnel's own packets count too.
pub fn probe_tunnel(encap: &Encap, to: IpAddr, tries: u32) -> Option<Rejection> {
    let (family, icmp) = family_of(to);
    let errors = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, icmp).ok()?;
    let (kind, protocol) = match encap.port {
        Some(_) => (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
        None => (libc::SOCK_RAW, libc::IPPROTO_GRE),
    };
    // SAFETY: socket(2) takes numbers only. nix has no name for GRE.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::socket(family as i32, kind | libc::SOCK_CLOEXEC, protocol) };
    let _open = crate::netns::own(Errno::result(fd).ok()?);
    let address = |ip, port| SockaddrStorage::from(SocketAddr::new(ip, port));
    if let Some(local) = encap.local {
        bind(fd, &address(local, 0)).ok()?;
    }
    let (header, peer) = (header(encap), address(to, encap.port.unwrap_or(0)));
    let packet = [&header[..], &[0; 60]].concat();
    (0..tries).find_map(|_| {
        sendto(fd, &packet, &peer, MsgFlags::MSG_DONTWAIT).ok()?;
        hear(&errors, PATIENCE / 2, |heard| {
            parse_rejection(heard, to, encap.port, &header)
        })
        .ok()
    })
}

/// The header of GRE (RFC 2890), VXLAN (RFC 7348) or Geneve (RFC 8926).
fn header(encap: &Encap) -> Vec<u8> {
    let (keyed, vni) = (
        u32::from(encap.id.is_some()) << 29,
        encap.id.map(|id| id << 8),
    );
    let (first, second) = match encap.kind {
        TunnelKind::Gre => (keyed | 0x0800, encap.id),
        TunnelKind::Gretap | TunnelKind::Ip6gretap => (keyed | 0x6558, encap.id),
        TunnelKind::Vxlan => (0x0800_0000, vni),
        TunnelKind::Geneve => (0x6558, vni),
    };
    Vec::from_iter([first].into_iter().chain(second).flat_map(u32::to_be_bytes))
}

/// Reads an ICMP error (RFC 792, RFC 4443), if it quotes a packet to that address, with that UDP port or GRE header.
fn parse_rejection(
    heard: &[u8],
    to: IpAddr,
    port: Option<u16>,
    header: &[u8],
) -> Option<Rejection> {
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
        (true, 3, 2 | 3) | (false, 1, 4) | (false, 4, 1) if is_ours => Some(Rejection::Unexpected),
        (true, 3, 9 | 10 | 13) | (false, 1, 1 | 5 | 6) if is_ours => Some(Rejection::Prohibited),
        _ => None,
    }
}

fn family_of(ip: IpAddr) -> (AddressFamily, SockProtocol) {
    match ip {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    }
}

/// What became of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection {
    Accepted,
    Refused,
    Silence,
}

/// How many packets [`connect`] sends if it hears nothing: the kernel repeats the first one after a second.
pub const ASKED: u64 = 2;

pub fn connect(to: SocketAddr) -> Connection {
    match TcpStream::connect_timeout(&to, PATIENCE * 3) {
        Ok(_) => Connection::Accepted,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Connection::Refused,
        Err(_) => Connection::Silence,
    }
}

#[cfg(test)]
mod tests {
    use super::{Connection, connect, is_reply, request, tag};
    use std::net::{Ipv4Addr, TcpListener};

    #[test]
    fn the_widest_size_is_found_to_the_byte() {
        for fits in [1000, 1001, 1399, 1400, 8998, 8999] {
            assert_eq!(super::widest(1000..9000, |size| size <= fits), fits);
        }
    }

    #[test]
    fn a_request_has_a_good_checksum() {
        let packet = request(Ipv4Addr::LOCALHOST.into(), 2, tag(0xfff0, 0x1234));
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
        assert!(is_reply(from, &packet, tag(7, 1)) && !is_reply(from, &packet, tag(7, 2)));
        packet[20] = 3;
        assert!(!is_reply(from, &packet, tag(7, 1)) && !is_reply(from, &[], tag(7, 1)));
    }

    #[test]
    fn only_an_error_about_the_tunnels_own_key_counts() {
        let (to, header) = (
            Ipv4Addr::new(192, 0, 2, 2),
            [0x20, 0, 0x65, 0x58, 0, 0, 0, 7],
        );
        let mut error = [&[0; 20][..], &[3, 3], &[0; 22], &to.octets(), &header].concat();
        let read = |error: &[u8]| super::parse_rejection(error, to.into(), None, &header);
        assert_eq!(read(&error), Some(super::Rejection::Unexpected));
        assert!((0..error.len()).all(|end| read(&error[..end]).is_none()));
        error[55] = 8;
        assert_eq!(read(&error), None);
    }

    #[test]
    fn connections_are_told_apart() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connect(address), Connection::Accepted);
        drop(listener);
        assert_eq!(connect(address), Connection::Refused);
    }
}
