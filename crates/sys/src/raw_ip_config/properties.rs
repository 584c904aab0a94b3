//! Property tests: an address or route that was parsed from a damaged kernel message is unchanged
//! after being saved in a record, and sent to the kernel again.

use libc::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_CACHEINFO, IFA_F_NODAD, IFA_FLAGS, IFA_LABEL, IFA_LOCAL,
    RTA_CACHEINFO, RTA_DST, RTA_GATEWAY, RTA_METRICS, RTA_MULTIPATH, RTA_OIF, RTA_PREFSRC,
    RTA_PRIORITY, RTA_TABLE,
};
use netlink_packet_core::Emitable;

use super::{RawAddress, RawRoute, address, route};
use crate::netlink::attribute::{AttributeWriter, ip_to_bytes};

const AF_INET: u8 = libc::AF_INET as u8;
const AF_INET6: u8 = libc::AF_INET6 as u8;
const IFA_F_PERMANENT: u8 = 0x80;
const IFA_RT_PRIORITY: u16 = 9;
const RTA_PREF: u16 = 20;
const RTAX_MTU: u16 = 2;
const RTNH_F_ONLINK: u8 = 4;
const SAMPLE_LINK: u32 = 7;

fn message_to_bytes(message: &dyn Emitable) -> Vec<u8> {
    let mut body = Vec::new();
    message.emit(&mut body).unwrap();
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

/// Builds a `struct ifaddrmsg` with global scope.
fn address_header(family: u8, prefix: u8, flags: u8) -> Vec<u8> {
    [[family, prefix, flags, 0], SAMPLE_LINK.to_ne_bytes()].concat()
}

fn sample_labelled_ptp_address_message() -> Vec<u8> {
    let local = ip_text_to_bytes("10.0.0.5");
    let peer = ip_text_to_bytes("10.0.0.9");
    build_sample_message(
        &address_header(AF_INET, 24, IFA_F_PERMANENT),
        &[
            (IFA_ADDRESS, &peer),
            (IFA_LOCAL, &local),
            (IFA_LABEL, b"eth0:a\0"),
            (IFA_BROADCAST, &peer),
        ],
    )
}

fn sample_expiring_ipv6_address_message() -> Vec<u8> {
    let v6 = ip_text_to_bytes("fd00::5");
    let flags = libc::IFA_F_NOPREFIXROUTE.to_ne_bytes();
    build_sample_message(
        &address_header(AF_INET6, 64, 0),
        &[
            (IFA_ADDRESS, &v6),
            (IFA_CACHEINFO, &[1; 16]),
            (IFA_FLAGS, &flags),
            (IFA_RT_PRIORITY, &[5; 4]),
        ],
    )
}

#[test]
fn addresses_round_trip_through_a_record() {
    let samples = [sample_labelled_ptp_address_message(), sample_expiring_ipv6_address_message()];

    assert!(samples.iter().all(|body| address::parse_address_message(body).is_some()));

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

        // A record does not save the privacy flag, and netpipe adds IPv6 addresses without DAD.
        parsed.is_privacy_address = false;
        parsed.flags |= if parsed.ip.is_ipv6() { IFA_F_NODAD } else { 0 };
        assert_eq!(reparsed, Some((link, parsed)));
    });
}

/// Builds the `struct rtmsg` of a static unicast route in the main table.
fn route_header(family: u8, prefix: u8) -> Vec<u8> {
    let source_prefix = 0;
    let tos = 0;
    let flags = 0_u32;
    let mut header = vec![family, prefix, source_prefix, tos];
    header.extend([
        libc::RT_TABLE_MAIN,
        libc::RTPROT_STATIC,
        libc::RT_SCOPE_UNIVERSE,
        libc::RTN_UNICAST,
    ]);
    header.extend(flags.to_ne_bytes());
    header
}

fn sample_route_message_with_mtu() -> Vec<u8> {
    let destination = ip_text_to_bytes("10.1.0.0");
    let via = ip_text_to_bytes("10.0.0.1");
    let metrics = build_sample_message(&[], &[(RTAX_MTU, &1400u32.to_ne_bytes())]);
    build_sample_message(
        &route_header(AF_INET, 16),
        &[
            (RTA_DST, &destination),
            (RTA_OIF, &[7; 4]),
            (RTA_GATEWAY, &via),
            (RTA_PREFSRC, &via),
            (RTA_METRICS, &metrics),
        ],
    )
}

fn sample_multipath_default_route_message() -> Vec<u8> {
    // `struct rtnexthop`: the length with its gateway attribute, flags, weight minus one, and link.
    let mut hop_header = 16u16.to_ne_bytes().to_vec();
    hop_header.extend([RTNH_F_ONLINK, 0]);
    hop_header.extend(SAMPLE_LINK.to_ne_bytes());
    let hop = build_sample_message(&hop_header, &[(RTA_GATEWAY, &ip_text_to_bytes("10.0.0.1"))]);

    build_sample_message(
        &route_header(AF_INET, 0),
        &[(RTA_PRIORITY, &[1; 4]), (RTA_MULTIPATH, &hop.repeat(2)), (RTA_TABLE, &[1; 4])],
    )
}

fn sample_expiring_ipv6_route_message() -> Vec<u8> {
    let v6 = ip_text_to_bytes("fd00::");
    build_sample_message(
        &route_header(AF_INET6, 64),
        &[(RTA_DST, &v6), (RTA_CACHEINFO, &[1; 32]), (RTA_PREF, &[1])],
    )
}

#[test]
fn routes_round_trip_through_a_record() {
    let multipath = sample_multipath_default_route_message();
    assert_eq!(route::parse_kernel_route_per_next_hop(&multipath).unwrap().len(), 2);
    let samples =
        [sample_route_message_with_mtu(), multipath, sample_expiring_ipv6_route_message()];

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
            // Reset what is not meant to survive. The expiry is sent only when a route is added,
            // and the JSON has neither `shared` nor `next_hop_id`.
            parsed.expires = None;
            parsed.shared = false;
            parsed.next_hop_id = None;
            assert_eq!(reparsed, Some(vec![(link, parsed)]));
        }
    });
}
