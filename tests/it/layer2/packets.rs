//! The packets that stations send. Nobody has or routes their addresses.

use std::net::Ipv6Addr;

use etherparse::{Icmpv6Type, IpFragOffset, IpNumber, Ipv4Header, PacketBuilder};

use crate::links::traffic::Mac;

const SOURCE4: [u8; 4] = [10, 0, 0, 200];
const DESTINATION4: [u8; 4] = [10, 0, 0, 201];
const SOURCE6: [u8; 16] = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x200).octets();
const DESTINATION6: [u8; 16] = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x201).octets();

/// The group in which neighbour discovery asks for [`DESTINATION6`].
const GROUP: [u8; 16] = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0x201).octets();
pub const GROUP_MAC: Mac = [0x33, 0x33, 0xff, 0, 2, 1];
const ALL_NODES: [u8; 16] = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets();
pub const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];

/// The data of a fragment. One fits every MTU, and two fit none.
const FRAGMENT: usize = 1024;

#[derive(Debug, Clone, Copy)]
pub enum TestPacket {
    /// An IPv4 packet of this many bytes, with "don't fragment".
    Whole(usize),
    Fragments4,
    Fragments6,
    Multicast6,
    /// A general query of MLD that allows a millisecond for answers (RFC 2710 section 3). It has no trailer.
    Query6,
}

impl TestPacket {
    pub fn ether_type(self) -> u16 {
        match self {
            Self::Whole(_) | Self::Fragments4 => 0x0800,
            Self::Fragments6 | Self::Multicast6 | Self::Query6 => 0x86dd,
        }
    }

    /// The packet, or its fragments. The last one ends with `trailer`.
    pub fn build(self, id: u32, trailer: &[u8]) -> Vec<Vec<u8>> {
        let ipv4 = PacketBuilder::ipv4(SOURCE4, DESTINATION4, 64);
        let ipv6 = |to| PacketBuilder::ipv6(SOURCE6, to, 64);
        let (header, size) = match self {
            Self::Whole(size) => (ipv4, size),
            Self::Fragments4 => (ipv4, 20 + 2 * FRAGMENT),
            Self::Fragments6 => (ipv6(DESTINATION6), 40 + 2 * FRAGMENT),
            Self::Multicast6 => (ipv6(GROUP), 80),
            Self::Query6 => return vec![build_query()],
        };

        let builder = header.udp(9, 9);
        let mut payload = vec![0; size - builder.size(trailer.len())];
        payload.extend(trailer);
        let mut packet = Vec::new();
        builder.write(&mut packet, &payload).unwrap();

        match self {
            Self::Fragments4 => [0, FRAGMENT].map(|at| cut_ipv4(&packet, id, at)).into(),
            Self::Fragments6 => [0, FRAGMENT].map(|at| cut_ipv6(&packet, id, at)).into(),
            _ => vec![packet],
        }
    }
}

fn cut_ipv4(packet: &[u8], id: u32, offset: usize) -> Vec<u8> {
    let mut header =
        Ipv4Header::new(FRAGMENT as u16, 64, IpNumber::UDP, SOURCE4, DESTINATION4).unwrap();
    header.identification = id as u16;
    header.dont_fragment = false;
    header.more_fragments = offset == 0;
    header.fragment_offset = IpFragOffset::try_new(offset as u16 / 8).unwrap();
    header.header_checksum = header.calc_header_checksum();
    [&header.to_bytes()[..], &packet[20 + offset..][..FRAGMENT]].concat()
}

/// RFC 8200 section 4.5.
fn cut_ipv6(packet: &[u8], id: u32, offset: usize) -> Vec<u8> {
    let place = (offset as u16 | u16::from(offset == 0)).to_be_bytes();
    let parts: [&[u8]; 4] =
        [&[17, 0], &place, &id.to_be_bytes(), &packet[40 + offset..][..FRAGMENT]];
    replace_payload(packet, IpNumber::IPV6_FRAGMENTATION_HEADER, &parts.concat())
}

fn build_query() -> Vec<u8> {
    let query = Icmpv6Type::Unknown { type_u8: 130, code_u8: 0, bytes5to8: [0, 1, 0, 0] };
    let mut packet = Vec::new();
    PacketBuilder::ipv6(SOURCE6, ALL_NODES, 1).icmpv6(query).write(&mut packet, &[0; 16]).unwrap();

    let router_alert = [58, 0, 5, 2, 0, 0, 1, 0];
    replace_payload(
        &packet,
        IpNumber::IPV6_HEADER_HOP_BY_HOP,
        &[&router_alert, &packet[40..]].concat(),
    )
}

fn replace_payload(ipv6: &[u8], next: IpNumber, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u16).to_be_bytes();
    [&ipv6[..4], &length, &[next.0], &ipv6[7..40], payload].concat()
}
