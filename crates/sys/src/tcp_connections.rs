//! The TCP connections that the servers in the calling thread's network namespace have accepted.
//!
//! Source: sock_diag(7), linux/inet_diag.h, and `struct tcp_info` in linux/tcp.h.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

use crate::firewall::L4Protocol;
use crate::listeners::{
    self, INET_DIAG_MSG_BYTES, SOCK_DIAG_BY_FAMILY, build_inet_diag_request,
    parse_inet_diag_address,
};
use crate::netlink::attribute::{find_attribute, parse_u32};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket, false_if_not_found};

const SOCK_DESTROY: u16 = 21;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u32 = 1;

/// The offsets in `struct tcp_info`.
const LAST_DATA_SENT_OFFSET: usize = 44;
const LAST_DATA_RECV_OFFSET: usize = 52;
const LAST_ACK_RECV_OFFSET: usize = 56;
const SEGS_OUT_OFFSET: usize = 136;
const DATA_SEGS_IN_OFFSET: usize = 152;
const DATA_SEGS_OUT_OFFSET: usize = 156;

#[derive(Debug, Clone)]
pub struct AcceptedConnection {
    pub server: IpAddr,
    pub client: IpAddr,
    /// The time since its last data, in either direction.
    pub quiet: Duration,
    /// Whether the client has sent the last data, or has yet to receive some. None if the kernel does not tell.
    pub awaits_answer: Option<bool>,
    port: u16,
    family: u8,
    /// `struct inet_diag_sockid`, with a cookie that no later socket has.
    id: Vec<u8>,
}

impl AcceptedConnection {
    fn parse_inet_diag(body: &[u8], is_interactive: impl Fn(u32) -> bool) -> Option<Self> {
        let (head, rest) = body.split_first_chunk::<INET_DIAG_MSG_BYTES>()?;
        let info = find_attribute(rest, INET_DIAG_INFO)?;
        let field = |at: usize| parse_u32(info.get(at..at + 4)?);
        let sent = field(LAST_DATA_SENT_OFFSET)?;
        let received = field(LAST_DATA_RECV_OFFSET)?;
        let data_in = field(DATA_SEGS_IN_OFFSET)?;
        let data_out = field(DATA_SEGS_OUT_OFFSET)?;
        let has_delayed_ack =
            (20..500).contains(&sent.saturating_sub(field(LAST_ACK_RECV_OFFSET)?));
        // The times count in ticks. Within one, only acknowledgements tell the order: docs/design/discovery.md.
        let awaits_answer = if parse_u32(&head[60..64])? > 0 {
            Some(true)
        } else if data_in == 0 || data_out == 0 {
            Some(data_in > 0)
        } else if received != sent || has_delayed_ack {
            Some(received < sent)
        } else if is_interactive(parse_u32(&head[68..72])?) {
            (field(SEGS_OUT_OFFSET)?.wrapping_sub(data_out) <= 1 || data_in == data_out)
                .then_some(false)
        } else {
            Some(true)
        };
        Some(Self {
            server: parse_inet_diag_address(head, 8)?,
            client: parse_inet_diag_address(head, 24)?,
            quiet: Duration::from_millis(sent.min(received).into()),
            awaits_answer,
            port: u16::from_be_bytes([head[4], head[5]]),
            family: head[0],
            id: head[4..52].to_vec(),
        })
    }
}

/// The inodes of the sockets in ping-pong mode, which netlink does not report (`get_tcp4_sock` in net/ipv4/tcp_ipv4.c).
fn read_pingpong_mode_socket_inodes(table: &str) -> BTreeSet<u32> {
    let text = std::fs::read_to_string(format!("/proc/thread-self/net/{table}"));
    let inode = |line: &str| {
        let column = |nth| line.split_whitespace().nth(nth)?.parse::<u32>().ok();
        (column(14)? & 1 == 1).then_some(column(9)?)
    };
    text.unwrap_or_default().lines().filter_map(inode).collect()
}

/// The established connections at the ports that have a listener.
pub fn list_accepted() -> KernelResult<Vec<AcceptedConnection>> {
    let mut socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?;
    let mut all = Vec::new();
    for (family, table) in [(libc::AF_INET, "tcp"), (libc::AF_INET6, "tcp6")] {
        let inodes = LazyCell::new(|| read_pingpong_mode_socket_inodes(table));
        let mut body = build_inet_diag_request(family as u8, L4Protocol::Tcp, 1 << TCP_ESTABLISHED);
        body[2] = 1 << (INET_DIAG_INFO - 1);
        let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        all.extend(socket.send_request(request, |it| {
            AcceptedConnection::parse_inet_diag(it, |n| inodes.contains(&n))
        })?);
    }
    let ports = listeners::list_bound_ports(L4Protocol::Tcp);
    all.retain(|one| ports.contains(&one.port));
    Ok(all)
}

/// Resets these connections, at both ends, and returns how many were still there. The kernel needs
/// `CONFIG_INET_DIAG_DESTROY`.
pub fn reset(all: &[AcceptedConnection]) -> KernelResult<usize> {
    let mut socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?;
    let mut count = 0;
    for one in all {
        let mut body = build_inet_diag_request(one.family, L4Protocol::Tcp, u32::MAX);
        body[8..].copy_from_slice(&one.id);
        match socket.send_request(NetlinkRequest::new(SOCK_DESTROY, NLM_F_ACK, &body), |_| {
            None::<()>
        }) {
            // The kernel has found the listener instead, which has another cookie.
            Err(error) if error.errno == libc::ESTALE => {}
            closed => count += usize::from(false_if_not_found(closed.map(drop))?),
        }
    }
    Ok(count)
}
