//! Lists and resets the TCP connections that servers in the calling thread's network namespace have
//! accepted.
//!
//! Source: sock_diag(7), linux/inet_diag.h, and `struct tcp_info` in linux/tcp.h.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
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

/// The byte offset of `tcpi_last_data_sent` in `struct tcp_info`. The constants below are the
/// offsets of other fields in that struct.
const LAST_DATA_SENT_OFFSET: usize = 44;
const LAST_DATA_RECV_OFFSET: usize = 52;
const LAST_ACK_RECV_OFFSET: usize = 56;
const SEGS_OUT_OFFSET: usize = 136;
const DATA_SEGS_IN_OFFSET: usize = 152;
const DATA_SEGS_OUT_OFFSET: usize = 156;

// The positions of fields in `struct inet_diag_msg`.
const SOCKET_ID_FIELD: Range<usize> = 4..52;
const LOCAL_ADDRESS_OFFSET: usize = 8;
const REMOTE_ADDRESS_OFFSET: usize = 24;
const SEND_QUEUE_FIELD: Range<usize> = 60..64;
const INODE_FIELD: Range<usize> = 68..72;

// The offsets of `idiag_ext` and `id` in `struct inet_diag_req_v2`.
const REQUEST_EXTENSIONS_OFFSET: usize = 2;
const REQUEST_SOCKET_ID_OFFSET: usize = 8;

/// The range of delays, in milliseconds from sending data to receiving its ACK, that counts as a
/// TCP delayed acknowledgement.
const DELAYED_ACK_MS: Range<u32> = 20..500;

#[derive(Debug, Clone)]
pub struct AcceptedConnection {
    pub server: IpAddr,
    pub client: IpAddr,
    /// The time since the connection last carried data, in either direction.
    pub idle_time: Duration,
    /// Whether the client is waiting for a response: it sent the most recent data, or has not yet
    /// received all of the server's. `None` if the kernel's statistics are ambiguous.
    pub awaits_answer: Option<bool>,
    /// The server's local port.
    port: u16,
    family: u8,
    /// The socket's `struct inet_diag_sockid`. It includes a unique cookie, so it never matches a
    /// later socket.
    id: Vec<u8>,
}

impl AcceptedConnection {
    /// Parses one socket of an inet_diag dump. `is_interactive` takes a socket's inode number, and
    /// returns whether the socket is in ping-pong mode. In that mode, TCP delays acknowledgements
    /// to send them with the response.
    fn parse_inet_diag(body: &[u8], is_interactive: impl Fn(u32) -> bool) -> Option<Self> {
        let (header, rest) = body.split_first_chunk::<INET_DIAG_MSG_BYTES>()?;
        let info = find_attribute(rest, INET_DIAG_INFO)?;
        let field = |offset: usize| parse_u32(info.get(offset..offset + 4)?);

        let last_sent_ms = field(LAST_DATA_SENT_OFFSET)?;
        let last_received_ms = field(LAST_DATA_RECV_OFFSET)?;
        let data_in = field(DATA_SEGS_IN_OFFSET)?;
        let data_out = field(DATA_SEGS_OUT_OFFSET)?;
        let ack_delay_ms = last_sent_ms.saturating_sub(field(LAST_ACK_RECV_OFFSET)?);
        let has_delayed_ack = DELAYED_ACK_MS.contains(&ack_delay_ms);
        let has_unacknowledged_data = parse_u32(&header[SEND_QUEUE_FIELD])? > 0;

        // Decide whether the client or the server sent data last. The timestamps have tick
        // resolution: if both fall in the same tick, only the acknowledgements reveal the order;
        // see docs/design/discovery.md.
        let awaits_answer = if has_unacknowledged_data {
            Some(true)
        } else if data_in == 0 || data_out == 0 {
            Some(data_in > 0)
        } else if last_received_ms != last_sent_ms || has_delayed_ack {
            Some(last_received_ms < last_sent_ms)
        } else if is_interactive(parse_u32(&header[INODE_FIELD])?) {
            let segments_without_data = field(SEGS_OUT_OFFSET)?.wrapping_sub(data_out);
            let is_answered = segments_without_data <= 1 || data_in == data_out;
            if is_answered { Some(false) } else { None }
        } else {
            Some(true)
        };

        Some(Self {
            server: parse_inet_diag_address(header, LOCAL_ADDRESS_OFFSET)?,
            client: parse_inet_diag_address(header, REMOTE_ADDRESS_OFFSET)?,
            idle_time: Duration::from_millis(last_sent_ms.min(last_received_ms).into()),
            awaits_answer,
            port: u16::from_be_bytes([header[4], header[5]]),
            family: header[0],
            id: header[SOCKET_ID_FIELD].to_vec(),
        })
    }
}

/// Returns the inodes of the TCP sockets in ping-pong (interactive) mode. Reads /proc, because
/// netlink does not report this mode (`get_tcp4_sock` in net/ipv4/tcp_ipv4.c).
fn read_pingpong_mode_socket_inodes(table: &str) -> BTreeSet<u32> {
    const INODE_COLUMN: usize = 9;
    /// The column whose lowest bit is the ping-pong flag.
    const ACK_MODE_COLUMN: usize = 14;

    let text = std::fs::read_to_string(format!("/proc/thread-self/net/{table}"));
    let inode_if_pingpong = |line: &str| {
        let column = |nth| line.split_whitespace().nth(nth)?.parse::<u32>().ok();
        let is_pingpong = column(ACK_MODE_COLUMN)? & 1 == 1;
        is_pingpong.then_some(column(INODE_COLUMN)?)
    };
    text.unwrap_or_default()
        .lines()
        .filter_map(inode_if_pingpong)
        .collect()
}

/// Lists the established TCP connections whose local port also has a listening or merely bound
/// socket.
pub fn list_accepted() -> KernelResult<Vec<AcceptedConnection>> {
    let mut socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?;
    let mut connections = Vec::new();
    for (family, table) in [(libc::AF_INET, "tcp"), (libc::AF_INET6, "tcp6")] {
        let inodes = LazyCell::new(|| read_pingpong_mode_socket_inodes(table));
        let mut body = build_inet_diag_request(family as u8, L4Protocol::Tcp, 1 << TCP_ESTABLISHED);
        body[REQUEST_EXTENSIONS_OFFSET] = 1 << (INET_DIAG_INFO - 1);
        let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        connections.extend(socket.send_request(request, |message| {
            AcceptedConnection::parse_inet_diag(message, |inode| inodes.contains(&inode))
        })?);
    }

    let ports = listeners::list_bound_ports(L4Protocol::Tcp);
    connections.retain(|connection| ports.contains(&connection.port));
    Ok(connections)
}

/// Resets these connections at both ends, and returns how many still existed. Requires a kernel
/// with `CONFIG_INET_DIAG_DESTROY`.
pub fn reset(connections: &[AcceptedConnection]) -> KernelResult<usize> {
    let mut socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?;
    let mut count = 0;
    for connection in connections {
        let mut body = build_inet_diag_request(connection.family, L4Protocol::Tcp, u32::MAX);
        body[REQUEST_SOCKET_ID_OFFSET..].copy_from_slice(&connection.id);
        let request = NetlinkRequest::new(SOCK_DESTROY, NLM_F_ACK, &body);
        match socket.send_request(request, |_| None::<()>) {
            // The connection has already closed: the kernel found the listening socket instead,
            // whose cookie differs.
            Err(error) if error.errno == libc::ESTALE => {}
            result => count += usize::from(false_if_not_found(result.map(drop))?),
        }
    }
    Ok(count)
}
