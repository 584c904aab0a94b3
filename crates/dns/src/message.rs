//! The frame of a DNS message (RFC 1035 section 4.1). The data of records is not changed, so types that
//! are unknown here pass like all others.

use std::ops::Range;

/// The length of the header.
pub(super) const HEADER_BYTES: usize = 12;

/// The longest question, and the longest answer in a datagram (RFC 6891 section 6.2.5).
pub const MAX_EDNS_UDP_BYTES: usize = 4096;

/// The datagram that every client and server takes.
pub const MAX_PLAIN_UDP_BYTES: usize = 512;

/// The most bytes of a label and of a name (RFC 1035 section 2.3.4).
const MAX_LABEL_BYTES: usize = 63;
const MAX_NAME_BYTES: usize = 255;

/// The type of the record that holds EDNS (RFC 6891), and its length without options.
const TYPE_OPT: u16 = 41;
const EMPTY_OPT_RECORD_BYTES: usize = 11;

/// The type of an alias, and the longest chain of aliases that is followed.
const TYPE_CNAME: u16 = 5;
const MAX_CNAME_CHAIN: usize = 32;

/// The types MX, SRV, SVCB and HTTPS, each with the place in its data where it names another host.
const RDATA_TARGET_NAME_OFFSETS: [(u16, usize); 4] = [(15, 2), (33, 6), (64, 2), (65, 2)];

/// The bits of the header's second word.
pub(super) mod flag {
    pub const RESPONSE: u16 = 0x8000;
    pub const OPCODE_MASK: u16 = 0x7800;
    pub const AUTHORITATIVE: u16 = 0x0400;
    pub const TRUNCATED: u16 = 0x0200;
    pub const RECURSION_DESIRED: u16 = 0x0100;
    pub const RECURSION_AVAILABLE: u16 = 0x0080;
    pub const CHECKING_DISABLED: u16 = 0x0010;
    pub const RCODE_MASK: u16 = 0x000f;
}

/// Response codes.
pub(super) mod rcode {
    pub const NOERROR: u16 = 0;
    pub const FORMERR: u16 = 1;
    pub const SERVFAIL: u16 = 2;
    pub const NXDOMAIN: u16 = 3;
    pub const NOTIMP: u16 = 4;
    pub const REFUSED: u16 = 5;
    pub const BADVERS: u16 = 16;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Answer,
    Authority,
    Additional,
}

const SECTIONS: [Section; 3] = [Section::Answer, Section::Authority, Section::Additional];

#[derive(Debug)]
struct ResourceRecordSpan {
    section: Section,
    kind: u16,
    span: Range<usize>,
}

/// A message with one question.
#[derive(Debug)]
pub struct DnsMessage<'m> {
    bytes: &'m [u8],
    /// Where the question ends.
    asked: usize,
    records: Vec<ResourceRecordSpan>,
    /// Whether it has all records that its header counts.
    is_whole: bool,
}

/// What a server's answer is worth, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpstreamResponseQuality {
    /// The server does not understand the question, perhaps for its EDNS.
    Misread,
    /// The server cannot or will not say.
    Failed,
    Truncated,
    /// There is no such name or record.
    Absent,
    Found,
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The flags of what is long enough for a header.
pub(super) fn read_header_flags(bytes: &[u8]) -> Option<u16> {
    read_u16(bytes, 2).filter(|_| bytes.len() >= HEADER_BYTES)
}

/// Where the name at `start` ends. Pointers are not followed.
fn find_name_end(bytes: &[u8], start: usize, may_point: bool) -> Option<usize> {
    let mut at = start;
    while at - start < MAX_NAME_BYTES {
        match usize::from(*bytes.get(at)?) {
            0 => return Some(at + 1),
            length @ 1..=MAX_LABEL_BYTES => at += 1 + length,
            0xc0.. if may_point => return Some(at + 2),
            _ => return None,
        }
    }
    None
}

/// The name at `start` in wire format and in lower case, with its pointers followed (RFC 1035 section 4.1.4).
fn decompress_name(bytes: &[u8], start: usize) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    let mut at = start;
    // Pointers may form a circle.
    for _ in 0..MAX_NAME_BYTES {
        match usize::from(*bytes.get(at)?) {
            0xc0.. => at = usize::from(read_u16(bytes, at)? & 0x3fff),
            length @ 0..=MAX_LABEL_BYTES if name.len() < MAX_NAME_BYTES => {
                name.extend(bytes.get(at..=at + length)?.to_ascii_lowercase());
                if length == 0 {
                    return Some(name);
                }
                at += 1 + length;
            }
            _ => return None,
        }
    }
    None
}

/// A name in wire format as text; none if that would stand for another name.
fn wire_name_to_text(mut rest: &[u8]) -> Option<String> {
    let mut labels = Vec::new();
    while let [length @ 1..=u8::MAX, tail @ ..] = rest {
        let (label, next) = tail.split_at_checked(usize::from(*length))?;
        labels.push(str::from_utf8(label).ok().filter(|it| !it.contains('.'))?);
        rest = next;
    }
    Some(labels.join("."))
}

/// A name in wire format; none if DNS cannot hold it.
pub(super) fn encode_name(name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        let length = u8::try_from(label.len()).ok();
        bytes.push(length.filter(|_| (1..=MAX_LABEL_BYTES).contains(&label.len()))?);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    (bytes.len() <= MAX_NAME_BYTES).then_some(bytes)
}

fn encode_header(id: u16, flags: u16, counts: [usize; 4]) -> Vec<u8> {
    let counts = counts.map(|count| u16::try_from(count).unwrap_or(u16::MAX));
    let words = [id, flags].into_iter().chain(counts);
    words.flat_map(u16::to_be_bytes).collect()
}

/// The flags of a response to a query with these.
fn response_flags(asked: u16, code: u16) -> u16 {
    let kept = flag::OPCODE_MASK | flag::RECURSION_DESIRED | flag::CHECKING_DISABLED;
    flag::RESPONSE | flag::RECURSION_AVAILABLE | asked & kept | code & flag::RCODE_MASK
}

/// The response to a query whose question cannot be read.
pub(super) fn build_header_only_response(query: &[u8], code: u16) -> Option<Vec<u8>> {
    let flags = response_flags(read_header_flags(query)?, code);
    Some(encode_header(read_u16(query, 0)?, flags, [0; 4]))
}

impl<'m> DnsMessage<'m> {
    pub fn parse(bytes: &'m [u8]) -> Option<Self> {
        read_u16(bytes, 4).filter(|questions| *questions == 1)?;
        let asked = find_name_end(bytes, HEADER_BYTES, false)? + 4;
        let mut message = Self {
            bytes,
            asked: (asked <= bytes.len()).then_some(asked)?,
            records: Vec::new(),
            is_whole: false,
        };
        message.is_whole = message.parse_records().is_some();
        Some(message)
    }

    fn parse_records(&mut self) -> Option<()> {
        for (section, count_at) in SECTIONS.into_iter().zip([6, 8, 10]) {
            for _ in 0..read_u16(self.bytes, count_at)? {
                let start = self.end_offset();
                let fixed = find_name_end(self.bytes, start, true)?;
                let end = fixed + 10 + usize::from(read_u16(self.bytes, fixed + 8)?);
                self.records.push(ResourceRecordSpan {
                    section,
                    kind: read_u16(self.bytes, fixed)?,
                    span: start..(end <= self.bytes.len()).then_some(end)?,
                });
            }
        }
        Some(())
    }

    fn end_offset(&self) -> usize {
        self.records.last().map_or(self.asked, |last| last.span.end)
    }

    /// The message without what follows its last whole record.
    pub fn bytes(&self) -> &'m [u8] {
        &self.bytes[..self.end_offset()]
    }

    fn u16_at(&self, at: usize) -> u16 {
        read_u16(self.bytes, at).unwrap_or_default()
    }

    pub fn id(&self) -> u16 {
        self.u16_at(0)
    }

    fn has_flag(&self, flags: u16) -> bool {
        self.u16_at(2) & flags != 0
    }

    fn question_bytes(&self) -> &'m [u8] {
        &self.bytes[HEADER_BYTES..self.asked]
    }

    fn qname_bytes(&self) -> &'m [u8] {
        &self.bytes[HEADER_BYTES..self.asked - 4]
    }

    /// The question's name; none if its text would stand for another one.
    pub(super) fn qname(&self) -> Option<String> {
        wire_name_to_text(self.qname_bytes())
    }

    pub(super) fn qtype(&self) -> u16 {
        self.u16_at(self.asked - 4)
    }

    pub(super) fn qclass(&self) -> u16 {
        self.u16_at(self.asked - 2)
    }

    /// The names that an answer leads to, by a chain of CNAMEs and by the records at its end, and the data of the
    /// records of one type that those names have. A server may send records of other names too, and those must open
    /// no address.
    pub(super) fn answer_targets_and_rdata(&self, kind: u16) -> (Vec<String>, Vec<&'m [u8]>) {
        let read = |it: &ResourceRecordSpan| {
            let fixed = find_name_end(self.bytes, it.span.start, true)?;
            let owner = decompress_name(self.bytes, it.span.start)
                .filter(|_| self.u16_at(fixed + 2) == self.qclass())?;
            Some((owner, it.kind, fixed + 10..it.span.end))
        };
        let section = |section| {
            Vec::from_iter(
                self.records
                    .iter()
                    .filter(|it| it.section == section)
                    .filter_map(read),
            )
        };
        let all = section(Section::Answer);
        let more = section(Section::Additional);
        let mut name = self.qname_bytes().to_ascii_lowercase();
        let mut names = Vec::new();
        for _ in 0..MAX_CNAME_CHAIN {
            let alias = all.iter().find(|it| it.1 == TYPE_CNAME && it.0 == name);
            let Some(next) = alias.and_then(|(.., data)| decompress_name(self.bytes, data.start))
            else {
                break;
            };
            names.push(next.clone());
            name = next;
        }
        let own = || all.iter().filter(|it| it.0 == name);
        let targets = Vec::from_iter(own().filter_map(|(_, kind, data)| {
            let (_, at) = RDATA_TARGET_NAME_OFFSETS
                .into_iter()
                .find(|it| it.0 == *kind && *kind == self.qtype())?;
            decompress_name(self.bytes, data.start + at)
        }));
        let meant = own().chain(more.iter().filter(|it| targets.contains(&it.0)));
        let data = meant
            .filter(|it| it.1 == kind)
            .filter_map(|it| self.bytes.get(it.2.clone()));
        let names = names
            .iter()
            .chain(&targets)
            .filter_map(|it| wire_name_to_text(it));
        (names.filter(|it| !it.is_empty()).collect(), data.collect())
    }

    /// Whether it says that the name exists, with or without records of the type.
    pub(super) fn is_noerror(&self) -> bool {
        self.u16_at(2) & flag::RCODE_MASK == rcode::NOERROR
    }

    pub(super) fn has_edns(&self) -> bool {
        self.opt_record_without_options().is_some()
    }

    fn opt_records(&self) -> impl Iterator<Item = &'m [u8]> {
        let all = self.records.iter().filter(|record| record.kind == TYPE_OPT);
        all.map(|record| &self.bytes[record.span.clone()])
    }

    /// The OPT record without its options.
    fn opt_record_without_options(&self) -> Option<[u8; EMPTY_OPT_RECORD_BYTES]> {
        let mut bare = *self.opt_records().find(|opt| opt[0] == 0)?.first_chunk()?;
        (bare[9], bare[10]) = (0, 0);
        Some(bare)
    }

    /// The code that refuses a query for its form (RFC 6891 sections 6.1.1 and 6.1.3).
    pub(super) fn malformed_query_rcode(&self) -> Option<u16> {
        let opt = self.opt_record_without_options();
        if !self.is_whole || self.opt_records().count() != usize::from(opt.is_some()) {
            return Some(rcode::FORMERR);
        }
        opt.filter(|opt| opt[6] != 0).map(|_| rcode::BADVERS)
    }

    fn copy_with_u16_at(&self, at: usize, word: u16) -> Vec<u8> {
        let mut bytes = self.bytes().to_vec();
        bytes[at..at + 2].copy_from_slice(&word.to_be_bytes());
        bytes
    }

    pub fn copy_with_id(&self, id: u16) -> Vec<u8> {
        self.copy_with_u16_at(0, id)
    }

    pub(super) fn copy_with_qtype(&self, kind: u16) -> Vec<u8> {
        self.copy_with_u16_at(self.asked - 4, kind)
    }

    /// The query for a server that does not know EDNS; none if it has none.
    pub fn copy_without_edns(&self) -> Option<Vec<u8>> {
        self.opt_record_without_options()?;
        let head = encode_header(self.id(), self.u16_at(2), [1, 0, 0, 0]);
        Some([&head, self.question_bytes()].concat())
    }

    /// What queries that get the same answer have in common.
    pub fn deduplication_key(&self) -> Vec<u8> {
        let mut key = self.copy_with_id(0);
        key[HEADER_BYTES..self.asked - 4].make_ascii_lowercase();
        key
    }

    /// The response to this query with these records, and these flags besides the usual ones.
    pub(super) fn build_response(
        &self,
        code: u16,
        flags: u16,
        answers: &[Vec<u8>],
        authority: &[Vec<u8>],
    ) -> Vec<u8> {
        let opt = self.opt_record_without_options().map(|asked| {
            let [_, kind] = TYPE_OPT.to_be_bytes();
            let [high, low] = (MAX_EDNS_UDP_BYTES as u16).to_be_bytes();
            let extended = (code >> 4) as u8;
            let dnssec_ok = asked[7] & 0x80;
            [0, 0, kind, high, low, extended, 0, dnssec_ok, 0, 0, 0]
        });
        let counts = [1, answers.len(), authority.len(), opt.iter().len()];
        let mut bytes = encode_header(
            self.id(),
            response_flags(self.u16_at(2), code) | flags,
            counts,
        );
        bytes.extend(self.question_bytes());
        bytes.extend(answers.iter().chain(authority).flatten());
        bytes.extend(opt.iter().flatten());
        bytes
    }

    /// What a server has sent, if it answers this query (RFC 5452 section 9.1).
    pub fn validate_response(&self, received: &[u8]) -> Option<(UpstreamResponseQuality, Vec<u8>)> {
        let flags = read_header_flags(received).filter(|flags| flags & flag::RESPONSE != 0)?;
        read_u16(received, 0).filter(|id| *id == self.id() && flags & flag::OPCODE_MASK == 0)?;
        let code = flags & flag::RCODE_MASK;
        let truncated = flags & flag::TRUNCATED;
        // Servers leave the question out when they say nothing about the name.
        let says_nothing = truncated != 0 || !matches!(code, rcode::NOERROR | rcode::NXDOMAIN);
        let bytes = match read_u16(received, 4)? {
            0 if says_nothing => self.build_response(code, truncated, &[], &[]),
            _ => received.to_vec(),
        };
        let answer = DnsMessage::parse(&bytes).filter(|answer| answer.has_same_question(self))?;
        Some((answer.classify_response(), bytes))
    }

    fn has_same_question(&self, other: &DnsMessage<'_>) -> bool {
        self.qname_bytes().eq_ignore_ascii_case(other.qname_bytes())
            && (self.qtype(), self.qclass()) == (other.qtype(), other.qclass())
    }

    pub fn classify_response(&self) -> UpstreamResponseQuality {
        let has_in = |section| self.records.iter().any(|one| one.section == section);
        match self.u16_at(2) & flag::RCODE_MASK {
            rcode::NOERROR | rcode::NXDOMAIN
                if self.has_flag(flag::TRUNCATED) || !self.is_whole =>
            {
                UpstreamResponseQuality::Truncated
            }
            rcode::NOERROR if has_in(Section::Answer) => UpstreamResponseQuality::Found,
            // Without these it is the referral of a server that resolves nothing for this host.
            rcode::NOERROR if self.has_flag(flag::AUTHORITATIVE | flag::RECURSION_AVAILABLE) => {
                UpstreamResponseQuality::Absent
            }
            rcode::NXDOMAIN => UpstreamResponseQuality::Absent,
            rcode::FORMERR | rcode::NOTIMP => UpstreamResponseQuality::Misread,
            _ => UpstreamResponseQuality::Failed,
        }
    }

    /// An answer as this query's client takes it: with its id, its spelling and its size.
    pub fn adapt_response_to_query(&self, answer: &[u8], by_tcp: bool) -> Option<Vec<u8>> {
        let answer = DnsMessage::parse(answer).filter(|answer| answer.has_same_question(self))?;
        let room = match (by_tcp, self.opt_record_without_options()) {
            (true, _) => u16::MAX.into(),
            (false, Some(opt)) => {
                usize::from(read_u16(&opt, 3)?).clamp(MAX_PLAIN_UDP_BYTES, MAX_EDNS_UDP_BYTES)
            }
            (false, None) => MAX_PLAIN_UDP_BYTES,
        };
        let mut bytes = if answer.is_whole && answer.end_offset() <= room {
            answer.bytes().to_vec()
        } else {
            answer.truncated_copy(room)
        };
        bytes[..2].copy_from_slice(&self.bytes[..2]);
        bytes[HEADER_BYTES..self.asked].copy_from_slice(self.question_bytes());
        Some(bytes)
    }

    /// The records that fit, for clients that use them and do not ask again by TCP, as musl before
    /// 1.2.4. Missing additional records are no truncation (RFC 2181 section 9).
    fn truncated_copy(&self, room: usize) -> Vec<u8> {
        let opt = self.opt_record_without_options();
        let room = room - opt.map_or(0, |opt| opt.len());
        let needed = (self.records).partition_point(|one| one.section != Section::Additional);
        let fits = self.records[..needed].partition_point(|one| one.span.end <= room);
        let kept = &self.records[..fits];
        let answers = kept.partition_point(|one| one.section == Section::Answer);
        let flags = if fits < needed || !self.is_whole {
            self.u16_at(2) | flag::TRUNCATED
        } else {
            self.u16_at(2)
        };
        let counts = [1, answers, fits - answers, opt.iter().len()];
        let mut bytes = encode_header(self.id(), flags, counts);
        bytes.extend(
            &self.bytes[HEADER_BYTES..kept.last().map_or(self.asked, |last| last.span.end)],
        );
        bytes.extend(opt.iter().flatten());
        bytes
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{
        DnsMessage, HEADER_BYTES, UpstreamResponseQuality, encode_header, encode_name, flag, rcode,
    };
    use simple_dns::{Packet, PacketFlag};

    /// A query of class IN, with EDNS if it has a size.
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
            // Both names point into the question.
            record(&[0xc0, 12], 5, b"\x04edge\xc0\x10"),
        ];
        let sent = DnsMessage::parse(&bytes).unwrap();
        let response = sent.build_response(rcode::NOERROR, 0, &records, &[]);
        let answers = DnsMessage::parse(&response)
            .unwrap()
            .answer_targets_and_rdata(1);
        assert_eq!(answers.1, [[192, 0, 2, 1]]);
        assert!(answers.0.len() == 1 && answers.0[0].starts_with("edge."));
        assert_eq!(super::decompress_name(&[0xc0, 0], 0), None);
    }

    #[test]
    fn labels_and_names_have_their_limits() {
        let label = "a".repeat(63);
        let longest = format!("{label}.{label}.{label}.{}", "a".repeat(61));
        for bad in [
            &format!("{label}a"),
            &format!("{longest}a"),
            "a..b",
            "a.",
            "",
        ] {
            assert_eq!(encode_name(bad), None, "{bad}");
        }
        let mut bytes = build_query(&longest, 1, None);
        assert_eq!(DnsMessage::parse(&bytes).unwrap().qname(), Some(longest));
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
        let right = sent.build_response(rcode::NOERROR, 0, &sample_a_records(1), &[]);
        let changed = |at: usize, bits: u8| {
            let mut other = right.clone();
            other[at] ^= bits;
            sent.validate_response(&other).map(|(verdict, _)| verdict)
        };
        assert_eq!(
            changed(HEADER_BYTES + 1, 0x20),
            Some(UpstreamResponseQuality::Found),
            "case"
        );
        let end = bytes.len();
        // The id, the bit of responses, the opcode, the count, the name, the type and the class.
        let others = [(1, 1), (2, 0x80), (2, 8), (5, 1), (HEADER_BYTES + 1, 1)];
        for (at, bits) in others.into_iter().chain([(end - 3, 2), (end - 1, 2)]) {
            assert_eq!(changed(at, bits), None, "{at}");
        }
        let verdict =
            |received: &[u8]| sent.validate_response(received).map(|(verdict, _)| verdict);
        assert_eq!(
            verdict(&right[..right.len() - 1]),
            Some(UpstreamResponseQuality::Truncated)
        );
        let bare = |code| verdict(&encode_header(7, flag::RESPONSE | code, [0; 4]));
        assert_eq!(bare(rcode::REFUSED), Some(UpstreamResponseQuality::Failed));
        assert_eq!(bare(rcode::FORMERR), Some(UpstreamResponseQuality::Misread));
        assert_eq!(bare(rcode::NXDOMAIN), None);
        let mut empty = sent.build_response(rcode::NOERROR, 0, &[], &[]);
        assert_eq!(verdict(&empty), Some(UpstreamResponseQuality::Absent));
        empty[3] = 0;
        assert_eq!(
            verdict(&empty),
            Some(UpstreamResponseQuality::Failed),
            "a referral"
        );
    }

    #[test]
    fn an_answer_is_cut_to_the_size_of_its_client() {
        for (size, by_tcp, count) in [
            (None, false, 30),
            (Some(0), false, 29),
            (Some(1232), false, 74),
            (Some(u16::MAX), false, 253),
            (None, true, 255),
        ] {
            let bytes = build_query("example.test", 1, size);
            let asked = DnsMessage::parse(&bytes).unwrap();
            let whole = asked.build_response(rcode::NOERROR, 0, &sample_a_records(255), &[]);
            let fitted = asked.adapt_response_to_query(&whole, by_tcp).unwrap();
            let told = Packet::parse(&fitted).unwrap();
            assert_eq!(told.answers.len(), count, "{size:?}");
            assert_eq!(told.has_flags(PacketFlag::TRUNCATION), !by_tcp);
            assert_eq!(told.opt().is_some(), size.is_some());
        }
    }
}
