//! Small changes of an input, for binary formats and for texts.

use std::ops::Range;

use fastrand::Rng;

const MAX_INPUT_BYTES: usize = 4096;

/// Lengths and flags at their limits.
const BOUNDARY_BYTES: [u8; 10] = [0, 1, 2, 4, 0x3f, 0x40, 0x7f, 0x80, 0xc0, 0xff];

/// Numbers at their limits, and what has a meaning to a terminal, a shell, YAML or JSON.
const DICTIONARY_TOKENS: &str = "0§-1§+1§255§256§4094§4095§65535§65536§4294967295§4294967296§\
    9223372036854775807§18446744073709551615§18446744073709551616§0x§1e9§0.5§\
    \0§\n§\r\n§\t§ §\x1b[31m§\x7f§\u{85}§\u{9b}§é§İ§٣§\u{2028}§\u{feff}§😀§\
    /§//§..§::§\"§'§\\§\\n§\\u001b§null§true§[]§{}§&a §*a§<<: §!!str §? §- §: § #§---";

pub(super) fn mutate_input(input: &mut Vec<u8>, others: &[Vec<u8>], random: &mut Rng) {
    let other = &others[random.usize(..others.len())];
    let own = random_byte_range(input, random);
    let theirs = random_byte_range(other, random);
    let at = own.start;
    let word = DICTIONARY_TOKENS
        .split('§')
        .nth(random.usize(..DICTIONARY_TOKENS.split('§').count()));
    let word = word.unwrap().as_bytes();
    let old = input.get(at).copied().unwrap_or(0);
    let one = at..input.len().min(at + 1);
    let (place, new) = match random.u8(..14) {
        0 => (one, vec![old ^ (1 << random.u8(..8))]),
        1 => (one, vec![random.u8(..)]),
        2 => (
            one,
            vec![BOUNDARY_BYTES[random.usize(..BOUNDARY_BYTES.len())]],
        ),
        3 => (one, vec![old.wrapping_add_signed(random.i8(-4..=4))]),
        4 => (own, Vec::new()),
        5 => (at..input.len(), Vec::new()),
        6 => (at..at, vec![random.u8(b' '..=b'~')]),
        7 => (at..at, word.to_vec()),
        8 => (at..at, other[theirs].to_vec()),
        9 => (at..at, input[own].repeat(1 << random.u8(..9))),
        10 => (
            at..input.len().min(at + theirs.len()),
            other[theirs].to_vec(),
        ),
        11 => (token_range_at(input, at), word.to_vec()),
        12 => (
            token_range_at(input, at),
            other[token_range_at(other, theirs.start)].to_vec(),
        ),
        _ => (at..input.len(), other[theirs.start..].to_vec()),
    };
    input.splice(place, new);
    input.truncate(MAX_INPUT_BYTES);
}

/// Some place in the bytes, mostly a short one.
fn random_byte_range(bytes: &[u8], random: &mut Rng) -> Range<usize> {
    let start = random.usize(..=bytes.len());
    let most = 1 << random.u8(..7);
    start..bytes.len().min(start + random.usize(1..=most))
}

/// The word or number around a place.
fn token_range_at(bytes: &[u8], at: usize) -> Range<usize> {
    let is_of = |byte: &&u8| byte.is_ascii_alphanumeric();
    let before = bytes[..at].iter().rev().take_while(is_of).count();
    at - before..at + bytes[at..].iter().take_while(is_of).count()
}
