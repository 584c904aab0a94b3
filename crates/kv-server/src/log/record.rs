//! The format of a record in the Raft log of `netpipe kv serve`.
//!
//! After a power cut, the end of a segment may hold a half-written record, or leftovers from an
//! earlier use of the file. The header lets recovery tell those from real records:
//!
//! ```text
//! checksum (8), previous record's checksum (8), durable position (8), segment number (4),
//! kind and body length (4), body, zero padding to a multiple of 8
//! ```
//!
//! Numbers are big-endian. The checksum covers the rest of the record, and is seeded with the
//! record's offset and the segment's *salt*, a random number. So each record can be verified alone,
//! and data from another offset or an earlier use of the file is never accepted. The previous
//! checksum chains the records.
//!
//! The durable position is how far the log had been synced when the record was written. `recover`
//! uses it to tell lost data from an interrupted write.

use std::io;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const HEADER_BYTES: usize = 32;
pub(super) const RECORD_ALIGNMENT: usize = 8;

const CHECKSUM_OFFSET: usize = 0;
const PREVIOUS_CHECKSUM_OFFSET: usize = 8;
const DURABLE_POSITION_OFFSET: usize = 16;
const SEGMENT_NUMBER_OFFSET: usize = 24;
const KIND_AND_LEN_OFFSET: usize = 28;

/// The offset at which the checksummed bytes start: right after the checksum.
const CHECKSUMMED_OFFSET: usize = PREVIOUS_CHECKSUM_OFFSET;

/// A record's kind and its body length share one header field. The length takes this many low bits.
const BODY_LEN_BITS: u32 = 28;
const BODY_LEN_MASK: u32 = (1 << BODY_LEN_BITS) - 1;
/// The maximum size of a record's body. The length field has 28 bits, and real entries are far
/// smaller.
const MAX_BODY_BYTES: usize = 128 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogRecordKind {
    /// The log's metadata. It is the first record of each segment, and the first record written
    /// after the log is opened.
    Metadata = 1,
    Entry = 2,
    Vote = 3,
    /// The commit hint: the last committed log id, which is written lazily and may be out of date.
    Committed = 4,
    /// Deletes the entries after the log id in the body.
    Truncated = 5,
    /// Deletes the entries up to and including the log id in the body.
    Purged = 6,
    /// A record kind that only a newer netpipe writes.
    Unknown = 15,
}

impl LogRecordKind {
    /// Returns the kind with this number, or `None` for 0, which is what unwritten space holds.
    fn from_number(number: u32) -> Option<Self> {
        Some(match number {
            0 => return None,
            1 => Self::Metadata,
            2 => Self::Entry,
            3 => Self::Vote,
            4 => Self::Committed,
            5 => Self::Truncated,
            6 => Self::Purged,
            _ => Self::Unknown,
        })
    }
}

#[derive(Debug)]
pub(super) struct LogRecord<'b> {
    pub(super) checksum: u64,
    pub(super) previous_checksum: u64,
    /// How far the log was synced when this record was written.
    pub(super) durable_position: u64,
    pub(super) kind: LogRecordKind,
    /// The record's body, followed by the padding.
    pub(super) body: &'b [u8],
    /// The record's total length in bytes, with header and padding.
    pub(super) len: usize,
}

/// Packs a segment number and an offset into a log position. Later records have greater positions.
pub(super) fn pack_segment_and_offset(segment: u32, offset: u64) -> u64 {
    (u64::from(segment) << 32) | offset
}

/// Encodes a record. `fill_header_and_checksum` completes its header later.
pub(super) fn encode_without_checksum(
    kind: LogRecordKind,
    value: &impl Serialize,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    bytes.resize(HEADER_BYTES, 0);
    postcard::to_extend(value, &mut bytes).map_err(io::Error::other)?;

    let body_len = bytes.len() - HEADER_BYTES;
    if body_len > MAX_BODY_BYTES {
        let message = format!("an entry of {body_len} bytes is too large for the Raft log");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }

    let kind_and_len = ((kind as u32) << BODY_LEN_BITS) | body_len as u32;
    bytes[KIND_AND_LEN_OFFSET..HEADER_BYTES].copy_from_slice(&kind_and_len.to_be_bytes());
    bytes.resize(bytes.len().next_multiple_of(RECORD_ALIGNMENT), 0);
    Ok(bytes)
}

/// Completes the header of the record at the start of `bytes`. Returns the record's checksum and
/// length, or `None` if `bytes` does not start with a whole record.
pub(super) fn fill_header_and_checksum(
    bytes: &mut [u8],
    previous_checksum: u64,
    durable: u64,
    segment: u32,
    seed: u64,
) -> Option<(u64, usize)> {
    let (_, len) = parse_kind_and_total_len(bytes)?;
    let record = bytes.get_mut(..len)?;

    write_fixed_bytes_at_offset(record, PREVIOUS_CHECKSUM_OFFSET, previous_checksum.to_be_bytes())?;
    write_fixed_bytes_at_offset(record, DURABLE_POSITION_OFFSET, durable.to_be_bytes())?;
    write_fixed_bytes_at_offset(record, SEGMENT_NUMBER_OFFSET, segment.to_be_bytes())?;

    let checksum = xxh3_64_with_seed(record.get(CHECKSUMMED_OFFSET..)?, seed);
    write_fixed_bytes_at_offset(record, CHECKSUM_OFFSET, checksum.to_be_bytes())?;
    Some((checksum, len))
}

/// Parses the record at the start of `bytes`. Returns `None` unless it belongs to `segment` and its
/// checksum is valid.
pub(super) fn parse_and_verify_checksum(
    bytes: &[u8],
    segment: u32,
    seed: u64,
) -> Option<LogRecord<'_>> {
    if u32::from_be_bytes(read_fixed_bytes_at_offset(bytes, SEGMENT_NUMBER_OFFSET)?) != segment {
        return None;
    }

    let (kind, len) = parse_kind_and_total_len(bytes)?;
    let record = bytes.get(..len)?;
    let checksum = u64::from_be_bytes(read_fixed_bytes_at_offset(record, CHECKSUM_OFFSET)?);
    if xxh3_64_with_seed(record.get(CHECKSUMMED_OFFSET..)?, seed) != checksum {
        return None;
    }

    Some(LogRecord {
        checksum,
        previous_checksum: u64::from_be_bytes(read_fixed_bytes_at_offset(
            record,
            PREVIOUS_CHECKSUM_OFFSET,
        )?),
        durable_position: u64::from_be_bytes(read_fixed_bytes_at_offset(
            record,
            DURABLE_POSITION_OFFSET,
        )?),
        kind,
        body: record.get(HEADER_BYTES..)?,
        len,
    })
}

/// Returns the kind and the total length, with header and padding, of the record at the start of
/// `bytes`.
///
/// Returns `None` if the header is cut short, or the space has not been written.
fn parse_kind_and_total_len(bytes: &[u8]) -> Option<(LogRecordKind, usize)> {
    let kind_and_len = u32::from_be_bytes(read_fixed_bytes_at_offset(bytes, KIND_AND_LEN_OFFSET)?);
    let kind = LogRecordKind::from_number(kind_and_len >> BODY_LEN_BITS)?;
    let body_len = usize::try_from(kind_and_len & BODY_LEN_MASK).ok()?;
    Some((kind, (HEADER_BYTES + body_len).next_multiple_of(RECORD_ALIGNMENT)))
}

fn read_fixed_bytes_at_offset<const N: usize>(record: &[u8], offset: usize) -> Option<[u8; N]> {
    record.get(offset..)?.first_chunk().copied()
}

fn write_fixed_bytes_at_offset<const N: usize>(
    record: &mut [u8],
    offset: usize,
    value: [u8; N],
) -> Option<()> {
    *record.get_mut(offset..)?.first_chunk_mut()? = value;
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREVIOUS_CHECKSUM: u64 = 7;
    const DURABLE_POSITION: u64 = 8;
    const SEGMENT: u32 = 9;
    const SEED: u64 = 10;

    fn build_record() -> (Vec<u8>, u64) {
        let mut bytes = encode_without_checksum(LogRecordKind::Vote, &"some words").unwrap();
        let (checksum, len) = fill_header_and_checksum(
            &mut bytes,
            PREVIOUS_CHECKSUM,
            DURABLE_POSITION,
            SEGMENT,
            SEED,
        )
        .unwrap();
        assert_eq!(len, bytes.len());
        (bytes, checksum)
    }

    #[test]
    fn a_record_round_trips() {
        let (bytes, checksum) = build_record();
        let record = parse_and_verify_checksum(&bytes, SEGMENT, SEED).unwrap();
        assert_eq!(
            (record.checksum, record.previous_checksum, record.durable_position),
            (checksum, PREVIOUS_CHECKSUM, DURABLE_POSITION)
        );
        assert_eq!((record.kind, record.len), (LogRecordKind::Vote, bytes.len()));
        assert_eq!(postcard::from_bytes::<String>(record.body).unwrap(), "some words");
    }

    #[test]
    fn a_record_is_invalid_at_another_location() {
        let (bytes, _) = build_record();
        assert!(
            parse_and_verify_checksum(&bytes, SEGMENT - 1, SEED).is_none(),
            "of another segment"
        );
        assert!(parse_and_verify_checksum(&bytes, SEGMENT, SEED + 1).is_none(), "of another place");
    }

    #[test]
    fn flipped_bits_truncation_and_zeroes_are_invalid() {
        let (bytes, _) = build_record();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(parse_and_verify_checksum(&flipped, SEGMENT, SEED).is_none(), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(
                parse_and_verify_checksum(&bytes[..cut], SEGMENT, SEED).is_none(),
                "cut at {cut}"
            );
        }
        assert!(parse_and_verify_checksum(&[0; 64], 0, 0).is_none());
    }
}
