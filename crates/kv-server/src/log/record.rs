//! The records in a segment.
//!
//! ```text
//! sum (8), sum of the record before (8), what was durable (8), segment (4),
//! kind and length of the body (4), body, zeroes up to a multiple of 8
//! ```
//!
//! Numbers are big-endian. The sum is taken over all that follows it, seeded with the segment's
//! salt and the record's place, so each record can be checked by itself, and nothing that was
//! written elsewhere, or in an earlier life of the file, is taken for one. The sum of the record
//! before makes them a chain. The durable position is the [`pack_segment_and_offset`] up to which all had been
//! synced when the record was written: it proves that what is before that place was whole once.

use std::io;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const HEADER_BYTES: usize = 32;
/// The most a body may have: 28 bits say its length, and nothing near it is ever asked for.
const MAX_BODY_BYTES: usize = 128 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogRecordKind {
    /// All that is known but the entries; begins a segment, and what is written after an open.
    Known = 1,
    Entry = 2,
    Vote = 3,
    /// The committed index, as a hint.
    Committed = 4,
    /// The entries after this one are no more.
    Truncated = 5,
    /// The entries up to this one are no more.
    Purged = 6,
    /// Something that a newer netpipe wrote.
    Unknown = 15,
}

impl LogRecordKind {
    fn from_number(number: u32) -> Option<Self> {
        Some(match number {
            0 => return None,
            1 => Self::Known,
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
    pub(super) sum: u64,
    /// The sum of the record before.
    pub(super) before: u64,
    /// The durable position when it was written.
    pub(super) durable: u64,
    pub(super) kind: LogRecordKind,
    pub(super) body: &'b [u8],
    pub(super) len: usize,
}

/// A place in the log as one number, greater than those of all places before it.
pub(super) fn pack_segment_and_offset(segment: u32, offset: u64) -> u64 {
    u64::from(segment) << 32 | offset
}

/// Makes a record whose checksum is still to be filled in.
pub(super) fn encode_without_checksum(
    kind: LogRecordKind,
    value: &impl Serialize,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    bytes.resize(HEADER_BYTES, 0);
    let mut bytes = postcard::to_extend(value, bytes).map_err(io::Error::other)?;
    let body = bytes.len() - HEADER_BYTES;
    if body > MAX_BODY_BYTES {
        let text = format!("an entry of {body} bytes is too large for the Raft log");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let word = (kind as u32) << 28 | body as u32;
    if let Some(place) = bytes.get_mut(HEADER_BYTES - 4..HEADER_BYTES) {
        place.copy_from_slice(&word.to_be_bytes());
    }
    bytes.resize(bytes.len().next_multiple_of(8), 0);
    Ok(bytes)
}

/// Fills in the rest of the head of the record that bytes begin with; returns its sum and length.
pub(super) fn fill_header_and_checksum(
    bytes: &mut [u8],
    before: u64,
    durable: u64,
    segment: u32,
    seed: u64,
) -> Option<(u64, usize)> {
    let (_, len) = parse_kind_and_len(bytes)?;
    let record = bytes.get_mut(..len)?;
    for (at, number) in [(8, before), (16, durable)] {
        record
            .get_mut(at..at + 8)?
            .copy_from_slice(&number.to_be_bytes());
    }
    record
        .get_mut(24..28)?
        .copy_from_slice(&segment.to_be_bytes());
    let sum = xxh3_64_with_seed(record.get(8..)?, seed);
    record.get_mut(..8)?.copy_from_slice(&sum.to_be_bytes());
    Some((sum, len))
}

/// Reads the record that bytes begin with, if there is one, of that segment, and it is whole.
pub(super) fn parse_and_verify_checksum(
    bytes: &[u8],
    segment: u32,
    seed: u64,
) -> Option<LogRecord<'_>> {
    if *bytes.get(24..)?.first_chunk()? != segment.to_be_bytes() {
        return None;
    }
    let (kind, len) = parse_kind_and_len(bytes)?;
    let record = bytes.get(..len)?;
    let number = |at: usize| Some(u64::from_be_bytes(*record.get(at..)?.first_chunk()?));
    let sum = number(0)?;
    if xxh3_64_with_seed(record.get(8..)?, seed) != sum {
        return None;
    }
    Some(LogRecord {
        sum,
        before: number(8)?,
        durable: number(16)?,
        kind,
        body: record.get(HEADER_BYTES..)?,
        len,
    })
}

fn parse_kind_and_len(bytes: &[u8]) -> Option<(LogRecordKind, usize)> {
    let word = u32::from_be_bytes(*bytes.get(HEADER_BYTES - 4..)?.first_chunk()?);
    let body = usize::try_from(word & 0x0fff_ffff).ok()?;
    Some((
        LogRecordKind::from_number(word >> 28)?,
        (HEADER_BYTES + body).next_multiple_of(8),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_whole_or_not_one() {
        let mut bytes = encode_without_checksum(LogRecordKind::Vote, &"some words").unwrap();
        let (sum, len) = fill_header_and_checksum(&mut bytes, 7, 8, 9, 10).unwrap();
        assert_eq!(len, bytes.len());
        let found = parse_and_verify_checksum(&bytes, 9, 10).unwrap();
        assert_eq!((found.sum, found.before, found.durable), (sum, 7, 8));
        assert_eq!((found.kind, found.len), (LogRecordKind::Vote, len));
        assert_eq!(
            postcard::from_bytes::<String>(found.body).unwrap(),
            "some words"
        );
        assert!(
            parse_and_verify_checksum(&bytes, 8, 10).is_none(),
            "of another segment"
        );
        assert!(
            parse_and_verify_checksum(&bytes, 9, 11).is_none(),
            "of another place"
        );
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                parse_and_verify_checksum(&flipped, 9, 10).is_none(),
                "bit {bit}"
            );
        }
        for cut in 0..bytes.len() {
            assert!(
                parse_and_verify_checksum(&bytes[..cut], 9, 10).is_none(),
                "cut at {cut}"
            );
        }
        assert!(parse_and_verify_checksum(&[0; 64], 0, 0).is_none());
    }
}
