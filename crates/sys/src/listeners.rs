//! The sockets of the calling thread's network namespace that hold a port.
//!
//! Source: sock_diag(7), linux/inet_diag.h. /proc/net/tcp would list every connection, and not say
//! whether a socket at `::` hears IPv4 too.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;

use netlink_packet_core::NLM_F_DUMP;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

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
        let address = address_at(head, 8)?;
        let is_ipv6_only = attribute(rest, INET_DIAG_SKV6ONLY).is_some_and(|value| value != [0]);
        Some(Self {
            address,
            port: u16::from_be_bytes([head[4], head[5]]),
            is_dual_stack: address.is_ipv6() && address.is_unspecified() && !is_ipv6_only,
            inode: u32::from_ne_bytes(*head.last_chunk()?),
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
/// No address stands for all of both families, `0.0.0.0` and `::` for all of one. A kernel that does not
/// list sockets has no holders.
pub fn holder(
    transport: Transport,
    address: Option<IpAddr>,
    ports: RangeInclusive<u16>,
) -> Option<(u16, String)> {
    let is_in_the_way = |one: &Listener| {
        ports.contains(&one.port) && address.is_none_or(|wanted| one.clashes_with(wanted))
    };
    let found = list(transport).into_iter().filter(is_in_the_way);
    let first = found.min_by_key(|one| one.port)?;
    let words = process_with(first.inode).unwrap_or_else(|| "a socket of this host".to_owned());
    Some((first.port, words))
}

/// The ports at which any socket waits.
pub fn get_ports(transport: Transport) -> BTreeSet<u16> {
    list(transport).iter().map(|one| one.port).collect()
}

/// The ports of the sockets that are bound to exactly this address.
pub fn get_ports_at(transport: Transport, address: IpAddr) -> BTreeSet<u16> {
    let all = list(transport)
        .into_iter()
        .filter(|one| one.address == address);
    all.map(|one| one.port).collect()
}

fn list(transport: Transport) -> Vec<Listener> {
    let states: u32 = match transport {
        Transport::Tcp => 1 << TCP_LISTEN | 1 << TCP_BOUND_INACTIVE,
        Transport::Udp => 1 << TCP_CLOSE,
    };
    let Ok(mut socket) = NetlinkSocket::open_on(NETLINK_SOCK_DIAG) else {
        return Vec::new();
    };
    let of_family = |family: i32| {
        let body = request_for(family as u8, transport, states);
        let request = Request::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        socket.ask(request, Listener::read).unwrap_or_default()
    };
    let families = [libc::AF_INET, libc::AF_INET6];
    families.into_iter().flat_map(of_family).collect()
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
