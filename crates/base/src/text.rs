//! Helpers for untrusted or user-supplied text.

/// Makes untrusted text safe for a message: keeps its first 64 characters, escapes control
/// characters, quotes and backslashes, and appends `…` if it was cut.
pub fn escape_and_truncate(text: &str) -> String {
    const MAX_SHOWN_CHARS: usize = 64;
    let mut out: String = text.chars().take(MAX_SHOWN_CHARS).flat_map(char::escape_debug).collect();
    if text.chars().nth(MAX_SHOWN_CHARS).is_some() {
        out.push('…');
    }
    out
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
    use super::strip_bom;

    #[test]
    fn a_mark_goes_from_the_start_alone() {
        for (text, rest) in [("\u{feff}a", "a"), ("a\u{feff}", "a\u{feff}"), ("", "")] {
            assert_eq!(strip_bom(text.into()), rest.as_bytes());
        }
    }
}
