//! Property tests: netpipe's netlink parsers agree with the `netlink-packet-*` crates, and with
//! netpipe's own encoders.
//!
//! Each `gen_and_round_trip_*` function generates a message, and asserts that it parses back to the
//! same values. It also returns the message as a seed for the fuzzer. The parsers must not panic on
//! damaged messages, and must split the bytes as the reference crates do.

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NetlinkBuffer, NlaBuffer};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeVlanInfoFlags, InfoData, InfoKind, InfoVlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use rtnetlink::LinkBridgeVlan;

use super::attribute::{AttributeReader, AttributeWriter};
use super::{NLMSG_DONE, NLMSG_ERROR, NLMSGHDR_BYTES, NetlinkRequest, RawMessageIter};
use crate::link::{self, IFINFOMSG_BYTES};
use crate::qdisc::{self, Netem, RootQdiscOwnership, ShapingQdiscs, Tbf};
use crate::{bridge_vlan, tunnel};
use netpipe_fuzz::ValueGenerator;
use netpipe_spec::{Mac, PortVlans, TunnelEncapParams, TunnelKind, VlanId, VlanSet};

/// The index of the link that the generated messages are about.
const SAMPLE_LINK: u32 = 7;

fn encode_link_message(link: LinkMessage) -> Vec<u8> {
    let mut request =
        NetlinkRequest::from_rtnetlink(&RouteNetlinkMessage::NewLink(link), 0).unwrap();
    request.bytes.split_off(NLMSGHDR_BYTES)
}

/// Generates an NLMSG_ERROR or NLMSG_DONE message with error text (`NETLINK_EXT_ACK` in
/// netlink(7)).
fn gen_error_message(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    const NLMSGERR_ATTR_MSG: u16 = 1;
    /// The length of the failed request, which an NLMSG_ERROR echoes after the errno.
    const REQUEST_BYTES: usize = 24;

    let kind = generator.pick_one(&[NLMSG_ERROR, NLMSG_DONE]);
    let is_capped = generator.gen_bool();
    let mut body = AttributeWriter::with_header(&(-libc::EINVAL).to_ne_bytes());
    if kind == NLMSG_ERROR {
        let mut echo = (REQUEST_BYTES as u32).to_ne_bytes().to_vec();
        echo.resize(if is_capped { NLMSGHDR_BYTES } else { REQUEST_BYTES }, 0);
        body.0.extend(echo);
    }
    body.put_str(NLMSGERR_ATTR_MSG, "no");

    let flags = NLM_F_ACK_TLVS | if is_capped { NLM_F_CAPPED } else { 0 };
    let length = (NLMSGHDR_BYTES + body.0.len()) as u32;
    let kind_and_flags = [kind, flags].map(u16::to_ne_bytes).concat();
    let sequence_and_port_id = vec![0; 8];
    [length.to_ne_bytes().into(), kind_and_flags, sequence_and_port_id, body.0].concat()
}

#[test]
fn message_framing_agrees_with_netlink_crate() {
    let samples = netpipe_fuzz::generate_samples(8, &|generator| {
        [gen_error_message(generator), gen_error_message(generator)].concat()
    });
    for frame in samples.iter().flat_map(|sample| RawMessageIter(sample)) {
        let error = frame.parse_ack_or_error().unwrap_err();
        assert_eq!((error.errno, error.text), (libc::EINVAL, Some("no".into())));
    }

    netpipe_fuzz::fuzz_bytes(1000, &samples, &|datagram| {
        let mut rest = datagram;
        for frame in RawMessageIter(datagram) {
            let reference = NetlinkBuffer::new(rest).unwrap();
            let header = (frame.kind, frame.flags, frame.sequence);
            let reference_header =
                (reference.message_type(), reference.flags(), reference.sequence_number());
            assert_eq!((header, frame.body), (reference_header, reference.payload()));
            assert!(frame.parse_ack_or_error().err().is_none_or(|error| error.errno > 0));
            let next_offset = (reference.length() as usize).next_multiple_of(4);
            rest = rest.get(next_offset..).unwrap_or_default();
        }
        assert!(NetlinkBuffer::new(rest).is_err(), "a frame is lost");
    });
}

#[test]
fn attribute_reader_agrees_with_netlink_crate() {
    let samples = netpipe_fuzz::generate_samples(8, &|generator| {
        gen_and_round_trip_vlan_link(generator).split_off(IFINFOMSG_BYTES)
    });
    netpipe_fuzz::fuzz_bytes(1000, &samples, &|bytes| {
        let mut expected = Vec::new();
        let mut rest = bytes;
        while let Ok(nla) = NlaBuffer::new(rest) {
            expected.push((nla.kind_bare(), nla.value()));
            let next_offset = usize::from(nla.length()).next_multiple_of(4);
            rest = rest.get(next_offset..).unwrap_or_default();
        }
        assert_eq!(AttributeReader(bytes).collect::<Vec<_>>(), expected);

        let mut rewritten = AttributeWriter::default();
        for (kind, value) in &expected {
            rewritten.put(*kind, value);
        }
        assert_eq!(AttributeReader(&rewritten.0).collect::<Vec<_>>(), expected);
    });
}

fn gen_and_round_trip_vlan_link(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let name = generator.gen_string(15, "eth0.é");
    let alias = generator.gen_string(40, "ab :/\n");
    let mac = Mac(generator.gen_byte_array());
    let id = generator.gen_below(4096) as u16;
    let [index, mtu, master, flags] = [(); 4].map(|()| generator.gen_u32());

    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.flags = LinkFlags::from_bits_retain(flags);
    message.attributes = vec![
        LinkAttribute::IfName(name.clone()),
        LinkAttribute::IfAlias(alias.clone()),
        LinkAttribute::Address(mac.0.into()),
        LinkAttribute::Mtu(mtu),
        LinkAttribute::Controller(master),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Vlan),
            LinkInfo::Data(InfoData::Vlan(vec![InfoVlan::Id(id)])),
        ]),
    ];
    message.attributes.rotate_left(generator.gen_below(6));
    let is_up = message.header.flags.contains(LinkFlags::Up);
    let body = encode_link_message(message);

    let link = link::parse_link_message(&body).unwrap();
    assert_eq!((link.index, link.up, link.mtu), (index, is_up, mtu));
    assert_eq!((link.name, link.alias), (name, Some(alias)));
    assert_eq!((link.mac, link.master), (Some(mac), Some(master)));
    assert_eq!(link.vlan.map(|vlan| vlan.0), VlanId::new(id));
    body
}

fn gen_and_round_trip_tunnel(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let kind = generator.pick_one(&TunnelKind::ALL);
    let is_v4 = match kind {
        TunnelKind::Gretap => true,
        TunnelKind::Ip6gretap => false,
        _ => generator.gen_bool(),
    };
    let mut gen_endpoint = || Some(generator.gen_ip(is_v4)).filter(|ip| !ip.is_unspecified());
    let local = gen_endpoint();
    let remote = gen_endpoint();
    let id = generator.gen_u32();
    // Only a GRE key is optional.
    let has_id = !kind.is_gre() || generator.gen_bool();
    let encap = TunnelEncapParams {
        kind,
        local: if kind == TunnelKind::Geneve { None } else { local },
        remote,
        id: has_id.then_some(id),
        ttl: generator.gen_byte(),
        tos: generator.gen_byte(),
        port: (!kind.is_gre()).then(|| generator.gen_u32() as u16),
        learning: kind == TunnelKind::Vxlan && generator.gen_bool(),
    };

    let mut body = AttributeWriter::with_header(&[0; IFINFOMSG_BYTES]);
    body.put_nested(libc::IFLA_LINKINFO, |info| {
        info.put_str(libc::IFLA_INFO_KIND, encap.link_kind());
        info.put(libc::IFLA_INFO_DATA, &tunnel::encode_info_data(&encap, None).0);
    });

    assert_eq!(tunnel::parse_tunnel_message(&body.0).unwrap().encap, encap);
    body.0
}

fn gen_and_round_trip_port_vlans(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let ranges = generator.gen_vec(4, |generator| {
        let first = generator.gen_below(4096) as u16;
        first..=first + u16::from(generator.gen_byte() % 4)
    });
    let tagged: VlanSet = ranges.into_iter().flatten().filter_map(VlanId::new).collect();

    let mut builder = LinkBridgeVlan::new(SAMPLE_LINK);
    let flags = BridgeVlanInfoFlags::empty();
    for (first, last) in tagged.ranges() {
        builder = builder.vlan_range_start(first.get(), flags);
        builder = builder.vlan_range_end(last.get(), flags);
    }
    let mut message = builder.build();
    message.attributes.push(LinkAttribute::Controller(1));
    let body = encode_link_message(message);

    let vlans = PortVlans { tagged, ..PortVlans::default() };
    assert_eq!(bridge_vlan::parse_port_vlan_membership(&body).unwrap().vlans, vlans);
    body
}

fn gen_and_round_trip_qdisc(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let netem = Netem {
        limit: generator.gen_u32(),
        // Scale the delay up, so that it can exceed 32 bits of ticks and need the 64-bit attribute.
        delay: u64::from(generator.gen_u32()) * 800,
        jitter: generator.gen_u32().into(),
        loss: generator.gen_u32(),
        duplicate: generator.gen_u32(),
        corrupt: generator.gen_u32(),
        reorder: generator.gen_u32(),
        gap: generator.gen_u32(),
        has_foreign_options: false,
    };
    // Cover rates from 1 kbit/s to about 1 Tbit/s, in bytes per second.
    let rate = 125 + u64::from(generator.gen_u32()) * 29;
    let tbf = Tbf {
        rate,
        burst: u64::from(generator.gen_u32()).min(rate) as u32,
        limit: generator.gen_u32(),
    };

    let mut expected = ShapingQdiscs::default();
    let body = if generator.gen_bool() {
        expected.tbf = Some(tbf);
        encode_root_qdisc("tbf", qdisc::TBF_HANDLE, &qdisc::encode_tbf_options(&tbf))
    } else {
        expected.netem = Some(netem);
        encode_root_qdisc("netem", qdisc::NETEM_HANDLE, &qdisc::encode_netem_options(&netem))
    };

    let parsed = qdisc::parse_qdisc_message(&body).unwrap();
    let actual = qdisc::classify_root_qdisc_ownership(&[parsed], SAMPLE_LINK).netpipe_shaping();
    assert!(expected.matches_within_rounding(&actual), "{expected:?} {actual:?}");
    body
}

fn encode_root_qdisc(kind: &str, handle: u32, options: &[u8]) -> Vec<u8> {
    const TC_H_ROOT: u32 = u32::MAX;

    // `struct tcmsg`: family, link, handle, parent and info.
    let header = [0, SAMPLE_LINK, handle, TC_H_ROOT, 0].map(u32::to_ne_bytes).concat();
    let mut body = AttributeWriter(header);
    body.put_str(libc::TCA_KIND, kind);
    body.put(libc::TCA_OPTIONS, options);
    body.0
}

fn gen_and_round_trip_any_message(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let generators: [fn(&mut ValueGenerator<'_>) -> Vec<u8>; 4] = [
        gen_and_round_trip_vlan_link,
        gen_and_round_trip_tunnel,
        gen_and_round_trip_port_vlans,
        gen_and_round_trip_qdisc,
    ];
    generator.pick_one(&generators)(generator)
}

#[test]
fn generated_messages_round_trip() {
    netpipe_fuzz::fuzz_generated(400, &|generator| {
        drop(gen_and_round_trip_any_message(generator));
    });
}

/// Encodes a link of this `kind` with a macvlan's attributes, which other kinds read differently.
fn encode_link_with_macvlan_data(kind: &str) -> Vec<u8> {
    const IFLA_MACVLAN_MODE: u16 = 1;
    const IFLA_MACVLAN_MACADDR: u16 = 4;
    const IFLA_MACVLAN_MACADDR_DATA: u16 = 5;
    const MACVLAN_MODE_BRIDGE: u32 = 4;

    let mut body = AttributeWriter::with_header(&[0; IFINFOMSG_BYTES]);
    body.put_nested(libc::IFLA_LINKINFO, |info| {
        info.put_str(libc::IFLA_INFO_KIND, kind);
        info.put_nested(libc::IFLA_INFO_DATA, |data| {
            data.put(IFLA_MACVLAN_MODE, &MACVLAN_MODE_BRIDGE.to_ne_bytes());
            data.put_nested(IFLA_MACVLAN_MACADDR_DATA, |sources| {
                sources.put(IFLA_MACVLAN_MACADDR, &[2; 6]);
            });
        });
    });
    body.0
}

#[test]
fn fuzz_rtnetlink_parsers() {
    let mut samples = netpipe_fuzz::generate_samples(24, &gen_and_round_trip_any_message);
    samples.extend(["bridge", "macvlan", "ipvlan"].map(encode_link_with_macvlan_data));

    netpipe_fuzz::fuzz_bytes(1500, &samples, &|body| {
        let link = link::parse_link_message(body);
        assert!(link.iter().all(|link| link.sources.is_sorted()));
        if let Some(parsed_tunnel) = tunnel::parse_tunnel_message(body) {
            assert_eq!(Some(parsed_tunnel.link), link);
        }
        if let Some(port) = bridge_vlan::parse_port_vlan_membership(body) {
            let tagged = &port.vlans.tagged;
            let untagged = &port.vlans.untagged;
            assert_eq!(tagged.without(untagged), *tagged);
        }
        if let Some(parsed_qdisc) = qdisc::parse_qdisc_message(body) {
            let root: RootQdiscOwnership = qdisc::classify_root_qdisc_ownership(
                std::slice::from_ref(&parsed_qdisc),
                parsed_qdisc.link,
            );
            netpipe_fuzz::assert_printable(&root.to_string());
        }
    });
}
