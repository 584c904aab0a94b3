//! The TCP connections that the servers in the calling thread's network namespace have accepted.
//!
//! Source: sock_diag(7), linux/inet_diag.h, and `struct tcp_info` in linux/tcp.h.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

use crate::firewall::Transport;
use crate::listeners::{self, ANSWER, SOCK_DIAG_BY_FAMILY, address_at, request_for};
use crate::netlink::attribute::{attribute, number};
use crate::netlink::{KernelResult, NetlinkSocket, Request, absent_is_false};

const SOCK_DESTROY: u16 = 21;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u32 = 1;

/// The offsets in `struct tcp_info`.
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECV: usize = 52;
const DATA_SEGS_IN: usize = 152;
const DATA_SEGS_OUT: usize = 156;

#[derive(Debug, Clone)]
pub struct Accepted {
    pub server: IpAddr,
    pub client: IpAddr,
    /// The time since its last data, in either direction.
    pub quiet: Duration,
    /// Whether the client has sent the last data, or has yet to receive some. Data within one tick of the kernel's
    /// clock counts as a request and its answer.
    pub awaits_answer: bool,
    port: u16,
    family: u8,
    /// `struct inet_diag_sockid`, with a cookie that no later socket has.
    id: Vec<u8>,
}

impl Accepted {
    fn read(body: &[u8]) -> Option<Self> {
        let (head, rest) = body.split_first_chunk::<ANSWER>()?;
        let info = attribute(rest, INET_DIAG_INFO)?;
        let field = |at: usize| number(info.get(at..at + 4)?);
        let (sent, received) = (field(LAST_DATA_SENT)?, field(LAST_DATA_RECV)?);
        let is_unanswered =
            field(DATA_SEGS_IN)? > 0 && (received < sent || field(DATA_SEGS_OUT)? == 0);
        Some(Self {
            server: address_at(head, 8)?,
            client: address_at(head, 24)?,
            quiet: Duration::from_millis(sent.min(received).into()),
            awaits_answer: is_unanswered || number(&head[60..64])? > 0,
            port: u16::from_be_bytes([head[4], head[5]]),
            family: head[0],
            id: head[4..52].to_vec(),
        })
    }
}

/// The established connections at the ports that have a listener.
pub fn list() -> KernelResult<Vec<Accepted>> {
    let (mut socket, mut all) = (NetlinkSocket::open_on(NETLINK_SOCK_DIAG)?, Vec::new());
    for family in [libc::AF_INET, libc::AF_INET6] {
        let mut body = request_for(family as u8, Transport::Tcp, 1 << TCP_ESTABLISHED);
        body[2] = 1 << (INET_DIAG_INFO - 1);
        let request = Request::new(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &body);
        all.extend(socket.ask(request, Accepted::read)?);
    }
    let ports = listeners::get_ports(Transport::Tcp);
    all.retain(|one| ports.contains(&one.port));
    Ok(all)
}

/// Resets these connections, at both ends, and returns how many were still there. The kernel needs
/// `CONFIG_INET_DIAG_DESTROY`.
pub fn close(all: &[Accepted]) -> KernelResult<usize> {
    let (mut socket, mut count) = (NetlinkSocket::open_on(NETLINK_SOCK_DIAG)?, 0);
    for one in all {
        let mut body = request_for(one.family, Transport::Tcp, u32::MAX);
        body[8..].copy_from_slice(&one.id);
        match socket.ask(Request::new(SOCK_DESTROY, NLM_F_ACK, &body), |_| None::<()>) {
            // The kernel has found the listener instead, which has another cookie.
            Err(error) if error.errno == libc::ESTALE => {}
            closed => count += usize::from(absent_is_false(closed.map(drop))?),
        }
    }
    Ok(count)
}
