//! The packet socket of a DHCPv4 client. Unlike a UDP socket, it works on a link without an address,
//! and gets replies that are sent to an address which the link does not have yet.

use std::future::pending;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};
use tokio::io::unix::AsyncFd;

use super::lease::Dhcp4ClientConfig;
use super::message::{CHADDR_MAC_FIELD, ServerReply};
use crate::arp_probe::{open_packet_socket, send_raw_ethernet_frame};
use crate::process::close_sockets_in_background;
use crate::socket::bpf_instruction;
use crate::watch::register_async_fd;
use netpipe_base::{Result, ResultExt};
use netpipe_spec::Mac;

pub(super) const SERVER_PORT: u16 = 67;
pub(super) const CLIENT_PORT: u16 = 68;

/// The hops of a message: its IP addresses, and the MAC of the server or of a router.
#[derive(Clone, Copy)]
pub(super) struct FramePath {
    pub(super) source: Ipv4Addr,
    pub(super) destination: Ipv4Addr,
    pub(super) next_hop: Mac,
}

impl FramePath {
    /// From a client without an address to all servers.
    pub(super) const BROADCAST: Self = Self {
        source: Ipv4Addr::UNSPECIFIED,
        destination: Ipv4Addr::BROADCAST,
        next_hop: Mac([0xff; 6]),
    };
}

pub(super) struct ClientSocket {
    socket: AsyncFd<OwnedFd>,
    link: u32,
    mac: Mac,
}

impl ClientSocket {
    /// Must be called within a runtime.
    pub(super) fn open(client_config: &Dhcp4ClientConfig) -> Result<Self> {
        let Dhcp4ClientConfig { link, mac, .. } = *client_config;
        let error_context = || format!("cannot watch `{}`", client_config.dev);
        // With `ETH_P_ALL`, the socket gets a frame before an ipvlan link on the NIC can take it
        // (`__netif_receive_skb_core` in net/core/dev.c).
        let socket = open_packet_socket(link, libc::ETH_P_ALL, Some(&mut build_bpf_filter(mac)))
            .or_fail_with(error_context)?;
        let socket = register_async_fd(socket).or_fail_with(error_context)?;
        Ok(Self { socket, link, mac })
    }

    pub(super) fn send(&self, path: FramePath, message: &[u8]) -> nix::Result<()> {
        let frame = build_ethernet_frame(self.mac, path, message);
        send_raw_ethernet_frame(self.socket.get_ref(), self.link, &frame)
    }

    /// Waits for the next reply to this client's MAC. Never completes if the socket fails.
    pub(super) async fn receive(&self) -> ServerReply {
        let mut frame = [0; 1600];
        loop {
            let Ok(mut ready) = self.socket.readable().await else {
                return pending().await;
            };
            let read = ready.try_io(|socket| Ok(nix::unistd::read(socket.get_ref(), &mut frame)?));
            match read {
                Ok(Ok(length)) => {
                    if let Some(reply) = udp_payload(&frame[..length]).and_then(ServerReply::parse)
                    {
                        return reply;
                    }
                }
                // A link that is down may come up again.
                Ok(Err(error)) if error.raw_os_error() != Some(libc::ENETDOWN) => {
                    return pending().await;
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    pub(super) fn close_in_background(self) {
        close_sockets_in_background(vec![self.socket.into_inner()]);
    }
}

pub(super) fn build_ethernet_frame(mac: Mac, path: FramePath, message: &[u8]) -> Vec<u8> {
    const TIME_TO_LIVE: u8 = 64;

    let builder = PacketBuilder::ethernet2(mac.0, path.next_hop.0)
        .ipv4(path.source.octets(), path.destination.octets(), TIME_TO_LIVE)
        .udp(CLIENT_PORT, SERVER_PORT);
    let mut frame = Vec::with_capacity(builder.size(message.len()));
    // Writing into a vector cannot fail.
    let _ = builder.write(&mut frame, message);
    frame
}

/// The UDP checksum is not verified: a server on the same machine leaves it to a card, and a veth
/// never fills it in.
pub(super) fn udp_payload(frame: &[u8]) -> Option<&[u8]> {
    match SlicedPacket::from_ethernet(frame).ok()?.transport {
        Some(TransportSlice::Udp(udp)) => Some(udp.payload()),
        _ => None,
    }
}

/// Returns a classic BPF filter (linux/filter.h) that accepts unfragmented IPv4 UDP packets to port
/// 68 whose `chaddr` is `mac`. So the messages of other clients do not wake this one.
fn build_bpf_filter(mac: Mac) -> [libc::sock_filter; 15] {
    use libc::{
        BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_LDX, BPF_MSH,
        BPF_RET, BPF_W,
    };
    // Offsets from the start of the frame.
    const ETHER_TYPE: u32 = 12;
    const IP_HEADER: u32 = 14;
    const IP_FRAGMENT_FIELD: u32 = 20;
    const IP_PROTOCOL: u32 = 23;
    // Offsets from the start of the frame, once the IP header's length is added.
    const DESTINATION_PORT: u32 = IP_HEADER + 2;
    const CHADDR: u32 = IP_HEADER + 8 + CHADDR_MAC_FIELD.start as u32;
    /// The fragment offset and the flag "more fragments".
    const FRAGMENT_BITS: u32 = 0x3fff;

    let [mac_start @ .., fifth, sixth] = mac.0;
    let mac_end = u16::from_be_bytes([fifth, sixth]);
    // The last two arguments of a BPF jump say how many instructions to skip: first if the test
    // holds, then if it fails. Each non-zero skip lands on the last instruction.
    [
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, ETHER_TYPE, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, libc::ETH_P_IP as u32, 0, 12),
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, IP_PROTOCOL, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, libc::IPPROTO_UDP as u32, 0, 10),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, IP_FRAGMENT_FIELD, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, FRAGMENT_BITS, 8, 0),
        // Load the IP header's length.
        bpf_instruction(BPF_LDX | BPF_B | BPF_MSH, IP_HEADER, 0, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_IND, DESTINATION_PORT, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, CLIENT_PORT.into(), 0, 5),
        bpf_instruction(BPF_LD | BPF_W | BPF_IND, CHADDR, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, u32::from_be_bytes(mac_start), 0, 3),
        bpf_instruction(BPF_LD | BPF_H | BPF_IND, CHADDR + 4, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, mac_end.into(), 0, 1),
        bpf_instruction(BPF_RET, u32::MAX, 0, 0), // accept
        bpf_instruction(BPF_RET, 0, 0, 0),        // drop
    ]
}
