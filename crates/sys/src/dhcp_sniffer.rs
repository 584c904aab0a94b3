//! Watches the DHCPv4 messages on a link, to see the replies that the DHCP client misses.
//!
//! `netpipe attach web br0 dhcp` asks for an address with the mozim crate. That client ignores a
//! DHCPNAK except in reply to its first request, and silently drops replies that it cannot use. If
//! a server offered `10.9.0.70` without a lease time, the user would just see a timeout. So a
//! packet socket reads the same traffic, reports a NAK at once, and keeps a description of the last
//! reply for the error message. The socket also receives the replies to renewals.
//!
//! Replies to other machines can be broadcast on the link too. A reply counts as the client's *own*
//! if its transaction id (`xid`) is that of a request seen on the link. Start at
//! `OwnDhcpReplySniffer::wait_for_nak`.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use etherparse::{SlicedPacket, TransportSlice};
use nix::errno::Errno;
use tokio::io::unix::AsyncFd;

use crate::arp_probe::open_packet_socket;
use crate::dhcp::Dhcp4Lease;
use crate::dhcp_message::{
    CLIENT_PORT, DHCPACK, DHCPNAK, DhcpOptions, OPTION_LEASE_TIME, OPTION_MESSAGE_TYPE,
    OPTION_REBINDING_TIME, OPTION_RENEWAL_TIME, OPTION_SERVER_ID, SERVER_PORT, XID_FIELD,
    YIADDR_FIELD, address_in_field, parse_lease,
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
    /// The renewal time (T1), in seconds.
    renew: Option<u32>,
    /// The rebinding time (T2), in seconds.
    rebind: Option<u32>,
}

/// A server's answer to a renewal request.
pub(super) enum RenewalReply {
    Ack(Dhcp4Lease),
    Nak,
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
    /// `None` means that no reply has arrived.
    pub last_reply_summary: Option<String>,
}

impl OwnDhcpReplySniffer {
    pub fn open(link: u32) -> KernelResult<Self> {
        // Use `ETH_P_ALL`, because only such a socket also sees outgoing frames. The sniffer needs
        // them to learn the transaction ids of the client's requests.
        let socket = open_packet_socket(link, libc::ETH_P_ALL, Some(&mut build_bpf_filter()))?;
        Ok(Self {
            socket: crate::watch::register_async_fd(socket)?,
            request_xids: Vec::new(),
            last_reply_summary: None,
        })
    }

    /// Waits until a server sends a DHCPNAK for a request from this client, and keeps
    /// `last_reply_summary` up to date meanwhile. Any request seen on this link, sent or received,
    /// counts as this client's.
    pub async fn wait_for_nak(&mut self) {
        loop {
            let frame = self.receive_frame().await;
            let Some(message) = udp_payload(&frame).and_then(parse_dhcp_message) else {
                continue;
            };
            if !message.is_reply {
                self.remember_request(message.xid);
                continue;
            }
            // The reply answers no request that was seen on the link, so it is meant for another
            // client.
            if !self.request_xids.contains(&message.xid) {
                continue;
            }

            if message.kind == DHCPNAK {
                self.last_reply_summary = Some("it refused the address".into());
                return;
            }
            self.last_reply_summary = Some(message.summarize());
        }
    }

    /// Waits for a DHCPNAK or a usable DHCPACK with the transaction id `xid`.
    pub(super) async fn wait_for_reply(&mut self, xid: u32) -> RenewalReply {
        loop {
            let frame = self.receive_frame().await;
            if let Some(reply) = parse_renewal_reply(&frame, xid) {
                return reply;
            }
        }
    }

    /// Keeps the socket's buffer empty, so that it has room for the reply to a later request.
    pub(super) async fn discard_frames_forever(&mut self) {
        loop {
            self.receive_frame().await;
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
            let attempt = ready.try_io(|socket| {
                nix::unistd::read(socket.get_ref(), &mut frame).map_err(std::io::Error::from)
            });
            let Ok(read_result) = attempt else {
                // The read would block.
                continue;
            };
            match read_result {
                Ok(length) => return frame[..length].to_vec(),
                // Keep reading, because the link may come up again.
                Err(error) if error.raw_os_error() == Some(Errno::ENETDOWN as i32) => {}
                Err(_) => return std::future::pending().await,
            }
        }
    }

    /// Remembers the transaction id of a request, and forgets the oldest one if there are too many.
    fn remember_request(&mut self, xid: u32) {
        /// How many transaction ids to remember. A client has only two or three transactions in
        /// progress; the limit stops other senders' requests from growing the list.
        const MAX_TRACKED_XIDS: usize = 16;

        if !self.request_xids.contains(&xid) {
            self.request_xids.push(xid);
            let surplus = self.request_xids.len().saturating_sub(MAX_TRACKED_XIDS);
            self.request_xids.drain(..surplus);
        }
    }
}

impl SniffedMessage {
    /// Describes a reply for the user, with the likely reason why it led to no lease.
    fn summarize(&self) -> String {
        const MIN_RENEWABLE_LEASE_SECS: u32 = 4;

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

        // Look for what makes the lease unusable: a missing or tiny lease time, or times in the
        // wrong order.
        let Some(lease) = self.lease else {
            return format!("{summary} without a lease time");
        };
        if lease < MIN_RENEWABLE_LEASE_SECS {
            return format!("{summary} for {lease} s, which is too short to renew");
        }

        // The defaults of T1 and T2 are from RFC 2131 section 4.4.5.
        let t1 = self.renew.unwrap_or(lease / 2);
        let t2 = self.rebind.unwrap_or(lease / 8 * 7);
        // A usable lease is renewed (T1) before it is rebound (T2), and rebound before it ends. If
        // the server's times are in another order, the summary shows them.
        if t1 >= t2 || t2 >= lease {
            return format!(
                "{summary} for {lease} s, to be renewed after {t1} s and rebound after {t2} s"
            );
        }

        // The offer was usable, but no DHCPACK has followed it.
        if self.kind == DHCPOFFER {
            return format!("{summary}, and did not confirm it");
        }
        summary
    }
}

/// Parses `frame` if it is a DHCPNAK or a usable DHCPACK for the request `xid`.
fn parse_renewal_reply(frame: &[u8], xid: u32) -> Option<RenewalReply> {
    let body = udp_payload(frame)?;
    let message = parse_dhcp_message(body)?;
    if !message.is_reply || message.xid != xid {
        return None;
    }
    match message.kind {
        DHCPNAK => Some(RenewalReply::Nak),
        DHCPACK => parse_lease(body).map(RenewalReply::Ack),
        _ => None,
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
    let options = DhcpOptions::parse(body)?;
    let message_type = options.bytes(OPTION_MESSAGE_TYPE).unwrap_or_default();
    Some(SniffedMessage {
        // `DhcpOptions::parse` has found the magic cookie, so `body` is not empty.
        is_reply: body[0] == BOOTREPLY,
        xid: u32::from_be_bytes(body.get(XID_FIELD)?.try_into().ok()?),
        // A message without a type gets 0, which matches none of the types.
        kind: message_type.first().copied().unwrap_or(0),
        yiaddr: address_in_field(body, YIADDR_FIELD)?,
        server: options.first_address(OPTION_SERVER_ID),
        lease: options.be_u32(OPTION_LEASE_TIME),
        renew: options.be_u32(OPTION_RENEWAL_TIME),
        rebind: options.be_u32(OPTION_REBINDING_TIME),
    })
}

/// Returns a classic BPF filter (linux/filter.h) that accepts unfragmented IPv4 UDP packets to port
/// 67 or 68.
fn build_bpf_filter() -> [libc::sock_filter; 12] {
    use libc::{
        BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_LDX, BPF_MSH,
        BPF_RET,
    };
    // Offsets from the start of the frame.
    const ETHER_TYPE: u32 = 12;
    const IP_HEADER: u32 = 14;
    const IP_FRAGMENT_FIELD: u32 = 20;
    const IP_PROTOCOL: u32 = 23;
    /// The offset of the UDP destination port, if the IP header's length is added.
    const DESTINATION_PORT: u32 = IP_HEADER + 2;
    /// The fragment offset and the flag "more fragments".
    const FRAGMENT_BITS: u32 = 0x3fff;

    // The last two arguments of a BPF jump say how many instructions to skip: first if the test
    // holds, then if it fails. Each non-zero skip lands on one of the two returns.
    [
        // Drop the frame unless it is UDP in IPv4.
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, ETHER_TYPE, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, libc::ETH_P_IP as u32, 0, 8),
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, IP_PROTOCOL, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, libc::IPPROTO_UDP as u32, 0, 6),
        // Drop a fragment.
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, IP_FRAGMENT_FIELD, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, FRAGMENT_BITS, 4, 0),
        // Load the IP header's length, and accept either DHCP port.
        bpf_instruction(BPF_LDX | BPF_B | BPF_MSH, IP_HEADER, 0, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_IND, DESTINATION_PORT, 0, 0),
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
    fn empty_or_zeroed_bytes_are_not_a_dhcp_message() {
        for frame in [&[][..], &[0; 300]] {
            assert_eq!(udp_payload(frame).and_then(parse_dhcp_message), None);
            assert_eq!(parse_dhcp_message(frame), None);
        }
    }
}
