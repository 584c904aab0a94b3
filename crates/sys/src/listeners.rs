//! Lists the sockets that occupy a port in the calling thread's network namespace, and reserves
//! ports.
//!
//! The NAT rule of a published port would silently take the traffic of a server on that port, so
//! netpipe looks for such a socket first. To keep a server from starting there later, it binds a
//! socket that receives nothing, called a *reservation*. The lists omit those.
//!
//! Uses sock_diag(7) (linux/inet_diag.h) rather than /proc/net/tcp, which lists every connection
//! and does not show whether a socket bound to `::` also accepts IPv4.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::NLM_F_DUMP;
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};

use crate::firewall::L4Protocol;
use crate::netlink::attribute::{find_attribute, parse_ip};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};
use crate::procfile;

pub(crate) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
/// The length of `struct inet_diag_req_v2`, a request for a list of sockets.
const INET_DIAG_REQ_BYTES: usize = 56;
/// The length of `struct inet_diag_msg`, the kernel's description of one socket.
pub(crate) const INET_DIAG_MSG_BYTES: usize = 72;
// The offsets of `idiag_sport`, `idiag_src` and `idiag_if` in `struct inet_diag_msg`.
const LOCAL_PORT_OFFSET: usize = 4;
const LOCAL_ADDRESS_OFFSET: usize = 8;
const IFINDEX_OFFSET: usize = 40;

/// The state of an unconnected UDP socket (net/tcp_states.h).
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// The state of a TCP socket that is bound but not yet listening. Kernels before 6.8 do not list
/// such sockets.
const TCP_BOUND_INACTIVE: u32 = 13;

/// An interface index that no link has. A socket bound to this index receives no packets, but
/// conflicts with every socket that is not bound to a link (`inet_bind_conflict`). The sockets of
/// [`reserve_port_by_binding`] use it, and are omitted from the socket lists.
const NONEXISTENT_IFINDEX: i32 = i32::MAX;

/// The value of `SO_BINDTOIFINDEX` for a socket that is not bound to a link.
const ANY_IFINDEX: i32 = 0;

/// Returns the lowest port in `ports` on which a socket would receive packets for `address`, and a
/// description of the process that owns the socket.
///
/// An `address` of `None` means all addresses of both families; `0.0.0.0` or `::` means all
/// addresses of one family.
pub fn find_first_used_port_and_process(
    transport: L4Protocol,
    address: Option<IpAddr>,
    ports: RangeInclusive<u16>,
) -> Option<(u16, String)> {
    let conflicts =
        |socket: &BoundSocket| address.is_none_or(|address| socket.conflicts_with_address(address));
    let first = list_bound_sockets(transport, &|port| ports.contains(&port))
        .into_iter()
        .filter(conflicts)
        .min_by_key(|socket| socket.port)?;

    let owner =
        describe_socket_process(first.inode).unwrap_or_else(|| "a socket of this host".to_owned());
    Some((first.port, owner))
}

/// Returns the ports of listening or merely bound TCP sockets, or of unconnected UDP sockets. Omits
/// netpipe's port reservations.
pub fn list_bound_ports(transport: L4Protocol) -> BTreeSet<u16> {
    list_bound_ports_matching(transport, &|_| true)
}

/// Returns those of `list_bound_ports` that `is_relevant_port` accepts.
pub fn list_bound_ports_matching(
    transport: L4Protocol,
    is_relevant_port: &dyn Fn(u16) -> bool,
) -> BTreeSet<u16> {
    BTreeSet::from_iter(
        list_bound_sockets(transport, is_relevant_port).iter().map(|socket| socket.port),
    )
}

/// Returns the ports of the sockets that are bound to exactly this address.
pub fn list_ports_bound_to_address(transport: L4Protocol, address: IpAddr) -> BTreeSet<u16> {
    list_bound_sockets(transport, &|_| true)
        .into_iter()
        .filter(|socket| socket.address == address)
        .map(|socket| socket.port)
        .collect()
}

/// Returns the addresses of listening TCP sockets, or of unconnected UDP sockets. For TCP, this is
/// faster than listing all bound sockets, because the kernel skips its large table of bound ports.
pub fn list_listen_addresses(transport: L4Protocol) -> Vec<SocketAddr> {
    list_sockets_in_states(transport, 1 << TCP_LISTEN, &|_| true)
        .into_iter()
        .map(|socket| (socket.address, socket.port).into())
        .collect()
}

/// Lists the sockets that occupy a port: listening or merely bound for TCP, unconnected for UDP.
fn list_bound_sockets(
    transport: L4Protocol,
    is_relevant_port: &dyn Fn(u16) -> bool,
) -> Vec<BoundSocket> {
    let states = 1 << TCP_LISTEN | 1 << TCP_BOUND_INACTIVE;
    list_sockets_in_states(transport, states, is_relevant_port)
}

/// Lists the TCP sockets whose state is in the bitmask `tcp_states`, or the unconnected UDP
/// sockets. A family whose sockets cannot be listed is skipped.
fn list_sockets_in_states(
    transport: L4Protocol,
    tcp_states: u32,
    is_relevant_port: &dyn Fn(u16) -> bool,
) -> Vec<BoundSocket> {
    // UDP has no listening state. The kernel reports a UDP server's socket as `TCP_CLOSE`.
    let states: u32 = match transport {
        L4Protocol::Tcp => tcp_states,
        L4Protocol::Udp => 1 << TCP_CLOSE,
    };

    let mut sockets = Vec::new();
    for (family, proc_file) in [(libc::AF_INET, "udp"), (libc::AF_INET6, "udp6")] {
        match dump_sockets(family as u8, transport, states) {
            Ok(dumped) => sockets.extend(dumped),
            // Fall back to /proc, because some kernels, such as the Raspberry Pi's, lack
            // CONFIG_INET_UDP_DIAG.
            Err(_) if transport == L4Protocol::Udp => {
                sockets.extend(read_proc_net_udp(proc_file, is_relevant_port));
            }
            Err(_) => {}
        }
    }

    sockets.retain(|socket| is_relevant_port(socket.port));
    sockets
}

/// A TCP socket that is listening or merely bound, or an unconnected UDP socket.
struct BoundSocket {
    address: IpAddr,
    port: u16,
    /// Whether the socket is bound to `::` and also accepts IPv4. Assumed for every `::` socket
    /// that is read from /proc.
    is_dual_stack: bool,
    inode: u32,
}

impl BoundSocket {
    /// Parses the kernel's description of one socket. Returns `None` if the description is
    /// truncated, or the socket is one of netpipe's reservations.
    fn parse_inet_diag(body: &[u8]) -> Option<Self> {
        let (header, rest) = body.split_first_chunk::<INET_DIAG_MSG_BYTES>()?;
        let address = parse_inet_diag_address(header, LOCAL_ADDRESS_OFFSET)?;
        let is_reservation =
            header[IFINDEX_OFFSET..IFINDEX_OFFSET + 4] == NONEXISTENT_IFINDEX.to_ne_bytes();
        if is_reservation {
            return None;
        }

        let is_ipv6_only =
            find_attribute(rest, INET_DIAG_SKV6ONLY).is_some_and(|value| value != [0]);

        Some(Self {
            address,
            port: u16::from_be_bytes([header[LOCAL_PORT_OFFSET], header[LOCAL_PORT_OFFSET + 1]]),
            is_dual_stack: address.is_ipv6() && address.is_unspecified() && !is_ipv6_only,
            // `idiag_inode` is the last field of `struct inet_diag_msg`.
            inode: u32::from_ne_bytes(*header.last_chunk()?),
        })
    }

    /// Parses a line of /proc/net/udp or udp6. Returns `None` for a connected socket.
    fn parse_proc_net_udp_line(line: &str) -> Option<Self> {
        let fields = Vec::from_iter(line.split_whitespace());
        let [_, local_address, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        let inode = inode.parse().ok()?;
        // The state is in hexadecimal, and `07` is `TCP_CLOSE`.
        let is_unconnected = state == "07";
        if !is_unconnected {
            return None;
        }

        let (address_hex, port_hex) = local_address.split_once(':')?;
        let address = parse_proc_net_address(address_hex)?;
        let port = u16::from_str_radix(port_hex, 16).ok()?;
        Some(Self {
            address,
            port,
            is_dual_stack: address.is_ipv6() && address.is_unspecified(),
            inode,
        })
    }

    /// Returns whether this socket could receive packets for `address`, where `0.0.0.0` or `::` on
    /// either side stands for each address of its family.
    fn conflicts_with_address(&self, address: IpAddr) -> bool {
        let is_wildcard = self.address.is_unspecified() || address.is_unspecified();
        let is_same_family = self.address.is_ipv4() == address.is_ipv4();
        self.is_dual_stack || self.address == address || (is_wildcard && is_same_family)
    }
}

/// Reserves a port: other programs cannot bind it while the returned socket is open. Returns `None`
/// if binding fails, as when the port is in use.
pub fn reserve_port_by_binding(transport: L4Protocol, address: SocketAddr) -> Option<OwnedFd> {
    let reserve = |reuse| open_bound_socket(transport, address, NONEXISTENT_IFINDEX, reuse);
    match reserve(AddressReuse::Never) {
        // Retry with SO_REUSEADDR, because a previous server's connections may be in TIME_WAIT.
        Err(Errno::EADDRINUSE) if transport == L4Protocol::Tcp => {
            reserve(AddressReuse::DuringBind).ok()
        }
        result => result.ok(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressReuse {
    Never,
    /// Set for the `bind` call and cleared afterwards, to get past connections in `TIME_WAIT`.
    DuringBind,
}

fn open_bound_socket(
    transport: L4Protocol,
    address: SocketAddr,
    ifindex: i32,
    reuse: AddressReuse,
) -> nix::Result<OwnedFd> {
    let fd = open_single_family_socket(transport, address)?;
    let set_link = |ifindex: i32| {
        crate::socket::set_option(&fd, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, &ifindex)
    };

    let link_during_bind =
        if must_bind_address_before_device(transport, address) { ANY_IFINDEX } else { ifindex };
    set_link(link_during_bind)?;
    // Allow binding to an address that the host does not have at the moment.
    socket::setsockopt(&fd, sockopt::IpFreebind, &true)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &(reuse == AddressReuse::DuringBind))?;
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;

    // The port is bound, so the socket can get its final link. `SO_REUSEADDR` is turned off again,
    // or another program that also sets it could bind the same port.
    set_link(ifindex)?;
    socket::setsockopt(&fd, sockopt::ReuseAddr, &false)?;
    Ok(fd)
}

fn open_single_family_socket(transport: L4Protocol, address: SocketAddr) -> nix::Result<OwnedFd> {
    let family = if address.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let kind = match transport {
        L4Protocol::Tcp => SockType::Stream,
        L4Protocol::Udp => SockType::Datagram,
    };
    let fd = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    if address.is_ipv6() {
        socket::setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    Ok(fd)
}

/// Returns whether a socket must be bound to its address before it is bound to a link.
///
/// Binding a specific IPv6 address fails if the socket's link does not exist, as with a
/// reservation. So a TCP socket gets its link afterwards. A UDP socket does not, because
/// `probe_udp_port_reserved_by_netpipe` could not recognise it as a reservation.
fn must_bind_address_before_device(transport: L4Protocol, address: SocketAddr) -> bool {
    transport == L4Protocol::Tcp && address.is_ipv6() && !address.ip().is_unspecified()
}

/// Builds an inet_diag request for the sockets whose state is in the bitmask `states`.
pub(crate) fn build_inet_diag_request(
    family: u8,
    transport: L4Protocol,
    states: u32,
) -> [u8; INET_DIAG_REQ_BYTES] {
    let mut body = [0; INET_DIAG_REQ_BYTES];
    // The request starts with the family and the protocol, and has the states in its second word.
    // The rest stays zero.
    body[..2].copy_from_slice(&[family, transport as u8]);
    body[4..8].copy_from_slice(&states.to_ne_bytes());
    body
}

pub(crate) fn parse_inet_diag_address(
    header: &[u8; INET_DIAG_MSG_BYTES],
    offset: usize,
) -> Option<IpAddr> {
    let is_ipv4 = i32::from(header[0]) == libc::AF_INET;
    let length = if is_ipv4 { 4 } else { 16 };
    // `to_canonical` turns an IPv4-mapped address, such as `::ffff:10.0.0.1`, into plain IPv4.
    Some(parse_ip(&header[offset..offset + length])?.to_canonical())
}

/// Parses an address of /proc/net/udp or udp6, which is printed as one or four 32-bit words in
/// hexadecimal, each in the host's byte order.
fn parse_proc_net_address(hex: &str) -> Option<IpAddr> {
    let word_at = |index: usize| u32::from_str_radix(hex.get(index * 8..index * 8 + 8)?, 16).ok();
    let bytes = Vec::from_iter((0..4).map_while(word_at).flat_map(u32::to_ne_bytes));
    Some(parse_ip(&bytes)?.to_canonical())
}

/// Returns whether netpipe has reserved this UDP port, which `/proc` does not show.
///
/// Two trial binds tell the cases apart, one on `NONEXISTENT_IFINDEX` and one on another
/// nonexistent index:
///
/// - A server that is bound to no link makes both fail.
/// - A server that is bound to a real link lets both succeed.
/// - A reservation makes just the bind on `NONEXISTENT_IFINDEX` fail.
fn probe_udp_port_reserved_by_netpipe(address: SocketAddr) -> bool {
    let can_bind =
        |link| open_bound_socket(L4Protocol::Udp, address, link, AddressReuse::Never).is_ok();
    // Each thread has its own index, so that concurrent trials on it do not conflict.
    let other_nonexistent_link = NONEXISTENT_IFINDEX - nix::unistd::gettid().as_raw();
    can_bind(other_nonexistent_link) && !can_bind(NONEXISTENT_IFINDEX)
}

fn dump_sockets(family: u8, transport: L4Protocol, states: u32) -> KernelResult<Vec<BoundSocket>> {
    let body = build_inet_diag_request(family, transport, states);
    let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
    NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?
        .send_request(request, BoundSocket::parse_inet_diag)
}

/// Lists the UDP sockets in `file`, which is `udp` or `udp6`, for a kernel without sock_diag for
/// UDP.
fn read_proc_net_udp(file: &str, is_relevant_port: &dyn Fn(u16) -> bool) -> Vec<BoundSocket> {
    let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    find_unreserved_udp_sockets(&text, is_relevant_port)
}

/// Returns the unconnected sockets in the `text` of /proc/net/udp or udp6, without reservations.
/// The text does not show a socket's link, so each socket on a relevant port costs trial binds.
fn find_unreserved_udp_sockets(
    text: &str,
    is_relevant_port: &dyn Fn(u16) -> bool,
) -> Vec<BoundSocket> {
    text.lines()
        .filter_map(BoundSocket::parse_proc_net_udp_line)
        .filter(|socket| is_relevant_port(socket.port))
        .filter(|socket| {
            !probe_udp_port_reserved_by_netpipe(SocketAddr::new(socket.address, socket.port))
        })
        .collect()
}

fn describe_socket_process(inode: u32) -> Option<String> {
    // In `/proc/<PID>/fd`, a socket is a symlink whose target names the socket's inode.
    let fd_target = format!("socket:[{inode}]");
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    processes
        .find_map(|process| describe_process_if_it_owns_socket(&process, Path::new(&fd_target)))
}

fn describe_process_if_it_owns_socket(process: &fs::DirEntry, socket: &Path) -> Option<String> {
    let pid: u32 = process.file_name().to_str()?.parse().ok()?;
    let mut fds = fs::read_dir(process.path().join("fd")).ok()?.flatten();
    let is_the_socket =
        |fd: fs::DirEntry| fs::read_link(fd.path()).is_ok_and(|link_target| link_target == socket);
    if !fds.any(is_the_socket) {
        return None;
    }

    let name = procfile::read(process.path().join("comm")).ok()?;
    Some(format!("process `{}` (pid {pid})", name.trim_end().escape_debug()))
}
#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::{
        AddressReuse, L4Protocol, find_unreserved_udp_sockets, fs, open_bound_socket,
        reserve_port_by_binding,
    };

    const LOOPBACK_IFINDEX: i32 = 1;

    fn is_listed_from_proc(socket: &UdpSocket) -> bool {
        let local_address = socket.local_addr().unwrap();
        let text = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
        let sockets = find_unreserved_udp_sockets(&text, &|port| port == local_address.port());
        sockets.iter().any(|listed| local_address == (listed.address, listed.port).into())
    }

    #[test]
    #[ignore = "needs root; scripts/test runs it"]
    fn without_udp_diag_servers_are_found_and_reserved_ports_are_not() {
        for address in ["127.0.0.1:0", "0.0.0.0:0"].map(|address| address.parse().unwrap()) {
            let on_loopback =
                open_bound_socket(L4Protocol::Udp, address, LOOPBACK_IFINDEX, AddressReuse::Never)
                    .unwrap();
            let server = UdpSocket::bind(address).unwrap();
            let reservation = reserve_port_by_binding(L4Protocol::Udp, address).unwrap();

            assert!(is_listed_from_proc(&server));
            assert!(is_listed_from_proc(&on_loopback.into()));
            assert!(!is_listed_from_proc(&reservation.into()));
        }
    }
}
