//! Announces an address's owner to its neighbours, with gratuitous ARP (RFC 5227 section 3) and
//! unsolicited neighbour advertisements (RFC 4861 section 7.2.6).
//!
//! Otherwise, neighbours would keep sending to the MAC of the address's previous owner until their
//! cache entries expire.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{Icmpv6Type, PacketBuilder};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::arp_probe::{build_arp_request, send_raw_ethernet_frame};
use crate::netlink::KernelResult;
use netpipe_spec::Mac;

/// Announcements are repeated because nobody acknowledges them.
const ANNOUNCEMENT_COUNT: usize = 3;

/// The Ethernet address of ff02::1, all nodes (RFC 2464 section 7).
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// The type, and the length in units of 8 bytes, of the target link-layer address option (RFC 4861
/// section 4.6.1).
const TARGET_MAC_OPTION_HEADER: [u8; 2] = [2, 1];

/// The size of an advertisement after its flags: the target address, and the option with the MAC.
const ADVERTISEMENT_BODY_LEN: usize = 16 + 8;

/// The size of a whole advertisement: the Ethernet, IPv6 and ICMPv6 headers, and the body.
const ADVERTISEMENT_FRAME_LEN: usize = 14 + 40 + 8 + ADVERTISEMENT_BODY_LEN;

/// A packet socket that is no longer needed. Closing a packet socket blocks for about 15 ms, an RCU
/// grace period (`packet_release` in net/packet/af_packet.c), so the caller chooses when to drop
/// it.
pub type DeferredCloseSocket = OwnedFd;

/// Announces the addresses on a link in the calling thread's namespace.
pub fn send_garp_and_na(
    link: u32,
    mac: Mac,
    addresses: &[IpAddr],
) -> KernelResult<DeferredCloseSocket> {
    // A packet socket with protocol 0 receives no frames.
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;

    for _ in 0..ANNOUNCEMENT_COUNT {
        for address in addresses {
            let frame = match address {
                IpAddr::V4(v4) => build_gratuitous_arp(mac, *v4),
                IpAddr::V6(v6) => build_unsolicited_na(mac, *v6),
            };
            send_raw_ethernet_frame(&socket, link, &frame)?;
        }
    }

    Ok(socket)
}

fn build_gratuitous_arp(mac: Mac, ip: Ipv4Addr) -> Vec<u8> {
    build_arp_request(mac, ip, ip)
}

/// Builds a neighbour advertisement to all nodes, with the override flag and the target link-layer
/// address option (type 2).
fn build_unsolicited_na(mac: Mac, ip: Ipv6Addr) -> Vec<u8> {
    let header = NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
    let mut body = Vec::with_capacity(ADVERTISEMENT_BODY_LEN);
    body.extend(ip.octets());
    body.extend(TARGET_MAC_OPTION_HEADER);
    body.extend(mac.0);

    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let mut frame = Vec::with_capacity(ADVERTISEMENT_FRAME_LEN);
    // A hop limit of 255 proves to receivers that no router forwarded the packet. Writing so short
    // a packet to a `Vec` cannot fail.
    let _ = PacketBuilder::ethernet2(mac.0, ALL_NODES_MAC)
        .ipv6(ip.octets(), all_nodes.octets(), 255)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(header))
        .write(&mut frame, &body);
    frame
}

#[cfg(test)]
mod tests {
    use super::{build_gratuitous_arp, build_unsolicited_na};
    use netpipe_spec::Mac;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    #[test]
    fn the_arp_frame_is_the_one_arping_sends() {
        let frame = build_gratuitous_arp(MAC, "10.0.0.5".parse().unwrap());

        let mut expected = vec![0xff; 6];
        expected.extend(MAC.0);
        // The EtherType for ARP, then: Ethernet, IPv4, their address sizes, and "request".
        expected.extend([8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
        expected.extend(MAC.0);
        expected.extend([10, 0, 0, 5, 0, 0, 0, 0, 0, 0, 10, 0, 0, 5]);
        expected.resize(60, 0);
        assert_eq!(frame, expected);
    }

    #[test]
    fn the_advertisement_has_override_set_and_a_right_checksum() {
        let frame = build_unsolicited_na(MAC, "fd00::5".parse().unwrap());
        let icmp_type_and_code = &frame[54..56];
        let advertisement_flags = &frame[58..62];
        assert_eq!(frame.len(), 14 + 40 + 32);
        assert_eq!(icmp_type_and_code, &[136, 0]);
        assert_eq!(advertisement_flags, &[0x20, 0, 0, 0]);

        // The one's-complement sum of the pseudo header and the message must be all ones.
        let icmp_len = 32;
        let icmp_protocol = 58;
        let addresses_and_message = &frame[22..];
        let mut sum: u32 = icmp_len + icmp_protocol;
        for pair in addresses_and_message.chunks(2) {
            sum += u32::from(u16::from_be_bytes([pair[0], pair[1]]));
        }
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        assert_eq!(sum, 0xffff);
    }
}
