//! How arguments are read and values are written, as etcdctl does: key ranges, hexadecimal ids, quoted bytes, times,
//! sizes.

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

/// Reads a time in Go's notation, such as `1m30s` or `500ms`; a bare number is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Ok(Duration::from_secs(seconds.into()));
    }
    netpipe_base::duration::parse(text)
        .ok_or_else(|| "a time is a number with a unit, such as 5s, 500ms or 1m30s".to_owned())
}

/// A time as Go writes it, such as `3.407645ms` or `1m2.5s`.
pub fn format_go_duration(time: Duration) -> String {
    let nanos = time.as_nanos();
    let decimal = |unit: u128| {
        let fraction = format!("{:0>1$}", nanos % unit, unit.ilog10() as usize);
        match fraction.trim_end_matches('0') {
            "" => format!("{}", nanos / unit),
            fraction => format!("{}.{fraction}", nanos / unit),
        }
    };
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(1_000_000)),
        _ => {
            let minutes = time.as_secs() / 60;
            let seconds = time.as_secs() % 60;
            let whole = decimal(1_000_000_000);
            let fraction = whole.split_once('.').map_or("", |(_, fraction)| fraction);
            let point = if fraction.is_empty() { "" } else { "." };
            let seconds = format!("{seconds}{point}{fraction}s");
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

/// A size as etcdctl writes it, such as `20 kB`.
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
    // Rounded to one digit after the point before that is left out, as etcdctl's library does.
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", SIZE_UNITS[unit])
}

/// Bytes as Go's `%q` writes them: quoted, what cannot be shown escaped.
pub fn format_go_quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        chunk
            .valid()
            .chars()
            .for_each(|c| push_go_escaped_char(c, &mut out));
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
        // Shown as it is unless Rust would escape it too.
        _ if c.escape_debug().len() == 1 => return out.push(c),
        '\0'..' ' | '\u{7f}' => return out.push_str(&format!("\\x{:02x}", c as u32)),
        '\u{80}'..='\u{ffff}' => return out.push_str(&format!("\\u{:04x}", c as u32)),
        _ => return out.push_str(&format!("\\U{:08x}", c as u32)),
    };
    out.extend(['\\', short]);
}

/// Bytes in hexadecimal as `--hex` writes them: `\x66\x6f`.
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
    /// The key and the range end of a request for them.
    pub fn into_key_range(self) -> (Vec<u8>, Vec<u8>) {
        let end = self.range_end.map(os_string_into_bytes);
        build_key_range(
            os_string_into_bytes(self.key),
            end,
            self.prefix,
            self.from_key,
        )
    }
}

/// The key and the range end of a request: one key, `[key, end)`, all keys with the prefix, or all
/// from the key on. An empty key means the first.
pub fn build_key_range(
    key: Vec<u8>,
    end: Option<Vec<u8>>,
    prefix: bool,
    from_key: bool,
) -> (Vec<u8>, Vec<u8>) {
    let first = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    match end {
        Some(end) => (key, end),
        None if from_key => (first(key), vec![0]),
        None if prefix => {
            let end = prefix_range_end(&key);
            (first(key), end)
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
            let time = Duration::from_nanos(nanos);
            assert_eq!(parse_duration(text), Ok(time));
            assert_eq!(format_go_duration(time), text);
        }
        assert_eq!(parse_duration("7"), Ok(Duration::from_secs(7)));
        for wrong in [
            "",
            "s",
            "5x",
            "1m2",
            "-1s",
            "1..2s",
            "99999999999999999999h",
        ] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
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
        let of = |key: &str, prefix, from| build_key_range(key.into(), None, prefix, from);
        assert_eq!(of("a", false, false), (b"a".to_vec(), vec![]));
        assert_eq!(of("a", true, false), (b"a".to_vec(), b"b".to_vec()));
        assert_eq!(of("a", false, true), (b"a".to_vec(), vec![0]));
        assert_eq!(of("", true, false), (vec![0], vec![0]));
        assert_eq!(of("", false, true), (vec![0], vec![0]));
        assert_eq!(of("", false, false), (vec![], vec![]));
    }
}
