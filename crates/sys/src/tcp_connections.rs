//! Lists and resets the TCP connections that servers in the calling thread's network namespace have
//! accepted. Start at `list_accepted`.
//!
//! Before a container leaves a service, its clients should finish their requests, but an open
//! connection says little. So netpipe estimates from the kernel's TCP statistics whether each
//! client awaits an answer: it does if it has sent the last data.
//!
//! If the timestamps of both directions are equal, the acknowledgements give hints. One is
//! *ping-pong mode*, in which TCP delays a socket's acknowledgements because it expects a quick
//! response to carry them.
//!
//! Source: sock_diag(7), linux/inet_diag.h, and `struct tcp_info` in linux/tcp.h.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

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
const ANY_TCP_STATE: u32 = u32::MAX;

/// The bit of `idiag_ext` that requests the attribute `INET_DIAG_INFO`.
const REQUEST_TCP_INFO: u8 = 1 << (INET_DIAG_INFO - 1);

/// The byte offset of `tcpi_last_data_sent` in `struct tcp_info`. The constants below are the
/// offsets of other fields in that struct.
const LAST_DATA_SENT_OFFSET: usize = 44;
const LAST_DATA_RECV_OFFSET: usize = 52;
const LAST_ACK_RECV_OFFSET: usize = 56;
const SEGS_OUT_OFFSET: usize = 136;
const DATA_SEGS_IN_OFFSET: usize = 152;
const DATA_SEGS_OUT_OFFSET: usize = 156;

// The positions of fields in `struct inet_diag_msg`.
const FAMILY_OFFSET: usize = 0;
const LOCAL_PORT_OFFSET: usize = 4;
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

/// An established connection of a local server.
#[derive(Debug, Clone)]
pub struct AcceptedConnection {
    pub server: IpAddr,
    pub client: IpAddr,
    /// The time since the connection last carried data, in either direction.
    pub idle_time: Duration,
    /// Whether the client is waiting for a response: it sent the most recent data, or has not yet
    /// received all of the server's. `None` if the kernel's statistics are ambiguous.
    pub awaits_answer: Option<bool>,
    port: u16,
    family: u8,
    /// The socket's `struct inet_diag_sockid`. It includes a unique cookie, so it never matches a
    /// later socket.
    id: Vec<u8>,
}

/// Lists the established TCP connections whose local port also has a listening or merely bound
/// socket.
pub fn list_accepted() -> KernelResult<Vec<AcceptedConnection>> {
    let mut socket = NetlinkSocket::open_protocol(NETLINK_SOCK_DIAG)?;
    let mut connections = Vec::new();
    for (family, proc_file) in [(libc::AF_INET, "tcp"), (libc::AF_INET6, "tcp6")] {
        // Read `/proc` only if some connection needs the ping-pong hint.
        let pingpong_inodes = LazyCell::new(|| read_pingpong_mode_socket_inodes(proc_file));
        let mut body = build_inet_diag_request(family as u8, L4Protocol::Tcp, 1 << TCP_ESTABLISHED);
        body[REQUEST_EXTENSIONS_OFFSET] = REQUEST_TCP_INFO;
        let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        connections.extend(socket.send_request(request, |message| {
            AcceptedConnection::parse_inet_diag(message, |inode| pingpong_inodes.contains(&inode))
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
        let mut body = build_inet_diag_request(connection.family, L4Protocol::Tcp, ANY_TCP_STATE);
        // The id of one socket fills the rest of the request, so the kernel destroys just that
        // socket.
        body[REQUEST_SOCKET_ID_OFFSET..].copy_from_slice(&connection.id);
        let request = NetlinkRequest::new(SOCK_DESTROY, NLM_F_ACK, &body);
        let discard_reply = |_: &[u8]| None::<()>;
        match socket.send_request(request, discard_reply) {
            // The connection has already closed: the kernel found the listening socket instead,
            // whose cookie differs.
            Err(error) if error.errno == libc::ESTALE => {}
            result => count += usize::from(false_if_not_found(result.map(drop))?),
        }
    }
    Ok(count)
}

impl AcceptedConnection {
    /// Parses one socket of an inet_diag dump. `is_in_pingpong_mode` takes a socket's inode number.
    fn parse_inet_diag(body: &[u8], is_in_pingpong_mode: impl Fn(u32) -> bool) -> Option<Self> {
        let (header, rest) = body.split_first_chunk::<INET_DIAG_MSG_BYTES>()?;
        let activity = TcpActivity::parse(header, find_attribute(rest, INET_DIAG_INFO)?)?;
        let inode = parse_u32(&header[INODE_FIELD])?;

        let awaits_answer =
            match activity.guess_if_client_awaits_response(|| is_in_pingpong_mode(inode)) {
                RequestState::Open => Some(true),
                RequestState::NoneOpen => Some(false),
                RequestState::Ambiguous => None,
            };
        let idle_ms = activity.sent_ms_ago.min(activity.received_ms_ago);
        Some(Self {
            server: parse_inet_diag_address(header, LOCAL_ADDRESS_OFFSET)?,
            client: parse_inet_diag_address(header, REMOTE_ADDRESS_OFFSET)?,
            idle_time: Duration::from_millis(idle_ms.into()),
            awaits_answer,
            port: u16::from_be_bytes([header[LOCAL_PORT_OFFSET], header[LOCAL_PORT_OFFSET + 1]]),
            family: header[FAMILY_OFFSET],
            id: header[SOCKET_ID_FIELD].to_vec(),
        })
    }
}

enum RequestState {
    Open,
    NoneOpen,
    Ambiguous,
}

/// A connection's recent traffic, from the server's point of view.
struct TcpActivity {
    /// How long ago the server last sent data.
    sent_ms_ago: u32,
    /// How long ago the server last received data.
    received_ms_ago: u32,
    /// How long ago the server last received an acknowledgement.
    acknowledged_ms_ago: u32,
    data_segments_in: u32,
    data_segments_out: u32,
    /// The segments sent, including bare acknowledgements.
    segments_out: u32,
    unacknowledged_bytes: u32,
}

impl TcpActivity {
    fn parse(header: &[u8; INET_DIAG_MSG_BYTES], tcp_info: &[u8]) -> Option<Self> {
        let field = |offset: usize| parse_u32(tcp_info.get(offset..offset + 4)?);
        Some(Self {
            sent_ms_ago: field(LAST_DATA_SENT_OFFSET)?,
            received_ms_ago: field(LAST_DATA_RECV_OFFSET)?,
            acknowledged_ms_ago: field(LAST_ACK_RECV_OFFSET)?,
            data_segments_in: field(DATA_SEGS_IN_OFFSET)?,
            data_segments_out: field(DATA_SEGS_OUT_OFFSET)?,
            segments_out: field(SEGS_OUT_OFFSET)?,
            unacknowledged_bytes: parse_u32(&header[SEND_QUEUE_FIELD])?,
        })
    }

    /// Estimates whether the client is waiting for an answer. A request counts as open if the
    /// client has sent the last data. See `docs/design/discovery.md`.
    fn guess_if_client_awaits_response(
        &self,
        is_in_pingpong_mode: impl Fn() -> bool,
    ) -> RequestState {
        // The server has sent data that the client has not acknowledged, so the answer is still on
        // its way.
        if self.unacknowledged_bytes > 0 {
            return RequestState::Open;
        }

        // The timestamps mean nothing for a direction that has carried no data.
        if self.data_segments_in == 0 {
            return RequestState::NoneOpen;
        }
        if self.data_segments_out == 0 {
            return RequestState::Open;
        }

        match self.received_ms_ago.cmp(&self.sent_ms_ago) {
            Ordering::Less => RequestState::Open,
            Ordering::Greater => RequestState::NoneOpen,
            Ordering::Equal => self.guess_request_state_on_timestamp_tie(is_in_pingpong_mode),
        }
    }

    /// Estimates the state when the last data of both directions has the same timestamp.
    ///
    /// The timestamps have the resolution of a kernel tick, so only the acknowledgements reveal the
    /// order.
    fn guess_request_state_on_timestamp_tie(
        &self,
        is_in_pingpong_mode: impl Fn() -> bool,
    ) -> RequestState {
        // The client delayed its acknowledgement, so it had nothing more to send.
        let ack_delay_ms = self.sent_ms_ago.saturating_sub(self.acknowledged_ms_ago);
        if DELAYED_ACK_MS.contains(&ack_delay_ms) {
            return RequestState::NoneOpen;
        }

        // A quick answer starts ping-pong mode, and a delayed acknowledgement of a request ends it.
        // So a server outside that mode has not answered quickly, and the request is still open.
        if !is_in_pingpong_mode() {
            return RequestState::Open;
        }

        // The server has sent at most one acknowledgement without data, or as many data segments as
        // it has received, so each request seems to have its answer.
        let bare_acks_sent = self.segments_out.wrapping_sub(self.data_segments_out);
        if bare_acks_sent <= 1 || self.data_segments_in == self.data_segments_out {
            return RequestState::NoneOpen;
        }

        // TCP acknowledges a request of several segments at once, even in ping-pong mode. So the
        // bare acknowledgements do not show whether the last request has been answered.
        RequestState::Ambiguous
    }
}

/// Returns the inodes of the TCP sockets in ping-pong mode. Reads /proc, because
/// netlink does not report this mode (`get_tcp4_sock` in net/ipv4/tcp_ipv4.c).
fn read_pingpong_mode_socket_inodes(proc_file: &str) -> BTreeSet<u32> {
    const INODE_COLUMN: usize = 9;
    /// The column whose lowest bit is the ping-pong flag.
    const ACK_MODE_COLUMN: usize = 14;

    let text = std::fs::read_to_string(format!("/proc/thread-self/net/{proc_file}"));
    let inode_if_pingpong = |line: &str| {
        let column = |nth| line.split_whitespace().nth(nth)?.parse::<u32>().ok();
        let is_pingpong = column(ACK_MODE_COLUMN)? & 1 == 1;
        is_pingpong.then_some(column(INODE_COLUMN)?)
    };
    text.unwrap_or_default().lines().filter_map(inode_if_pingpong).collect()
}
