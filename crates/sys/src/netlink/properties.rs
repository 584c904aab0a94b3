//! The readers of netlink agree with the crates `netlink-packet-*`, and with netpipe's writers.

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NetlinkBuffer, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeVlanInfoFlags, InfoData, InfoKind, InfoVlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use rtnetlink::LinkBridgeVlan;

use super::attribute::{Attributes, Writer};
use super::{Frames, HEADER, NLMSG_DONE, NLMSG_ERROR, Request};
use crate::qdisc::{self, Netem, Root, Shaping, Tbf};
use crate::{bridge_vlan, link, tunnel};
use netpipe_fuzz::Draw;
use netpipe_spec::{Encap, Mac, PortVlans, TunnelKind, VlanId, VlanSet};

fn body(link: LinkMessage) -> Vec<u8> {
    let mut request = Request::route(&RouteNetlinkMessage::NewLink(link), 0);
    request.bytes.split_off(HEADER)
}

/// An error or the end of a dump, with the kernel's words (netlink(7), `NETLINK_EXT_ACK`).
fn refusal(draw: &mut Draw<'_>) -> Vec<u8> {
    let (kind, is_capped) = (draw.pick(&[NLMSG_ERROR, NLMSG_DONE]), draw.flag());
    let mut body = Writer::after(&(-libc::EINVAL).to_ne_bytes());
    if kind == NLMSG_ERROR {
        body.0.extend(24u32.to_ne_bytes());
        body.0.resize(if is_capped { 20 } else { 28 }, 0);
    }
    body.string(1, "no");
    let flags = NLM_F_ACK_TLVS | if is_capped { NLM_F_CAPPED } else { 0 };
    let length = (HEADER + body.0.len()) as u32;
    let head = [kind, flags].map(u16::to_ne_bytes).concat();
    [length.to_ne_bytes().into(), head, vec![0; 8], body.0].concat()
}

#[test]
fn frames() {
    let samples = netpipe_fuzz::drawn(8, &|draw| [refusal(draw), refusal(draw)].concat());
    for frame in samples.iter().flat_map(|sample| Frames(sample)) {
        let error = frame.status().unwrap_err();
        assert_eq!((error.errno, error.text), (libc::EINVAL, Some("no".into())));
    }
    netpipe_fuzz::bytes(1000, &samples, &|datagram| {
        let mut rest = datagram;
        for frame in Frames(datagram) {
            let theirs = NetlinkBuffer::new_checked(rest).unwrap();
            let head = (frame.kind, frame.flags, frame.sequence);
            let same = (
                theirs.message_type(),
                theirs.flags(),
                theirs.sequence_number(),
            );
            assert_eq!((head, frame.body), (same, theirs.payload()));
            assert!(frame.status().err().is_none_or(|error| error.errno > 0));
            let next = (theirs.length() as usize).next_multiple_of(4);
            rest = rest.get(next..).unwrap_or_default();
        }
        assert!(NetlinkBuffer::new_checked(rest).is_err(), "a frame is lost");
    });
}

#[test]
fn attributes() {
    let samples = netpipe_fuzz::drawn(8, &|draw| a_link(draw).split_off(16));
    netpipe_fuzz::bytes(1000, &samples, &|bytes| {
        let theirs = NlasIterator::new(bytes).map_while(Result::ok);
        let theirs: Vec<_> = theirs.collect();
        let theirs: Vec<_> = theirs.iter().map(|one| (one.kind(), one.value())).collect();
        assert_eq!(Attributes(bytes).collect::<Vec<_>>(), theirs);
        let mut again = Writer::default();
        for (kind, value) in &theirs {
            again.put(*kind, value);
        }
        assert_eq!(Attributes(&again.0).collect::<Vec<_>>(), theirs);
    });
}

/// The message of a VLAN link. This and the next ones claim that theirs is read as it was meant.
fn a_link(draw: &mut Draw<'_>) -> Vec<u8> {
    let (name, alias) = (draw.text(15, "eth0.é"), draw.text(40, "ab :/\n"));
    let (mac, id) = (Mac(draw.array()), draw.below(4096) as u16);
    let [index, mtu, master, flags] = [(); 4].map(|()| draw.number());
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
    message.attributes.rotate_left(draw.below(6));
    let is_up = message.header.flags.contains(LinkFlags::Up);
    let body = body(message);
    let link = link::read(&body).unwrap();
    assert_eq!((link.index, link.up, link.mtu), (index, is_up, mtu));
    assert_eq!((link.name, link.alias), (name, Some(alias)));
    assert_eq!((link.mac, link.master), (Some(mac), Some(master)));
    assert_eq!(link.vlan.map(|vlan| vlan.0), VlanId::new(id));
    body
}

fn a_tunnel(draw: &mut Draw<'_>) -> Vec<u8> {
    let kind = draw.pick(&TunnelKind::ALL);
    let is_v4 = kind == TunnelKind::Gretap || kind != TunnelKind::Ip6gretap && draw.flag();
    let mut end = || Some(draw.ip(is_v4)).filter(|ip| !ip.is_unspecified());
    let (local, remote) = (end(), end());
    let encap = Encap {
        kind,
        local: local.filter(|_| kind != TunnelKind::Geneve),
        remote,
        id: Some(draw.number()).filter(|_| !kind.is_gre() || draw.flag()),
        ttl: draw.byte(),
        tos: draw.byte(),
        port: (!kind.is_gre()).then(|| draw.number() as u16),
        learning: kind == TunnelKind::Vxlan && draw.flag(),
    };
    let mut body = Writer::after(&[0; 16]);
    body.nest(libc::IFLA_LINKINFO, |info| {
        info.string(libc::IFLA_INFO_KIND, encap.link_kind());
        info.put(libc::IFLA_INFO_DATA, &tunnel::data(&encap, None).0);
    });
    assert_eq!(tunnel::read(&body.0).unwrap().encap, encap);
    body.0
}

fn a_port(draw: &mut Draw<'_>) -> Vec<u8> {
    let ranges = draw.up_to(4, |draw| {
        let first = draw.below(4096) as u16;
        first..=first + u16::from(draw.byte() % 4)
    });
    let ids = ranges.into_iter().flatten().filter_map(VlanId::new);
    let tagged: VlanSet = ids.collect();
    let mut builder = LinkBridgeVlan::new(7);
    let flags = BridgeVlanInfoFlags::empty();
    for (first, last) in tagged.ranges() {
        builder = builder.vlan_range_start(first.get(), flags);
        builder = builder.vlan_range_end(last.get(), flags);
    }
    let mut message = builder.build();
    message.attributes.push(LinkAttribute::Controller(1));
    let body = body(message);
    let vlans = PortVlans {
        tagged,
        ..PortVlans::default()
    };
    assert_eq!(bridge_vlan::membership(&body).unwrap().vlans, vlans);
    body
}

fn a_queue(draw: &mut Draw<'_>) -> Vec<u8> {
    let netem = Netem {
        limit: draw.number(),
        delay: u64::from(draw.number()) * 800,
        jitter: draw.number().into(),
        loss: draw.number(),
        duplicate: draw.number(),
        corrupt: draw.number(),
        reorder: draw.number(),
        gap: draw.number(),
        odd: false,
    };
    let rate = 125 + u64::from(draw.number()) * 29;
    let tbf = Tbf {
        rate,
        burst: u64::from(draw.number()).min(rate) as u32,
        limit: draw.number(),
    };
    let mut wanted = Shaping::default();
    let (kind, handle, options) = match draw.flag() {
        true => (
            "tbf",
            qdisc::TBF,
            qdisc::tbf_options(wanted.tbf.insert(tbf)),
        ),
        false => (
            "netem",
            qdisc::NETEM,
            qdisc::netem_options(wanted.netem.insert(netem)),
        ),
    };
    let mut body = Writer([0, 7, handle, u32::MAX, 0].map(u32::to_ne_bytes).concat());
    body.string(libc::TCA_KIND, kind);
    body.put(libc::TCA_OPTIONS, &options);
    let found = qdisc::root(&[qdisc::read(&body.0).unwrap()], 7).ours();
    assert!(wanted.has_become(&found), "{wanted:?} {found:?}");
    body.0
}

fn any_message(draw: &mut Draw<'_>) -> Vec<u8> {
    let all: [fn(&mut Draw<'_>) -> Vec<u8>; 4] = [a_link, a_tunnel, a_port, a_queue];
    draw.pick(&all)(draw)
}

#[test]
fn written_messages() {
    netpipe_fuzz::choices(400, &|draw| drop(any_message(draw)));
}

#[test]
fn damaged_messages() {
    let mut samples = netpipe_fuzz::drawn(24, &any_message);
    for kind in ["bridge", "macvlan", "ipvlan"] {
        let mut body = Writer::after(&[0; 16]);
        body.nest(libc::IFLA_LINKINFO, |info| {
            info.string(libc::IFLA_INFO_KIND, kind);
            info.nest(libc::IFLA_INFO_DATA, |data| {
                data.put(1, &4u32.to_ne_bytes());
                data.nest(5, |sources| sources.put(4, &[2; 6]));
            });
        });
        samples.push(body.0);
    }
    netpipe_fuzz::bytes(1500, &samples, &|body| {
        let link = link::read(body);
        assert!(link.iter().all(|link| link.sources.is_sorted()));
        if let Some(found) = tunnel::read(body) {
            assert_eq!(Some(found.link), link);
        }
        if let Some(port) = bridge_vlan::membership(body) {
            let (tagged, untagged) = (&port.vlans.tagged, &port.vlans.untagged);
            assert_eq!(tagged.without(untagged), *tagged);
        }
        if let Some(queue) = qdisc::read(body) {
            let root: Root = qdisc::root(std::slice::from_ref(&queue), queue.link);
            netpipe_fuzz::assert_plain(&root.to_string());
        }
    });
}
