//! Property tests: netpipe parses ARP replies and neighbour advertisements as etherparse does.
//!
//! netpipe reads these frames at fixed offsets, and any machine on the link can send them. The test
//! damages valid frames at random, and gives each to both parsers. Wherever the etherparse crate
//! reaches a clear verdict, netpipe's parser must reach the same one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, Icmpv6Type, LinkSlice, NetSlice,
    PacketBuilder, SlicedPacket, TransportSlice,
};

use super::{NeighbourQuery, parse_reply_sender};
use netpipe_spec::Mac;

const SAMPLE_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const SAMPLE_IPV4: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 5);
const SAMPLE_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 5);

/// The ICMPv6 type of a neighbour advertisement. It is a literal, so that the test also checks the
/// parser's constant.
const ADVERTISEMENT: u8 = 136;

// The destination MAC and the IPv6 header's addresses, which the parser ignores.
const ANY_MAC: [u8; 6] = [4; 6];
const ANY_SOURCE_IPV6: [u8; 16] = [0xfe; 16];
const ANY_DESTINATION_IPV6: [u8; 16] = [0xff; 16];

fn sample_arp_reply() -> Vec<u8> {
    let body = ArpPacket::new(
        ArpHardwareId::ETHERNET,
        EtherType::IPV4,
        ArpOperation::REPLY,
        &SAMPLE_MAC.0,
        &SAMPLE_IPV4.octets(),
        &ANY_MAC,
        &Ipv4Addr::UNSPECIFIED.octets(),
    );

    let mut frame = Vec::new();
    PacketBuilder::ethernet2(SAMPLE_MAC.0, ANY_MAC).arp(body.unwrap()).write(&mut frame).unwrap();
    frame
}

fn sample_neighbour_advertisement() -> Vec<u8> {
    let flags = NeighborAdvertisementHeader { router: false, solicited: true, r#override: true };
    let hop_limit = 255;

    let mut frame = Vec::new();
    PacketBuilder::ethernet2(SAMPLE_MAC.0, ANY_MAC)
        .ipv6(ANY_SOURCE_IPV6, ANY_DESTINATION_IPV6, hop_limit)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(flags))
        .write(&mut frame, &SAMPLE_IPV6.octets())
        .unwrap();
    frame
}

#[derive(Debug, PartialEq)]
enum Verdict {
    /// The frame is malformed or unusual, so it is not compared.
    Unparsed,
    NotAReply,
    Reply(IpAddr, Mac),
}

fn classify_with_etherparse(frame: &[u8]) -> Verdict {
    let Ok(packet) = SlicedPacket::from_ethernet(frame) else {
        return Verdict::Unparsed;
    };
    let Some(LinkSlice::Ethernet2(link)) = &packet.link else {
        return Verdict::Unparsed;
    };

    let mac = Mac(link.source());
    match link.ether_type() {
        EtherType::ARP => classify_arp(&packet, mac),
        EtherType::IPV6 => classify_ipv6(&packet, mac),
        _ => Verdict::Unparsed,
    }
}

fn classify_arp(packet: &SlicedPacket<'_>, mac: Mac) -> Verdict {
    let Some(NetSlice::Arp(arp)) = &packet.net else {
        return Verdict::Unparsed;
    };
    let is_reply = arp.operation() == ArpOperation::REPLY
        && arp.proto_addr_type() == EtherType::IPV4
        && arp.hw_addr_size() == 6;
    match <[u8; 4]>::try_from(arp.sender_protocol_addr()) {
        Ok(sender) if is_reply => Verdict::Reply(sender.into(), mac),
        _ => Verdict::NotAReply,
    }
}

fn classify_ipv6(packet: &SlicedPacket<'_>, mac: Mac) -> Verdict {
    let Some(NetSlice::Ipv6(ipv6)) = &packet.net else {
        return Verdict::Unparsed;
    };
    let Some(TransportSlice::Icmpv6(icmp)) = &packet.transport else {
        return Verdict::Unparsed;
    };
    if !ipv6.extensions().is_empty() {
        return Verdict::Unparsed;
    }

    match icmp.payload().first_chunk::<16>() {
        None => Verdict::Unparsed,
        Some(&target) if icmp.type_u8() == ADVERTISEMENT => Verdict::Reply(target.into(), mac),
        Some(_) => Verdict::NotAReply,
    }
}

#[test]
fn reply_parser_agrees_with_etherparse() {
    let mut samples = Vec::new();
    for (reply, ip) in [
        (sample_arp_reply(), IpAddr::V4(SAMPLE_IPV4)),
        (sample_neighbour_advertisement(), IpAddr::V6(SAMPLE_IPV6)),
    ] {
        let query = NeighbourQuery::new_dad_probe(ip).build_frame(SAMPLE_MAC);
        assert_eq!(classify_with_etherparse(&reply), Verdict::Reply(ip, SAMPLE_MAC));
        assert_eq!(classify_with_etherparse(&query), Verdict::NotAReply);
        samples.extend([reply, query]);
    }

    netpipe_fuzz::fuzz_bytes(2000, &samples, &|frame| {
        let parsed = parse_reply_sender(frame);
        match classify_with_etherparse(frame) {
            Verdict::Unparsed => {}
            Verdict::NotAReply => assert_eq!(parsed, None),
            Verdict::Reply(ip, mac) => assert_eq!(parsed, Some((ip, mac))),
        }
    });
}
