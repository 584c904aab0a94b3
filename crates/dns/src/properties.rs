//! Property tests for arbitrary packets from a client or an upstream server, and for an arbitrary
//! resolv.conf. The simple-dns crate serves as the reference parser. The first argument of each
//! `fuzz_*` call is the number of cases.

use std::net::{IpAddr, Ipv4Addr};

use simple_dns::rdata::{A, CNAME, OPT, RData, TXT};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE};

use crate::{
    DnsMessage, DnsQueryDecision, DnsQueryOrigin, MAX_EDNS_UDP_BYTES, MAX_PLAIN_UDP_BYTES,
    MapEditKind, NameRecord, NameTable, UpstreamDnsConfig, answer_from_local_names,
};
use netpipe_fuzz::ValueGenerator;

const SAMPLE_NAMES_AND_COUNTS: [(&str, u8); 3] = [("web", 1), ("replica", 40), ("many", 250)];
/// The size of an A record whose owner name is a compression pointer.
const A_RECORD_BYTES: usize = 16;
const HEADER_BYTES: usize = 12;

/// Returns whether a message's header has the QR bit (RFC 1035 section 4.1.1).
fn has_response_flag(message: &[u8]) -> bool {
    message[2] & 0x80 != 0
}

fn sample_name_table() -> NameTable {
    let mut names = NameTable::default();
    for (subnet, (name, count)) in (0..).zip(SAMPLE_NAMES_AND_COUNTS) {
        for last in 1..=count {
            let record = NameRecord::sample(name, "lan", [10, 0, subnet, last].into());
            names.add_or_remove_record(MapEditKind::Add, record);
        }
    }
    names
}

fn answer_query_as_sample_client(
    names: &NameTable,
    query: &[u8],
    by_tcp: bool,
) -> DnsQueryDecision {
    let client = DnsQueryOrigin {
        address: [10, 0, 9, 2].into(),
        server: "10.0.9.1/16".parse().unwrap(),
        by_tcp,
    };
    let view = crate::NamesVisibleToClient::for_address(names, client.address, client.server);
    answer_from_local_names(&view, query, client)
}

fn generate_query<'n>(name: &'n str, kind: TYPE, generator: &mut ValueGenerator<'_>) -> Packet<'n> {
    let mut packet = Packet::new_query(generator.gen_u32() as u16);
    let name = Name::new_unchecked(name);
    let kind = QTYPE::TYPE(kind);
    packet.questions = vec![Question::new(name, kind, CLASS::IN.into(), false)];
    *packet.opt_mut() = generator.gen_option(|generator| OPT {
        opt_codes: Vec::new(),
        udp_packet_size: generator.pick_one(&[0, 512, 700, 1232, 4096, u16::MAX]),
        version: 0,
        flags: 0,
    });
    packet
}

/// Returns the size of the largest response that the query's client accepts (RFC 6891 section
/// 6.2.3).
fn max_response_size(query: &Packet<'_>, by_tcp: bool) -> usize {
    let offered: usize = query.opt().map_or(0, |opt| opt.udp_packet_size.into());
    if by_tcp { u16::MAX.into() } else { offered.clamp(MAX_PLAIN_UDP_BYTES, MAX_EDNS_UDP_BYTES) }
}

fn randomise_case(name: &str, generator: &mut ValueGenerator<'_>) -> String {
    let random_case = |c: char| {
        if generator.gen_bool() { c.to_ascii_uppercase() } else { c }
    };
    name.chars().map(random_case).collect()
}

#[test]
fn known_name_gets_all_addresses_or_is_truncated() {
    let names = sample_name_table();
    netpipe_fuzz::fuzz_generated(200, &|generator| {
        let (name, count) = generator.pick_one(&SAMPLE_NAMES_AND_COUNTS);
        let name = format!("{name}{}", generator.pick_one(&["", ".lan"]));
        let name = randomise_case(&name, generator);
        let kind = generator.pick_one(&[TYPE::A, TYPE::A, TYPE::MX]);
        let by_tcp = generator.gen_bool();
        let query = generate_query(&name, kind, generator);

        let DnsQueryDecision::Answer(bytes) =
            answer_query_as_sample_client(&names, &query.build_bytes_vec().unwrap(), by_tcp)
        else {
            panic!("{name} is known");
        };

        assert!(bytes.len() <= max_response_size(&query, by_tcp));
        let response = Packet::parse(&bytes).unwrap();
        assert_eq!((response.id(), response.rcode()), (query.id(), RCODE::NoError));
        assert_eq!(response.questions[0].qname.to_string(), name);
        assert_eq!(response.opt().is_some(), query.opt().is_some());

        let expected_count: usize = if kind == TYPE::A { count.into() } else { 0 };
        let is_truncated = response.has_flags(PacketFlag::TRUNCATION);
        assert!(
            response.answers.len() <= expected_count
                && is_truncated == (response.answers.len() < expected_count)
        );
        assert!(!is_truncated || bytes.len() + A_RECORD_BYTES > max_response_size(&query, by_tcp));
        for record in &response.answers {
            let RData::A(A { address }) = record.rdata else {
                panic!("{record:?}");
            };
            let owner = names.reverse_lookup(IpAddr::V4(Ipv4Addr::from(address)), None);
            assert!(name.to_lowercase().starts_with(&owner.unwrap().name));
        }
    });
}

fn generate_query_bytes(generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let v6 = format!("{}ip6.arpa", "0.".repeat(32));
    let name = generator.pick_one(&["web", "replica.lan", "1.0.0.10.in-addr.arpa", &v6, "a.test"]);
    let kind = generator.pick_one(&[TYPE::A, TYPE::AAAA, TYPE::PTR, TYPE::SOA]);
    generate_query(name, kind, generator).build_bytes_vec().unwrap()
}

/// Every query is answered or forwarded. A response is never answered, or two servers could loop
/// forever.
#[test]
fn damaged_query_is_answered_or_forwarded() {
    let names = sample_name_table();
    netpipe_fuzz::fuzz_bytes(
        1500,
        &netpipe_fuzz::generate_samples(24, &generate_query_bytes),
        &|query| {
            let is_query = query.len() >= HEADER_BYTES && !has_response_flag(query);
            let bytes = match answer_query_as_sample_client(&names, query, false) {
                DnsQueryDecision::Nothing => return assert!(!is_query),
                DnsQueryDecision::Forward => crate::build_servfail_response(query).unwrap(),
                DnsQueryDecision::Answer(bytes)
                | DnsQueryDecision::AfterDocker(bytes)
                | DnsQueryDecision::UnlessDocker(bytes, _) => bytes,
            };
            assert!(is_query && bytes.len() <= MAX_EDNS_UDP_BYTES && bytes[..2] == query[..2]);
            assert_eq!(
                answer_query_as_sample_client(&names, &bytes, false),
                DnsQueryDecision::Nothing
            );
            // A response repeats the question, so check it only for queries that simple-dns can
            // parse.
            if let Ok(query) = Packet::parse(query) {
                assert!(bytes.len() <= max_response_size(&query, false));
                let response = Packet::parse(&bytes).unwrap();
                assert!(response.has_flags(PacketFlag::RESPONSE));
            }
        },
    );
}

fn generate_upstream_response(query: &Packet<'_>, generator: &mut ValueGenerator<'_>) -> Vec<u8> {
    let long = "x".repeat(200);
    let mut packet = Packet::new_reply(query.id());
    let record = |generator: &mut ValueGenerator<'_>| {
        let data = match generator.gen_below(3) {
            0 => RData::A(A { address: 7 }),
            1 => RData::CNAME(CNAME(Name::new_unchecked("b.a.test"))),
            _ => RData::TXT(TXT::new().with_string(&long).unwrap()),
        };
        let name = Name::new_unchecked(generator.pick_one(&["a.test", "b.a.test"]));
        ResourceRecord::new(name, CLASS::IN, 60, data)
    };

    packet.questions.clone_from(&query.questions);
    packet.answers = generator.gen_vec(12, record);
    packet.name_servers = generator.gen_vec(3, record);
    packet.additional_records = generator.gen_vec(3, record);
    *packet.opt_mut() = query.opt().cloned();
    packet.build_bytes_vec_compressed().unwrap()
}

#[test]
fn forwarded_response_is_whole_or_marked_truncated() {
    netpipe_fuzz::fuzz_generated(200, &|generator| {
        let query = generate_query("a.test", TYPE::A, generator);
        let by_tcp = generator.gen_bool();
        let sent = query.build_bytes_vec().unwrap();
        let received = generate_upstream_response(&query, generator);

        let message = DnsMessage::parse(&sent).unwrap();
        let (_, accepted) = message.validate_response(&received).unwrap();
        let adapted = message.fit_response_id_and_size_to_query(&accepted, by_tcp).unwrap();

        assert!(adapted.len() <= max_response_size(&query, by_tcp));
        assert!(adapted == received || received.len() > max_response_size(&query, by_tcp));
        let [original, response] = [&received, &adapted].map(|bytes| Packet::parse(bytes).unwrap());
        assert!(original.answers.starts_with(&response.answers));
        let needed = |packet: &Packet<'_>| packet.answers.len() + packet.name_servers.len();
        let is_truncated = needed(&response) < needed(&original);
        assert_eq!(response.has_flags(PacketFlag::TRUNCATION), is_truncated);
        assert_eq!(response.opt().is_some(), query.opt().is_some());
    });
}

#[test]
fn only_a_response_matching_the_query_is_relayed() {
    let query = generate_query("a.test", TYPE::A, &mut ValueGenerator::default());
    let sent = query.build_bytes_vec().unwrap();
    let message = DnsMessage::parse(&sent).unwrap();
    let samples = netpipe_fuzz::generate_samples(12, &|generator| {
        generate_upstream_response(&query, generator)
    });
    netpipe_fuzz::fuzz_bytes(1500, &samples, &|received| {
        let Some((_, accepted)) = message.validate_response(received) else {
            return;
        };
        assert!(received[..2] == sent[..2] && has_response_flag(received));
        let adapted = message.fit_response_id_and_size_to_query(&accepted, false).unwrap();
        assert!(adapted.len() <= MAX_PLAIN_UDP_BYTES);
        assert!(adapted[HEADER_BYTES..].starts_with(&sent[HEADER_BYTES..]));
        assert_eq!(
            message.fit_response_id_and_size_to_query(&adapted, false).as_ref(),
            Some(&adapted)
        );
    });
}

/// The parsed settings stay within glibc's limits (resolv.conf(5)), and a server's address survives
/// being printed and parsed again.
#[test]
fn parsed_resolv_conf_stays_within_glibc_limits() {
    let sample = "# a\nnameserver 10.0.0.1\nnameserver\tfe80::1%2 x\nnameserver 0x7f.1\n\
                  search a b\noptions timeout:3 attempts:4 use-vc\n";
    netpipe_fuzz::fuzz_text(500, &[sample], &|text| {
        let config = UpstreamDnsConfig::parse(text, |_| None);
        assert!((1..=3).contains(&config.servers.len()) && (1..=5).contains(&config.attempts));
        assert!((1..=30).contains(&config.timeout.as_secs()));
        for server in config.servers {
            let reparsed =
                UpstreamDnsConfig::parse(&format!("nameserver {}", server.ip()), |_| None);
            assert_eq!(reparsed.servers[0].ip(), server.ip());
        }
    });
}
