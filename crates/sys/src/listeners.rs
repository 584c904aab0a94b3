//! The sockets of the calling thread's network namespace that hold a port.
//!
//! Source: sock_diag(7), linux/inet_diag.h. /proc/net/tcp would list every connection, and not say
//! whether a socket at `::` hears IPv4 too.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use netlink_packet_core::NLM_F_DUMP;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};

use crate::firewall::L4Protocol;
use crate::netlink::attribute::{find_attribute, parse_ip};
use crate::netlink::{NetlinkRequest, NetlinkSocket};
use crate::procfile;

pub(crate) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
/// The lengths of `struct inet_diag_req_v2` and `struct inet_diag_msg`.
const INET_DIAG_REQ_BYTES: usize = 56;
pub(crate) const INET_DIAG_MSG_BYTES: usize = 72;

/// States of net/tcp_states.h. A UDP socket that is not connected counts as closed.
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// Bound, and not listening yet. Kernels before 6.8 do not list these.
const TCP_BOUND_INACTIVE: u32 = 13;

/// The index of no link. A socket that is bound to it gets no packets, and is in the way of all sockets that are bound
/// to no link (`inet_bind_conflict`). It marks the sockets of [`reserve_port_by_binding`], which are no holders.
const NONEXISTENT_IFINDEX: i32 = i32::MAX;

/// Keeps other programs from binding a port while the socket is open. None if the port is in use.
pub fn reserve_port_by_binding(transport: L4Protocol, at: SocketAddr) -> Option<OwnedFd> {
    match open_bound_socket(transport, at, NONEXISTENT_IFINDEX, false) {
        // A former server's connections may be in TIME_WAIT.
        Err(Errno::EADDRINUSE) if transport == L4Protocol::Tcp => {
            open_bound_socket(transport, at, NONEXISTENT_IFINDEX, true).ok()
        }
        bound => bound.ok(),
    }
}

fn open_bound_socket(
    transport: L4Protocol,
    at: SocketAddr,
    link: i32,
    reuses: bool,
) -> nix::Result<OwnedFd> {
    let family = [AddressFamily::Inet, AddressFamily::Inet6][usize::from(at.is_ipv6())];
    let kind = [SockType::Stream, SockType::Datagram][usize::from(transport == L4Protocol::Udp)];
    let fd = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    if at.is_ipv6() {
        socket::setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    let set_link =
        |link| crate::socket::set_option(&fd, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, &link);
    // For a single IPv6 address, `bind` needs a link that exists. [`ListeningSocket::parse_proc_net_udp_line`] could
    // not recognise such a socket.
    let is_late = transport == L4Protocol::Tcp && at.is_ipv6() && !at.ip().is_unspecified();
    set_link(if is_late { 0 } else { link })?;
    socket::setsockopt(&fd, sockopt::IpFreebind, &true)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &reuses)?;
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(at))?;
    set_link(link)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &false).map(|()| fd)
}

/// The request for the sockets in these states.
pub(crate) fn build_inet_diag_request(
    family: u8,
    transport: L4Protocol,
    states: u32,
) -> [u8; INET_DIAG_REQ_BYTES] {
    let mut body = [0; INET_DIAG_REQ_BYTES];
    body[..2].copy_from_slice(&[family, transport as u8]);
    body[4..8].copy_from_slice(&states.to_ne_bytes());
    body
}

/// The address at an offset of an answer.
pub(crate) fn parse_inet_diag_address(
    head: &[u8; INET_DIAG_MSG_BYTES],
    at: usize,
) -> Option<IpAddr> {
    let is_ipv4 = i32::from(head[0]) == libc::AF_INET;
    Some(parse_ip(&head[at..at + if is_ipv4 { 4 } else { 16 }])?.to_canonical())
}

struct ListeningSocket {
    address: IpAddr,
    port: u16,
    is_dual_stack: bool,
    inode: u32,
}

impl ListeningSocket {
    fn parse_inet_diag(body: &[u8]) -> Option<Self> {
        let (head, rest) = body.split_first_chunk::<INET_DIAG_MSG_BYTES>()?;
        let address = parse_inet_diag_address(head, 8)
            .filter(|_| head[40..44] != NONEXISTENT_IFINDEX.to_ne_bytes())?;
        let is_ipv6_only =
            find_attribute(rest, INET_DIAG_SKV6ONLY).is_some_and(|value| value != [0]);
        Some(Self {
            address,
            port: u16::from_be_bytes([head[4], head[5]]),
            is_dual_stack: address.is_ipv6() && address.is_unspecified() && !is_ipv6_only,
            inode: u32::from_ne_bytes(*head.last_chunk()?),
        })
    }

    /// A line of /proc/net/udp or udp6. It lacks the link, so two attempts to bind tell whether that is
    /// [`NONEXISTENT_IFINDEX`].
    fn parse_proc_net_udp_line(line: &str, matters: &dyn Fn(u16) -> bool) -> Option<Self> {
        let fields = Vec::from_iter(line.split_whitespace());
        let inode = fields.get(9).filter(|_| fields[3] == "07")?.parse().ok()?;
        let (words, port) = fields[1].split_once(':')?;
        let word = |at: usize| u32::from_str_radix(words.get(at * 8..at * 8 + 8)?, 16).ok();
        let bytes = Vec::from_iter((0..4).map_while(word).flat_map(u32::to_ne_bytes));
        let address = parse_ip(&bytes)?.to_canonical();
        let port = u16::from_str_radix(port, 16);
        let port = port.ok().filter(|port| matters(*port))?;
        let is_free =
            |link| open_bound_socket(L4Protocol::Udp, (address, port).into(), link, false).is_ok();
        let is_reserved = is_free(NONEXISTENT_IFINDEX - nix::unistd::gettid().as_raw())
            && !is_free(NONEXISTENT_IFINDEX);
        (!is_reserved).then_some(Self {
            address,
            port,
            is_dual_stack: address.is_ipv6() && address.is_unspecified(),
            inode,
        })
    }

    fn conflicts_with_address(&self, wanted: IpAddr) -> bool {
        let is_any = self.address.is_unspecified() || wanted.is_unspecified();
        let is_of_family = self.address.is_ipv4() == wanted.is_ipv4();
        self.is_dual_stack || self.address == wanted || (is_any && is_of_family)
    }
}

/// The lowest of these ports at which a socket waits for packets to `address`, and its holder in words.
///
/// No address stands for all of both families, `0.0.0.0` and `::` for all of one.
pub fn find_first_used_port_and_process(
    transport: L4Protocol,
    address: Option<IpAddr>,
    ports: RangeInclusive<u16>,
) -> Option<(u16, String)> {
    let is_in_the_way =
        |one: &ListeningSocket| address.is_none_or(|wanted| one.conflicts_with_address(wanted));
    let found = list_bound_sockets(transport, &|port| ports.contains(&port)).into_iter();
    let first = found.filter(is_in_the_way).min_by_key(|one| one.port)?;
    let words =
        describe_socket_process(first.inode).unwrap_or_else(|| "a socket of this host".to_owned());
    Some((first.port, words))
}

/// The ports at which any socket waits.
pub fn list_bound_ports(transport: L4Protocol) -> BTreeSet<u16> {
    list_bound_ports_matching(transport, &|_| true)
}

pub fn list_bound_ports_matching(
    transport: L4Protocol,
    matters: &dyn Fn(u16) -> bool,
) -> BTreeSet<u16> {
    BTreeSet::from_iter(
        list_bound_sockets(transport, matters)
            .iter()
            .map(|one| one.port),
    )
}

/// The ports of the sockets that are bound to exactly this address.
pub fn list_ports_bound_to_address(transport: L4Protocol, address: IpAddr) -> BTreeSet<u16> {
    let all = list_bound_sockets(transport, &|_| true)
        .into_iter()
        .filter(|one| one.address == address);
    all.map(|one| one.port).collect()
}

/// The sockets that take connections. This is quicker, because the kernel skips its large table of bound sockets.
pub fn list_listen_addresses(transport: L4Protocol) -> Vec<SocketAddr> {
    let all = list_sockets_in_states(transport, 1 << TCP_LISTEN, &|_| true).into_iter();
    all.map(|one| (one.address, one.port).into()).collect()
}

fn list_bound_sockets(
    transport: L4Protocol,
    matters: &dyn Fn(u16) -> bool,
) -> Vec<ListeningSocket> {
    let states = 1 << TCP_LISTEN | 1 << TCP_BOUND_INACTIVE;
    list_sockets_in_states(transport, states, matters)
}

fn list_sockets_in_states(
    transport: L4Protocol,
    of_tcp: u32,
    matters: &dyn Fn(u16) -> bool,
) -> Vec<ListeningSocket> {
    let states: u32 = match transport {
        L4Protocol::Tcp => of_tcp,
        L4Protocol::Udp => 1 << TCP_CLOSE,
    };
    let of_family = |(family, file): (i32, &str)| {
        let body = build_inet_diag_request(family as u8, transport, states);
        let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        let socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG);
        let found =
            socket.and_then(|mut it| it.send_request(request, ListeningSocket::parse_inet_diag));
        if found.is_ok() || transport == L4Protocol::Tcp {
            return found.unwrap_or_default();
        }
        // The kernel of a Raspberry Pi has no CONFIG_INET_UDP_DIAG.
        let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        Vec::from_iter(
            text.lines()
                .filter_map(|it| ListeningSocket::parse_proc_net_udp_line(it, matters)),
        )
    };
    let families = [(libc::AF_INET, "udp"), (libc::AF_INET6, "udp6")];
    let all = families.into_iter().flat_map(of_family);
    all.filter(|one| matters(one.port)).collect()
}

/// The first process that has the socket open.
fn describe_socket_process(inode: u32) -> Option<String> {
    let socket = format!("socket:[{inode}]");
    let is_it =
        |fd: fs::DirEntry| fs::read_link(fd.path()).is_ok_and(|to| to == Path::new(&socket));
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let mut open = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        open.any(is_it).then_some(())?;
        let name = procfile::read(process.path().join("comm")).ok()?;
        Some(format!(
            "process `{}` (pid {pid})",
            name.trim_end().escape_debug()
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::{L4Protocol, ListeningSocket, fs, open_bound_socket, reserve_port_by_binding};

    #[test]
    #[ignore = "needs root; scripts/test runs it"]
    fn without_udp_diag_servers_are_found_and_reserved_ports_are_not() {
        for at in ["127.0.0.1:0", "0.0.0.0:0"].map(|at| at.parse().unwrap()) {
            let on_loopback = open_bound_socket(L4Protocol::Udp, at, 1, false).unwrap();
            for (socket, is_holder) in [
                (UdpSocket::bind(at).unwrap(), true),
                (on_loopback.into(), true),
                (
                    reserve_port_by_binding(L4Protocol::Udp, at).unwrap().into(),
                    false,
                ),
            ] {
                let own = socket.local_addr().unwrap();
                let text = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
                let parse = |line| {
                    ListeningSocket::parse_proc_net_udp_line(line, &|port| port == own.port())
                };
                let mut all = text.lines().filter_map(parse);
                assert_eq!(all.any(|it| own == (it.address, it.port).into()), is_holder);
            }
        }
    }
}
