//! Property tests: netpipe parses ARP replies and neighbour advertisements as etherparse does.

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

fn sample_reply_frames() -> [Vec<u8>; 2] {
    let mut arp = Vec::new();
    let mut advertisement = Vec::new();

    let ethernet = ArpHardwareId::ETHERNET;
    let ipv4 = EtherType::IPV4;
    let sender_ip = SAMPLE_IPV4.octets();
    let reply = ArpOperation::REPLY;
    let body = ArpPacket::new(
        ethernet,
        ipv4,
        reply,
        &SAMPLE_MAC.0,
        &sender_ip,
        &[4; 6],
        &[0; 4],
    );
    let ethernet_header = || PacketBuilder::ethernet2(SAMPLE_MAC.0, [4; 6]);
    ethernet_header()
        .arp(body.unwrap())
        .write(&mut arp)
        .unwrap();

    let flags = NeighborAdvertisementHeader {
        router: false,
        solicited: true,
        r#override: true,
    };
    ethernet_header()
        .ipv6([0xfe; 16], [0xff; 16], 255)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(flags))
        .write(&mut advertisement, &SAMPLE_IPV6.octets())
        .unwrap();

    [arp, advertisement]
}

/// Parses a reply's sender with etherparse. The outer `None` means that the frame is malformed or
/// unusual; the inner `None` means that it is not a reply.
fn parse_sender_with_etherparse(frame: &[u8]) -> Option<Option<(IpAddr, Mac)>> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let Some(LinkSlice::Ethernet2(link)) = &packet.link else {
        return None;
    };

    let ip: Option<IpAddr> = match (link.ether_type(), &packet.net, &packet.transport) {
        (EtherType::ARP, Some(NetSlice::Arp(arp)), _) => {
            let is_reply = arp.operation() == ArpOperation::REPLY
                && arp.proto_addr_type() == EtherType::IPV4
                && arp.hw_addr_size() == 6;
            let ip = <[u8; 4]>::try_from(arp.sender_protocol_addr()).ok();
            ip.filter(|_| is_reply).map(Into::into)
        }
        (EtherType::IPV6, Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp)))
            if ip.extensions().is_empty() =>
        {
            let target: [u8; 16] = *icmp.payload().first_chunk()?;
            (icmp.type_u8() == 136).then(|| target.into())
        }
        _ => return None,
    };
    Some(ip.map(|ip| (ip, Mac(link.source()))))
}

#[test]
fn reply_parser_agrees_with_etherparse() {
    let mut samples = Vec::new();
    for (reply, ip) in sample_reply_frames()
        .into_iter()
        .zip([IpAddr::V4(SAMPLE_IPV4), SAMPLE_IPV6.into()])
    {
        let query = NeighbourQuery::new_dad_probe(ip).build_frame(SAMPLE_MAC);
        assert_eq!(
            parse_sender_with_etherparse(&reply),
            Some(Some((ip, SAMPLE_MAC)))
        );
        assert_eq!(parse_sender_with_etherparse(&query), Some(None));
        samples.extend([reply, query]);
    }

    netpipe_fuzz::fuzz_bytes(2000, &samples, &|frame| {
        let parsed = parse_reply_sender(frame);
        assert_eq!(
            parsed,
            parse_sender_with_etherparse(frame).unwrap_or(parsed)
        );
    });
}
