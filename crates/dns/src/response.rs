//! Answers a DNS query from netpipe's own names, or decides that it has to be forwarded.
//!
//! Each name is served both *bare* (`db`) and in netpipe's domain (`db.netpipe.internal`), from
//! which nothing is forwarded. A client may also be in an ordinary Docker network with a `db` of
//! its own, so knowing the name does not always settle the answer.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::inspect::{parse_reverse_dns_name, strip_netpipe_domain};
use crate::message::{self, DnsMessage, flag, rcode};
use crate::resource_record::{
    ANY_TYPE_OR_CLASS, CLASS_IN, QNAME_POINTER, ROOT_NAME, TYPE_A, TYPE_AAAA, TYPE_AXFR, TYPE_IXFR,
    TYPE_MX, TYPE_PTR, TYPE_SOA, TypedRdata, address_to_rdata, build_ptr_rdata,
    encode_records_of_type, encode_soa_record,
};
use crate::{HostsFileCache, NamesVisibleToClient};
use netpipe_host::dns::server::PROBE_QUERY_NAME;

/// The TTL of an answer. It is short, because a replaced container may get another address.
const DEFAULT_TTL_SECS: u32 = 5;

/// The TTL of answers for `tasks.SERVICE`, and of `build_short_lived_nxdomain_response`. It is very
/// short, because a stopping backend accepts connections only for a moment longer.
const SHORT_TTL_SECS: u32 = 1;

/// The EDNS option code of an extended DNS error (RFC 8914).
const EDNS_OPTION_EXTENDED_ERROR: u16 = 15;
/// The extended DNS error code "Prohibited" (RFC 8914).
const EXTENDED_ERROR_PROHIBITED: u16 = 18;

const NO_EXTRA_FLAGS: u16 = 0;
const NO_RECORDS: &[Vec<u8>] = &[];

#[derive(Debug, PartialEq, Eq)]
pub enum DnsQueryDecision {
    /// Send this answer, without asking any other server.
    Answer(Vec<u8>),
    /// Ask Docker's DNS server first, and let *any* answer from it win. Otherwise send this answer.
    /// A container `db` in another network must not hide Docker's service or alias `db`.
    AfterDocker(Vec<u8>),
    /// Ask Docker's DNS server first, but let it win only with an address *in these subnets*, whose
    /// networks Docker searches first. Otherwise send this answer.
    UnlessDocker(Vec<u8>, Vec<IpNetwork>),
    /// Forward the query, because netpipe does not know the name.
    Forward,
    /// Send nothing, because the message is not a query, or no response to it could be built.
    Nothing,
}

#[derive(Debug, Clone, Copy)]
pub struct DnsQueryOrigin {
    pub address: IpAddr,
    /// The server address that the client queried, with the prefix length of its subnet.
    pub server: IpNetwork,
    pub by_tcp: bool,
}

/// Decides how to handle a raw query, given the `view` of the names that its client may see.
/// Rejects malformed and unsupported queries with an error response.
pub fn answer_from_local_names(
    view: &NamesVisibleToClient<'_>,
    query_bytes: &[u8],
    client: DnsQueryOrigin,
) -> DnsQueryDecision {
    let Some(flags) = message::read_header_flags(query_bytes) else {
        return DnsQueryDecision::Nothing;
    };
    // Never answer a response: two servers could otherwise answer each other forever.
    if flags & flag::RESPONSE != 0 {
        return DnsQueryDecision::Nothing;
    }

    let Some(query) = DnsMessage::parse(query_bytes) else {
        return reject_unparsable_query(query_bytes, flags);
    };
    if let Some(code) = find_rejection_rcode(&query, flags) {
        return DnsQueryDecision::Answer(build_error_response(&query, code));
    }

    // A name that cannot be written as text becomes the empty name, which no container has.
    let name = query.qname().unwrap_or_default();
    match strip_netpipe_domain(&name) {
        Some(bare_name) => answer_name_in_netpipe_domain(view, &query, bare_name, client),
        None => answer_or_forward_name(view, &query, &name, client),
    }
}

fn reject_unparsable_query(query_bytes: &[u8], flags: u16) -> DnsQueryDecision {
    let code = if is_standard_query(flags) { rcode::FORMERR } else { rcode::NOTIMP };
    response_to_answer_or_drop_decision(message::build_header_only_response(query_bytes, code))
}

/// Returns the response code with which to reject a query, or `None` if the query is acceptable.
fn find_rejection_rcode(query: &DnsMessage<'_>, flags: u16) -> Option<u16> {
    if !is_standard_query(flags) {
        return Some(rcode::NOTIMP);
    }
    if let Some(code) = query.malformed_query_rcode() {
        return Some(code);
    }

    // A zone transfer would take many messages.
    let is_zone_transfer = matches!(query.qtype(), TYPE_IXFR | TYPE_AXFR);
    let is_class_in = matches!(query.qclass(), CLASS_IN | ANY_TYPE_OR_CLASS);
    (is_zone_transfer || !is_class_in).then_some(rcode::REFUSED)
}

fn is_standard_query(flags: u16) -> bool {
    flags & flag::OPCODE_MASK == 0
}

/// Answers a query for `bare_name` with netpipe's domain appended. No other server is asked.
fn answer_name_in_netpipe_domain(
    view: &NamesVisibleToClient<'_>,
    query: &DnsMessage<'_>,
    bare_name: &str,
    client: DnsQueryOrigin,
) -> DnsQueryDecision {
    let Some(found) = find_local_records(view, bare_name, client) else {
        return answer_no_such_name(query);
    };
    // If an answer from Docker would win over this one, deny the name in netpipe's domain. The
    // client then tries the bare name, for which Docker's server is asked first.
    if found.may_docker_answer_take_precedence(view) {
        return answer_no_such_name(query);
    }

    response_to_answer_or_drop_decision(build_authoritative_response(
        query,
        &found.records,
        client,
        found.ttl,
    ))
}

fn answer_or_forward_name(
    view: &NamesVisibleToClient<'_>,
    query: &DnsMessage<'_>,
    name: &str,
    client: DnsQueryOrigin,
) -> DnsQueryDecision {
    // An internal network has no access to the outside, so queries from it are normally not
    // forwarded. Forward them anyway if the client has an engine's or a custom DNS server, which
    // may know more names.
    let may_forward = !view.has_only_internal_networks() || view.has_engine_or_custom_dns();

    // As in Docker, a container named `example.com` shadows only that domain's address and MX
    // records, so forward queries for other types.
    let is_shadowed_type =
        matches!(query.qtype(), TYPE_A | TYPE_AAAA | TYPE_MX | ANY_TYPE_OR_CLASS);
    if may_forward && !is_shadowed_type && view.is_dotted_container_name(name) {
        return DnsQueryDecision::Forward;
    }

    match find_local_records(view, name, client) {
        Some(found) => answer_known_name(view, query, found, client),
        None if may_forward => DnsQueryDecision::Forward,
        None => answer_unknown_name_without_forwarding(view, query),
    }
}

fn answer_known_name(
    view: &NamesVisibleToClient<'_>,
    query: &DnsMessage<'_>,
    found: FoundRecords,
    client: DnsQueryOrigin,
) -> DnsQueryDecision {
    let yields_to_docker = found.may_docker_answer_take_precedence(view);
    let Some(answer) = build_authoritative_response(query, &found.records, client, found.ttl)
    else {
        return DnsQueryDecision::Nothing;
    };

    if yields_to_docker {
        DnsQueryDecision::AfterDocker(answer)
    } else if found.competing_subnets.is_empty() {
        DnsQueryDecision::Answer(answer)
    } else {
        DnsQueryDecision::UnlessDocker(answer, found.competing_subnets)
    }
}

/// Answers a query for an unknown name from a client that has only internal networks, and whose
/// query must therefore not be forwarded.
fn answer_unknown_name_without_forwarding(
    view: &NamesVisibleToClient<'_>,
    query: &DnsMessage<'_>,
) -> DnsQueryDecision {
    if view.has_tenant_network() {
        // Answer REFUSED, so that the client tries its next server: the container may have outbound
        // access that netpipe does not know about.
        return DnsQueryDecision::Answer(build_error_response(query, rcode::REFUSED));
    }
    answer_no_such_name(query)
}

fn answer_no_such_name(query: &DnsMessage<'_>) -> DnsQueryDecision {
    DnsQueryDecision::Answer(build_negative_response(query, rcode::NXDOMAIN, DEFAULT_TTL_SECS))
}

fn response_to_answer_or_drop_decision(response: Option<Vec<u8>>) -> DnsQueryDecision {
    match response {
        Some(response) => DnsQueryDecision::Answer(response),
        None => DnsQueryDecision::Nothing,
    }
}

struct FoundRecords {
    records: Vec<TypedRdata>,
    /// Whether the name belongs to containers in other networks than the client's.
    engine_may_shadow: bool,
    /// The subnets from [`NamesVisibleToClient::docker_subnets_that_may_shadow_match`], in which an answer from
    /// Docker takes precedence.
    competing_subnets: Vec<IpNetwork>,
    /// The TTL in seconds.
    ttl: u32,
}

impl FoundRecords {
    fn uncontested(records: Vec<TypedRdata>) -> Self {
        Self {
            records,
            engine_may_shadow: false,
            competing_subnets: Vec::new(),
            ttl: DEFAULT_TTL_SECS,
        }
    }

    fn may_docker_answer_take_precedence(&self, view: &NamesVisibleToClient<'_>) -> bool {
        self.engine_may_shadow && view.has_engine_or_custom_dns()
    }
}

/// Looks `name` up as a reverse name, the probe name, a container or service, or `tasks.SERVICE`,
/// in that order. Returns `None` if the name is unknown.
fn find_local_records(
    view: &NamesVisibleToClient<'_>,
    name: &str,
    client: DnsQueryOrigin,
) -> Option<FoundRecords> {
    if let Some(address) = parse_reverse_dns_name(name) {
        let (container, network) = view.reverse_lookup(address)?;
        let ptr_record = build_ptr_rdata(container, network);
        return Some(FoundRecords::uncontested(Vec::from_iter(ptr_record)));
    }

    // Answer the probe name only on a bridge or gateway address: nothing probes for netpipe on a
    // container's loopback.
    let server_ip = client.server.ip();
    if name.eq_ignore_ascii_case(PROBE_QUERY_NAME) && !server_ip.is_loopback() {
        return Some(FoundRecords::uncontested(vec![address_to_rdata(server_ip)]));
    }

    find_shuffled_address_records(view, name).or_else(|| {
        let addresses = view.find_client_ips_for_own_hostname(name)?.iter();
        let records = addresses.map(|address| address_to_rdata(address.ip()));
        Some(FoundRecords::uncontested(records.collect()))
    })
}

fn find_shuffled_address_records(
    view: &NamesVisibleToClient<'_>,
    name: &str,
) -> Option<FoundRecords> {
    let (mut matches, ttl) = match view.find(name) {
        Some(matches) => (matches, DEFAULT_TTL_SECS),
        None => (view.resolve_tasks_name(name)?, SHORT_TTL_SECS),
    };

    // Most clients take the first address, so a random order spreads them over the replicas.
    // Sorting by a randomly seeded hash gives that order.
    let random_hasher = RandomState::new();
    matches.records.sort_by_cached_key(|record| random_hasher.hash_one(record.address));

    let addresses = matches.records.iter().map(|record| record.address);
    Some(FoundRecords {
        records: addresses.map(address_to_rdata).collect(),
        engine_may_shadow: matches.engine_may_shadow,
        competing_subnets: view.docker_subnets_that_may_shadow_match(&matches),
        ttl,
    })
}

/// Builds the response from the host's `/etc/hosts`, or returns `None` to forward the query.
///
/// As in libc, a name in that file has no other addresses of either family, but its other record
/// types come from the DNS servers.
pub fn build_hosts_file_response(
    hosts: &HostsFileCache,
    query: &DnsMessage<'_>,
    client: DnsQueryOrigin,
) -> Option<Vec<u8>> {
    let name = query.qname()?;
    let records: Vec<TypedRdata> = match query.qtype() {
        TYPE_A | TYPE_AAAA => {
            let addresses = hosts.addresses_for_name(&name)?;
            addresses.iter().copied().map(address_to_rdata).collect()
        }
        TYPE_PTR => {
            let address = parse_reverse_dns_name(&name)?;
            let data = message::encode_name(hosts.name_for_address(address)?)?;
            vec![TypedRdata::new(TYPE_PTR, data)]
        }
        _ => return None,
    };
    build_authoritative_response(query, &records, client, DEFAULT_TTL_SECS)
}

/// Builds the response for a name that an outbound access list does not allow: NXDOMAIN, or an
/// empty NOERROR if the name `may_exist`.
///
/// REFUSED is not used: musl ignores it until its timeout, and both glibc and musl stop trying
/// their search list after it.
pub fn build_blocked_name_response(query: &DnsMessage<'_>, may_exist: bool) -> Vec<u8> {
    let code = if may_exist { rcode::NOERROR } else { rcode::NXDOMAIN };
    let mut response = build_negative_response(query, code, DEFAULT_TTL_SECS);
    if query.has_edns() {
        append_prohibited_extended_error(&mut response);
    }
    response
}

/// Adds the extended error "Prohibited" to a response that ends in an OPT record without options.
fn append_prohibited_extended_error(response: &mut Vec<u8>) {
    /// The option's data is one 16-bit error code.
    const DATA_BYTES: u16 = 2;
    /// The whole option also has a 16-bit option code and a 16-bit length.
    const OPTION_BYTES: u16 = 4 + DATA_BYTES;

    // The OPT record's last field is the length of its options, so far zero.
    response.truncate(response.len() - size_of::<u16>());
    response.extend(OPTION_BYTES.to_be_bytes());

    response.extend(EDNS_OPTION_EXTENDED_ERROR.to_be_bytes());
    response.extend(DATA_BYTES.to_be_bytes());
    response.extend(EXTENDED_ERROR_PROHIBITED.to_be_bytes());
}

pub fn build_short_lived_nxdomain_response(query: &DnsMessage<'_>) -> Vec<u8> {
    build_negative_response(query, rcode::NXDOMAIN, SHORT_TTL_SECS)
}

/// Builds a SERVFAIL response for a query that no server answered, which spares the client a
/// timeout. Returns `None` if the query cannot be parsed.
pub fn build_servfail_response(query_bytes: &[u8]) -> Option<Vec<u8>> {
    let query = DnsMessage::parse(query_bytes)?;
    Some(build_error_response(&query, rcode::SERVFAIL))
}

fn build_error_response(query: &DnsMessage<'_>, code: u16) -> Vec<u8> {
    query.build_response(code, NO_EXTRA_FLAGS, NO_RECORDS, NO_RECORDS)
}

/// Builds a response without answers, which caches may keep for `ttl` seconds.
fn build_negative_response(query: &DnsMessage<'_>, code: u16, ttl: u32) -> Vec<u8> {
    let authority = [encode_soa_record(ROOT_NAME, ttl)];
    query.build_response(code, NO_EXTRA_FLAGS, NO_RECORDS, &authority)
}

/// Builds the authoritative response for a name that has these `records`, truncated to the size
/// that the client accepts.
fn build_authoritative_response(
    query: &DnsMessage<'_>,
    records: &[TypedRdata],
    client: DnsQueryOrigin,
    ttl: u32,
) -> Option<Vec<u8>> {
    let mut answers = encode_records_of_type(records, query.qtype(), ttl);
    let mut authority = Vec::new();
    // Each name counts as a zone of its own, so a query for its SOA record is answered with one. If
    // the name has no record of the requested type, the SOA record goes into the authority section,
    // to tell caches how long that holds.
    if query.qtype() == TYPE_SOA {
        answers = vec![encode_soa_record(QNAME_POINTER, ttl)];
    } else if answers.is_empty() {
        authority.push(encode_soa_record(QNAME_POINTER, ttl));
    }

    let response = query.build_response(rcode::NOERROR, flag::AUTHORITATIVE, &answers, &authority);
    query.fit_response_id_and_size_to_query(&response, client.by_tcp)
}

#[cfg(test)]
mod tests {
    use super::super::message::tests::build_query;
    use super::super::message::{HEADER_BYTES, rcode};
    use super::super::{MapEditKind, NameRecord, NameTable, NamesVisibleToClient};
    use super::{DnsQueryDecision, TYPE_A, TYPE_AAAA, TYPE_AXFR, TYPE_PTR, TYPE_SOA};
    use netpipe_host::dns::server::build_probe_query;
    use simple_dns::rdata::RData;
    use simple_dns::{Packet, PacketFlag};

    fn answer_from_table(
        names: &NameTable,
        question: &[u8],
        client: super::DnsQueryOrigin,
    ) -> DnsQueryDecision {
        let view = NamesVisibleToClient::for_address(names, client.address, client.server);
        super::answer_from_local_names(&view, question, client)
    }

    fn sample_client(by_tcp: bool) -> super::DnsQueryOrigin {
        super::DnsQueryOrigin {
            address: [10, 0, 0, 2].into(),
            server: "10.0.0.1/24".parse().unwrap(),
            by_tcp,
        }
    }

    #[test]
    fn blocked_name_gets_nxdomain_with_extended_error() {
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

    fn header_rcode(response: &[u8]) -> u8 {
        response[3] & 0x0f
    }

    const OPCODE_BYTE: usize = 2;

    /// The offsets of the low bytes of the header's record counts.
    const QUESTION_COUNT: usize = 5;
    const ANSWER_COUNT: usize = 7;
    const AUTHORITY_COUNT: usize = 9;
    const ADDITIONAL_COUNT: usize = 11;

    /// The size of an OPT record without options, and the offsets of two of its fields.
    const OPT_RECORD_BYTES: usize = 11;
    const OPT_EXTENDED_RCODE: usize = 5;
    const OPT_VERSION: usize = 6;

    #[track_caller]
    fn expect_response(names: &NameTable, question: &[u8], by_tcp: bool) -> Vec<u8> {
        match answer_from_table(names, question, sample_client(by_tcp)) {
            DnsQueryDecision::Answer(response) => response,
            other => panic!("{other:?}"),
        }
    }

    fn add_sample_record(names: &mut NameTable, name: &str, network: &str, last: u8) {
        let record = NameRecord::sample(name, network, [10, 0, 0, last].into());
        names.add_or_remove_record(MapEditKind::Add, record);
    }

    #[test]
    fn empty_answer_has_soa_record() {
        let names = NameTable::default();
        let empty = expect_response(&names, &build_query("netpipe", TYPE_AAAA, None), false);
        let zone = &Packet::parse(&empty).unwrap().name_servers[0];
        std::assert_matches!(&zone.rdata, RData::SOA(soa) if soa.minimum == 5);

        // Each case has the expected response code, answer count and authority count. Type 44 is
        // SSHFP (RFC 4255).
        for (kind, expected) in [(TYPE_AAAA, [0, 0, 1]), (44, [0, 0, 1]), (TYPE_SOA, [0, 1, 0])] {
            let response = expect_response(&names, &build_query("netpipe", kind, None), false);
            assert_eq!(
                [header_rcode(&response), response[ANSWER_COUNT], response[AUTHORITY_COUNT]],
                expected,
                "{kind}"
            );
            let other =
                answer_from_table(&names, &build_query("other", kind, None), sample_client(false));
            assert_eq!(other, DnsQueryDecision::Forward);
        }
    }

    #[test]
    fn malformed_and_unsupported_queries_get_error_codes() {
        let good = build_query("netpipe", TYPE_A, Some(1232));
        let opt = good.len() - OPT_RECORD_BYTES;
        let qclass_low_byte = opt - 1;
        let class_chaos = 3;
        let opcode_update = 5 << 3;
        let end = good.len();
        let changed = |offset: usize, value: u8| {
            let mut question = good.clone();
            question[offset] = value;
            question
        };

        let two_opts = [&changed(ADDITIONAL_COUNT, 2), &good[opt..]].concat();
        for (case, question, code) in [
            ("EDNS 1", changed(opt + OPT_VERSION, 1), rcode::BADVERS),
            ("class CH", changed(qclass_low_byte, class_chaos), rcode::REFUSED),
            ("a transfer", build_query("netpipe", TYPE_AXFR, None), rcode::REFUSED),
            ("an update", changed(OPCODE_BYTE, opcode_update), rcode::NOTIMP),
            ("no question", changed(QUESTION_COUNT, 0), rcode::FORMERR),
            ("two questions", changed(QUESTION_COUNT, 2), rcode::FORMERR),
            ("a label of 64", changed(HEADER_BYTES, 64), rcode::FORMERR),
            ("a pointer", changed(HEADER_BYTES, 0xc0), rcode::FORMERR),
            ("two OPT records", two_opts, rcode::FORMERR),
            ("half a record", good[..end - 1].to_vec(), rcode::FORMERR),
        ] {
            let response = expect_response(&NameTable::default(), &question, false);
            // The OPT record, if any, holds the upper bits of the code.
            let has_opt = response[ADDITIONAL_COUNT] == 1;
            let extended = if has_opt {
                response[response.len() - OPT_RECORD_BYTES + OPT_EXTENDED_RCODE]
            } else {
                0
            };
            let actual_code = u16::from(extended << 4 | header_rcode(&response));
            assert_eq!((actual_code, response[ANSWER_COUNT]), (code, 0), "{case}");
            assert_eq!(response[..2], question[..2], "{case}");
        }
    }

    #[test]
    fn ptr_answer_omits_parts_that_are_invalid_in_dns() {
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
    fn large_answer_is_truncated_only_over_plain_udp() {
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
    fn corrupted_queries_do_not_panic() {
        let names = NameTable::default();
        let question = build_probe_query();
        let DnsQueryDecision::Answer(response) =
            answer_from_table(&names, &question, sample_client(false))
        else {
            panic!("it knows itself");
        };
        assert_eq!(Packet::parse(&response).unwrap().answers.len(), 1);

        assert_eq!(
            answer_from_table(&names, &response, sample_client(false)),
            DnsQueryDecision::Nothing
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
