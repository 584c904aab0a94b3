//! Property tests of the DHCPv4 messages. A server may send options in any order, split them, and
//! overflow into fixed fields. The helpers in the second half play one that chooses at random.

use std::net::Ipv4Addr;
use std::ops::Range;

use super::lease::{Dhcp4ClientConfig, Dhcp4Lease};
use super::message::{Answer, ClientMessage, Purpose, ServerReply};
use super::options::ReceivedOptions;
use super::socket::{FramePath, build_ethernet_frame, udp_payload};
use netpipe_fuzz::{ValueGenerator, assert_printable};
use netpipe_spec::{DhcpClientId, IfName, Mac};

const DHCPACK: u8 = 5;

#[test]
fn leases_round_trip_through_an_ack() {
    netpipe_fuzz::fuzz_generated(400, &|generator| {
        let lease = gen_lease(generator);
        let message = encode_lease_as_ack(&lease, generator);
        assert_eq!(ServerReply::parse(&message).unwrap().answer, Answer::Ack(lease));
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
        let lease = match ServerReply::parse(message).map(|reply| reply.answer) {
            Some(Answer::Offer(lease) | Answer::Ack(lease)) => lease,
            Some(Answer::Unusable(problem)) => return assert_printable(&problem),
            Some(Answer::Nak { .. }) | None => return,
        };

        assert!(0 < lease.renew && lease.renew < lease.rebind && lease.rebind < lease.seconds);
        let routes = lease.routes.unwrap_or_default();
        assert!(routes.iter().all(|(_, prefix_length, _)| *prefix_length <= 32));
        // A route takes at least 5 bytes, a name server 4, and a search domain 2.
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
            is_ipvlan: false,
        };
        let address = generator.gen_ipv4();
        let server = generator.gen_ipv4();
        let message = ClientMessage {
            purpose: Purpose::Select { address, server },
            xid: generator.gen_u32(),
            secs: generator.gen_u32() as u16,
        };

        let frame = build_ethernet_frame(
            client_config.mac,
            FramePath::BROADCAST,
            &message.encode(&client_config),
        );
        let bytes = udp_payload(&frame).unwrap();
        assert_eq!(bytes[4..8], message.xid.to_be_bytes());
        assert_eq!(bytes[8..10], message.secs.to_be_bytes());
        assert_eq!(bytes[28..34], client_config.mac.0);

        let options = ReceivedOptions::parse(&bytes[240..], &[], &[]);
        assert_eq!(options.addresses(option::REQUESTED_IP), [address]);
        assert_eq!(options.addresses(option::SERVER_ID), [server]);
        assert_eq!(
            options.text(option::HOSTNAME).unwrap_or_default(),
            client_config.hostname.unwrap_or_default()
        );
        let client_id = options.bytes(option::CLIENT_ID).unwrap().split_first();
        assert_eq!(client_id, Some((&client_config.id.type_byte(), client_config.id.value())));
    });
}

/// The option codes. They repeat the parser's constants, so that the tests also check those.
mod option {
    pub const SUBNET_MASK: u8 = 1;
    pub const ROUTERS: u8 = 3;
    pub const NAME_SERVERS: u8 = 6;
    pub const HOSTNAME: u8 = 12;
    pub const DOMAIN: u8 = 15;
    pub const MTU: u8 = 26;
    pub const REQUESTED_IP: u8 = 50;
    pub const LEASE_TIME: u8 = 51;
    pub const OVERLOAD: u8 = 52;
    pub const MESSAGE_TYPE: u8 = 53;
    pub const SERVER_ID: u8 = 54;
    pub const RENEWAL_TIME: u8 = 58;
    pub const REBINDING_TIME: u8 = 59;
    pub const CLIENT_ID: u8 = 61;
    pub const SEARCH_LIST: u8 = 119;
    pub const CLASSLESS_ROUTES: u8 = 121;
    pub const MICROSOFT_CLASSLESS_ROUTES: u8 = 249;
    pub const END: u8 = 255;
}

/// Generates a valid lease, whose times satisfy 0 < `renew` < `rebind` < `seconds`.
fn gen_lease(generator: &mut ValueGenerator<'_>) -> Dhcp4Lease {
    // The three times must differ, so a lease lasts at least 3 seconds.
    let seconds = generator.gen_u32().max(3);
    let rebind = gen_in_range(generator, 2..seconds);
    let gen_domain = |generator: &mut ValueGenerator<'_>| {
        let mut labels = generator.gen_vec(3, |generator| generator.gen_string(2, "ab"));
        labels.push("test".into());
        labels.join(".")
    };
    let gen_route = |generator: &mut ValueGenerator<'_>| {
        let length = generator.gen_below(33);
        let mut destination = generator.gen_byte_array::<4>();
        // The encoding keeps just the octets that the prefix length covers, so the others must be
        // zero to come back unchanged.
        destination[length.div_ceil(8)..].fill(0);
        (destination.into(), length as u8, generator.gen_ipv4())
    };

    Dhcp4Lease {
        address: generator.gen_ipv4(),
        mask: generator.gen_ipv4(),
        server: generator.gen_ipv4(),
        seconds,
        renew: gen_in_range(generator, 1..rebind),
        rebind,
        routers: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        mtu: generator.gen_option(|generator| generator.gen_u32() as u16),
        dns: generator.gen_vec(3, ValueGenerator::gen_ipv4),
        search: generator.gen_vec(4, gen_domain),
        domain: generator.gen_option(gen_domain),
        routes: Some(generator.gen_vec(40, gen_route)).filter(|routes| !routes.is_empty()),
    }
}

fn gen_in_range(generator: &mut ValueGenerator<'_>, range: Range<u32>) -> u32 {
    range.start + generator.gen_u32() % (range.end - range.start)
}

/// Encodes a domain search list, using compression pointers for repeated suffixes (RFC 3397 section
/// 2).
fn encode_domain_search_list(names: &[String]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut suffix_offsets = Vec::<(&str, u16)>::new();
    for name in names {
        let mut rest = name.as_str();
        // Write the name label by label. A remainder that has been written before becomes a pointer
        // to it, which `0xc000` marks. Otherwise a zero byte ends the name.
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

fn lease_to_options(lease: &Dhcp4Lease, generator: &mut ValueGenerator<'_>) -> Vec<(u8, Vec<u8>)> {
    let octets = |addresses: &[Ipv4Addr]| addresses.iter().flat_map(Ipv4Addr::octets).collect();
    let mut options: Vec<(u8, Vec<u8>)> = vec![
        (option::MESSAGE_TYPE, vec![DHCPACK]),
        (option::SUBNET_MASK, octets(&[lease.mask])),
        (option::SERVER_ID, octets(&[lease.server])),
        (option::LEASE_TIME, lease.seconds.to_be_bytes().into()),
        (option::RENEWAL_TIME, lease.renew.to_be_bytes().into()),
        (option::REBINDING_TIME, lease.rebind.to_be_bytes().into()),
        (option::ROUTERS, octets(&lease.routers)),
        (option::NAME_SERVERS, octets(&lease.dns)),
        (option::SEARCH_LIST, encode_domain_search_list(&lease.search)),
    ];
    if let Some(mtu) = lease.mtu {
        options.push((option::MTU, mtu.to_be_bytes().into()));
    }
    if let Some(domain) = &lease.domain {
        options.push((option::DOMAIN, domain.clone().into()));
    }
    if let Some(routes) = &lease.routes {
        let encoded_routes = routes.iter().flat_map(|(destination, length, router)| {
            let significant_octets = usize::from(length.div_ceil(8));
            [&[*length][..], &destination.octets()[..significant_octets], &router.octets()[..]]
                .concat()
        });
        let code =
            generator.pick_one(&[option::CLASSLESS_ROUTES, option::MICROSOFT_CLASSLESS_ROUTES]);
        options.push((code, encoded_routes.collect()));
    }

    options
}

/// Encodes `options`, starting at a random one. Each is randomly split (RFC 3396) and padded.
fn encode_randomly_split_options(
    mut options: Vec<(u8, Vec<u8>)>,
    generator: &mut ValueGenerator<'_>,
) -> Vec<Vec<u8>> {
    let first = generator.gen_below(options.len());
    options.rotate_left(first);

    let mut parts = Vec::new();
    for (code, value) in options {
        // Half of the options are split only where their length byte requires it.
        let part_bytes = generator.pick_one(&[255, 255, 3, 100]);
        // `chunks` would yield nothing for an empty value, which still needs its option.
        let value_parts: Vec<&[u8]> = if value.is_empty() {
            vec![value.as_slice()]
        } else {
            value.chunks(part_bytes).collect()
        };
        for part in value_parts {
            let padding = vec![0; generator.gen_below(2)];
            parts.push([&[code, part.len() as u8][..], part, &padding[..]].concat());
        }
    }

    parts
}

/// A fixed field of a message that may hold options (RFC 2132 section 9.3).
struct OverflowField {
    /// The bit of `option::OVERLOAD` that announces the field's use.
    overload_bit: u8,
    offset: usize,
    capacity: usize,
}

const SNAME_FIELD: OverflowField = OverflowField { overload_bit: 2, offset: 44, capacity: 64 };
const FILE_FIELD: OverflowField = OverflowField { overload_bit: 1, offset: 108, capacity: 128 };

/// Removes a random number of the last `parts`, as far as they fit into a field of `capacity` bytes
/// together with an end option. Returns them concatenated, in their order.
fn take_random_tail_options_that_fit(
    parts: &mut Vec<Vec<u8>>,
    capacity: usize,
    generator: &mut ValueGenerator<'_>,
) -> Vec<u8> {
    let mut taken: Vec<u8> = Vec::new();
    while let Some(part) =
        parts.pop_if(|last| taken.len() + last.len() < capacity && generator.gen_bool())
    {
        taken = [part, taken].concat();
    }
    taken
}

/// Encodes a lease as a DHCPACK, whose options may overflow into the `file` and `sname` fields.
fn encode_lease_as_ack(lease: &Dhcp4Lease, generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let options = lease_to_options(lease, generator);
    let mut parts = encode_randomly_split_options(options, generator);

    // The fixed fields: BOOTREPLY for Ethernet, `yiaddr`, and the magic cookie.
    let mut message = vec![0; 236];
    message[..3].copy_from_slice(&[2, 1, 6]);
    message[16..20].copy_from_slice(&lease.address.octets());
    message.extend([99, 130, 83, 99]);

    // Move some of the last parts into the fixed fields. A parser reads the options field, then
    // `file`, then `sname`, so `sname` is filled first, with the very last parts.
    let mut overload = 0;
    for field in [SNAME_FIELD, FILE_FIELD] {
        let mut contents = take_random_tail_options_that_fit(&mut parts, field.capacity, generator);
        if !contents.is_empty() {
            overload |= field.overload_bit;
        }
        contents.push(option::END);
        message[field.offset..field.offset + contents.len()].copy_from_slice(&contents);
    }
    if overload != 0 {
        message.extend([option::OVERLOAD, 1, overload]);
    }

    message.extend(parts.concat());
    message.push(option::END);
    message
}
