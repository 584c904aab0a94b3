//! Builds the responses that the DNS server gives from its own names, and decides which queries to
//! forward.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::message::{self, DnsMessage, flag, rcode};
use crate::{HostsFileCache, NamesVisibleToClient};
use netpipe_exec::dns::resolv_conf::INTERNAL_DOMAIN;
use netpipe_host::dns::server::{PROBE_QUERY_NAME, build_probe_query};

/// The TTL of an answer. It is short, because a replaced container may get another address.
const DEFAULT_TTL_SECS: u32 = 5;

/// The TTL of answers for `tasks.SERVICE`. It is even shorter, because a stopping backend accepts
/// connections only for a moment longer.
const SHORT_TTL_SECS: u32 = 1;

/// The maximum number of records in an answer, chosen so that the answer fits in one TCP message.
const MAX_ANSWER_RECORDS: usize = 2000;

/// The record type A. This constant and those below it are the record types, query types and
/// classes of RFC 1035 section 3.2.
const TYPE_A: u16 = 1;
const TYPE_SOA: u16 = 6;
const TYPE_PTR: u16 = 12;
const TYPE_MX: u16 = 15;
const TYPE_AAAA: u16 = 28;
const TYPE_IXFR: u16 = 251;
const TYPE_AXFR: u16 = 252;
const ANY_TYPE_OR_CLASS: u16 = 255;
const CLASS_IN: u16 = 1;

/// The EDNS option code of an extended DNS error (RFC 8914).
const EDNS_OPTION_EXTENDED_ERROR: u16 = 15;
/// The extended DNS error code "Prohibited" (RFC 8914).
const EXTENDED_ERROR_PROHIBITED: u16 = 18;

/// A record's owner name, as a compression pointer to the question's name.
const QNAME_POINTER: &[u8] = &[0xc0, message::HEADER_BYTES as u8];
const ROOT_NAME: &[u8] = &[0];

/// How to handle a query.
#[derive(Debug, PartialEq, Eq)]
pub enum AnswerOrForwardDecision {
    Answer(Vec<u8>),
    /// Send this answer only if Docker's DNS server has no answer: a container `db` in another
    /// network must not hide Docker's service or alias `db`.
    AfterDocker(Vec<u8>),
    /// Send this answer unless Docker's DNS server returns an address in one of these subnets,
    /// because Docker searches their networks first.
    UnlessDocker(Vec<u8>, Vec<IpNetwork>),
    /// Forward the query, because netpipe does not know the name.
    Forward,
    /// Send nothing, because the message is not a query.
    Nothing,
}

/// The client's address, the server's address and the transport of a DNS query.
#[derive(Debug, Clone, Copy)]
pub struct QueryAddressesAndTransport {
    pub address: IpAddr,
    /// The server address that the client queried, with the prefix length of its subnet.
    pub server: IpNetwork,
    pub by_tcp: bool,
}

/// Decides how to handle the raw query `question`, given the names that its client may see. Rejects
/// malformed and unsupported queries with an error response.
pub fn answer_from_local_names(
    view: &NamesVisibleToClient<'_>,
    question: &[u8],
    client: QueryAddressesAndTransport,
) -> AnswerOrForwardDecision {
    // Never answer a response: two servers could otherwise answer each other forever.
    let Some(flags) =
        message::read_header_flags(question).filter(|flags| flags & flag::RESPONSE == 0)
    else {
        return AnswerOrForwardDecision::Nothing;
    };

    let has_other_opcode = flags & flag::OPCODE_MASK != 0;
    let Some(query) = DnsMessage::parse(question) else {
        let code = if has_other_opcode {
            rcode::NOTIMP
        } else {
            rcode::FORMERR
        };
        return match message::build_header_only_response(question, code) {
            Some(refusal) => AnswerOrForwardDecision::Answer(refusal),
            None => AnswerOrForwardDecision::Nothing,
        };
    };

    // Refuse zone transfers, which take many messages, and classes other than IN.
    let is_supported = matches!(query.qclass(), CLASS_IN | ANY_TYPE_OR_CLASS)
        && !matches!(query.qtype(), TYPE_IXFR | TYPE_AXFR);
    let code = if has_other_opcode {
        rcode::NOTIMP
    } else if let Some(code) = query.malformed_query_rcode() {
        code
    } else if !is_supported {
        rcode::REFUSED
    } else {
        return answer_locally_or_choose_forwarding(view, &query, client);
    };
    AnswerOrForwardDecision::Answer(query.build_response(code, 0, &[], &[]))
}

fn answer_locally_or_choose_forwarding(
    view: &NamesVisibleToClient<'_>,
    query: &DnsMessage<'_>,
    client: QueryAddressesAndTransport,
) -> AnswerOrForwardDecision {
    let name = query.qname().unwrap_or_default();
    let bare_name = strip_netpipe_domain(&name);
    // Forward even from an internal network if the client has an engine or custom DNS server, which
    // may know more names.
    let may_forward = bare_name.is_none()
        && (!view.has_only_internal_networks() || view.has_engine_or_custom_dns());

    // As in Docker, a container named `example.com` shadows only that domain's address and MX
    // records, so forward queries for other types.
    let is_shadowed_type = matches!(
        query.qtype(),
        TYPE_A | TYPE_AAAA | TYPE_MX | ANY_TYPE_OR_CLASS
    );
    if may_forward && !is_shadowed_type && view.is_dotted_container_name(&name) {
        return AnswerOrForwardDecision::Forward;
    }

    let is_in_netpipe_domain = bare_name.is_some();
    let Some(local) = find_local_address_or_ptr_records(view, bare_name.unwrap_or(&name), client)
    else {
        return if may_forward {
            AnswerOrForwardDecision::Forward
        } else if !is_in_netpipe_domain && view.has_tenant_network() {
            // Answer REFUSED, so that the client tries its next server: the container may have
            // outbound access that netpipe does not know about.
            AnswerOrForwardDecision::Answer(query.build_response(rcode::REFUSED, 0, &[], &[]))
        } else {
            answer_no_such_name(query)
        };
    };

    // If Docker's DNS server takes precedence for this name, answer "no such name" for its form
    // with netpipe's domain appended. The client then tries the bare name, which is looked up in
    // Docker's server first.
    let docker_comes_first = local.is_in_other_network && view.has_engine_or_custom_dns();
    if docker_comes_first && is_in_netpipe_domain {
        return answer_no_such_name(query);
    }

    let ttl = local.ttl.unwrap_or(DEFAULT_TTL_SECS);
    let Some(answer) = build_authoritative_response(query, &local.records, client, ttl) else {
        return AnswerOrForwardDecision::Nothing;
    };
    if docker_comes_first {
        AnswerOrForwardDecision::AfterDocker(answer)
    } else if !is_in_netpipe_domain && !local.competing_subnets.is_empty() {
        AnswerOrForwardDecision::UnlessDocker(answer, local.competing_subnets)
    } else {
        AnswerOrForwardDecision::Answer(answer)
    }
}

fn answer_no_such_name(query: &DnsMessage<'_>) -> AnswerOrForwardDecision {
    let soa = encode_soa_record(ROOT_NAME, DEFAULT_TTL_SECS);
    AnswerOrForwardDecision::Answer(query.build_response(rcode::NXDOMAIN, 0, &[], &[soa]))
}

/// Builds the authoritative response for a name that has these `records`.
fn build_authoritative_response(
    query: &DnsMessage<'_>,
    records: &[TypeAndRdata],
    client: QueryAddressesAndTransport,
    ttl: u32,
) -> Option<Vec<u8>> {
    let matches_qtype =
        |(kind, _): &&TypeAndRdata| [*kind, ANY_TYPE_OR_CLASS].contains(&query.qtype());
    let answers: Vec<_> = records
        .iter()
        .filter(matches_qtype)
        .take(MAX_ANSWER_RECORDS)
        .map(|(kind, data)| encode_resource_record(QNAME_POINTER, *kind, data, ttl))
        .collect();

    let respond = |answers: &[_], authority: &[_]| {
        query.build_response(rcode::NOERROR, flag::AUTHORITATIVE, answers, authority)
    };
    let response = match (query.qtype(), answers.is_empty()) {
        (TYPE_SOA, _) => respond(&[encode_soa_record(QNAME_POINTER, ttl)], &[]),
        (_, true) => respond(&[], &[encode_soa_record(QNAME_POINTER, ttl)]),
        (_, false) => respond(&answers, &[]),
    };
    query.adapt_response_to_query(&response, client.by_tcp)
}

/// Builds the response from the host's /etc/hosts, or returns `None` to forward the query. As in
/// libc, a name in that file has no other addresses of either family, but its other record types
/// come from the DNS servers.
pub fn build_hosts_file_response(
    hosts: &HostsFileCache,
    query: &DnsMessage<'_>,
    client: QueryAddressesAndTransport,
) -> Option<Vec<u8>> {
    let name = query.qname()?;
    let records: Vec<TypeAndRdata> = match query.qtype() {
        TYPE_A | TYPE_AAAA => hosts
            .addresses_for_name(&name)?
            .iter()
            .copied()
            .map(address_to_rdata)
            .collect(),
        TYPE_PTR => vec![(
            TYPE_PTR,
            message::encode_name(hosts.name_for_address(parse_reverse_dns_name(&name)?)?)?,
        )],
        _ => return None,
    };
    build_authoritative_response(query, &records, client, DEFAULT_TTL_SECS)
}

/// Strips netpipe's own domain from a name. Returns `None` if the name is not in that domain.
pub fn strip_netpipe_domain(name: &str) -> Option<&str> {
    let (bare_name, domain) =
        name.split_at_checked(name.len().checked_sub(INTERNAL_DOMAIN.len())?)?;
    if !domain.eq_ignore_ascii_case(INTERNAL_DOMAIN) {
        return None;
    }
    bare_name.strip_suffix('.')
}

/// The type and the data of a record.
type TypeAndRdata = (u16, Vec<u8>);

fn encode_resource_record(owner: &[u8], kind: u16, data: &[u8], ttl: u32) -> Vec<u8> {
    let kind = kind.to_be_bytes();
    let class = CLASS_IN.to_be_bytes();
    let length = u16::try_from(data.len()).unwrap_or_default().to_be_bytes();
    [owner, &kind, &class, &ttl.to_be_bytes(), &length, data].concat()
}

/// Encodes the SOA record that tells caches how long an empty answer is valid (RFC 2308 section 3).
/// Each name is treated as a separate zone.
fn encode_soa_record(zone: &[u8], ttl: u32) -> Vec<u8> {
    let server = message::encode_name(PROBE_QUERY_NAME).unwrap_or_default();
    let serial_and_times = [1, ttl, ttl, ttl, ttl].map(u32::to_be_bytes).concat();
    encode_resource_record(
        zone,
        TYPE_SOA,
        &[&server, ROOT_NAME, &serial_and_times].concat(),
        ttl,
    )
}

/// Returns a copy of the query with type A, or `None` if it already has that type.
pub fn copy_as_type_a_query(query: &DnsMessage<'_>) -> Option<Vec<u8>> {
    (query.qtype() != TYPE_A).then(|| query.copy_with_qtype(TYPE_A))
}

/// Returns the names to which a response's CNAME, SRV, MX, SVCB and HTTPS records lead the client.
pub fn extract_cname_srv_mx_targets(response: &[u8]) -> Vec<String> {
    let Some(response) = DnsMessage::parse(response) else {
        return Vec::new();
    };
    let (targets, _) = response.answer_targets_and_rdata(TYPE_A);
    targets
}

/// Returns the addresses that a response gives for the question's name, or for one of the names
/// from [`extract_cname_srv_mx_targets`].
pub fn extract_answer_addresses(response: &[u8]) -> Vec<IpAddr> {
    let Some(response) = DnsMessage::parse(response) else {
        return Vec::new();
    };

    let (_, a_data) = response.answer_targets_and_rdata(TYPE_A);
    let (_, aaaa_data) = response.answer_targets_and_rdata(TYPE_AAAA);
    let ipv4 = a_data
        .into_iter()
        .filter_map(|data| <[u8; 4]>::try_from(data).ok().map(IpAddr::from));
    let ipv6 = aaaa_data
        .into_iter()
        .filter_map(|data| <[u8; 16]>::try_from(data).ok().map(IpAddr::from));
    ipv4.chain(ipv6.map(|ip| ip.to_canonical())).collect()
}

/// Returns a query's name in lower case, or an empty string if it cannot be written as text.
pub fn lowercase_qname(question: &[u8]) -> String {
    let name = DnsMessage::parse(question).and_then(|query| query.qname());
    name.unwrap_or_default().to_ascii_lowercase()
}

/// The kind of record that a query asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsQueryKind {
    Ipv4,
    Ipv6,
    /// A PTR query for the name of this address.
    Reverse(IpAddr),
    Other,
}

pub fn classify_query_by_record_type(query: &DnsMessage<'_>) -> DnsQueryKind {
    match query.qtype() {
        TYPE_A => DnsQueryKind::Ipv4,
        TYPE_AAAA => DnsQueryKind::Ipv6,
        TYPE_PTR => (query.qname().as_deref().and_then(parse_reverse_dns_name))
            .map_or(DnsQueryKind::Other, DnsQueryKind::Reverse),
        _ => DnsQueryKind::Other,
    }
}

/// Builds the response for a name that an outbound access list does not allow: NXDOMAIN, or an
/// empty NOERROR if the name `may_exist`. REFUSED is not used: musl ignores it until its timeout,
/// and both glibc and musl stop trying their search list after it.
pub fn build_blocked_name_response(query: &DnsMessage<'_>, may_exist: bool) -> Vec<u8> {
    let code = if may_exist {
        rcode::NOERROR
    } else {
        rcode::NXDOMAIN
    };
    let mut response = query.build_response(
        code,
        0,
        &[],
        &[encode_soa_record(ROOT_NAME, DEFAULT_TTL_SECS)],
    );

    if query.has_edns() {
        // Replace the last two bytes, the length of the EDNS options, with a length of 6 and an
        // extended error.
        response.truncate(response.len() - 2);
        let option = [6, EDNS_OPTION_EXTENDED_ERROR, 2, EXTENDED_ERROR_PROHIBITED];
        response.extend(option.map(u16::to_be_bytes).concat());
    }
    response
}

/// Returns whether a query is the probe that detects netpipe's DNS server.
pub fn is_netpipe_detection_query(question: &[u8]) -> bool {
    question == build_probe_query()
}

/// All local records of a name, ready to be encoded.
#[derive(Default)]
struct FoundRecords {
    records: Vec<TypeAndRdata>,
    /// Whether the name belongs to containers in other networks than the client's, so that the
    /// engine's answer takes precedence.
    is_in_other_network: bool,
    /// The subnets from [`NamesVisibleToClient::competing_docker_subnets`], in which an answer from
    /// Docker takes precedence.
    competing_subnets: Vec<IpNetwork>,
    /// The TTL in seconds. `None` means the default.
    ttl: Option<u32>,
}

/// Looks `name` up as a reverse name, the probe name, a container or service, or `tasks.SERVICE`,
/// in that order. Returns `None` if the name is unknown.
fn find_local_address_or_ptr_records(
    view: &NamesVisibleToClient<'_>,
    name: &str,
    client: QueryAddressesAndTransport,
) -> Option<FoundRecords> {
    let with_records = |records| {
        Some(FoundRecords {
            records,
            ..FoundRecords::default()
        })
    };

    if let Some(address) = parse_reverse_dns_name(name) {
        return with_records(Vec::from_iter(build_ptr_rdata(
            view.reverse_lookup(address)?,
        )));
    }

    // Answer the probe name only on a bridge or gateway address: nothing probes for netpipe on a
    // container's loopback.
    if name.eq_ignore_ascii_case(PROBE_QUERY_NAME) && !client.server.ip().is_loopback() {
        return with_records(vec![address_to_rdata(client.server.ip())]);
    }

    let (mut matches, ttl) = match view.find(name) {
        Some(matches) => (matches, None),
        None => (view.resolve_tasks_name(name)?, Some(SHORT_TTL_SECS)),
    };

    // Most clients take the first address, so a random order spreads them over the replicas.
    let order = RandomState::new();
    (matches.records).sort_by_cached_key(|record| order.hash_one(record.address));
    let records = matches
        .records
        .iter()
        .map(|record| address_to_rdata(record.address));
    Some(FoundRecords {
        records: records.collect(),
        is_in_other_network: matches.is_in_other_network,
        competing_subnets: view.competing_docker_subnets(&matches),
        ttl,
    })
}

/// Builds an NXDOMAIN response that caches keep only briefly.
pub fn build_nxdomain_response(query: &DnsMessage<'_>) -> Vec<u8> {
    query.build_response(
        rcode::NXDOMAIN,
        0,
        &[],
        &[encode_soa_record(ROOT_NAME, SHORT_TTL_SECS)],
    )
}

/// Builds a SERVFAIL response for a query that no server answered, which spares the client a
/// timeout.
pub fn build_servfail_response(question: &[u8]) -> Option<Vec<u8>> {
    Some(DnsMessage::parse(question)?.build_response(rcode::SERVFAIL, 0, &[], &[]))
}

fn address_to_rdata(address: IpAddr) -> TypeAndRdata {
    match address {
        IpAddr::V4(ip) => (TYPE_A, ip.octets().into()),
        IpAddr::V6(ip) => (TYPE_AAAA, ip.octets().into()),
    }
}

/// Encodes the PTR data `NAME.NETWORK`, or just `NAME` if the former is not a valid DNS name.
/// Returns `None` if `NAME` is invalid too, as a 64-digit container ID is.
fn build_ptr_rdata((name, network): (&str, Option<&str>)) -> Option<TypeAndRdata> {
    let full = network.and_then(|network| message::encode_name(&format!("{name}.{network}")));
    Some((TYPE_PTR, full.or_else(|| message::encode_name(name))?))
}

/// Parses the address from a name under `in-addr.arpa` or `ip6.arpa`.
fn parse_reverse_dns_name(name: &str) -> Option<IpAddr> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if let Some(numbers) = name.strip_suffix(".in-addr.arpa") {
        let [d, c, b, a] = numbers.parse::<Ipv4Addr>().ok()?.octets();
        return Some(Ipv4Addr::new(a, b, c, d).into());
    }

    let digits = name.strip_suffix(".ip6.arpa")?.split('.').rev();
    let mut value: u128 = 0;
    let mut count = 0;
    for digit in digits {
        if digit.len() != 1 {
            return None;
        }
        value = value << 4 | u128::from_str_radix(digit, 16).ok()?;
        count += 1;
    }
    (count == 32).then(|| Ipv6Addr::from(value).into())
}

#[cfg(test)]
mod tests {
    use super::super::message::tests::build_query;
    use super::super::message::{HEADER_BYTES, rcode};
    use super::super::{MapEditKind, NameRecord, NameTable, NamesVisibleToClient};
    use super::{
        AnswerOrForwardDecision, TYPE_A, TYPE_AAAA, TYPE_AXFR, TYPE_PTR, TYPE_SOA,
        build_probe_query, parse_reverse_dns_name,
    };
    use simple_dns::rdata::RData;
    use simple_dns::{Packet, PacketFlag};

    fn answer_from_table(
        names: &NameTable,
        question: &[u8],
        client: super::QueryAddressesAndTransport,
    ) -> AnswerOrForwardDecision {
        let view = NamesVisibleToClient::for_address(names, client.address, client.server);
        super::answer_from_local_names(&view, question, client)
    }

    fn sample_client(by_tcp: bool) -> super::QueryAddressesAndTransport {
        super::QueryAddressesAndTransport {
            address: [10, 0, 0, 2].into(),
            server: "10.0.0.1/24".parse().unwrap(),
            by_tcp,
        }
    }

    #[test]
    fn a_refusal_says_no_such_name_and_gives_its_reason() {
        let question = build_query("example.test", TYPE_A, Some(1232));
        let refusal = super::build_blocked_name_response(
            &super::DnsMessage::parse(&question).unwrap(),
            false,
        );

        let refusal = Packet::parse(&refusal).unwrap();
        assert_eq!(refusal.rcode(), simple_dns::RCODE::NameError);
        let option = &refusal.opt().unwrap().opt_codes[0];
        assert_eq!((option.code, &*option.data), (15, &[0, 18][..]));
    }

    #[test]
    fn names_of_addresses_are_read() {
        let ip = |text: &str| Some(text.parse().unwrap());
        assert_eq!(
            parse_reverse_dns_name("5.0.0.10.in-addr.arpa."),
            ip("10.0.0.5")
        );
        let v6 = "6.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
        assert_eq!(parse_reverse_dns_name(v6), ip("fd00::6"));
        for invalid in [
            "5.0.0.in-addr.arpa",
            "x.0.0.10.in-addr.arpa",
            "6.ip6.arpa",
            "web",
        ] {
            assert_eq!(parse_reverse_dns_name(invalid), None, "{invalid}");
        }
    }

    /// Returns a response's code, as far as the header holds it.
    fn header_rcode(response: &[u8]) -> u8 {
        response[3] & 0x0f
    }

    /// The offsets of the low bytes of the header's record counts.
    const ANSWER_COUNT: usize = 7;
    const AUTHORITY_COUNT: usize = 9;
    const ADDITIONAL_COUNT: usize = 11;

    #[track_caller]
    fn expect_response(names: &NameTable, question: &[u8], by_tcp: bool) -> Vec<u8> {
        match answer_from_table(names, question, sample_client(by_tcp)) {
            AnswerOrForwardDecision::Answer(response) => response,
            other => panic!("{other:?}"),
        }
    }

    fn add_sample_record(names: &mut NameTable, name: &str, network: &str, last: u8) {
        let record = NameRecord::sample(name, network, [10, 0, 0, last].into());
        names.add_or_remove_record(MapEditKind::Add, record);
    }

    #[test]
    fn an_empty_answer_has_the_start_of_its_zone() {
        let names = NameTable::default();
        let empty = expect_response(&names, &build_query("netpipe", TYPE_AAAA, None), false);
        let zone = &Packet::parse(&empty).unwrap().name_servers[0];
        assert!(matches!(&zone.rdata, RData::SOA(soa) if soa.minimum == 5));

        // Each case has the expected response code, answer count and authority count. Type 44 is
        // SSHFP (RFC 4255).
        for (kind, expected) in [
            (TYPE_AAAA, [0, 0, 1]),
            (44, [0, 0, 1]),
            (TYPE_SOA, [0, 1, 0]),
        ] {
            let response = expect_response(&names, &build_query("netpipe", kind, None), false);
            assert_eq!(
                [
                    header_rcode(&response),
                    response[ANSWER_COUNT],
                    response[AUTHORITY_COUNT]
                ],
                expected,
                "{kind}"
            );
            let other = answer_from_table(
                &names,
                &build_query("other", kind, None),
                sample_client(false),
            );
            assert_eq!(other, AnswerOrForwardDecision::Forward);
        }
    }

    #[test]
    fn what_is_not_served_gets_its_code() {
        let good = build_query("netpipe", TYPE_A, Some(1232));
        let opt = good.len() - 11;
        let end = good.len();
        let changed = |offset: usize, value: u8| {
            let mut question = good.clone();
            question[offset] = value;
            question
        };

        let two_opts = [&changed(11, 2), &good[opt..]].concat();
        for (case, question, code) in [
            ("EDNS 1", changed(opt + 6, 1), rcode::BADVERS),
            ("class CH", changed(opt - 1, 3), rcode::REFUSED),
            (
                "a transfer",
                build_query("netpipe", TYPE_AXFR, None),
                rcode::REFUSED,
            ),
            ("an update", changed(2, 5 << 3), rcode::NOTIMP),
            ("no question", changed(5, 0), rcode::FORMERR),
            ("two questions", changed(5, 2), rcode::FORMERR),
            ("a label of 64", changed(HEADER_BYTES, 64), rcode::FORMERR),
            ("a pointer", changed(HEADER_BYTES, 0xc0), rcode::FORMERR),
            ("two OPT records", two_opts, rcode::FORMERR),
            ("half a record", good[..end - 1].to_vec(), rcode::FORMERR),
        ] {
            let response = expect_response(&NameTable::default(), &question, false);
            // The OPT record, if any, holds the upper bits of the code.
            let has_opt = response[ADDITIONAL_COUNT] == 1;
            let extended = if has_opt {
                response[response.len() - 6]
            } else {
                0
            };
            let actual_code = u16::from(extended << 4 | header_rcode(&response));
            assert_eq!((actual_code, response[ANSWER_COUNT]), (code, 0), "{case}");
            assert_eq!(response[..2], question[..2], "{case}");
        }
    }

    #[test]
    fn a_pointer_has_only_what_a_name_can_hold() {
        let mut names = NameTable::default();
        let long = "ab".repeat(32);
        let many = [&long[1..]; 4].join(".");
        for (last, name, network, pointer) in [
            (1, "web", "lab", Some("web.lab")),
            (2, "web", &long, Some("web")),
            (3, &long, "lab", None),
            (4, &many, "lab", None),
            (5, "a..b", "lab", None),
        ] {
            add_sample_record(&mut names, name, network, last);
            let question = build_query(&format!("{last}.0.0.10.in-addr.arpa"), TYPE_PTR, None);
            let response = expect_response(&names, &question, false);
            let response = Packet::parse(&response).unwrap();
            let actual = response.answers.first().map(|record| match &record.rdata {
                RData::PTR(name) => name.0.to_string(),
                other => panic!("{other:?}"),
            });
            assert_eq!(actual.as_deref(), pointer, "{name}");
        }
    }

    #[test]
    fn many_addresses_are_all_told_where_they_fit() {
        let mut names = NameTable::default();
        for last in 1..=40 {
            add_sample_record(&mut names, "many", "lab", last);
        }

        for (size, by_tcp, count) in [(None, false, 30), (Some(1232), false, 40), (None, true, 40)]
        {
            let response = expect_response(&names, &build_query("many", TYPE_A, size), by_tcp);
            let response = Packet::parse(&response).unwrap();
            assert_eq!(response.answers.len(), count);
            assert_eq!(response.has_flags(PacketFlag::TRUNCATION), count < 40);
            assert_eq!(response.opt().is_some(), size.is_some());
        }
    }

    #[test]
    fn each_replica_comes_first_about_equally_often() {
        let mut names = NameTable::default();
        let mut firsts = [0; 3];
        for last in 0..3 {
            add_sample_record(&mut names, "app", "lab", last);
        }

        let question = build_query("app", TYPE_A, None);
        // The first answer record has 16 bytes, and ends with the last octet of its address.
        let last_octet_offset = question.len() + 15;
        for _ in 0..3000 {
            let response = expect_response(&names, &question, false);
            firsts[usize::from(response[last_octet_offset])] += 1;
        }
        assert!(firsts.iter().all(|count| *count > 800), "{firsts:?}");
    }

    #[test]
    fn no_bytes_make_it_panic() {
        let names = NameTable::default();
        let question = build_probe_query();
        let AnswerOrForwardDecision::Answer(response) =
            answer_from_table(&names, &question, sample_client(false))
        else {
            panic!("it knows itself");
        };
        assert_eq!(Packet::parse(&response).unwrap().answers.len(), 1);

        // A response is not treated as a query.
        assert_eq!(
            answer_from_table(&names, &response, sample_client(false)),
            AnswerOrForwardDecision::Nothing
        );

        for offset in 0..question.len() {
            for value in [0, 1, 63, 64, 192, 255] {
                let mut bad = question.clone();
                bad[offset] = value;
                let _ = answer_from_table(&names, &bad, sample_client(false));
                let _ = answer_from_table(&names, &bad[..offset], sample_client(true));
            }
        }
    }
}
