//! Small random mutations of an input, for binary formats and for text.

use std::ops::Range;

use fastrand::Rng;

const MAX_INPUT_BYTES: usize = 4096;

/// Boundary values for length and flag bytes.
const BOUNDARY_BYTES: [u8; 10] = [0, 1, 2, 4, 0x3f, 0x40, 0x7f, 0x80, 0xc0, 0xff];

/// Tokens that mutations insert, separated by `§`: boundary numbers, and text that is special to a
/// terminal, a shell, YAML or JSON.
const DICTIONARY_TOKENS: &str = "0§-1§+1§255§256§4094§4095§65535§65536§4294967295§4294967296§\
    9223372036854775807§18446744073709551615§18446744073709551616§0x§1e9§0.5§\
    \0§\n§\r\n§\t§ §\x1b[31m§\x7f§\u{85}§\u{9b}§é§İ§٣§\u{2028}§\u{feff}§😀§\
    /§//§..§::§\"§'§\\§\\n§\\u001b§null§true§[]§{}§&a §*a§<<: §!!str §? §- §: § #§---";

/// Applies one random mutation to `input`. Some mutations copy bytes from one of the `others`.
pub(super) fn mutate_input(input: &mut Vec<u8>, others: &[Vec<u8>], random: &mut Rng) {
    let other = &others[random.usize(..others.len())];
    let own_range = random_byte_range(input, random);
    let other_range = random_byte_range(other, random);
    let offset = own_range.start;

    let token =
        DICTIONARY_TOKENS.split('§').nth(random.usize(..DICTIONARY_TOKENS.split('§').count()));
    let token = token.unwrap().as_bytes();
    let old_byte = input.get(offset).copied().unwrap_or(0);
    let one_byte = offset..input.len().min(offset + 1);

    let (range, replacement) = match random.u8(..14) {
        // Change one byte: flip a bit, randomise it, set a boundary value, or add a small number.
        0 => (one_byte, vec![old_byte ^ (1 << random.u8(..8))]),
        1 => (one_byte, vec![random.u8(..)]),
        2 => (one_byte, vec![BOUNDARY_BYTES[random.usize(..BOUNDARY_BYTES.len())]]),
        3 => (one_byte, vec![old_byte.wrapping_add_signed(random.i8(-4..=4))]),
        // Delete a range, or the whole tail.
        4 => (own_range, Vec::new()),
        5 => (offset..input.len(), Vec::new()),
        // Insert a character, a token, bytes of the other input, or repetitions of a range.
        6 => (offset..offset, vec![random.u8(b' '..=b'~')]),
        7 => (offset..offset, token.to_vec()),
        8 => (offset..offset, other[other_range].to_vec()),
        9 => (offset..offset, input[own_range].repeat(1 << random.u8(..9))),
        // Overwrite a range, a word or the tail.
        10 => (offset..input.len().min(offset + other_range.len()), other[other_range].to_vec()),
        11 => (token_range_at(input, offset), token.to_vec()),
        12 => (
            token_range_at(input, offset),
            other[token_range_at(other, other_range.start)].to_vec(),
        ),
        _ => (offset..input.len(), other[other_range.start..].to_vec()),
    };
    input.splice(range, replacement);
    input.truncate(MAX_INPUT_BYTES);
}

/// Returns a random range within the bytes, usually a short one.
fn random_byte_range(bytes: &[u8], random: &mut Rng) -> Range<usize> {
    let start = random.usize(..=bytes.len());
    let max_len = 1 << random.u8(..7);
    start..bytes.len().min(start + random.usize(1..=max_len))
}

/// Returns the range of the word or number around `offset`.
fn token_range_at(bytes: &[u8], offset: usize) -> Range<usize> {
    let is_token_byte = |byte: &&u8| byte.is_ascii_alphanumeric();
    let before = bytes[..offset].iter().rev().take_while(is_token_byte).count();
    offset - before..offset + bytes[offset..].iter().take_while(is_token_byte).count()
}
