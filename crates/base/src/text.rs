//! Helpers for untrusted or user-supplied text.

use crate::error::{Error, Result};

/// Makes untrusted text safe for a message: escapes control characters, quotes and backslashes, and
/// leaves out the middle of a long text, because similar names mostly differ at their end.
pub fn escape_and_truncate(text: &str) -> String {
    cut_middle(text, 64, 16).chars().flat_map(char::escape_debug).collect()
}

/// Replaces all but the first and last characters of `text` with `…`, if that makes it shorter.
pub fn cut_middle(text: &str, head_chars: usize, tail_chars: usize) -> String {
    let char_count = text.chars().count();
    if char_count <= head_chars + 1 + tail_chars {
        return text.to_owned();
    }
    let tail = text.chars().skip(char_count - tail_chars);
    text.chars().take(head_chars).chain(['…']).chain(tail).collect()
}

/// Decodes a file that a user has saved: UTF-8 with or without a byte order mark, or UTF-16 with
/// one. The error names the line, and quotes no content, which may be a secret.
pub fn decode_text(bytes: Vec<u8>, file_name: &str) -> Result<String> {
    String::from_utf8(apply_byte_order_mark(bytes)).map_err(|error| {
        let valid_bytes = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid_bytes.split(|byte| *byte == b'\n').count();
        Error::usage(format!("{file_name}:{line}: this is not UTF-8 text"))
            .with_hint("save the file as UTF-8")
    })
}

/// Converts bytes with a byte order mark to UTF-8 without one. What is invalid stays invalid.
pub(crate) fn apply_byte_order_mark(bytes: Vec<u8>) -> Vec<u8> {
    match &bytes[..] {
        [0xef, 0xbb, 0xbf, rest @ ..] => rest.to_vec(),
        [0xff, 0xfe, rest @ ..] => utf16_to_utf8(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16_to_utf8(rest, u16::from_be_bytes),
        _ => bytes,
    }
}

fn utf16_to_utf8(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    const INVALID_UTF8: u8 = 0xff;
    let (pairs, odd_byte) = bytes.as_chunks();

    let mut utf8 = Vec::new();
    for decoded in char::decode_utf16(pairs.iter().copied().map(to_code_unit)) {
        match decoded {
            Ok(character) => utf8.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            Err(_) => utf8.push(INVALID_UTF8),
        }
    }
    if !odd_byte.is_empty() {
        utf8.push(INVALID_UTF8);
    }
    utf8
}

/// Returns the trimmed lines of a text with their line numbers, from 1, skipping empty lines and
/// lines that start with `#`. A line may end with LF, CR LF or CR.
pub fn non_comment_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().flat_map(|line| line.split('\r')).map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use super::{decode_text, escape_and_truncate};

    #[test]
    fn a_long_name_keeps_its_end() {
        let name = format!("{}-production-web-1", "a".repeat(100));
        assert_eq!(escape_and_truncate(&name), format!("{}…production-web-1", "a".repeat(64)));
    }

    #[test]
    fn each_encoding_gives_the_same_text() {
        for text in ["", "a\r\né😀\u{feff}\n"] {
            let marked = format!("\u{feff}{text}");
            let little_endian = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.into(), marked.into_bytes(), little_endian, big_endian] {
                assert_eq!(decode_text(bytes, "file").unwrap(), text);
            }
        }
    }

    #[test]
    fn the_line_of_invalid_bytes_is_named() {
        let lone_surrogate = b"\xff\xfea\0\n\0\0\xd8\n\0";
        let half_a_unit = b"\xfe\xff\0a\0\n\0";
        for bytes in [&b"a\n# \xe4\n"[..], b"\xef\xbb\xbf\n\xe4", lone_surrogate, half_a_unit] {
            let error = decode_text(bytes.into(), "file").unwrap_err();
            assert_eq!(error.to_string(), "file:2: this is not UTF-8 text");
        }
    }
}
