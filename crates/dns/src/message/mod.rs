//! Parses and builds the framing of DNS messages (RFC 1035 section 4.1).
//!
//! Most queries are forwarded, and their responses only need to be matched, judged and cut to size.
//! So a `DnsMessage` merely notes where each record begins and ends in the original bytes. Record
//! data is never changed, so unknown record types pass through like any other.

use std::ops::Range;

pub(super) const HEADER_BYTES: usize = 12;
/// The offsets of the header's fields (RFC 1035 section 4.1.1).
const ID_OFFSET: usize = 0;
const FLAGS_OFFSET: usize = 2;
const QUESTION_COUNT_OFFSET: usize = 4;
/// The offset of the record count of each of the `SECTIONS`.
const RECORD_COUNT_OFFSETS: [usize; 3] = [6, 8, 10];

/// The length of the type and the class that follow a question's name.
const QUESTION_FIXED_BYTES: usize = 4;

/// The length of the fields between a record's name and its data (RFC 1035 section 4.1.3).
const RECORD_FIXED_BYTES: usize = 10;
/// The offset of a record's class, counted from the end of the record's name.
const RECORD_CLASS_OFFSET: usize = 2;
/// The offset of a record's data length, counted from the end of the record's name.
const RECORD_DATA_LENGTH_OFFSET: usize = 8;

/// The lowest first byte of a compression pointer (RFC 1035 section 4.1.4).
const MIN_POINTER_BYTE: usize = 0xc0;
const POINTER_TARGET_MASK: u16 = 0x3fff;

/// The maximum size of a query, and of a response over UDP with EDNS (RFC 6891 section 6.2.5).
pub const MAX_EDNS_UDP_BYTES: usize = 4096;

/// The UDP message size that every client and server accepts, even without EDNS.
pub const MAX_PLAIN_UDP_BYTES: usize = 512;

/// The maximum length of a label in bytes (RFC 1035 section 2.3.4).
const MAX_LABEL_BYTES: usize = 63;
/// The maximum length of a name in bytes, in wire format (RFC 1035 section 2.3.4).
const MAX_NAME_BYTES: usize = 255;

/// The type of the OPT record, which carries EDNS (RFC 6891).
const TYPE_OPT: u16 = 41;
/// The length of an OPT record without options.
const EMPTY_OPT_RECORD_BYTES: usize = 11;
/// The offsets of an OPT record's fields (RFC 6891 sections 6.1.2 and 6.1.3).
const OPT_TYPE_OFFSET: usize = 1;
const OPT_UDP_SIZE_OFFSET: usize = 3;
const OPT_EXTENDED_RCODE_OFFSET: usize = 5;
const OPT_VERSION_OFFSET: usize = 6;
const OPT_FLAGS_OFFSET: usize = 7;
const OPT_DATA_LENGTH_OFFSET: usize = 9;
/// The "DNSSEC OK" bit in the first byte of an OPT record's flags.
const DNSSEC_OK_BIT: u8 = 0x80;

const TYPE_CNAME: u16 = 5;
const MAX_CNAME_CHAIN: usize = 32;

const TYPE_MX: u16 = 15;
const TYPE_SRV: u16 = 33;
const TYPE_SVCB: u16 = 64;
const TYPE_HTTPS: u16 = 65;

/// The record types that name a target host, each with the offset of that name in its data.
const RDATA_TARGET_NAME_OFFSETS: [(u16, usize); 4] =
    [(TYPE_MX, 2), (TYPE_SRV, 6), (TYPE_SVCB, 2), (TYPE_HTTPS, 2)];

/// The bits of the flags field, which is the DNS header's second 16-bit word.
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

struct DecodedRecord {
    /// The owner name, in wire format and in lower case.
    owner: Vec<u8>,
    kind: u16,
    /// The position of the record's data in the message.
    data: Range<usize>,
}

/// A parsed DNS message with exactly one question.
#[derive(Debug)]
pub struct DnsMessage<'m> {
    bytes: &'m [u8],
    question_end: usize,
    records: Vec<ResourceRecordSpan>,
    /// Whether the message contains all the records that its header counts.
    is_complete: bool,
}

/// How useful an upstream server's response is, ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpstreamResponseQuality {
    /// The server did not understand the query (FORMERR or NOTIMP), perhaps because of EDNS.
    NotUnderstood,
    /// The server failed, refused the query, or only sent a referral.
    Failed,
    Truncated,
    /// The name, or a record of the requested type, does not exist.
    Absent,
    Found,
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn write_u16(bytes: &mut [u8], offset: usize, word: u16) {
    bytes[offset..offset + 2].copy_from_slice(&word.to_be_bytes());
}

/// Returns the header's flags, or `None` if `bytes` is too short for a DNS header.
pub(super) fn read_header_flags(bytes: &[u8]) -> Option<u16> {
    if bytes.len() < HEADER_BYTES {
        return None;
    }
    read_u16(bytes, FLAGS_OFFSET)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Compression {
    Allowed,
    Forbidden,
}

/// Returns the offset just after the name at `start`. A compression pointer ends the name.
fn find_name_end(bytes: &[u8], start: usize, compression: Compression) -> Option<usize> {
    let mut offset = start;
    while offset - start < MAX_NAME_BYTES {
        match usize::from(*bytes.get(offset)?) {
            0 => return Some(offset + 1),
            length @ 1..=MAX_LABEL_BYTES => offset += 1 + length,
            MIN_POINTER_BYTE.. if compression == Compression::Allowed => return Some(offset + 2),
            _ => return None,
        }
    }
    None
}

/// Returns the name at `start` in wire format and in lower case, following compression pointers
/// (RFC 1035 section 4.1.4).
fn decompress_name(bytes: &[u8], start: usize) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    let mut offset = start;
    // Limit the number of steps, because compression pointers may form a loop.
    for _ in 0..MAX_NAME_BYTES {
        match usize::from(*bytes.get(offset)?) {
            MIN_POINTER_BYTE.. => {
                offset = usize::from(read_u16(bytes, offset)? & POINTER_TARGET_MASK);
            }
            length @ 0..=MAX_LABEL_BYTES if name.len() < MAX_NAME_BYTES => {
                name.extend(bytes.get(offset..=offset + length)?.to_ascii_lowercase());
                if length == 0 {
                    return Some(name);
                }
                offset += 1 + length;
            }
            _ => return None,
        }
    }
    None
}

/// Converts a name from wire format to text. Returns `None` if a label is not UTF-8 or contains a
/// dot, because the text would then denote a different name.
fn wire_name_to_text(mut rest: &[u8]) -> Option<String> {
    let mut labels = Vec::new();
    while let [length @ 1..=u8::MAX, tail @ ..] = rest {
        let (label, after_label) = tail.split_at_checked(usize::from(*length))?;
        labels.push(str::from_utf8(label).ok().filter(|label| !label.contains('.'))?);
        rest = after_label;
    }
    Some(labels.join("."))
}

/// Encodes a name in wire format. Returns `None` if a label is empty, or a label or the name is too
/// long.
pub(super) fn encode_name(name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        if !(1..=MAX_LABEL_BYTES).contains(&label.len()) {
            return None;
        }
        bytes.push(u8::try_from(label.len()).ok()?);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    (bytes.len() <= MAX_NAME_BYTES).then_some(bytes)
}

/// Encodes a header. `counts` are the numbers of questions, answers, authority records and
/// additional records.
fn encode_header(id: u16, flags: u16, counts: [usize; 4]) -> Vec<u8> {
    let counts = counts.map(|count| u16::try_from(count).unwrap_or(u16::MAX));
    let words = [id, flags].into_iter().chain(counts);
    words.flat_map(u16::to_be_bytes).collect()
}

fn build_response_header_flags(query_flags: u16, code: u16) -> u16 {
    let copied_from_query = flag::OPCODE_MASK | flag::RECURSION_DESIRED | flag::CHECKING_DISABLED;
    flag::RESPONSE
        | flag::RECURSION_AVAILABLE
        | (query_flags & copied_from_query)
        | (code & flag::RCODE_MASK)
}

/// Builds the OPT record of a response with `code` to a query that has the OPT record `query_opt`.
/// The name, the version and the data length are all zero.
fn build_response_opt_record(
    query_opt: [u8; EMPTY_OPT_RECORD_BYTES],
    code: u16,
) -> [u8; EMPTY_OPT_RECORD_BYTES] {
    let mut opt = [0; EMPTY_OPT_RECORD_BYTES];
    write_u16(&mut opt, OPT_TYPE_OFFSET, TYPE_OPT);
    write_u16(&mut opt, OPT_UDP_SIZE_OFFSET, MAX_EDNS_UDP_BYTES as u16);
    // The header holds only the lowest four bits of the response code.
    opt[OPT_EXTENDED_RCODE_OFFSET] = (code >> 4) as u8;
    opt[OPT_FLAGS_OFFSET] = query_opt[OPT_FLAGS_OFFSET] & DNSSEC_OK_BIT;
    opt
}

/// Builds a header-only response, for a query whose question cannot be parsed.
pub(super) fn build_header_only_response(query: &[u8], code: u16) -> Option<Vec<u8>> {
    let flags = build_response_header_flags(read_header_flags(query)?, code);
    Some(encode_header(read_u16(query, ID_OFFSET)?, flags, [0; 4]))
}

impl<'m> DnsMessage<'m> {
    /// Parses a message. Returns `None` unless it has exactly one question, which is complete and
    /// uncompressed. A malformed record ends the list of records.
    pub fn parse(bytes: &'m [u8]) -> Option<Self> {
        let question_count = read_u16(bytes, QUESTION_COUNT_OFFSET)?;
        let question_end =
            find_name_end(bytes, HEADER_BYTES, Compression::Forbidden)? + QUESTION_FIXED_BYTES;
        if question_count != 1 || question_end > bytes.len() {
            return None;
        }

        let mut message = Self { bytes, question_end, records: Vec::new(), is_complete: false };
        message.is_complete = message.parse_records().is_some();
        Some(message)
    }

    /// Fills `records`. Returns `None` at the first record that is malformed or cut off.
    fn parse_records(&mut self) -> Option<()> {
        for (section, count_offset) in SECTIONS.into_iter().zip(RECORD_COUNT_OFFSETS) {
            for _ in 0..read_u16(self.bytes, count_offset)? {
                let start = self.message_end_offset();
                // The fixed fields are the type, the class, the TTL and the data length.
                let fixed_fields_start = find_name_end(self.bytes, start, Compression::Allowed)?;
                let data_length =
                    read_u16(self.bytes, fixed_fields_start + RECORD_DATA_LENGTH_OFFSET)?;
                let end = fixed_fields_start + RECORD_FIXED_BYTES + usize::from(data_length);
                if end > self.bytes.len() {
                    return None;
                }
                self.records.push(ResourceRecordSpan {
                    section,
                    kind: read_u16(self.bytes, fixed_fields_start)?,
                    span: start..end,
                });
            }
        }
        Some(())
    }

    fn message_end_offset(&self) -> usize {
        self.records.last().map_or(self.question_end, |last| last.span.end)
    }

    /// Returns the message's bytes, without anything that follows its last complete record.
    pub fn bytes(&self) -> &'m [u8] {
        &self.bytes[..self.message_end_offset()]
    }

    fn u16_at(&self, offset: usize) -> u16 {
        read_u16(self.bytes, offset).unwrap_or_default()
    }

    pub fn id(&self) -> u16 {
        self.u16_at(ID_OFFSET)
    }

    fn flags(&self) -> u16 {
        self.u16_at(FLAGS_OFFSET)
    }

    /// Returns whether any of `flags` is set.
    fn has_flag(&self, flags: u16) -> bool {
        self.flags() & flags != 0
    }

    fn qname_end(&self) -> usize {
        self.question_end - QUESTION_FIXED_BYTES
    }

    fn question_bytes(&self) -> &'m [u8] {
        &self.bytes[HEADER_BYTES..self.question_end]
    }

    fn qname_bytes(&self) -> &'m [u8] {
        &self.bytes[HEADER_BYTES..self.qname_end()]
    }

    /// Returns the question's name as text, or `None` if it cannot be written as text
    /// unambiguously.
    pub(super) fn qname(&self) -> Option<String> {
        wire_name_to_text(self.qname_bytes())
    }

    pub(super) fn qtype(&self) -> u16 {
        self.u16_at(self.qname_end())
    }

    pub(super) fn qclass(&self) -> u16 {
        self.u16_at(self.qname_end() + size_of::<u16>())
    }

    /// Returns the names and the record data with which this response answers its question.
    ///
    /// The response may lead from the question's name through CNAME records to a final name. That
    /// name may have MX, SRV, SVCB or HTTPS records, which name target hosts. The returned names
    /// are those of the CNAME chain and the targets. The data is that of the records of type `kind`
    /// for the final name and for the targets.
    ///
    /// Records of other names are ignored. A server may send them too, but their addresses must not
    /// be opened in the firewall for a container with an outbound access list.
    pub(super) fn answer_targets_and_rdata(&self, kind: u16) -> (Vec<String>, Vec<&'m [u8]>) {
        let answers = self.decode_records_in_section(Section::Answer);
        let additional = self.decode_records_in_section(Section::Additional);

        let qname = self.qname_bytes().to_ascii_lowercase();
        let cname_chain = self.follow_cnames(&qname, &answers);
        let final_name = cname_chain.last().unwrap_or(&qname);
        let final_records = || answers.iter().filter(|record| record.owner == *final_name);
        let targets = Vec::from_iter(
            final_records().filter_map(|record| self.decode_mx_srv_or_svcb_target(record)),
        );

        // A server puts the addresses of those hosts in the additional section.
        let target_records = additional.iter().filter(|record| targets.contains(&record.owner));
        let data = final_records()
            .chain(target_records)
            .filter(|record| record.kind == kind)
            .filter_map(|record| self.bytes.get(record.data.clone()));
        let names = cname_chain
            .iter()
            .chain(&targets)
            .filter_map(|name| wire_name_to_text(name))
            .filter(|name| !name.is_empty());
        (names.collect(), data.collect())
    }

    fn decode_records_in_section(&self, section: Section) -> Vec<DecodedRecord> {
        let decode = |record: &ResourceRecordSpan| {
            let fixed_fields_start =
                find_name_end(self.bytes, record.span.start, Compression::Allowed)?;
            if self.u16_at(fixed_fields_start + RECORD_CLASS_OFFSET) != self.qclass() {
                return None;
            }
            Some(DecodedRecord {
                owner: decompress_name(self.bytes, record.span.start)?,
                kind: record.kind,
                data: fixed_fields_start + RECORD_FIXED_BYTES..record.span.end,
            })
        };
        self.records.iter().filter(|record| record.section == section).filter_map(decode).collect()
    }

    fn follow_cnames(&self, start: &[u8], answers: &[DecodedRecord]) -> Vec<Vec<u8>> {
        let mut chain: Vec<Vec<u8>> = Vec::new();
        while chain.len() < MAX_CNAME_CHAIN {
            let name = chain.last().map_or(start, Vec::as_slice);
            let alias =
                answers.iter().find(|record| record.kind == TYPE_CNAME && record.owner == name);
            match alias.and_then(|record| decompress_name(self.bytes, record.data.start)) {
                Some(next) => chain.push(next),
                None => break,
            }
        }
        chain
    }

    /// Returns the host that an MX, SRV, SVCB or HTTPS record names, if the question asks for
    /// records of that type.
    fn decode_mx_srv_or_svcb_target(&self, record: &DecodedRecord) -> Option<Vec<u8>> {
        if record.kind != self.qtype() {
            return None;
        }
        let (_, offset) =
            RDATA_TARGET_NAME_OFFSETS.into_iter().find(|(kind, _)| *kind == record.kind)?;
        decompress_name(self.bytes, record.data.start + offset)
    }

    /// Returns whether the response code is NOERROR: the name exists, with or without records of
    /// the requested type.
    pub(super) fn is_noerror(&self) -> bool {
        self.flags() & flag::RCODE_MASK == rcode::NOERROR
    }

    pub(super) fn has_edns(&self) -> bool {
        self.opt_record_without_options().is_some()
    }

    fn opt_records(&self) -> impl Iterator<Item = &'m [u8]> {
        self.records
            .iter()
            .filter(|record| record.kind == TYPE_OPT)
            .map(|record| &self.bytes[record.span.clone()])
    }

    /// Returns a copy of the OPT record with its options removed, or `None` if the message has no
    /// valid OPT record.
    fn opt_record_without_options(&self) -> Option<[u8; EMPTY_OPT_RECORD_BYTES]> {
        // A valid OPT record belongs to the root name, which is a single zero byte.
        let mut bare: [u8; EMPTY_OPT_RECORD_BYTES] =
            *self.opt_records().find(|opt| opt[0] == 0)?.first_chunk()?;
        bare[OPT_DATA_LENGTH_OFFSET..].fill(0);
        Some(bare)
    }

    /// Returns the response code with which to reject a malformed query, or `None` if the query is
    /// well formed (RFC 6891 sections 6.1.1 and 6.1.3).
    pub(super) fn malformed_query_rcode(&self) -> Option<u16> {
        let opt = self.opt_record_without_options();
        // A query may have one OPT record, which must be valid.
        let allowed_opt_count = usize::from(opt.is_some());
        if !self.is_complete || self.opt_records().count() != allowed_opt_count {
            return Some(rcode::FORMERR);
        }
        let has_unknown_version = opt.is_some_and(|opt| opt[OPT_VERSION_OFFSET] != 0);
        has_unknown_version.then_some(rcode::BADVERS)
    }

    fn copy_with_u16_at(&self, offset: usize, word: u16) -> Vec<u8> {
        let mut bytes = self.bytes().to_vec();
        write_u16(&mut bytes, offset, word);
        bytes
    }

    pub fn copy_with_id(&self, id: u16) -> Vec<u8> {
        self.copy_with_u16_at(ID_OFFSET, id)
    }

    pub(super) fn copy_with_qtype(&self, kind: u16) -> Vec<u8> {
        self.copy_with_u16_at(self.qname_end(), kind)
    }

    /// Returns a copy of the query without EDNS, for a server that does not support it. Returns
    /// `None` if the query has no EDNS.
    pub fn copy_without_edns(&self) -> Option<Vec<u8>> {
        self.opt_record_without_options()?;
        // The counts say: one question and no records, which leaves the OPT record out.
        let head = encode_header(self.id(), self.flags(), [1, 0, 0, 0]);
        Some([&head, self.question_bytes()].concat())
    }

    /// Returns a key that is equal for queries that get the same response: the message without its
    /// ID, and with the name in lower case.
    pub fn deduplication_key(&self) -> Vec<u8> {
        let mut key = self.copy_with_id(0);
        key[HEADER_BYTES..self.qname_end()].make_ascii_lowercase();
        key
    }

    /// Builds the response to this query, with the given records, and with `extra_flags` added to
    /// the usual flags. The response has an OPT record if the query has one.
    pub(super) fn build_response(
        &self,
        code: u16,
        extra_flags: u16,
        answers: &[Vec<u8>],
        authority: &[Vec<u8>],
    ) -> Vec<u8> {
        let opt = self
            .opt_record_without_options()
            .map(|query_opt| build_response_opt_record(query_opt, code));

        let counts = [1, answers.len(), authority.len(), opt.iter().len()];
        let mut bytes = encode_header(
            self.id(),
            build_response_header_flags(self.flags(), code) | extra_flags,
            counts,
        );
        bytes.extend(self.question_bytes());
        bytes.extend(answers.iter().chain(authority).flatten());
        bytes.extend(opt.iter().flatten());
        bytes
    }

    /// Checks that `received` is a response to this query (RFC 5452 section 9.1), and returns it
    /// with its quality.
    pub fn validate_response(&self, received: &[u8]) -> Option<(UpstreamResponseQuality, Vec<u8>)> {
        let flags = read_header_flags(received)?;
        let is_query_response = flags & flag::RESPONSE != 0 && flags & flag::OPCODE_MASK == 0;
        if !is_query_response || read_u16(received, ID_OFFSET)? != self.id() {
            return None;
        }

        let code = flags & flag::RCODE_MASK;
        let truncation_flag = flags & flag::TRUNCATED;
        // Servers may leave the question out of an error or truncated response, so rebuild such a
        // response with the question.
        let is_inconclusive =
            truncation_flag != 0 || !matches!(code, rcode::NOERROR | rcode::NXDOMAIN);
        let bytes = match read_u16(received, QUESTION_COUNT_OFFSET)? {
            0 if is_inconclusive => self.build_response(code, truncation_flag, &[], &[]),
            _ => received.to_vec(),
        };

        let response =
            DnsMessage::parse(&bytes).filter(|response| response.has_same_question(self))?;
        Some((response.rate_upstream_response_quality(), bytes))
    }

    fn has_same_question(&self, other: &DnsMessage<'_>) -> bool {
        self.qname_bytes().eq_ignore_ascii_case(other.qname_bytes())
            && (self.qtype(), self.qclass()) == (other.qtype(), other.qclass())
    }

    pub fn rate_upstream_response_quality(&self) -> UpstreamResponseQuality {
        let has_records_in = |section| self.records.iter().any(|record| record.section == section);
        match self.flags() & flag::RCODE_MASK {
            rcode::NOERROR | rcode::NXDOMAIN
                if self.has_flag(flag::TRUNCATED) || !self.is_complete =>
            {
                UpstreamResponseQuality::Truncated
            }
            rcode::NOERROR if has_records_in(Section::Answer) => UpstreamResponseQuality::Found,
            // Without the authoritative flag or the recursion-available flag, an empty response is
            // a referral from a server that does not resolve names for this host.
            rcode::NOERROR if self.has_flag(flag::AUTHORITATIVE | flag::RECURSION_AVAILABLE) => {
                UpstreamResponseQuality::Absent
            }
            rcode::NXDOMAIN => UpstreamResponseQuality::Absent,
            rcode::FORMERR | rcode::NOTIMP => UpstreamResponseQuality::NotUnderstood,
            _ => UpstreamResponseQuality::Failed,
        }
    }

    /// Adapts a response to this query's client. Returns `None` if `response` is not for the same
    /// question.
    ///
    /// Sets the query's ID and its spelling of the name, and truncates to the size that the client
    /// accepts.
    pub fn fit_response_id_and_size_to_query(
        &self,
        response: &[u8],
        by_tcp: bool,
    ) -> Option<Vec<u8>> {
        let response =
            DnsMessage::parse(response).filter(|response| response.has_same_question(self))?;
        // Over TCP, the limit is that of the 16-bit length field. Over UDP, it is the size in the
        // query's OPT record, or 512 bytes without EDNS.
        let max_size = match (by_tcp, self.opt_record_without_options()) {
            (true, _) => u16::MAX.into(),
            (false, Some(opt)) => usize::from(read_u16(&opt, OPT_UDP_SIZE_OFFSET)?)
                .clamp(MAX_PLAIN_UDP_BYTES, MAX_EDNS_UDP_BYTES),
            (false, None) => MAX_PLAIN_UDP_BYTES,
        };

        let mut bytes = if response.is_complete && response.message_end_offset() <= max_size {
            response.bytes().to_vec()
        } else {
            response.truncated_copy(max_size)
        };

        // The response may have been obtained with another ID, and the name in another case. Both
        // questions have the same length, so this one can be copied over it.
        bytes[ID_OFFSET..FLAGS_OFFSET].copy_from_slice(&self.id().to_be_bytes());
        bytes[HEADER_BYTES..self.question_end].copy_from_slice(self.question_bytes());
        Some(bytes)
    }

    /// Returns a copy with as many answer and authority records as fit in `max_size`.
    ///
    /// Some clients use a truncated response instead of retrying over TCP, such as musl before
    /// 1.2.4. Additional records other than OPT are dropped, which does not count as truncation
    /// (RFC 2181 section 9).
    fn truncated_copy(&self, max_size: usize) -> Vec<u8> {
        let opt = self.opt_record_without_options();
        let room = max_size - opt.map_or(0, |opt| opt.len());

        // Keep whole records from the start, up to the first that does not fit. A compression
        // pointer refers to earlier bytes, so cutting off the end breaks none.
        let mut answer_count = 0;
        let mut authority_count = 0;
        let mut kept_end = self.question_end;
        let mut is_truncated = !self.is_complete;
        for record in &self.records {
            let section_count = match record.section {
                Section::Answer => &mut answer_count,
                Section::Authority => &mut authority_count,
                Section::Additional => break,
            };
            if record.span.end > room {
                is_truncated = true;
                break;
            }
            *section_count += 1;
            kept_end = record.span.end;
        }

        let flags = if is_truncated { self.flags() | flag::TRUNCATED } else { self.flags() };
        let counts = [1, answer_count, authority_count, opt.iter().len()];
        let mut bytes = encode_header(self.id(), flags, counts);
        bytes.extend(&self.bytes[HEADER_BYTES..kept_end]);
        bytes.extend(opt.iter().flatten());
        bytes
    }
}

#[cfg(test)]
pub(super) mod tests;
