//! Property tests for both DHCP message parsers: the sniffer's and the lease parser.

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
    let gen_domain = |generator: &mut ValueGenerator<'_>| {
        let mut labels = generator.gen_vec(3, |generator| generator.gen_string(2, "ab"));
        labels.push("test".into());
        labels.join(".")
    };
    let gen_route = |generator: &mut ValueGenerator<'_>| {
        let length = generator.gen_below(33);
        let mut destination = generator.gen_byte_array::<4>();
        destination[length.div_ceil(8)..].fill(0);
        (destination.into(), length as u8, generator.gen_ipv4())
    };

    Dhcp4Lease {
        address: generator.gen_ipv4(),
        mask: generator.gen_ipv4(),
        server: generator.gen_ipv4(),
        seconds,
        renew: 1 + generator.gen_u32() % (rebind - 1),
        rebind,
        routers: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        mtu: generator.gen_option(|generator| generator.gen_u32() as u16),
        dns: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        search: generator.gen_vec(4, gen_domain),
        domain: generator.gen_option(gen_domain),
        routes: generator.gen_option(|generator| generator.gen_vec(40, gen_route)),
    }
}

/// Encodes a domain search list, using compression pointers for repeated suffixes (RFC 3397 section
/// 2).
fn encode_domain_search_list(names: &[String]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut suffix_offsets = Vec::<(&str, u16)>::new();
    for name in names {
        let mut rest = name.as_str();
        loop {
            if let Some((_, offset)) = suffix_offsets.iter().find(|(suffix, _)| *suffix == rest) {
                bytes.extend((0xc000 | *offset).to_be_bytes());
                break;
            }
            if rest.is_empty() {
                bytes.push(0);
                break;
            }
            suffix_offsets.push((rest, bytes.len() as u16));
            let (label, tail) = rest.split_once('.').unwrap_or((rest, ""));
            bytes.push(label.len() as u8);
            bytes.extend(label.bytes());
            rest = tail;
        }
    }
    bytes
}

/// Returns the code and value of each option of a DHCPACK for `lease`. The codes are literals, so
/// that the test also checks the parser's constants.
fn lease_to_options(lease: &Dhcp4Lease, generator: &mut ValueGenerator<'_>) -> Vec<(u8, Vec<u8>)> {
    let octets = |addresses: &[Ipv4Addr]| addresses.iter().flat_map(Ipv4Addr::octets).collect();
    let mut options: Vec<(u8, Vec<u8>)> = vec![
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
    options.extend(lease.mtu.map(|mtu| (26, mtu.to_be_bytes().into())));
    options.extend(lease.domain.clone().map(|domain| (15, domain.into())));
    if let Some(routes) = &lease.routes {
        let encoded_routes = routes.iter().flat_map(|(destination, length, router)| {
            let significant_octets = usize::from(length.div_ceil(8));
            [
                &[*length][..],
                &destination.octets()[..significant_octets],
                &router.octets()[..],
            ]
            .concat()
        });
        options.push((generator.pick_one(&[121, 249]), encoded_routes.collect()));
    }

    options
}

/// Encodes `options`, starting at a random one. Each is randomly split (RFC 3396) and padded.
fn encode_options_in_parts(
    mut options: Vec<(u8, Vec<u8>)>,
    generator: &mut ValueGenerator<'_>,
) -> Vec<Vec<u8>> {
    let first = generator.gen_below(options.len());
    options.rotate_left(first);

    let mut parts = Vec::new();
    for (code, value) in options {
        let size = generator.pick_one(&[255, 255, 3, 100]);
        let empty = value.is_empty().then_some(&[][..]);
        for part in value.chunks(size).chain(empty) {
            let padding = vec![0; generator.gen_below(2)];
            parts.push([&[code, part.len() as u8][..], part, &padding[..]].concat());
        }
    }

    parts
}

/// Encodes a lease as a DHCPACK, whose options may overflow into the `file` and `sname` fields.
fn encode_lease_as_ack(lease: &Dhcp4Lease, generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let options = lease_to_options(lease, generator);
    let mut parts = encode_options_in_parts(options, generator);

    // The fixed fields: BOOTREPLY for Ethernet, `yiaddr`, and the magic cookie.
    let mut message = vec![0; 236];
    message[..3].copy_from_slice(&[2, 1, 6]);
    message[16..20].copy_from_slice(&lease.address.octets());
    message.extend([99, 130, 83, 99]);

    // Move some of the last parts into `sname` and `file`, and announce that in option 52.
    let mut overload = 0;
    for (bit, start, capacity) in [(2, 44, 64), (1, 108, 128)] {
        let mut field = vec![255];
        while let Some(part) =
            parts.pop_if(|last| field.len() + last.len() <= capacity && generator.gen_bool())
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
    netpipe_fuzz::fuzz_generated(400, &|generator| {
        let lease = gen_lease(generator);
        let message = encode_lease_as_ack(&lease, generator);

        assert_eq!(parse_lease(&message).as_ref(), Some(&lease));
        let sniffed = parse_dhcp_message(&message).unwrap();
        assert_eq!(
            (sniffed.kind, sniffed.server),
            (DHCPACK, Some(lease.server))
        );
        assert_eq!(sniffed.lease, Some(lease.seconds));
        assert_eq!(sniffed.times, (Some(lease.renew), Some(lease.rebind)));
    });
}

/// Any lease parsed from a damaged message is usable: its times are in order, and it has no more
/// entries than the message could contain.
#[test]
fn damaged_messages_yield_only_valid_leases() {
    let samples = netpipe_fuzz::generate_samples(16, &|generator| {
        encode_lease_as_ack(&gen_lease(generator), generator)
    });
    netpipe_fuzz::fuzz_bytes(2000, &samples, &|message| {
        let sniffed = parse_dhcp_message(message)
            .inspect(|sniffed| assert_printable(&sniffed.describe_why_unusable()));
        let Some(lease) = parse_lease(message) else {
            return;
        };

        assert_eq!(sniffed.unwrap().lease, Some(lease.seconds));
        assert!(0 < lease.renew && lease.renew < lease.rebind && lease.rebind < lease.seconds);
        let routes = lease.routes.unwrap_or_default();
        assert!(
            routes
                .iter()
                .all(|(_, prefix_length, _)| *prefix_length <= 32)
        );
        let min_encoded_bytes = 5 * routes.len() + 4 * lease.dns.len() + 2 * lease.search.len();
        assert!(min_encoded_bytes <= message.len());
    });
}

#[test]
fn client_requests_round_trip() {
    netpipe_fuzz::fuzz_generated(100, &|generator| {
        let client_config = Dhcp4ClientConfig {
            dev: IfName::eth_numbered(1),
            link: 2,
            mac: Mac(generator.gen_byte_array()),
            id: DhcpClientId::from_opaque_bytes(&generator.gen_vec(200, ValueGenerator::gen_byte)),
            hostname: generator.gen_option(|generator| generator.gen_string(253, "a-.")),
        };
        let xid = generator.gen_u32();
        let client_ip = generator.gen_ipv4();
        let requested_ip = generator.gen_ipv4();

        let message = build_client_message(
            &client_config,
            DHCPREQUEST,
            xid,
            client_ip,
            &[(OPTION_REQUESTED_IP, requested_ip)],
        );
        let frame = build_ethernet_frame(
            client_config.mac,
            Mac(generator.gen_byte_array()),
            client_ip,
            requested_ip,
            &message,
        );

        assert_eq!(udp_payload(&frame), Some(&message[..]));
        let sniffed = parse_dhcp_message(&message).unwrap();
        assert_eq!(
            (sniffed.is_reply, sniffed.xid, sniffed.kind),
            (false, xid, DHCPREQUEST)
        );
        let value = |code| {
            let (_, value) = iter_options(&message[240..]).find(|(option, _)| *option == code)?;
            Some(value)
        };
        assert_eq!(value(OPTION_REQUESTED_IP), Some(&requested_ip.octets()[..]));
        assert_eq!(
            value(12),
            client_config.hostname.as_deref().map(str::as_bytes)
        );
        assert_eq!(value(61).unwrap()[1..], *client_config.id.value());
    });
}
