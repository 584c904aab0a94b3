//! Tests of parsing, matching and truncating DNS messages.

use super::{
    DnsMessage, HEADER_BYTES, UpstreamResponseQuality, encode_header, encode_name, flag, rcode,
};
use simple_dns::{Packet, PacketFlag};

/// Builds a query of class IN, with EDNS if a UDP `size` is given.
pub fn build_query(name: &str, kind: u16, size: Option<u16>) -> Vec<u8> {
    let mut bytes = encode_header(7, flag::RECURSION_DESIRED, [1, 0, 0, size.iter().len()]);
    bytes.extend(encode_name(name).unwrap());
    bytes.extend([kind, 1].map(u16::to_be_bytes).concat());
    if let Some([high, low]) = size.map(u16::to_be_bytes) {
        bytes.extend([0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]);
    }
    bytes
}

fn sample_a_records(count: u8) -> Vec<Vec<u8>> {
    let record = |last| vec![0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 192, 0, 2, last];
    (0..count).map(record).collect()
}

#[test]
fn only_records_that_the_question_leads_to_are_answers() {
    let bytes = build_query("api.test", 1, None);
    let record = |owner: &[u8], kind: u8, data: &[u8]| {
        let length = u8::try_from(data.len()).unwrap();
        [owner, &[0, kind, 0, 1, 0, 0, 0, 5, 0, length], data].concat()
    };
    let [edge, other] = ["Edge.test", "other.test"].map(|name| encode_name(name).unwrap());
    let records = [
        record(&other, 1, &[10, 0, 0, 5]),
        record(&edge, 1, &[192, 0, 2, 1]),
        // The owner name and the CNAME's target both use compression pointers into the
        // question.
        record(&[0xc0, 12], 5, b"\x04edge\xc0\x10"),
    ];

    let sent = DnsMessage::parse(&bytes).unwrap();
    let response = sent.build_response(rcode::NOERROR, 0, &records, &[]);
    let (names, addresses) = DnsMessage::parse(&response).unwrap().answer_targets_and_rdata(1);

    assert_eq!(addresses, [[192, 0, 2, 1]]);
    assert!(names.len() == 1 && names[0].starts_with("edge."));
    assert_eq!(super::decompress_name(&[0xc0, 0], 0), None);
}

#[test]
fn labels_and_names_have_their_limits() {
    let label = "a".repeat(63);
    let longest = format!("{label}.{label}.{label}.{}", "a".repeat(61));
    for bad in [&format!("{label}a"), &format!("{longest}a"), "a..b", "a.", ""] {
        assert_eq!(encode_name(bad), None, "{bad}");
    }

    let mut bytes = build_query(&longest, 1, None);
    assert_eq!(DnsMessage::parse(&bytes).unwrap().qname(), Some(longest));
    // Lengthen the last label, which follows three labels of 64 bytes, by one byte.
    bytes[HEADER_BYTES + 3 * 64] += 1;
    bytes.insert(HEADER_BYTES + 3 * 64 + 1, b'a');
    assert!(DnsMessage::parse(&bytes).is_none());

    let mut dotted = build_query("web-lab", 1, None);
    dotted[HEADER_BYTES + 4] = b'.';
    assert_eq!(DnsMessage::parse(&dotted).unwrap().qname(), None);
}

#[test]
fn only_the_answer_to_the_question_is_accepted() {
    let bytes = build_query("example.test", 1, None);
    let sent = DnsMessage::parse(&bytes).unwrap();
    let valid = sent.build_response(rcode::NOERROR, 0, &sample_a_records(1), &[]);
    let changed = |offset: usize, bits: u8| {
        let mut other = valid.clone();
        other[offset] ^= bits;
        sent.validate_response(&other).map(|(verdict, _)| verdict)
    };

    assert_eq!(changed(HEADER_BYTES + 1, 0x20), Some(UpstreamResponseQuality::Found), "case");

    let end = bytes.len();
    // Flip a bit in the ID, the response flag, the opcode, the question count, the name, the
    // type and the class.
    let others = [(1, 1), (2, 0x80), (2, 8), (5, 1), (HEADER_BYTES + 1, 1)];
    for (offset, bits) in others.into_iter().chain([(end - 3, 2), (end - 1, 2)]) {
        assert_eq!(changed(offset, bits), None, "{offset}");
    }

    let verdict = |received: &[u8]| sent.validate_response(received).map(|(verdict, _)| verdict);
    assert_eq!(verdict(&valid[..valid.len() - 1]), Some(UpstreamResponseQuality::Truncated));

    // Only a failure may leave out the question.
    let bare = |code| verdict(&encode_header(7, flag::RESPONSE | code, [0; 4]));
    assert_eq!(bare(rcode::REFUSED), Some(UpstreamResponseQuality::Failed));
    assert_eq!(bare(rcode::FORMERR), Some(UpstreamResponseQuality::NotUnderstood));
    assert_eq!(bare(rcode::NXDOMAIN), None);

    let mut empty = sent.build_response(rcode::NOERROR, 0, &[], &[]);
    assert_eq!(verdict(&empty), Some(UpstreamResponseQuality::Absent));
    // Clear the flag "recursion available".
    empty[3] = 0;
    assert_eq!(verdict(&empty), Some(UpstreamResponseQuality::Failed), "a referral");
}

#[test]
fn an_answer_is_cut_to_the_size_of_its_client() {
    // Each case has the client's EDNS size, whether it uses TCP, and how many records fit.
    for (size, by_tcp, count) in [
        (None, false, 30),
        (Some(0), false, 29),
        (Some(1232), false, 74),
        (Some(u16::MAX), false, 253),
        (None, true, 255),
    ] {
        let bytes = build_query("example.test", 1, size);
        let query = DnsMessage::parse(&bytes).unwrap();
        let full = query.build_response(rcode::NOERROR, 0, &sample_a_records(255), &[]);
        let adapted = query.fit_response_id_and_size_to_query(&full, by_tcp).unwrap();

        let response = Packet::parse(&adapted).unwrap();
        assert_eq!(response.answers.len(), count, "{size:?}");
        assert_eq!(response.has_flags(PacketFlag::TRUNCATION), !by_tcp);
        assert_eq!(response.opt().is_some(), size.is_some());
    }
}
