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

use crate::firewall::Transport;
use crate::netlink::attribute::{attribute, ip};
use crate::netlink::{NetlinkSocket, Request};
use crate::procfile;

pub(crate) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
/// The lengths of `struct inet_diag_req_v2` and `struct inet_diag_msg`.
const REQUEST: usize = 56;
pub(crate) const ANSWER: usize = 72;

/// States of net/tcp_states.h. A UDP socket that is not connected counts as closed.
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// Bound, and not listening yet. Kernels before 6.8 do not list these.
const TCP_BOUND_INACTIVE: u32 = 13;

/// The index of no link. A socket that is bound to it gets no packets, and is in the way of all sockets that are bound
/// to no link (`inet_bind_conflict`). It marks the sockets of [`reserve`], which are no holders.
const NOWHERE: i32 = i32::MAX;

/// Keeps other programs from binding a port while the socket is open. None if the port is in use.
pub fn reserve(transport: Transport, at: SocketAddr) -> Option<OwnedFd> {
    match bind(transport, at, NOWHERE, false) {
        // A former server's connections may be in TIME_WAIT.
        Err(Errno::EADDRINUSE) if transport == Transport::Tcp => {
            bind(transport, at, NOWHERE, true).ok()
        }
        bound => bound.ok(),
    }
}

fn bind(transport: Transport, at: SocketAddr, link: i32, reuses: bool) -> nix::Result<OwnedFd> {
    let family = [AddressFamily::Inet, AddressFamily::Inet6][usize::from(at.is_ipv6())];
    let kind = [SockType::Stream, SockType::Datagram][usize::from(transport == Transport::Udp)];
    let fd = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    if at.is_ipv6() {
        socket::setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    let set_link = |link| crate::socket::set(&fd, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, &link);
    // For a single IPv6 address, `bind` needs a link that exists. [`Listener::parse`] could not recognise such a socket.
    let is_late = transport == Transport::Tcp && at.is_ipv6() && !at.ip().is_unspecified();
    set_link(if is_late { 0 } else { link })?;
    socket::setsockopt(&fd, sockopt::IpFreebind, &true)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &reuses)?;
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(at))?;
    set_link(link)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &false).map(|()| fd)
}

/// The request for the sockets in these states.
pub(crate) fn request_for(family: u8, transport: Transport, states: u32) -> [u8; REQUEST] {
    let mut body = [0; REQUEST];
    body[..2].copy_from_slice(&[family, transport as u8]);
    body[4..8].copy_from_slice(&states.to_ne_bytes());
    body
}

/// The address at an offset of an answer.
pub(crate) fn address_at(head: &[u8; ANSWER], at: usize) -> Option<IpAddr> {
    let is_ipv4 = i32::from(head[0]) == libc::AF_INET;
    Some(ip(&head[at..at + if is_ipv4 { 4 } else { 16 }])?.to_canonical())
}

struct Listener {
    address: IpAddr,
    port: u16,
    is_dual_stack: bool,
    inode: u32,
}

impl Listener {
    fn read(body: &[u8]) -> Option<Self> {
        let (head, rest) = body.split_first_chunk::<ANSWER>()?;
        let address = address_at(head, 8).filter(|_| head[40..44] != NOWHERE.to_ne_bytes())?;
        let is_ipv6_only = attribute(rest, INET_DIAG_SKV6ONLY).is_some_and(|value| value != [0]);
        Some(Self {
            address,
            port: u16::from_be_bytes([head[4], head[5]]),
            is_dual_stack: address.is_ipv6() && address.is_unspecified() && !is_ipv6_only,
            inode: u32::from_ne_bytes(*head.last_chunk()?),
        })
    }

    /// A line of /proc/net/udp or udp6. It lacks the link, so two attempts to bind tell whether that is [`NOWHERE`].
    fn parse(line: &str, matters: &dyn Fn(u16) -> bool) -> Option<Self> {
        let fields = Vec::from_iter(line.split_whitespace());
        let inode = fields.get(9).filter(|_| fields[3] == "07")?.parse().ok()?;
        let (words, port) = fields[1].split_once(':')?;
        let word = |at: usize| u32::from_str_radix(words.get(at * 8..at * 8 + 8)?, 16).ok();
        let bytes = Vec::from_iter((0..4).map_while(word).flat_map(u32::to_ne_bytes));
        let (address, port) = (ip(&bytes)?.to_canonical(), u16::from_str_radix(port, 16));
        let port = port.ok().filter(|port| matters(*port))?;
        let is_free = |link| bind(Transport::Udp, (address, port).into(), link, false).is_ok();
        let is_reserved = is_free(NOWHERE - nix::unistd::gettid().as_raw()) && !is_free(NOWHERE);
        (!is_reserved).then_some(Self {
            address,
            port,
            is_dual_stack: address.is_ipv6() && address.is_unspecified(),
            inode,
        })
    }

    fn clashes_with(&self, wanted: IpAddr) -> bool {
        let is_any = self.address.is_unspecified() || wanted.is_unspecified();
        let is_of_family = self.address.is_ipv4() == wanted.is_ipv4();
        self.is_dual_stack || self.address == wanted || (is_any && is_of_family)
    }
}

/// The lowest of these ports at which a socket waits for packets to `address`, and its holder in words.
///
/// No address stands for all of both families, `0.0.0.0` and `::` for all of one.
pub fn holder(
    transport: Transport,
    address: Option<IpAddr>,
    ports: RangeInclusive<u16>,
) -> Option<(u16, String)> {
    let is_in_the_way = |one: &Listener| address.is_none_or(|wanted| one.clashes_with(wanted));
    let found = list(transport, &|port| ports.contains(&port)).into_iter();
    let first = found.filter(is_in_the_way).min_by_key(|one| one.port)?;
    let words = process_with(first.inode).unwrap_or_else(|| "a socket of this host".to_owned());
    Some((first.port, words))
}

/// The ports at which any socket waits.
pub fn get_ports(transport: Transport) -> BTreeSet<u16> {
    get_ports_among(transport, &|_| true)
}

pub fn get_ports_among(transport: Transport, matters: &dyn Fn(u16) -> bool) -> BTreeSet<u16> {
    BTreeSet::from_iter(list(transport, matters).iter().map(|one| one.port))
}

/// The ports of the sockets that are bound to exactly this address.
pub fn get_ports_at(transport: Transport, address: IpAddr) -> BTreeSet<u16> {
    let all = list(transport, &|_| true)
        .into_iter()
        .filter(|one| one.address == address);
    all.map(|one| one.port).collect()
}

/// The sockets that take connections. This is quicker, because the kernel skips its large table of bound sockets.
pub fn get_servers(transport: Transport) -> Vec<SocketAddr> {
    let all = list_in(transport, 1 << TCP_LISTEN, &|_| true).into_iter();
    all.map(|one| (one.address, one.port).into()).collect()
}

fn list(transport: Transport, matters: &dyn Fn(u16) -> bool) -> Vec<Listener> {
    let states = 1 << TCP_LISTEN | 1 << TCP_BOUND_INACTIVE;
    list_in(transport, states, matters)
}

fn list_in(transport: Transport, of_tcp: u32, matters: &dyn Fn(u16) -> bool) -> Vec<Listener> {
    let states: u32 = match transport {
        Transport::Tcp => of_tcp,
        Transport::Udp => 1 << TCP_CLOSE,
    };
    let of_family = |(family, file): (i32, &str)| {
        let body = request_for(family as u8, transport, states);
        let request = Request::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        let socket = NetlinkSocket::open_on(NETLINK_SOCK_DIAG);
        let found = socket.and_then(|mut it| it.ask(request, Listener::read));
        if found.is_ok() || transport == Transport::Tcp {
            return found.unwrap_or_default();
        }
        // The kernel of a Raspberry Pi has no CONFIG_INET_UDP_DIAG.
        let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        Vec::from_iter(text.lines().filter_map(|it| Listener::parse(it, matters)))
    };
    let families = [(libc::AF_INET, "udp"), (libc::AF_INET6, "udp6")];
    let all = families.into_iter().flat_map(of_family);
    all.filter(|one| matters(one.port)).collect()
}

/// The first process that has the socket open.
fn process_with(inode: u32) -> Option<String> {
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

    use super::{Listener, Transport, bind, fs, reserve};

    #[test]
    #[ignore = "needs root; scripts/test runs it"]
    fn without_udp_diag_servers_are_found_and_reserved_ports_are_not() {
        for at in ["127.0.0.1:0", "0.0.0.0:0"].map(|at| at.parse().unwrap()) {
            let on_loopback = bind(Transport::Udp, at, 1, false).unwrap();
            for (socket, is_holder) in [
                (UdpSocket::bind(at).unwrap(), true),
                (on_loopback.into(), true),
                (reserve(Transport::Udp, at).unwrap().into(), false),
            ] {
                let own = socket.local_addr().unwrap();
                let text = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
                let parse = |line| Listener::parse(line, &|port| port == own.port());
                let mut all = text.lines().filter_map(parse);
                assert_eq!(all.any(|it| own == (it.address, it.port).into()), is_holder);
            }
        }
    }
}
