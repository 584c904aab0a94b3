//! Parses arguments and formats values as etcdctl does: key ranges, hexadecimal ids, quoted bytes,
//! durations and sizes.
//!
//! Scripts written for etcdctl need the same output, and several of its formats are simply Go's.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;

use netpipe_store::types::prefix_range_end;

pub fn parse_lease_id(text: &str) -> Result<i64, String> {
    i64::from_str_radix(text, 16).map_err(|_| "a lease's id is a hexadecimal number".into())
}

pub fn parse_member_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "a member's id is a hexadecimal number".into())
}

pub fn os_string_into_bytes(argument: OsString) -> Vec<u8> {
    argument.into_vec()
}

/// Parses a duration in Go's notation, such as `1m30s` or `500ms`. A bare number is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Ok(Duration::from_secs(seconds.into()));
    }
    netpipe_base::duration::parse(text)
        .ok_or_else(|| "a time is a number with a unit, such as 5s, 500ms or 1m30s".to_owned())
}

/// Formats a duration as Go does, such as `3.407645ms` or `1m2.5s`.
pub fn format_go_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let with_unit =
        |unit: u128, name| format!("{}{}{name}", nanos / unit, format_fraction(nanos, unit));
    match nanos {
        0 => return "0s".to_owned(),
        1..1_000 => return format!("{nanos}ns"),
        1_000..1_000_000 => return with_unit(1_000, "µs"),
        1_000_000..1_000_000_000 => return with_unit(1_000_000, "ms"),
        _ => {}
    }

    let total_secs = duration.as_secs();
    let seconds = format!("{}{}s", total_secs % 60, format_fraction(nanos, 1_000_000_000));
    match (total_secs / 3600, total_secs / 60 % 60) {
        (0, 0) => seconds,
        (0, minutes) => format!("{minutes}m{seconds}"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
    }
}

/// Formats the fractional part of `value / unit`, such as `.5`, or nothing for a whole number.
/// `unit` is a power of ten.
fn format_fraction(value: u128, unit: u128) -> String {
    let digits = format!("{:0>1$}", value % unit, unit.ilog10() as usize);
    match digits.trim_end_matches('0') {
        "" => String::new(),
        digits => format!(".{digits}"),
    }
}

/// Formats a size as etcdctl does, such as `20 kB`.
pub fn format_byte_size(bytes: i64) -> String {
    const SIZE_UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }

    #[allow(clippy::cast_precision_loss)]
    let (mut value, mut unit) = (bytes as f64, 0);
    while value >= 1000.0 && unit + 1 < SIZE_UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }

    // Round to one decimal first, even if the decimal is then dropped, as etcdctl's library does.
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", SIZE_UNITS[unit])
}

/// Quotes bytes as Go's `%q` does, escaping anything that is not printable.
pub fn format_go_quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            push_go_escaped_char(c, &mut out);
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out.push('"');
    out
}

fn push_go_escaped_char(c: char, out: &mut String) {
    let short = match c {
        '\u{7}' => 'a',
        '\u{8}' => 'b',
        '\u{c}' => 'f',
        '\n' => 'n',
        '\r' => 'r',
        '\t' => 't',
        '\u{b}' => 'v',
        '"' | '\\' => c,
        '\'' => return out.push(c),
        // Print a character unescaped unless Rust's `escape_debug` would escape it too.
        _ if c.escape_debug().len() == 1 => return out.push(c),
        '\0'..' ' | '\u{7f}' => return out.push_str(&format!("\\x{:02x}", c as u32)),
        '\u{80}'..='\u{ffff}' => return out.push_str(&format!("\\u{:04x}", c as u32)),
        _ => return out.push_str(&format!("\\U{:08x}", c as u32)),
    };
    out.extend(['\\', short]);
}

/// Formats bytes in hexadecimal for `--hex`, as in `\x66\x6f`.
pub fn format_hex_escaped(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

#[derive(Debug, Clone, Args)]
pub struct KeyRangeArgs {
    /// The key, or the first of the range
    key: OsString,
    /// The first key after the range
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    range_end: Option<OsString>,
    /// Select all keys that start with KEY
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// Select KEY and all later keys, in byte order
    #[arg(long)]
    from_key: bool,
}

impl KeyRangeArgs {
    pub fn into_key_range(self) -> (Vec<u8>, Vec<u8>) {
        let end = self.range_end.map(os_string_into_bytes);
        build_key_range(os_string_into_bytes(self.key), end, self.prefix, self.from_key)
    }
}

/// Returns the key and the range end of a request for one key, for `[key, end)`, for all keys with
/// a prefix, or for all keys from `key` on.
///
/// In the last two cases, an empty key means the start of the key space.
pub fn build_key_range(
    key: Vec<u8>,
    end: Option<Vec<u8>>,
    prefix: bool,
    from_key: bool,
) -> (Vec<u8>, Vec<u8>) {
    // In etcd, a zero byte is the lowest key, and as a range end it means no upper bound.
    let start_key = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    match end {
        Some(end) => (key, end),
        None if from_key => (start_key(key), vec![0]),
        None if prefix => {
            let end = prefix_range_end(&key);
            (start_key(key), end)
        }
        None => (key, Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        build_key_range, format_byte_size, format_go_duration, format_go_quoted, parse_duration,
    };
    use std::time::Duration;

    #[test]
    fn times_are_read_and_written_as_go_does() {
        for (text, nanos) in [
            ("5s", 5_000_000_000),
            ("1m30s", 90_000_000_000),
            ("1.5s", 1_500_000_000),
            ("3.407645ms", 3_407_645),
            ("23.1µs", 23_100),
            ("100ns", 100),
            ("1h0m2.5s", 3_602_500_000_000),
            ("0s", 0),
        ] {
            let duration = Duration::from_nanos(nanos);
            assert_eq!(parse_duration(text), Ok(duration));
            assert_eq!(format_go_duration(duration), text);
        }

        assert_eq!(parse_duration("7"), Ok(Duration::from_secs(7)));
        for invalid in ["", "s", "5x", "1m2", "-1s", "1..2s", "99999999999999999999h"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn sizes_are_etcdctls() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (82, "82 B"),
            (20_480, "20 kB"),
            (1_500, "1.5 kB"),
            (24_576, "25 kB"),
            (2_147_483_648, "2.1 GB"),
        ] {
            assert_eq!(format_byte_size(bytes), text);
        }
    }

    #[test]
    fn bytes_are_quoted_as_go_does() {
        assert_eq!(
            format_go_quoted(b"a\"\\\n\x00\x7f\xff'\xc3\xa9\xe2\x80\x8b"),
            r#""a\"\\\n\x00\x7f\xff'é\u200b""#
        );
    }

    #[test]
    fn an_empty_key_is_the_first_of_a_prefix_and_nothing_alone() {
        let range =
            |key: &str, prefix, from_key| build_key_range(key.into(), None, prefix, from_key);
        assert_eq!(range("a", false, false), (b"a".to_vec(), vec![]));
        assert_eq!(range("a", true, false), (b"a".to_vec(), b"b".to_vec()));
        assert_eq!(range("a", false, true), (b"a".to_vec(), vec![0]));
        assert_eq!(range("", true, false), (vec![0], vec![0]));
        assert_eq!(range("", false, true), (vec![0], vec![0]));
        assert_eq!(range("", false, false), (vec![], vec![]));
    }
}
