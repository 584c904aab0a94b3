//! What holds for every DHCP message, in both places that read one.

use std::net::Ipv4Addr;

use super::{parse_dhcp_message, udp_payload};
use crate::dhcp::{Dhcp4ClientConfig, Dhcp4Lease};
use crate::dhcp_message::{
    DHCPACK, DHCPREQUEST, OPTION_REQUESTED_IP, build_client_message, build_ethernet_frame,
    iter_options, parse_lease,
};
use netpipe_fuzz::{ValueGenerator, assert_printable};
use netpipe_spec::{DhcpClientId, IfName, Mac};

fn gen_lease(generator: &mut ValueGenerator<'_>) -> Dhcp4Lease {
    let seconds = generator.gen_u32().max(3);
    let rebind = 2 + generator.gen_u32() % (seconds - 2);
    let domain = |generator: &mut ValueGenerator<'_>| {
        let mut labels = generator.gen_vec(3, |draw| draw.gen_string(2, "ab"));
        labels.push("test".into());
        labels.join(".")
    };
    let route = |generator: &mut ValueGenerator<'_>| {
        let length = generator.gen_below(33);
        let mut to = generator.gen_byte_array::<4>();
        to[length.div_ceil(8)..].fill(0);
        (to.into(), length as u8, generator.gen_ipv4())
    };
    Dhcp4Lease {
        address: generator.gen_ipv4(),
        mask: generator.gen_ipv4(),
        server: generator.gen_ipv4(),
        seconds,
        renew: 1 + generator.gen_u32() % (rebind - 1),
        rebind,
        routers: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        mtu: generator.gen_option(|draw| draw.gen_u32() as u16),
        dns: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        search: generator.gen_vec(4, domain),
        domain: generator.gen_option(domain),
        routes: generator.gen_option(|draw| draw.gen_vec(40, route)),
    }
}

/// A search list in which each end of a name is written once (RFC 3397 section 2).
fn encode_domain_search_list(names: &[String]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut known = Vec::<(&str, u16)>::new();
    for name in names {
        let mut rest = name.as_str();
        loop {
            if let Some((_, at)) = known.iter().find(|(end, _)| *end == rest) {
                bytes.extend((0xc000 | *at).to_be_bytes());
                break;
            }
            if rest.is_empty() {
                bytes.push(0);
                break;
            }
            known.push((rest, bytes.len() as u16));
            let (label, tail) = rest.split_once('.').unwrap_or((rest, ""));
            bytes.push(label.len() as u8);
            bytes.extend(label.bytes());
            rest = tail;
        }
    }
    bytes
}

/// A server's message, with options in parts (RFC 3396), also in the fields `file` and `sname`.
fn encode_lease_as_ack(lease: &Dhcp4Lease, generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let octets = |all: &[Ipv4Addr]| all.iter().flat_map(Ipv4Addr::octets).collect();
    let mut all: Vec<(u8, Vec<u8>)> = vec![
        (53, vec![DHCPACK]),
        (1, octets(&[lease.mask])),
        (54, octets(&[lease.server])),
        (51, lease.seconds.to_be_bytes().into()),
        (58, lease.renew.to_be_bytes().into()),
        (59, lease.rebind.to_be_bytes().into()),
        (3, octets(&lease.routers)),
        (6, octets(&lease.dns)),
        (119, encode_domain_search_list(&lease.search)),
    ];
    all.extend(lease.mtu.map(|mtu| (26, mtu.to_be_bytes().into())));
    all.extend(lease.domain.clone().map(|domain| (15, domain.into())));
    if let Some(routes) = &lease.routes {
        let each = routes.iter().flat_map(|(to, length, router)| {
            let known = usize::from(length.div_ceil(8));
            [&[*length][..], &to.octets()[..known], &router.octets()[..]].concat()
        });
        all.push((generator.pick_one(&[121, 249]), each.collect()));
    }
    let first = generator.gen_below(all.len());
    all.rotate_left(first);
    let mut parts = Vec::new();
    for (code, value) in all {
        let size = generator.pick_one(&[255, 255, 3, 100]);
        let empty = value.is_empty().then_some(&[][..]);
        for part in value.chunks(size).chain(empty) {
            let padding = vec![0; generator.gen_below(2)];
            parts.push([&[code, part.len() as u8][..], part, &padding[..]].concat());
        }
    }
    let mut message = vec![0; 236];
    message[..3].copy_from_slice(&[2, 1, 6]);
    message[16..20].copy_from_slice(&lease.address.octets());
    message.extend([99, 130, 83, 99]);
    let mut overload = 0;
    for (bit, start, room) in [(2, 44, 64), (1, 108, 128)] {
        let mut field = vec![255];
        while let Some(part) =
            parts.pop_if(|last| field.len() + last.len() <= room && generator.gen_bool())
        {
            field.splice(..0, part);
            overload |= bit;
        }
        message[start..start + field.len()].copy_from_slice(&field);
    }
    if overload != 0 {
        message.extend([52, 1, overload]);
    }
    message.extend(parts.concat());
    message.push(255);
    message
}

#[test]
fn leases_round_trip_through_an_ack() {
    netpipe_fuzz::fuzz_generated(400, &|draw| {
        let lease = gen_lease(draw);
        let message = encode_lease_as_ack(&lease, draw);
        assert_eq!(parse_lease(&message).as_ref(), Some(&lease));
        let seen = parse_dhcp_message(&message).unwrap();
        assert_eq!((seen.kind, seen.server), (DHCPACK, Some(lease.server)));
        assert_eq!(seen.lease, Some(lease.seconds));
        assert_eq!(seen.times, (Some(lease.renew), Some(lease.rebind)));
    });
}

/// A lease can be kept: its times are in order, and it has no more than its message can hold.
#[test]
fn damaged_messages_yield_only_valid_leases() {
    let samples =
        netpipe_fuzz::generate_samples(16, &|draw| encode_lease_as_ack(&gen_lease(draw), draw));
    netpipe_fuzz::fuzz_bytes(2000, &samples, &|message| {
        let seen = parse_dhcp_message(message)
            .inspect(|seen| assert_printable(&seen.describe_why_unusable()));
        let Some(lease) = parse_lease(message) else {
            return;
        };
        assert_eq!(seen.unwrap().lease, Some(lease.seconds));
        assert!(0 < lease.renew && lease.renew < lease.rebind && lease.rebind < lease.seconds);
        let routes = lease.routes.unwrap_or_default();
        assert!(routes.iter().all(|route| route.1 <= 32));
        let least = 5 * routes.len() + 4 * lease.dns.len() + 2 * lease.search.len();
        assert!(least <= message.len());
    });
}

#[test]
fn client_requests_round_trip() {
    netpipe_fuzz::fuzz_generated(100, &|draw| {
        let asking = Dhcp4ClientConfig {
            dev: IfName::eth_numbered(1),
            link: 2,
            mac: Mac(draw.gen_byte_array()),
            id: DhcpClientId::from_opaque_bytes(&draw.gen_vec(200, ValueGenerator::gen_byte)),
            hostname: draw.gen_option(|draw| draw.gen_string(253, "a-.")),
        };
        let xid = draw.gen_u32();
        let own = draw.gen_ipv4();
        let wanted = draw.gen_ipv4();
        let message = build_client_message(
            &asking,
            DHCPREQUEST,
            xid,
            own,
            &[(OPTION_REQUESTED_IP, wanted)],
        );
        let sent = build_ethernet_frame(
            asking.mac,
            Mac(draw.gen_byte_array()),
            own,
            wanted,
            &message,
        );
        assert_eq!(udp_payload(&sent), Some(&message[..]));
        let seen = parse_dhcp_message(&message).unwrap();
        assert_eq!(
            (seen.is_reply, seen.xid, seen.kind),
            (false, xid, DHCPREQUEST)
        );
        let value = |code| Some(iter_options(&message[240..]).find(|one| one.0 == code)?.1);
        assert_eq!(value(OPTION_REQUESTED_IP), Some(&wanted.octets()[..]));
        assert_eq!(value(12), asking.hostname.as_deref().map(str::as_bytes));
        assert_eq!(value(61).unwrap()[1..], *asking.id.value());
    });
}
