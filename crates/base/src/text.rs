//! Helpers for untrusted or user-supplied text.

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

/// Removes the UTF-8 byte-order mark that some editors put at the start of a text file.
pub fn strip_bom(mut bytes: Vec<u8>) -> Vec<u8> {
    const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();
    if bytes.starts_with(UTF8_BOM) {
        bytes.drain(..UTF8_BOM.len());
    }
    bytes
}

/// Returns the trimmed lines of a text with their line numbers, from 1, skipping empty lines and
/// lines that start with `#`. A line may end with LF, CR LF or CR.
pub fn non_comment_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    let lines = (1..).zip(lines.flat_map(|line| line.split('\r')).map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use super::{escape_and_truncate, strip_bom};

    #[test]
    fn a_long_name_keeps_its_end() {
        let name = format!("{}-production-web-1", "a".repeat(100));
        assert_eq!(escape_and_truncate(&name), format!("{}…production-web-1", "a".repeat(64)));
    }

    #[test]
    fn a_mark_goes_from_the_start_alone() {
        for (text, rest) in [("\u{feff}a", "a"), ("a\u{feff}", "a\u{feff}"), ("", "")] {
            assert_eq!(strip_bom(text.into()), rest.as_bytes());
        }
    }
}
