//! DNS queries and responses in wire format.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use ipnetwork::IpNetwork;
use simple_dns::rdata::{A, AAAA, OPT, PTR, RData};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};

use super::{Named, Names};

/// A short TTL in seconds, since a replaced container may get another address.
const TTL: u32 = 5;

/// The server's own name, by which a probe recognises netpipe.
const ITSELF: &str = "netpipe";

/// The number of records that fit into 512 bytes with the longest names. A client that wants more
/// retries over TCP.
const MOST: usize = 12;

/// The maximum number of records over TCP, whose messages have a 16-bit length.
const MOST_BY_TCP: usize = 1000;

/// The largest UDP payload that avoids fragmentation (RFC 9715).
const DATAGRAM: u16 = 1400;

/// The length of the message header.
const HEAD: usize = 12;

/// How to handle a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Answer(Vec<u8>),
    /// Answer only if Docker has no answer: `db` of another network must not hide a service or
    /// alias `db`.
    AfterDocker(Vec<u8>),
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

pub fn answer(names: &Names, question: &[u8], asker: Asker) -> Reply {
    if let Ok(packet) = Packet::parse(question) {
        return reply(names, &packet, asker);
    }
    // The parser may not know the query's type. For a local name, answer with no records.
    let is_question = question.get(2).is_some_and(|flags| flags >> 7 == 0);
    let Some(at) = type_at(question).filter(|_| is_question) else {
        return match is_question && question.len() > HEAD {
            true => Reply::Forward,
            false => Reply::Nothing,
        };
    };
    let known = with_type(question, at, TYPE::TXT);
    let found = Packet::parse(&known).map(|packet| reply(names, &packet, asker));
    match found {
        Ok(Reply::Answer(mut answer)) if answer.len() >= at + 2 => {
            answer[at..at + 2].copy_from_slice(&question[at..at + 2]);
            Reply::Answer(answer)
        }
        _ => Reply::Forward,
    }
}

/// The offset of the first question's type, behind its length-prefixed labels.
fn type_at(question: &[u8]) -> Option<usize> {
    let mut at = HEAD;
    loop {
        match usize::from(*question.get(at)?) {
            0 => break,
            length @ 1..64 => at += 1 + length,
            _ => return None,
        }
    }
    (question.len() >= at + 5).then_some(at + 1)
}

fn reply(names: &Names, packet: &Packet<'_>, asker: Asker) -> Reply {
    if packet.has_flags(PacketFlag::RESPONSE) {
        return Reply::Nothing;
    }
    let [asked] = &packet.questions[..] else {
        return Reply::Forward;
    };
    if packet.opcode() != OPCODE::StandardQuery {
        return Reply::Forward;
    }
    let name = asked.qname.to_string();
    let Some(mut wanted) = find(names, &name, asker) else {
        return Reply::Forward;
    };
    let most = if asker.by_tcp { MOST_BY_TCP } else { MOST };
    wanted.retain(|data| fits(asked.qtype, data));
    let is_cut = wanted.len() > most;
    let records = wanted
        .into_iter()
        .take(most)
        .map(|data| ResourceRecord::new(asked.qname.clone(), CLASS::IN, TTL, data));
    let mut reply = Packet::new_reply(packet.id());
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
    if packet.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if is_cut {
        reply.set_flags(PacketFlag::TRUNCATION);
    }
    // Answer an EDNS query with an OPT record (RFC 6891 section 6.1.1).
    *reply.opt_mut() = packet.opt().map(|_| OPT {
        opt_codes: Vec::new(),
        udp_packet_size: DATAGRAM,
        version: 0,
    });
    *reply.rcode_mut() = RCODE::NoError;
    reply.answers = records.collect();
    reply.questions = vec![asked.clone()];
    match reply.build_bytes_vec_compressed() {
        Ok(answer) if is_far(names, &name, asker) => Reply::AfterDocker(answer),
        built => built.map_or(Reply::Nothing, Reply::Answer),
    }
}

/// Whether a Docker container asks for the bare name of a container outside its subnet.
fn is_far(names: &Names, name: &str, asker: Asker) -> bool {
    let is_far =
        |one: &Named| !asker.server.contains(one.address) && one.name.eq_ignore_ascii_case(name);
    let all = || names.find(name, Some(asker.server));
    names.sandbox_of(asker.address).is_some()
        && all().is_some_and(|all| all.into_iter().all(is_far))
}

/// Whether a response has any answer record.
pub fn has_records(answer: &[u8]) -> bool {
    Packet::parse(answer).is_ok_and(|packet| !packet.answers.is_empty())
}

/// The same query with type A.
pub fn for_ipv4(question: &[u8]) -> Option<Vec<u8>> {
    Some(with_type(question, type_at(question)?, TYPE::A))
}

fn with_type(question: &[u8], at: usize, kind: TYPE) -> Vec<u8> {
    let mut other = question.to_vec();
    other[at..at + 2].copy_from_slice(&u16::from(kind).to_be_bytes());
    other
}

/// Whether a query is the probe for the agent.
pub fn is_probe(question: &[u8]) -> bool {
    question == asks_itself()
}

/// All records of a name.
fn find(names: &Names, name: &str, asker: Asker) -> Option<Vec<RData<'static>>> {
    if let Some(address) = reversed(name) {
        return names.of_address(address).map(|named| vec![pointer(named)]);
    }
    if name.eq_ignore_ascii_case(ITSELF) {
        return Some(vec![data(asker.server.ip())]);
    }
    let all = names.find(name, Some(asker.server))?;
    Some(all.iter().map(|named| data(named.address)).collect())
}

/// A SERVFAIL response for a query that no server answered, which spares the client a timeout.
pub fn failure(question: &[u8]) -> Option<Vec<u8>> {
    let id = u16::from_be_bytes(*question.first_chunk()?);
    let mut reply = Packet::new_reply(id);
    *reply.rcode_mut() = RCODE::ServerFailure;
    if let Ok(packet) = Packet::parse(question) {
        reply.questions = packet.questions;
    }
    reply.build_bytes_vec().ok()
}

fn data(address: IpAddr) -> RData<'static> {
    match address {
        IpAddr::V4(ip) => RData::A(A { address: ip.into() }),
        IpAddr::V6(ip) => RData::AAAA(AAAA { address: ip.into() }),
    }
}

fn pointer(named: &Named) -> RData<'static> {
    let name = match &named.network {
        Some(network) => format!("{}.{network}", named.name),
        None => named.name.clone(),
    };
    RData::PTR(PTR(Name::new_unchecked(&name).into_owned()))
}

fn fits(asked: QTYPE, data: &RData<'_>) -> bool {
    match asked {
        QTYPE::ANY => true,
        QTYPE::TYPE(kind) => matches!(
            (kind, data),
            (TYPE::A, RData::A(_)) | (TYPE::AAAA, RData::AAAA(_)) | (TYPE::PTR, RData::PTR(_))
        ),
        _ => false,
    }
}

/// The address that a name under `in-addr.arpa` or `ip6.arpa` stands for.
fn reversed(name: &str) -> Option<IpAddr> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if let Some(numbers) = name.strip_suffix(".in-addr.arpa") {
        let parts: Option<Vec<u8>> = numbers.split('.').map(|part| part.parse().ok()).collect();
        let [d, c, b, a] = parts?[..] else {
            return None;
        };
        return Some(Ipv4Addr::new(a, b, c, d).into());
    }
    let digits = name.strip_suffix(".ip6.arpa")?.split('.').rev();
    let mut value: u128 = 0;
    let mut count = 0;
    for digit in digits {
        value = value << 4
            | u128::from(
                u8::from_str_radix(digit, 16)
                    .ok()
                    .filter(|_| digit.len() == 1)?,
            );
        count += 1;
    }
    (count == 32).then(|| Ipv6Addr::from(value).into())
}

/// The probe: a query for the server's own name.
pub fn asks_itself() -> Vec<u8> {
    let mut packet = Packet::new_query(0x6e70);
    let name = Name::new_unchecked(ITSELF);
    let kind = QTYPE::TYPE(TYPE::A);
    packet.questions.push(simple_dns::Question::new(
        name,
        kind,
        CLASS::IN.into(),
        false,
    ));
    packet.build_bytes_vec().unwrap_or_default()
}

/// The probe's timeout. A container's start waits for it, and a local answer is immediate.
const SOON: Duration = Duration::from_millis(400);

/// Whether netpipe's agent answers at an address.
pub fn is_served(server: IpAddr) -> bool {
    who_answers(server) == Some(true)
}

/// Whether the server at an address is netpipe's agent; none if nothing answers.
pub fn who_answers(server: IpAddr) -> Option<bool> {
    let ask = || {
        let any: IpAddr = match server {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((server, 53))?;
        socket.set_read_timeout(Some(SOON))?;
        socket.send(&asks_itself())?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer)?;
        Ok::<_, std::io::Error>(answer[..length].to_vec())
    };
    let answer = ask().ok()?;
    let packet = Packet::parse(&answer).ok()?;
    Some(packet.has_flags(PacketFlag::AUTHORITATIVE_ANSWER) && packet.rcode() == RCODE::NoError)
}

#[cfg(test)]
mod tests {
    use super::{HEAD, Names, Reply, answer, asks_itself, reversed};
    use simple_dns::rdata::OPT;
    use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, TYPE};

    fn asker(by_tcp: bool) -> super::Asker {
        super::Asker {
            address: [10, 0, 0, 2].into(),
            server: "10.0.0.1/24".parse().unwrap(),
            by_tcp,
        }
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

    #[test]
    fn a_known_name_has_no_answer_of_an_unknown_type() {
        let mut question = asks_itself();
        let end = question.len();
        // SSHFP, of RFC 4255.
        question[end - 4..end - 2].copy_from_slice(&[0, 44]);
        let Reply::Answer(told) = answer(&Names::default(), &question, asker(false)) else {
            panic!("it knows itself");
        };
        assert_eq!(told[3] & 15, 0, "no error");
        assert_eq!(told[6..8], [0, 0], "and no answer");
        assert_eq!(told[HEAD..], question[HEAD..]);
        question[HEAD + 1] = b'x';
        let other = answer(&Names::default(), &question, asker(false));
        assert_eq!(other, Reply::Forward);
    }

    #[test]
    fn many_addresses_are_all_told_by_tcp() {
        let mut names = Names::default();
        let named = |last: u8| crate::ops::dns::Named {
            name: "netpipes".into(),
            network: None,
            address: std::net::Ipv4Addr::new(10, 0, 0, last).into(),
            host: "h1".into(),
        };
        (1..=40).for_each(|last| names.edit_one(crate::ops::dns::Edit::Add, named(last)));
        let mut packet = Packet::new_query(1);
        let question = Question::new(
            Name::new_unchecked("netpipes"),
            QTYPE::TYPE(TYPE::A),
            CLASS::IN.into(),
            false,
        );
        packet.questions.push(question);
        *packet.opt_mut() = Some(OPT {
            opt_codes: Vec::new(),
            udp_packet_size: 4096,
            version: 0,
        });
        let asked = packet.build_bytes_vec().unwrap();
        for (by_tcp, count) in [(false, super::MOST), (true, 40)] {
            let Reply::Answer(told) = answer(&names, &asked, asker(by_tcp)) else {
                panic!("it is known");
            };
            let told = Packet::parse(&told).unwrap();
            assert_eq!(told.answers.len(), count);
            assert_eq!(told.has_flags(PacketFlag::TRUNCATION), !by_tcp);
            assert!(told.opt().is_some());
        }
    }

    #[test]
    fn an_answer_without_an_address_hides_no_name() {
        let question = asks_itself();
        let Reply::Answer(told) = answer(&Names::default(), &question, asker(false)) else {
            panic!("it knows itself");
        };
        assert!(super::has_records(&told));
        let mut empty = Packet::parse(&told).unwrap();
        empty.answers.clear();
        assert!(!super::has_records(&empty.build_bytes_vec().unwrap()));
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
