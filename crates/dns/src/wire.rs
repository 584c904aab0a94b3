//! The server's own answers to DNS queries.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::message::{self, Message, code, flag};
use crate::{Hosts, View};
use netpipe_exec::dns::resolver::DOMAIN;
use netpipe_host::dns::server::{ITSELF, asks_itself};

/// A short TTL in seconds, since a replaced container may get another address.
const TTL: u32 = 5;

/// That of `tasks.SERVICE`. A backend that stops goes on accepting connections only for a moment.
const OF_TASKS: u32 = 1;

/// The most records of an answer, which fit into a message by TCP.
const MOST: usize = 2000;

/// Types of records and questions, and classes (RFC 1035 section 3.2).
const A: u16 = 1;
const SOA: u16 = 6;
const PTR: u16 = 12;
const MX: u16 = 15;
const AAAA: u16 = 28;
const IXFR: u16 = 251;
const AXFR: u16 = 252;
const ANY: u16 = 255;
const IN: u16 = 1;

/// The EDNS option that gives the reason of a response, and the reason of a refusal (RFC 8914).
const EXTENDED_ERROR: u16 = 15;
const PROHIBITED: u16 = 18;

/// The owners of records: a pointer to the question's name, and the root.
const ASKED: &[u8] = &[0xc0, message::HEAD as u8];
const ROOT: &[u8] = &[0];

/// How to handle a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Answer(Vec<u8>),
    /// Answer only if Docker has no answer: `db` of another network must not hide a service or
    /// alias `db`.
    AfterDocker(Vec<u8>),
    /// Answer unless Docker has an address in one of these subnets: Docker puts that network first.
    UnlessDocker(Vec<u8>, Vec<IpNetwork>),
    /// Forward it: netpipe does not know the name.
    Forward,
    /// Ignore it: it is not a query.
    Nothing,
}

/// A DNS client.
#[derive(Debug, Clone, Copy)]
pub struct Asker {
    pub address: IpAddr,
    /// The address that it queried, with that subnet's prefix.
    pub server: IpNetwork,
    pub by_tcp: bool,
}

pub fn answer(view: &View<'_>, question: &[u8], asker: Asker) -> Reply {
    // An answer to a response could be answered in turn, for ever.
    let Some(flags) = message::flags(question).filter(|flags| flags & flag::RESPONSE == 0) else {
        return Reply::Nothing;
    };
    let other_opcode = (flags & flag::OPCODE != 0).then_some(code::NOTIMP);
    let Some(query) = Message::parse(question) else {
        let refusal = message::bare_response(question, other_opcode.unwrap_or(code::FORMERR));
        return refusal.map_or(Reply::Nothing, Reply::Answer);
    };
    // A transfer of a zone has many messages.
    let is_served = matches!(query.class(), IN | ANY) && !matches!(query.kind(), IXFR | AXFR);
    let unserved = (!is_served).then_some(code::REFUSED);
    match other_opcode.or(query.flaw()).or(unserved) {
        Some(code) => Reply::Answer(query.response(code, 0, &[], &[])),
        None => reply(view, &query, asker),
    }
}

fn reply(view: &View<'_>, query: &Message<'_>, asker: Asker) -> Reply {
    let name = query.name().unwrap_or_default();
    let short = below_domain(&name);
    // The engine's server knows more names, also on an internal network.
    let may_forward = short.is_none() && (!view.is_internal() || view.has_other_server());
    // As in Docker, the hostname `example.com` leaves that domain its other records.
    if may_forward && !matches!(query.kind(), A | AAAA | MX | ANY) && view.is_domain(&name) {
        return Reply::Forward;
    }
    let found = find(view, short.unwrap_or(&name), asker);
    let is_dockers = found.as_ref().is_some_and(|it| it.is_far) && view.has_other_server();
    // From netpipe's domain the client goes on to the bare name, for which Docker's server comes first.
    let ttl = found.as_ref().and_then(|it| it.ttl).unwrap_or(TTL);
    let Some(Records { all, rivals, .. }) = found.filter(|_| !is_dockers || short.is_none()) else {
        if may_forward {
            return Reply::Forward;
        }
        return Reply::Answer(match short.is_none() && view.has_tenant() {
            // The container may have outbound access that netpipe knows nothing of, and a next server there.
            true => query.response(code::REFUSED, 0, &[], &[]),
            false => query.response(code::NXDOMAIN, 0, &[], &[soa(ROOT, TTL)]),
        });
    };
    match told(query, &all, asker, ttl) {
        Some(answer) if is_dockers => Reply::AfterDocker(answer),
        Some(answer) if short.is_none() && !rivals.is_empty() => {
            Reply::UnlessDocker(answer, rivals)
        }
        fitted => fitted.map_or(Reply::Nothing, Reply::Answer),
    }
}

/// The answer for a name that has these records.
fn told(query: &Message<'_>, all: &[Data], asker: Asker, ttl: u32) -> Option<Vec<u8>> {
    let is_wanted = |(kind, _): &&Data| [*kind, ANY].contains(&query.kind());
    let wanted = all.iter().filter(is_wanted).take(MOST);
    let wanted: Vec<_> = wanted
        .map(|(kind, data)| record(ASKED, *kind, data, ttl))
        .collect();
    let respond = |answers: &[_], authority: &[_]| {
        query.response(code::NOERROR, flag::AUTHORITATIVE, answers, authority)
    };
    let whole = match (query.kind(), wanted.is_empty()) {
        (SOA, _) => respond(&[soa(ASKED, ttl)], &[]),
        (_, true) => respond(&[], &[soa(ASKED, ttl)]),
        (_, false) => respond(&wanted, &[]),
    };
    query.fitted(&whole, asker.by_tcp)
}

/// The answer from the host's own file. As for libc, a name there has no addresses beside those, of
/// either family, and its other records are the servers' business.
pub fn from_hosts(hosts: &Hosts, query: &Message<'_>, asker: Asker) -> Option<Vec<u8>> {
    let name = query.name()?;
    let all: Vec<Data> = match query.kind() {
        A | AAAA => hosts.addresses(&name)?.iter().copied().map(data).collect(),
        PTR => vec![(PTR, message::encoded(hosts.name(reversed(&name)?)?)?)],
        _ => return None,
    };
    told(query, &all, asker, TTL)
}

/// A name without netpipe's own domain; none if it is in another.
pub fn below_domain(name: &str) -> Option<&str> {
    let (short, domain) = name.split_at_checked(name.len().checked_sub(DOMAIN.len())?)?;
    short
        .strip_suffix('.')
        .filter(|_| domain.eq_ignore_ascii_case(DOMAIN))
}

/// The type and the data of a record.
type Data = (u16, Vec<u8>);

fn record(owner: &[u8], kind: u16, data: &[u8], ttl: u32) -> Vec<u8> {
    let (kind, class) = (kind.to_be_bytes(), IN.to_be_bytes());
    let length = u16::try_from(data.len()).unwrap_or_default().to_be_bytes();
    [owner, &kind, &class, &ttl.to_be_bytes(), &length, data].concat()
}

/// Tells caches how long an empty answer holds (RFC 2308 section 3). Each name is a zone of its own.
fn soa(zone: &[u8], ttl: u32) -> Vec<u8> {
    let server = message::encoded(ITSELF).unwrap_or_default();
    let serial_and_times = [1, ttl, ttl, ttl, ttl].map(u32::to_be_bytes).concat();
    record(zone, SOA, &[&server, ROOT, &serial_and_times].concat(), ttl)
}

/// The same query with type A; none if it has that type.
pub fn for_ipv4(query: &Message<'_>) -> Option<Vec<u8>> {
    (query.kind() != A).then(|| query.with_kind(A))
}

/// The names that a response leads its client to.
pub fn targets(response: &[u8]) -> Vec<String> {
    Message::parse(response).map_or_else(Vec::new, |it| it.answers(A).0)
}

/// The addresses that a response gives for the question's name, or for one of its [`targets`].
pub fn addresses(response: &[u8]) -> Vec<IpAddr> {
    let Some(response) = Message::parse(response) else {
        return Vec::new();
    };
    let ipv4 = response.answers(A).1.into_iter();
    let ipv4 = ipv4.filter_map(|data| <[u8; 4]>::try_from(data).ok().map(IpAddr::from));
    let ipv6 = response.answers(AAAA).1.into_iter();
    let ipv6 = ipv6.filter_map(|data| <[u8; 16]>::try_from(data).ok().map(IpAddr::from));
    ipv4.chain(ipv6.map(|ip| ip.to_canonical())).collect()
}

/// The name of a query in lower case; empty if it is no plain text.
pub fn name(question: &[u8]) -> String {
    let name = Message::parse(question).and_then(|query| query.name());
    name.unwrap_or_default().to_ascii_lowercase()
}

/// The kind of record that a query asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Ipv4,
    Ipv6,
    /// The name of this address.
    Reverse(IpAddr),
    Other,
}

pub fn subject(query: &Message<'_>) -> Subject {
    match query.kind() {
        A => Subject::Ipv4,
        AAAA => Subject::Ipv6,
        PTR => {
            (query.name().as_deref().and_then(reversed)).map_or(Subject::Other, Subject::Reverse)
        }
        _ => Subject::Other,
    }
}

/// The response for a name that a list `out` does not allow: "no such name", or "no such record" if the name
/// `may_exist`. It is not REFUSED, which musl ignores until its timeout, and at which both libcs end their search list.
pub fn refusal(query: &Message<'_>, may_exist: bool) -> Vec<u8> {
    let code = if may_exist {
        code::NOERROR
    } else {
        code::NXDOMAIN
    };
    let mut response = query.response(code, 0, &[], &[soa(ROOT, TTL)]);
    if query.has_edns() {
        // The response ends with the length of its EDNS options.
        response.truncate(response.len() - 2);
        let option = [6, EXTENDED_ERROR, 2, PROHIBITED];
        response.extend(option.map(u16::to_be_bytes).concat());
    }
    response
}

/// Whether a query is the probe for netpipe.
pub fn is_probe(question: &[u8]) -> bool {
    question == asks_itself()
}

/// All records of a name.
#[derive(Default)]
struct Records {
    all: Vec<Data>,
    /// See [`crate::view::NameMatch::is_far`].
    is_far: bool,
    /// See [`View::rivals`].
    rivals: Vec<IpNetwork>,
    /// None for the usual one.
    ttl: Option<u32>,
}

fn find(view: &View<'_>, name: &str, asker: Asker) -> Option<Records> {
    let only = |all| {
        Some(Records {
            all,
            ..Records::default()
        })
    };
    if let Some(address) = reversed(name) {
        return only(Vec::from_iter(pointer(view.holder(address)?)));
    }
    // Nobody probes netpipe inside a container.
    if name.eq_ignore_ascii_case(ITSELF) && !asker.server.ip().is_loopback() {
        return only(vec![data(asker.server.ip())]);
    }
    let tasks = || Some((view.tasks(name)?, Some(OF_TASKS)));
    let (mut found, ttl) = view.find(name).map(|it| (it, None)).or_else(tasks)?;
    // Most clients take the first address, so a random order spreads them over the replicas.
    let order = RandomState::new();
    (found.all).sort_by_cached_key(|one| order.hash_one(one.address));
    let all = found.all.iter().map(|one| data(one.address));
    Some(Records {
        all: all.collect(),
        is_far: found.is_far,
        rivals: view.rivals(&found),
        ttl,
    })
}

/// An NXDOMAIN response, which caches keep only for a moment.
pub fn absence(query: &Message<'_>) -> Vec<u8> {
    query.response(code::NXDOMAIN, 0, &[], &[soa(ROOT, OF_TASKS)])
}

/// A SERVFAIL response for a query that no server answered, which spares the client a timeout.
pub fn failure(question: &[u8]) -> Option<Vec<u8>> {
    Some(Message::parse(question)?.response(code::SERVFAIL, 0, &[], &[]))
}

fn data(address: IpAddr) -> Data {
    match address {
        IpAddr::V4(ip) => (A, ip.octets().into()),
        IpAddr::V6(ip) => (AAAA, ip.octets().into()),
    }
}

/// The longest name of a container that DNS can hold; an id of 64 digits is none.
fn pointer((name, network): (&str, Option<&str>)) -> Option<Data> {
    let full = network.and_then(|network| message::encoded(&format!("{name}.{network}")));
    Some((PTR, full.or_else(|| message::encoded(name))?))
}

/// The address that a name under `in-addr.arpa` or `ip6.arpa` stands for.
fn reversed(name: &str) -> Option<IpAddr> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if let Some(numbers) = name.strip_suffix(".in-addr.arpa") {
        let [d, c, b, a] = numbers.parse::<Ipv4Addr>().ok()?.octets();
        return Some(Ipv4Addr::new(a, b, c, d).into());
    }
    let digits = name.strip_suffix(".ip6.arpa")?.split('.').rev();
    let mut value: u128 = 0;
    let mut count = 0;
    for digit in digits {
        let nibble = u128::from_str_radix(digit, 16).ok();
        value = value << 4 | nibble.filter(|_| digit.len() == 1)?;
        count += 1;
    }
    (count == 32).then(|| Ipv6Addr::from(value).into())
}

#[cfg(test)]
mod tests {
    use super::super::message::tests::query;
    use super::super::message::{HEAD, code};
    use super::super::{Edit, Named, Names, View};
    use super::{A, AAAA, AXFR, PTR, Reply, SOA, asks_itself, reversed};
    use simple_dns::rdata::RData;
    use simple_dns::{Packet, PacketFlag};

    fn answer(names: &Names, question: &[u8], asker: super::Asker) -> Reply {
        let view = View::of_address(names, asker.address, asker.server);
        super::answer(&view, question, asker)
    }

    fn asker(by_tcp: bool) -> super::Asker {
        super::Asker {
            address: [10, 0, 0, 2].into(),
            server: "10.0.0.1/24".parse().unwrap(),
            by_tcp,
        }
    }

    #[test]
    fn a_refusal_says_no_such_name_and_gives_its_reason() {
        let question = query("example.test", A, Some(1232));
        let refusal = super::refusal(&super::Message::parse(&question).unwrap(), false);
        let refusal = Packet::parse(&refusal).unwrap();
        assert_eq!(refusal.rcode(), simple_dns::RCODE::NameError);
        let option = &refusal.opt().unwrap().opt_codes[0];
        assert_eq!((option.code, &*option.data), (15, &[0, 18][..]));
    }

    #[test]
    fn names_of_addresses_are_read() {
        let ip = |text: &str| Some(text.parse().unwrap());
        assert_eq!(reversed("5.0.0.10.in-addr.arpa."), ip("10.0.0.5"));
        let v6 = "6.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
        assert_eq!(reversed(v6), ip("fd00::6"));
        for no in [
            "5.0.0.in-addr.arpa",
            "x.0.0.10.in-addr.arpa",
            "6.ip6.arpa",
            "web",
        ] {
            assert_eq!(reversed(no), None, "{no}");
        }
    }

    #[track_caller]
    fn told(names: &Names, question: &[u8], by_tcp: bool) -> Vec<u8> {
        match answer(names, question, asker(by_tcp)) {
            Reply::Answer(told) => told,
            other => panic!("{other:?}"),
        }
    }

    fn add(names: &mut Names, name: &str, network: &str, last: u8) {
        let named = Named::sample(name, network, [10, 0, 0, last].into());
        names.edit_one(Edit::Add, named);
    }

    #[test]
    fn an_empty_answer_has_the_start_of_its_zone() {
        let names = Names::default();
        let empty = told(&names, &query("netpipe", AAAA, None), false);
        let zone = &Packet::parse(&empty).unwrap().name_servers[0];
        assert!(matches!(&zone.rdata, RData::SOA(soa) if soa.minimum == 5));
        // The code, and the counts of answers and authorities. 44 is SSHFP, of RFC 4255.
        for (kind, head) in [(AAAA, [0, 0, 1]), (44, [0, 0, 1]), (SOA, [0, 1, 0])] {
            let told = told(&names, &query("netpipe", kind, None), false);
            assert_eq!([told[3] & 15, told[7], told[9]], head, "{kind}");
            let other = answer(&names, &query("other", kind, None), asker(false));
            assert_eq!(other, Reply::Forward);
        }
    }

    #[test]
    fn what_is_not_served_gets_its_code() {
        let good = query("netpipe", A, Some(1232));
        let (opt, end) = (good.len() - 11, good.len());
        let changed = |at: usize, value: u8| {
            let mut question = good.clone();
            question[at] = value;
            question
        };
        let two_opts = [&changed(11, 2), &good[opt..]].concat();
        for (what, question, code) in [
            ("EDNS 1", changed(opt + 6, 1), code::BADVERS),
            ("class CH", changed(opt - 1, 3), code::REFUSED),
            ("a transfer", query("netpipe", AXFR, None), code::REFUSED),
            ("an update", changed(2, 5 << 3), code::NOTIMP),
            ("no question", changed(5, 0), code::FORMERR),
            ("two questions", changed(5, 2), code::FORMERR),
            ("a label of 64", changed(HEAD, 64), code::FORMERR),
            ("a pointer", changed(HEAD, 0xc0), code::FORMERR),
            ("two OPT records", two_opts, code::FORMERR),
            ("half a record", good[..end - 1].to_vec(), code::FORMERR),
        ] {
            let told = told(&Names::default(), &question, false);
            let extended = (told[11] == 1).then(|| told[told.len() - 6]);
            let whole = u16::from(extended.unwrap_or(0) << 4 | told[3] & 15);
            assert_eq!((whole, told[7]), (code, 0), "{what}");
            assert_eq!(told[..2], question[..2], "{what}");
        }
    }

    #[test]
    fn a_pointer_has_only_what_a_name_can_hold() {
        let (mut names, long) = (Names::default(), "ab".repeat(32));
        let many = [&long[1..]; 4].join(".");
        for (last, name, network, pointer) in [
            (1, "web", "lab", Some("web.lab")),
            (2, "web", &long, Some("web")),
            (3, &long, "lab", None),
            (4, &many, "lab", None),
            (5, "a..b", "lab", None),
        ] {
            add(&mut names, name, network, last);
            let question = query(&format!("{last}.0.0.10.in-addr.arpa"), PTR, None);
            let told = told(&names, &question, false);
            let told = Packet::parse(&told).unwrap();
            let found = told.answers.first().map(|record| match &record.rdata {
                RData::PTR(name) => name.0.to_string(),
                other => panic!("{other:?}"),
            });
            assert_eq!(found.as_deref(), pointer, "{name}");
        }
    }

    #[test]
    fn many_addresses_are_all_told_where_they_fit() {
        let mut names = Names::default();
        (1..=40).for_each(|last| add(&mut names, "many", "lab", last));
        for (size, by_tcp, count) in [(None, false, 30), (Some(1232), false, 40), (None, true, 40)]
        {
            let told = told(&names, &query("many", A, size), by_tcp);
            let told = Packet::parse(&told).unwrap();
            assert_eq!(told.answers.len(), count);
            assert_eq!(told.has_flags(PacketFlag::TRUNCATION), count < 40);
            assert_eq!(told.opt().is_some(), size.is_some());
        }
    }

    #[test]
    fn each_replica_comes_first_about_equally_often() {
        let (mut names, mut firsts) = (Names::default(), [0; 3]);
        (0..3).for_each(|last| add(&mut names, "app", "lab", last));
        let question = query("app", A, None);
        for _ in 0..3000 {
            firsts[usize::from(told(&names, &question, false)[question.len() + 15])] += 1;
        }
        assert!(firsts.iter().all(|count| *count > 800), "{firsts:?}");
    }

    #[test]
    fn no_bytes_make_it_panic() {
        let names = Names::default();
        let question = asks_itself();
        let Reply::Answer(told) = answer(&names, &question, asker(false)) else {
            panic!("it knows itself");
        };
        assert_eq!(Packet::parse(&told).unwrap().answers.len(), 1);
        // A response is not treated as a query.
        assert_eq!(answer(&names, &told, asker(false)), Reply::Nothing);
        for at in 0..question.len() {
            for value in [0, 1, 63, 64, 192, 255] {
                let mut bad = question.clone();
                bad[at] = value;
                let _ = answer(&names, &bad, asker(false));
                let _ = answer(&names, &bad[..at], asker(true));
            }
        }
    }
}
