//! Property tests: a parsed address or route is unchanged after being saved in a record and
//! restored.

use netlink_packet_core::Emitable;

use super::{RawAddress, RawRoute, address, route};
use crate::netlink::attribute::{AttributeWriter, ip_to_bytes};

fn message_to_bytes(message: &dyn Emitable) -> Vec<u8> {
    let mut body = vec![0; message.buffer_len()];
    message.emit(&mut body);
    body
}

fn ip_text_to_bytes(text: &str) -> Vec<u8> {
    ip_to_bytes(text.parse().unwrap())
}

fn build_sample_message(header: &[u8], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut body = AttributeWriter::with_header(header);
    for (kind, value) in attributes {
        body.put(*kind, value);
    }
    body.0
}

#[test]
fn addresses_round_trip_through_a_record() {
    const IFA_F_NODAD: u32 = 2;
    let local = ip_text_to_bytes("10.0.0.5");
    let peer = ip_text_to_bytes("10.0.0.9");
    let v6 = ip_text_to_bytes("fd00::5");
    let samples = [
        build_sample_message(
            &[2, 24, 0x80, 0, 7, 0, 0, 0],
            &[(1, &peer), (2, &local), (3, b"eth0:a\0"), (4, &peer)],
        ),
        build_sample_message(
            &[10, 64, 0, 0, 7, 0, 0, 0],
            &[(1, &v6), (6, &[1; 16]), (8, &[0, 2, 0, 0]), (9, &[5; 4])],
        ),
    ];

    assert!(
        samples
            .iter()
            .all(|body| address::parse_address_message(body).is_some())
    );

    netpipe_fuzz::fuzz_bytes(1000, &samples, &|body| {
        let Some((link, mut parsed)) = address::parse_address_message(body) else {
            return;
        };
        assert!(parsed.to_string().starts_with(&parsed.ip.ip().to_string()));

        let record = serde_json::to_string(&parsed).unwrap();
        let recorded: RawAddress = serde_json::from_str(&record).unwrap();
        let reparsed = address::parse_address_message(&message_to_bytes(
            &address::build_address_message(link, &recorded),
        ));

        parsed.is_privacy_address = false;
        parsed.flags |= if parsed.ip.is_ipv6() { IFA_F_NODAD } else { 0 };
        assert_eq!(reparsed, Some((link, parsed)));
    });
}

#[test]
fn routes_round_trip_through_a_record() {
    let destination = ip_text_to_bytes("10.1.0.0");
    let via = ip_text_to_bytes("10.0.0.1");
    let v6 = ip_text_to_bytes("fd00::");
    let hop = [&16u16.to_ne_bytes()[..], &[4, 0, 7, 0, 0, 0]].concat();
    let hops = build_sample_message(&hop, &[(5, &via)]).repeat(2);
    let metrics = build_sample_message(&[], &[(2, &1400u32.to_ne_bytes())]);
    let header = |family, length| [family, length, 0, 0, 254, 4, 0, 1, 0, 0, 0, 0];
    let samples = [
        build_sample_message(
            &header(2, 16),
            &[
                (1, &destination),
                (4, &[7; 4]),
                (5, &via),
                (7, &via),
                (8, &metrics),
            ],
        ),
        build_sample_message(&header(2, 0), &[(6, &[1; 4]), (9, &hops), (15, &[1; 4])]),
        build_sample_message(&header(10, 64), &[(1, &v6), (12, &[1; 32]), (20, &[1])]),
    ];

    assert_eq!(
        route::parse_kernel_route_per_next_hop(&samples[1])
            .unwrap()
            .len(),
        2
    );

    netpipe_fuzz::fuzz_bytes(1000, &samples, &|body| {
        for (link, mut parsed) in route::parse_kernel_route_per_next_hop(body).unwrap_or_default() {
            netpipe_fuzz::assert_printable(&parsed.to_string());
            // The kernel reports no destination for a default route, and netpipe sends none, so
            // skip such fuzzed input.
            if parsed.is_default() && !parsed.destination.ip().is_unspecified() {
                continue;
            }

            let record = serde_json::to_string(&parsed).unwrap();
            let recorded: RawRoute = serde_json::from_str(&record).unwrap();
            let reparsed = route::parse_kernel_route_per_next_hop(&message_to_bytes(
                &route::build_route_message(link, &recorded),
            ));
            (parsed.expires, parsed.shared, parsed.next_hop_id) = (None, false, None);
            assert_eq!(reparsed, Some(vec![(link, parsed)]));
        }
    });
}
