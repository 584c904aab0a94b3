//! Sniffs a link's DHCPv4 messages. The mozim client ignores a DHCPNAK except in reply to its first
//! request, and silently drops replies that it cannot use. This module detects both cases.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use etherparse::{SlicedPacket, TransportSlice};
use nix::errno::Errno;
use tokio::io::unix::AsyncFd;

use crate::arp_probe::open_packet_socket;
use crate::dhcp::Dhcp4Lease;
use crate::dhcp_message::{
    CLIENT_PORT, DHCPACK, DHCPNAK, OPTION_LEASE_TIME, OPTION_MESSAGE_TYPE, OPTION_REBINDING_TIME,
    OPTION_RENEWAL_TIME, OPTION_SERVER_ID, SERVER_PORT, XID_FIELD, YIADDR_FIELD,
    parse_concatenated_options, parse_lease,
};
use crate::netlink::KernelResult;
use crate::socket::bpf_instruction;

/// The fields of a DHCP message that the sniffer needs (RFC 2131 section 2).
#[derive(Debug, Clone, PartialEq, Eq)]
struct SniffedMessage {
    is_reply: bool,
    xid: u32,
    /// The DHCP message type (option 53): 2 offer, 3 request, 5 ack, 6 nak.
    kind: u8,
    /// The address that the server offers or assigns to the client.
    yiaddr: Ipv4Addr,
    server: Option<Ipv4Addr>,
    /// The lease time, in seconds.
    lease: Option<u32>,
    /// The renewal (T1) and rebinding (T2) times in seconds, if the message has them.
    times: (Option<u32>, Option<u32>),
}

const DHCPOFFER: u8 = 2;

/// The first byte of every message from a server.
const BOOTREPLY: u8 = 2;

/// Watches a link for the server replies to the DHCPv4 requests that were seen on that link.
pub struct OwnDhcpReplySniffer {
    socket: AsyncFd<OwnedFd>,
    /// The transaction ids of the most recent requests seen on the link.
    request_xids: Vec<u32>,
    /// A description of the latest server reply, for the error message if the client gets no lease.
    /// It is set for every reply, even a usable one; `None` means that no reply has arrived.
    pub last_reply_problem: Option<String>,
}

impl OwnDhcpReplySniffer {
    pub fn open(link: u32) -> KernelResult<Self> {
        let socket = open_packet_socket(link, libc::ETH_P_ALL, Some(&mut build_bpf_filter()))?;
        Ok(Self {
            socket: crate::watch::register_async_fd(socket)?,
            request_xids: Vec::new(),
            last_reply_problem: None,
        })
    }

    /// Waits until a server sends a DHCPNAK for a request from this client. Any request seen on
    /// this link, sent or received, counts as this client's.
    pub async fn wait_for_nak(&mut self) {
        loop {
            let frame = self.receive_frame().await;
            let Some(message) = udp_payload(&frame).and_then(parse_dhcp_message) else {
                continue;
            };
            if self.track_and_detect_nak(&message) {
                return;
            }
        }
    }

    /// Waits for the reply to the request with transaction id `xid`. Returns the lease, or `None`
    /// on a DHCPNAK. If `xid` is `None`, keeps discarding frames, so that the socket's buffer is
    /// not full when a request is sent.
    pub(super) async fn wait_for_reply(&mut self, xid: Option<u32>) -> Option<Dhcp4Lease> {
        loop {
            let frame = self.receive_frame().await;
            let Some(body) = udp_payload(&frame) else {
                continue;
            };
            let Some(message) = parse_dhcp_message(body) else {
                continue;
            };
            if !message.is_reply || Some(message.xid) != xid {
                continue;
            }

            match message.kind {
                DHCPNAK => return None,
                DHCPACK => {
                    if let Some(lease) = parse_lease(body) {
                        return Some(lease);
                    }
                }
                _ => {}
            }
        }
    }

    /// Waits for the next DHCP frame on the link, in either direction. Never completes if the
    /// socket fails.
    async fn receive_frame(&mut self) -> Vec<u8> {
        loop {
            let Ok(mut ready) = self.socket.readable().await else {
                return std::future::pending().await;
            };

            let mut frame = [0; 1600];
            let read_result = ready.try_io(|socket| {
                nix::unistd::read(socket.get_ref(), &mut frame).map_err(std::io::Error::from)
            });
            match read_result {
                Ok(Ok(length)) => return frame[..length].to_vec(),
                // Keep reading after ENETDOWN, because the link may come up again.
                Ok(Err(error)) if error.raw_os_error() != Some(Errno::ENETDOWN as i32) => {
                    return std::future::pending().await;
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    /// Returns whether `message` is a DHCPNAK for one of this client's requests. Also records the
    /// transaction id of each request, and updates `last_reply_problem` for each reply to one.
    fn track_and_detect_nak(&mut self, message: &SniffedMessage) -> bool {
        /// How many transaction ids to remember. A client has only two or three transactions in
        /// progress; the limit stops other senders' requests from growing the list.
        const MAX_TRACKED_XIDS: usize = 16;

        if !message.is_reply {
            if !self.request_xids.contains(&message.xid) {
                self.request_xids.push(message.xid);
                let surplus = self.request_xids.len().saturating_sub(MAX_TRACKED_XIDS);
                self.request_xids.drain(..surplus);
            }
            return false;
        }

        if !self.request_xids.contains(&message.xid) {
            return false;
        }

        if message.kind == DHCPNAK {
            self.last_reply_problem = Some("it refused the address".into());
            return true;
        }
        self.last_reply_problem = Some(message.describe_why_unusable());
        false
    }
}

impl SniffedMessage {
    fn describe_why_unusable(&self) -> String {
        let (renew, rebind) = self.times;
        let sender = match self.server {
            Some(server) => format!("server {server}"),
            None => "a server without an identifier".into(),
        };
        let verb = match self.kind {
            DHCPOFFER => "offered",
            DHCPACK => "gave",
            _ => return format!("{sender} sent a message of type {}", self.kind),
        };
        let summary = format!("{sender} {verb} {}", self.yiaddr);

        let Some(lease) = self.lease else {
            return format!("{summary} without a lease time");
        };

        let t1 = renew.unwrap_or(lease / 2);
        let t2 = rebind.unwrap_or(lease / 8 * 7);
        match self.kind {
            _ if lease < 4 => format!("{summary} for {lease} s, which is too short to renew"),
            _ if t1 >= t2 || t2 >= lease => {
                format!(
                    "{summary} for {lease} s, to be renewed after {t1} s and rebound after {t2} s"
                )
            }
            DHCPOFFER => format!("{summary}, and did not confirm it"),
            _ => summary,
        }
    }
}

/// Returns the UDP payload of an Ethernet frame, or `None` if the frame is not UDP.
fn udp_payload(frame: &[u8]) -> Option<&[u8]> {
    match SlicedPacket::from_ethernet(frame).ok()?.transport {
        Some(TransportSlice::Udp(udp)) => Some(udp.payload()),
        _ => None,
    }
}

fn parse_dhcp_message(body: &[u8]) -> Option<SniffedMessage> {
    let options = parse_concatenated_options(body)?;
    let four_bytes_at =
        |field: std::ops::Range<usize>| -> Option<[u8; 4]> { body.get(field)?.try_into().ok() };
    let value = |code: u8| options.get(&code).map_or(&[][..], Vec::as_slice);
    let number = |code| value(code).try_into().ok().map(u32::from_be_bytes);

    Some(SniffedMessage {
        is_reply: body[0] == BOOTREPLY,
        xid: u32::from_be_bytes(four_bytes_at(XID_FIELD)?),
        kind: value(OPTION_MESSAGE_TYPE).first().copied().unwrap_or(0),
        yiaddr: four_bytes_at(YIADDR_FIELD)?.into(),
        server: value(OPTION_SERVER_ID)
            .first_chunk::<4>()
            .copied()
            .map(Ipv4Addr::from),
        lease: number(OPTION_LEASE_TIME),
        times: (number(OPTION_RENEWAL_TIME), number(OPTION_REBINDING_TIME)),
    })
}

/// Returns a classic BPF filter (linux/filter.h) that accepts unfragmented IPv4 UDP packets to port
/// 67 or 68.
fn build_bpf_filter() -> [libc::sock_filter; 12] {
    use libc::{
        BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_LDX, BPF_MSH,
        BPF_RET,
    };
    [
        // Drop the frame unless its EtherType is IPv4.
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 12, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, 0x0800, 0, 8),
        // Drop it unless its IP protocol is UDP.
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, 23, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, 17, 0, 6),
        // Drop it if it has a fragment offset or the flag "more fragments".
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 20, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, 0x3fff, 4, 0),
        // Skip the IP header, and test the UDP destination port.
        bpf_instruction(BPF_LDX | BPF_B | BPF_MSH, 14, 0, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_IND, 16, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, CLIENT_PORT.into(), 2, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, SERVER_PORT.into(), 1, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),        // drop
        bpf_instruction(BPF_RET, u32::MAX, 0, 0), // accept
    ]
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::{parse_dhcp_message, udp_payload};

    #[test]
    fn what_is_no_message_is_none() {
        for frame in [&[][..], &[0; 300]] {
            assert_eq!(udp_payload(frame).and_then(parse_dhcp_message), None);
            assert_eq!(parse_dhcp_message(frame), None);
        }
    }
}
